//! The fixture for tests of whole hubs and nodes: starts them in front of an embedded home, and compares their replicas
//! with that home.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_embedded::EmbeddedHome;
use meridian_home::{Call, Home, Method, ReadIndex};
use meridian_keyspace::{HistoryLimits, Revision};
use meridian_link::testing::{Authority, CertKind, TIMEOUT, noise};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use prost::Message;
use tokio::sync::watch;

use super::replica::{Replica, records};
use crate::{
    Components, Host, Hub, HubConfig, HubSource,
    node::NodeConfig,
    replica::ReplicaSource,
    status::LinkStatus,
    testing::{put_key, serving},
};

pub(crate) struct Setup {
    pub(crate) window_bytes: usize,
    pub(crate) history: HistoryLimits,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Compact {
    #[prost(int64, tag = "1")]
    revision: i64,
}

pub(crate) struct Fixture {
    pub(crate) pki: Authority,
    home: Arc<EmbeddedHome>,
    setup: Setup,
    tasks: TaskGroup,
    home_tasks: TaskGroup,
}

pub(crate) struct RunningHub {
    pub(crate) hub: Hub,
    pub(crate) address: String,
    pub(crate) replica: Arc<Replica>,
    tasks: TaskGroup,
}

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) node: crate::Node,
    pub(crate) replica: Arc<Replica>,
    tasks: TaskGroup,
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with(Setup {
            window_bytes: 64 << 20,
            history: HistoryLimits::UNLIMITED,
        })
        .await
    }

    pub(crate) async fn with(setup: Setup) -> Self {
        let home_tasks = TaskGroup::root("home");
        let home = EmbeddedHome::start(&home_tasks);
        let fixture = Self {
            pki: Authority::new(),
            home,
            setup,
            tasks: TaskGroup::root("test"),
            home_tasks,
        };
        fixture.write(3).await;
        fixture
    }

    pub(crate) async fn hub(&self, name: &str) -> RunningHub {
        let me = meridian_link::testing::node("us", name);
        let tasks = self.tasks.child(name);
        let config = HubConfig {
            link: self.pki.issue(&me, CertKind::Hub),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            window_bytes: self.setup.window_bytes,
            certificate_users: Vec::new(),
            me,
        };
        let home = Arc::clone(&self.home);
        let document = format!("\"us/{name}\"");
        let host = Host::new(crate::open_trust(&config.link).unwrap(), &tasks);
        let source = HubSource {
            state: watch::channel(serving()).1,
            cluster: home.clone(),
            log: home.clone(),
            is_gated: false,
        };
        let hub = Hub::start(config, &host, source, &tasks).unwrap();
        hub.serve(home);
        let replica = Replica::start(hub.log(), self.setup.history, &tasks);
        attach(&host, &replica, document);
        replica.reaches(self.revision().await).await;
        RunningHub {
            address: hub.local_addr().to_string(),
            hub,
            replica,
            tasks,
        }
    }

    pub(crate) fn node(&self, region: &str, name: &str, hubs: &[&str]) -> Node {
        let me = meridian_link::testing::node(region, name);
        let tasks = self.tasks.child(&me);
        let document = format!("\"{me}\"");
        let config = NodeConfig {
            hubs: hubs.iter().map(|&hub| hub.to_owned()).collect(),
            listen: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))),
            advertise: None,
            link: self.pki.issue(&me, CertKind::Member),
            window_bytes: self.setup.window_bytes,
            me,
        };
        let node = crate::Node::start(config, &tasks).unwrap();
        let replica = Replica::start(node.log(), self.setup.history, &tasks);
        attach(node.host(), &replica, document);
        Node {
            name: name.to_owned(),
            node,
            replica,
            tasks,
        }
    }

    pub(crate) async fn write(&self, count: u32) {
        for n in 0..count {
            self.put(
                format!("key/{}", n % 100),
                format!("value {n} of some length"),
            )
            .await;
        }
    }

    /// Writes `count` keys with incompressible values of 64 KiB.
    pub(crate) async fn write_large(&self, count: u32) {
        let puts = stream::iter(0..count)
            .map(|n| self.put(format!("large/{n}"), noise(n.into(), 64 << 10)));
        puts.buffer_unordered(8).for_each(|()| async {}).await;
    }

    async fn put(&self, key: String, value: impl Into<Bytes>) {
        put_key(&*self.home, key, value).await;
    }

    pub(crate) async fn compact(&self) {
        let compact = Compact {
            revision: self.revision().await.get(),
        };
        let call = Call::new(Method::KvCompact, compact.encode_to_vec().into());
        self.home.unary(call).await.unwrap();
    }

    pub(crate) async fn revision(&self) -> Revision {
        self.home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap()
            .revision
    }

    /// Waits for the replica to catch up, and compares it with the home.
    pub(crate) async fn assert_converges(&self, replica: &Replica) {
        replica.reaches(self.revision().await).await;
        let mut snapshot = self.home.snapshot().await.unwrap();
        let mut expected = Vec::new();
        while let Some(page) = snapshot.pages.next().await {
            expected.extend(page.unwrap());
        }
        let actual = records(&replica.replica().unwrap());
        assert_eq!(actual.len(), expected.len());
        for (actual, expected) in actual.iter().zip(&expected) {
            assert_eq!(actual.fields(), expected.fields());
        }
    }

    pub(crate) async fn stop(self) {
        assert!(self.tasks.failure().is_none(), "{:?}", self.tasks.failure());
        let stopped = self.tasks.stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
        self.home_tasks.stop(Duration::from_secs(5)).await;
    }
}

fn attach(host: &Host, replica: &Arc<Replica>, document: String) {
    host.attach(Components {
        replica: replica.clone(),
        status: Box::new(move || document.clone()),
        gateway_urls: None,
        mirror: None,
    });
}

impl RunningHub {
    pub(crate) async fn stop(self) {
        let stopped = self.tasks.stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
    }
}

impl Node {
    pub(crate) fn status(&self) -> LinkStatus {
        self.node.status()
    }

    pub(crate) fn address(&self) -> String {
        self.node.local_addr().to_string()
    }

    pub(crate) async fn loaded(&self) {
        self.replica.reaches(Revision::new(1)).await;
    }

    pub(crate) async fn stop(self) {
        let stopped = self.tasks.stop(TIMEOUT).await;
        assert!(stopped.is_clean(), "{stopped:?}");
    }
}
