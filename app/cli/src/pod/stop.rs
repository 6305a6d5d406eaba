//! Keeps a site's pod running after its deletion, for as long as the site's majority depends on it (decision 0051).

use std::sync::Arc;

use anyhow::Result;
use meridian_advice::Advice;
use meridian_node::{Node, StopPurpose};

use super::{
    api::Api,
    context::{Pod, ReportLimit},
};

const WAITS_FOR_REPLACEMENT: &str = "this pod keeps running, because its site would have no majority without it. It stops when the \
    site's other pods work. If an upgrade repairs the pod that is down, delete that pod. See docs/kubernetes.md#upgrade";

fn waits_for_departure() -> String {
    format!(
        "this pod keeps running, because it cannot leave its site while another pod is down. Scale up again \
    until all pods are ready. Or, if the pod that is down is one too many, run `{}` for it",
        Advice::Remove
    )
}

/// Returns when `node` may stop. If its site is scaled down, the node then leaves the installation.
pub(super) async fn wait_for_turn(pod: Arc<Pod>, node: &Node) {
    let mut limit = ReportLimit::default();
    let size = loop {
        // The operator may scale the site while this pod waits.
        let size = size_if_surplus(&pod).await;
        let (purpose, problem) = match size {
            Ok(Some(_)) => (StopPurpose::Departure, waits_for_departure()),
            Ok(None) | Err(_) => (StopPurpose::Replacement, WAITS_FOR_REPLACEMENT.to_owned()),
        };
        if node.try_turn_to_stop(purpose).await {
            break size;
        }
        pod.warn(&mut limit, "WaitsToStop", &problem).await;
    };
    match size {
        Ok(Some(size)) => node.set_site_size(size),
        Ok(None) => {}
        Err(error) => {
            tracing::warn!("cannot read the site's size, so this pod stays in it: {error:#}")
        }
    }
}

/// Returns the size of the site, if it is scaled down and goes on without this pod. The file of values changes too late for that.
async fn size_if_surplus(pod: &Pod) -> Result<Option<u64>> {
    if pod.ordinal == 0 {
        return Ok(None);
    }
    let size = Api::new()?.replicas(&pod.release).await?;
    Ok((1..=pod.ordinal).contains(&size).then_some(size))
}
