//! The standby of `meridian dev`: a second embedded home in the same folder, and its mirror.
//!
//! Invariant: both are at one revision where they begin, so the mirror needs no bootstrap.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use meridian_home::Home;
use meridian_mirror::{MirrorConfig, MirrorMode};
use meridian_runtime::TaskGroup;

use crate::wire::{MirrorEnds, MirrorPlan, MirrorView, Verification, Upstream, source, standby_of};

/// As long as a mirror's by default.
const LEASE_HOLD: Duration = Duration::from_secs(3600);

/// Where the standby keeps its data.
pub(super) fn folder(dir: &Path) -> PathBuf {
    dir.join("standby")
}

/// Starts the mirror of `standby`, which follows the home over `way`.
pub(super) fn mirror(way: &Upstream, standby: Arc<dyn Home>, tasks: &TaskGroup) -> MirrorView {
    let ends = MirrorEnds {
        source: source(way, None),
        standby: standby_of(standby),
    };
    let plan = MirrorPlan {
        drill_record: None,
        config: MirrorConfig {
            name: "us-to-ap".to_owned(),
            mode: MirrorMode::Parity,
            lease_hold: LEASE_HOLD,
        },
        verification: Verification::of_parity(&ends),
        ends,
    };
    MirrorView::start(plan, tasks)
}
