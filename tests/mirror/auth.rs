//! Mirroring a home that has authentication enabled.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::etcd_release,
    cluster::{Cluster, EtcdConfig},
    mirror::{Mirror, MirrorPlan},
    request, standby,
    users::{PASSWORD, enable},
    wait::eventually,
};

use crate::STALL_TIMEOUT;

/// Starts a mirror that logs in to the home as this user.
async fn mirror(
    (home, standby): (&Cluster, &Cluster),
    (name, at_home): (&str, Option<(String, PathBuf)>),
    dir: &std::path::Path,
) -> Result<Mirror> {
    let plan = MirrorPlan {
        home_login: at_home,
        ..MirrorPlan::new(name)
    };
    let mut mirror = Mirror::prepare(&plan, home, standby, dir).await?;
    mirror.process.launch()?;
    Ok(mirror)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_home_requires_the_mirrors_user() -> Result<()> {
    let home = Cluster::start(&EtcdConfig::new(etcd_release()?, 1)).await?;
    home.connect(0)?.put(request::put("before", "x")).await?;
    let standby = standby::start_from_snapshot(&home, &EtcdConfig::new(etcd_release()?, 1)).await?;
    let root = enable(&home).await?;
    let dir = tempfile::tempdir().context("create a directory")?;
    let anonymous = mirror((&home, &standby), ("anonymous", None), dir.path()).await?;
    eventually(STALL_TIMEOUT, "an anonymous mirror is refused", || async {
        let status = anonymous.status().await?;
        let reason = status["reason"].as_str().context("a reason")?;
        ensure!(
            status["state"] != "following" && reason.contains("user name is empty"),
            "{status}"
        );
        Ok(())
    })
    .await?;
    drop(anonymous);
    let password = dir.path().join("password");
    fs::write(&password, format!("{PASSWORD}\n"))?;
    let user = Some(("root".to_owned(), password));
    let one = mirror((&home, &standby), ("one", user), dir.path()).await?;
    one.wait_for_state("following", STALL_TIMEOUT).await?;
    let lease = root.lease_grant(request::lease(600)).await?.id;
    let mut put = request::put("after", "x");
    put.lease = lease;
    let expected = root.put(put).await?.header.context("a header")?.revision;
    eventually(STALL_TIMEOUT, "the standby has it", || async {
        let at = standby.revision().await?;
        ensure!(at == expected, "it is at {at}, not {expected}");
        Ok(())
    })
    .await?;
    let found = standby.connect(0)?.range(request::get("after")).await?;
    ensure!(
        found.kvs.len() == 1 && found.kvs[0].lease == lease,
        "{found:?}"
    );
    let status = one.wait_for_state("following", STALL_TIMEOUT).await?;
    ensure!(status["home_revision"] == expected, "{status}");
    Ok(())
}
