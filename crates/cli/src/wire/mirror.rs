//! The mirror of a node: started from its configuration, seen from outside, verified on request.
//!
//! Invariant: a view outlives the mirror's stop and waits for nothing.

mod config;
mod verification;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Result;
use meridian_conf::{Cluster as ClusterConf, Mirror as MirrorConf};
use meridian_home::cluster::Credentials;
use meridian_keyspace::Revision;
use meridian_mirror::{
    Mirror, MirrorConfig,
    drill::{self, Record},
    status::{MirrorStatus, State, metrics},
};
use meridian_runtime::{TaskGroup, admin::MirrorRoutes};

use super::{MirrorEnds, Upstream};
pub(crate) use config::of as mirror_config;
pub(crate) use verification::{VerifyRequest, Verification};

/// What a mirror is made from.
pub(crate) struct MirrorPlan {
    pub(crate) config: MirrorConfig,
    pub(crate) ends: MirrorEnds,
    pub(crate) verification: Verification,
    /// Where the last drill is kept.
    pub(crate) drill_record: Option<PathBuf>,
}

/// Looks at a mirror. Cloning shares it.
#[derive(Clone)]
pub(crate) struct MirrorView {
    mirror: Arc<Mirror>,
    verification: Verification,
    drill_record: Option<Arc<Path>>,
    tasks: TaskGroup,
}

impl MirrorPlan {
    /// The plan for a configuration, over `way`; `home` where this node goes to it straight, and who it is there.
    pub(crate) fn new(
        mirror: &MirrorConf,
        (home, home_login): (Option<&ClusterConf>, Option<Credentials>),
        upstream: &Upstream,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let ends = MirrorEnds::open(mirror, (upstream, home_login.clone()), tasks)?;
        Ok(Self {
            config: config::of(mirror)?,
            drill_record: mirror.drill_record.clone(),
            verification: Verification::new(
                mirror,
                (home, home_login),
                &ends.source.home,
                &ends.standby,
            )?,
            ends,
        })
    }
}

/// Sets the metrics of the last drill to what is kept of it.
pub(super) fn publish_drill(path: &Path) {
    match Record::load(path) {
        Ok(record) => drill::publish(record.as_ref()),
        Err(error) => tracing::warn!(%error, "the last drill is not shown"),
    }
}

impl MirrorView {
    /// Starts a mirror; it runs as long as `tasks`.
    pub(crate) fn start(plan: MirrorPlan, tasks: &TaskGroup) -> Self {
        let MirrorPlan {
            config,
            ends: MirrorEnds { source, standby },
            verification,
            drill_record,
        } = plan;
        let mirror = Mirror::start(config, source, standby, tasks);
        Self {
            mirror: Arc::new(mirror),
            verification,
            drill_record: drill_record.map(Arc::from),
            tasks: tasks.clone(),
        }
    }

    /// What it does, and how far it is.
    pub(crate) fn status(&self) -> MirrorStatus {
        self.mirror.status()
    }

    /// The home's revision that the standby has.
    pub(crate) fn position(&self) -> Revision {
        Revision::new(self.status().mirrored_revision)
    }

    /// Why the standby could not take over now; none if it could.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let MirrorStatus {
            name,
            state,
            reason,
            ..
        } = self.status();
        let what = match state {
            State::Following => return None,
            State::Starting => "is starting",
            State::Copying => "is copying",
            State::Waiting => "waits",
            State::Blocked => "is blocked",
            State::Diverged => "has diverged",
            State::NeedsBootstrap => "needs a bootstrap",
        };
        let reason = match &*reason {
            "" => String::new(),
            reason => format!(": {reason}"),
        };
        Some(format!("mirror {name} {what}{reason}"))
    }

    /// Sets its metrics to what is so now.
    pub(crate) fn publish_metrics(&self) {
        metrics::publish(&self.status());
        if let Some(path) = &self.drill_record {
            publish_drill(path);
        }
    }

    /// What the admin port answers for it.
    pub(crate) fn routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || {
                serde_json::to_string_pretty(&view.status())
                    .expect("a status has text keys and plain values only")
            }),
            verify: Box::new(move |query| {
                let options: VerifyRequest = query.parse()?;
                // The admin port's own runtime only carries the lines.
                let _entered = runtime.enter();
                let status = verifier.mirror.tracker();
                Ok(verifier.verification.start(options, status, &verifier.tasks))
            }),
        }
    }
}
