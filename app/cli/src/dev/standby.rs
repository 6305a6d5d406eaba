//! The standby of `meridian dev`. It starts as a copy of the embedded home, so it needs no bootstrap.

use std::{sync::Arc, time::Duration};

use meridian_home::Home;
use meridian_mirror::{MirrorConfig, MirrorMode};
use meridian_node::{
    MirrorEnds, MirrorPlan, MirrorView, Upstream, Verification, embedded_standby, source,
};
use meridian_runtime::TaskGroup;

const LEASE_HOLD: Duration = Duration::from_secs(3600);

pub(super) fn mirror(upstream: &Upstream, standby: Arc<dyn Home>, tasks: &TaskGroup) -> MirrorView {
    let ends = MirrorEnds {
        source: source(upstream, None),
        standby: embedded_standby(standby),
    };
    let plan = MirrorPlan {
        drill_record: None,
        config: MirrorConfig {
            name: "us-to-ap".to_owned(),
            mode: MirrorMode::Parity,
            lease_hold: LEASE_HOLD,
        },
        verification: Verification::for_parity(&ends),
        ends,
    };
    MirrorView::start(plan, tasks)
}
