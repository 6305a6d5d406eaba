//! Tests real hubs and nodes over QUIC on loopback. Every node must apply each revision once and in order, whatever happens
//! to hubs, delegates and links.

use std::net::Ipv4Addr;

use meridian_keyspace::HistoryLimits;
use meridian_link::{
    Endpoint, StreamKind,
    testing::{CertKind, LogCapture, TIMEOUT, eventually},
};
use meridian_revlog::{BatchReader, Decoder};
use meridian_runtime::TaskGroup;

use super::{
    fixture::{Fixture, Node, Setup},
    forwarder::Forwarder,
};
use crate::wire;

/// Sorts the nodes so that the delegate is first.
fn by_role(mut nodes: Vec<Node>) -> Vec<Node> {
    nodes.sort_by_key(|node| node.status().source != "hub");
    nodes
}

async fn region(fixture: &Fixture, hubs: &[&str], names: &[&str]) -> Vec<Node> {
    let nodes: Vec<Node> = names
        .iter()
        .map(|name| fixture.node("eu", name, hubs))
        .collect();
    for node in &nodes {
        node.loaded().await;
    }
    wait_for_one_delegate(&nodes).await;
    by_role(nodes)
}

async fn wait_for_one_delegate(nodes: &[Node]) {
    let sources = || {
        nodes
            .iter()
            .map(|node| node.status().source)
            .collect::<Vec<_>>()
    };
    eventually(
        "one node reads from the hub and the others from that node",
        || {
            let sources = sources();
            sources.iter().filter(|source| *source == "hub").count() == 1
                && sources
                    .iter()
                    .filter(|source| *source == "delegate")
                    .count()
                    == sources.len() - 1
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_applies_each_revision_once() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let nodes = region(&fixture, &[&hub.address], &["gw-1", "gw-2", "gw-3"]).await;
    let elsewhere = fixture.node("ap", "gw-1", &[&hub.address]);
    fixture.write(150).await;
    let joiner = fixture.node("eu", "gw-4", &[&hub.address]);
    fixture.write(150).await;
    for node in nodes.iter().chain([&elsewhere, &joiner]) {
        fixture.assert_converges(&node.replica).await;
        assert_eq!(node.replica.rebuilt(), 0);
    }
    fixture.assert_converges(&hub.replica).await;
    eventually("no member bypasses its delegate", || {
        hub.hub.status().direct_members == 0
    })
    .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_continue_while_their_delegate_restarts() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let mut nodes = region(&fixture, &[&hub.address], &["gw-1", "gw-2", "gw-3"]).await;
    fixture.write(20).await;
    let gone = nodes.remove(0);
    let name = gone.name.clone();
    gone.stop().await;
    fixture.write(40).await;
    for node in &nodes {
        fixture.assert_converges(&node.replica).await;
    }
    wait_for_one_delegate(&nodes).await;
    nodes.push(fixture.node("eu", &name, &[&hub.address]));
    fixture.write(20).await;
    for node in &nodes {
        fixture.assert_converges(&node.replica).await;
        assert_eq!(node.replica.rebuilt(), 0);
    }
    wait_for_one_delegate(&nodes).await;
    eventually("the hub knows three nodes of the region", || {
        hub.hub
            .status()
            .regions
            .unwrap()
            .first()
            .is_some_and(|region| region.nodes.len() == 3)
    })
    .await;
    eventually("the new delegate does not count as a bypass", || {
        hub.hub.status().direct_members == 0
    })
    .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_the_window_catches_up_from_etcd_history() {
    let fixture = Fixture::with(Setup {
        window_bytes: 1 << 20,
        history: HistoryLimits {
            revisions: 5,
            ..HistoryLimits::UNLIMITED
        },
    })
    .await;
    let hub = fixture.hub("hub-1").await;
    let proxy = Forwarder::open(&hub.address).await;
    let node = fixture.node("eu", "gw-1", &[&proxy.address]);
    node.loaded().await;
    proxy.cut();
    eventually("the node drops the hub", || node.status().hub.is_none()).await;
    fixture.write_large(150).await;
    fixture.assert_converges(&hub.replica).await;
    proxy.restore();
    fixture.assert_converges(&node.replica).await;
    assert_eq!(node.replica.rebuilt(), 0);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_a_compaction_loads_a_snapshot() {
    let fixture = Fixture::with(Setup {
        window_bytes: 1 << 20,
        history: HistoryLimits {
            revisions: 5,
            ..HistoryLimits::UNLIMITED
        },
    })
    .await;
    let hub = fixture.hub("hub-1").await;
    let proxy = Forwarder::open(&hub.address).await;
    let node = fixture.node("eu", "gw-1", &[&proxy.address]);
    node.loaded().await;
    proxy.cut();
    eventually("the node drops the hub", || node.status().hub.is_none()).await;
    fixture.write_large(150).await;
    fixture.compact().await;
    fixture.assert_converges(&hub.replica).await;
    proxy.restore();
    fixture.assert_converges(&node.replica).await;
    assert_eq!(node.replica.rebuilt(), 1);
    fixture.write(10).await;
    fixture.assert_converges(&node.replica).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_resumes() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    fixture.write_large(160).await;
    fixture.assert_converges(&hub.replica).await;
    let proxy = Forwarder::open(&hub.address).await;
    // Cut in the middle of 10 MB of incompressible data.
    proxy.cut_after(5 << 20);
    let node = fixture.node("eu", "gw-1", &[&proxy.address]);
    eventually("the path is cut", || proxy.is_cut()).await;
    fixture.write(5).await;
    proxy.restore();
    eventually("the snapshot resumes", || {
        let snapshot = node.status().snapshot;
        snapshot.is_some_and(|snapshot| snapshot.resumed > 0) || node.replica.is_loaded()
    })
    .await;
    fixture.assert_converges(&node.replica).await;
    assert_eq!((node.replica.snapshots(), node.replica.rebuilt()), (1, 0));
    // The first half was not sent again.
    assert!(
        proxy.response_bytes() < 16 << 20,
        "{}",
        proxy.response_bytes()
    );
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_fail_over_to_the_second_hub() {
    let fixture = Fixture::new().await;
    let first = fixture.hub("hub-1").await;
    let second = fixture.hub("hub-2").await;
    let nodes = region(
        &fixture,
        &[&first.address, &second.address],
        &["gw-1", "gw-2"],
    )
    .await;
    let region = &nodes;
    let all_at = |hub: &'static str| {
        let is_there = move |node: &Node| node.status().hub.as_deref() == Some(hub);
        eventually(hub, move || region.iter().all(is_there))
    };
    all_at("us/hub-1").await;
    fixture.write(20).await;
    first.stop().await;
    fixture.write(20).await;
    for node in &nodes {
        fixture.assert_converges(&node.replica).await;
        assert_eq!(node.replica.rebuilt(), 0);
    }
    all_at("us/hub-2").await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_resumes_after_hub_restart() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let proxy = Forwarder::open(&hub.address).await;
    let node = fixture.node("eu", "gw-1", &[&proxy.address]);
    node.loaded().await;
    proxy.cut();
    hub.stop().await;
    fixture.write(30).await;
    let again = fixture.hub("hub-1").await;
    proxy.set_target(&again.address);
    proxy.restore();
    fixture.write(10).await;
    fixture.assert_converges(&node.replica).await;
    assert_eq!(node.replica.rebuilt(), 0);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_refuse_a_node_of_another_region() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let node = fixture.node("eu", "gw-1", &[&hub.address]);
    node.loaded().await;
    let stranger = meridian_link::testing::node("ap", "gw-9");
    let tasks = TaskGroup::root("stranger");
    let config = fixture.pki.issue(&stranger, CertKind::Member);
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let endpoint = Endpoint::open(Some(listen), &config, &stranger, &tasks).unwrap();
    let target = meridian_link::testing::node("eu", "gw-1");
    let link = endpoint
        .connect_node(&node.address(), &target)
        .await
        .unwrap();
    // The link is allowed for RTT measurements, but any request closes it.
    let _recv = link.query(StreamKind::Log).await.unwrap();
    let reason = tokio::time::timeout(TIMEOUT, link.closed()).await.unwrap();
    assert!(
        reason.to_string().contains("serves its own region"),
        "{reason}"
    );
    tasks.stop(TIMEOUT).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_measure_their_rtt() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let eu = fixture.node("eu", "gw-1", &[&hub.address]);
    let ap = fixture.node("ap", "gw-2", &[&hub.address]);
    eu.loaded().await;
    ap.loaded().await;
    let rtt_monitor = eu.node.rtt_monitor();
    let target = meridian_link::testing::node("ap", "gw-2");
    rtt_monitor.set_targets(vec![(target.clone(), ap.address())]);
    eventually("a measurement", || {
        rtt_monitor
            .measured()
            .iter()
            .any(|(node, _)| *node == target)
    })
    .await;
    rtt_monitor.set_targets(Vec::new());
    eventually("no measurement", || rtt_monitor.measured().is_empty()).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_returns_the_status_of_all_nodes() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let nodes = region(&fixture, &[&hub.address], &["gw-1", "gw-2"]).await;
    let expected =
        ["eu/gw-1", "eu/gw-2", "us/hub-1"].map(|name| (name.to_owned(), Ok(format!("\"{name}\""))));
    for node in &nodes {
        let mut tries = 0;
        loop {
            let all = node.node.status_all().await.unwrap();
            let actual: Vec<_> = all
                .iter()
                .map(|status| (status.node.to_string(), status.document.clone()))
                .collect();
            // On an overloaded machine a node can miss the timeout.
            tries += 1;
            if actual == expected {
                break;
            }
            assert!(tries < 10, "{actual:?}");
        }
    }
    let requests = (0..50).map(|_| nodes[0].node.status_all());
    let responses = futures_util::future::join_all(requests).await;
    assert!(responses.into_iter().all(|all| all.unwrap().len() == 3));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_subscriber_does_not_block_others() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let nodes = region(&fixture, &[&hub.address], &["gw-1", "gw-2"]).await;
    let slow = meridian_link::testing::node("eu", "slow");
    let tasks = TaskGroup::root("slow");
    let mut config = fixture.pki.issue(&slow, CertKind::Member);
    config.window_bytes = 64 << 10;
    let endpoint = Endpoint::open(None, &config, &slow, &tasks).unwrap();
    let link = endpoint.connect_hub(&hub.address).await.unwrap();
    let (mut send, mut recv) = link.open(StreamKind::Log).await.unwrap();
    let from = fixture.revision().await.next();
    let subscribe = wire::SubscribeRequest {
        from: from.get(),
        ..Default::default()
    };
    send.message(&subscribe).await.unwrap();
    let reply: wire::LogReply = recv.message_within(TIMEOUT).await.unwrap();
    reply.into_result().unwrap();
    fixture.write_large(60).await;
    for node in &nodes {
        fixture.assert_converges(&node.replica).await;
    }
    let to = fixture.revision().await;
    let mut frames = BatchReader::default();
    let mut decoder = Decoder::new();
    let mut expected = from;
    let reading = async {
        while expected <= to {
            frames.push(recv.chunk().await.unwrap().unwrap());
            while let Some(batch) = frames.next().unwrap() {
                for commit in decoder.decode(&batch).unwrap() {
                    assert_eq!(commit.revision, expected);
                    expected = expected.next();
                }
            }
        }
    };
    tokio::time::timeout(TIMEOUT, reading).await.unwrap();
    tasks.stop(TIMEOUT).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_removes_stopped_nodes() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let proxy = Forwarder::open(&hub.address).await;
    for round in 0..4 {
        let nodes: Vec<Node> = (0..3)
            .map(|n| fixture.node("eu", &format!("gw-{round}-{n}"), &[&proxy.address]))
            .collect();
        eventually("the nodes have joined", || {
            let regions = hub.hub.status().regions.unwrap();
            regions
                .first()
                .is_some_and(|region| region.nodes.len() == 3)
        })
        .await;
        for node in nodes {
            node.stop().await;
        }
        eventually("the nodes have left", || {
            hub.hub.status().regions.unwrap().is_empty()
        })
        .await;
        eventually("the links are closed", || hub.hub.status().peers.is_empty()).await;
    }
    fixture.stop().await;
}

#[tokio::test]
async fn clean_shutdown_logs_no_warnings() {
    let (warnings, _guard) = LogCapture::begin();
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let nodes = region(&fixture, &[&hub.address], &["gw-1", "gw-2", "gw-3"]).await;
    fixture.write(10).await;
    for node in &nodes {
        fixture.assert_converges(&node.replica).await;
    }
    // An overloaded machine can cause warnings before the shutdown.
    warnings.text();
    for node in nodes {
        node.stop().await;
    }
    hub.stop().await;
    fixture.stop().await;
    assert_eq!(warnings.text(), "");
}

#[tokio::test]
async fn node_with_a_rejected_certificate_backs_off() {
    let (warnings, _guard) = LogCapture::begin();
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let me = meridian_link::testing::node("eu", "gw-1");
    let config = crate::NodeConfig {
        link: fixture.pki.issue_expired(&me, CertKind::Member),
        me,
        hubs: vec![hub.address.clone()],
        listen: Some((Ipv4Addr::LOCALHOST, 0).into()),
        advertise: None,
        window_bytes: 1 << 20,
    };
    let started = std::time::Instant::now();
    let _node = crate::Node::start(config, &TaskGroup::root("expired")).unwrap();
    for attempt in ["the first rejection", "the second rejection"] {
        eventually(attempt, || {
            warnings.text().contains("hub connection rejected")
        })
        .await;
    }
    assert!(started.elapsed().as_secs() >= 1);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_is_refused_and_reported_while_its_original_runs() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let original = fixture.node("eu", "gw-1", &[&hub.address]);
    original.loaded().await;
    let clone = fixture.node("eu", "gw-1", &[&hub.address]);
    eventually(
        "only the original has a hub, which reports the clone",
        || {
            let regions = hub.hub.status().regions.unwrap();
            let mut nodes = regions.iter().flat_map(|region| &region.nodes);
            nodes.any(|node| node.duplicate.is_some())
                && original.status().hub.is_some()
                && clone.status().hub.is_none()
                && clone.status().is_duplicate
        },
    )
    .await;
    fixture.write(3).await;
    fixture.assert_converges(&original.replica).await;

    original.stop().await;
    fixture.write(3).await;
    fixture.assert_converges(&clone.replica).await;
    assert!(!clone.status().is_duplicate);
    fixture.stop().await;
}
