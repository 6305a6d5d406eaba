//! Like `bytes`, but with the kernel's counters on a virtual cable between two network namespaces.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    link::{Hub, HubPlan, Node, NodePlan, TOLERANT},
    namespaces::{InterfaceStats, VethPair},
    pki::Authority,
    release::Release,
    request,
};
use tokio::sync::{mpsc, oneshot};

const REVISIONS: u64 = 400;

const VALUE_BYTES: usize = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kernel_counts_one_copy_for_four_gateways() -> Result<()> {
    let mut received = Vec::new();
    for gateways in [1, 4] {
        let Some(cable) = VethPair::create()? else {
            return Ok(());
        };
        let (idle, busy) = measure(&cable, gateways).await?;
        let bytes = |stats: &InterfaceStats| stats.received_bytes;
        let net = bytes(&busy).saturating_sub(bytes(&idle));
        println!(
            "{gateways} gateways: idle {} B, busy {} B, the log {net} B: {} B per revision of {VALUE_BYTES} B",
            bytes(&idle),
            bytes(&busy),
            net / REVISIONS
        );
        received.push(net as f64);
    }
    let share = received[1] / received[0];
    ensure!(
        (0.7..1.35).contains(&share),
        "four gateways received {share:.2} times the traffic of one"
    );
    Ok(())
}

/// Returns the traffic of an idle period and of an equally long busy one.
async fn measure(cable: &VethPair, gateways: usize) -> Result<(InterfaceStats, InterfaceStats)> {
    let dir = tempfile::tempdir()?;
    let at = (dir.path().to_owned(), dir.path().to_owned());
    let (hub_at, listens) = oneshot::channel();
    let (write, writes) = mpsc::channel(1);
    let address = cable.near.address;
    let home = cable
        .near
        .inside(move || home(at.0, address.into(), hub_at, writes));
    let (ready, ready_receiver) = oneshot::channel();
    let (leave, left) = oneshot::channel();
    let here = (at.1, cable.far.address.into());
    let region = cable
        .far
        .inside(move || async move { region(here, listens.await?, gateways, ready, left).await });
    let measuring = async {
        ready_receiver.await.context("the region is ready")?;
        let start = cable.far.stats()?;
        let (done, written) = oneshot::channel();
        write.send((0, done)).await?;
        written.await?;
        let idle = cable.far.stats()?;
        let (done, written) = oneshot::channel();
        write.send((REVISIONS, done)).await?;
        written.await?;
        let busy = cable.far.stats()?;
        drop((write, leave));
        Ok((idle - start, busy - idle))
    };
    let (measured, home, region) = tokio::join!(measuring, home, region);
    home.and(region)?;
    measured
}

type WriteRequest = (u64, oneshot::Sender<()>);

/// Runs etcd and the hub, and writes on request.
async fn home(
    dir: std::path::PathBuf,
    address: std::net::IpAddr,
    hub_at: oneshot::Sender<SocketAddr>,
    mut requests: mpsc::Receiver<WriteRequest>,
) -> Result<()> {
    let cluster = meridian_tests::cluster::Cluster::single(Release::newest()?).await?;
    let authority = Authority::new(&dir, "link-ca")?;
    std::fs::create_dir(dir.join("home"))?;
    let plan = HubPlan {
        address,
        link: TOLERANT.to_owned(),
        ..HubPlan::new(cluster.endpoints())
    };
    let hub = Hub::start(&plan, &authority, &dir.join("home")).await?;
    // Only this side has the authority's key.
    let gateways = ["gw-0", "gw-1", "gw-2", "gw-3"];
    for name in gateways {
        authority.issue_node(&meridian_tests::pki::NodeCertificate::node("eu", name))?;
    }
    hub_at
        .send(hub.listen)
        .ok()
        .context("the region has stopped")?;
    let client = cluster.connect(0)?;
    while let Some((revisions, done)) = requests.recv().await {
        let mut clock = tokio::time::interval(Duration::from_millis(5));
        for n in 0..REVISIONS {
            clock.tick().await;
            if n < revisions {
                let value: String = std::iter::repeat_with(fastrand::alphanumeric)
                    .take(VALUE_BYTES)
                    .collect();
                client.put(request::put(format!("load/{n}"), value)).await?;
            }
        }
        // The measured period includes time for the last writes to cross the cable.
        tokio::time::sleep(Duration::from_millis(300)).await;
        done.send(()).ok().context("the measurement has ended")?;
    }
    Ok(())
}

/// Runs the gateways, without a WAN emulator.
async fn region(
    (dir, address): (std::path::PathBuf, std::net::IpAddr),
    hub: SocketAddr,
    gateways: usize,
    ready: oneshot::Sender<()>,
    left: oneshot::Receiver<()>,
) -> Result<()> {
    let authority = Authority::issued_files(&dir, "link-ca");
    let mut nodes = Vec::new();
    for n in 0..gateways {
        let name = format!("gw-{n}");
        let plan = NodePlan {
            identity: Some(authority.identity("eu", &name)),
            direct: Some(address),
            link: TOLERANT.to_owned(),
            ..NodePlan::new("eu", &name)
        };
        nodes.push(Node::launch_with_ca_file(
            &plan,
            &[hub],
            &authority.ca,
            &dir,
        )?);
    }
    for node in &mut nodes {
        node.process.ready().await?;
    }
    settled(&nodes).await?;
    ready.send(()).ok().context("the measurement has ended")?;
    drop(left.await);
    Ok(())
}

async fn settled(nodes: &[Node]) -> Result<()> {
    use meridian_tests::wait::{TIMEOUT, eventually};
    eventually(TIMEOUT, "one node reads the hub", || async {
        let mut reading = 0;
        for node in nodes {
            let link = node.process.link().await?;
            link.delegate()?;
            reading += usize::from(link.source()? == "hub");
        }
        ensure!(reading == 1, "{reading} nodes read from the hub");
        anyhow::Ok(())
    })
    .await
}
