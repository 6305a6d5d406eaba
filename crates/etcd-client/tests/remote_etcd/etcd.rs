//! A `RemoteHome` that is connected to a test cluster.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb as pb;
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{Call, CallError, Home, Method, ReadIndex};
use meridian_runtime::TaskGroup;
use meridian_testkit::{Etcd, EtcdConfig, Release};
use prost::Message;
use tokio::time::Instant;

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn start(release: &'static Release, members: usize) -> Etcd {
    Etcd::start(&EtcdConfig::new(release, members))
        .await
        .unwrap()
}

pub(super) struct TestHome {
    pub(super) home: Arc<RemoteHome>,
    tasks: TaskGroup,
}

impl TestHome {
    /// Waits until all members are connected and the cluster has a leader.
    pub(super) async fn of(etcd: &Etcd) -> Self {
        Self::with_tls(etcd, None).await
    }

    pub(super) async fn with_tls(etcd: &Etcd, tls: Option<RemoteTls>) -> Self {
        Self::with_config(RemoteConfig {
            tls,
            ..RemoteConfig::of(etcd.endpoints())
        })
        .await
    }

    pub(super) async fn with_config(config: RemoteConfig) -> Self {
        let tasks = TaskGroup::root("test");
        let home = RemoteHome::connect(config, &tasks).unwrap();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let all_connected = home
                .describe()
                .endpoints
                .iter()
                .all(|e| e.version.is_some());
            if all_connected && home.read_index(ReadIndex::Anonymous).await.is_ok() {
                return Self { home, tasks };
            }
            assert!(Instant::now() < deadline, "{:?}", home.describe());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) async fn call<A: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let call = Call::new(method, Bytes::from(request.encode_to_vec()));
        let reply = tokio::time::timeout(TIMEOUT, self.home.unary(call))
            .await
            .unwrap()?;
        Ok(A::decode(reply.message).unwrap())
    }

    /// Puts a key and returns the revision.
    pub(super) async fn put(&self, key: &str, value: &str) -> Result<i64, CallError> {
        let response: pb::PutResponse = self.call(Method::KvPut, &put(key, value)).await?;
        Ok(response.header.unwrap().revision)
    }

    pub(super) async fn stop(self) {
        assert!(self.tasks.stop(TIMEOUT).await.is_clean());
    }
}

pub(super) fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    }
}
