//! kazoo's recipes in two regions, while gateways fail and the home moves.
//!
//! `recipes.py` runs the clients and checks the results. It requests each fault with a line on its
//! standard output, and receives an empty line when the fault has been injected.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_testkit::wait::{TIMEOUT, eventually, within};
use meridian_tests::{
    campaign::Campaign,
    installation::{Installation, Plan},
    wan::Conditions,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recipes_never_have_two_holders_or_a_forgotten_waiter() -> Result<()> {
    if !crate::fixture::has_zookeeper()? {
        return Ok(());
    }
    let conditions = Conditions::half_of(Duration::from_millis(80));
    let plan = Plan::two_sites()?.without_gateways().with_wan(conditions);
    let mut sites = Installation::start(&plan).await?;
    let mut python = Command::new("/usr/bin/python3");
    python.args([
        "zookeeper/recipes.py",
        &Campaign::from_env().seed.to_string(),
    ]);
    for region in ["us", "us", "eu", "eu"] {
        let address = crate::moves::add_gateway(&mut sites, region, "8s").await?;
        python.arg(address.to_string());
    }

    let mut script = python
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut replies = script.stdin.take().context("no stdin")?;
    let mut requests = BufReader::new(script.stdout.take().context("no stdout")?).lines();
    while let Some(request) = within(3 * TIMEOUT, "the next fault", requests.next_line()).await?? {
        println!("{request}");
        inject(&mut sites, &request)
            .await
            .with_context(|| sites.log_tails())?;
        replies.write_all(b"\n").await?;
    }
    ensure!(
        script.wait().await?.success(),
        "recipes.py failed\n{}",
        sites.log_tails()
    );
    Ok(())
}

async fn inject(sites: &mut Installation, request: &str) -> Result<()> {
    let (fault, target) = request.split_once(' ').context("no target")?;
    let gateway = target.parse::<usize>();
    match fault {
        "kill" => sites.gateways[gateway?].process.kill(),
        "freeze" => sites.gateways[gateway?].process.freeze()?,
        "thaw" => sites.gateways[gateway?].process.thaw()?,
        "start" => {
            let process = &mut sites.gateways[gateway?].process;
            process.launch()?;
            process.ready().await?;
        }
        "switchover" => {
            let home = sites.site(if target == "us" { "eu" } else { "us" });
            // A busy machine can make a switchover roll back.
            eventually(TIMEOUT, "the home moves", || async {
                if sites.site(target).site_status().await?["stage"] != "leading" {
                    home.run_move(&["switchover", "--to", target, "--allow-direct-writes"])
                        .await?
                        .expect_success()?;
                }
                anyhow::Ok(())
            })
            .await?;
            sites.wait_settled(target).await?;
        }
        "isolate" => {
            sites
                .wait_for_revision(&sites.sites(), sites.revision(target).await?)
                .await?;
            for other in sites.machines().iter().filter(|one| one.region != target) {
                sites.site(target).wan().cut(other.wan(), true);
            }
        }
        "kill-hub" => sites.site_mut(target).process.kill(),
        "failover" => {
            sites
                .site(target)
                .run_move(&["failover", "--to", target, "--accept-loss", "any"])
                .await?
                .expect_success()?;
        }
        _ => bail!("unknown fault {fault}"),
    }
    Ok(())
}
