//! Handles a [`SettingsRequest`] at a hub: showing or changing the shared settings, and the steps of a rolling restart.
//!
//! `meridian config` shows and edits the settings. A machine that has to restart for new settings asks for its turn, and
//! may ask the home's hub to move the home for the time of the restart.

use std::sync::Arc;

use meridian_runtime::audit::{Author, Entry, Event};
use tokio::{sync::Mutex, time::Instant};

use super::editor::Editor;
use crate::{
    duties::HubMachine,
    protocol::{Refusal, Reply, SettingsRequest},
    record::Machine,
    settings::{
        Difference, Edit, SharedSettings,
        progress::{MachineSummary, RolloutProgress, Summary},
    },
};

/// The hub's state for requests about settings. It exists once the node runs.
pub(crate) struct SettingsServer {
    editor: Arc<Editor>,
    editing: Mutex<()>,
    started: Instant,
}

impl SettingsServer {
    pub(crate) fn new(editor: Arc<Editor>) -> Self {
        Self {
            editor,
            editing: Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl HubMachine {
    pub(crate) async fn serve_settings(
        &self,
        caller: &Machine,
        request: &SettingsRequest,
        is_dry_run: bool,
    ) -> Result<Reply, Refusal> {
        let server = self.settings_server()?;
        let mut reply = Reply::default();
        match request {
            SettingsRequest::Edit(edit) => {
                reply.summary = Some(self.edit(caller, edit, is_dry_run).await?)
            }
            SettingsRequest::Show => {
                let visible = self.driver.exchange.current().visible_to(caller);
                reply.summary = Some(self.summary(server, &visible, Vec::new()));
            }
            _ if is_dry_run => {}
            SettingsRequest::Turn => {
                reply.turn = Some(
                    self.driver
                        .with_reports(|reports, at| reports.grant(caller, at)),
                );
            }
            SettingsRequest::Switchover(_) if !self.hub.is_home() => {
                return Err(Refusal::Unavailable(
                    "only the home's hub moves the home".to_owned(),
                ));
            }
            SettingsRequest::Switchover(to) if *to == self.local.me.region => {}
            SettingsRequest::Switchover(to) => {
                let moved = server.editor.node.switch_over(to).await;
                moved.map_err(Refusal::rejected)?;
            }
        }
        Ok(reply)
    }

    async fn edit(
        &self,
        caller: &Machine,
        edit: &Edit,
        is_dry_run: bool,
    ) -> Result<Summary, Refusal> {
        let server = self.settings_server()?;
        let exchange = &self.driver.exchange;
        let _editing = server.editing.lock().await;
        let machines = self.machines(server);
        let is_retry = machines
            .iter()
            .any(|machine| matches!(machine.progress, RolloutProgress::Failed(_)));
        let old = exchange.current();
        let mut new = (*old).clone();
        let changes = new
            .edit(edit, &self.local.get(), is_retry, self.local.now())
            .map_err(Refusal::rejected)?;
        server
            .editor
            .check_change(&old, &new, &self.local.me)
            .await
            .map_err(Refusal::rejected)?;
        if !is_dry_run {
            exchange.merge(&new).map_err(Refusal::unavailable)?;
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
        Ok(Summary {
            // Take the home from the state before the change. Afterwards, the reports on the earlier settings no longer
            // count, so a restart in progress would not show.
            home: self.settled_home(&machines),
            ..self.summary(server, &new, changes)
        })
    }

    fn summary(
        &self,
        server: &SettingsServer,
        settings: &SharedSettings,
        changes: Vec<Difference>,
    ) -> Summary {
        let machines = self.machines(server);
        Summary {
            version: settings.version(),
            values: settings.displayed(),
            changes,
            home: self.settled_home(&machines),
            machines,
        }
    }

    /// Returns the region that is or is becoming the home, or `None` while a machine restarts. See [`Summary::home`].
    fn settled_home(&self, machines: &[MachineSummary]) -> Option<String> {
        let is_restarting = machines
            .iter()
            .any(|machine| machine.progress == RolloutProgress::Restarting);
        if is_restarting {
            return None;
        }
        self.hub.newest_home().map(|(_, region)| region)
    }

    fn machines(&self, server: &SettingsServer) -> Vec<MachineSummary> {
        self.driver
            .with_reports(|reports, at| reports.summary(at, server.started))
    }

    fn settings_server(&self) -> Result<&SettingsServer, Refusal> {
        let server = self.driver.settings_server.get();
        server.ok_or_else(|| Refusal::Unavailable("the hub is starting".to_owned()))
    }
}
