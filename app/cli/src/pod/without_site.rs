//! The pods of a region without a site. They are `meridian run`, with one addition each: a witness takes its address from
//! its load balancer, and gateways keep the copies of clients' Secrets current.

use std::{env, sync::Arc, thread, time::Duration};

use anyhow::{Context, Result};
use meridian_installation::Directory;
use tokio::time::sleep;

use super::{
    address,
    api::Api,
    clients,
    context::{Pod, ReportLimit},
    values::Values,
};
use crate::{
    command::{Exit, Signals, block_on, show_warning},
    run,
};

const ADDRESS_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A site renews a certificate when a third of its time is left, which is at least eight hours.
const COPY_INTERVAL: Duration = Duration::from_secs(30);

/// A witness gets its address only when it joins.
pub(super) fn run_witness(pod: &Pod) -> Result<Exit> {
    let values = pod.values()?;
    let mut options = values.join_options.clone();
    if !pod.dir.path(Directory::CONFIG).exists() {
        let found = block_on(async |_| {
            let mut signals = Signals::listen()?;
            tokio::select! {
                option = wait_for_address(pod) => option.map(Some),
                _ = signals.next() => Ok(None),
            }
        });
        let Some(option) = found? else {
            return Ok(Exit::Success);
        };
        options.push(option);
    }
    run::execute(&pod.parse_options(&values, &options)?)
}

async fn wait_for_address(pod: &Pod) -> Result<String> {
    let mut limit = ReportLimit::default();
    loop {
        let values = pod.values()?;
        let problem = match address::option(&values).await {
            Ok(Some(option)) => return Ok(option),
            Ok(None) => address::missing(&values),
            Err(error) => format!("{error:#}"),
        };
        if limit.allows(&problem) {
            show_warning(&problem);
            // The log has the problem in any case.
            let _ = pod.report("NoData", &problem).await;
        }
        sleep(ADDRESS_RETRY_DELAY).await;
    }
}

pub(super) fn run_gateway(pod: &Arc<Pod>) -> Result<Exit> {
    let values = pod.values()?;
    let mut options = values.join_options.clone();
    let ip = env::var("POD_IP").context("POD_IP is not set")?;
    options.push(format!("--address={ip}"));
    let follower = pod.clone();
    thread::Builder::new().spawn(move || {
        block_on(async |_| {
            keep_copies_current(&follower).await;
            Ok(())
        })
    })?;
    run::execute(&pod.parse_options(&values, &options)?)
}

/// Never returns. All gateways do this, and the API server refuses the update of one that is late.
async fn keep_copies_current(pod: &Pod) {
    let mut limit = ReportLimit::default();
    loop {
        sleep(COPY_INTERVAL).await;
        match async { update_copies(pod, &pod.values()?).await }.await {
            Ok(()) => limit = ReportLimit::default(),
            Err(error) => {
                let problem = format!("{error:#}");
                pod.warn(&mut limit, "ValuesNotApplied", &problem).await;
            }
        }
    }
}

/// One client that fails does not hold up the others.
async fn update_copies(pod: &Pod, values: &Values) -> Result<()> {
    let api = Api::new()?;
    let mut result = Ok(());
    for client in &values.clients {
        let updated = clients::update_copy(&pod.dir, &api, client).await;
        result =
            result.and(updated.with_context(|| format!("cannot renew clients.{}", client.name)));
    }
    result
}
