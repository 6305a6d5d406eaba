//! Stores the installation's shared settings on a machine's disk, and turns them into that machine's configuration.
//!
//! The directory keeps two things: the newest settings that the hubs have sent, and the *applied* values with which the
//! node runs. They differ until the node has restarted, or if the newest settings have failed on this machine. A setting
//! that names a file carries the file's contents, so this module writes those contents to files and substitutes the paths.

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_advice::Advice;
use meridian_conf::{
    Inherited, Kind, NodeKind, Scheme, Setting, insert, is_within, protocol_tables,
};
use meridian_home::cluster::HUB_USER;
use meridian_runtime::unix_ms;
use meridian_site::BucketAddress;
use toml::{Table, Value};

use super::{CERTIFICATE, CLIENT_CAS, Directory, ETCD_ROOT, RECORD};
use crate::{
    default_route::default_address,
    etcd,
    protocol::{HubRequest, hash},
    record::{Machine, Record, Role, format::is_format_1},
    settings::{
        ARCHIVE_KEY, FRONTEND_PASSWORD, HUB_PASSWORD, SECRETS, SharedSettings, Values,
        applied::Applied, arbiter::wanted_bucket,
    },
};

pub(super) const SETTINGS: &str = "settings.json";
pub(super) const APPLIED: &str = "settings-applied.json";

/// What to do if one of those two files is damaged.
const REPAIR: &str = "Move only this file away. The node then takes its settings from another hub, or says how to set them again";

/// Precedes each former key in the archive's key file.
const FORMER_KEY: &str = "\nformer ";

/// The directories for the files that settings name: one for the settings in use, and one for settings that are being checked.
const FILES: &str = "settings";
const CANDIDATE_FILES: &str = "settings-candidate";

/// A machine's settings, in which paths have replaced the contents of files.
struct Resolved {
    inherited: Inherited,
    /// The contents of the files, by file name.
    files: BTreeMap<String, Vec<u8>>,
}

impl Directory {
    /// Locks the directory until the result is dropped. Returns `None` if another process has the lock.
    ///
    /// The lock keeps out a second node, and commands that change the settings of a stopped node.
    pub fn try_lock(&self) -> Result<Option<File>> {
        self.read(Self::NODE_KEY)?;
        let file = File::open(self.path(Self::NODE_KEY))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(None),
            // Some file systems do not support locks.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(file)),
        }
    }

    /// Chooses the settings for a start of the node. It takes the newest settings unless they fail `is_usable`, or `Applied::start`
    /// finds that they have already failed on this machine.
    pub(crate) async fn prepare_start(
        &self,
        is_usable: impl AsyncFn(&Values) -> bool,
    ) -> Result<()> {
        self.check_files()?;
        let (_, me) = self.record()?;
        self.migrate_settings()?;
        self.renew_for_grant(&me).await?;
        // The node cannot start with a setting that it does not know, but an operator may have unset it at a hub.
        let is_refused = self
            .applied()?
            .values
            .keys()
            .any(|key| find_stored(key).is_err());
        if !me.state.has_started || !self.has(SETTINGS) || is_refused {
            self.fetch_settings().await?;
        }
        let settings = self.settings_with_secrets(&me)?;
        self.store_settings(&settings)?;
        let mut wanted = settings.values_for(&me);
        let mut applied = self
            .stored_applied()?
            .unwrap_or(Applied::new(wanted.clone()));
        // Skip the check if the node has restarted itself, because it has just checked these settings. A different result
        // now could make it restart for ever.
        if wanted != applied.values && applied.restart.is_none() && !is_usable(&wanted).await {
            wanted.clone_from(
                applied
                    .trial
                    .as_ref()
                    .map_or(&applied.values, |trial| &trial.previous),
            );
        }
        applied.start(wanted, settings.restart_digest_for(&me));
        self.store_applied(&applied)?;
        // Store the unchanged record again, to rewrite the files that are derived from it.
        self.store(&self.stored_record()?)
    }

    /// Fails if a file is damaged or from a later release, as a start would. Changes nothing.
    pub fn check_stored(&self) -> Result<()> {
        self.check_files()?;
        self.settings().and(self.applied()).map(drop)
    }

    /// Handles a start that has failed. Returns whether the next start would have other settings.
    pub(crate) async fn find_other_settings(
        &self,
        reason: String,
        is_usable: impl AsyncFn(&Values) -> bool,
    ) -> Result<bool> {
        let mut applied = self.applied()?;
        if applied.revert(reason) {
            self.store_applied(&applied)?;
            return Ok(true);
        }
        let (_, me) = self.record()?;
        self.fetch_settings().await?;
        let settings = self.settings()?;
        let wanted = settings.values_for(&me);
        Ok(wanted != applied.values
            && applied
                .failure_of(settings.restart_digest_for(&me))
                .is_none()
            && is_usable(&wanted).await)
    }

    /// Merges the settings of the first hub that responds. Does nothing if no hub responds.
    async fn fetch_settings(&self) -> Result<()> {
        let reply = self.call(&HubRequest::FETCH, Duration::ZERO).await;
        let Some(fetched) = reply.ok().and_then(|reply| reply.settings) else {
            return Ok(());
        };
        let mut settings = self.remaining_settings()?;
        // Accept only the secrets that this machine's record already calls for. Otherwise the thief of a hub could plant the secret that
        // will follow its own removal.
        settings.merge(
            &fetched.without_secrets_after(self.stored_record()?.version),
            unix_ms(),
        );
        self.store_settings(&settings)
    }

    /// Fails if the machine has had settings and has lost them. Going on without them would turn off every setting, the
    /// access control too. The applied values cannot replace them, because they do not show which regions each was for.
    pub(crate) fn settings(&self) -> Result<SharedSettings> {
        ensure!(
            !self.has_lost_settings(),
            "{} is missing. Start this node while a machine of a site runs that has the file. If there is none, write all \
             settings to a file, and run `{} apply FILE` on a stopped machine of a site. {} has those that this machine has used",
            self.path(SETTINGS).display(),
            Advice::Config,
            self.path(APPLIED).display()
        );
        self.remaining_settings()
    }

    pub(crate) fn has_lost_settings(&self) -> bool {
        !self.has(SETTINGS) && self.has(APPLIED)
    }

    /// Like [`Self::settings`], for a caller that is about to replace lost settings.
    pub(crate) fn remaining_settings(&self) -> Result<SharedSettings> {
        let stored = self.read_stored(SETTINGS, SharedSettings::decode, REPAIR)?;
        Ok(stored.unwrap_or_default())
    }

    /// Migrates the settings of a directory that has format 1. Only the record shows that, so call this before replacing the record.
    pub(super) fn migrate_settings(&self) -> Result<()> {
        if self.has(SETTINGS) && self.has(RECORD) && is_format_1(self.read(RECORD)?.as_bytes()) {
            let mut settings = self.settings()?;
            settings.migrate_format_1();
            self.store_settings(&settings)?;
        }
        Ok(())
    }

    pub(crate) fn settings_with_secrets(&self, me: &Machine) -> Result<SharedSettings> {
        self.with_secrets(self.settings()?, me)
    }

    /// On a hub, adds the options of `meridian init` and the secrets that a new installation still lacks.
    pub(crate) fn with_secrets(
        &self,
        mut settings: SharedSettings,
        me: &Machine,
    ) -> Result<SharedSettings> {
        if me.role == Role::Site {
            settings.merge(&self.settings_of_init(&self.stored_record()?), unix_ms());
            settings.create_secrets(&self.applied()?.values, unix_ms())?;
        }
        Ok(settings)
    }

    /// Stores the CA that `meridian init` was given for the archive.
    pub(crate) fn set_archive_ca(&self, pem: &[u8]) -> Result<()> {
        let mut settings = self.settings()?;
        settings.set_option("archive.ca", &BASE64_STANDARD.encode(pem));
        self.store_settings(&settings)
    }

    /// Stores the bucket that `meridian init` was given for the arbiter.
    pub(crate) fn set_arbiter_bucket(&self, bucket: &BucketAddress) -> Result<()> {
        let mut settings = self.settings()?;
        settings.set_bucket_option(bucket);
        self.store_settings(&settings)
    }

    /// Returns the bucket that the settings on this hub name as the arbiter.
    pub fn wanted_bucket(&self) -> Result<Option<BucketAddress>> {
        let (_, me) = self.record()?;
        wanted_bucket(&self.settings()?.values_for(&me))
    }

    fn settings_of_init(&self, record: &Record) -> SharedSettings {
        SharedSettings::of_init(record, self.read(Self::PASSWORD).ok())
    }

    pub(crate) fn store_settings(&self, settings: &SharedSettings) -> Result<()> {
        self.write(SETTINGS, serde_json::to_vec_pretty(settings)?)
    }

    pub(crate) fn applied(&self) -> Result<Applied> {
        Ok(self.stored_applied()?.unwrap_or_default())
    }

    pub(crate) fn store_applied(&self, applied: &Applied) -> Result<()> {
        self.write(APPLIED, serde_json::to_vec_pretty(applied)?)
    }

    fn stored_applied(&self) -> Result<Option<Applied>> {
        self.read_stored(APPLIED, Applied::decode, REPAIR)
    }

    /// Returns the settings with which the machine runs. This changes no file.
    pub fn inherited(&self) -> Result<Inherited> {
        let (record, me) = self.record()?;
        let values = self.applied_values(&record, &me)?;
        Ok(self.resolve(&record, &me, &values, FILES)?.inherited)
    }

    /// Returns the scheme of the port for etcd clients on `machine`, according to the settings in this directory.
    pub fn client_scheme(&self, machine: &Machine) -> Result<Scheme> {
        Ok(client_scheme(&self.settings()?.values_for(machine)))
    }

    fn applied_values(&self, record: &Record, me: &Machine) -> Result<Values> {
        Ok(match self.stored_applied()? {
            Some(applied) => applied.values,
            None => self.settings_of_init(record).values_for(me),
        })
    }

    /// Writes the files that the machine's settings name.
    pub(super) fn store_applied_files(&self, record: &Record, me: &Machine) -> Result<()> {
        let values = self.applied_values(record, me)?;
        if let Some(keys) = values.get(ARCHIVE_KEY).and_then(Value::as_str)
            && needs_archive_key(&values)
        {
            self.store_archive_keys(keys)?;
        }
        // Keep a copy of each key that the operator has set, because older backups still need that key after the setting
        // has changed.
        if let Some(encoded) = values.get("archive.key_file").and_then(Value::as_str) {
            let key = BASE64_STANDARD.decode(encoded)?;
            let id: String = hash(&key)[..4]
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            self.write(&format!("archive-{id}.key"), key)?;
        }
        self.store_files(FILES, &self.resolve(record, me, &values, FILES)?.files)
    }

    /// Rewrites the archive's key file with the newest of `keys` first. `keys` has one key in each line.
    ///
    /// The file never loses a key, because old backups need the former keys.
    fn store_archive_keys(&self, keys: &str) -> Result<()> {
        let mut all: Vec<_> = keys.lines().collect();
        let stored = if self.disk.exists(&self.path(Self::ARCHIVE_KEY))? {
            Some(self.read(Self::ARCHIVE_KEY)?)
        } else {
            None
        };
        if let Some(stored) = &stored {
            // Drop the oldest key of the settings, and keep the keys of the file instead. If `meridian init` was given a key, the file
            // has that key in place of the settings' oldest key.
            all.pop();
            let former: Vec<_> = stored
                .split(FORMER_KEY)
                .filter(|key| !all.contains(key))
                .collect();
            all.extend(former);
        }
        self.write_and_reload(Self::ARCHIVE_KEY, &all.join(FORMER_KEY))
    }

    /// Returns the configuration that `values` would give this machine. The files that it names exist until the next call.
    pub(crate) fn candidate_configuration(&self, values: &Values) -> Result<Inherited> {
        let (record, me) = self.record()?;
        let resolved = self.resolve(&record, &me, values, CANDIDATE_FILES)?;
        self.store_files(CANDIDATE_FILES, &resolved.files)?;
        Ok(resolved.inherited)
    }

    pub(crate) fn remove_candidate(&self) -> Result<()> {
        Ok(self.disk.remove(&self.path(CANDIDATE_FILES))?)
    }

    /// Writes `files` to the subdirectory `dir`, and deletes all other files there.
    fn store_files(&self, dir: &str, files: &BTreeMap<String, Vec<u8>>) -> Result<()> {
        let mut unused = self.disk.list(&self.path(dir));
        for (name, contents) in files {
            let file = format!("{dir}/{name}");
            self.disk.create_dir(&self.path(dir))?;
            match str::from_utf8(contents) {
                // Reload a new secret at once, because the old password may have been stolen.
                Ok(text) if name.starts_with(SECRETS) => self.write_and_reload(&file, text)?,
                Ok(_) | Err(_) => self.write(&file, contents)?,
            }
            unused.retain(|path| *path != self.path(&file));
        }
        for file in unused {
            self.disk.remove(&file)?;
        }
        Ok(())
    }

    /// Adds the defaults to `values`, and gives their files paths in the subdirectory `dir`.
    fn resolve(
        &self,
        record: &Record,
        me: &Machine,
        values: &Values,
        dir: &str,
    ) -> Result<Resolved> {
        let mut conf = Table::new();
        let mut files = BTreeMap::<String, Vec<u8>>::new();
        let mut add_file = |name: &str, contents: Vec<u8>| {
            // Give equal passwords of frontends the same file. The frontends share one engine and so must have the same login, and
            // logins with different password files count as different.
            let same_password = files.iter().find(|(existing, existing_contents)| {
                is_frontend_password(name)
                    && is_frontend_password(existing)
                    && **existing_contents == contents
            });
            if let Some((existing, _)) = same_password {
                return path_value(self.path(dir).join(existing));
            }
            files.insert(name.to_owned(), contents);
            path_value(self.path(dir).join(name))
        };
        for (key, value) in self.defaults(record, me, values) {
            insert(&mut conf, &key, value);
        }
        for (secret, key, is_used) in [
            (HUB_PASSWORD, "home.password_file", uses_hub_user(values)),
            (FRONTEND_PASSWORD, "gateway.frontend_password_file", true),
            (
                ARCHIVE_KEY,
                "archive.key_file",
                needs_archive_key(values) && !self.has(Self::ARCHIVE_KEY),
            ),
        ] {
            if is_used && let Some(text) = values.get(secret).and_then(Value::as_str) {
                insert(&mut conf, key, add_file(secret, text.into()));
            }
        }
        for (key, value) in values {
            let Some(setting) = find_stored(key)? else {
                continue;
            };
            let resolved = match (setting.kind, setting.port_only(value)) {
                (Kind::File, _) => add_file(
                    key,
                    BASE64_STANDARD.decode(value.as_str().unwrap_or_default())?,
                ),
                (_, Some(port)) => SocketAddr::new(me.listen, port).to_string().into(),
                (_, None) => value.clone(),
            };
            insert(&mut conf, key, resolved);
        }
        let kind = match me.role {
            Role::Site => NodeKind::Site,
            Role::Gateway => NodeKind::Gateway,
            Role::Witness => NodeKind::Witness,
        };
        let inherited = Inherited { kind, values: conf };
        Ok(Resolved { inherited, files })
    }

    /// Returns the settings that the installation derives by itself, such as addresses and certificates. The same key in
    /// `values` overrides them.
    fn defaults(&self, record: &Record, me: &Machine, values: &Values) -> Values {
        let mut defaults = Values::new();
        let mut set = |key: &str, value: Value| drop(defaults.insert(key.to_owned(), value));
        let text = |key: &str| values.get(key).and_then(Value::as_str);
        let file = |name| path_value(self.path(name));
        set("node.name", me.name.clone().into());
        set("node.region", me.region.clone().into());
        if me.in_site_cluster() {
            for (table, address) in [
                ("home", me.client_address(etcd::Kind::Site)),
                ("home.peers", me.peer_address(etcd::Kind::Site)),
            ] {
                set(
                    &format!("{table}.endpoints"),
                    vec![format!("https://{address}")].into(),
                );
                set(&format!("{table}.tls.ca"), file(ETCD_ROOT));
                set(&format!("{table}.tls.cert"), file(CERTIFICATE));
                set(&format!("{table}.tls.key"), file(Self::NODE_KEY));
            }
        }
        if uses_hub_user(values) {
            set("home.user", HUB_USER.into());
        }
        if needs_archive_key(values) {
            set("archive.key_file", file(Self::ARCHIVE_KEY));
        }
        let mut with_tls = Vec::new();
        if me.role != Role::Witness {
            let scheme = client_scheme(values);
            let listen = SocketAddr::new(me.listen, me.client_port);
            let url = format!("{scheme}://{}", me.address(me.client_port));
            set("gateway.etcd.listen", listen.to_string().into());
            set("gateway.etcd.advertise", vec![url].into());
            if scheme == Scheme::Https {
                with_tls.push("gateway.etcd");
                let mode = if record.allows_password_clients {
                    "optional"
                } else {
                    "required"
                };
                set("gateway.etcd.tls.client_auth", mode.into());
            }
        }
        for protocol in protocol_tables() {
            let table = protocol.path;
            let is_shared = |address: &str| {
                !address
                    .parse::<SocketAddr>()
                    .is_ok_and(|address| address.ip().is_loopback())
            };
            let address = text(&format!("{table}.{}", protocol.listen_key));
            if has_tls(values, table, address.is_some_and(is_shared)) {
                with_tls.push(table);
            }
            if let Some(key) = protocol.advertise_key
                && let Some(("" | "0.0.0.0" | "[::]", port)) =
                    address.and_then(|address| address.rsplit_once(':'))
                && let Ok(ip) = me.host.ip().map_or_else(default_address, Ok)
                && let Ok(number) = port.parse()
            {
                set(
                    &format!("{table}.{key}"),
                    SocketAddr::new(ip, number).to_string().into(),
                );
            }
        }
        for table in with_tls {
            set(&format!("{table}.tls.cert"), file(CERTIFICATE));
            set(&format!("{table}.tls.key"), file(Self::NODE_KEY));
            set(&format!("{table}.tls.client_ca"), file(CLIENT_CAS));
        }
        defaults
    }
}

/// Looks up a key of the stored settings. Returns `None` for one of the hubs' secrets.
///
/// Any other key that is not a shared setting is refused. Running without a setting of another release could turn a protection off.
/// And a hub must not set what belongs to the machine, such as the programs that it runs.
fn find_stored(key: &str) -> Result<Option<&'static Setting>> {
    match Setting::find(key) {
        Ok(setting) => Ok(Some(setting)),
        Err(_) if is_within(key, SECRETS) => Ok(None),
        Err(_) => bail!(
            "{key}: is stored, but is not a shared setting of this release. Run the release that has stored it, or run `{}`",
            Advice::ConfigUnset(&key)
        ),
    }
}

/// Whether the port of `table` has TLS. Any TLS setting in the table takes precedence over `allow_plaintext`.
fn has_tls(values: &Values, table: &str, default: bool) -> bool {
    let allows_plaintext = values.get(&format!("{table}.allow_plaintext")) == Some(&true.into());
    let tls = format!("{table}.tls");
    values.keys().any(|key| is_within(key, &tls)) || default && !allows_plaintext
}

fn client_scheme(values: &Values) -> Scheme {
    if has_tls(values, "gateway.etcd", true) {
        Scheme::Https
    } else {
        Scheme::Http
    }
}

fn uses_hub_user(values: &Values) -> bool {
    values.contains_key(HUB_PASSWORD) && !values.keys().any(|key| is_within(key, "home"))
}

fn needs_archive_key(values: &Values) -> bool {
    values.contains_key("archive.url")
        && !values.contains_key("archive.key_file")
        && values.get("archive.allow_unencrypted") != Some(&true.into())
}

fn is_frontend_password(key: &str) -> bool {
    key.starts_with("gateway.") && key.ends_with(".password_file")
}

fn path_value(path: PathBuf) -> Value {
    path.display().to_string().into()
}
