//! Sites that can be home: a scripted cluster each, a hub beside it and a node that links to the hub of
//! another site; and who moves the home between them.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use meridian_delegate::{
    Hub, HubConfig, Node, NodeConfig, NodeName, Phase, Role, ReplicaSource, Succession, Topology,
};
use meridian_home::{Call, CallError, Home, HomeStatus, ReadIndex, Replies, Reply, ResponseHeader, StreamCall};
use meridian_keyspace::{Commit, Record, Revision, record::Fields};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

use super::{
    pki::Pki,
    replica::Replica,
    world::{TIMEOUT, eventually},
};

/// The virtual cluster's id, and what the sites' own begin with.
const CLUSTER: u64 = 7;

/// The first revision of every cluster.
pub(crate) const FIRST: i64 = 2;

/// A cluster of which the keyspace is there: each call writes the key that it names.
pub(crate) struct Cluster {
    id: u64,
    log: Mutex<Vec<Commit>>,
    head: watch::Sender<i64>,
    /// A write that comes while it is not home is a fault.
    is_home: watch::Sender<bool>,
}

fn commit_of(revision: i64, key: &[u8]) -> Commit {
    let record = Record::new(Fields {
        key,
        value: b"a value",
        create_revision: Revision::new(revision),
        mod_revision: Revision::new(revision),
        version: 1,
        ..Fields::default()
    });
    Commit {
        revision: Revision::new(revision),
        records: vec![record],
    }
}

impl Cluster {
    fn new(id: u64, is_home: bool) -> Arc<Self> {
        let first = commit_of(FIRST, b"first");
        Arc::new(Self {
            id,
            log: Mutex::new(vec![first]),
            head: watch::Sender::new(FIRST),
            is_home: watch::Sender::new(is_home),
        })
    }

    /// Writes one revision, as a client or the site itself.
    pub(crate) fn write(&self, key: &[u8]) -> i64 {
        let mut log = self.log.lock();
        let revision = log.last().unwrap().revision.get() + 1;
        log.push(commit_of(revision, key));
        self.head.send_replace(revision);
        revision
    }

    /// Takes in what the other has more, up to `to`.
    fn mirror(&self, other: &Self, to: i64) {
        let mut log = self.log.lock();
        let head = log.last().unwrap().revision.get();
        let other = other.log.lock();
        let more = other
            .iter()
            .filter(|c| (head + 1..=to).contains(&c.revision.get()));
        log.extend(more.cloned());
        self.head.send_replace(log.last().unwrap().revision.get());
    }

    pub(crate) fn head(&self) -> i64 {
        *self.head.borrow()
    }

    /// Which key each revision wrote.
    pub(crate) fn keys(&self) -> BTreeMap<i64, Vec<u8>> {
        let log = self.log.lock();
        let key = |c: &Commit| (c.revision.get(), c.records[0].key().to_vec());
        log.iter().map(key).collect()
    }

    fn from(&self, first: i64) -> Vec<Commit> {
        let log = self.log.lock();
        log.iter()
            .filter(|c| c.revision.get() >= first)
            .cloned()
            .collect()
    }
}

/// What a put is answered with here: etcd's header alone.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "1")]
    cluster_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

/// The revision of an answer, which comes under the virtual cluster's id from whichever site.
pub(crate) fn revision_of(reply: &Reply) -> i64 {
    let response = PutResponse::decode(reply.message.clone()).unwrap();
    let header = response.header.unwrap();
    assert_eq!(header.cluster_id, CLUSTER);
    header.revision
}

struct ClusterHome(Arc<Cluster>);

#[async_trait]
impl Home for ClusterHome {
    fn describe(&self) -> HomeStatus {
        HomeStatus {
            kind: "etcd",
            replicated: true,
            version: None,
            endpoints: Vec::new(),
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        assert!(
            *self.0.is_home.borrow(),
            "a write came to a cluster that is not home"
        );
        let revision = self.0.write(&call.message);
        // Some writes are under way when the home is to move.
        tokio::time::sleep(Duration::from_millis(2)).await;
        let header = Some(Header {
            cluster_id: self.0.id,
            revision,
        });
        let response = PutResponse { header };
        Ok(Reply {
            metadata: MetadataMap::new(),
            message: response.encode_to_vec().into(),
        })
    }

    async fn stream(&self, _call: StreamCall) -> Result<Replies, CallError> {
        Err(CallError::no_connection())
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        Ok(ResponseHeader {
            cluster_id: self.0.id,
            member_id: 1,
            raft_term: 1,
            revision: Revision::new(self.0.head()),
        })
    }

}

#[async_trait]
impl Log for ClusterHome {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let header = self.read_index(ReadIndex::Node).await?;
        let mut records = BTreeMap::new();
        for commit in self.0.from(0) {
            if commit.revision <= header.revision {
                records.insert(commit.records[0].key().to_vec(), commit.records[0].clone());
            }
        }
        Ok(LogSnapshot {
            revision: header.revision,
            keys_total: records.len() as u64,
            pages: stream::iter([Ok(records.into_values().collect())]).boxed(),
        })
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let cluster = Arc::clone(&self.0);
        Ok(stream::unfold(from.get(), move |first| {
            let cluster = Arc::clone(&cluster);
            async move {
                let mut head = cluster.head.subscribe();
                head.wait_for(|head| *head >= first).await.unwrap();
                let commits = cluster.from(first);
                let next = commits.last().unwrap().revision.get() + 1;
                Some((Ok(commits), next))
            }
        })
        .boxed())
    }
}

pub(crate) struct Site {
    pub(crate) region: String,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) hub: Hub,
    pub(crate) node: Node,
    pub(crate) replica: Arc<Replica>,
    tasks: TaskGroup,
}

pub(crate) struct Sites {
    pub(crate) pki: Pki,
    tasks: TaskGroup,
}

/// A node of a region without a home.
pub(crate) struct Remote {
    pub(crate) node: Node,
    pub(crate) replica: Arc<Replica>,
}

pub(crate) fn name(region: &str, name: &str) -> NodeName {
    NodeName {
        region: region.to_owned(),
        name: name.to_owned(),
    }
}

impl Sites {
    pub(crate) fn new() -> Self {
        Self {
            pki: Pki::new(),
            tasks: TaskGroup::root("sites"),
        }
    }

    /// A site whose node knows the hubs at `hubs`.
    pub(crate) fn site(&self, region: &str, is_home: bool, hubs: &[String]) -> Site {
        let tasks = self.tasks.child(region);
        let cluster = Cluster::new(CLUSTER + u64::from(!is_home), is_home);
        let me = name(region, "hub");
        let config = HubConfig {
            link: self.pki.issue(&me, true),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            window_bytes: super::LARGE,
            me,
        };
        let home = Arc::new(ClusterHome(Arc::clone(&cluster)));
        let hub = Hub::start(config, home.clone(), home, &tasks).unwrap();
        let replica = Replica::start(
            hub.log(),
            meridian_keyspace::WindowLimits::UNLIMITED,
            &tasks,
        );
        hub.set_replica(Arc::clone(&replica) as Arc<dyn ReplicaSource>);
        let node = self.start_node(&name(region, "node"), true, hubs, &tasks);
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

    fn start_node(&self, me: &NodeName, is_hub: bool, hubs: &[String], tasks: &TaskGroup) -> Node {
        let config = NodeConfig {
            hubs: hubs.to_vec(),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            advertise: None,
            link: self.pki.issue(me, is_hub),
            window_bytes: super::LARGE,
            me: me.clone(),
        };
        Node::start(config, tasks).unwrap()
    }

    /// A node elsewhere, with a replica, that knows the hubs at `hubs`.
    pub(crate) async fn remote(&self, region: &str, hubs: &[String]) -> Remote {
        self.remote_named(&name(region, "gw-1"), hubs).await
    }

    /// The same by its name.
    pub(crate) async fn remote_named(&self, me: &NodeName, hubs: &[String]) -> Remote {
        let tasks = self.tasks.child(me);
        let node = self.start_node(me, false, hubs, &tasks);
        let limits = meridian_keyspace::WindowLimits::UNLIMITED;
        let replica = Replica::start(node.log(), limits, &tasks);
        node.set_replica(Arc::clone(&replica) as Arc<dyn ReplicaSource>);
        replica.reaches(Revision::new(FIRST)).await;
        Remote { node, replica }
    }

    pub(crate) async fn stop(self) {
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

    pub(crate) fn address(&self) -> String {
        self.hub.local_addr().to_string()
    }

    pub(crate) async fn stop(&self) {
        let stopped = self.tasks.clone().stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
    }

    /// Writes may come to this site's cluster.
    pub(crate) fn allow_writes(&self) {
        self.cluster.is_home.send_replace(true);
    }

    /// The home's log comes here from `other`, up to its end.
    pub(crate) async fn copy_from(&self, other: &Site) {
        self.cluster.mirror(&other.cluster, other.cluster.head());
    }
}

/// The record of a home that is `home`'s since `base`; `former` is the one before.
pub(crate) fn record(
    sites: &[&Site],
    home: &Site,
    former: Option<&Topology>,
    base: i64,
) -> Topology {
    let mut succession = former.map_or_else(Vec::new, |former| former.succession.clone());
    let epoch = former.map_or(1, |former| former.epoch + 1);
    succession.push(Succession {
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
        places: Vec::new(),
        signature: None,
    })
}

/// Moves the home as the protocol of switchover does; the new record.
pub(crate) async fn switch_over(sites: &[&Site], from: &Site, to: &Site, now: &Topology) -> Topology {
    let fenced = Topology {
        phase: Phase::Fenced {
            to: to.region.clone(),
            id: "m1".to_owned(),
        },
        ..now.clone()
    };
    from.cluster.write(b"fenced");
    let pause = from.hub.pause_writes();
    from.hub.set_role(&Role::Paused(from.sign(fenced)));
    assert!(pause.drained(Instant::now() + TIMEOUT).await);
    let handed = Topology {
        phase: Phase::Handed {
            to: to.region.clone(),
            id: "m1".to_owned(),
        },
        ..now.clone()
    };
    from.hub.set_role(&Role::Paused(from.sign(handed)));
    let base = from.cluster.write(b"handed") + 1;
    from.cluster.is_home.send_replace(false);
    to.copy_from(from).await;
    assert_eq!(to.cluster.write(b"taken"), base);
    to.cluster.is_home.send_replace(true);
    let record = record(sites, to, Some(now), base);
    to.hub.set_role(&Role::Leading(record.clone()));
    from.node.observe_topology(&record);
    from.hub.set_role(&Role::Standby(record.clone()));
    drop(pause);
    from.copy_from(to).await;
    let is_connected = || from.node.status().hub == Some(format!("{}/hub", to.region));
    eventually("the old site's node has found the new home", is_connected).await;
    record
}
