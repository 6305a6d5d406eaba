//! [`Directory`]: a machine's files. They are its keys, its copy of the record, and the files that are derived from the record.
//!
//! The *record* is the installation's list of machines. With its own copy, a node can start while all other machines are
//! down. Whenever a new record arrives, `Directory::store` does the following:
//!
//! 1. It writes a *permit* (a file that allows a member to create a cluster once) if the record assigns this machine to create an
//!    etcd cluster.
//! 2. It saves the removals and revocations that the new record lacks, so that they stay in force.
//! 3. It rewrites the derived files: the trusted roots, the keys that links accept, the client CAs and etcd's revocation list.
//! 4. It writes the record itself. This comes last, so that an interrupted update is repeated.
//!
//! A permit must never be granted twice, because a machine that has lost its data would then start an empty home.

mod certificates;
pub(crate) mod layout;
pub(crate) mod restore;
mod routes;
mod settings;

use std::{
    fmt::Display,
    io,
    path::{Path, PathBuf, absolute},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use meridian_advice::Advice;
use meridian_format::{Format, FormatError};
use meridian_link::{member_line, route::Router};
use meridian_runtime::{address::HostPort, tls::Identity, unix_ms};
use rcgen::PublicKeyData;
use serde::{Deserialize, Serialize};

use crate::{
    disk::{Disk, LocalDisk},
    etcd::{
        Access, Kind,
        files::{MemberFiles, OFFERED, Origin},
    },
    keys::Key,
    protocol::{Caller, HubAddress, HubRequest, Network, Refusal, Reply, Token, call_any},
    record::{
        Address, Machine, Record, Role,
        removal::{Departure, Removal},
    },
};

const RECORD: &str = "installation.json";
/// The CAs that the client ports trust, and the revocations.
pub(crate) const CLIENT_CAS: &str = "clients-ca.crt";
pub(crate) const CERTIFICATE: &str = "node.crt";

/// The address that the operator has last given this machine. The node asks the hubs to put this address into the record.
const ADDRESS: &str = "address.json";

/// The file with the removals and revocations that this machine enforces although its record lacks them. See [`Missed`].
const MISSED: &str = "missed.json";

/// The chain of a hub's intermediate CA. The file is empty on the hub that has the root key.
const ISSUERS: &str = "issuers.crt";

/// The root that etcd trusts, and that verifies etcd.
pub(crate) const ETCD_ROOT: &str = "etcd-ca.crt";

/// The roots that links trust. Links also check the key of each certificate against [`LINK_MEMBERS`].
const LINK_ROOTS: &str = "links-ca.crt";

/// The keys that links accept.
const LINK_MEMBERS: &str = "members";

/// The revocation list with the keys that etcd refuses.
const ETCD_CRL: &str = "etcd.crl";

/// The secret of the reusable token with which a gateway joins again after it was dropped from the record.
const TOKEN: &str = "token.json";

/// Exists once the machine has left, and contains its [`Departure`].
const REMOVED: &str = "removed";

/// The format of the JSON files that this module and its submodules own. The record and the settings have their own.
const FORMAT: Format = Format::UNMARKED;

/// The removals and revocations that this machine enforces although its record lacks them.
///
/// That happens if a recovery from an outdated record has undone them, or if there was no home to store them.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Missed {
    #[serde(rename = "removals")]
    pub(crate) removals: Vec<Removal>,
    /// The ids of revoked tokens.
    #[serde(rename = "tokens")]
    pub(crate) tokens: Vec<String>,
}

impl Missed {
    /// Drops the entries that `record` already reflects.
    fn retain_for(&mut self, record: &Record) {
        self.removals.retain(|removal| record.has_missed(removal));
        self.tokens
            .retain(|id| record.invitations.iter().any(|token| token.id() == *id));
    }
}

/// The directory of one node. The methods that are not `async` block the thread.
#[derive(Clone, Debug)]
pub struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    router: Arc<Router>,
}

impl Directory {
    /// The configuration file. It is written last, so a directory that has this file is complete.
    pub const CONFIG: &str = "meridian.toml";
    /// The key that identifies the node.
    pub const NODE_KEY: &str = "node.key";
    /// The certificate of that key, with its chain.
    pub const NODE_CERTIFICATE: &str = CERTIFICATE;
    /// The key of a hub's CAs.
    pub const CA_KEY: &str = "ca.key";
    /// The root certificate that clients trust, followed by the new root during a rotation.
    pub const ROOT: &str = "ca.crt";
    /// The password of the hubs' etcd user.
    pub const PASSWORD: &str = "password";
    /// The key of the archive.
    pub const ARCHIVE_KEY: &str = "archive.key";
    /// The configuration file of a machine that is joining again.
    pub(crate) const FORMER_CONFIG: &str = "meridian.toml.former";

    /// Refers to the directory at `path`, which need not exist.
    pub fn new(path: &Path) -> Result<Self> {
        Ok(Self::on(Arc::new(LocalDisk), absolute(path)?))
    }

    pub(crate) fn on(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            path,
            router: Arc::default(),
        }
    }

    /// Returns where a command puts the database for [`Order::Restore`](crate::Order::Restore), given the directory of the
    /// etcd members. The node uses the file only for that order.
    pub fn restore_file(etcd_dir: &Path) -> PathBuf {
        etcd_dir.join(Kind::Site.name()).join(OFFERED)
    }

    fn site_files(&self) -> MemberFiles {
        MemberFiles::new(&self.disk, &self.path("etcd"), Kind::Site)
    }

    pub(crate) fn has(&self, file: &str) -> bool {
        self.disk.exists(&self.path(file)).unwrap_or(false)
    }

    /// Returns the certificate and the router with which this node connects to the arbiter's members.
    pub(crate) fn access(&self) -> Access {
        Access {
            ca: self.path(ETCD_ROOT),
            identity: Identity {
                cert: self.path(CERTIFICATE),
                key: self.path(Self::NODE_KEY),
            },
            login: None,
            router: self.router.clone(),
        }
    }

    /// Returns the path of a file in the directory.
    pub fn path(&self, file: &str) -> PathBuf {
        self.path.join(file)
    }

    /// Reads a file.
    pub fn read(&self, file: &str) -> Result<String> {
        let text = self.disk.read_text(&self.path(file));
        text.map_err(|error| self.read_error(file, &error))
    }

    fn read_error(&self, file: &str, error: &io::Error) -> anyhow::Error {
        let fix = match error.kind() {
            io::ErrorKind::PermissionDenied => "Run the command as the node's user or as root",
            _ => &format!(
                "Pass the --dir that `{}` or `join` has set up",
                Advice::Init
            ),
        };
        anyhow!("cannot read {}: {error}. {fix}", self.path(file).display())
    }

    /// Replaces a file atomically, unless the file already has these contents.
    pub fn write(&self, file: &str, contents: impl AsRef<[u8]>) -> Result<()> {
        let path = self.path(file);
        let written = self.disk.update(&path, contents.as_ref());
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Like [`Self::write`], but fails if the file exists and contains another key.
    pub(crate) fn write_key(&self, file: &str, key: &[u8]) -> Result<()> {
        let path = self.path(file);
        let loss = match file {
            Self::ARCHIVE_KEY => "the archive that it encrypts cannot be restored",
            _ => "its certificates are useless",
        };
        ensure!(
            !self.has(file) || self.disk.read(&path).is_ok_and(|old| old == key),
            "{} has another key, without which {loss}. Move it away, or choose another --dir",
            path.display()
        );
        self.write(file, key)
    }

    /// Stores the secret of a token, if this machine is a transient gateway, which needs the token to join again.
    pub(crate) fn keep_token(&self, secret: &[u8]) -> Result<()> {
        if self.record()?.1.state.is_transient {
            self.write(TOKEN, serde_json::to_vec(secret)?)
        } else {
            Ok(())
        }
    }

    /// Returns what [`Self::keep_token`] has stored.
    pub(crate) fn token_secret(&self) -> Result<Option<Vec<u8>>> {
        let repair = "Delete it, and start the node with its token";
        self.read_stored(TOKEN, |json| FORMAT.decode(json), repair)
    }

    /// Fails if a file is damaged or from a later release. A start needs some files only later, or only after a fault.
    fn check_files(&self) -> Result<()> {
        let (record, me) = self.record()?;
        self.missed(&record)?;
        self.token_secret()?;
        self.resolved()?;
        let repair = format!(
            "The machine has left the installation. Run `{}` with an empty directory",
            Advice::Join
        );
        self.read_stored(REMOVED, |json| FORMAT.decode::<Departure>(json), repair)?;
        for kind in [Kind::Site, Kind::Arbiter] {
            MemberFiles::new(&self.disk, &self.path("etcd"), kind)
                .check(record.generation(kind, &me.region))?;
        }
        Ok(())
    }

    /// Whether a node has ever started here.
    pub(crate) fn has_run(&self) -> bool {
        self.has(settings::APPLIED) || self.has("site")
    }

    /// Returns why the machine is no longer part of the installation, if so. An unknown reason counts as a removal, after which
    /// the node neither starts nor deletes anything.
    pub fn departure(&self) -> Option<Departure> {
        let stored = self.disk.read(&self.path(REMOVED)).ok()?;
        Some(FORMAT.decode(&stored).unwrap_or(Departure::Removed))
    }

    /// Keeps the node from starting again.
    pub fn set_departure(&self, departure: &Departure) -> Result<()> {
        self.write(REMOVED, serde_json::to_vec(departure)?)
    }

    /// Deletes the identity of a transient gateway whose address is no longer `host`, so that the gateway can join again.
    pub(crate) fn clear_if_moved(&self, host: &str) -> Result<()> {
        let has_moved = self
            .record()
            .is_ok_and(|(_, me)| me.state.is_transient && !me.host.eq_ignore_ascii_case(host));
        if has_moved && self.departure().is_none() && self.try_lock()?.is_some() {
            self.set_departure(&Departure::Surplus)?;
        }
        self.clear_if_surplus()
    }

    /// If the machine has left because of `site.size`, deletes its identity and its copy of the data, so that it can join again.
    ///
    /// No write is lost, because the site's other machines have the data. An interrupted call can be repeated.
    pub(crate) fn clear_if_surplus(&self) -> Result<()> {
        if self.departure() != Some(Departure::Surplus) {
            return Ok(());
        }
        let lock = if self.has(Self::NODE_KEY) {
            Some(self.try_lock()?)
        } else {
            None
        };
        ensure!(
            !matches!(lock, Some(None)),
            "its node has not stopped yet. Try again"
        );
        if self.has(Self::CONFIG) {
            let from = self.path(Self::CONFIG);
            let to = self.path(Self::FORMER_CONFIG);
            self.disk.rename(&from, &to)?;
        }
        for file in [
            "etcd",
            "site",
            RECORD,
            ADDRESS,
            MISSED,
            settings::SETTINGS,
            settings::APPLIED,
            CERTIFICATE,
            CLIENT_CAS,
            Self::ROOT,
            Self::CA_KEY,
            Self::NODE_KEY,
            REMOVED,
        ] {
            let removed = self.disk.remove(&self.path(file));
            removed.with_context(|| format!("cannot delete {}", self.path(file).display()))?;
        }
        Ok(())
    }

    /// Reads a private key.
    pub fn key(&self, file: &str) -> Result<Key> {
        Key::from_pem(&self.read(file)?)
            .with_context(|| format!("cannot use {}", self.path(file).display()))
    }

    /// Reads the node's copy of the record, and its own entry.
    pub fn record(&self) -> Result<(Record, Machine)> {
        let record = self.with_own_address(&self.stored_record()?)?;
        let me = self.own_entry(&record)?.clone();
        Ok((record, me))
    }

    /// Reads the record as the hubs have sent it, without a local change of this machine's address.
    pub(crate) fn stored_record(&self) -> Result<Record> {
        let decoded = Record::decode(self.read(RECORD)?.as_bytes());
        let repair = "Copy that file from another machine of the installation";
        decoded.map_err(|error| anyhow!(error.explain(self.path(RECORD).display(), repair)))
    }

    /// Reads a file with `decode`, or returns `None` if there is no such file. `repair` says what to do about a damaged file.
    fn read_stored<T>(
        &self,
        file: &str,
        decode: impl FnOnce(&[u8]) -> Result<T, FormatError>,
        repair: impl Display,
    ) -> Result<Option<T>> {
        let path = self.path(file);
        match self.disk.read(&path) {
            Ok(json) => decode(&json)
                .map(Some)
                .map_err(|error| anyhow!(error.explain(path.display(), repair))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.read_error(file, &error)),
        }
    }

    /// Gives this machine the addresses and hosts of `me`, from the node's next start on.
    pub(crate) fn set_address(&self, me: &Machine) -> Result<()> {
        let address = Address::of(me);
        self.stored_record()?.set_address(&me.key, &address)?;
        self.write(ADDRESS, serde_json::to_vec(&address)?)?;
        self.store(&self.stored_record()?)
    }

    /// Changes the address at which other regions reach this machine. If the node is running, it announces the change by itself.
    pub fn set_site_address(&self, site_address: HostPort) -> Result<()> {
        let (_, mut me) = self.record()?;
        me.site_address = Some(site_address);
        let address = Address::of(&me);
        self.stored_record()?.set_address(&me.key, &address)?;
        self.write(ADDRESS, serde_json::to_vec(&address)?)
    }

    /// Returns the site address of this machine that the hubs have stored.
    pub fn announced_site_address(&self) -> Result<Option<HostPort>> {
        Ok(self.own_entry(&self.stored_record()?)?.site_address.clone())
    }

    /// Returns what [`Self::set_address`] has stored.
    pub(crate) fn address(&self) -> Result<Option<Address>> {
        let repair = "Delete it. If the machine's address has changed, pass the new one again";
        self.read_stored(ADDRESS, |json| FORMAT.decode(json), repair)
    }

    fn with_own_address(&self, record: &Record) -> Result<Record> {
        let mut record = record.clone();
        let key = self.key(Self::NODE_KEY)?.public();
        let me = record
            .machines
            .iter_mut()
            .find(|machine| machine.key == key);
        if let Some((me, address)) = me.zip(self.address()?) {
            *me = address.assign_to(me);
        }
        Ok(record)
    }

    fn own_entry<'a>(&self, record: &'a Record) -> Result<&'a Machine> {
        record
            .machine(&self.key(Self::NODE_KEY)?.public())
            .context("the installation does not list this machine's key")
    }

    /// Sends a request as this node. See [`call_any`].
    pub async fn call(&self, request: &HubRequest, limit: Duration) -> Result<Reply, Refusal> {
        self.call_except(None, request, limit).await
    }

    /// Like [`Self::call`], but avoids the hub named `suspect` (`REGION/NAME`) unless it is the only one.
    pub async fn call_except(
        &self,
        suspect: Option<&str>,
        request: &HubRequest,
        limit: Duration,
    ) -> Result<Reply, Refusal> {
        let (mut record, me) = self.record().map_err(Refusal::unavailable)?;
        let missed = self.missed(&record).map_err(Refusal::unavailable)?;
        if record.hubs().len() > 1 {
            record
                .machines
                .retain(|machine| Some(machine.id().to_string().as_str()) != suspect);
        }
        let mut hubs = record.hubs_for(&me, &missed.removals);
        if matches!(request, HubRequest::Leave) {
            // Ask the machine's own hub first, because only that hub can hand its roles over before the machine leaves.
            hubs.sort_by_key(|(_, key)| key.as_ref() != Some(&me.key));
        }
        self.call_hubs(&hubs, request, limit).await
    }

    /// Sends a request to one hub, once.
    pub async fn call_hub(&self, hub: &Machine, request: &HubRequest) -> Result<Reply, Refusal> {
        let address = [(hub.address(hub.port), Some(hub.key.clone()))];
        self.call_hubs(&address, request, Duration::ZERO).await
    }

    async fn call_hubs(
        &self,
        hubs: &[HubAddress],
        request: &HubRequest,
        limit: Duration,
    ) -> Result<Reply, Refusal> {
        let key = &self.key(Self::NODE_KEY).map_err(Refusal::unavailable)?;
        let root = &self.root().map_err(Refusal::unavailable)?;
        self.load_routes().map_err(Refusal::unavailable)?;
        self.router
            .call_any(Caller { key, root }, hubs, request, limit)
            .await
    }

    /// Fetches the record from the hubs in `token` that this machine does not know. Returns whether that record was newer.
    ///
    /// If all known hubs have moved or are gone, a new token is the only way to find the installation again.
    pub(crate) async fn find_hubs(&self, token: &Token) -> Result<bool> {
        let stored = self.stored_record()?;
        let known = stored.hubs();
        let is_known = |address: &String| {
            known
                .iter()
                .any(|hub| hub.entry_from(&token.region) == *address)
        };
        let unknown = token.hubs.iter().filter(|hub| !is_known(hub));
        let hubs: Vec<_> = unknown.map(|hub| (hub.clone(), None)).collect();
        if hubs.is_empty() {
            return Ok(false);
        }
        let key = self.key(Self::NODE_KEY)?;
        let reply = call_any(
            &key,
            &self.newest_root()?,
            &hubs,
            &HubRequest::FETCH,
            Duration::ZERO,
        )
        .await?;
        let record = reply.record.context("the hub sent no record")?;
        let is_newer = record.supersedes(&stored);
        if is_newer {
            let checked =
                stored.check_successor(&record, &self.missed(&stored)?.removals, unix_ms());
            checked.context("the record there is refused")?;
            self.store(&record)?;
        }
        Ok(is_newer)
    }

    /// Fails if `token` is still valid, and grants other prefixes or hosts than the token with which this machine joined.
    pub(crate) async fn check_grant(&self, token: &Token) -> Result<()> {
        let (stored, me) = self.record()?;
        let reply = self.call(&HubRequest::FETCH, Duration::ZERO).await;
        let record = reply.ok().and_then(|reply| reply.record).unwrap_or(stored);
        let invitation = token.invitation(&record);
        ensure!(
            invitation.is_none_or(|invitation| invitation.grant == me.grant),
            "this machine has joined with another --prefix or --host than the token has. Run `{}`, and join with an empty directory",
            Advice::Leave
        );
        Ok(())
    }

    /// Creates the root CA and the files of the first machine. The keys must exist.
    pub(crate) fn create(&self, record: Record) -> Result<()> {
        let key = self.key(Self::CA_KEY)?;
        // Drop any permit from an interrupted command, which may have had other options.
        self.site_files().drop_permit(0)?;
        self.install(Reply {
            root: key.certify_ca(&key.public())?,
            record: Some(Record {
                format: Record::FORMAT,
                ..record
            }),
            ..Reply::default()
        })
    }

    /// Stores the response to [`HubRequest::Join`]. The keys must exist.
    pub(crate) fn install(&self, reply: Reply) -> Result<()> {
        let record = reply.record.context("the hub sent no record")?;
        let me = self.own_entry(&record)?;
        self.write(Self::ROOT, reply.root)?;
        if let Some(settings) = &reply.settings {
            self.store_settings(settings)?;
        }
        if let Some(password) = reply.password {
            self.write(Self::PASSWORD, password)?;
        }
        if let Some(key) = reply.archive_key {
            self.write_key(Self::ARCHIVE_KEY, key.as_bytes())?;
        }
        if me.role == Role::Site {
            self.write(ISSUERS, reply.chain)?;
            self.write(CERTIFICATE, self.certify(&record, me, unix_ms())?)?;
        } else {
            self.write(CERTIFICATE, reply.chain)?;
        }
        self.store(&record)
    }

    /// Stores the record, and the files that are derived from it. The record is written last, so that an interrupted update
    /// is repeated.
    pub(crate) fn store(&self, stored: &Record) -> Result<()> {
        if let Err(error) = stored.check_format() {
            bail!("the installation's record {error}. Upgrade this machine");
        }
        self.migrate_settings()?;
        let record = &self.with_own_address(stored)?;
        let me = self.own_entry(record)?;
        // A file that cannot be read must not be replaced, because it may have removals that `stored` lacks.
        if self.has(RECORD) {
            self.stored_record()?;
        }
        let mut missed = self.missed(record)?;
        // The record of an interrupted command may not list this machine's key.
        let old = self.record().ok();
        self.grant_permits(record, me, old.as_ref())?;
        if let Some((old, _)) = &old {
            let before = missed.clone();
            missed.removals.extend(
                old.removals()
                    .filter(|removal| !before.removals.contains(removal)),
            );
            missed.tokens.extend(
                old.revoked_tokens
                    .iter()
                    .filter(|id| !before.tokens.contains(id))
                    .cloned(),
            );
            missed.retain_for(record);
            if missed != before {
                self.store_missed(&missed)?;
            }
            // Keep the former list of clients until it is merged, because a recovery from an outdated record must not undo
            // a revocation.
            let is_recovery = record.recovery_epoch() > old.recovery_epoch();
            if is_recovery && me.role == Role::Site && old.clients != record.clients {
                self.keep_unlisted(&old.clients)?;
            }
        }
        self.store_roots(record)?;
        self.set_routes(record, me, &missed.removals)?;
        // Links accept no witness. A witness needs no link, and must not get the data.
        let members = record
            .machines
            .iter()
            .filter(|machine| machine.role != Role::Witness)
            .filter(|machine| machine.key == me.key || machine.is_trusted(&missed.removals))
            .map(|machine| {
                member_line(
                    &machine.id(),
                    &machine.key.subject_public_key_info(),
                    machine.role == Role::Site,
                    &machine.grant.prefixes,
                ) + "\n"
            });
        // Reload the files at once. Until the reload, a removed hub could still open a link and sign a topology record.
        self.write_and_reload(LINK_MEMBERS, &members.collect::<String>())?;
        self.write_and_reload(CLIENT_CAS, &record.client_ca_file()?)?;
        let removed = record.revoked().map(|old| &old.key);
        let revoked = removed.chain(missed.removals.iter().map(|removal| &removal.key));
        self.write(
            ETCD_CRL,
            self.key(Self::NODE_KEY)?
                .revocation_list(revoked.map(|key| key.serial()))?,
        )?;
        self.store_applied_files(record, me)?;
        self.write(RECORD, serde_json::to_vec_pretty(stored)?)
    }

    /// Like [`Self::store`], but does not carry over the removals and revocations that only the previous record has.
    pub(crate) fn reset(&self, record: &Record) -> Result<()> {
        let missed = self.missed(record)?;
        self.store(record)?;
        self.store_missed(&missed)?;
        self.store(record)
    }

    /// Like [`Self::write`], and makes the running node reload the file at once.
    fn write_and_reload(&self, file: &str, contents: &str) -> Result<()> {
        if self.read(file).ok().as_deref() != Some(contents) {
            self.write(file, contents)?;
            meridian_runtime::tls::reload_file(&self.path(file));
        }
        Ok(())
    }

    /// Returns the removals and revocations that this node enforces, and that `record` lacks.
    pub(crate) fn missed(&self, record: &Record) -> Result<Missed> {
        let repair = format!(
            "It lists removed machines and revoked tokens. Delete it, and if `{}` or `{}` then shows one of them, remove or revoke it again",
            Advice::Status,
            Advice::TokenList
        );
        let stored = self.read_stored(MISSED, |json| FORMAT.decode(json), repair)?;
        let mut missed: Missed = stored.unwrap_or_default();
        missed.retain_for(record);
        Ok(missed)
    }

    pub(crate) fn store_missed(&self, missed: &Missed) -> Result<()> {
        self.write(MISSED, serde_json::to_vec(missed)?)
    }

    /// Writes a permit for each etcd cluster that `record` newly assigns this machine to create.
    ///
    /// A permit is granted only once, because a machine that has lost its data must not start an empty home.
    fn grant_permits(
        &self,
        record: &Record,
        me: &Machine,
        old: Option<&(Record, Machine)>,
    ) -> Result<()> {
        if record
            .recovery
            .as_ref()
            .is_some_and(|last| last.home != me.region)
        {
            self.site_files()
                .cancel_restore(record.generation(Kind::Site, &me.region))?;
        }
        let is_in_init = record.version == 0 && !self.has(Self::CONFIG);
        for kind in [Kind::Site, Kind::Arbiter] {
            let assigned = |record: &Record, me: &Machine| {
                let founds = match kind {
                    Kind::Site => me.state.founds_site && me.in_site_cluster(),
                    Kind::Arbiter => me.state.founds_arbiter,
                };
                founds.then(|| record.generation(kind, &me.region))
            };
            let before = match old {
                Some((old, me)) if !is_in_init => assigned(old, me),
                Some(_) | None => None,
            };
            if let Some(generation) = assigned(record, me).filter(|now| before != Some(*now)) {
                let origin = match kind {
                    Kind::Site if record.version > 0 => Origin::Snapshot,
                    Kind::Site if record.restore.is_some() => Origin::Restored,
                    Kind::Site | Kind::Arbiter => Origin::Empty,
                };
                MemberFiles::new(&self.disk, &self.path("etcd"), kind).grant(origin, generation)?;
            }
        }
        Ok(())
    }
}
