//! Makes the installation and the release's Secrets follow the values.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_installation::Record;
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::{Instant, sleep};

use super::{
    address,
    api::{Api, Secret},
    clients,
    context::{Pod, ReportLimit},
    settings,
    state::{self, ForeignVolume},
    tokens,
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
        if error.is::<ForeignVolume>() {
            tracing::error!("{error}");
            // The node stops in order, and its next start reports the cause.
            let _ = kill_process(getpid(), Signal::TERM);
        }
        let problem = format!("{error:#}");
        pod.warn(&mut limit, "ValuesNotApplied", &problem).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn reconcile_if_due(pod: &Pod, last: &mut Option<Pass>) -> Result<()> {
    let values = pod.values()?;
    let (record, me) = pod.dir.record()?;
    last.take_if(|last| {
        last.values != values
            || last.record_version != record.version
            || last.time.elapsed() >= RESYNC_INTERVAL
    });
    if last.is_some() {
        return Ok(());
    }
    let api = Api::new()?;
    let state = state::confirm_installation(pod, &api).await?;
    ensure!(
        values.region == me.region,
        "the value `region` cannot change. Run `helm upgrade` with region={}",
        me.region
    );
    let mut results = vec![address::reconcile(&pod.dir, &values).await];
    // Two pods may act at once, for example without DNS. One of them then fails to store its result.
    if !pod.finds_node(&values, 0..pod.ordinal).await {
        results.push(reconcile(pod, &api, state, &values, &record).await);
    }
    join_errors(results)?;
    *last = Some(Pass {
        values,
        record_version: record.version,
        time: Instant::now(),
    });
    Ok(())
}

/// One step that fails does not hold up the others.
async fn reconcile(
    pod: &Pod,
    api: &Api,
    mut state: Secret,
    values: &Values,
    record: &Record,
) -> Result<()> {
    let dir = &pod.dir;
    // Otherwise the loss of one volume could start this restore months later.
    if state::use_restore(&mut state, &values.restore) {
        api.store(&mut state).await?;
        let message = "the value `restore` has no effect, because this site has data. After its volumes are deleted, it needs a new label";
        pod.report("RestoreIgnored", message).await?;
    }
    let mut results = vec![check_regions(values, record)];
    // These come first, because they need no home.
    let applied = settings::reconcile(dir, api, values, &mut state).await;
    results.push(applied.context("cannot apply the value `settings`"));
    results.push(settings::check_rollout(dir).await);
    let stored = tokens::reconcile(dir, api, values, &mut state).await;
    results.push(stored.context("cannot provide the tokens"));
    for client in &values.clients {
        let stored = clients::reconcile(dir, api, client).await;
        results.push(stored.with_context(|| format!("cannot provide clients.{}", client.name)));
    }
    join_errors(results)
}

fn join_errors(results: Vec<Result<()>>) -> Result<()> {
    let errors = results.into_iter().filter_map(Result::err);
    let problems: Vec<_> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

/// Fails if the values and the installation disagree about the other regions.
fn check_regions(values: &Values, record: &Record) -> Result<()> {
    let is_only_site = record.hubs().iter().all(|hub| hub.region == values.region);
    ensure!(
        is_only_site || values.joins() || values.invites(),
        "the values name no other region, so a new cluster would found a second installation. Add the other sites to `invite`"
    );
    ensure!(
        !is_only_site || !values.joins(),
        "the value `join` has no effect, because this site has an installation of its own. To discard that with its data and join, \
         delete all of its volumes and pods. Otherwise remove `join`"
    );
    for region in &values.regions_with_settings {
        let mut invited = record.invitations.iter().map(|token| &token.region);
        ensure!(
            record
                .machines
                .iter()
                .any(|machine| machine.region == *region)
                || invited.any(|name| name == region),
            "settings.regions.{region} has no effect, because the installation has no such region yet"
        );
    }
    Ok(())
}
