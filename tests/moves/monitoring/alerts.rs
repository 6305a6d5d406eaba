//! Causes the fault behind each alert in `deploy/prometheus/alerts.yml`. `cargo xtask suite alerts` runs these tests.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use meridian_revlog::topology;
use meridian_tests::{
    installation::{Group, Installation, Plan, SITES},
    pki::{Authority, Identity},
    slowdown::Slowdown,
    wait::poll,
    wan::{Conditions, Gate, Port},
};
use tokio::net::TcpStream;

use super::{clients::Frontends, prometheus::Prometheus};

async fn monitor(sites: &Installation) -> Result<Prometheus> {
    let hubs = sites.hubs.iter().map(|site| site.process.admin);
    Prometheus::start(
        hubs.chain(sites.gateways.iter().map(|node| node.process.admin))
            .collect(),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn faults_of_the_archive_fire_their_alerts() -> Result<()> {
    let _permits = crate::all_permits().await;
    let mut archived = crate::archive::Archived::start("7days").await?;
    // The check of the series needs a node that is not restarted.
    let other = crate::archive::Archived::start("7days").await?;
    let prometheus = Prometheus::start(vec![archived.gateway.admin, other.gateway.admin]).await?;
    let log = archived.path("archive/log");
    let away = archived.path("away");
    fs::rename(&log, &away)?;
    fs::write(&log, "not a directory")?;
    archived.client.write("k", "1").await?;
    prometheus.expect(&["ArchiveBehind"]).await?;
    fs::remove_file(&log)?;
    fs::rename(&away, &log)?;
    archived.cause_gap().await?;
    prometheus.expect(&["ArchiveGap"]).await?;
    fs::remove_file(archived.path("audit"))?;
    fs::create_dir(archived.path("audit"))?;
    archived.gateway.connect()?.write("k", "2").await?;
    prometheus.expect(&["AuditRecordsDropped eu gw-1"]).await?;

    let archived = crate::archive::Archived::start("2min").await?;
    let prometheus = Prometheus::start(vec![archived.gateway.admin]).await?;
    for file in fs::read_dir(archived.path("archive/data"))? {
        // Neither a listing nor the header shows this damage.
        let path = file?.path();
        let modified = fs::metadata(&path)?.modified()?;
        let mut bytes = fs::read(&path)?;
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        fs::write(&path, bytes)?;
        fs::File::open(&path)?.set_modified(modified)?;
    }
    prometheus.expect(&["ArchiveTestFailed"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn faults_of_gateways_fire_their_alerts() -> Result<()> {
    const CONNECTIONS_MAX: usize = 32;
    let _permits = crate::all_permits().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let authority = Authority::new(sites.dir(), "own")?;
    let Identity { cert, key } = authority.issue_named("gateway", 365)?;
    sites.gateways[0]
        .restart_with(&format!(
            "[gateway.etcd.tls]\ncert = {cert:?}\nkey = {key:?}"
        ))
        .await?;
    sites.gateways[2].set(&format!(
        "gateway.limits.connections.per_client = {CONNECTIONS_MAX}"
    ))?;
    let frontends = Frontends::enable(&mut sites, 2).await?;
    let _clients = frontends.start_clients();
    let prometheus = monitor(&sites).await?;

    sites.gateways[1].process.kill();
    prometheus
        .expect(&[&format!("NodeDown {}", sites.gateways[1].process.admin)])
        .await?;
    sites.gateways[1].process.launch()?;

    authority.issue_named("gateway", 13)?;
    prometheus.expect(&["CertificateExpiring us us-2"]).await?;
    authority.issue_named("gateway", 365)?;

    let connections =
        try_join_all((0..CONNECTIONS_MAX + 8).map(|_| TcpStream::connect(frontends.consul)))
            .await?;
    prometheus
        .expect(&["ClientLimitReached ap connections"])
        .await?;
    drop(connections);
    prometheus.expect_no_alerts().await?;

    sites.gateways[2]
        .wan()
        .set_uplink(Conditions::half_of(Duration::from_millis(1100)));
    prometheus
        .expect(&["ClientLatencyHigh ap etcd", "ClientLatencyHigh ap consul"])
        .await?;
    sites.gateways[2].wan().set_uplink(Conditions::default());
    prometheus.expect_no_alerts().await?;

    sites.site("us").wan().gate(Port::Hub, Gate::Blackhole);
    prometheus
        .expect(&[
            "HomeUnavailable ap",
            "NodeDegraded ap ap-1",
            "ClientErrors ap etcd",
            "ClientErrors ap consul",
            "ReplicaStale ap ap-1",
            "NodeNotReady ap ap-1",
            "ZooKeeperConnectionsRejected ap",
            // The standby has received no revision that it lacks.
            "StandbyBehind eu",
        ])
        .await?;
    prometheus.check_conventions().await?;
    sites.site("us").wan().gate(Port::Hub, Gate::Open);
    prometheus.expect_no_alerts().await?;

    let etcd = sites.site("us").site_etcd()?;
    etcd.write("meridian/v1/zookeeper/data/intruder", "x")
        .await?;
    prometheus
        .expect(&["ZooKeeperUnexpectedWrite", "DirectWrites us"])
        .await?;
    etcd.write("meridian/v1/catalog/members/ap", r#"["gone"]"#)
        .await?;
    prometheus.expect(&["ConsulSessionsBlocked ap"]).await?;
    etcd.write(topology::KEY, "forged").await?;
    prometheus
        .expect(&["TopologyRecordRejected malformed"])
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn faults_of_sites_fire_their_alerts() -> Result<()> {
    let _permits = crate::all_permits().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let prometheus = monitor(&sites).await?;

    sites.site_mut("us").process.kill();
    prometheus.expect(&["NoHome"]).await?;
    sites.site_mut("us").process.launch()?;
    prometheus.expect_no_alerts().await?;

    sites.cluster_mut("eu").stop(0).await?;
    sites.write_marker("us").await?;
    prometheus
        .expect(&[
            "EtcdMemberUnhealthy eu",
            "StandbyBehind eu",
            "NoUsableStandby",
        ])
        .await?;

    // A bit flips on the disk of the stopped member.
    let file = sites.cluster("eu").data_dir(0).join("member/snap/db");
    let mut bytes = fs::read(&file)?;
    while let Some(at) = bytes.windows(8).position(|window| window == b"value 42") {
        bytes[at] ^= 1;
    }
    fs::write(file, bytes)?;
    sites.cluster_mut("eu").restart(0)?;

    prometheus.expect_no_alerts().await?;
    ensure!(!sites.site("eu").run_verify().await?.success);
    prometheus.expect(&["StandbyDiffers eu"]).await?;

    sites.site("eu").site_etcd()?.write("intruder", "x").await?;
    sites.write_marker("us").await?;
    prometheus.expect(&["MirrorStopped eu"]).await?;
    sites.rebuild("eu").await?;

    sites
        .hubs
        .iter()
        .for_each(|site| site.wan().gate(Port::Hub, Gate::Blackhole));
    let failover = ["failover", "--to", "eu", "--accept-loss", "any"];
    poll("the failover succeeds", || async {
        sites.site("eu").run_move(&failover).await?.expect_success()
    })
    .await?;
    prometheus
        .expect(&["FailoverHappened eu", "MultipleHomes"])
        .await?;
    prometheus.check_conventions().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn faults_of_automatic_failover_fire_their_alerts_and_the_dashboard_has_data() -> Result<()> {
    let _permits = crate::all_permits().await;
    let mut sites = Installation::start(
        &Plan::automatic()?
            .with(Group::site("us", 1))
            .with(Group::site("eu", 1)),
    )
    .await?;
    let frontends = Frontends::enable(&mut sites, 2).await?;
    let _clients = frontends.start_clients();
    let prometheus = monitor(&sites).await?;
    let home = sites.settle().await?.home;

    sites.hubs[home].run(&["move", "pause"]).await?;
    prometheus.expect(&["FailoverPaused"]).await?;
    sites.hubs[home].run(&["move", "resume"]).await?;

    sites.clusters[1 - home].kill(0);
    prometheus
        .expect(&[&format!("NoElectedHub {}", SITES[1 - home])])
        .await?;
    prometheus
        .expect(&[
            "NoStandbyInSync",
            "SynchronousModeSuspended",
            "NoUsableStandby",
        ])
        .await?;

    // Two of the three members of the arbiter.
    sites.witnesses[0].kill().await?;
    sites.hubs[1 - home].kill().await?;
    prometheus
        .expect(&[
            "ArbiterUnreachable",
            "HomeLeaseExpired",
            "ClientErrors etcd",
        ])
        .await?;

    sites.repair()?;
    sites.settle().await?;
    prometheus.expect_no_alerts().await?;
    prometheus.check_conventions().await?;
    prometheus.check_dashboard().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn lost_machine_fires_one_alert_until_it_is_removed() -> Result<()> {
    let _permits = crate::all_permits().await;
    let plan = Plan::two_sites()?
        .with(Group::site("us", 2))
        .managed()
        .without_gateways();
    let mut sites = Installation::start(&plan).await?;
    let prometheus = monitor(&sites).await?;
    sites.machine_mut("us/us-3").kill().await?;
    prometheus.expect(&["MachineDown us us-3"]).await?;
    prometheus.expect_only("MachineDown").await?;
    sites.machine("us/us-1").run(&["remove", "us/us-3"]).await?;
    // Prometheus still has it as a target.
    prometheus.expect_only("NodeDown").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus; run `cargo xtask suite alerts`"]
async fn slow_disk_and_lack_of_memory_fire_their_alerts() -> Result<()> {
    let _permits = crate::all_permits().await;
    let plan = Plan::two_sites()?.managed().without_gateways();
    let sites = Installation::start(&plan.set("node.memory_bytes = 268435456")).await?;
    let prometheus = monitor(&sites).await?;
    let slow = Slowdown::of_disk(sites.machine("eu/eu-1"), Duration::from_millis(200)).await?;
    prometheus.expect(&["DiskSlow eu eu-1"]).await?;
    drop(slow);
    let value = "x".repeat(1 << 20);
    for number in 0..120 {
        let key = format!("large/{number}");
        sites.machine("us/us-1").write(&key, &value).await?;
    }
    prometheus.expect(&["MemoryLow us us-1"]).await
}
