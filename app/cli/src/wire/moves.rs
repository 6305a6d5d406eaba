//! A site's admin routes. A move continues even if its client disconnects.
//!
//! A hub that is not elected relays these routes to the elected one.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::StreamExt;
use meridian_mirror::{
    site::{FailoverStatus, Progress, SiteHandle, Stage},
    status::{MirrorStatus, Mode, State, StatusTracker},
};
use meridian_runtime::{
    TaskGroup,
    admin::{Lines, MirrorRoutes, MoveRoutes},
};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use super::{
    site::{
        Site,
        siblings::{AdminService, ElectedHubStatus, ElectionStatus},
    },
    status::mirror_problems,
    upstream::Links,
    verification::{Verification, VerifyRequest},
};
use crate::{mirror::lines, moving::protocol};

pub(crate) const NO_HASHKV: &str = "--hashkv is not supported on a site, because it leaves a guard key that prevents the home from becoming a standby again. Omit it to compare all keys";

const NO_ELECTED_HUB: &str = "no elected hub of this site responds";

// Prefixes of relayed requests. The query follows the prefix.
const MOVE: &str = "move?";
const VERIFY: &str = "verify?";

/// A shared handle to a site.
#[derive(Clone)]
pub(crate) struct SiteView {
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
        view.site.siblings.set_admin(Arc::new(view.clone()));
        view
    }

    /// The driver, which runs the site's mirror and performs moves. `None` unless this hub is elected.
    pub(super) fn driver(&self) -> Option<SiteHandle> {
        self.site.driver()
    }

    /// Whether this hub is elected and its tenure has not expired. While etcd is down, the tenure expires but the
    /// driver keeps running.
    pub(super) fn is_elected(&self) -> bool {
        meridian_mirror::site::SiteHub::is_elected(&*self.site)
    }

    pub(super) fn election(&self) -> ElectionStatus {
        self.site.siblings.status()
    }

    /// The problems of the site, which all its hubs report, and those of this hub.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = self.site_documents().problems;
        problems.extend(self.site.election_problem());
        problems.extend(self.site.siblings.problems());
        problems
    }

    /// The elected hub's failover status.
    pub(super) fn failover(&self) -> Option<FailoverStatus> {
        serde_json::from_value(self.site_documents().site.remove("failover")?).ok()
    }

    /// The same routes as on a node with `[mirror]`.
    pub(crate) fn mirror_routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || view.site_documents().mirror),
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

    pub(crate) fn routes(&self) -> MoveRoutes {
        let (view, mover) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MoveRoutes {
            status: Box::new(move || {
                let mut status = Value::Object(view.site_documents().site);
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

    /// The elected hub's status documents, or placeholders if no elected hub responds.
    fn site_documents(&self) -> ElectedHubStatus {
        let relayed = || Some(self.site.siblings.elected()?.1);
        self.documents().or_else(relayed).unwrap_or_else(|| {
            let newest = self.site.newest_topology().borrow().clone();
            let (home, epoch) = newest.map(|record| (record.home, record.epoch)).unzip();
            let problem = self.site.election_problem().unwrap_or(NO_ELECTED_HUB.to_owned());
            let region = &self.site.region;
            ElectedHubStatus {
                site: into_object(json!({
                    "region": region, "stage": Stage::Reading, "home": home, "epoch": epoch.unwrap_or(0),
                    "position": 0, "problem": problem,
                })),
                mirror: mirror_document(&idle_mirror_status(region, &problem)),
                problems: Vec::new(),
            }
        })
    }

    fn run_here(&self, request: &str) -> Result<Lines, String> {
        let site = self.driver().ok_or_else(|| {
            let problem = self
                .site
                .election_problem()
                .unwrap_or(NO_ELECTED_HUB.to_owned());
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
        let Some((elected, _)) = self
            .site
            .siblings
            .elected()
            .filter(|_| self.driver().is_none())
        else {
            return self.run_here(&request);
        };
        let ((output, lines), stop) = (mpsc::channel(1), self.tasks.token());
        self.tasks.spawn("relay", async move {
            let relay = async {
                let mut lines = elected.request(request).await.ok()?;
                while let Some(line) = lines.next().await {
                    output.send(line.ok()?).await.ok()?;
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
}

impl AdminService for SiteView {
    fn documents(&self) -> Option<ElectedHubStatus> {
        let site = self.driver()?;
        let at_home = || {
            idle_mirror_status(
                &self.site.region,
                "this site is the home, so nothing is mirrored into its cluster",
            )
        };
        let mirror = site.standby_status();
        Some(ElectedHubStatus {
            problems: mirror
                .iter()
                .flat_map(mirror_problems)
                .chain(site.problems())
                .collect(),
            site: into_object(json!(site.status())),
            mirror: mirror_document(&mirror.unwrap_or_else(at_home)),
        })
    }

    fn run(&self, request: &str) -> Lines {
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

fn into_object(value: Value) -> Map<String, Value> {
    serde_json::from_value(value).unwrap_or_default()
}

fn mirror_document(status: &MirrorStatus) -> String {
    serde_json::to_string_pretty(status).expect("all map keys are strings")
}

/// The mirror status of a site that runs no mirror.
fn idle_mirror_status(region: &str, reason: &str) -> MirrorStatus {
    MirrorStatus {
        state: State::Waiting,
        reason: reason.to_owned(),
        ..StatusTracker::new(region, Mode::Parity).status()
    }
}
