//! How settings and reports travel. Every machine keeps a request open at every hub, and a hub responds when it has news.

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::join_all;
use meridian_runtime::audit::{Author, Entry, Event};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{
    disk::blocking,
    duties::rollout::{
        editor::Editor,
        turn::{Reports, Situation},
    },
    hub::Hub,
    local::LocalRecord,
    protocol::{HubRequest, RESPONSE_TIMEOUT, Refusal, Reply, SettingsRequest},
    record::{Machine, Record, Role, Rotations, access::UNANNOUNCED_ROTATION},
    settings::{
        Difference, Digest, Edit, SharedSettings,
        progress::{MachineReport, RolloutProgress, Summary},
    },
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A hub keeps one report of each machine, and sends them all in one reply.
const REASON_BYTES_MAX: usize = 1_000;
const OVERRIDE_BYTES_MAX: usize = 1_500;

pub(crate) struct Exchange {
    pub(crate) local: Arc<LocalRecord>,
    pub(crate) editor: Editor,
    pub(crate) settings: watch::Sender<Arc<SharedSettings>>,
    hub: Option<Arc<dyn Hub>>,
    /// `None` until the machine has examined itself.
    report: watch::Sender<Option<MachineReport>>,
    reports: Mutex<Reports>,
    editing: tokio::sync::Mutex<()>,
    started: Instant,
}

/// Counts a machine as running while it exists.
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
    pub(crate) fn new(
        local: Arc<LocalRecord>,
        hub: Option<Arc<dyn Hub>>,
        editor: Editor,
    ) -> Result<Self> {
        Ok(Self {
            settings: watch::Sender::new(Arc::new(local.dir.settings()?)),
            local,
            editor,
            hub,
            report: watch::Sender::default(),
            reports: Mutex::default(),
            editing: Default::default(),
            started: Instant::now(),
        })
    }

    /// Replaces this machine's report.
    pub(crate) fn publish(&self, report: MachineReport) {
        let new = shortened(report);
        self.report.send_if_modified(|old| old.replace(new) != *old);
    }

    /// Sends the reports to all hubs, and adopts their settings. Never returns.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut records = self.local.subscribe();
        loop {
            let record = records.borrow_and_update().clone();
            let hubs = self.local.trusted_hubs(&record);
            // A new record may call for secrets that this machine has left out so far.
            let has_changed = |new: &Arc<Record>| {
                self.local.trusted_hubs(new) != hubs || new.rotations != record.rotations
            };
            let received = Mutex::new(vec![None; hubs.len()]);
            let mut followers = Vec::new();
            for (index, hub) in hubs.iter().enumerate() {
                followers.push(self.follow_hub(hub, index, &received));
            }
            tokio::select! {
                _ = async { records.wait_for(has_changed).await.map(drop) } => {}
                _ = join_all(followers) => pending().await,
            }
        }
    }

    /// `received` has the last settings from each hub.
    async fn follow_hub(
        &self,
        hub: &Machine,
        index: usize,
        received: &Mutex<Vec<Option<SharedSettings>>>,
    ) {
        let mut reports = self.report.subscribe();
        let mut known = None;
        loop {
            let Some(report) = reports.borrow_and_update().clone() else {
                let _ = reports.changed().await;
                continue;
            };
            let reply = tokio::select! {
                reply = self.call(hub, SettingsRequest::Sync { known, report }) => reply,
                _ = reports.changed() => continue,
            };
            let record = self.local.get();
            let is_trusted = self.local.trusted_hubs(&record).contains(&hub);
            if let Some(theirs) = reply
                .ok()
                .and_then(|reply| reply.settings)
                .filter(|_| is_trusted)
            {
                let digest = theirs.digest();
                let mut all = received.lock();
                all[index] = Some(theirs.without_secrets_after(record.version));
                // Other machines cannot pass a change on. They drop one that no hub has any more.
                let is_complete =
                    self.local.me.role != Role::Site && all.iter().all(Option::is_some);
                match self.adopt(all.iter().flatten(), is_complete) {
                    Ok(()) if known.replace(digest) != Some(digest) => continue,
                    Ok(()) => {}
                    Err(error) => tracing::error!("cannot store the settings: {error:#}"),
                }
            }
            let _ = timeout(RETRY_DELAY, reports.changed()).await;
        }
    }

    /// Replaces the settings with those of another hub.
    pub(crate) fn replace(&self, theirs: &SharedSettings) -> Result<()> {
        self.adopt(
            [&theirs.without_secrets_after(self.local.get().version)],
            true,
        )
    }

    /// Creates the secrets that `wanted` calls for.
    pub(crate) fn rotate(&self, wanted: Rotations) -> Result<()> {
        let mut new = (*self.current()).clone();
        new.rotate(wanted, self.local.now())?;
        self.adopt([&new], false)?;
        tracing::info!("secrets replaced");
        Ok(())
    }

    /// Merges `copies`, together with this machine's own unless they replace it.
    fn adopt<'a>(
        &self,
        copies: impl IntoIterator<Item = &'a SharedSettings>,
        replaces: bool,
    ) -> Result<()> {
        let mut result = Ok(());
        let update = |own: &mut Arc<SharedSettings>| {
            let mut merged = if replaces {
                SharedSettings::default()
            } else {
                (**own).clone()
            };
            copies
                .into_iter()
                .for_each(|copy| merged.merge(copy, self.local.now()));
            if merged == **own {
                return false;
            }
            result = self.local.dir.store_settings(&merged);
            if result.is_ok() {
                *own = Arc::new(merged);
                self.reports.lock().changed = Some(Instant::now());
            }
            result.is_ok()
        };
        blocking(|| self.settings.send_if_modified(update));
        result
    }

    pub(crate) async fn call_all(&self, request: SettingsRequest) -> Vec<Result<(), Refusal>> {
        let record = self.local.get();
        let mut calls = Vec::new();
        for hub in self.local.trusted_hubs(&record) {
            calls.push(self.call(hub, request.clone()));
        }
        join_all(calls)
            .await
            .into_iter()
            .map(|reply| reply.map(drop))
            .collect()
    }

    async fn call(&self, hub: &Machine, request: SettingsRequest) -> Result<Reply, Refusal> {
        // Behind NAT, a hub may not reach its own address.
        if hub.key == self.local.me.key {
            self.respond(hub, request, false).await
        } else {
            self.local.call(hub, &HubRequest::Settings(request)).await
        }
    }

    pub(crate) fn home(&self) -> Option<String> {
        Some(self.hub.as_ref()?.newest_home()?.1)
    }

    /// Returns a problem of the whole installation. The home's hub alone reports it.
    pub(crate) fn find_problem(&self) -> Option<String> {
        self.hub.as_ref().filter(|hub| hub.is_home())?;
        if self.local.get().is_rotation_unannounced {
            return Some(UNANNOUNCED_ROTATION.to_owned());
        }
        self.with_reports(|reports, at| {
            reports
                .find_missed_removal(at)
                .or_else(|| reports.find_drift(at))
        })
    }

    pub(crate) fn current(&self) -> Arc<SharedSettings> {
        self.settings.borrow().clone()
    }

    pub(crate) fn with_reports<T>(&self, work: impl FnOnce(&mut Reports, Situation<'_>) -> T) -> T {
        let record = self.local.get();
        let settings = self.current();
        let home = self.home();
        let at = Situation {
            record: &record,
            settings: &settings,
            home: home.as_deref(),
            now: Instant::now(),
        };
        work(&mut self.reports.lock(), at)
    }

    /// Handles a request at a hub.
    pub(crate) async fn respond(
        &self,
        caller: &Machine,
        request: SettingsRequest,
        is_dry_run: bool,
    ) -> Result<Reply, Refusal> {
        let mut reply = Reply::default();
        match request {
            SettingsRequest::Edit(edit) => {
                reply.summary = Some(self.edit(caller, &edit, is_dry_run).await?)
            }
            SettingsRequest::Show => {
                reply.summary = Some(self.summary(&self.current().visible_to(caller), Vec::new()));
            }
            _ if is_dry_run => {}
            SettingsRequest::Fetch => reply.settings = Some(self.current().visible_to(caller)),
            SettingsRequest::Sync { known, report } => {
                reply.settings =
                    timeout(RESPONSE_TIMEOUT, self.wait_for_news(caller, known, report))
                        .await
                        .ok();
            }
            SettingsRequest::Turn => self
                .with_reports(|reports, at| reports.grant(caller, at))
                .map_err(Refusal::Rejected)?,
            SettingsRequest::Switchover(to) => {
                if !self.hub.as_ref().is_some_and(|hub| hub.is_home()) {
                    return Err(Refusal::Unavailable(
                        "only the home's hub moves the home".to_owned(),
                    ));
                }
                if to != self.local.me.region {
                    self.editor
                        .node
                        .switch_over(&to)
                        .await
                        .map_err(Refusal::rejected)?;
                }
            }
        }
        Ok(reply)
    }

    async fn wait_for_news(
        &self,
        caller: &Machine,
        known: Option<Digest>,
        report: MachineReport,
    ) -> SharedSettings {
        let request = OpenRequest {
            reports: &self.reports,
            id: caller.id().to_string(),
        };
        self.reports
            .lock()
            .open(&request.id, shortened(report), Instant::now());
        let mut changes = self.settings.subscribe();
        loop {
            let visible = self.current().visible_to(caller);
            if Some(visible.digest()) != known {
                return visible;
            }
            drop(visible);
            let _ = changes.changed().await;
        }
    }

    async fn edit(
        &self,
        caller: &Machine,
        edit: &Edit,
        is_dry_run: bool,
    ) -> Result<Summary, Refusal> {
        let _editing = self.editing.lock().await;
        let machines = self.with_reports(|reports, at| reports.summary(at, self.started));
        let is_retry = machines
            .iter()
            .any(|one| matches!(one.progress, RolloutProgress::Failed(_)));
        let old = self.current();
        let mut new = (*old).clone();
        let changes = new
            .edit(edit, &self.local.get(), is_retry, self.local.now())
            .map_err(Refusal::rejected)?;
        self.editor
            .check_change(&old, &new, &self.local.me)
            .await
            .map_err(Refusal::rejected)?;
        if !is_dry_run {
            self.adopt([&new], false).map_err(Refusal::unavailable)?;
            for change in &changes {
                tracing::info!(name = change.name, old = change.old, new = change.new, by = %caller.id(), "setting changed");
                let author = Author::new(&caller.id().to_string(), None, "", "admin");
                Entry::new(
                    Event::Operator,
                    &author,
                    (&format!("config {}", change.name), "OK"),
                    None::<&str>,
                )
                .record();
            }
        }
        Ok(self.summary(&new, changes))
    }

    fn summary(&self, settings: &SharedSettings, changes: Vec<Difference>) -> Summary {
        Summary {
            version: settings.version(),
            values: settings.displayed(),
            changes,
            machines: self.with_reports(|reports, at| reports.summary(at, self.started)),
        }
    }
}

fn shortened(mut report: MachineReport) -> MachineReport {
    if let RolloutProgress::Waiting(reason) | RolloutProgress::Failed(reason) = &mut report.progress
    {
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    }
    let mut bytes = 0;
    report.overrides.retain(|key, value| {
        bytes += key.len() + value.len();
        bytes <= OVERRIDE_BYTES_MAX
    });
    report
}
