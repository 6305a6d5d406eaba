//! The problems that a node lists in its status.
//!
//! Readiness only says whether the node can serve clients. A ready node may still have lost its home or its
//! standby, and an operator must see that.

use meridian_engine::Engine;
use meridian_home::HomeStatus;
use meridian_mirror::status::{MirrorStatus, State, VerifyVerdict};
use meridian_revlog::topology::Phase;

use crate::mirror::status::page::describe_state;

pub(super) const PROBLEMS_METRIC: &str = "meridian_problems";

/// Problems of the home, as seen from this node.
pub(super) fn home_problems(engine: &Engine, lacks_hub: bool) -> Vec<String> {
    let status = engine.status();
    let Some(error) = &status.home_error else {
        return member_problems("home", &status.home);
    };
    let is_moving = engine
        .topology()
        .borrow()
        .as_ref()
        .is_some_and(|record| record.phase != Phase::Open);
    let advice = match lacks_hub {
        true => "No hub is reachable: check the home's hub and the network path to it",
        false if is_moving => "A switchover is in progress",
        false => "If its etcd has lost quorum for good, run `meridian move survey`",
    };
    vec![format!("the home is unavailable: {error}. {advice}")]
}

/// One problem for each unhealthy member of the cluster with this `role`.
pub(super) fn member_problems(role: &str, cluster: &HomeStatus) -> Vec<String> {
    let unhealthy = cluster.endpoints.iter().filter(|member| !member.healthy);
    unhealthy
        .map(|member| {
            let error = member.last_error.as_deref().unwrap_or("not connected");
            format!("{role} member {} is unhealthy: {error}", member.url)
        })
        .collect()
}

pub(super) fn mirror_problems(mirror: &MirrorStatus) -> Vec<String> {
    let mut problems = Vec::new();
    if mirror.state != State::Following {
        problems.push(format!("mirror {}", describe_state(mirror.state, &mirror.reason)));
    }
    if let Some(verified) = &mirror.last_verify
        && verified.verdict == VerifyVerdict::Different
    {
        problems.push(format!("the last verification failed: {}", verified.result));
    }
    // The warning is refreshed twice a minute; the mirror may have caught up since.
    if mirror.eta_seconds != Some(0.0) {
        problems.extend(mirror.hold.warning.clone());
    }
    problems
}
