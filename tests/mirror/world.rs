//! The home, the standby and the mirrors between them.

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_tests::{
    ask,
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    mirror::{Mirror, MirrorPlan},
    release::Release,
    standby,
    wait::{TIMEOUT, eventually, within},
};
use tempfile::TempDir;

/// How much larger the standby's request limit is than the home's: what the mirror adds to a request.
pub(crate) const RAISED: &str = "--max-request-bytes=1576960";

/// One call of a test's own; a member that is hurt is left for the next.
const CALL: Duration = Duration::from_secs(2);

/// All of it; it goes when this goes.
#[derive(Debug)]
pub(crate) struct World {
    /// The mirror, and another that runs beside it by mistake.
    pub(crate) mirrors: [Mirror; 2],
    pub(crate) home: Cluster,
    pub(crate) standby: Cluster,
    _dir: TempDir,
}

impl World {
    /// Two clusters of so many members of `release`, and a mirror that follows; see [`Self::between`].
    pub(crate) async fn start(
        release: &'static Release,
        members: usize,
        in_rows: bool,
    ) -> Result<Self> {
        let plan = EtcdConfig::new(release, members);
        let home = Cluster::start(&plan).await?;
        history(&home.connect(0)?).await?;
        let standby = standby::restored(&home, &plan.flag(RAISED)).await?;
        let mut world = Self::between(home, standby, in_rows).await?;
        world.mirrors[0].machine.launch()?;
        world.mirrors[0].machine.ready().await?;
        Ok(world)
    }

    /// Mirrors between these two, not started yet. The first may send revisions in rows or not, as is said;
    /// the other does what the first does not.
    pub(crate) async fn between(home: Cluster, standby: Cluster, in_rows: bool) -> Result<Self> {
        let mut dir = tempfile::Builder::new()
            .prefix("meridian-mirror-")
            .tempdir()
            .context("make a folder")?;
        // Who looks for a fault wants the logs.
        dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        let at = dir.path();
        let plan = |name, in_rows| MirrorPlan {
            raft_proposals: in_rows,
            ..MirrorPlan::new(name)
        };
        let one = Mirror::prepare(&plan("one", in_rows), &home, &standby, at).await?;
        let two = Mirror::prepare(&plan("two", !in_rows), &home, &standby, at).await?;
        Ok(Self {
            mirrors: [one, two],
            home,
            standby,
            _dir: dir,
        })
    }

    /// Writes a key more at the home, through whatever member takes it; its revision.
    pub(crate) async fn mark(&self) -> Result<i64> {
        eventually(TIMEOUT, "the home takes a write", || async {
            let mut refusal = anyhow::anyhow!("it has no member");
            for member in 0..self.home.size() {
                let client = self.home.connect(member)?;
                let put = client.put(ask::put("mark", "x"));
                match within(CALL, "a put", put).await {
                    Ok(Ok(answer)) => return expect::revision(answer.header.as_ref()),
                    Ok(Err(status)) => refusal = status.into(),
                    Err(late) => refusal = late,
                }
            }
            Err(refusal)
        })
        .await
    }

    /// Waits until the standby is at `revision`; in vain when it does not come nearer for `patience`.
    pub(crate) async fn reaches(&self, revision: i64, patience: Duration) -> Result<()> {
        let mut reached = 0;
        while reached < revision {
            let what = format!("the standby goes on to revision {revision}");
            reached = eventually(patience, &what, || async {
                let at = at(&self.standby).await?;
                anyhow::ensure!(at > reached, "it is at {at}");
                Ok(at)
            })
            .await?;
        }
        Ok(())
    }

    /// The last log lines of all that may have gone wrong.
    pub(crate) fn log_tails(&self) -> String {
        let tails = self.mirrors.iter().map(|mirror| mirror.machine.log_tail());
        tails.collect::<Vec<_>>().join("\n")
    }
}

/// A cluster's revision, from whatever member answers linearizably.
pub(crate) async fn at(cluster: &Cluster) -> Result<i64> {
    let mut refusal = anyhow::anyhow!("it has no member");
    for member in 0..cluster.size() {
        let client = cluster.connect(member)?;
        match within(CALL, "a read", client.range(ask::get("any"))).await {
            Ok(Ok(answer)) => return expect::revision(answer.header.as_ref()),
            Ok(Err(status)) => refusal = status.into(),
            Err(late) => refusal = late,
        }
    }
    Err(refusal)
}

/// What the home has before the standby begins: versions, deletes, odd keys, leases long and short.
async fn history(home: &Client) -> Result<()> {
    for n in 0..200 {
        home.put(ask::put(format!("old/{n:03}"), format!("value {n}")))
            .await?;
    }
    for n in (0..200).step_by(3) {
        home.put(ask::put(format!("old/{n:03}"), "")).await?;
    }
    home.delete(ask::delete_all(&"old/05".into())).await?;
    home.put(ask::put(&b"\0"[..], &b"\xff\0"[..])).await?;
    home.put(ask::put(&b"\xff\xff"[..], "")).await?;
    for ttl in [15, 3_600] {
        let lease = home.lease_grant(ask::lease(ttl)).await?.id;
        let mut put = ask::put(format!("old/lease/{ttl}"), "leased");
        put.lease = lease;
        home.put(put).await?;
    }
    Ok(())
}
