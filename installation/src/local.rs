//! A node's copy of the record: how it follows the hubs, and how a hub changes it.
//!
//! A hub changes the record with a compare-and-swap in the home's etcd. The value is signed, because clients of
//! an external cluster may be able to write it. The highest version wins, so restoring etcd does not undo a change.

use std::{
    collections::BTreeMap, convert::Infallible, future::pending, net::IpAddr, path::Path,
    sync::Arc, time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use meridian_home::Durability;
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, topology::epoch_max};
use meridian_runtime::{Backoff, unix_ms};
use meridian_site::Outlook;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    directory::{CERTIFICATE, Directory, ETCD_ROOT, Missed, TOKEN},
    disk::blocking,
    hub::Hub,
    keys::{Key, PublicKey, check_fresh, check_hub, check_prefixes},
    permissions::Standing,
    protocol::{Caller, HubRequest, Network, RESPONSE_TIMEOUT, Refusal, Reply, Tcp},
    record::{Machine, Record, Role, removal::Removal},
};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// Hubs get a recovery this long before witnesses and gateways, which cannot pass it on. If only they had it when the
/// recovering machine is lost, they would accept no record of the remaining hubs.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// How often a witness or gateway checks that the hubs have its last recovery.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Longer than an automatic failover.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(12);

/// A hub probes its etcd for 3 s, and then reads the member's file.
const OUTLOOK_TIMEOUT: Duration = Duration::from_secs(8);

/// A witness that runs asks each hub for the record more often than this.
const WITNESS_SILENCE: Duration = RESPONSE_TIMEOUT.saturating_add(OUTLOOK_TIMEOUT);

/// What an operator does about two homes that do not accept each other.
pub(crate) const KEEP_ONE_HOME: &str = "Decide whose data to keep. Stop the machines of the other side, and join them again with empty directories";

/// Returns the time in Unix milliseconds.
pub(crate) type Clock = Box<dyn Fn() -> i64 + Send + Sync>;

/// How far a change of the record goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Commit {
    DryRun,
    Normal,
    /// For a standby that cannot store the change until it has been made.
    WithoutStandby,
}

/// The newest record that a node has, and the node's identity.
pub struct LocalRecord {
    pub(crate) dir: Directory,
    /// This machine when the node started.
    pub(crate) me: Machine,
    pub(crate) key: Key,
    root: PublicKey,
    record: watch::Sender<Arc<Record>>,
    missed: parking_lot::Mutex<Missed>,
    /// The hubs whose newer record this node has refused, and why.
    refused: parking_lot::Mutex<BTreeMap<PublicKey, String>>,
    changing: Mutex<()>,
    /// See [`Self::propose`]. It ends at that time.
    proposal: parking_lot::Mutex<Option<(Arc<Record>, Instant)>>,
    /// When each witness has last asked this hub for the record.
    witnesses: parking_lot::Mutex<Vec<(PublicKey, Instant)>>,
    network: Arc<dyn Network>,
    clock: Clock,
    /// When this hub has last had contact with each transient gateway.
    gateways: parking_lot::Mutex<BTreeMap<PublicKey, Instant>>,
    /// Why this transient gateway cannot join again.
    pub(crate) rejoin_problem: parking_lot::Mutex<Option<String>>,
    /// The last sign of a second home, and its time.
    second_home: parking_lot::Mutex<Option<(String, Instant)>>,
}

/// The value in etcd.
#[derive(Serialize, Deserialize)]
struct Signed {
    record: String,
    hub: PublicKey,
    /// The signer's certificate, for a hub that has missed its joining.
    chain: String,
    signature: String,
}

impl LocalRecord {
    /// Prepares the start of the node in `dir`. Load its configuration afterwards. The first start waits for the home;
    /// later ones need no other machine.
    ///
    /// Fails with a [`Refusal`] if the machine was removed.
    pub async fn open(dir: &Path) -> Result<Arc<Self>> {
        Self::open_with(Directory::new(dir)?, Arc::new(Tcp), Box::new(unix_ms)).await
    }

    pub(crate) async fn open_with(
        dir: Directory,
        network: Arc<dyn Network>,
        clock: Clock,
    ) -> Result<Arc<Self>> {
        match dir.read(Directory::REMOVED) {
            Ok(reason) if reason.is_empty() => bail!(Refusal::Removed),
            Ok(reason) => bail!(Refusal::Rejected(reason)),
            Err(_) => {}
        }
        let local = Self {
            me: dir.record()?.1,
            key: dir.key(Directory::NODE_KEY)?,
            root: dir.root()?,
            record: watch::Sender::new(Arc::new(dir.stored_record()?)),
            missed: dir.missed(&dir.stored_record()?).into(),
            refused: Default::default(),
            changing: Mutex::default(),
            proposal: Default::default(),
            witnesses: Default::default(),
            dir,
            network,
            clock,
            gateways: Default::default(),
            rejoin_problem: Default::default(),
            second_home: Default::default(),
        };
        while !local.get().started().any(|one| one.key == local.me.key) {
            match local.call_any(&HubRequest::Start, RETRY_DELAY_MAX).await {
                Ok(reply) => {
                    let record = reply.record.context("the hub sent no record")?;
                    local.record.send_replace(Arc::new(record));
                }
                Err(Refusal::Unavailable(problem)) => {
                    for hub in local.trusted_hubs(&local.get()) {
                        let reply = local.call(hub, &HubRequest::Fetch(-1)).await;
                        if local.me.state.is_transient
                            && matches!(reply, Err(Refusal::NotListed(_)))
                        {
                            local.rejoin(hub).await;
                            continue;
                        }
                        ensure!(
                            !reply.is_err_and(|refusal| local.is_left_out(&refusal)),
                            Refusal::Removed
                        );
                    }
                    tracing::warn!(problem, "waiting for the home");
                }
                Err(refusal) => bail!(refusal),
            }
        }
        local.dir.store(&local.get())?;
        // A hub certifies itself, and cannot start without a certificate.
        if local.me.role == Role::Site && local.check_certificate().is_err() {
            local.renew_certificate().await?;
        }
        Ok(Arc::new(local))
    }

    /// Returns the record.
    pub fn get(&self) -> Arc<Record> {
        self.record.borrow().clone()
    }

    /// Runs `read` while no newer record can change the directory's files.
    pub(crate) fn while_unchanged<T>(&self, read: impl FnOnce(&Arc<Record>) -> T) -> T {
        blocking(|| read(&self.record.borrow()))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Record>> {
        self.record.subscribe()
    }

    /// The time in Unix milliseconds.
    pub(crate) fn now(&self) -> i64 {
        (self.clock)()
    }

    /// Sends a request to one hub.
    pub(crate) async fn call(&self, hub: &Machine, request: &HubRequest) -> Result<Reply, Refusal> {
        let hub = (hub.address(hub.port), Some(hub.key.clone()));
        self.network.call(self.caller(), &hub, request).await
    }

    /// Tries all hubs in turn until one decides, or until `limit` has passed.
    pub(crate) async fn call_any(
        &self,
        request: &HubRequest,
        limit: Duration,
    ) -> Result<Reply, Refusal> {
        let hubs = self.get().hubs_for(&self.me, &self.missed_removals());
        self.network
            .call_any(self.caller(), &hubs, request, limit)
            .await
    }

    /// Whether `source` is an address of `host`. On one computer, a request can come from any loopback address.
    pub(crate) async fn is_address_of(&self, host: &str, source: IpAddr) -> bool {
        let source = source.to_canonical();
        let addresses = self.network.resolve(host).await;
        let mut addresses = addresses.iter().map(IpAddr::to_canonical);
        addresses.any(|ip| ip == source || ip.is_loopback() && source.is_loopback())
    }

    /// Returns `None` if the hub does not respond. Of a hub whose record this node refuses, only the epoch counts.
    pub(crate) async fn outlook_of(&self, hub: &Machine) -> Option<Outlook> {
        let reply = timeout(OUTLOOK_TIMEOUT, self.call(hub, &HubRequest::Outlook)).await;
        let outlook = reply.ok()?.ok()?.outlook;
        let mut outlook = outlook.filter(|it| it.epoch <= epoch_max(self.now()))?;
        if self.has_refused(&hub.key) {
            outlook = Outlook {
                epoch: outlook.epoch,
                ..Outlook::default()
            };
        } else if hub.state.suspended_in.is_some() {
            // That may be a removed hub.
            outlook.working_home = None;
        }
        Some(outlook)
    }

    /// The removals that this node enforces although the record lacks them.
    pub(crate) fn missed_removals(&self) -> Vec<Removal> {
        self.missed.lock().removals.clone()
    }

    /// The same for the ids of revoked tokens.
    pub(crate) fn missed_revocations(&self) -> Vec<String> {
        self.missed.lock().tokens.clone()
    }

    /// Refuses the stolen machine named `id` from now on, without a change of the record.
    pub(crate) fn lock_out(&self, id: &str) -> Result<()> {
        let mut result = Ok(());
        let update = |record: &mut Arc<Record>| {
            result = self.add_missed_removal(id, record);
        };
        // Also wakes the tasks that follow that machine.
        blocking(|| self.record.send_modify(update));
        result
    }

    fn add_missed_removal(&self, id: &str, record: &Record) -> Result<()> {
        let target = record
            .machines
            .iter()
            .find(|one| one.id().to_string() == id);
        let target = target.filter(|one| one.key != self.me.key);
        let target = target.with_context(|| format!("there is no other machine {id}"))?;
        let mut missed = self.dir.missed(record);
        missed.removals.retain(|removal| removal.key != target.key);
        missed.removals.push(Removal {
            key: target.key.clone(),
            is_stolen: true,
        });
        self.dir.store_missed(&missed)?;
        *self.missed.lock() = missed;
        tracing::warn!(node = id, "machine locked out");
        self.dir.store(record)
    }

    /// Returns the hubs in `record` whose word counts: this one, and those that cannot be speaking for a removed one.
    pub(crate) fn trusted_hubs<'a>(&self, record: &'a Record) -> Vec<&'a Machine> {
        let missed = self.missed_removals();
        let mut hubs = record.hubs();
        hubs.retain(|hub| {
            hub.key == self.me.key || hub.is_trusted(&missed) && !self.has_refused(&hub.key)
        });
        hubs
    }

    /// Whether this node refuses the record of the hub that has `key`.
    pub(crate) fn has_refused(&self, key: &PublicKey) -> bool {
        self.refused.lock().contains_key(key)
    }

    /// Describes the hubs whose record this node refuses.
    pub(crate) fn distrust_problems(&self) -> Vec<String> {
        let record = self.get();
        let refused = self.refused.lock();
        let describe = |hub: &Machine| {
            let reason = refused.get(&hub.key)?;
            Some(format!(
                "{0} has another list of machines, which this node refuses: {reason}. Stop {0}, run `meridian remove {0}`, and join it \
                 again with an empty directory",
                hub.id()
            ))
        };
        record.machines.iter().filter_map(describe).collect()
    }

    /// Notes a request from a witness, which has no port at which to probe it.
    pub(crate) fn observe_witness(&self, key: &PublicKey) {
        let mut seen = self.witnesses.lock();
        seen.retain(|(other, at)| other != key && at.elapsed() < WITNESS_SILENCE);
        seen.push((key.clone(), Instant::now()));
    }

    /// Whether that witness has recently asked this hub for the record.
    pub(crate) fn has_seen_witness(&self, key: &PublicKey) -> bool {
        let seen = self.witnesses.lock();
        seen.iter()
            .any(|(other, at)| other == key && at.elapsed() < WITNESS_SILENCE)
    }

    /// Reports that `removed` follows a recovery which `remover` has missed. Neither accepts the other's record.
    pub(crate) fn report_second_home(&self, removed: &Machine, remover: &Machine) {
        let problem = format!(
            "there may be two homes: {0} has removed {1}, and {1} follows a recovery that {0} has missed. {KEEP_ONE_HOME}",
            remover.id(),
            removed.id()
        );
        if self.second_home_problem().is_none() {
            tracing::error!("{problem}");
        }
        *self.second_home.lock() = Some((problem, Instant::now()));
    }

    /// Returns that report for as long as the two machines reach each other.
    pub(crate) fn second_home_problem(&self) -> Option<String> {
        let (problem, at) = self.second_home.lock().clone()?;
        (at.elapsed() < RETRY_DELAY_MAX * 2).then_some(problem)
    }

    /// Whether the node of a hub or witness runs.
    pub(crate) async fn responds(&self, machine: &Machine) -> bool {
        if machine.role == Role::Witness {
            return self.has_seen_witness(&machine.key);
        }
        let reply = timeout(
            OUTLOOK_TIMEOUT,
            self.call(machine, &HubRequest::LastRecovery),
        )
        .await;
        matches!(reply, Ok(Ok(_)))
    }

    /// Whether a hub or witness responds, or is known not to run.
    pub(crate) async fn is_reachable(&self, machine: &Machine) -> bool {
        let address = machine.address(machine.port);
        self.responds(machine).await
            || machine.role == Role::Site && self.network.refuses(&address).await
    }

    /// Notes contact with the machine that has `key`, if it is a transient gateway.
    pub(crate) fn observe_gateway(&self, key: &PublicKey) {
        if let Some(seen) = self.gateways.lock().get_mut(key) {
            *seen = Instant::now();
        }
    }

    /// Returns when this hub last had contact with each transient gateway. Only its time as the home's hub counts,
    /// because it may have been cut off before.
    pub(crate) fn gateway_contacts(&self, hub: &dyn Hub) -> BTreeMap<PublicKey, Instant> {
        let record = self.get();
        let is_home = hub.is_home();
        // A gateway whose link passes through a neighbour cannot ask for the record.
        let linked = hub.linked_nodes();
        let mut seen = self.gateways.lock();
        let watched = record
            .machines
            .iter()
            .filter(|one| is_home && one.state.is_transient);
        *seen = watched
            .map(|one| {
                let last = seen
                    .get(&one.key)
                    .filter(|_| !linked.contains(&one.id().to_string()));
                (one.key.clone(), last.copied().unwrap_or_else(Instant::now))
            })
            .collect::<BTreeMap<_, _>>();
        seen.clone()
    }

    /// Stores `record` if it is newer. A record without this node is published, but not stored.
    ///
    /// Fails with a [`Refusal`] if it would undo a removal or use up a counter.
    pub(crate) fn adopt(&self, record: Record) -> Result<()> {
        let mut result = Ok(());
        let replace = |old: &mut Arc<Record>| {
            if !record.supersedes(old) {
                return false;
            }
            result = self.store_successor(old, &record);
            if result.is_ok() {
                *old = Arc::new(record);
            }
            result.is_ok()
        };
        blocking(|| self.record.send_if_modified(replace));
        result
    }

    fn store_successor(&self, old: &Record, new: &Record) -> Result<()> {
        let checked = old.check_successor(new, &self.missed_removals(), self.now());
        checked.map_err(Refusal::rejected)?;
        if new.machine(&self.me.key).is_some() {
            self.dir.store(new)?;
            *self.missed.lock() = self.dir.missed(new);
        }
        Ok(())
    }

    /// Lets the other sites fetch `record` before this machine stores it. Returns when one of them has passed it back, or
    /// when none responds.
    pub(crate) async fn propose(&self, record: &Record) {
        planted!(StoresARestoreFirst, return);
        let deadline = Instant::now() + OUTLOOK_TIMEOUT;
        *self.proposal.lock() = Some((Arc::new(record.clone()), deadline));
        // Wakes the hubs that wait for a newer record.
        self.record.send_modify(|_| {});
        let mut records = self.subscribe();
        let _ = timeout_at(deadline, records.wait_for(|own| !record.supersedes(own))).await;
    }

    /// Returns the record to send to `caller`, if this machine has stored `known`.
    pub(crate) fn record_for(&self, caller: &Machine, known: &Arc<Record>) -> Arc<Record> {
        let is_other_site = caller.role == Role::Site && caller.region != self.me.region;
        match &*self.proposal.lock() {
            Some((record, end))
                if is_other_site && Instant::now() < *end && record.supersedes(known) =>
            {
                record.clone()
            }
            Some(_) | None => known.clone(),
        }
    }

    /// Adopts the record of `hub`, if that responds.
    pub(crate) async fn fetch_from(&self, hub: &Machine) {
        let fetched = timeout(OUTLOOK_TIMEOUT, self.call(hub, &HubRequest::Fetch(-1))).await;
        if let Ok(Ok(reply)) = fetched {
            self.adopt_reply(hub, reply);
        }
    }

    /// Adopts newer records from all hubs. Returns when this node has been removed.
    pub(crate) async fn follow(&self) -> Refusal {
        let mut records = self.subscribe();
        loop {
            let record = records.borrow_and_update().clone();
            if record.machine(&self.me.key).is_none() {
                return Refusal::Removed;
            }
            let mut fetches = FuturesUnordered::new();
            let missed = self.missed_removals();
            for hub in record.hubs() {
                if hub.key != self.me.key && !hub.is_among(&missed) {
                    fetches.push(self.follow_hub(hub, &record));
                }
            }
            tokio::select! {
                _ = records.changed() => {}
                Some(reason) = fetches.next() => return reason,
            }
        }
    }

    /// Sends every hub the address that the operator has given this machine, if any.
    pub(crate) async fn announce_address(&self) -> Infallible {
        if let Some((address, (record, _))) = self.dir.address().zip(self.dir.record().ok()) {
            let request = HubRequest::Move(address);
            let hubs = record.hubs().into_iter();
            join_all(hubs.map(|hub| self.announce(hub, &request))).await;
        }
        pending().await
    }

    /// Fails with the reason if the node's certificate should be renewed.
    pub(crate) fn check_certificate(&self) -> Result<()> {
        self.check_chain(&self.dir.read(CERTIFICATE)?)
    }

    fn check_chain(&self, chain: &str) -> Result<()> {
        let record = self.get();
        let listed = record.machine(&self.me.key).unwrap_or(&self.me);
        // The record gets this machine's new address later.
        let me = Machine {
            host: self.me.host.clone(),
            ..listed.clone()
        };
        for host in me.certified_hosts() {
            check_fresh(chain, host, self.now())?;
        }
        ensure!(chain.contains(&record.endorsement), "it has another issuer");
        record.authorities.check_paths(chain, &self.dir.root()?)?;
        check_prefixes(chain, &me.grant.prefixes)
    }

    pub(crate) async fn renew_certificate(&self) -> Result<()> {
        let chain = match self.me.role {
            Role::Site => self.dir.certify(&self.get(), &self.me, self.now())?,
            Role::Witness | Role::Gateway => {
                self.call_any(&HubRequest::Renew, Duration::ZERO)
                    .await?
                    .chain
            }
        };
        self.check_chain(&chain)
            .context("the new certificate is unusable, so a clock is wrong or a hub is cut off")?;
        blocking(|| {
            self.dir.write(CERTIFICATE, chain)?;
            meridian_runtime::tls::reload_file(&self.dir.path(CERTIFICATE));
            Ok(())
        })
    }

    /// Adopts the record in etcd if it is newer and a hub has signed it. Returns the key's mod revision.
    ///
    /// The next change overwrites any other value, so whoever can write the key cannot prevent a change with it.
    pub(crate) async fn read(&self, hub: &dyn Hub, durability: Durability) -> Result<Revision> {
        let Some((value, revision)) = hub.read_record(durability).await? else {
            return Ok(Revision::ZERO);
        };
        if let Ok(signed) = serde_json::from_slice::<Signed>(&value)
            && let Ok(record) = serde_json::from_str::<Record>(&signed.record)
            && record.supersedes(&self.get())
        {
            let adopted = self
                .check_signer(&signed)
                .map_err(|error| Refusal::rejected(error).into());
            match adopted.and_then(|()| self.adopt(record)) {
                Err(error) if error.is::<Refusal>() => {
                    planted!(StopsAtAForgedRecord, return Err(error));
                    tracing::warn!(
                        "ignored the value of {}: {error}",
                        crate::record::KEY.escape_ascii()
                    );
                }
                result => result?,
            }
        }
        Ok(revision)
    }

    fn check_signer(&self, signed: &Signed) -> Result<()> {
        ensure!(
            signed
                .hub
                .has_signed(&message(&signed.record), &signed.signature),
            "its signature is wrong"
        );
        match Standing::of(&signed.hub, &self.get(), &self.missed_removals()) {
            Standing::Site | Standing::Suspended => Ok(()),
            // A hub that this one has missed may have signed it. Overwriting it would undo that change.
            Standing::Stranger => {
                let root = blocking(|| self.dir.read(ETCD_ROOT))?;
                check_hub(&signed.chain, &signed.hub, &root).context("no hub has signed it")
            }
            Standing::Removed | Standing::Gateway | Standing::Witness => {
                bail!("no hub has signed it")
            }
        }
    }

    /// Applies `change` to the newest record, and returns the result. `change` sees the version that it will get.
    pub(crate) async fn change(
        &self,
        hub: &dyn Hub,
        commit: Commit,
        change: impl Fn(&mut Record) -> Result<()>,
    ) -> Result<Record, Refusal> {
        let durability = match commit {
            Commit::DryRun | Commit::Normal => Durability::Standby,
            Commit::WithoutStandby => Durability::Unreplicated,
        };
        let attempts = async {
            let _lock = self.changing.lock().await;
            loop {
                let revision = self
                    .read(hub, durability)
                    .await
                    .map_err(Refusal::unavailable)?;
                let known = self.get();
                let unchanged = known.next_version(self.now());
                let mut record = unchanged.clone();
                change(&mut record).map_err(Refusal::rejected)?;
                if commit == Commit::DryRun || record == unchanged {
                    record.version = known.version;
                    return Ok(record);
                }
                let value = self.sign(&record).map_err(Refusal::unavailable)?;
                let written = hub.write_record(value, revision, durability).await;
                if written.map_err(Refusal::unavailable)? {
                    self.adopt(record.clone()).map_err(Refusal::unavailable)?;
                    return Ok(record);
                }
            }
        };
        let late = |_| {
            Refusal::Unavailable(
                "the home does not accept writes. `meridian status` says what to do".into(),
            )
        };
        timeout(CHANGE_TIMEOUT, attempts).await.map_err(late)?
    }

    fn caller(&self) -> Caller<'_> {
        Caller {
            key: &self.key,
            root: &self.root,
        }
    }

    fn sign(&self, record: &Record) -> Result<Vec<u8>> {
        let record = serde_json::to_string(record)?;
        let signed = Signed {
            signature: self.key.sign(&message(&record))?,
            hub: self.key.public(),
            chain: blocking(|| self.dir.read(CERTIFICATE))?,
            record,
        };
        Ok(serde_json::to_vec(&signed)?)
    }

    /// Whether this gateway or witness takes `new` from `hub`, whatever its own record says. It cannot pass a record on, so
    /// a stolen hub can give it one that no other hub knows of, and that outranks the removal.
    fn must_reset(&self, hub: &Machine, new: &Record) -> bool {
        planted!(GatewayKeepsAForgedRecord, return false);
        let old = self.get();
        let trusted = self.trusted_hubs(&old);
        let is_locked_out = |one: &&Machine| {
            new.removed
                .iter()
                .any(|it| it.key == one.key && it.state.is_locked_out)
        };
        self.me.role != Role::Site
            && trusted.iter().any(|one| one.key == hub.key)
            && trusted.iter().any(is_locked_out)
            && new.machine(&self.me.key).is_some()
            && new.has_usable_counters(self.now())
            && !(new.supersedes(&old)
                && old
                    .check_successor(new, &self.missed_removals(), self.now())
                    .is_ok())
    }

    /// Replaces the record, and forgets the removals that only the old one had.
    fn reset(&self, new: Record) -> Result<()> {
        let mut result = Ok(());
        let replace = |old: &mut Arc<Record>| {
            result = self.dir.reset(&new);
            if result.is_ok() {
                *self.missed.lock() = self.dir.missed(&new);
                *old = Arc::new(new);
                tracing::warn!(
                    "went back to a hub's list of machines, because a removed hub may have made the later one"
                );
            }
            result.is_ok()
        };
        blocking(|| self.record.send_if_modified(replace));
        result
    }

    fn adopt_reply(&self, hub: &Machine, reply: Reply) {
        *self.rejoin_problem.lock() = None;
        let adopted = match reply.record {
            Some(record) if self.must_reset(hub, &record) => self.reset(record),
            Some(record) => self.adopt(record),
            None => Ok(()),
        };
        let refusal = match adopted {
            Ok(()) => None,
            Err(error) if error.is::<Refusal>() => Some(error.to_string()),
            Err(error) => {
                return tracing::error!("cannot store the installation record: {error:#}");
            }
        };
        let before = match &refusal {
            Some(reason) => self.refused.lock().insert(hub.key.clone(), reason.clone()),
            None => self.refused.lock().remove(&hub.key),
        };
        if before.is_some() != refusal.is_some() {
            tracing::warn!(hub = %hub.id(), refusal, "trust in a hub has changed");
            // Wakes the tasks that take settings from it.
            self.record.send_modify(|_| {});
        }
    }

    /// Whether this node believes `hub` if that calls it removed. A removed hub may have told it so.
    async fn believes(&self, hub: &Machine, record: &Record) -> bool {
        planted!(BelievesAnyHub, return true);
        if self.trusted_hubs(record).contains(&hub) {
            return true;
        }
        self.call(hub, &HubRequest::LastRecovery)
            .await
            .is_ok_and(|reply| {
                let epoch = reply.recovery.unwrap_or(Epoch::ZERO);
                record.accepts_recovery(epoch, reply.recovered_by.as_ref(), &self.missed_removals())
            })
    }

    /// Returns when `hub` reports that this node was removed.
    async fn follow_hub(&self, hub: &Machine, record: &Record) -> Refusal {
        let mut next_check = Instant::now() + RECOVERY_CHECK_INTERVAL;
        loop {
            if Instant::now() >= next_check {
                self.check_recovery(hub, record).await;
                next_check = Instant::now() + RECOVERY_CHECK_INTERVAL;
            }
            match self.call(hub, &HubRequest::Fetch(record.version)).await {
                Ok(Reply {
                    record: Some(new), ..
                }) if self.me.role != Role::Site
                    && new.recovery_epoch() > record.recovery_epoch() =>
                {
                    sleep(RECOVERY_DELAY).await;
                    self.fetch_from(hub).await;
                }
                Ok(reply) => self.adopt_reply(hub, reply),
                Err(Refusal::NotListed(_)) if self.me.state.is_transient => self.rejoin(hub).await,
                Err(Refusal::NotListed(_) | Refusal::Removed)
                    if !self.believes(hub, record).await =>
                {
                    sleep(RETRY_DELAY_MAX).await;
                }
                Err(refusal) if self.is_left_out(&refusal) => {
                    return Refusal::Rejected(format!(
                        "this machine was removed by a recovery on a machine that did not know it. Keep {}, which may have the last copy \
                         of acknowledged writes, and join with another --dir",
                        self.dir.path("etcd").display()
                    ));
                }
                Err(Refusal::Removed) => match self.knows_recovery(hub, record).await {
                    Some(true) => return Refusal::Removed,
                    Some(false) => {
                        self.report_second_home(&self.me, hub);
                        let _ = self.call(hub, &HubRequest::MissedRecovery).await;
                        sleep(RETRY_DELAY_MAX).await;
                    }
                    None => {}
                },
                Err(problem) => tracing::trace!(%problem, "cannot fetch the installation record"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Joins again with the stored token. That changes nothing if only the record of `hub` was outdated.
    async fn rejoin(&self, hub: &Machine) {
        let secret = blocking(|| self.dir.read(TOKEN)).unwrap_or_default();
        let mut machine = self.me.clone();
        machine.state.has_started = true;
        let request = HubRequest::Join {
            // Without a token, the hub's refusal names the fix.
            secret: serde_json::from_str(&secret).unwrap_or_default(),
            machine,
            client_ca: String::new(),
            format: Record::FORMAT,
        };
        match self.call(hub, &request).await {
            Ok(reply) => self.adopt_reply(hub, reply),
            Err(Refusal::Rejected(reason)) => {
                let problem = format!(
                    "the installation has dropped this gateway, and it cannot join again: {reason}. Then run `meridian join TOKEN` here"
                );
                if self
                    .rejoin_problem
                    .lock()
                    .replace(problem.clone())
                    .is_none()
                {
                    tracing::error!("{problem}");
                }
                sleep(RETRY_DELAY_MAX).await;
            }
            Err(problem) => tracing::debug!(%problem, "cannot join again"),
        }
    }

    /// Warns if this machine follows a recovery that it cannot pass on to `hub`.
    async fn check_recovery(&self, hub: &Machine, record: &Record) {
        let Some(recovery) = record
            .recovery
            .as_ref()
            .filter(|_| self.me.role != Role::Site)
        else {
            return;
        };
        let reply = self.call(hub, &HubRequest::LastRecovery).await;
        if reply.is_ok_and(|reply| reply.recovery < Some(recovery.epoch)) {
            tracing::error!(
                "{hub} has missed the recovery in {home}. Let it reach {home}, or stop it. If {home} is lost for good, run \
                 `meridian remove {me}` on {hub}, and join this machine again with an empty directory",
                hub = hub.id(),
                home = recovery.home,
                me = self.me.id(),
            );
        }
    }

    /// Whether a recovery has started from a record without this machine. No later record will list it.
    fn is_left_out(&self, refusal: &Refusal) -> bool {
        matches!(refusal, Refusal::NotListed(recovery) if *recovery > self.get().recovery_epoch())
    }

    /// Whether `hub` has the last recovery in `record`, if it responds. Otherwise its own record counts for nothing.
    async fn knows_recovery(&self, hub: &Machine, record: &Record) -> Option<bool> {
        if record.recovery.is_none() {
            return Some(true);
        }
        let reply = self.call(hub, &HubRequest::LastRecovery).await;
        Some(reply.ok()?.recovery >= Some(record.recovery_epoch()))
    }

    async fn announce(&self, hub: &Machine, request: &HubRequest) {
        let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX);
        while let Err(problem) = self.call(hub, request).await {
            match problem {
                Refusal::Unavailable(_) | Refusal::NotListed(_) => {
                    tracing::debug!(%problem, "cannot announce the address")
                }
                Refusal::Rejected(_) | Refusal::Removed => {
                    tracing::warn!(%problem, "cannot announce the address")
                }
            }
            backoff.pause().await;
        }
    }
}

pub(crate) fn message(record: &str) -> Vec<u8> {
    [b"meridian installation 1\0", record.as_bytes()].concat()
}
