//! `cargo xtask campaign recipes`: kazoo's recipes in two regions, while gateways fail and the home moves.
//!
//! `recipes.py` runs the clients and checks the results. Its faults depend on which client holds a lock, so it requests
//! each of them with a line on its standard output, and receives an empty line when the request has been served.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_testkit::wait::{TIMEOUT, eventually, within};
use meridian_tests::{
    installation::{Installation, Machine, Plan},
    runner::{Action::*, Direction::Both, Fault, Preset, Round, Runner, Target, World},
    wan::Conditions,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recipes_never_have_two_holders_or_a_forgotten_waiter() -> Result<()> {
    if !crate::fixture::has_zookeeper()? {
        return Ok(());
    }
    let conditions = Conditions::half_of(Duration::from_millis(80));
    let plan = Plan::two_sites()?.without_gateways().with_wan(conditions);
    let world = World::new(Installation::start(&plan).await?)?;
    Runner::new(world).run(Recipes::start).await
}

struct Recipes {
    script: Child,
    requests: Lines<BufReader<ChildStdout>>,
    replies: ChildStdin,
    /// The name of the round that the script has announced, and that has not begun.
    announced: Option<String>,
}

impl Preset for Recipes {
    type Plan = ();

    async fn next_round(&mut self, _: &mut Runner) -> Result<Option<Round>> {
        Ok(self.announced.take().map(|name| Round::new(name, [], ())))
    }

    async fn during_faults(&mut self, runner: &mut Runner, _: &Round) -> Result<()> {
        self.replies.write_all(b"\n").await?;
        self.serve_requests(runner).await
    }
}

impl Recipes {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let mut python = Command::new("/usr/bin/python3");
        python.args(["zookeeper/recipes.py", &runner.campaign.seed.to_string()]);
        for region in ["us", "us", "eu", "eu"] {
            let sites = &mut runner.world.installation;
            let address = crate::moves::add_gateway(sites, region, "8s").await?;
            python.arg(address.to_string());
        }
        let mut script = python
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut recipes = Self {
            requests: BufReader::new(script.stdout.take().context("no stdout")?).lines(),
            replies: script.stdin.take().context("no stdin")?,
            script,
            announced: None,
        };
        recipes.serve_requests(runner).await?;
        Ok(recipes)
    }

    /// Serves the script until it announces a round, or ends.
    async fn serve_requests(&mut self, runner: &mut Runner) -> Result<()> {
        while let Some(line) = within(3 * TIMEOUT, "a request", self.requests.next_line()).await?? {
            let (request, subject) = line.split_once(' ').context("no subject")?;
            if request == "round" {
                self.announced = Some(subject.to_owned());
                return Ok(());
            }
            serve(runner, request, subject).await?;
            self.replies.write_all(b"\n").await?;
        }
        ensure!(self.script.wait().await?.success(), "recipes.py failed");
        Ok(())
    }
}

/// `subject` is the index of a gateway, or a region that stands for its hub.
async fn serve(runner: &mut Runner, request: &str, subject: &str) -> Result<()> {
    let sites = &runner.world.installation;
    let machine = match subject.parse::<usize>() {
        Ok(gateway) => &sites.gateways[gateway],
        Err(_) => sites.site(subject),
    };
    let number = machine.number;
    let node = |action| Fault::new(action, Target::Node, [number]);
    match request {
        "kill" => runner.inject(&node(Kill)).await,
        "freeze" => runner.inject(&node(Freeze)).await,
        "thaw" => runner.undo(&node(Freeze)).await,
        "start" => {
            runner.undo(&node(Kill)).await?;
            runner.world.wait_for_restart(&node(Kill)).await
        }
        "isolate" => {
            let revision = sites.revision(subject).await?;
            sites.wait_for_revision(&sites.sites(), revision).await?;
            let others = runner.world.alive(|other| other.region != subject);
            let fault = Fault::new(Blackhole(Both), Target::Links, [number]).towards(others);
            runner.inject(&fault).await
        }
        "switchover" => switch_over(sites, machine).await,
        "failover" => {
            let command = ["move", "failover", "--to", subject, "--accept-loss", "any"];
            machine.run(&command).await.map(drop)
        }
        _ => bail!("unknown request {request}"),
    }
}

async fn switch_over(sites: &Installation, to: &Machine) -> Result<()> {
    let region = &to.region;
    let home = sites.site(if region == "us" { "eu" } else { "us" });
    let command = [
        "move",
        "switchover",
        "--to",
        region,
        "--allow-direct-writes",
    ];
    // A busy machine can make a switchover roll back.
    eventually(TIMEOUT, "the home moves", || async {
        if to.site_status().await?["stage"] != "leading" {
            home.run(&command).await?;
        }
        anyhow::Ok(())
    })
    .await?;
    sites.wait_settled(region).await
}
