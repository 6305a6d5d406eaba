//! [`LocalRecord`]: a node's copy of the *record* (the installation's list of machines), its calls to the hubs, and how a
//! hub changes the record.
//!
//! A hub makes a change in these steps:
//!
//! 1. It reads the record from the home's etcd, and adopts that record if it is newer than its own copy.
//! 2. It applies the change to a copy with a higher version, and signs the result. The signature is needed because the
//!    clients of an external cluster may be able to write the key.
//! 3. It writes the result with a compare-and-swap, and starts again if another hub was faster.
//!
//! Every node adopts a record only if that record supersedes its own copy, so restoring etcd does not undo a change. A node
//! must never adopt a record that undoes the removal of a hub. If a recovery brings a removed machine back, the node keeps
//! refusing that machine: it has a *missed removal*.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_format::FormatError;
use meridian_home::Durability;
use meridian_keyspace::Revision;
use meridian_problems::Problem;
use meridian_revlog::topology::epoch_max;
use meridian_runtime::address::Host;
use meridian_site::Outlook;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    directory::{CERTIFICATE, Directory, ETCD_ROOT, Missed, layout::Layout},
    disk::blocking,
    hub::Hub,
    keys::{Key, PublicKey, check_fresh, check_hub, check_prefixes},
    permissions::Standing,
    protocol::{Caller, HubRequest, LastRecovery, Network, RESPONSE_TIMEOUT, Refusal, Reply},
    record::{
        Machine, Record, Role,
        removal::{InvalidSuccessor, Removal},
    },
};

/// How long a machine waits after a hub has refused it for a reason that is likely to last.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// The timeout of a change of the record. It is longer than an automatic failover.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(12);

/// The timeout for a hub's outlook (its report of its data and of the home). A hub probes its etcd for 3 s, and then reads
/// the member's database file.
pub(crate) const OUTLOOK_TIMEOUT: Duration = Duration::from_secs(8);

/// A witness that runs asks each hub for the record more often than this.
const WITNESS_SILENCE: Duration = RESPONSE_TIMEOUT.saturating_add(OUTLOOK_TIMEOUT);

/// Returns the time in Unix milliseconds.
pub(crate) type Clock = Box<dyn Fn() -> i64 + Send + Sync>;

/// Whether a change of the record is stored, and whether it waits for a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commit {
    DryRun,
    Normal,
    /// Stores the change without waiting for a standby. This is for a standby that cannot store the change until the change
    /// has been made.
    WithoutStandby,
}

/// Why a newer record was not adopted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptError {
    #[error(transparent)]
    Refused(#[from] InvalidSuccessor),
    #[error(transparent)]
    NotStored(#[from] anyhow::Error),
}

/// The newest record that a node has, and the node's identity.
pub struct LocalRecord {
    pub(crate) dir: Directory,
    /// This machine's entry at the time when the node started.
    pub(crate) me: Machine,
    pub(crate) key: Key,
    root: PublicKey,
    record: watch::Sender<Arc<Record>>,
    missed: parking_lot::Mutex<Missed>,
    /// The hubs whose newer record this node has refused, and why.
    refused: parking_lot::Mutex<BTreeMap<PublicKey, InvalidSuccessor>>,
    changing: Mutex<()>,
    /// The record that [`Self::propose`] offers to the other sites, and when that offer ends.
    proposal: parking_lot::Mutex<Option<(Arc<Record>, Instant)>>,
    /// When each witness has last asked this hub for the record.
    witnesses: parking_lot::Mutex<Vec<(PublicKey, Instant)>>,
    network: Arc<dyn Network>,
    clock: Clock,
    /// When this hub has last had contact with each transient gateway.
    gateways: parking_lot::Mutex<BTreeMap<PublicKey, Instant>>,
    /// Why this transient gateway cannot join again.
    pub(crate) rejoin_problem: parking_lot::Mutex<Option<Problem>>,
    /// The last sign of a second home, and its time.
    second_home: parking_lot::Mutex<Option<(Problem, Instant)>>,
}

/// The value in etcd. It is the same for all formats of the record, so that a hub can verify a record that it cannot read.
#[derive(Serialize, Deserialize)]
struct Signed {
    #[serde(rename = "record")]
    record: String,
    #[serde(rename = "hub")]
    hub: PublicKey,
    /// The signer's certificate, for a hub that has missed its joining.
    #[serde(rename = "chain")]
    chain: String,
    #[serde(rename = "signature")]
    signature: String,
}

impl LocalRecord {
    pub(crate) fn load(dir: Directory, network: Arc<dyn Network>, clock: Clock) -> Result<Self> {
        Ok(Self {
            me: dir.record()?.1,
            key: dir.key(Directory::NODE_KEY)?,
            root: dir.root()?,
            record: watch::Sender::new(Arc::new(dir.stored_record()?)),
            missed: dir.missed(&dir.stored_record()?)?.into(),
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
        })
    }

    /// Returns the record.
    pub fn get(&self) -> Arc<Record> {
        self.record.borrow().clone()
    }

    /// Returns the machine's layout. The layout's router is updated by later records.
    pub fn layout(&self) -> Result<Layout> {
        self.dir.layout(&self.get())
    }

    /// Keeps the addresses of the other machines' names on disk. Never returns.
    pub(crate) async fn keep_names_resolved(self: Arc<Self>) {
        let mut records = self.subscribe();
        loop {
            if let Err(error) = self.dir.store_resolved().await {
                tracing::warn!("cannot store the addresses of other machines: {error:#}");
            }
            let _ = timeout(RESPONSE_TIMEOUT, records.changed()).await;
        }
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
        self.call_at(hub.address(hub.port), hub, request).await
    }

    pub(crate) async fn call_at(
        &self,
        address: String,
        hub: &Machine,
        request: &HubRequest,
    ) -> Result<Reply, Refusal> {
        let hub = (address, Some(hub.key.clone()));
        self.network.call(self.caller(), &hub, request).await
    }

    /// Tries all hubs in turn until one of them accepts or rejects the request, or until `limit` has passed.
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

    /// Whether a request from `source` proves that its sender has `host`. On one computer, a request can come from any
    /// loopback address.
    pub(crate) async fn proves_address(&self, host: &Host, source: Option<IpAddr>) -> bool {
        let Some(source) = source.map(|ip| ip.to_canonical()) else {
            return false;
        };
        // Check both this machine's current entry and its entry at startup, because the site's address can change while
        // the node runs.
        let record = self.get();
        let mut entries = record.machine(&self.me.key).into_iter().chain([&self.me]);
        if !entries.all(|me| record.source_can_prove(me, host)) {
            return false;
        }
        let addresses = self.network.resolve(host).await;
        let mut addresses = addresses.iter().map(IpAddr::to_canonical);
        addresses.any(|ip| ip == source || ip.is_loopback() && source.is_loopback())
    }

    /// Whether `host` is an IP address of a site's load balancer that the record has only by name.
    pub(crate) async fn is_balancer(&self, host: &Host) -> bool {
        let Some(ip) = host.ip().filter(|ip| !ip.is_loopback()) else {
            return false;
        };
        let record = self.get();
        let hubs = record.hubs();
        let addresses = hubs.iter().filter_map(|hub| hub.site_address.as_ref());
        let names: BTreeSet<_> = addresses
            .filter(|address| address.ip().is_none())
            .map(|address| address.host())
            .collect();
        let found = join_all(names.into_iter().map(|name| self.network.resolve(name))).await;
        let mut found = found.iter().flatten();
        found.any(|balancer| balancer.to_canonical() == ip.to_canonical())
    }

    /// Returns the outlook of `hub`, or `None` if the hub does not respond. If this node refuses the hub's record, only the
    /// outlook's epoch is kept.
    pub(crate) async fn outlook_of(&self, hub: &Machine) -> Option<Outlook> {
        let reply = timeout(OUTLOOK_TIMEOUT, self.call(hub, &HubRequest::Outlook)).await;
        let outlook = reply.ok()?.ok()?.outlook;
        let mut outlook = outlook.filter(|outlook| outlook.epoch <= epoch_max(self.now()))?;
        if self.has_refused(&hub.key) {
            outlook = Outlook {
                epoch: outlook.epoch,
                ..Outlook::default()
            };
        } else if hub.state.suspended_in.is_some() {
            // The home that a suspended hub sees may be a removed hub.
            outlook.working_home = None;
        }
        Some(outlook)
    }

    /// The removals that this node enforces although the record lacks them.
    pub(crate) fn missed_removals(&self) -> Vec<Removal> {
        self.missed.lock().removals.clone()
    }

    /// The ids of the tokens that this node treats as revoked although the record lists them.
    pub(crate) fn missed_revocations(&self) -> Vec<String> {
        self.missed.lock().tokens.clone()
    }

    /// Refuses the stolen machine named `id` from now on, without a change of the record.
    pub(crate) fn lock_out(&self, id: &str) -> Result<()> {
        let mut result = Ok(());
        let update = |record: &mut Arc<Record>| {
            result = self.add_missed_removal(id, record);
        };
        // `send_modify` also wakes the tasks that exchange news with that machine, so that they stop.
        blocking(|| self.record.send_modify(update));
        result
    }

    fn add_missed_removal(&self, id: &str, record: &Record) -> Result<()> {
        let target = record
            .machines
            .iter()
            .find(|machine| machine.id().to_string() == id);
        let target = target.filter(|machine| machine.key != self.me.key);
        let target = target.with_context(|| format!("there is no other machine {id}"))?;
        let mut missed = self.dir.missed(record)?;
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

    /// Returns the standing of the machine that has `key` according to `record`, which determines what the machine may ask
    /// this hub.
    pub(crate) fn standing(&self, key: &PublicKey, record: &Record) -> Standing {
        match Standing::of(key, record, &self.missed_removals()) {
            // A suspended hub may still ask itself for anything, because its operator may be about to remove the hubs that
            // it waits for.
            Standing::Suspended if *key == self.me.key => Standing::Site,
            standing => standing,
        }
    }

    /// Returns the hubs in `record` that this node trusts: itself, and the hubs that cannot be passing on what a removed
    /// hub has sent.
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

    /// Notes whether this node has refused the last record of `hub`, and why.
    pub(crate) fn set_refused(&self, hub: &Machine, reason: Option<InvalidSuccessor>) {
        let refusal = reason.as_ref().map(ToString::to_string);
        let before = match reason {
            Some(reason) => self.refused.lock().insert(hub.key.clone(), reason),
            None => self.refused.lock().remove(&hub.key),
        };
        if before.is_some() != refusal.is_some() {
            tracing::warn!(hub = %hub.id(), refusal, "trust in a hub has changed");
            // Wake the tasks that take settings from that hub.
            self.record.send_modify(|_| {});
        }
    }

    /// Describes the hubs whose record this node refuses.
    pub(crate) fn distrust_problems(&self) -> Vec<Problem> {
        let record = self.get();
        let refused = self.refused.lock();
        let describe = |hub: &Machine| {
            let reason = refused.get(&hub.key)?;
            Some(Problem::RecordRefused {
                machine: hub.id().to_string(),
                reason: reason.to_string(),
            })
        };
        record.machines.iter().filter_map(describe).collect()
    }

    /// Records a request from a witness. A witness serves no requests, so its own requests are the only sign that it runs.
    pub(crate) fn observe_witness(&self, key: &PublicKey) {
        let mut seen = self.witnesses.lock();
        seen.retain(|(witness, at)| witness != key && at.elapsed() < WITNESS_SILENCE);
        seen.push((key.clone(), Instant::now()));
    }

    /// Whether the witness that has `key` has recently asked this hub for the record.
    pub(crate) fn has_seen_witness(&self, key: &PublicKey) -> bool {
        let seen = self.witnesses.lock();
        seen.iter()
            .any(|(witness, at)| witness == key && at.elapsed() < WITNESS_SILENCE)
    }

    /// Reports that there may be two homes: `removed` follows a recovery which `remover` has missed. Neither machine
    /// accepts the other's record.
    pub(crate) fn report_second_home(&self, removed: &Machine, remover: &Machine) {
        let problem = Problem::SecondHome {
            remover: remover.id().to_string(),
            removed: removed.id().to_string(),
        };
        if self.second_home_problem().is_none() {
            tracing::error!("{problem}");
        }
        *self.second_home.lock() = Some((problem, Instant::now()));
    }

    /// Returns the problem from [`Self::report_second_home`], for as long as the two machines keep reaching each other.
    pub(crate) fn second_home_problem(&self) -> Option<Problem> {
        let (problem, at) = self.second_home.lock().clone()?;
        let is_recent = at.elapsed() < RETRY_DELAY_MAX * 2;
        is_recent.then_some(problem)
    }

    /// Whether the node of a hub or witness runs.
    pub(crate) async fn responds(&self, machine: &Machine) -> bool {
        if machine.role == Role::Witness {
            return self.has_seen_witness(&machine.key);
        }
        self.last_recovery_of(machine).await.is_some()
    }

    /// Asks `hub` for its last recovery. Returns `None` if the hub does not respond.
    pub(crate) async fn last_recovery_of(&self, hub: &Machine) -> Option<LastRecovery> {
        let reply = timeout(OUTLOOK_TIMEOUT, self.call(hub, &HubRequest::LastRecovery)).await;
        reply.ok()?.ok()?.recovery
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

    /// Returns when this hub last had contact with each transient gateway.
    ///
    /// Only the time during which this hub has served the home counts, because the hub may have been cut off before.
    pub(crate) fn gateway_contacts(&self, hub: &dyn Hub) -> BTreeMap<PublicKey, Instant> {
        let record = self.get();
        let is_home = hub.is_home();
        // An open link shows that a gateway runs, even if its requests for the record fail.
        let linked = hub.linked_nodes();
        let mut seen = self.gateways.lock();
        let watched = record
            .machines
            .iter()
            .filter(|gateway| is_home && gateway.state.is_transient);
        *seen = watched
            .map(|gateway| {
                let last = if linked.contains(&gateway.id().to_string()) {
                    None
                } else {
                    seen.get(&gateway.key)
                };
                (
                    gateway.key.clone(),
                    last.copied().unwrap_or_else(Instant::now),
                )
            })
            .collect::<BTreeMap<_, _>>();
        seen.clone()
    }

    /// Stores `record` if it is newer. A record that does not list this node is published to the node's tasks, but is not stored.
    ///
    /// Refuses a record that would undo a removal, or whose counters are so high that no later change could exceed them.
    pub(crate) fn adopt(&self, record: Record) -> Result<(), AdoptError> {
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

    fn store_successor(&self, old: &Record, new: &Record) -> Result<(), AdoptError> {
        old.check_successor(new, &self.missed_removals(), self.now())?;
        if new.machine(&self.me.key).is_some() {
            self.dir.store(new)?;
            *self.missed.lock() = self.dir.missed(new)?;
        }
        Ok(())
    }

    /// Lets the other sites fetch `record` before this machine stores it. Returns when one of those sites has passed the
    /// record back, or after a timeout.
    pub(crate) async fn propose(&self, record: &Record) {
        planted!(StoresARestoreFirst, return);
        let deadline = Instant::now() + OUTLOOK_TIMEOUT;
        *self.proposal.lock() = Some((Arc::new(record.clone()), deadline));
        // Wake the requests of the hubs that wait for a newer record.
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

    /// Fails with the reason if the node's certificate should be renewed.
    pub(crate) fn check_certificate(&self) -> Result<()> {
        self.check_chain(&self.dir.read(CERTIFICATE)?)
    }

    fn check_chain(&self, chain: &str) -> Result<()> {
        let record = self.get();
        let listed = record.machine(&self.me.key).unwrap_or(&self.me);
        let me = match self.me.role {
            // A hub checks its certificate against the address with which it has started, because the record gets a new
            // address only later.
            Role::Site => &self.me,
            Role::Witness | Role::Gateway => listed,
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
    /// Fails if a hub has signed a record in a newer format. Any other value is ignored, and the next change overwrites it. So a
    /// client that can write the key cannot block changes that way.
    pub(crate) async fn read(&self, hub: &dyn Hub, durability: Durability) -> Result<Revision> {
        let Some((value, revision)) = hub.read_record(durability).await? else {
            return Ok(Revision::ZERO);
        };
        let Ok(signed) = serde_json::from_slice::<Signed>(&value) else {
            return Ok(revision);
        };
        let key = crate::record::KEY.escape_ascii();
        let decoded = Record::decode(signed.record.as_bytes());
        if let Err(error @ FormatError::Newer { .. }) = decoded
            && self.may_raise_format(&signed)
        {
            bail!("{key} {error}. Upgrade this machine");
        }
        if let Ok(record) = decoded
            && record.supersedes(&self.get())
        {
            let reason = match self.check_signer(&signed).map(|()| self.adopt(record)) {
                Ok(Ok(())) => return Ok(revision),
                Ok(Err(AdoptError::NotStored(error))) => return Err(error),
                Ok(Err(AdoptError::Refused(reason))) => reason.to_string(),
                Err(reason) => reason.to_string(),
            };
            planted!(StopsAtAForgedRecord, bail!(reason));
            tracing::warn!("ignored the value of {key}: {reason}");
        }
        Ok(revision)
    }

    /// Whether a record that this hub cannot read has to stay in etcd.
    ///
    /// It blocks every change, also the removal of a stolen hub that has signed it. That hub is locked out first. Its thief can
    /// certify further keys, so from then on only the listed hubs count.
    fn may_raise_format(&self, signed: &Signed) -> bool {
        let is_listed = self.get().machine(&signed.hub).is_some();
        self.check_signer(signed).is_ok() && (is_listed || self.missed_removals().is_empty())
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
            // The signer may be a new hub whose joining this hub has missed, so check its certificate. Overwriting its
            // record would undo that change.
            Standing::Stranger => {
                let root = blocking(|| self.dir.read(ETCD_ROOT))?;
                check_hub(&signed.chain, &signed.hub, &root).context("no hub has signed it")
            }
            Standing::Removed | Standing::Gateway | Standing::Witness => {
                bail!("no hub has signed it")
            }
        }
    }

    /// Applies `change` to the newest record, stores the result in the home's etcd, and returns the result.
    ///
    /// The record that `change` gets already has its new version. `change` runs again if another hub has changed the record
    /// meanwhile.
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
            Refusal::Unavailable(format!(
                "the home does not accept writes. `{}` says what to do",
                Advice::Status
            ))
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

    /// Replaces the record whatever its version, and drops the removals that only the old record had.
    pub(crate) fn reset(&self, new: Record) -> Result<()> {
        let mut result = Ok(());
        let replace = |old: &mut Arc<Record>| {
            result = self.dir.reset(&new).and_then(|()| {
                *self.missed.lock() = self.dir.missed(&new)?;
                *old = Arc::new(new);
                Ok(())
            });
            result.is_ok()
        };
        blocking(|| self.record.send_if_modified(replace));
        result
    }

    /// Takes the record with which a hub has confirmed this machine's first start.
    pub(crate) fn set_started(&self, record: Record) {
        self.record.send_replace(Arc::new(record));
    }
}

pub(crate) fn message(record: &str) -> Vec<u8> {
    [b"meridian installation 1\0", record.as_bytes()].concat()
}
