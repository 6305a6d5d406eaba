//! `meridian pod`: a node in a pod of the Helm chart (decisions 0045 and 0051). `without_site` has the witness and the gateways.
//!
//! A site's pod without data founds or joins the installation. The first running pod of a site applies the release's settings,
//! and keeps tokens and the credentials of clients in Secrets. A pod that has data starts and serves without the API server.

mod address;
mod api;
mod clients;
mod context;
mod first_start;
mod reconcile;
mod settings;
mod state;
mod stop;
mod tokens;
mod values;
mod without_site;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures_util::FutureExt;
use meridian_installation::Directory;
use tokio::time::{sleep, timeout};

pub(crate) use self::context::Options;
use self::{
    api::Api,
    context::{Component, Pod},
    state::ForeignVolume,
};
use crate::{
    command::{Exit, block_on},
    run::{BeforeStop, End, run_machine},
    setup::Start,
};

/// A pod that has data waits no longer for the API server. It then checks its volume while it serves.
const API_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let pod = Arc::new(Pod::new(options)?);
    match pod.component() {
        Component::Site => run_site(&pod),
        Component::Witness => without_site::run_witness(&pod),
        Component::Gateways => without_site::run_gateway(&pod),
    }
}

fn run_site(pod: &Arc<Pod>) -> Result<Exit> {
    let values = pod.values()?;
    let start: Start = pod.parse_options(&values, &[])?;
    let resumed = start.resume_site(&pod.dir, &values.region, &values.hosts);
    let fix = "cannot use this volume. Correct the values, or replace it (docs/kubernetes.md#replace-a-volume)";
    if !resumed.context(fix)? {
        first_start::run(pod)?;
        // Only a new process gets the signals back.
        return End::Restart.finish();
    }
    let end = block_on(async |tasks| {
        check_volume(pod).await?;
        tasks.spawn_until_stopped("reconcile", reconcile::run(pod.clone()));
        let file = pod.dir.path(Directory::CONFIG);
        let stopping = pod.clone();
        let before_stop: BeforeStop =
            Box::new(move |node| stop::wait_for_turn(stopping, node).boxed_local());
        run_machine(&file, &pod.dir.path(""), Some(before_stop), tasks).await
    });
    end?.finish()
}

async fn check_volume(pod: &Pod) -> Result<()> {
    let decide = async {
        loop {
            match async { state::confirm_installation(pod, &Api::new()?).await }.await {
                // Another pod may have changed the Secret.
                Err(error) if !error.is::<ForeignVolume>() => sleep(API_TIMEOUT / 20).await,
                decided => return decided,
            }
        }
    };
    let Ok(Err(error)) = timeout(API_TIMEOUT, decide).await else {
        return Ok(());
    };
    // The log has the error in any case.
    let _ = pod.report("ForeignVolume", &error.to_string()).await;
    Err(error)
}
