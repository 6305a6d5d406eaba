//! Two sites archive to a real S3 server, while archivers are killed, the bucket fails or hangs, and failovers
//! lose writes. `cargo xtask campaign archive` runs many rounds with a hostile client, and restores 50 revisions.

use std::{fs, net::Ipv4Addr, path::Path, time::Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::LeaseGrantRequest;
use meridian_testkit::{Release, prerequisite::require, release};
use meridian_tests::{
    campaign::Campaign,
    gateway::run_cli,
    hostile::{self, Protocol, Target},
    installation::{Installation, Plan, REGIONS, SITES},
    plain_http, s3, users,
    wait::poll,
    wan::{Conditions, Gate, TcpWan},
};

use super::{KEY, Restored, archived, leases, status, write};
use crate::{contents, permit};

// The commands block their thread, and reach the bucket through a proxy in this process.
#[tokio::test(flavor = "multi_thread")]
async fn random_revisions_equal_the_home_after_faults() -> Result<()> {
    let Some(program) = require("SeaweedFS", release::seaweedfs())? else {
        return Ok(());
    };
    let _permit = permit().await;
    let dir = tempfile::tempdir()?;
    // The short run shares its machine, so it has users but no logins.
    let start = async {
        if Campaign::from_env().is_timed() {
            return Installation::start(&Plan::two_sites()?.with_users()).await;
        }
        let sites = Installation::start(&Plan::two_sites()?).await?;
        let home = sites.site("us").connect()?;
        for user in ["root", "node"] {
            users::add(&home, user, "root").await?;
        }
        Ok(sites)
    };
    let (server, mut sites) = tokio::try_join!(
        s3::Server::start(&program, Ipv4Addr::LOCALHOST, dir.path()),
        start
    )?;
    let key = dir.path().join("key");
    let bucket = TcpWan::start(server.address).await?;
    fs::write(&key, KEY)?;
    let result = run(&mut sites, &bucket, &key).await;
    sites.explain(result)
}

/// The lease that is granted after a round, and never gets a key.
fn keyless(round: usize) -> (i64, i64) {
    (100_000 + round as i64, 100_000)
}

/// How many snapshots a region's etcd has sent.
async fn snapshots(sites: &Installation, region: usize) -> Result<String> {
    let page = plain_http::get(sites.clusters[region].address(0), "/metrics")
        .await?
        .body;
    let mut lines = str::from_utf8(&page)?.lines();
    let line =
        lines.find(|line| line.starts_with("grpc_server_started_total{grpc_method=\"Snapshot\""));
    Ok(line.context("etcd counts no snapshots")?.to_owned())
}

async fn run(sites: &mut Installation, bucket: &TcpWan, key: &Path) -> Result<()> {
    let campaign = Campaign::from_env();
    let started = Instant::now();
    let restores = if campaign.is_timed() { 50 } else { 2 };
    let mut random = fastrand::Rng::with_seed(campaign.seed);
    let url = format!("s3://archive/sites?endpoint={}", bucket.endpoint());
    let mut plaintext = Vec::new();
    for site in 0..SITES.len() {
        let hub = &mut sites.hubs[site];
        hub.restart_with(&format!("[archive]\nurl = {url:?}\nkey_file = {key:?}"))
            .await?;
        plaintext.push(
            sites
                .plaintext(sites.gateways[site].client_address())
                .await?,
        );
    }
    let mut home = sites.settle().await?.home;
    let mut id = 1_000;
    let first = archived(sites.hubs[home].admin(), 1).await?.windows[0].first;
    let dry_run = || {
        let key = format!("--key-file={}", key.display());
        run_cli(
            &["restore", "--dry-run", "--from", &url, &key],
            &s3::CREDENTIALS,
        )
        .map(|(_, output)| output)
    };
    let target = |home: usize| Target {
        etcd: plaintext[home],
        logs_in: true,
        consul: None,
        dns: None,
        zookeeper: None,
        nacos: None,
        join: None,
    };
    let mut attacks = hostile::attacks();
    // Floods of large writes would fill etcd.
    attacks.retain(|it| {
        campaign.is_timed()
            && it.protocol == Protocol::Etcd
            && !["large-writes", "watches"].contains(&it.name)
    });
    if campaign.is_timed() {
        // The attacks' lease, with its id as its TTL like the others.
        let lease = LeaseGrantRequest {
            id: 0x4057,
            ttl: 0x4057,
        };
        sites.gateways[home].connect()?.lease_grant(lease).await?;
        target(home).fill(Protocol::Etcd, 500).await?;
    }
    // The home compacts its history, so each revision to restore is noted with its round and its keys.
    let mut samples = Vec::new();
    let mut sampled = first - 1;
    let mut choices = random.fork();
    let mut write = async |sites: &Installation, home: usize| {
        id += 1;
        sites.gateways[home].write("ready", "x").await?;
        write(&sites.gateways[home].connect()?, id, &mut random).await
    };
    for round in
        (0..).take_while(|round| *round == 0 || (campaign.is_timed() && !campaign.is_over(started)))
    {
        // Half of the attacks write.
        let is_wanted = |name| ["small-writes", "locks"].contains(&name) == (round % 2 == 0);
        let wanted: Vec<_> = attacks
            .iter()
            .filter(|attack| is_wanted(attack.name))
            .collect();
        let attacker = choices.choice(wanted).cloned().map(|mut attack| {
            println!(
                "round {round}: the home is {}, attacked with {}",
                REGIONS[home], attack.name
            );
            (attack.connections, attack.in_flight) =
                (attack.connections.div_ceil(8), attack.in_flight.div_ceil(4));
            attack.start(target(home))
        });
        let attacker = attacker.transpose()?;
        // Another hub takes over from a killed or a frozen one, unless that one is the home's.
        let writer = status(sites.hubs[home].admin()).await?.writer;
        let writer = REGIONS
            .iter()
            .position(|region| writer.starts_with(region))
            .context("no writer")?;
        write(sites, home).await?;
        match round % 2 {
            0 => sites.hubs[writer].process.kill(),
            _ => sites.hubs[writer].process.freeze()?,
        }
        if writer == home {
            sites.repair()?;
        }
        archived(sites.hubs[home].admin(), write(sites, home).await?).await?;
        sites.repair()?;

        // In the later rounds the outage outlasts the timeout of a request.
        for gate in [Gate::Blackhole, Gate::Cut] {
            bucket.set(Conditions {
                gate,
                ..Conditions::default()
            });
            write(sites, home).await?;
            poll("the lag is reported", || async {
                let status = status(sites.hubs[home].admin()).await?;
                ensure!(
                    status.lag_seconds > 0.0 && (round % 2 == 0 || status.problems.len() > 1),
                    "{status:?}"
                );
                Ok(())
            })
            .await?;
        }
        let client = sites.hubs[home].site_etcd()?;
        client.compact_at(sampled.max(1)).await?;
        drop(attacker);
        bucket.set(Conditions::default());
        let next = sites.settle().await?.in_sync;

        // The archive gets revisions that no standby has.
        sites.hubs[next].process.kill();
        let lost = write(sites, home).await?;
        archived(sites.hubs[home].admin(), lost).await?;
        let lost_keys = contents(&sites.hubs[home].site_etcd()?, lost).await?;
        sites.hubs[home].process.kill();
        sites.hubs[next].start()?;
        let failover = [
            "move",
            "failover",
            "--to",
            REGIONS[next],
            "--accept-loss",
            "any",
        ];
        poll("the failover succeeds", || sites.hubs[next].run(&failover)).await?;
        sites.repair()?;
        home = sites.settle().await?.home;
        write(sites, home).await?;
        let last = write(sites, home).await?.max(lost + 1);
        let status = archived(sites.hubs[home].admin(), last).await?;
        ensure!(
            status.windows.len() == 1 && status.windows[0].first == first,
            "{status:?}"
        );

        let client = sites.hubs[home].site_etcd()?;
        let to = format!("--to-revision={lost}");
        ensure!(
            contents(&client, lost).await? != lost_keys,
            "the failover has lost nothing"
        );
        Restored::start(Release::newest()?, (&url, key), &[&to])
            .await?
            .equals(&client, lost)
            .await?;
        let output = dry_run()?;
        let branch = output
            .split_once("--branch ")
            .and_then(|(_, rest)| rest.split_once(')'));
        let branch = format!("--branch={}", branch.with_context(|| output.clone())?.0);
        let restored = Restored::start(Release::newest()?, (&url, key), &[&to, &branch]).await?;
        ensure!(
            contents(&restored.client, 0).await? == lost_keys,
            "the lost revision differs"
        );

        // Each round has the same share of the samples.
        let last = client.revision().await?;
        for index in 0..restores {
            if choices.usize(..=round) == 0 {
                let revision = choices.i64(sampled + 1..=last);
                let sample = (round, revision, contents(&client, revision).await?);
                samples.splice(index..samples.len().min(index + 1), [sample]);
            }
        }

        // The archiver has the users from its hub.
        let gateway = sites.gateways[home].connect()?;
        let before = snapshots(sites, home).await?;
        let (id, ttl) = keyless(round);
        gateway.lease_grant(LeaseGrantRequest { id, ttl }).await?;
        users::add(&gateway, &format!("user-{round}"), "root").await?;
        poll("the user and the lease are archived", || async {
            let expected = format!(
                "{} leases and {} users",
                leases(&gateway).await?.len(),
                // Without a login, the hubs have their own user.
                round + 3 + usize::from(!campaign.is_timed())
            );
            let output = dry_run()?;
            ensure!(output.contains(&expected), "{expected}: {output}");
            Ok(())
        })
        .await?;
        ensure!(
            snapshots(sites, home).await? == before,
            "a change of users has caused a snapshot"
        );
        sampled = client.revision().await?;
    }
    let client = sites.hubs[home].site_etcd()?;
    let gateway = sites.gateways[home].connect()?;
    for (round, revision, keys) in &samples {
        let to = format!("--to-revision={revision}");
        let restored = Restored::start(Release::newest()?, (&url, key), &[&to]).await?;
        restored.has(&client, *revision, keys).await?;
        let users = users::describe(&restored.client).await?.concat();
        let leases = restored.leases().await?;
        // What followed the revision's own round may count from an earlier poll.
        for other in (0..round + 2).filter(|other| other != round) {
            let found = [
                users.contains(&format!("user-{other}:")),
                leases.contains(&keyless(other)),
            ];
            ensure!(
                found == [other < *round; 2],
                "revision {revision}, round {other}: {found:?}"
            );
        }
    }
    // The last change of users was to grant a role.
    poll(
        "the newest revision has the home's users and leases",
        || async {
            let restored = Restored::start(Release::newest()?, (&url, key), &[]).await?;
            ensure!(users::describe(&restored.client).await? == users::describe(&client).await?);
            ensure!(restored.leases().await? == leases(&gateway).await?);
            ensure!(
                !campaign.is_timed()
                    || users::accepts(&restored.client, "user-0", users::PASSWORD).await?
            );
            Ok(())
        },
    )
    .await?;
    let revisions: Vec<_> = samples.iter().map(|sample| sample.1).collect();
    println!("restored {restores} of the revisions {first} to {sampled}: {revisions:?}");
    Ok(())
}
