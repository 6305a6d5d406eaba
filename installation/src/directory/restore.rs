//! Saves an installation's CAs and settings for the archive, and creates a new installation from them (decision 0039).
//!
//! After the loss of all machines, clients must keep working with their certificates, so the new installation has the old
//! root. But a restore is also how operators drill, so the old machines may still run. Nothing that leads to them is
//! restored, and the old hubs and witnesses count as removed.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_format::Format;
use meridian_home::cluster::{Credentials, HUB_USER};
use meridian_revlog::topology;
use meridian_standby::{bootstrap::Image, leases::extension, reserved};
use serde::{Deserialize, Serialize};
use toml::Value;

use super::Directory;
use crate::{
    clients::Clients,
    disk::blocking,
    etcd::files::RESTORED,
    keys::{Key, PublicKey},
    protocol::{Reply, hash},
    record::{self, ClientCa, DEPTH_MAX, Machine, Record, Role},
    settings::{HUB_PASSWORD, SharedSettings, Values},
};

const FORMAT: Format = Format::UNMARKED;

/// The cost of password hashes, which is etcd's default.
const BCRYPT_COST: u32 = 10;

/// Everything that a restore needs besides etcd's data. A backup contains secrets.
#[derive(Serialize, Deserialize)]
pub struct Backup {
    #[serde(rename = "root")]
    root: String,
    /// The key of the CA of the hub that has made the backup. The next two fields are that CA's chain and the chain's length.
    #[serde(rename = "ca_key")]
    ca_key: String,
    #[serde(rename = "issuers")]
    issuers: String,
    #[serde(rename = "depth")]
    depth: u8,
    #[serde(rename = "endorsement")]
    endorsement: String,
    #[serde(rename = "client_cas")]
    client_cas: Vec<ClientCa>,
    #[serde(rename = "clients", default)]
    clients: Clients,
    /// Whether etcd must not trust `root`, because a removed hub may have a key under it.
    #[serde(rename = "has_etcd_root", default)]
    has_etcd_root: bool,
    #[serde(rename = "allows_password_clients")]
    allows_password_clients: bool,
    /// The present and former machines whose certificates etcd would accept.
    #[serde(rename = "machines")]
    machines: Vec<Machine>,
    #[serde(rename = "settings")]
    settings: SharedSettings,
}

impl Backup {
    /// Reads a result of [`Driver::backup`](crate::Driver::backup).
    pub fn parse(text: &str) -> Result<Self> {
        let mut backup: Self = FORMAT.decode(text.as_bytes()).map_err(|error| {
            let name = "the archive's copy of the settings and CAs";
            anyhow!(error.explain(name, "Restore an earlier revision"))
        })?;
        backup.settings.migrate();
        Ok(backup)
    }

    /// The key of the root CA.
    pub fn root(&self) -> Result<PublicKey> {
        PublicKey::of_pem(&self.root)
    }

    /// Returns the archived CA key, if the new hub has to reuse it. That is the case if the chain is so long that a new CA
    /// below it could not admit another hub.
    pub fn inherited_key(&self) -> Result<Option<Key>> {
        if self.depth < DEPTH_MAX - 1 {
            return Ok(None);
        }
        Key::from_pem(&self.ca_key).map(Some)
    }

    /// Adds the old installation's CAs and clients to the `record` of a new installation, whose only hub has the CA key `ca`.
    fn welcome(self, mut record: Record, ca: &PublicKey) -> Result<Reply> {
        let issuer = Key::from_pem(&self.ca_key)?;
        let (chain, depth) = if issuer.public() == *ca {
            (self.issuers, self.depth)
        } else {
            (issuer.certify_ca(ca)? + &self.issuers, self.depth + 1)
        };
        record.machines[0].state.depth = depth;
        record.client_cas.extend(self.client_cas);
        if self.has_etcd_root {
            record.replace_etcd_root()?;
        }
        Ok(Reply {
            root: self.root,
            chain,
            settings: Some(self.settings),
            record: Some(Record {
                format: Record::FORMAT,
                endorsement: self.endorsement,
                clients: self.clients,
                allows_password_clients: self.allows_password_clients,
                // The old machines count as removed. An old machine that returns must not join the etcd of a new machine
                // that has an old address.
                removed: self.machines,
                ..record
            }),
            ..Reply::default()
        })
    }
}

impl Directory {
    /// Returns a number that differs between installations, also if one was restored from the other.
    pub fn installation_id(&self) -> Result<u64> {
        let of_root = hash(&PublicKey::of_pem(&self.first_root()?)?.0);
        let original = u64::from_be_bytes(*of_root.first_chunk().expect("the hash has 32 bytes"));
        Ok(self
            .stored_record()?
            .restore
            .map_or(original, |restore| restore.id))
    }

    /// Returns a hub's [`Backup`] as text.
    pub(crate) fn backup(&self) -> Result<Arc<str>> {
        let (record, _) = self.record()?;
        let issuer = self.issuer(&record)?;
        let root = self.root_in(&record)?;
        let all = record.removed.into_iter().chain(record.machines);
        let backup = Backup {
            root,
            ca_key: issuer.key.to_pem(),
            depth: issuer.depth(),
            issuers: issuer.chain,
            clients: record.clients,
            has_etcd_root: record.authorities.etcd.is_some(),
            endorsement: record.endorsement,
            client_cas: record.client_cas,
            allows_password_clients: record.allows_password_clients,
            machines: all
                .filter(|machine| machine.role != Role::Gateway)
                .collect(),
            // Leave the secrets out. A restored installation creates its own secrets, so a rotation never has to catch up
            // with secrets in a backup.
            settings: self.settings()?.without_secrets(),
        };
        Ok(serde_json::to_string(&backup)?.into())
    }

    /// Like [`Self::create`], for a record with [`Record::restore`]. The node creates its cluster from `image` when it first
    /// starts. Returns warnings for the operator.
    pub(crate) async fn restore(
        &self,
        record: Record,
        backup: Option<Backup>,
        mut image: Image,
    ) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        match backup {
            Some(mut old) => {
                old.settings.migrate_for(&image.records);
                warnings.extend(old.settings.detach(record.archive.is_some()));
                let lost = old
                    .machines
                    .iter()
                    .filter(|machine| machine.role == Role::Site && !machine.state.is_locked_out);
                warnings.push(format!(
                    "the keys of the old machines can still certify clients ({}). If someone else may have their disks, see docs/security.md#take-access-back",
                    lost.map(|machine| machine.id().to_string()).collect::<Vec<_>>().join(", ")
                ));
                self.site_files().drop_permit(0)?;
                self.install(old.welcome(record, &self.key(Self::CA_KEY)?.public())?)?;
            }
            None => self.create(record)?,
        }
        let (_, me) = self.record()?;
        let settings = self.settings_with_secrets(&me)?;
        self.store_settings(&settings)?;
        // Drop the topology record and the mirror's keys, which name the old sites, their addresses and their positions.
        image
            .records
            .retain(|old| old.key() != topology::KEY && !old.key().starts_with(reserved::PREFIX));
        let (user, password) = hub_login(&settings.values_for(&me))
            .context("the archived settings have no login for the hubs")?;
        warnings.extend(prepare_image(&mut image, &user, &password).await?);
        blocking(|| image.write(&self.site_files().path(RESTORED)))?;
        Ok(warnings)
    }
}

/// Prepares restored data for a site whose hubs log in as `user`. `password_file` is the contents of the user's password file.
///
/// Returns a warning if this changes a user that the operator has created.
pub async fn prepare_image(
    image: &mut Image,
    user: &str,
    password_file: &str,
) -> Result<Option<String>> {
    for (_, ttl) in &mut image.leases {
        *ttl = extension::extend(*ttl);
    }
    // Drop the archived list of machines, because the nodes have the current list.
    image.records.retain(|old| old.key() != record::KEY);
    let login = Credentials::new(user, password_file.trim_end_matches(['\r', '\n']));
    let users = &mut image.users;
    if !users.inventory.enabled || users.has_root_login(&login).await {
        return Ok(None);
    }
    let hashed = bcrypt::hash(&**login.password(), BCRYPT_COST).expect("the cost is valid");
    users
        .passwords
        .insert(user.to_owned(), BASE64_STANDARD.encode(hashed));
    let roles = users.inventory.users.entry(user.to_owned()).or_default();
    roles.insert("root".to_owned());
    if login.is_builtin() {
        return Ok(None);
    }
    Ok(Some(format!(
        "the hubs log in as {user:?} (home.user), so that user gets their current password and the role root"
    )))
}

/// Returns the hubs' etcd user, and the contents of its password file.
fn hub_login(values: &Values) -> Option<(String, String)> {
    let text = |key: &str| values.get(key).and_then(Value::as_str);
    let Some(user) = text("home.user") else {
        return Some((HUB_USER.to_owned(), text(HUB_PASSWORD)?.to_owned()));
    };
    let file = BASE64_STANDARD.decode(text("home.password_file")?).ok()?;
    Some((user.to_owned(), String::from_utf8(file).ok()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use meridian_home::cluster::Users;
    use meridian_keyspace::{LeaseId, Revision, record::Fields};

    use super::*;
    use crate::{
        directory::ISSUERS,
        etcd::files::Origin,
        record::{Restore, format::tests::in_format_1, tests::machine},
        settings::format::tests::{MIGRATED_SETTINGS, OLD_KEY, OLD_SETTINGS, stored, words},
    };

    fn image() -> Image {
        Image {
            revision: Revision::new(7),
            records: Vec::new(),
            leases: Vec::new(),
            users: Users::default(),
            auth_revision: 1,
        }
    }

    pub(crate) async fn restored(
        path: &Path,
        id: u64,
        backup: Option<Backup>,
    ) -> Result<Directory> {
        restored_with(path, id, backup, image()).await
    }

    async fn restored_with(
        path: &Path,
        id: u64,
        backup: Option<Backup>,
        image: Image,
    ) -> Result<Directory> {
        std::fs::create_dir(path)?;
        let dir = Directory::new(path)?;
        let key = Key::generate()?;
        let inherited = backup
            .as_ref()
            .and_then(|backup| backup.inherited_key().unwrap());
        let ca = inherited.unwrap_or(Key::generate()?);
        dir.write(Directory::NODE_KEY, key.to_pem())?;
        dir.write(Directory::CA_KEY, ca.to_pem())?;
        let mut me = machine("us", "a", Role::Site);
        me.key = key.public();
        me.state.founds_site = true;
        let record = Record {
            machines: vec![me],
            client_cas: vec![ClientCa::new(Some(key.public()), ca.client_ca()?)],
            restore: Some(Restore {
                id,
                revision: 7,
                archive_end: 0,
            }),
            ..Record::default()
        };
        dir.restore(record, backup, image).await?;
        Ok(dir)
    }

    #[tokio::test]
    async fn any_number_of_restores_keeps_the_root_and_room_for_another_hub() -> Result<()> {
        let temp = tempfile::tempdir()?;
        let mut old = restored(&temp.path().join("0"), 0, None).await?;
        for count in 1..=8 {
            let backup = Backup::parse(&old.backup()?)?;
            let new = restored(&temp.path().join(count.to_string()), count, Some(backup)).await?;
            let (record, me) = new.record()?;
            assert_eq!(new.root()?, old.root()?);
            assert_ne!(new.installation_id()?, old.installation_id()?);
            assert_eq!(record.removed.len() as u64, count);
            assert_eq!(record.client_cas.len() as u64, count + 1);
            assert!(me.state.depth < DEPTH_MAX);
            let issuers = new.read(ISSUERS)?.matches("BEGIN").count();
            assert_eq!(issuers, usize::from(me.state.depth));
            assert_eq!(new.site_files().permit(0), Some(Origin::Restored));
            old = new;
        }
        Ok(())
    }

    #[tokio::test]
    async fn recovery_at_another_site_cancels_a_waiting_restore() -> Result<()> {
        let temp = tempfile::tempdir()?;
        let dir = restored(&temp.path().join("us"), 0, None).await?;
        let files = dir.site_files();
        for (home, origin) in [("us", Origin::Restored), ("eu", Origin::Snapshot)] {
            let mut record = dir.stored_record()?.next_version(1);
            record.recovery = Some(meridian_site::Recovery {
                home: home.to_owned(),
                epoch: meridian_revlog::Epoch::FIRST,
            });
            dir.store(&record)?;
            assert_eq!(files.permit(0), Some(origin));
            assert_eq!(files.path(RESTORED).exists(), home == "us");
        }
        Ok(())
    }

    #[tokio::test]
    async fn hubs_can_log_in_whatever_users_were_archived() -> Result<()> {
        let mut image = image();
        image.users.inventory.enabled = true;
        for (user, password, warns) in [
            (HUB_USER, "random", false),
            ("own", "old", true),
            ("own", "old", false),
            ("own", "new", true),
        ] {
            let warning = prepare_image(&mut image, user, &format!("{password}\n")).await?;
            assert_eq!(warning.is_some(), warns);
            let login = Credentials::new(user, password);
            assert!(image.users.has_root_login(&login).await);
        }
        Ok(())
    }

    #[tokio::test]
    async fn restore_of_format_1_keeps_its_acls_and_quotas() -> Result<()> {
        let temp = tempfile::tempdir()?;
        let old = restored(&temp.path().join("old"), 0, None).await?;
        let mut backup: serde_json::Value = serde_json::from_str(&old.backup()?)?;
        backup["settings"] = serde_json::from_str(&stored(OLD_SETTINGS))?;
        let backup = Backup::parse(&backup.to_string())?;
        let mut image = image();
        image.records.push(meridian_keyspace::Record::new(Fields {
            key: OLD_KEY,
            value: b"{}",
            create_revision: image.revision,
            mod_revision: image.revision,
            version: 1,
            lease: LeaseId::NONE,
        }));
        let new = restored_with(&temp.path().join("new"), 1, Some(backup), image).await?;
        assert_eq!(words(&new.settings()?.without_secrets()), MIGRATED_SETTINGS);
        Ok(())
    }

    #[tokio::test]
    async fn settings_are_migrated_before_the_record_stops_showing_their_format() -> Result<()> {
        let temp = tempfile::tempdir()?;
        let dir = restored(&temp.path().join("us"), 0, None).await?;
        let record = dir.stored_record()?;
        dir.write("installation.json", in_format_1(&record))?;
        dir.write("settings.json", stored(OLD_SETTINGS))?;
        dir.store(&dir.stored_record()?)?;
        assert_eq!(
            dir.read("installation.json")?,
            serde_json::to_string_pretty(&record)?
        );
        assert_eq!(words(&dir.settings()?), MIGRATED_SETTINGS);
        Ok(())
    }
}
