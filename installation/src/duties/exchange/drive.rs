//! The I/O of the exchange in which machines fetch the record (the list of machines) and the shared settings from the hubs.
//!
//! - [`Exchange`] holds this machine's settings and its report. On a hub, it also answers the long-polling
//!   [`HubRequest::Sync`] of other machines, and collects their reports.
//! - [`HubExchange`] is the duty (control loop) that polls one hub. `plan.rs` decides its steps.
//! - The methods of [`LocalRecord`] here perform a machine's first start, announce a new address, and react to a hub's refusal.

use std::{convert::Infallible, future::pending, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use meridian_advice::Advice;
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_runtime::{Backoff, unix_ms};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::plan::{Copies, Facts, Outcome, Planner, RETRY_DELAY, Reaction, Step, is_news};
use crate::{
    directory::Directory,
    disk::blocking,
    duties::{Duty, Next, complete, rollout::turn::Reports},
    local::{AdoptError, Clock, LocalRecord, OUTLOOK_TIMEOUT, RETRY_DELAY_MAX},
    protocol::{HubRequest, Network, RESPONSE_TIMEOUT, Refusal, Reply, SyncRequest},
    record::{Address, Machine, Record, Role, Rotations, removal::Departure},
    settings::{SharedSettings, progress::MachineReport},
};

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The machine is no longer part of the installation.
    #[error(transparent)]
    Departed(Departure),
    /// A hub has refused the node's first start.
    #[error(transparent)]
    Refused(Refusal),
    /// The node's files are unusable.
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

/// A machine's settings and its report. On a hub, also the reports of all machines.
pub(crate) struct Exchange {
    local: Arc<LocalRecord>,
    pub(crate) settings: watch::Sender<Arc<SharedSettings>>,
    /// This machine's report. `None` until the machine has checked its own state for the first time.
    report: watch::Sender<Option<MachineReport>>,
    pub(crate) reports: Mutex<Reports>,
}

/// The duty of exchanging news with one hub. It ends when that hub proves that this machine has been removed.
struct HubExchange {
    exchange: Arc<Exchange>,
    hub: Machine,
    planner: Planner,
    reports: watch::Receiver<Option<MachineReport>>,
    /// The settings that each hub has last sent. The exchanges with all hubs share this value.
    copies: Arc<Mutex<Copies>>,
    /// The parts of the hub's last reply that no step has used yet.
    reply: Reply,
}

/// While this value exists, the hub counts the machine as running.
struct OpenRequest<'a> {
    reports: &'a Mutex<Reports>,
    id: String,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.reports.lock().close(&self.id, Instant::now());
    }
}

impl Exchange {
    pub(crate) fn new(local: Arc<LocalRecord>) -> Result<Self> {
        Ok(Self {
            settings: watch::Sender::new(Arc::new(local.dir.settings()?)),
            local,
            report: watch::Sender::default(),
            reports: Mutex::default(),
        })
    }

    pub(crate) fn current(&self) -> Arc<SharedSettings> {
        self.settings.borrow().clone()
    }

    /// Replaces this machine's report.
    pub(crate) fn publish(&self, report: MachineReport) {
        let new = report.shortened();
        self.report.send_if_modified(|old| old.replace(new) != *old);
    }

    /// Like [`Self::publish`], and returns when each hub has the report or has failed to respond.
    pub(crate) async fn deliver(&self, report: MachineReport) {
        self.publish(report.clone());
        let request = HubRequest::Sync(SyncRequest {
            report: Some(report),
            ..SyncRequest::default()
        });
        let record = self.local.get();
        let mut hubs = self.local.trusted_hubs(&record);
        hubs.retain(|hub| hub.key != self.local.me.key);
        join_all(hubs.iter().map(|hub| self.local.call(hub, &request))).await;
    }

    /// Replaces the settings with those of another hub.
    pub(crate) fn replace(&self, theirs: &SharedSettings) -> Result<()> {
        let mut new = SharedSettings::default();
        new.merge(
            &theirs.without_secrets_after(self.local.get().version),
            self.local.now(),
        );
        self.update(|_| new)
    }

    /// Creates the secrets that `wanted` calls for.
    pub(crate) fn rotate(&self, wanted: Rotations) -> Result<()> {
        let mut new = (*self.current()).clone();
        new.rotate(wanted, self.local.now())?;
        self.merge(&new)?;
        tracing::info!("secrets replaced");
        Ok(())
    }

    /// Adds the changes that only `other` has.
    pub(crate) fn merge(&self, other: &SharedSettings) -> Result<()> {
        self.update(|own| {
            let mut merged = own.clone();
            merged.merge(other, self.local.now());
            merged
        })
    }

    fn update(&self, change: impl FnOnce(&SharedSettings) -> SharedSettings) -> Result<()> {
        let mut result = Ok(());
        let update = |own: &mut Arc<SharedSettings>| {
            let new = change(own);
            if new == **own {
                return false;
            }
            result = self.local.dir.store_settings(&new);
            if result.is_ok() {
                *own = Arc::new(new);
                self.reports.lock().changed = Some(Instant::now());
            }
            result.is_ok()
        };
        blocking(|| self.settings.send_if_modified(update));
        result
    }

    /// Adopts newer records and settings from all hubs, and sends them the reports. Returns when this machine has been removed.
    pub(crate) async fn follow(self: &Arc<Self>) -> Result<Departure> {
        let local = &self.local;
        let mut records = local.subscribe();
        loop {
            let record = records.borrow_and_update().clone();
            if record.machine(&local.me.key).is_none() {
                return Ok(Departure::Removed);
            }
            let copies = Arc::<Mutex<Copies>>::default();
            let missed = local.missed_removals();
            let mut exchanges = FuturesUnordered::new();
            for hub in record.hubs() {
                if hub.key != local.me.key && !hub.is_among(&missed) {
                    let mut duty = HubExchange {
                        exchange: self.clone(),
                        hub: hub.clone(),
                        planner: Planner::new(Instant::now()),
                        reports: self.report.subscribe(),
                        copies: copies.clone(),
                        reply: Reply::default(),
                    };
                    exchanges.push(async move { complete(&mut duty).await });
                }
            }
            tokio::select! {
                _ = records.changed() => {}
                Some(departure) = exchanges.next() => return departure,
            }
        }
    }

    /// Feeds this machine's own report into its own list of reports. The report does not go through the network, because
    /// behind NAT a hub may not reach its own address.
    pub(crate) async fn report_to_itself(&self) -> Infallible {
        let mut reports = self.report.subscribe();
        loop {
            let report = reports.borrow_and_update().clone();
            let _open = report.map(|report| self.open_request(&self.local.me, report));
            let _ = reports.changed().await;
        }
    }

    /// Handles a [`HubRequest::Sync`] at a hub. Waits until there is a newer record or other settings, and returns an empty
    /// reply after a timeout.
    pub(crate) async fn serve(&self, caller: &Machine, request: &SyncRequest) -> Reply {
        let mut records = self.local.subscribe();
        let mut settings = self.settings.subscribe();
        let is_counted = self.shares_settings_with(caller);
        let report = if is_counted {
            request.report.clone()
        } else {
            None
        };
        let _open = report.map(|report| self.open_request(caller, report));
        let wait = async {
            loop {
                if let Some(news) = self.news(caller, request) {
                    return news;
                }
                // The caller's suspension has ended. Reply now, so that the caller sends a new request, whose report then counts.
                if !is_counted && self.shares_settings_with(caller) {
                    return Reply::default();
                }
                tokio::select! {
                    _ = records.changed() => {}
                    _ = settings.changed() => {}
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, wait).await.unwrap_or_default()
    }

    fn news(&self, caller: &Machine, request: &SyncRequest) -> Option<Reply> {
        // Read the settings before checking the caller. New secrets are created after the removal that calls for them, so
        // with this order a removed caller can never get them.
        let visible = self.current().visible_to(caller);
        let is_changed = Some(visible.digest()) != request.settings;
        let settings = if is_changed && self.shares_settings_with(caller) {
            Some(visible)
        } else {
            None
        };
        let record = Some(self.local.record_for(caller, &self.local.get())).filter(|record| {
            request
                .version
                .is_none_or(|version| is_news(record, version))
        });
        if record.is_none() && settings.is_none() {
            return None;
        }
        Some(Reply {
            record: record.map(Arc::unwrap_or_clone),
            settings,
            ..Reply::default()
        })
    }

    fn shares_settings_with(&self, caller: &Machine) -> bool {
        self.local
            .standing(&caller.key, &self.local.get())
            .gets_settings()
    }

    fn open_request(&self, caller: &Machine, report: MachineReport) -> OpenRequest<'_> {
        let id = caller.id().to_string();
        self.reports
            .lock()
            .open(&id, report.shortened(), Instant::now());
        OpenRequest {
            reports: &self.reports,
            id,
        }
    }
}

#[async_trait]
impl Duty<Departure> for HubExchange {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> &'static str {
        "the exchange with a hub"
    }

    async fn observe(&mut self) -> Result<Facts> {
        Ok(self.exchange.local.facts(&self.hub))
    }

    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step, Departure> {
        self.planner.next(facts, now)
    }

    async fn perform(&mut self, step: Step, facts: &Facts) -> Result<()> {
        let local = &self.exchange.local;
        let hub = &self.hub;
        match step {
            Step::CheckRecovery => local.check_recovery(hub, &facts.record).await,
            Step::Sync => {
                let report = self.reports.borrow_and_update().clone();
                let request = HubRequest::Sync(self.planner.request(facts, report));
                tokio::select! {
                    response = local.call(hub, &request) => self.receive(response),
                    _ = self.reports.changed() => {}
                }
            }
            Step::AdoptRecord => local.adopt_from(hub, self.reply.record.take()),
            Step::MergeSettings => self.merge_settings(facts),
            Step::React(refusal) => {
                let reacted = local.react(hub, &refusal).await;
                self.planner.handle(Outcome::Reacted(reacted));
            }
            Step::Pause(delay) => _ = timeout(delay, self.reports.changed()).await,
        }
        Ok(())
    }
}

impl HubExchange {
    fn receive(&mut self, response: Result<Reply, Refusal>) {
        let outcome = match response {
            Ok(reply) => {
                self.reply = reply;
                Outcome::Replied(self.reply.record.as_ref().map(Record::recovery_epoch))
            }
            Err(refusal) => Outcome::Refused(refusal),
        };
        self.planner.handle(outcome);
    }

    fn merge_settings(&mut self, facts: &Facts) {
        let Some(theirs) = self.reply.settings.take() else {
            return;
        };
        let merge = |own: &SharedSettings| self.copies.lock().merge(facts, &theirs, own);
        match self.exchange.update(merge) {
            Ok(()) => self.planner.handle(Outcome::Merged(theirs.digest())),
            Err(error) => tracing::error!("cannot store the settings: {error:#}"),
        }
    }
}

impl LocalRecord {
    /// Prepares the start of the node in `dir`. Load the node's configuration afterwards.
    ///
    /// The first start waits for the home, which has to record it. Later starts need no other machine.
    pub async fn open(dir: &Path) -> Result<Arc<Self>, OpenError> {
        let dir = Directory::new(dir)?;
        let router = dir.router()?.clone();
        Self::open_with(dir, router, Box::new(unix_ms)).await
    }

    pub(crate) async fn open_with(
        dir: Directory,
        network: Arc<dyn Network>,
        clock: Clock,
    ) -> Result<Arc<Self>, OpenError> {
        if let Some(departure) = dir.departure() {
            return Err(OpenError::Departed(departure));
        }
        let local = Self::load(dir, network, clock)?;
        while !local
            .get()
            .started()
            .any(|machine| machine.key == local.me.key)
        {
            match local.call_any(&HubRequest::Start, RETRY_DELAY_MAX).await {
                Ok(reply) => local.set_started(reply.record.context("the hub sent no record")?),
                Err(Refusal::Unavailable(problem)) => {
                    local.check_listed().await.map_err(OpenError::Departed)?;
                    tracing::warn!(problem, "waiting for the home");
                }
                Err(refusal) => return Err(OpenError::Refused(refusal)),
            }
        }
        local.dir.store(&local.get())?;
        // A hub signs its own certificate, so it can renew an invalid certificate now. It could not start without one.
        if local.me.role == Role::Site && local.check_certificate().is_err() {
            local.renew_certificate().await?;
        }
        Ok(Arc::new(local))
    }

    /// Asks each hub whether a machine that cannot start is still part of the installation.
    async fn check_listed(&self) -> Result<(), Departure> {
        for hub in self.trusted_hubs(&self.get()) {
            if let Err(refusal @ Refusal::NotListed(_)) = self.call(hub, &HubRequest::FETCH).await {
                // Any departure counts as a plain removal, because the machine has never run and so has no data to keep.
                let reacted = self.react(hub, &refusal).await;
                sleep(reacted.map_err(|_| Departure::Removed)?).await;
            }
        }
        Ok(())
    }

    /// Adopts the record of `hub`, if the hub responds. The hub's address need not be in the routing table.
    pub(crate) async fn fetch_from(&self, hub: &Machine) {
        let fetching = self.call_at(hub.entry_from(&self.me.region), hub, &HubRequest::FETCH);
        if let Ok(Ok(reply)) = timeout(OUTLOOK_TIMEOUT, fetching).await {
            self.adopt_from(hub, reply.record);
        }
    }

    /// Sends every hub the address that the operator has given this machine, if any.
    pub(crate) async fn announce_address(&self) -> Infallible {
        loop {
            // The node has checked the file at its start, and reports later damage whenever it stores a record.
            let address = self.dir.address().unwrap_or_default();
            tokio::select! {
                biased;
                never = self.announce_to_all(address.clone()) => match never {},
                () = self.wait_for_other_address(address) => {}
            }
        }
    }

    async fn announce_to_all(&self, address: Option<Address>) -> Infallible {
        if let Some((address, (record, _))) = address.zip(self.dir.record().ok()) {
            let request = HubRequest::Move(address);
            let hubs = record.hubs().into_iter();
            join_all(hubs.map(|hub| self.announce(hub, &request))).await;
        }
        pending().await
    }

    /// Returns when the operator has given this hub another address that can change without a restart. A new host needs a
    /// restart, so it does not count.
    async fn wait_for_other_address(&self, announced: Option<Address>) {
        const CHECK_INTERVAL: Duration = Duration::from_secs(5);
        if self.me.role != Role::Site {
            return pending().await;
        }
        loop {
            sleep(CHECK_INTERVAL).await;
            let stored = blocking(|| self.dir.address()).unwrap_or_default();
            if stored != announced && stored.is_some_and(|new| new.host == self.me.host) {
                return;
            }
        }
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

    fn facts(&self, hub: &Machine) -> Facts {
        let record = self.get();
        let trusted = self.trusted_hubs(&record).into_iter();
        Facts {
            me: self.me.clone(),
            hub: hub.key.clone(),
            trusted: trusted.map(|machine| machine.key.clone()).collect(),
            missed: self.missed_removals(),
            now_ms: self.now(),
            record,
        }
    }

    /// Adopts a record from `hub`, and records whether this node has refused it. `record` is `None` if the hub has no
    /// record that this machine may lack.
    fn adopt_from(&self, hub: &Machine, record: Option<Record>) {
        *self.rejoin_problem.lock() = None;
        let adopted = match record {
            Some(record) if self.facts(hub).must_reset(&record) => {
                tracing::warn!(
                    "going back to a hub's list of machines, because a removed hub may have made the later one"
                );
                self.reset(record).map_err(AdoptError::NotStored)
            }
            Some(record) => self.adopt(record),
            None => Ok(()),
        };
        match adopted {
            Ok(()) => self.set_refused(hub, None),
            Err(AdoptError::Refused(reason)) => self.set_refused(hub, Some(reason)),
            Err(AdoptError::NotStored(error)) => {
                tracing::error!("cannot store the installation record: {error:#}")
            }
        }
    }

    /// Handles a hub's refusal. Returns the time until the next request.
    async fn react(&self, hub: &Machine, refusal: &Refusal) -> Result<Duration, Departure> {
        let facts = self.facts(hub);
        let mut last = None;
        if facts.needs_last_recovery(refusal) {
            last = self.last_recovery_of(hub).await;
        }
        match facts.react_to(refusal, last.as_ref()) {
            Reaction::Retry => {
                tracing::trace!(problem = %refusal, "cannot fetch the installation record");
                Ok(RETRY_DELAY)
            }
            Reaction::Disbelieve => Ok(RETRY_DELAY_MAX),
            Reaction::Rejoin => Ok(self.rejoin(hub).await),
            Reaction::ReportSecondHome => {
                self.report_second_home(&self.me, hub);
                let _ = self.call(hub, &HubRequest::MissedRecovery).await;
                Ok(RETRY_DELAY_MAX)
            }
            Reaction::StopAsRemoved => Err(Departure::Removed),
            Reaction::StopAsLeftOut => Err(Departure::LeftOut(self.dir.path("etcd"))),
        }
    }

    /// Joins again as a gateway that `hub` does not list. This changes nothing if the hub's record was merely outdated.
    /// Returns the time until the next request.
    async fn rejoin(&self, hub: &Machine) -> Duration {
        let secret = blocking(|| self.dir.token_secret()).unwrap_or_default();
        let mut machine = self.me.clone();
        machine.state.has_started = true;
        let request = HubRequest::Join {
            // Send the request even without a token, because the hub's refusal then names the fix.
            secret: secret.unwrap_or_default(),
            machine,
            client_ca: String::new(),
            format: Record::FORMAT,
        };
        match self.call(hub, &request).await {
            Ok(reply) => self.adopt_from(hub, reply.record),
            Err(Refusal::Rejected(reason)) => {
                let problem = Problem::CannotRejoin { reason };
                let before = self.rejoin_problem.lock().replace(problem.clone());
                if before.is_none() {
                    tracing::error!("{problem}");
                }
                return RETRY_DELAY_MAX;
            }
            Err(problem) => tracing::debug!(%problem, "cannot join again"),
        }
        RETRY_DELAY
    }

    /// Warns if `hub` has missed the recovery in `record`.
    async fn check_recovery(&self, hub: &Machine, record: &Record) {
        if let Some((own, last)) = record
            .recovery
            .as_ref()
            .zip(self.last_recovery_of(hub).await)
            && last.epoch < own.epoch
        {
            tracing::error!(
                "{hub} has missed the recovery in {home}. Let it reach {home}, or stop it. If {home} is lost for good, run \
                 `{remove}` on {hub}, and join this machine again with an empty directory",
                hub = hub.id(),
                home = own.home,
                remove = Advice::RemoveMachine(&self.me.id())
            );
        }
    }
}
