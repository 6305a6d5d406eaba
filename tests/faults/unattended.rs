//! `cargo xtask unattended`: an installation from `init` and `join` survives one loss of the home after another, and
//! protects itself again after each. Only the set-up runs commands.
//!
//! `MERIDIAN_LOSSES` sets the number of losses. The first is a partition, because only that leaves a diverged site.
//! The second is a kill.

use std::{
    collections::BTreeMap,
    env,
    net::SocketAddr,
    path::Path,
    process::Command,
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_testkit::Identity;
use meridian_tests::{
    campaign::{Campaign, env_number},
    client::Client,
    deployment::{Network, network, poll},
    gateway::binary,
    plain_http::admin_json,
    prerequisite::require,
    process::{Process, stdout_of},
    release::Release,
    request,
    sites::REGIONS,
};
use serde_json::Value;
use tokio::time::{sleep, timeout};

const SITES: [usize; 2] = [0, 1];
const WITNESS: usize = 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// A loss lasts up to this much longer than the failover.
const HOLD_MS_MAX: u64 = 2_000;

/// The key of each acknowledged write, and the site that acknowledged it, by revision.
type Acknowledged = Mutex<BTreeMap<i64, (String, usize)>>;

#[tokio::test]
async fn installation_protects_itself_after_each_loss_of_the_home() -> Result<()> {
    const NAME: &str = "unattended::installation_protects_itself_after_each_loss_of_the_home";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let seed = Campaign::from_env().seed;
    if require("network namespaces", Network::check_support())?.is_none() {
        return Ok(());
    }
    let Some(network) = Network::isolate_test(NAME, Duration::from_millis(40), seed)? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let result = run(dir.path(), &network, seed).await;
    if result.is_err() {
        println!(
            "seed {seed} failed; the logs are in {}",
            dir.keep().display()
        );
    }
    result
}

async fn run(dir: &Path, network: &Network, seed: u64) -> Result<()> {
    let json = |region, args: &[&str]| {
        anyhow::Ok(serde_json::from_str::<Value>(&stdout_of(
            command(dir, region, args)?.arg("--json"),
        )?)?)
    };
    let start = |region: usize| {
        Process::spawn(
            REGIONS[region],
            &mut command(dir, region, &["run"])?,
            &dir.join(format!("{}.log", REGIONS[region])),
        )
    };
    let address = |region| network::address(region).to_string();
    json(
        0,
        &[
            "init",
            "--region",
            REGIONS[0],
            "--name",
            "a",
            "--address",
            &address(0),
        ],
    )?;
    let mut nodes = vec![start(0)?];
    let tokens = json(
        0,
        &["token", "--site", REGIONS[1], "--witness", REGIONS[WITNESS]],
    )?;
    for region in [1, WITNESS] {
        let token = tokens["tokens"][region - 1]["token"]
            .as_str()
            .context("no token")?;
        json(
            region,
            &["join", token, "--name", "a", "--address", &address(region)],
        )?;
        nodes.push(start(region)?);
    }
    json(0, &["credentials", "client"])?;
    let connect = |region, port, [cert, key]: [&str; 2]| {
        let identity = Identity {
            cert: dir.join(cert),
            key: dir.join(key),
        };
        Client::connect_tls(
            &format!("https://{}:{port}", address(region)),
            &dir.join("client/ca.crt"),
            Some(&identity),
        )
    };
    let client = |site| connect(site, 2379, ["client/client.crt", "client/client.key"]);
    let gateways = [client(0)?, client(1)?];
    let hub_files = [
        format!("{}/node.crt", REGIONS[0]),
        format!("{}/node.key", REGIONS[0]),
    ];
    let is_protected = async |home: usize| {
        for site in SITES {
            let verdict = &admin_json(
                SocketAddr::new(network::address(site), 19379),
                "/overview.json",
            )
            .await?["verdict"];
            let is_safe = verdict["answer"] == "automatic"
                && verdict["lossless"] == true
                && verdict["transient"] == false;
            ensure!(
                is_safe && verdict["successor"] == REGIONS[1 - home],
                "{}: {verdict}",
                REGIONS[site]
            );
        }
        for member in 0..REGIONS.len() {
            timeout(
                WRITE_TIMEOUT,
                connect(member, 7383, [&hub_files[0], &hub_files[1]])?.revision(),
            )
            .await??;
        }
        anyhow::Ok(())
    };
    poll("the new installation is protected", || is_protected(0)).await?;

    let (acknowledged, mut rng, mut times) = (
        Acknowledged::default(),
        fastrand::Rng::with_seed(seed),
        Vec::new(),
    );
    let losses = async {
        for loss in 0..env_number("MERIDIAN_LOSSES").unwrap_or(1_usize) {
            let (home, standby, is_cut) =
                (loss % 2, 1 - loss % 2, loss == 0 || loss > 1 && rng.bool());
            for site in SITES {
                wait_for_write(&acknowledged, site).await?;
            }
            sleep(Duration::from_millis(rng.u64(..HOLD_MS_MAX / 4))).await;
            let lost = Instant::now();
            if is_cut {
                for other in [standby, WITNESS] {
                    network.set_loss(home, other, 100);
                    network.set_loss(other, home, 100);
                }
            } else {
                nodes[home].kill();
            }
            let write = async || {
                anyhow::Ok(timeout(WRITE_TIMEOUT, gateways[standby].write("probe", "")).await??)
            };
            poll("the standby takes over", write).await?;
            let failover = lost.elapsed();
            sleep(Duration::from_millis(rng.u64(..HOLD_MS_MAX))).await;
            network.heal();
            if !is_cut {
                nodes[home] = start(home)?;
            }
            let returned = Instant::now();
            poll("the installation is protected again", || {
                is_protected(standby)
            })
            .await?;
            let protection = returned.elapsed();
            let writes = check(&gateways, &acknowledged).await?;
            let kind = if is_cut { "partition" } else { "kill" };
            println!(
                "loss {}, {kind} of {}: writes resumed after {failover:.1?}, full protection {protection:.1?} after its return, {writes} writes intact",
                loss + 1,
                REGIONS[home]
            );
            times.push(protection);
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = losses => result?,
        result = write(&gateways[0], 0, &acknowledged) => result?,
        result = write(&gateways[1], 1, &acknowledged) => result?,
    }
    times.sort();
    let worst = times.last().context("MERIDIAN_LOSSES is 0")?;
    println!(
        "{} losses; time to full protection: median {:.1?}, worst {worst:.1?}",
        times.len(),
        times[times.len() / 2]
    );
    Ok(())
}

/// Returns a `meridian` command for the machine in `region`.
fn command(dir: &Path, region: usize, args: &[&str]) -> Result<Command> {
    let etcd = Release::newest()?.etcd.with_file_name("");
    let path = env::join_paths(
        [etcd]
            .into_iter()
            .chain(env::split_paths(&env::var_os("PATH").unwrap_or_default())),
    )?;
    let mut command = network::in_namespace(
        region,
        Command::new(binary())
            .args(args)
            .args(["--dir", REGIONS[region]]),
    );
    command.env("PATH", path).current_dir(dir);
    Ok(command)
}

/// Writes new keys. Fails if a write's revision is not above all that were acknowledged before it began.
async fn write(gateway: &Client, site: usize, acknowledged: &Acknowledged) -> Result<()> {
    for count in 0_u64.. {
        let (key, before) = (format!("key/{site}/{count}"), newest(acknowledged));
        if let Ok(Ok(revision)) = timeout(WRITE_TIMEOUT, gateway.write(key.clone(), "")).await {
            ensure!(
                revision > before,
                "{key} got revision {revision} after revision {before} was acknowledged"
            );
            let other = acknowledged
                .lock()
                .expect("no panic")
                .insert(revision, (key, site));
            ensure!(
                other.is_none(),
                "revision {revision} was acknowledged twice"
            );
        }
        sleep(WRITE_INTERVAL).await;
    }
    Ok(())
}

fn newest(acknowledged: &Acknowledged) -> i64 {
    acknowledged
        .lock()
        .expect("no panic")
        .last_key_value()
        .map_or(0, |(revision, _)| *revision)
}

async fn wait_for_write(acknowledged: &Acknowledged, site: usize) -> Result<()> {
    let before = newest(acknowledged);
    poll("a client writes", || async {
        let all = acknowledged.lock().expect("no panic");
        ensure!(
            all.range(before + 1..).any(|(_, (_, at))| *at == site),
            "not in {}",
            REGIONS[site]
        );
        Ok(())
    })
    .await
}

/// Checks that both sites serve every acknowledged write at its revision, and returns their number.
async fn check(gateways: &[Client], acknowledged: &Acknowledged) -> Result<usize> {
    let expected = acknowledged.lock().expect("no panic").clone();
    for gateway in gateways {
        let read = async || anyhow::Ok(gateway.range(request::list(&Bytes::from("key/"))).await?);
        let stored = poll("a gateway serves reads", read).await?.kvs;
        let stored = BTreeMap::from_iter(
            stored
                .into_iter()
                .map(|stored| (stored.mod_revision, stored.key)),
        );
        for (revision, (key, _)) in &expected {
            ensure!(
                stored
                    .get(revision)
                    .is_some_and(|stored| stored == key.as_bytes()),
                "the acknowledged write of {key} at revision {revision} is lost"
            );
        }
    }
    Ok(expected.len())
}
