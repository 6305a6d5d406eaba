//! kazoo's recipes in two regions, while gateways fail and the home moves.
//!
//! `recipes.py` runs the clients and checks the results. It requests each fault with a line on its
//! standard output, and receives an empty line when the fault has been injected.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_testkit::{
    ports,
    wait::{TIMEOUT, eventually, within},
};
use meridian_tests::{
    campaign::Campaign,
    link::{Node, NodePlan},
    sites::{REGIONS, Sites, SitesPlan, cluster_revision},
    wan::{Conditions, Gate},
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
    let move_lines = "max_pause = \"15s\"".to_owned();
    let mut sites = Sites::start(&SitesPlan {
        conditions,
        move_lines,
        ..SitesPlan::new(1)
    })
    .await?;
    sites.nodes.clear();
    let mut python = Command::new("/usr/bin/python3");
    python.args([
        "zookeeper/recipes.py",
        &Campaign::from_env().seed.to_string(),
    ]);
    for (region, name) in [
        ("us", "zk-0"),
        ("us", "zk-1"),
        ("eu", "zk-2"),
        ("eu", "zk-3"),
    ] {
        let [address] = ports::free()?;
        let hubs = sites.sites.iter().map(|site| {
            if site.region == region {
                site.listen
            } else {
                site.wan.address()
            }
        });
        let replica =
            format!("[gateway.zookeeper]\nlisten = \"{address}\"\nmax_session_timeout = \"8s\"");
        let plan = NodePlan {
            replica,
            ..NodePlan::new(region, name)
        };
        let node = Node::launch(&plan, &Vec::from_iter(hubs), &sites.authority, sites.dir())?;
        sites.nodes.push(node);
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

async fn inject(sites: &mut Sites, request: &str) -> Result<()> {
    let (fault, target) = request.split_once(' ').context("no target")?;
    let gateway = target.parse::<usize>();
    match fault {
        "kill" => sites.nodes[gateway?].process.kill(),
        "freeze" => sites.nodes[gateway?].process.freeze()?,
        "thaw" => sites.nodes[gateway?].process.thaw()?,
        "start" => {
            let process = &mut sites.nodes[gateway?].process;
            process.launch()?;
            process.ready().await?;
        }
        "switchover" => {
            let home = sites.site(if target == "us" { "eu" } else { "us" });
            // A busy machine can make a switchover roll back.
            eventually(TIMEOUT, "the home moves", || async {
                if sites.site(target).status().await?["stage"] != "leading" {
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
                .wait_for_revision(
                    &REGIONS,
                    cluster_revision(&sites.site(target).cluster).await?,
                )
                .await?;
            sites.site(target).gate(Gate::Blackhole);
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
