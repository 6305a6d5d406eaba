//! Nodes, their logs and their calls follow the home as it moves between two fake clusters.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use meridian_home::release::{Durability, HomeLease, ReleasePolicy, RequiredStandbys};
use meridian_home::{Call, CallError, EPOCH, Home, Method, Outcome, ReadIndex, Reply};
use meridian_keyspace::Revision;
use meridian_revlog::{
    Epoch,
    topology::{EpochEntry, Phase, Role, Topology},
};
use meridian_runtime::TaskGroup;
use prost::Message;

use super::replica::Replica;
use crate::{
    Hub, Node,
    hub::HubConfig,
    link::{
        Endpoint, RecvStream, StreamError, StreamKind,
        wire::{self, ControlBody},
    },
    name::NodeName,
    node::NodeConfig,
    replica::ReplicaSource,
    testing::{
        Authority, CertKind, TIMEOUT, eventually,
        log::{FakeCluster, PutResponse},
        node,
    },
};

/// The first home's cluster id. All responses must carry it.
const CLUSTER: u64 = 7;

const FIRST: i64 = 2;

fn revision_of(reply: &Reply) -> i64 {
    let header = PutResponse::decode(reply.message.clone()).unwrap().header;
    assert_eq!(header.cluster_id, CLUSTER);
    header.revision
}

struct Site {
    region: String,
    cluster: Arc<FakeCluster>,
    hub: Hub,
    node: Node,
    replica: Arc<Replica>,
    tasks: TaskGroup,
}

struct Sites {
    pki: Authority,
    tasks: TaskGroup,
}

/// A node in a region that is not a site.
struct Remote {
    node: Node,
    replica: Arc<Replica>,
}

impl Sites {
    fn new() -> Self {
        Self {
            pki: Authority::new(),
            tasks: TaskGroup::root("sites"),
        }
    }

    fn site(&self, region: &str, is_home: bool, hubs: &[String]) -> Site {
        let tasks = self.tasks.child(region);
        let cluster = FakeCluster::new(CLUSTER + u64::from(!is_home), FIRST - 1);
        cluster.put(b"first");
        cluster.is_standby.store(!is_home, Ordering::SeqCst);
        let me = node(region, "hub");
        let config = HubConfig {
            link: self.pki.issue(&me, CertKind::Hub),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            window_bytes: 64 << 20,
            me,
        };
        let hub = Hub::start(config, cluster.clone(), cluster.clone(), &tasks).unwrap();
        let replica = Replica::start(
            hub.log(),
            meridian_keyspace::HistoryLimits::UNLIMITED,
            &tasks,
        );
        hub.set_replica(Arc::clone(&replica) as Arc<dyn ReplicaSource>);
        let node = self.start_node(&node(region, "node"), CertKind::Hub, hubs, &tasks);
        hub.set_uplink(&node);
        Site {
            region: region.to_owned(),
            cluster,
            hub,
            node,
            replica,
            tasks,
        }
    }

    fn start_node(
        &self,
        me: &NodeName,
        kind: CertKind,
        hubs: &[String],
        tasks: &TaskGroup,
    ) -> Node {
        let config = NodeConfig {
            hubs: hubs.to_vec(),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            advertise: None,
            link: self.pki.issue(me, kind),
            window_bytes: 64 << 20,
            me: me.clone(),
        };
        Node::start(config, tasks).unwrap()
    }

    async fn remote(&self, region: &str, hubs: &[String]) -> Remote {
        self.remote_named(&node(region, "gw-1"), hubs).await
    }

    async fn remote_named(&self, me: &NodeName, hubs: &[String]) -> Remote {
        let tasks = self.tasks.child(me);
        let node = self.start_node(me, CertKind::Member, hubs, &tasks);
        let limits = meridian_keyspace::HistoryLimits::UNLIMITED;
        let replica = Replica::start(node.log(), limits, &tasks);
        node.set_replica(Arc::clone(&replica) as Arc<dyn ReplicaSource>);
        replica.reaches(Revision::new(FIRST)).await;
        Remote { node, replica }
    }

    async fn stop(self) {
        assert!(self.tasks.failure().is_none(), "{:?}", self.tasks.failure());
        let stopped = self.tasks.stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
    }
}

impl Site {
    fn sign(&self, record: Topology) -> Topology {
        let key = meridian_revlog::topology::KeyVersion::default();
        self.hub.trust().sign(record, key).unwrap()
    }

    fn address(&self) -> String {
        self.hub.local_addr().to_string()
    }

    async fn stop(&self) {
        let stopped = self.tasks.clone().stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
    }

    fn allow_writes(&self) {
        self.cluster.is_standby.store(false, Ordering::SeqCst);
    }
}

/// Returns the signed record of the epoch after `former`, which starts at revision `base`.
fn record(sites: &[&Site], home: &Site, former: Option<&Topology>, base: i64) -> Topology {
    let mut succession = former.map_or_else(Vec::new, |former| former.succession.clone());
    let epoch = former.map_or(1, |former| former.epoch + 1);
    succession.push(EpochEntry {
        epoch,
        base,
        home: home.region.clone(),
        lossy: false,
    });
    home.sign(Topology {
        v: 1,
        epoch,
        home: home.region.clone(),
        base,
        cluster_id: CLUSTER,
        phase: Phase::Open,
        turn: 0,
        succession,
        sites: sites
            .iter()
            .map(|site| (site.region.clone(), vec![site.address()]))
            .collect(),
        site_slots: Vec::new(),
        signature: None,
    })
}

/// Performs the steps of a switchover. Returns the new record.
async fn switch_over(sites: &[&Site], from: &Site, to: &Site, now: &Topology) -> Topology {
    let fenced = Topology {
        phase: Phase::Fenced {
            to: to.region.clone(),
            id: "m1".to_owned(),
        },
        ..now.clone()
    };
    from.cluster.put(b"fenced");
    let pause = from.hub.pause_writes();
    from.hub.set_role(&Role::Paused(from.sign(fenced)));
    assert!(pause.drained(Instant::now() + TIMEOUT).await);
    let handed = Topology {
        phase: Phase::HandedOver {
            to: to.region.clone(),
            id: "m1".to_owned(),
        },
        ..now.clone()
    };
    from.hub.set_role(&Role::Paused(from.sign(handed)));
    let base = from.cluster.put(b"handed") + 1;
    from.cluster.is_standby.store(true, Ordering::SeqCst);
    to.cluster.copy_from(&from.cluster);
    assert_eq!(to.cluster.put(b"taken"), base);
    to.allow_writes();
    let record = record(sites, to, Some(now), base);
    to.hub.set_role(&Role::Leading(record.clone()));
    from.node.observe_topology(&record);
    from.hub.set_role(&Role::Standby(record.clone()));
    drop(pause);
    from.cluster.copy_from(&to.cluster);
    let is_connected = || from.node.status().hub == Some(format!("{}/hub", to.region));
    eventually("the old site's node has found the new home", is_connected).await;
    record
}

/// The revision and key of each acknowledged write.
type Acknowledged = Vec<(i64, String)>;

async fn put(home: &dyn Home, key: &str, timeout: Duration) -> Result<i64, CallError> {
    let call = Call {
        deadline: Some(Instant::now() + timeout),
        ..Call::new(Method::KvPut, key.to_owned().into())
    };
    home.unary(call).await.map(|reply| revision_of(&reply))
}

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

/// Checks that every read index includes all writes acknowledged before it.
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

/// Starts two sites. The first is the home, in epoch 1.
fn two_sites(sites: &Sites) -> (Site, Site, Topology) {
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
    // The node finds the second hub in the topology record.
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
        eventually("the node uses the new hub", || {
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

/// Otherwise two standbys could forward a call back and forth.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_does_not_forward_to_a_forwarding_hub() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    eventually("ap's uplink is connected", || {
        ap.node.status().hub.as_deref() == Some("us/hub")
    })
    .await;
    put(&*ap.node.home(), "while us is home", TIMEOUT)
        .await
        .unwrap();
    switch_over(&[&us, &ap], &us, &ap, &first).await;
    let put = put(
        &*ap.node.home(),
        "not forwarded",
        Duration::from_millis(200),
    )
    .await;
    assert_eq!(put.unwrap_err().outcome, Outcome::NotSent);
    // Other callers may still use the old hub.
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
        // Checks the cluster id.
        revision_of(&reply);
        reply
            .metadata
            .get(EPOCH)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    };
    let header = us
        .hub
        .home()
        .read_index(ReadIndex::Anonymous)
        .await
        .unwrap();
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
        let me = node("eu", &format!("gw-{n}"));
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
        eventually("the region uses the new hub", || {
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
        eventually("the log reaches the newest epoch", || {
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
        us.cluster.put(format!("kept/{n}").as_bytes());
    }
    ap.cluster.copy_from(&us.cluster);
    let base = ap.cluster.head() + 1;
    for n in 0..10 {
        us.cluster.put(format!("lost/{n}").as_bytes());
    }
    remote
        .replica
        .reaches(Revision::new(us.cluster.head()))
        .await;
    us.stop().await;
    assert_eq!(ap.cluster.put(b"taken"), base);
    let second = record(&[&us, &ap], &ap, Some(&first), base);
    ap.allow_writes();
    ap.hub.set_role(&Role::Leading(second));
    let reported = || remote.replica.diverged() == Some((Epoch::new(2), Revision::new(base)));
    eventually("the divergence is reported", reported).await;
    for n in 0..10 {
        put(&*remote.node.home(), &format!("next/{n}"), TIMEOUT)
            .await
            .unwrap();
    }
    remote
        .replica
        .reaches(Revision::new(ap.cluster.head()))
        .await;
    eventually("the replica is rebuilt without the lost keys", || {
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
    let me = node("eu", "gw-1");
    let tasks = TaskGroup::root("raw");
    let endpoint =
        Endpoint::open(None, &sites.pki.issue(&me, CertKind::Member), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&ap.address()).await.unwrap();
    let (mut send, mut recv) = link.open(StreamKind::Log).await.unwrap();
    let subscribe = wire::SubscribeRequest {
        from: FIRST,
        epoch: 1,
        ..Default::default()
    };
    send.message(&subscribe).await.unwrap();
    let reply: wire::LogReply = recv.message_within(TIMEOUT).await.unwrap();
    assert_eq!(
        reply.into_result().unwrap_err().reason(),
        wire::RejectReason::NotServing
    );
    let (mut send, mut recv) = link.open(StreamKind::Snapshot).await.unwrap();
    send.message(&wire::SnapshotRequest::default())
        .await
        .unwrap();
    let reply: wire::SnapshotReply = recv.message_within(TIMEOUT).await.unwrap();
    assert_eq!(
        reply.into_result().unwrap_err().reason(),
        wire::RejectReason::NotServing
    );
    assert_eq!(
        hello(&link, &me, Default::default()).await,
        HelloReply::Moved(first.to_bytes())
    );
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}

/// A reset would discard the messages that the node has not read yet.
#[tokio::test]
async fn hub_ends_sessions_without_resetting_the_control_stream() {
    async fn next(recv: &mut RecvStream) -> Option<ControlBody> {
        match recv.message_within::<wire::Control>(TIMEOUT).await {
            Err(StreamError::Ended) => None,
            message => message.unwrap().body,
        }
    }

    let sites = Sites::new();
    let us = sites.site("us", true, &[]);
    let leading = Role::Leading(record(&[&us], &us, None, FIRST));
    us.hub.set_role(&leading);
    let (me, tasks) = (node("eu", "gw-1"), TaskGroup::root("raw"));
    let endpoint =
        Endpoint::open(None, &sites.pki.issue(&me, CertKind::Member), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    for protocol in [wire::PROTOCOL + 1, wire::PROTOCOL] {
        let (mut send, mut recv) = link.open(StreamKind::Control).await.unwrap();
        let hello = wire::Control::from(ControlBody::Hello(wire::Hello {
            protocol,
            name: Some(me.clone()),
            ..Default::default()
        }));
        send.message(&hello).await.unwrap();
        let reply = next(&mut recv).await;
        assert!(matches!(reply, Some(ControlBody::Welcome(_))), "{reply:?}");
        if protocol == wire::PROTOCOL {
            // The session ends when the hub leads again.
            us.hub.set_role(&Role::Unknown);
            while !matches!(next(&mut recv).await.unwrap(), ControlBody::Moved(_)) {}
            us.hub.set_role(&leading);
        }
        while next(&mut recv).await.is_some() {}
    }
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}

#[derive(Debug, PartialEq)]
enum HelloReply {
    Welcome,
    Moved(Vec<u8>),
}

async fn hello(link: &crate::Link, me: &crate::NodeName, topology: bytes::Bytes) -> HelloReply {
    let (mut send, mut recv) = link.open(StreamKind::Control).await.unwrap();
    let hello = wire::Hello {
        protocol: wire::PROTOCOL,
        name: Some(me.clone()),
        topology,
        ..Default::default()
    };
    send.message(&wire::Control::from(ControlBody::Hello(hello)))
        .await
        .unwrap();
    let reply: wire::Control = recv.message_within(TIMEOUT).await.unwrap();
    match reply.body {
        Some(ControlBody::Welcome(_)) => HelloReply::Welcome,
        Some(ControlBody::Moved(moved)) => HelloReply::Moved(moved.topology.to_vec()),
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
    let me = node("eu", "gw-2");
    let tasks = TaskGroup::root("raw");
    let endpoint =
        Endpoint::open(None, &sites.pki.issue(&me, CertKind::Member), &me, &tasks).unwrap();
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
    assert_eq!(us.hub.status().hub_role, Some("superseded"));
    assert_eq!(us.hub.topologies().borrow().as_ref(), Some(&second));
    eventually("the node has the new record", || {
        remote.node.topologies().borrow().as_ref() == Some(&second)
    })
    .await;
    ap.cluster.copy_from(&us.cluster);
    assert_eq!(ap.cluster.put(b"taken"), second.base);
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

/// A site whose cluster has this revision of the first epoch.
#[async_trait::async_trait]
impl crate::SiteService for AtomicI64 {
    /// A value of -n reports revision n without an epoch, as release 0.1 does.
    fn position(&self) -> Option<meridian_revlog::Position> {
        let revision = self.load(Ordering::SeqCst);
        Some(
            wire::LogPosition {
                epoch: (revision >= 0).into(),
                revision: revision.abs(),
            }
            .into(),
        )
    }

    fn answer_heartbeat(&self, region: &str, request: &[u8]) -> Option<bytes::Bytes> {
        Some([request, region.as_bytes()].concat().into())
    }

    async fn store_lease(
        &self,
        _: meridian_home::durability::LeaseChange,
        _: meridian_revlog::Position,
    ) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_tracks_the_position_of_site_mirrors() {
    let sites = Sites::new();
    let (us, ap, _) = two_sites(&sites);
    let mut mirrored = us.hub.site_mirror_position("ap");
    let position = Arc::new(AtomicI64::new(5));
    let shared = Arc::clone(&position);
    ap.node.set_site_mirror(shared);
    // This mirror is further ahead, but it is not the site's.
    let other = sites.remote("ap", &[us.address()]).await;
    other.node.set_mirror(Arc::new(|| Revision::new(1000)));
    eventually("both mirrors have reported", || {
        let regions = us.hub.status().regions.unwrap_or_default();
        let nodes = regions.iter().flat_map(|region| &region.nodes);
        nodes.filter(|node| node.mirrored.is_some()).count() == 2
    })
    .await;
    assert_eq!(*mirrored.borrow(), Some(Revision::new(5)));
    assert_eq!(
        us.hub.heartbeat("ap", "from ".into()).await,
        Some("from us".into())
    );
    assert_eq!(us.hub.heartbeat("eu", "from ".into()).await, None);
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
    eventually("the node has the record", || {
        ap.node.topologies().borrow().as_ref() == Some(&first)
    })
    .await;
    assert!(!is_confirmed());
    us.hub.confirm_topology(&first);
    eventually("the hub confirms the record", is_confirmed).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_certificate_cannot_stop_a_hub_or_report_a_sites_mirror() {
    let sites = Sites::new();
    let (us, ap, first) = two_sites(&sites);
    let forged = record(&[&us, &ap], &ap, Some(&first), FIRST + 1).unsigned();
    let topology = bytes::Bytes::from(forged.to_bytes());
    let (me, tasks) = (node("ap", "stolen"), TaskGroup::root("raw"));
    let endpoint =
        Endpoint::open(None, &sites.pki.issue(&me, CertKind::Member), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    let (mut send, _recv) = link.open(StreamKind::Control).await.unwrap();
    let hello = wire::Hello {
        protocol: wire::PROTOCOL,
        name: Some(me.clone()),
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
        .message(&wire::Control::from(ControlBody::Hello(oversized)))
        .await
        .unwrap();
    assert!(reply.message::<wire::Control>().await.is_err());
    for body in [
        ControlBody::Hello(hello),
        ControlBody::TopologyUpdate(wire::TopologyUpdate { topology }),
    ] {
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
    assert_eq!(us.hub.status().hub_role, Some("leading"));
    put(&*us.hub.home(), "after", TIMEOUT).await.unwrap();
    tasks.stop(TIMEOUT).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_leaves_a_hub_without_a_lease_for_the_new_home() {
    let sites = Sites::new();
    // The sites are not connected to each other.
    let (us, ap) = (sites.site("us", true, &[]), sites.site("ap", false, &[]));
    let first = record(&[], &us, None, FIRST);
    us.hub.set_role(&Role::Leading(first.clone()));
    ap.hub.set_role(&Role::Standby(first.clone()));
    let remote = sites.remote("eu", &[us.address(), ap.address()]).await;
    us.hub.set_release_policy(ReleasePolicy {
        lease: HomeLease::None,
        ..ReleasePolicy::default()
    });
    let base = ap.cluster.put(b"taken");
    ap.allow_writes();
    ap.hub
        .set_role(&Role::Leading(record(&[], &ap, Some(&first), base)));
    assert_eq!(
        put(&*remote.node.home(), "key", TIMEOUT).await.unwrap(),
        base + 1
    );
    assert_eq!(us.cluster.head(), FIRST);
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_required_site_in_the_current_epoch_releases_revisions() {
    let sites = Sites::new();
    let us = sites.site("us", true, &[]);
    us.hub
        .set_standbys(["ap", "eu"].map(str::to_owned).into(), Durability::Standby);
    let first = record(&[&us], &us, None, FIRST);
    us.hub.set_role(&Role::Leading(first.clone()));
    let require = |standbys| {
        us.hub.set_release_policy(ReleasePolicy {
            standbys,
            ..ReleasePolicy::default()
        })
    };
    let join = |region, kind, revision| {
        let node = sites.start_node(&node(region, "n"), kind, &[us.address()], &sites.tasks);
        let position = Arc::new(AtomicI64::new(revision));
        node.set_site_mirror(position.clone());
        (node, position)
    };
    let reported = |nodes, revision| {
        let regions = us.hub.status().regions.unwrap_or_default();
        regions
            .iter()
            .filter(|region| region.nodes[0].mirrored == Some(revision))
            .count()
            == nodes
    };
    let is_held = async || {
        tokio::time::timeout(
            Duration::from_millis(100),
            us.hub.home().read_index(ReadIndex::Node),
        )
        .await
        .is_err()
    };

    let _others = [
        join("ap", CertKind::Member, FIRST),
        join("sa", CertKind::Hub, FIRST),
    ];
    eventually("a gateway and an unknown site report", || {
        reported(2, FIRST)
    })
    .await;
    assert!(is_held().await);
    require(RequiredStandbys::All(["ap".to_owned()].into()));
    let (_eu, position) = join("eu", CertKind::Hub, FIRST);
    eventually("a site that is not required reports", || reported(3, FIRST)).await;
    assert!(is_held().await);
    require(RequiredStandbys::Any);
    us.hub.home().read_index(ReadIndex::Node).await.unwrap();

    position.store(-FIRST, Ordering::SeqCst);
    eventually("a position without an epoch is void", || reported(1, 0)).await;
    position.store(FIRST, Ordering::SeqCst);
    eventually("the site reports again", || reported(3, FIRST)).await;

    let base = us.cluster.put(b"second epoch");
    us.hub
        .set_role(&Role::Leading(record(&[&us], &us, Some(&first), base)));
    position.store(base, Ordering::SeqCst);
    eventually("the position of the first epoch is void", || reported(1, 0)).await;
    assert!(is_held().await);
    sites.stop().await;
}
