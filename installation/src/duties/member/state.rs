//! The state of this machine's two managed etcd members (one of the site, one of the arbiter), as the machine's other duties
//! (control loops) see it.
//!
//! The other duties write the members' configuration and a repair's request here. The members' duties write their state.

use std::sync::Arc;

use anyhow::Result;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::plan::Replacement;
use crate::etcd::{Kind, MemberOptions, Members, metrics::Scraper, sync_probe::SyncProbe};

/// This machine's etcd members: how they should run, and their current state.
pub(crate) struct LocalMembers {
    pub(crate) options: MemberOptions,
    /// The configurations that follow from the record (the installation's list of machines) and the options.
    pub(crate) configs: watch::Sender<Members>,
    pub(crate) site: watch::Sender<MemberState>,
    pub(crate) arbiter: watch::Sender<MemberState>,
    pub(crate) replacement: watch::Sender<Option<ReplacementRequest>>,
    pub(crate) sync_probe: Arc<SyncProbe>,
    scraper: Scraper,
}

/// The state of one member.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MemberState {
    /// The generation of the cluster in which the member runs or may be starting. `None` if it is neither running nor configured.
    pub(crate) generation: Option<i64>,
    /// The [`Record::restart_version`] with which the member has started.
    pub(crate) restart_version: i64,
    pub(crate) is_running: bool,
    pub(crate) is_voting: bool,
    /// Whether the member's process has ended by itself since the member last had a quorum.
    pub(crate) has_ended: bool,
    pub(crate) needs_snapshot: bool,
    pub(crate) has_failed_to_found: bool,
    /// Whether the member has accepted a restored database, and does not use that database yet.
    pub(crate) is_restoring: bool,
    /// Since when the member has waited for other members to form a quorum.
    pub(crate) lacks_peers_since: Option<Instant>,
}

/// A repair's request to the site's member.
pub(crate) struct ReplacementRequest {
    pub(crate) replacement: Replacement,
    pub(crate) reply: oneshot::Sender<Result<()>>,
}

impl LocalMembers {
    pub(crate) fn new(options: MemberOptions, configs: Members) -> Self {
        let state = |kind| {
            watch::Sender::new(MemberState {
                generation: configs.get(kind).map(|config| config.launch.generation),
                ..MemberState::default()
            })
        };
        Self {
            options,
            site: state(Kind::Site),
            arbiter: state(Kind::Arbiter),
            configs: watch::Sender::new(configs),
            replacement: watch::Sender::new(None),
            sync_probe: Arc::default(),
            scraper: Scraper::default(),
        }
    }

    pub(crate) fn state(&self, kind: Kind) -> &watch::Sender<MemberState> {
        match kind {
            Kind::Site => &self.site,
            Kind::Arbiter => &self.arbiter,
        }
    }

    /// Returns the members' metrics as Prometheus text, after at most a second.
    pub(crate) async fn metrics(&self, region: &str) -> String {
        let configs = self.configs.borrow().clone();
        self.scraper.text(&configs, region).await
    }
}
