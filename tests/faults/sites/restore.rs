//! `cargo xtask campaign restore`: the installation of the fault campaign loses all its machines under load, and is restored
//! from an S3 server. Then all its sites are taken back.

use std::{fs, time::Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::mvccpb::KeyValue;
use meridian_tests::{
    client::Client, installation::Network, leased::LeasedKeys, release, request, s3, users,
    wait::poll,
};

use super::{
    ROUND_TRIP,
    clients::Clients,
    load, log,
    requests::{self, Size},
    world::World,
};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign restore`"]
async fn archive_and_key_bring_everything_back() -> Result<()> {
    const NAME: &str = "sites::restore::archive_and_key_bring_everything_back";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    Network::check_support().context("install iproute2, and run as root")?;
    let Some(network) = Network::isolate_test(NAME, ROUND_TRIP, 1)? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let server =
        s3::Server::start(&release::seaweedfs()?, Network::own_address(), dir.path()).await?;
    let url = format!("s3://archive/all?endpoint=http://{}", server.address);
    let mut world = World::init(network, Size::from_env(), &["--archive", &url]).await?;
    let result = run(&mut world, &url).await;
    world.installation.explain(result)
}

async fn run(world: &mut World, url: &str) -> Result<()> {
    let key = world.dir.path().join("archive.key").display().to_string();
    world.grow().await?;
    fs::copy(world.machine(0).dir.join("archive.key"), &key)?;
    let hub = world.settle().await?.hub;
    log(&format!("writing {:?}, {}", world.size, load()));
    let root = world.ports[hub].root()?;
    requests::fill(&root, world.size).await?;
    let Size { keys, sessions } = world.size;
    let leased = LeasedKeys::start(std::slice::from_ref(&root), keys / 2, sessions).await?;
    let clients = Clients::start(world, hub, 1, &mut fastrand::Rng::with_seed(1)).await?;
    let marker = world.write(hub, "local/marker").await?;
    let expected = Contents::read(&root).await?;
    ensure!(expected.keys.len() > keys, "the set-up is incomplete");
    wait_until_archived(world, marker).await?;

    log(&format!("destroying all machines, {}", load()));
    world.installation.kill_all().await?;
    drop((clients, leased));
    let started = Instant::now();
    let options = [
        "--restore-from",
        url,
        "--archive",
        url,
        "--archive-key-file",
        &key,
    ];
    world.start_over(&options).await?;
    // These connections still have the old CA file and the old certificate.
    world.write(0, "local/probe").await?;
    log(&format!(
        "an old client writes after {:.0?}",
        started.elapsed()
    ));
    world.join_others().await?;
    let roles = world.settle().await?;
    log(&format!("protected after {:.0?}", started.elapsed()));
    compare(world, &expected).await?;

    let root = world.ports[roles.hub].root()?;
    let good = world.write(roles.hub, "local/probe").await?;
    root.delete(request::delete_all(&"data/0/".into())).await?;
    wait_until_archived(world, root.revision().await?).await?;
    log("taking all sites back from a machine of the standby");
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
    log(&format!("protected after {:.0?}", started.elapsed()));
    compare(world, &expected).await
}

async fn wait_until_archived(world: &World, revision: i64) -> Result<()> {
    let is_archived = async || {
        let status = &world.machine(0).status().await?["archive"];
        let mut windows = status["windows"].as_array().into_iter().flatten();
        ensure!(
            windows.any(|it| it["last"].as_i64() >= Some(revision)),
            "{status}"
        );
        Ok(())
    };
    poll("the revision is in the archive", is_archived).await
}

/// Compares the farthest gateway with `expected`, and all etcd members with each other.
async fn compare(world: &World, expected: &Contents) -> Result<()> {
    let gateway = world.ports.len() - 1;
    let found = Contents::read(&world.ports[gateway].root()?).await?;
    ensure!(found.users == expected.users, "{:?}", found.users);
    ensure!(found.keys == expected.keys, "the keys differ");
    requests::compare_members(world, world.write(gateway, "local/probe").await?).await
}
