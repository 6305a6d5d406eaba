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
    Endpoint, Kind, Posture,
    link::wire::{self, control::Body},
};
use meridian_home::{Call, CallError, EPOCH, Fate, Home, Method};
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_runtime::TaskGroup;

use super::{
    site::{FIRST, Site, Sites, name, record, revision_of, switch},
    world::{SOON, eventually},
};

/// What of a client's writes was acknowledged: by revision, the key.
type Acknowledged = Vec<(i64, String)>;

async fn put(home: &dyn Home, key: &str, patience: Duration) -> Result<i64, CallError> {
    let call = Call {
        deadline: Some(Instant::now() + patience),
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
        let revision = put(&*home, &key, SOON).await.unwrap();
        acked.fetch_max(revision, Ordering::SeqCst);
        acknowledged.push((revision, key));
    }
    acknowledged
}

/// Asks for read indexes until told to stop: none may fail or miss what was acknowledged before.
async fn reads(home: Arc<dyn Home>, acked: Arc<AtomicI64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        let before = acked.load(Ordering::SeqCst);
        let facts = home.read_index().await.unwrap();
        assert!(
            facts.revision.get() >= before,
            "{} < {before}",
            facts.revision
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Two sites, the first of them home in epoch 1.
fn two(sites: &Sites) -> (Site, Site, meridian_delegate::Topology) {
    let us = sites.site("us", true, &[]);
    let ap = sites.site("ap", false, &[us.address()]);
    let first = record(&[&us, &ap], &us, None, FIRST);
    us.hub.set_posture(&Posture::Leading(first.clone()));
    ap.hub.set_posture(&Posture::StandingBy(first.clone()));
    (us, ap, first)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_fail_no_call_and_miss_or_double_no_revision() {
    let sites = Sites::new();
    let (us, ap, mut now) = two(&sites);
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
        now = switch(&[&us, &ap], from, to, &now).await;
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
        assert_eq!((site.replica.rebuilt(), site.replica.parted()), (0, None));
    }
    assert_eq!(remote.replica.parted(), None);
    assert_eq!(remote.node.status().epoch, 5);
    sites.stop().await;
}

/// Or two that do not lead would pass a call to each other until one has found the third, which does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_passes_nothing_to_one_that_passes_it_on() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    eventually("the node beside ap's hub has linked", || {
        ap.node.status().hub.as_deref() == Some("us/hub")
    })
    .await;
    put(&*ap.node.home(), "while us is home", SOON)
        .await
        .unwrap();
    switch(&[&us, &ap], &us, &ap, &first).await;
    let put = put(&*ap.node.home(), "to and fro", Duration::from_millis(200)).await;
    assert_eq!(put.unwrap_err().fate, Fate::NotSent);
    // Others may go by it until they have found the new home.
    let patience = Duration::from_secs(2);
    self::put(&*us.hub.home(), "passed on", patience)
        .await
        .unwrap();
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_carry_the_first_cluster_s_id_and_the_epoch_of_the_home_that_gave_them() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    let remote = sites.remote("eu", &[us.address()]).await;
    let answered = async |home: Arc<dyn Home>| {
        let call = Call {
            deadline: Some(Instant::now() + SOON),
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
    let facts = us.hub.home().read_index().await.unwrap();
    for home in [us.hub.home(), remote.node.home(), ap.hub.home()] {
        assert_eq!(answered(Arc::clone(&home)).await, "1");
        let seen = home.read_index().await.unwrap();
        assert_eq!(seen.cluster_id, facts.cluster_id);
    }
    switch(&[&us, &ap], &us, &ap, &first).await;
    for home in [us.hub.home(), remote.node.home(), ap.hub.home()] {
        assert_eq!(answered(Arc::clone(&home)).await, "2");
        let seen = home.read_index().await.unwrap();
        assert_eq!(seen.cluster_id, facts.cluster_id);
    }
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_goes_over_with_its_delegate_and_its_members_rebuild_nothing() {
    let sites = Sites::new();
    let (us, ap, mut now) = two(&sites);
    let mut region = Vec::new();
    for n in 1..4 {
        let me = name("eu", &format!("gw-{n}"));
        region.push(sites.remote_named(&me, &[us.address()]).await);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let client = writes(region[0].node.home(), 0, Arc::default(), stop.clone());
    let client = tokio::spawn(client);
    let one_takes_it_from_the_hub = || {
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
        eventually("the region has a delegate", one_takes_it_from_the_hub).await;
        now = switch(&[&us, &ap], from, to, &now).await;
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
    eventually("the region has a delegate", one_takes_it_from_the_hub).await;
    stop.store(true, Ordering::SeqCst);
    client.await.unwrap();
    for remote in &region {
        remote
            .replica
            .reaches(Revision::new(from.cluster.head()))
            .await;
        assert_eq!(
            (remote.replica.rebuilt(), remote.replica.parted()),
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
async fn a_move_that_loses_revisions_tells_where_the_logs_part() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    let remote = sites.remote("eu", &[us.address(), ap.address()]).await;
    for n in 0..10 {
        us.cluster.write(format!("kept/{n}").as_bytes());
    }
    ap.mirrors(&us).await;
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
    ap.cluster_leads();
    ap.hub.set_posture(&Posture::Leading(second));
    let told = || remote.replica.parted() == Some((Epoch::new(2), Revision::new(base)));
    eventually("the reader is told where the logs part", told).await;
    for n in 0..10 {
        put(&*remote.node.home(), &format!("next/{n}"), SOON)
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
async fn a_hub_that_stands_by_serves_nobody() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    us.stop().await;
    let me = name("eu", "gw-1");
    let tasks = TaskGroup::root("raw");
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&ap.address()).await.unwrap();
    let (mut send, mut recv) = link.open(Kind::Log).await.unwrap();
    let subscribe = wire::Subscribe {
        from: FIRST,
        epoch: 1,
        ..Default::default()
    };
    send.message(&subscribe).await.unwrap();
    let reply: wire::LogReply = recv.message_within(SOON).await.unwrap();
    assert_eq!(reply.into_result().unwrap_err().why(), wire::Why::NotHeld);
    let (mut send, mut recv) = link.open(Kind::Snapshot).await.unwrap();
    send.message(&wire::SnapshotRequest::default())
        .await
        .unwrap();
    let reply: wire::SnapshotReply = recv.message_within(SOON).await.unwrap();
    assert_eq!(reply.into_result().unwrap_err().why(), wire::Why::NotHeld);
    assert_eq!(
        hello(&link, &me, Default::default()).await,
        Answer::Moved(first.to_bytes())
    );
    tasks.stop(SOON).await;
    sites.stop().await;
}

#[derive(Debug, PartialEq)]
enum Answer {
    Welcome,
    Moved(Vec<u8>),
}

async fn hello(
    link: &meridian_delegate::Link,
    me: &meridian_delegate::NodeName,
    topology: bytes::Bytes,
) -> Answer {
    let (mut send, mut recv) = link.open(Kind::Control).await.unwrap();
    let hello = wire::Hello {
        protocol: wire::PROTOCOL,
        name: Some(me.into()),
        topology,
        ..Default::default()
    };
    send.message(&wire::Control::from(Body::Hello(hello)))
        .await
        .unwrap();
    let answer: wire::Control = recv.message_within(SOON).await.unwrap();
    match answer.body {
        Some(Body::Welcome(_)) => Answer::Welcome,
        Some(Body::Moved(moved)) => Answer::Moved(moved.topology.to_vec()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_that_hears_of_a_later_epoch_answers_nobody_more() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    let remote = sites.remote("eu", &[us.address()]).await;
    put(&*remote.node.home(), "before", SOON).await.unwrap();
    let second = record(&[&us, &ap], &ap, Some(&first), us.cluster.head() + 1);
    let me = name("eu", "gw-2");
    let tasks = TaskGroup::root("raw");
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    let answer = hello(&link, &me, second.to_bytes().into()).await;
    assert_eq!(answer, Answer::Moved(second.to_bytes()));
    let head = us.cluster.head();
    let patience = Duration::from_millis(300);
    let error = put(&*remote.node.home(), "after", patience)
        .await
        .unwrap_err();
    assert_ne!(error.fate, Fate::Refused);
    assert_eq!(us.cluster.head(), head, "nothing reached the old home");
    assert_eq!(us.hub.status().posture, Some("outranked"));
    assert_eq!(us.hub.topologies().borrow().as_ref(), Some(&second));
    eventually("the node has been told", || {
        remote.node.topologies().borrow().as_ref() == Some(&second)
    })
    .await;
    // Now the other site leads, and the node finds it.
    ap.mirrors(&us).await;
    assert_eq!(ap.cluster.write(b"taken"), second.base);
    ap.cluster_leads();
    ap.hub.set_posture(&Posture::Leading(second));
    put(&*remote.node.home(), "at last", SOON).await.unwrap();
    remote
        .replica
        .reaches(Revision::new(ap.cluster.head()))
        .await;
    assert_eq!(remote.replica.rebuilt(), 0);
    tasks.stop(SOON).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_is_told_how_far_a_regions_mirror_is() {
    let sites = Sites::new();
    let (us, ap, _) = two(&sites);
    let mut mirrored = us.hub.mirrored("ap");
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
        ap.node.mirror_moved();
        let told = mirrored.wait_for(|told| *told == Some(Revision::new(at)));
        let told = tokio::time::timeout(SOON, told).await;
        assert!(told.is_ok(), "{at}");
    }
    ap.stop().await;
    let gone = mirrored.wait_for(Option::is_none);
    tokio::time::timeout(SOON, gone).await.unwrap().unwrap();
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_that_repeats_what_it_has_heard_has_not_answered() {
    let sites = Sites::new();
    let us = sites.site("us", true, &[]);
    us.hub.set_posture(&Posture::Unknown);
    let ap = sites.site("ap", false, &[us.address()]);
    let first = record(&[&us, &ap], &us, None, FIRST);
    us.hub.hear(&first);
    let answered = || ap.node.answered().borrow().contains("us");
    eventually("the node has heard it", || {
        ap.node.topologies().borrow().as_ref() == Some(&first)
    })
    .await;
    assert!(!answered());
    // Its own home says so.
    us.hub.tell(&first);
    eventually("the hub has answered", answered).await;
    sites.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_certificate_cannot_stop_a_hub_or_report_a_sites_mirror() {
    let sites = Sites::new();
    let (us, ap, first) = two(&sites);
    let forged = record(&[&us, &ap], &ap, Some(&first), FIRST + 1).unsigned();
    let topology = bytes::Bytes::from(forged.to_bytes());
    let (me, tasks) = (name("ap", "stolen"), TaskGroup::root("raw"));
    let endpoint = Endpoint::open(None, &sites.pki.issue(&me, false), &me, &tasks).unwrap();
    let link = endpoint.connect_hub(&us.address()).await.unwrap();
    let (mut send, _recv) = link.open(Kind::Control).await.unwrap();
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
    let (mut request, mut reply) = second.open(Kind::Control).await.unwrap();
    request
        .message(&wire::Control::from(Body::Hello(oversized)))
        .await
        .unwrap();
    assert!(reply.message::<wire::Control>().await.is_err());
    for body in [Body::Hello(hello), Body::Told(wire::Told { topology })] {
        send.message(&wire::Control::from(body)).await.unwrap();
    }
    let beat = wire::Heartbeat {
        sequence: 1,
        epoch: u64::MAX,
        mirrored: Some(1000),
        is_of_site: true,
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
    assert_eq!(*us.hub.mirrored("ap").borrow(), None);
    assert!(!us.hub.has_hub_right(&me));
    assert_eq!(us.hub.status().posture, Some("leading"));
    put(&*us.hub.home(), "after", SOON).await.unwrap();
    tasks.stop(SOON).await;
    sites.stop().await;
}
