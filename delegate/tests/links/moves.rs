//! Goal: a home that moves takes its nodes, their log and their calls along. Method: two sites with
//! scripted clusters over real links, a node elsewhere with calls and a replica under way.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use meridian_delegate::{
    Endpoint, StreamKind, Role,
    link::wire::{self, control::Body},
};
use meridian_home::{Call, CallError, EPOCH, Home, Method, Outcome, ReadIndex};
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_runtime::TaskGroup;

use super::{
    site::{FIRST, Site, Sites, name, record, revision_of, switch_over},
    world::{TIMEOUT, eventually},
};

/// What of a client's writes was acknowledged: by revision, the key.
type Acknowledged = Vec<(i64, String)>;

async fn put(home: &dyn Home, key: &str, timeout: Duration) -> Result<i64, CallError> {
    let call = Call {
        deadline: Some(Instant::now() + timeout),
        ..Call::new(Method::KvPut, key.to_owned().into())
    };
    home.unary(call).await.map(|reply| revision_of(&reply))
}

/// Writes until told to stop; no call may fail.
async fn writes(
    home: Arc<dyn Home>,
    client: usize,
    acked: Arc<AtomicI64>,
    stop: Arc<AtomicBool>,
) -> Acknowledged {
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::SeqCst) {
        let key = format!("client-{client}/{}", acknowledged.len());
        let revision = put(&*home, &key, TIMEOUT).await.unwrap();
        acked.fetch_max(revision, Ordering::SeqCst);
        acknowledged.push((revision, key));
    }
    acknowledged
}

/// Asks for read indexes until told to stop: none may fail or miss what was acknowledged before.
async fn reads(home: Arc<dyn Home>, acked: Arc<AtomicI64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        let before = acked.load(Ordering::SeqCst);
        let header = home.read_index(ReadIndex::Anonymous).await.unwrap();
        assert!(
            header.revision.get() >= before,
            "{} < {before}",
            header.revision
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Two sites, the first of them home in epoch 1.
fn two_sites(sites: &Sites) -> (Site, Site, meridian_delegate::Topology) {
    let us = sites.site("us", true, &[]);
    let ap = sites.site("ap", false, &[us.address()]);
    let first = record(&[&us, &ap], &us, None, FIRST);
    us.hub.set_role(&Role::Leading(first.clone()));
    ap.hub.set_role(&Role::Standby(first.clone()));
    (us, ap, first)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchovers_lose_no_call_or_revision() {
    let sites = Sites::new();
    let (us, ap, mut now) = two_sites(&sites);
    // It knows the one hub only; the record tells it of the other.
    let remote = sites.remote("eu", &[us.address()]).await;
    let (acked, stop) = (
        Arc::new(AtomicI64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let home = || remote.node.home();
    let clients: Vec<_> = (0..4)
        .map(|client| tokio::spawn(writes(home(), client, acked.clone(), stop.clone())))
        .collect();
    let reader = tokio::spawn(reads(home(), acked.clone(), stop.clone()));
    let (mut from, mut to) = (&us, &ap);
    for _ in 0..4 {
        let reached = from.cluster.head() + 20;
        eventually("the clients write", || from.cluster.head() > reached).await;
        now = switch_over(&[&us, &ap], from, to, &now).await;
        let hub = format!("{}/hub", to.region);
        eventually("the node has gone over", || {
            remote.node.status().hub.as_deref() == Some(&hub)
        })
        .await;
        (from, to) = (to, from);
    }
    let reached = from.cluster.head() + 20;
    eventually("the clients write", || from.cluster.head() > reached).await;
    stop.store(true, Ordering::SeqCst);
    reader.await.unwrap();
    let log = from.cluster.keys();
    let mut count = 0;
    for client in clients {
        for (revision, key) in client.await.unwrap() {
            let written = from.cluster.keys();
            assert_eq!(written[&revision], key.as_bytes());
            let times = written.values().filter(|k| **k == key.as_bytes()).count();
            assert_eq!(times, 1, "{key} was sent once");
            count += 1;
        }
    }
    assert!(count > 80 && log.len() > 80);
    remote
        .replica
        .reaches(Revision::new(from.cluster.head()))
        .await;
    assert_eq!(
        (remote.replica.rebuilt(), remote.replica.snapshots()),
        (0, 1)
    );
    for site in [&us, &ap] {
        assert_eq!((site.replica.rebuilt(), site.replica.diverged()), (0, None));
    }
    assert_eq!(remote.replica.diverged(), None);
    assert_eq!(remote.node.status().epoch, 5);
    sites.stop().await;
}

/// Or two that do not lead would pass a call to each other until one has found the third, which does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_does_not_forward_to_a_forwarding_hub() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    eventually("the node beside ap's hub has linked", || {
        ap.node.status().hub.as_deref() == Some("us/hub")
    })
    .await;
    put(&*ap.node.home(), "while us is home", TIMEOUT)
        .await
        .unwrap();
    switch_over(&[&us, &ap], &us, &ap, &first).await;
    let put = put(&*ap.node.home(), "to and fro", Duration::from_millis(200)).await;
    assert_eq!(put.unwrap_err().outcome, Outcome::NotSent);
    // Others may go by it until they have found the new home.
    let timeout = Duration::from_secs(2);
    self::put(&*us.hub.home(), "passed on", timeout)
        .await
        .unwrap();
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_carry_the_first_cluster_id_and_the_current_epoch() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    let remote = sites.remote("eu", &[us.address()]).await;
    let response_epoch = async |home: Arc<dyn Home>| {
        let call = Call {
            deadline: Some(Instant::now() + TIMEOUT),
            ..Call::new(Method::KvPut, "key".to_owned().into())
        };
        let reply = home.unary(call).await.unwrap();
        // It looks at the id.
        revision_of(&reply);
        reply
            .metadata
            .get(EPOCH)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    };
    let header = us.hub.home().read_index(ReadIndex::Anonymous).await.unwrap();
    for home in [us.hub.home(), remote.node.home(), ap.hub.home()] {
        assert_eq!(response_epoch(Arc::clone(&home)).await, "1");
        let actual = home.read_index(ReadIndex::Anonymous).await.unwrap();
        assert_eq!(actual.cluster_id, header.cluster_id);
    }
    switch_over(&[&us, &ap], &us, &ap, &first).await;
    for home in [us.hub.home(), remote.node.home(), ap.hub.home()] {
        assert_eq!(response_epoch(Arc::clone(&home)).await, "2");
        let actual = home.read_index(ReadIndex::Anonymous).await.unwrap();
        assert_eq!(actual.cluster_id, header.cluster_id);
    }
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_follows_a_move_without_snapshots() {
    let sites = Sites::new();
    let (us, ap, mut now) = two_sites(&sites);
    let mut region = Vec::new();
    for n in 1..4 {
        let me = name("eu", &format!("gw-{n}"));
        region.push(sites.remote_named(&me, &[us.address()]).await);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let client = writes(region[0].node.home(), 0, Arc::default(), stop.clone());
    let client = tokio::spawn(client);
    let has_one_delegate = || {
        let from = |source: &str| {
            let takes = region
                .iter()
                .filter(|remote| remote.node.status().source == source);
            takes.count()
        };
        (from("hub"), from("delegate")) == (1, 2)
    };
    let (mut from, mut to) = (&us, &ap);
    for _ in 0..3 {
        eventually("the region has a delegate", has_one_delegate).await;
        now = switch_over(&[&us, &ap], from, to, &now).await;
        let hub = format!("{}/hub", to.region);
        eventually("the region has gone over", || {
            region
                .iter()
                .all(|remote| remote.node.status().hub.as_deref() == Some(&hub))
        })
        .await;
        let reached = to.cluster.head() + 20;
        eventually("the client writes", || to.cluster.head() > reached).await;
        (from, to) = (to, from);
    }
    eventually("the region has a delegate", has_one_delegate).await;
    stop.store(true, Ordering::SeqCst);
    client.await.unwrap();
    for remote in &region {
        remote
            .replica
            .reaches(Revision::new(from.cluster.head()))
            .await;
        assert_eq!(
            (remote.replica.rebuilt(), remote.replica.diverged()),
            (0, None)
        );
        eventually("the log is of the newest epoch", || {
            remote.node.status().epoch == 4
        })
        .await;
    }
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lossy_failover_reports_the_divergence() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    let remote = sites.remote("eu", &[us.address(), ap.address()]).await;
    for n in 0..10 {
        us.cluster.write(format!("kept/{n}").as_bytes());
    }
    ap.copy_from(&us).await;
    let base = ap.cluster.head() + 1;
    for n in 0..10 {
        us.cluster.write(format!("lost/{n}").as_bytes());
    }
    remote
        .replica
        .reaches(Revision::new(us.cluster.head()))
        .await;
    us.stop().await;
    assert_eq!(ap.cluster.write(b"taken"), base);
    let second = record(&[&us, &ap], &ap, Some(&first), base);
    ap.allow_writes();
    ap.hub.set_role(&Role::Leading(second));
    let reported = || remote.replica.diverged() == Some((Epoch::new(2), Revision::new(base)));
    eventually("the reader is told where the logs part", reported).await;
    for n in 0..10 {
        put(&*remote.node.home(), &format!("next/{n}"), TIMEOUT)
            .await
            .unwrap();
    }
    remote
        .replica
        .reaches(Revision::new(ap.cluster.head()))
        .await;
    eventually("it is rebuilt of the new log", || {
        remote.replica.has_only(|key| !key.starts_with(b"lost"))
    })
    .await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_hub_rejects_nodes() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    us.stop().await;
    let me = name("eu", "gw-1");
    let tasks = TaskGroup::root("raw");
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&ap.address()).await.unwrap();
    let (mut send, mut recv) = link.open(StreamKind::Log).await.unwrap();
    let subscribe = wire::Subscribe {
        from: FIRST,
        epoch: 1,
        ..Default::default()
    };
    send.message(&subscribe).await.unwrap();
    let reply: wire::LogReply = recv.message_within(TIMEOUT).await.unwrap();
    assert_eq!(reply.into_result().unwrap_err().why(), wire::Why::NotServing);
    let (mut send, mut recv) = link.open(StreamKind::Snapshot).await.unwrap();
    send.message(&wire::SnapshotRequest::default())
        .await
        .unwrap();
    let reply: wire::SnapshotReply = recv.message_within(TIMEOUT).await.unwrap();
    assert_eq!(reply.into_result().unwrap_err().why(), wire::Why::NotServing);
    assert_eq!(
        hello(&link, &me, Default::default()).await,
        HelloReply::Moved(first.to_bytes())
    );
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}

#[derive(Debug, PartialEq)]
enum HelloReply {
    Welcome,
    Moved(Vec<u8>),
}

async fn hello(
    link: &meridian_delegate::Link,
    me: &meridian_delegate::NodeName,
    topology: bytes::Bytes,
) -> HelloReply {
    let (mut send, mut recv) = link.open(StreamKind::Control).await.unwrap();
    let hello = wire::Hello {
        protocol: wire::PROTOCOL,
        name: Some(me.into()),
        topology,
        ..Default::default()
    };
    send.message(&wire::Control::from(Body::Hello(hello)))
        .await
        .unwrap();
    let reply: wire::Control = recv.message_within(TIMEOUT).await.unwrap();
    match reply.body {
        Some(Body::Welcome(_)) => HelloReply::Welcome,
        Some(Body::Moved(moved)) => HelloReply::Moved(moved.topology.to_vec()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_stops_serving_when_it_sees_a_newer_epoch() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    let remote = sites.remote("eu", &[us.address()]).await;
    put(&*remote.node.home(), "before", TIMEOUT).await.unwrap();
    let second = record(&[&us, &ap], &ap, Some(&first), us.cluster.head() + 1);
    let me = name("eu", "gw-2");
    let tasks = TaskGroup::root("raw");
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    let reply = hello(&link, &me, second.to_bytes().into()).await;
    assert_eq!(reply, HelloReply::Moved(second.to_bytes()));
    let head = us.cluster.head();
    let timeout = Duration::from_millis(300);
    let error = put(&*remote.node.home(), "after", timeout)
        .await
        .unwrap_err();
    assert_ne!(error.outcome, Outcome::Rejected);
    assert_eq!(us.cluster.head(), head, "nothing reached the old home");
    assert_eq!(us.hub.status().posture, Some("outranked"));
    assert_eq!(us.hub.topologies().borrow().as_ref(), Some(&second));
    eventually("the node has been told", || {
        remote.node.topologies().borrow().as_ref() == Some(&second)
    })
    .await;
    // Now the other site leads, and the node finds it.
    ap.copy_from(&us).await;
    assert_eq!(ap.cluster.write(b"taken"), second.base);
    ap.allow_writes();
    ap.hub.set_role(&Role::Leading(second));
    put(&*remote.node.home(), "at last", TIMEOUT).await.unwrap();
    remote
        .replica
        .reaches(Revision::new(ap.cluster.head()))
        .await;
    assert_eq!(remote.replica.rebuilt(), 0);
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_tracks_the_position_of_site_mirrors() {
    let sites = Sites::new();
    let (us, ap, _) = two_sites(&sites);
    let mut mirrored = us.hub.site_mirror_position("ap");
    let position = Arc::new(AtomicI64::new(5));
    let shared = Arc::clone(&position);
    ap.node.set_site_mirror(Arc::new(move || {
        Revision::new(shared.load(Ordering::SeqCst))
    }));
    // Into another cluster of that region, and ahead: it says nothing of the site's.
    let other = sites.remote("ap", &[us.address()]).await;
    other.node.set_mirror(Arc::new(|| Revision::new(1000)));
    eventually("the hub has heard of both", || {
        let regions = us.hub.status().regions.unwrap_or_default();
        let nodes = regions.iter().flat_map(|region| &region.nodes);
        nodes.filter(|node| node.mirrored.is_some()).count() == 2
    })
    .await;
    assert_eq!(*mirrored.borrow(), Some(Revision::new(5)));
    for at in 6..20 {
        position.store(at, Ordering::SeqCst);
        ap.node.mirror_advanced();
        let reported = mirrored.wait_for(|reported| *reported == Some(Revision::new(at)));
        let reported = tokio::time::timeout(TIMEOUT, reported).await;
        assert!(reported.is_ok(), "{at}");
    }
    ap.stop().await;
    let gone = mirrored.wait_for(Option::is_none);
    tokio::time::timeout(TIMEOUT, gone).await.unwrap().unwrap();
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossiped_topology_is_not_a_confirmation() {
    let sites = Sites::new();
    let us = sites.site("us", true, &[]);
    us.hub.set_role(&Role::Unknown);
    let ap = sites.site("ap", false, &[us.address()]);
    let first = record(&[&us, &ap], &us, None, FIRST);
    us.hub.observe_topology(&first);
    let is_confirmed = || ap.node.confirmed_regions().borrow().contains("us");
    eventually("the node has heard it", || {
        ap.node.topologies().borrow().as_ref() == Some(&first)
    })
    .await;
    assert!(!is_confirmed());
    // Its own home says so.
    us.hub.confirm_topology(&first);
    eventually("the hub has answered", is_confirmed).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_certificate_cannot_stop_a_hub_or_report_a_sites_mirror() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    let forged = record(&[&us, &ap], &ap, Some(&first), FIRST + 1).unsigned();
    let topology = bytes::Bytes::from(forged.to_bytes());
    let (me, tasks) = (name("ap", "stolen"), TaskGroup::root("raw"));
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    let (mut send, _recv) = link.open(StreamKind::Control).await.unwrap();
    let hello = wire::Hello {
        protocol: wire::PROTOCOL,
        name: Some((&me).into()),
        topology: topology.clone(),
        ..Default::default()
    };
    let oversized = wire::Hello {
        relay: Some("x".repeat(1000)),
        ..hello.clone()
    };
    let second = endpoint.connect_hub(&us.address()).await.unwrap();
    let (mut request, mut reply) = second.open(StreamKind::Control).await.unwrap();
    request
        .message(&wire::Control::from(Body::Hello(oversized)))
        .await
        .unwrap();
    assert!(reply.message::<wire::Control>().await.is_err());
    for body in [Body::Hello(hello), Body::TopologyUpdate(wire::TopologyUpdate { topology })] {
        send.message(&wire::Control::from(body)).await.unwrap();
    }
    let beat = wire::Heartbeat {
        sequence: 1,
        epoch: u64::MAX,
        mirrored: Some(1000),
        is_site_mirror: true,
        ..Default::default()
    };
    eventually("the hub has received everything", || {
        link.send_datagram(prost::Message::encode_to_vec(&beat).into());
        let regions = us.hub.status().regions.unwrap();
        let mut nodes = regions.iter().flat_map(|region| &region.nodes);
        let rejected = us.hub.trust().rejected().unwrap_or_default();
        nodes.any(|node| node.mirrored.is_some()) && rejected.count == 2
    })
    .await;
    assert_eq!(*us.hub.site_mirror_position("ap").borrow(), None);
    assert!(!us.hub.has_hub_right(&me));
    assert_eq!(us.hub.status().posture, Some("leading"));
    put(&*us.hub.home(), "after", TIMEOUT).await.unwrap();
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}
