//! `meridian dev kill-home`: automatic failover, with the user's own clients.
//!
//! `kill-home` connects to a Unix socket in `--dir`. Each connection kills the home once, and receives a report.

use std::{
    convert::Infallible,
    fs::{
        File, Permissions, {self},
    },
    os::unix::fs::PermissionsExt,
    path::Path,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::select_ok;
use meridian_advice::Advice;
use meridian_home::cluster::{Cluster, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_site::{SiteStatus, Stage};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use super::{
    region::Region,
    sites::{Demo, POLL_INTERVAL, REGIONS, STEP_TIMEOUT, is_following},
};
use crate::command::{Exit, show};

const SOCKET: &str = "kill-home.sock";

/// The last line of a report is `DONE`, or starts with `ERROR`.
const DONE: &str = "done";
const ERROR: &str = "error: ";

pub(super) async fn request_kill(dir: &Path) -> Result<Exit> {
    let stream = UnixStream::connect(dir.join(SOCKET))
        .await
        .with_context(|| {
            format!(
                "`{dev}` is not running with --dir {}. Start it in another terminal",
                dir.display(),
                dev = Advice::Dev
            )
        })?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        match line.strip_prefix(ERROR) {
            Some(error) => bail!("{error}"),
            None if line == DONE => return Ok(Exit::Success),
            None => show(&line),
        }
    }
    bail!("`{}` stopped", Advice::Dev)
}

/// Binds the socket. The returned lock keeps a second instance from replacing it.
pub(super) fn listen(dir: &Path) -> Result<(UnixListener, File)> {
    fs::create_dir_all(dir)?;
    let lock = File::open(dir)?;
    let path = dir.join(SOCKET);
    ensure!(
        lock.try_lock().is_ok(),
        "another `{}` uses it. Choose another directory",
        Advice::Dev
    );
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok((listener, lock))
}

pub(super) async fn serve(
    listener: &UnixListener,
    demo: &mut Demo,
    regions: &[Region],
) -> Result<Infallible> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        // Ignore write errors, so that the former home is restarted even if `kill-home` disconnects.
        let mut report =
            async |line: String| drop(stream.write_all((line + "\n").as_bytes()).await);
        let result = kill_home(demo, regions, &mut report).await;
        report(result.map_or_else(|error| format!("{ERROR}{error:#}"), |()| DONE.to_owned())).await;
    }
}

async fn kill_home(
    demo: &mut Demo,
    regions: &[Region],
    report: &mut impl AsyncFnMut(String),
) -> Result<()> {
    const KEY: &str = "dev/kill-home";
    let home = find_home(demo, |status| status.failover.in_sync.is_some()).await?;
    let name = REGIONS[home];
    let region = &regions[(home + 1) % regions.len()];
    let client = demo.sites[home].client(region.port("etcd", "listen"))?;
    let revision = put(&client, KEY, "before").await?;
    let start = Instant::now();
    let mut step = async |text: String| {
        report(format!("{:>5.1} s  {text}", start.elapsed().as_secs_f64())).await
    };
    step(format!(
        "a client in {} wrote revision {revision}",
        region.name
    ))
    .await;
    step(format!(
        "killing the node and the cluster of {name}, the home"
    ))
    .await;
    demo.sites[home].kill().await;

    let successor = REGIONS[find_home(demo, |_| true).await?];
    step(format!(
        "{successor} took over after the lease of {name} expired"
    ))
    .await;
    let resumed = timeout(STEP_TIMEOUT, async {
        while put(&client, &format!("{KEY}/after"), "after")
            .await
            .is_err()
        {
            sleep(POLL_INTERVAL).await;
        }
        client.get(KEY.as_bytes()).await
    });
    let (_, found) = resumed.await.context("writes keep failing")??;
    ensure!(
        found.is_some_and(|record| record.fields().mod_revision == revision),
        "revision {revision} was lost"
    );
    step(format!(
        "the client writes again through the same endpoint, and revision {revision} is intact"
    ))
    .await;

    demo.sites[home].start_cluster()?;
    demo.start_hub(home).await?;
    let has_rejoined = |status: &SiteStatus| {
        is_following(status)
            || status
                .mirror
                .as_ref()
                .is_some_and(|mirror| mirror.state.needs_operator())
    };
    if !is_following(
        &demo.sites[home]
            .wait_until("it rejoins", has_rejoined)
            .await?,
    ) {
        step(format!(
            "rebuilding {name}: it has revisions that were never acknowledged"
        ))
        .await;
        demo.sites[home].reset_cluster().await?;
        demo.start_hub(home).await?;
        demo.sites[home]
            .wait_until("its mirror follows", is_following)
            .await?;
    }
    step(format!(
        "{name} was restarted and is now a standby of {successor}"
    ))
    .await;
    Ok(())
}

/// Waits for a leading site whose status meets `condition`, and returns its index.
async fn find_home(demo: &Demo, condition: fn(&SiteStatus) -> bool) -> Result<usize> {
    let waits = demo.sites.iter().enumerate().map(|(n, site)| {
        let wait = site.wait_until("a home", move |status| {
            status.stage == Stage::Leading && condition(status)
        });
        Box::pin(async move { wait.await.map(|_| n) })
    });
    Ok(select_ok(waits).await?.0)
}

async fn put(client: &Cluster, key: &str, value: &'static str) -> Result<Revision> {
    let op = WriteOp::Put {
        key: key.to_owned().into(),
        value: value.into(),
        lease: LeaseId::NONE,
    };
    let put = timeout(STEP_TIMEOUT, client.transact(&[], &[op])).await;
    Ok(put.context("a write timed out")??.header.revision)
}
