//! Finds the address at which other regions reach this one: the value `address`, or else that of the load balancer.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use meridian_installation::{Directory, HubRequest, call_any};
use meridian_runtime::address::HostPort;

use super::{api::Api, values::Values};
use crate::setup::hub_address;

/// Long enough for several attempts, because a balancer may pick a pod that is down.
const PROBE_TIME: Duration = Duration::from_secs(3);

/// Returns the option that gives a new machine the address. Returns `None` while there is no address.
pub(super) async fn option(values: &Values) -> Result<Option<String>> {
    let found = find(values).await?;
    Ok(found
        .first()
        .map(|address| format!("--site-address={address}")))
}

/// Describes a missing address.
pub(super) fn missing(values: &Values) -> String {
    format!(
        "other regions need an address, and the Service {0} has none yet. See `kubectl describe service {0}`, or set the value `address`",
        values.balancer
    )
}

/// Gives this machine the current address, unless that would replace one that works with one that does not.
pub(super) async fn reconcile(dir: &Directory, values: &Values) -> Result<()> {
    let old = dir.record()?.1.site_address;
    let found = find(values).await?;
    if old.as_ref().is_some_and(|old| found.contains(old)) {
        return Ok(());
    }
    let Some(new) = found.into_iter().next() else {
        return Ok(());
    };
    // Some networks do not let a pod reach its own balancer. Neither address works then.
    if let Some(old) = old {
        ensure!(
            leads_to_a_hub(dir, &new).await? || !leads_to_a_hub(dir, &old).await?,
            "{new} does not lead to this site, so it keeps the address {old}. Correct the value `address`, or the load balancer"
        );
    }
    tracing::info!(address = %new, "site address changed");
    dir.set_site_address(new)
}

/// A load balancer can have several addresses.
async fn find(values: &Values) -> Result<Vec<HostPort>> {
    let hosts = if values.address.is_empty() {
        Api::new()?.balancer_hosts(&values.balancer).await?
    } else {
        vec![values.address.clone()]
    };
    let parse = |host: &String| {
        hub_address(host).map_err(|error| anyhow!("cannot use the address {host}: {error}"))
    };
    hosts.iter().map(parse).collect()
}

async fn leads_to_a_hub(dir: &Directory, address: &HostPort) -> Result<bool> {
    let key = dir.key(Directory::NODE_KEY)?;
    let hubs = [(address.to_string(), None)];
    let reply = call_any(
        &key,
        &dir.newest_root()?,
        &hubs,
        &HubRequest::FETCH,
        PROBE_TIME,
    )
    .await;
    Ok(reply.is_ok())
}
