//! The problems that a node lists in its status.
//!
//! Readiness only says whether the node can serve clients. A ready node may still have lost its home or its
//! standby, and an operator must see that.

use meridian_engine::EngineStatus;
use meridian_home::Description;
use meridian_mirror::status::{MirrorStatus, State, VerifyVerdict};

use crate::mirror::status::page::state_of;

/// The gauge that counts them.
pub(super) const METRIC: &str = "meridian_problems";

/// Problems of the home, as seen from this node.
pub(super) fn of_home(engine: &EngineStatus, lacks_hub: bool) -> Vec<String> {
    let Some(error) = &engine.home_error else {
        return of_members("home", &engine.home);
    };
    let advice = match lacks_hub {
        true => "No hub is reachable: check the home's hub and the network path to it",
        false => "If its etcd has lost quorum for good, run `meridian move survey`",
    };
    vec![format!("the home is unavailable: {error}. {advice}")]
}

/// One problem for each unhealthy member of the cluster with this `role`.
pub(super) fn of_members(role: &str, cluster: &Description) -> Vec<String> {
    let unhealthy = cluster.endpoints.iter().filter(|member| !member.healthy);
    unhealthy
        .map(|member| {
            let error = member.last_error.as_deref().unwrap_or("not connected");
            format!("{role} member {} is unhealthy: {error}", member.url)
        })
        .collect()
}

/// Problems of a mirror.
pub(super) fn of_mirror(mirror: &MirrorStatus) -> Vec<String> {
    let mut problems = Vec::new();
    if mirror.state != State::Following {
        problems.push(format!("mirror {}", state_of(mirror.state, &mirror.reason)));
    }
    if let Some(verified) = &mirror.last_verify
        && verified.verdict == VerifyVerdict::Different
    {
        problems.push(format!("the last verification failed: {}", verified.result));
    }
    problems.extend(mirror.hold.warning.clone());
    problems
}
