//! Starts a node's mirror and serves its admin routes.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_admin::{
    describe_mirror,
    server::{Action, Operator},
};
use meridian_conf::{Conf, LogicalMirror, Mirror as MirrorConf, MirrorMode as ModeConf};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Mirror, MirrorConfig, MirrorMode, Source, Standby, logical::LogicalConfig, status::State,
};

use crate::{
    Upstream, Verification,
    config::home_login,
    standby::{self, connect_cluster, source},
};

/// A mirror with the connections to both of its clusters.
pub(crate) struct MirrorPlan {
    config: MirrorConfig,
    copies_users: bool,
    source: Source,
    standby: Standby,
    verification: Verification,
}

/// A running mirror. Its methods do not block, and work after it has stopped.
pub(crate) struct RunningMirror {
    pub(crate) mirror: Arc<Mirror>,
    /// `POST /mirror/verify`.
    pub(crate) verify: Action,
}

impl MirrorPlan {
    pub(crate) fn new(
        conf: &Conf,
        mirror: &MirrorConf,
        upstream: &Upstream,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let login = home_login(conf)?;
        let source = source(upstream, login);
        let standby =
            connect_cluster(&mirror.standby, tasks).context("cannot use [mirror.standby]")?;
        Ok(Self {
            config: mirror_config(mirror)?,
            copies_users: mirror.users,
            verification: Verification::new(mirror, &source.home, &standby)?,
            source,
            standby,
        })
    }

    /// Starts the mirror; it runs as long as `tasks`.
    pub(crate) fn start(self, tasks: &TaskGroup) -> RunningMirror {
        let home = self.source.home.clone();
        let standby = self.standby.cluster.clone();
        let mirror = Arc::new(Mirror::start(self.config, self.source, self.standby, tasks));
        if self.copies_users {
            mirror.copy_users(home, standby);
        }
        let verification = self.verification;
        let tracker = mirror.tracker().clone();
        let tasks = tasks.clone();
        let verify = Arc::new(move |query: &str, _: Operator| {
            Ok(verification.start(query.parse()?, &tracker, &tasks))
        });
        RunningMirror { mirror, verify }
    }
}

impl RunningMirror {
    /// Returns why the mirror is not following the home, or `None` if it is.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let status = self.mirror.status();
        (status.state != State::Following)
            .then(|| format!("mirror {} is {}", status.name, describe_mirror(&status)))
    }
}

/// Converts `[mirror]`.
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
