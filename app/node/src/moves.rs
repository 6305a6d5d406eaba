//! A site's admin routes. A move continues even if its client disconnects.
//!
//! A hub that is not elected relays these routes to the elected one.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::StreamExt;
use meridian_admin::{
    moves as protocol,
    server::{Lines, MirrorRoutes, MoveRoutes},
    verification as lines,
};
use meridian_mirror::status::{MirrorStatus, Mode, State, StatusTracker};
use meridian_runtime::TaskGroup;
use meridian_site::{ElectionStatus, FailoverStatus, Progress, Site, SiteHandle};
use serde_json::json;
use tokio::sync::mpsc;

use super::verification::{Verification, VerifyRequest};

pub const NO_HASHKV: &str = "--hashkv is not supported on a site, because it leaves a guard key that prevents the home from becoming a standby again. Omit it to compare all keys";

// Prefixes of relayed requests. The query follows the prefix.
const MOVE: &str = "move?";
const VERIFY: &str = "verify?";

/// A shared handle to a site.
#[derive(Clone)]
pub struct SiteView {
    site: Arc<Site>,
    pub(super) drill_record: Arc<Path>,
    tasks: TaskGroup,
}

impl SiteView {
    pub(super) fn new(site: Arc<Site>, drill_record: PathBuf, tasks: &TaskGroup) -> Self {
        let view = Self {
            site,
            drill_record: drill_record.into(),
            tasks: tasks.clone(),
        };
        let server = view.clone();
        view.site
            .serve_commands(Box::new(move |request| server.run_relayed(request)));
        view
    }

    /// The driver, which runs the site's mirror and performs moves. `None` unless this hub is elected.
    pub(super) fn driver(&self) -> Option<SiteHandle> {
        self.site.driver()
    }

    /// Whether this hub is elected and its tenure has not expired. While etcd is down, the tenure expires but the
    /// driver keeps running.
    pub(super) fn is_elected(&self) -> bool {
        self.driver().is_some_and(|driver| driver.is_exclusive())
    }

    pub(super) fn election(&self) -> ElectionStatus {
        self.site.election()
    }

    /// The elected hub's failover status.
    pub(super) fn failover(&self) -> Option<FailoverStatus> {
        self.election()
            .elected
            .map(|_| self.site.report().status.failover)
    }

    /// The same routes as on a node with `[mirror]`.
    pub fn mirror_routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || view.mirror_document()),
            verify: Box::new(move |query| {
                let _entered = runtime.enter();
                verifier.dispatch(format!("{VERIFY}{query}"))
            }),
        }
    }

    fn verify(&self, site: &SiteHandle, request: VerifyRequest) -> Result<Lines, String> {
        if request.hashkv {
            return Err(NO_HASHKV.to_owned());
        }
        let inputs = site.verification_inputs().ok_or_else(|| {
            let home = site.status().home;
            format!(
                "this site is not a standby{}. Run the command against a standby site's hub",
                home.map_or_else(String::new, |home| format!("; the home is {home}"))
            )
        })?;
        let (source, standby, status) = inputs;
        let verification = Verification::between(&source.home, &standby);
        Ok(verification.start(request, &status, &self.tasks))
    }

    pub fn routes(&self) -> MoveRoutes {
        let (view, mover) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MoveRoutes {
            status: Box::new(move || {
                let mut status = json!(view.site.report().status);
                status["election"] = json!(view.election());
                // Hexadecimal as in /status.json: jq rounds a 64-bit number.
                if let Some(id) = status.pointer_mut("/record/cluster_id")
                    && let Some(number) = id.as_u64()
                {
                    *id = format!("{number:x}").into();
                }
                format!("{status:#}")
            }),
            action: Box::new(move |query| {
                // Spawn on the main runtime, not on the admin thread's.
                let _entered = runtime.enter();
                mover.dispatch(format!("{MOVE}{query}"))
            }),
        }
    }

    fn mirror_document(&self) -> String {
        let report = self.site.report();
        let reason = match self.election().elected {
            Some(_) => "this site is the home, so nothing is mirrored into its cluster".to_owned(),
            None => self.site.why_undetermined(),
        };
        let idle = || MirrorStatus {
            state: State::Waiting,
            reason,
            ..StatusTracker::new(&report.status.region, Mode::Parity).status()
        };
        serde_json::to_string_pretty(&report.standby.clone().unwrap_or_else(idle))
            .expect("all map keys are strings")
    }

    fn run_here(&self, request: &str) -> Result<Lines, String> {
        let site = self.driver().ok_or_else(|| {
            let problem = self.site.why_undetermined();
            format!("this site's role is not determined yet: {problem}")
        })?;
        match (request.strip_prefix(MOVE), request.strip_prefix(VERIFY)) {
            (Some(query), _) => protocol::serve(query, &site, &self.tasks),
            (_, Some(query)) => self.verify(&site, query.parse()?),
            _ => Err("the elected hub does not support this command".to_owned()),
        }
    }

    /// Runs a command on the elected hub. If the link fails, the output ends without its result line,
    /// which the client reports as an error.
    fn dispatch(&self, request: String) -> Result<Lines, String> {
        let Some(mut relayed) = self.site.relay_command(&request) else {
            return self.run_here(&request);
        };
        let ((output, lines), stop) = (mpsc::channel(1), self.tasks.token());
        self.tasks.spawn("relay", async move {
            let relay = async {
                while let Some(line) = relayed.next().await {
                    output.send(line).await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                _ = stop.run_until_cancelled(relay) => {}
                () = output.closed() => {}
            }
        });
        Ok(lines)
    }
    /// Runs a command that another hub of the site has relayed. Never relays it again.
    fn run_relayed(&self, request: &str) -> Lines {
        self.run_here(request).unwrap_or_else(|reason| {
            let (output, lines) = mpsc::channel(1);
            let what_to_do = "Nothing was changed".to_owned();
            let _ = output.try_send(match request.starts_with(VERIFY) {
                true => lines::Line::Failed { reason }.to_json(),
                false => protocol::Line::Progress(Progress::Failed {
                    why: reason,
                    what_to_do,
                    elapsed_ms: 0,
                })
                .to_json(),
            });
            lines
        })
    }
}
