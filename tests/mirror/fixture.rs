//! The home, the standby and the mirrors between them.

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    mirror::{Mirror, MirrorPlan},
    release::Release,
    request, standby,
    wait::{TIMEOUT, eventually, within},
};
use tempfile::TempDir;

/// The home's request limit, plus space for the mirror's guard.
pub(crate) const STANDBY_LIMIT_FLAG: &str = "--max-request-bytes=1576960";

/// After this time, the next member is tried.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The processes of one test. They are killed on drop.
#[derive(Debug)]
pub(crate) struct Fixture {
    /// The mirror, and a second one for the fault `TwoMirrors`.
    pub(crate) mirrors: [Mirror; 2],
    pub(crate) home: Cluster,
    pub(crate) standby: Cluster,
    _dir: TempDir,
}

impl Fixture {
    /// Starts a home, bootstraps a standby and starts the first mirror.
    pub(crate) async fn start(
        release: &'static Release,
        members: usize,
        raft_proposals: bool,
    ) -> Result<Self> {
        let plan = EtcdConfig::new(release, members);
        let home = Cluster::start(&plan).await?;
        write_history(&home.connect(0)?).await?;
        let standby = standby::start_from_snapshot(&home, &plan.flag(STANDBY_LIMIT_FLAG)).await?;
        let mut fixture = Self::between(home, standby, raft_proposals).await?;
        fixture.mirrors[0].process.launch()?;
        fixture.mirrors[0].process.ready().await?;
        Ok(fixture)
    }

    /// Configures two mirrors without starting them. Exactly one of them uses the peer ports.
    pub(crate) async fn between(
        home: Cluster,
        standby: Cluster,
        raft_proposals: bool,
    ) -> Result<Self> {
        let mut dir = tempfile::Builder::new()
            .prefix("meridian-mirror-")
            .tempdir()
            .context("create a directory")?;
        // Keeping the directory preserves the logs for debugging.
        dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        let at = dir.path();
        let plan = |name, raft_proposals| MirrorPlan {
            raft_proposals,
            ..MirrorPlan::new(name)
        };
        let one = Mirror::prepare(&plan("one", raft_proposals), &home, &standby, at).await?;
        let two = Mirror::prepare(&plan("two", !raft_proposals), &home, &standby, at).await?;
        Ok(Self {
            mirrors: [one, two],
            home,
            standby,
            _dir: dir,
        })
    }

    /// Writes a key through any member of the home, and returns the revision.
    pub(crate) async fn write_marker(&self) -> Result<i64> {
        eventually(TIMEOUT, "the home accepts a write", || async {
            let mut last_error = anyhow::anyhow!("it has no member");
            for member in 0..self.home.size() {
                let client = self.home.connect(member)?;
                let put = client.put(request::put("mark", "x"));
                match within(CALL_TIMEOUT, "a put", put).await {
                    Ok(Ok(response)) => return expect::revision(response.header.as_ref()),
                    Ok(Err(status)) => last_error = status.into(),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        })
        .await
    }

    /// Waits until the standby reaches `revision`. Fails after `timeout` without progress.
    pub(crate) async fn wait_for_revision(&self, revision: i64, timeout: Duration) -> Result<()> {
        let mut reached = 0;
        while reached < revision {
            let what = format!("the standby advances towards revision {revision}");
            reached = eventually(timeout, &what, || async {
                let at = current_revision(&self.standby).await?;
                anyhow::ensure!(at > reached, "it is at {at}");
                Ok(at)
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the last log lines of all processes.
    pub(crate) fn log_tails(&self) -> String {
        let tails = self.mirrors.iter().map(|mirror| mirror.process.log_tail());
        tails.collect::<Vec<_>>().join("\n")
    }
}

/// Reads a cluster's revision linearizably from any member.
pub(crate) async fn current_revision(cluster: &Cluster) -> Result<i64> {
    let mut last_error = anyhow::anyhow!("it has no member");
    for member in 0..cluster.size() {
        let client = cluster.connect(member)?;
        match within(CALL_TIMEOUT, "a read", client.range(request::get("any"))).await {
            Ok(Ok(response)) => return expect::revision(response.header.as_ref()),
            Ok(Err(status)) => last_error = status.into(),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Writes the home's history before the bootstrap: versions, deletes, unusual keys and leases.
async fn write_history(home: &Client) -> Result<()> {
    for n in 0..200 {
        home.put(request::put(format!("old/{n:03}"), format!("value {n}")))
            .await?;
    }
    for n in (0..200).step_by(3) {
        home.put(request::put(format!("old/{n:03}"), "")).await?;
    }
    home.delete(request::delete_all(&"old/05".into())).await?;
    home.put(request::put(&b"\0"[..], &b"\xff\0"[..])).await?;
    home.put(request::put(&b"\xff\xff"[..], "")).await?;
    for ttl in [15, 3_600] {
        let lease = home.lease_grant(request::lease(ttl)).await?.id;
        let mut put = request::put(format!("old/lease/{ttl}"), "leased");
        put.lease = lease;
        home.put(put).await?;
    }
    Ok(())
}
