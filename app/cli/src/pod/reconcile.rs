//! Makes the installation and the release's Secrets follow the values.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_installation::Record;
use tokio::time::{Instant, sleep};

use super::{
    api::Api,
    clients,
    context::{Pod, ReportLimit},
    settings, tokens,
    values::Values,
};

/// How often the pod reads its files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often it reads the Secrets while those files do not change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The last pass that has succeeded.
struct Pass {
    values: Values,
    record_version: i64,
    time: Instant,
}

pub(super) async fn run(pod: Arc<Pod>) {
    let mut last = None;
    let mut limit = ReportLimit::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let Err(error) = reconcile_if_due(&pod, &mut last).await else {
            limit = ReportLimit::default();
            continue;
        };
        let problem = format!("{error:#}");
        if limit.allows(&problem) {
            tracing::warn!(problem, "the release's values are not applied");
            if let Err(error) = pod.report("ValuesNotApplied", &problem).await {
                tracing::warn!("cannot report that as an event: {error:#}");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn reconcile_if_due(pod: &Pod, last: &mut Option<Pass>) -> Result<()> {
    let values = pod.values()?;
    let (record, _) = pod.dir.record()?;
    last.take_if(|last| {
        last.values != values
            || last.record_version != record.version
            || last.time.elapsed() >= RESYNC_INTERVAL
    });
    if last.is_some() {
        return Ok(());
    }
    // Two pods may act at once, for example without DNS. One of them then fails to store its result.
    if !pod.finds_node(&values, 0..pod.ordinal).await {
        reconcile(pod, &values, &record).await?;
    }
    *last = Some(Pass {
        values,
        record_version: record.version,
        time: Instant::now(),
    });
    Ok(())
}

/// One step that fails does not hold up the others.
async fn reconcile(pod: &Pod, values: &Values, record: &Record) -> Result<()> {
    let api = &Api::new()?;
    let dir = &pod.dir;
    let mut state = api.secret(&pod.state_secret()).await?;
    api.store(&mut state).await?;
    let mut results = vec![check_invites(values, record)];
    // These come first, because they need no home.
    let applied = settings::reconcile(dir, api, values, &mut state).await;
    results.push(applied.context("cannot apply the value `settings`"));
    let stored = tokens::reconcile(dir, api, values, &mut state).await;
    results.push(stored.context("cannot provide the tokens"));
    for client in &values.clients {
        let stored = clients::reconcile(dir, api, client).await;
        results.push(stored.with_context(|| format!("cannot provide clients.{}", client.name)));
    }
    let errors = results.into_iter().filter_map(Result::err);
    let problems: Vec<_> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

/// Fails if another site has joined with a token that the values do not show.
fn check_invites(values: &Values, record: &Record) -> Result<()> {
    let is_only_site = record.hubs().iter().all(|hub| hub.region == values.region);
    ensure!(
        is_only_site || values.joins() || values.invites(),
        "the values name no other region, so a new cluster would found a second installation. Add the other sites to `invite`"
    );
    Ok(())
}
