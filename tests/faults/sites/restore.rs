//! `cargo xtask campaign restore`: the installation loses all its machines under load, and is restored from an S3
//! server. Then all its sites are taken back.

use std::{fs, time::Instant};

use anyhow::{Result, ensure};
use meridian_etcd_api::mvccpb::KeyValue;
use meridian_tests::{
    client::Client,
    installation::Network,
    leased::LeasedKeys,
    release, request,
    runner::{Action, End, Fault, Preset, Round, Target, load},
    s3, users,
    wait::poll,
};

use super::{
    Runner,
    clients::Clients,
    deployment::Deployment,
    requests::{self, Size},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign restore`"]
async fn archive_and_key_bring_everything_back() -> Result<()> {
    const NAME: &str = "sites::restore::archive_and_key_bring_everything_back";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let Some(network) = super::isolate(NAME)? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let server =
        s3::Server::start(&release::seaweedfs()?, Network::own_address(), dir.path()).await?;
    let url = format!("s3://archive/all?endpoint=http://{}", server.address);
    let deployment = Deployment::init(network, &["--archive", &url]).await?;
    let start = async |runner: &mut Runner| Restore::start(runner, url).await;
    Runner::new(deployment).run(start).await
}

struct Restore {
    url: String,
    /// The path of a copy of the archive's key.
    key: String,
    expected: Contents,
    /// The load, which runs until the machines are destroyed.
    clients: Option<(Clients, LeasedKeys)>,
}

impl Restore {
    async fn start(runner: &mut Runner, url: String) -> Result<Self> {
        runner.world.grow().await?;
        let world = &runner.world;
        let key = world.dir.path().join("archive.key").display().to_string();
        fs::copy(world.machine(0).dir.join("archive.key"), &key)?;
        let hub = world.settle().await?.hub;
        runner.note(format!("writing {:?}, {}", world.size, load()));
        let root = world.ports[hub].root()?;
        requests::fill(&root, world.size).await?;
        let Size { keys, sessions } = world.size;
        let leased = LeasedKeys::start(std::slice::from_ref(&root), keys / 2, sessions).await?;
        let clients = Clients::start(world, hub, 1, &mut runner.rng).await?;
        let marker = world.write(hub, "local/marker").await?;
        let expected = Contents::read(&root).await?;
        ensure!(expected.keys.len() > keys, "the set-up is incomplete");
        wait_until_archived(world, marker).await?;
        Ok(Self {
            url,
            key,
            expected,
            clients: Some((clients, leased)),
        })
    }
}

impl Preset<Deployment> for Restore {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round>> {
        if runner.summary.rounds > 0 {
            return Ok(None);
        }
        let fault = Fault::new(Action::Kill, Target::Machine, runner.world.alive(|_| true));
        let round = Round::new("destroy all machines", [fault], ());
        Ok(Some(round.ending(End::Never)))
    }

    /// Restores the installation on new machines.
    async fn during_faults(&mut self, runner: &mut Runner, _: &Round) -> Result<()> {
        self.clients = None;
        let started = Instant::now();
        let options = [
            "--restore-from",
            &self.url,
            "--archive",
            &self.url,
            "--archive-key-file",
            &self.key,
        ];
        runner.world.start_over(&options).await?;
        // These connections still have the old CA file and the old certificate.
        runner.world.write(0, "local/probe").await?;
        let time = started.elapsed();
        runner.note(format!("an old client writes after {time:.0?}"));
        runner.world.join_others().await?;
        runner.world.settle().await?;
        runner.note(format!("protected after {:.0?}", started.elapsed()));
        compare(&runner.world, &self.expected).await
    }

    /// Deletes keys by mistake, and takes all sites back to the revision before that.
    async fn finish(self, runner: &mut Runner) -> Result<()> {
        let world = &runner.world;
        let roles = world.settle().await?;
        let root = world.ports[roles.hub].root()?;
        let good = world.write(roles.hub, "local/probe").await?;
        root.delete(request::delete_all(&"data/0/".into())).await?;
        wait_until_archived(world, root.revision().await?).await?;
        runner.note("taking all sites back from a machine of the standby");
        let started = Instant::now();
        let command = [
            "restore",
            "--all-sites",
            "--yes",
            "--to-revision",
            &good.to_string(),
        ];
        let standby = world.region(&roles.successor)[1];
        world.machine(standby).run(&command).await?;
        world.settle().await?;
        runner.note(format!("protected after {:.0?}", started.elapsed()));
        compare(world, &self.expected).await
    }
}

/// What no client changes after the set-up.
struct Contents {
    keys: Vec<KeyValue>,
    users: Vec<String>,
}

impl Contents {
    async fn read(root: &Client) -> Result<Self> {
        let read = async || {
            let mut keys = Vec::new();
            for prefix in ["data/", "leased/events/", "local/marker"] {
                keys.extend(requests::read_pages(root, prefix, 0, 5_000).await?);
            }
            let users = users::describe(root).await?;
            Ok(Self { keys, users })
        };
        poll("the keys and users are listed", read).await
    }
}

async fn wait_until_archived(world: &Deployment, revision: i64) -> Result<()> {
    let is_archived = async || {
        let status = &world.machine(0).status().await?["archive"];
        let mut windows = status["windows"].as_array().into_iter().flatten();
        ensure!(
            windows.any(|window| window["last"].as_i64() >= Some(revision)),
            "{status}"
        );
        Ok(())
    };
    poll("the revision is in the archive", is_archived).await
}

/// Compares the farthest gateway with `expected`, and all etcd members with each other.
async fn compare(world: &Deployment, expected: &Contents) -> Result<()> {
    let gateway = world.ports.len() - 1;
    let found = Contents::read(&world.ports[gateway].root()?).await?;
    ensure!(found.users == expected.users, "{:?}", found.users);
    ensure!(found.keys == expected.keys, "the keys differ");
    requests::compare_members(world, world.write(gateway, "local/probe").await?).await
}
