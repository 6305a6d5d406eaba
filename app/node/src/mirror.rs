//! Starts a node's mirror and serves its admin routes.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result};
use meridian_admin::server::MirrorRoutes;
use meridian_conf::{
    Cluster as ClusterConf, LogicalMirror, Mirror as MirrorConf, MirrorMode as ModeConf,
};
use meridian_home::cluster::Credentials;
use meridian_keyspace::Revision;
use meridian_mirror::{
    Mirror, MirrorConfig, MirrorMode,
    logical::LogicalConfig,
    status::{MirrorStatus, State},
};
use meridian_runtime::TaskGroup;

use super::{
    MirrorEnds, Upstream,
    standby::{
        connect_cluster, source, {self},
    },
    verification::{Verification, VerifyRequest},
};

pub struct MirrorPlan {
    pub config: MirrorConfig,
    pub ends: MirrorEnds,
    pub verification: Verification,
    /// The file with the result of the last drill.
    pub drill_record: Option<PathBuf>,
}

/// A shared handle to a mirror. Its methods do not block, and work after the mirror has stopped.
#[derive(Clone)]
pub struct MirrorView {
    pub(super) mirror: Arc<Mirror>,
    verification: Verification,
    pub(super) drill_record: Option<Arc<Path>>,
    tasks: TaskGroup,
}

impl MirrorPlan {
    pub fn new(
        mirror: &MirrorConf,
        home: Option<&ClusterConf>,
        home_login: Option<Credentials>,
        upstream: &Upstream,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let ends = MirrorEnds {
            source: source(upstream, home_login.clone()),
            standby: connect_cluster(&mirror.standby, tasks)
                .context("cannot use [mirror.standby]")?,
        };
        Ok(Self {
            config: mirror_config(mirror)?,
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

impl MirrorView {
    /// Starts a mirror; it runs as long as `tasks`.
    pub fn start(plan: MirrorPlan, tasks: &TaskGroup) -> Self {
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

    pub fn status(&self) -> MirrorStatus {
        self.mirror.status()
    }

    /// The last revision of the home that the standby has applied.
    pub fn position(&self) -> Revision {
        Revision::new(self.status().mirrored_revision)
    }

    /// Returns why the mirror is not following the home, or `None` if it is.
    pub fn not_ready(&self) -> Option<String> {
        let MirrorStatus {
            name,
            state,
            reason,
            ..
        } = self.status();
        let state = match state {
            State::Following => return None,
            State::Starting => "is starting",
            State::Copying => "is copying",
            State::Waiting => "is waiting",
            State::Blocked => "is blocked",
            State::Diverged => "has diverged",
            State::NeedsBootstrap => "needs a bootstrap",
        };
        let reason = match &*reason {
            "" => String::new(),
            reason => format!(": {reason}"),
        };
        Some(format!("mirror {name} {state}{reason}"))
    }

    /// Returns the time since the standby last had all of the home's writes, if it ever had.
    pub(super) fn incomplete_for(&self) -> Option<std::time::Duration> {
        self.mirror.tracker().incomplete_for()
    }

    pub fn routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || {
                serde_json::to_string_pretty(&view.status()).expect("all map keys are strings")
            }),
            verify: Box::new(move |query| {
                let options: VerifyRequest = query.parse()?;
                // Spawn on the main runtime, not on the admin thread's.
                let _entered = runtime.enter();
                let status = verifier.mirror.tracker();
                Ok(verifier
                    .verification
                    .start(options, status, &verifier.tasks))
            }),
        }
    }
}

pub fn mirror_config(mirror: &MirrorConf) -> Result<MirrorConfig> {
    let MirrorConf {
        name,
        lease_hold,
        mode,
        ..
    } = mirror;
    let mode = match mode {
        ModeConf::Parity => MirrorMode::Parity,
        ModeConf::Logical { logical } => {
            let LogicalMirror { exclude, rules } = logical;
            let rules = standby::rules(rules, exclude)?;
            MirrorMode::Logical(LogicalConfig::new(name.clone(), rules, *lease_hold))
        }
    };
    Ok(MirrorConfig {
        name: name.clone(),
        mode,
        lease_hold: *lease_hold,
    })
}
