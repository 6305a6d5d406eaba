//! Tests the embedded home through the `Home` trait, with etcd's messages, as far as conformance cannot.

mod election;
mod kv;
mod maintenance;
mod restart;
mod watch;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::{Call, CallError, Home, Method, Outcome, StreamCall};
use meridian_runtime::TaskGroup;
use prost::Message;

use super::{EmbeddedHome, MemoryDisk};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Fixture {
    home: Arc<EmbeddedHome>,
    tasks: TaskGroup,
    disk: MemoryDisk,
}

impl Fixture {
    fn new() -> Self {
        Self::on(MemoryDisk::default())
    }

    fn on(disk: MemoryDisk) -> Self {
        let tasks = TaskGroup::root("test");
        let home = EmbeddedHome::open(&disk, Vec::new(), &tasks);
        Self { home, tasks, disk }
    }

    /// Shuts down cleanly and starts again.
    async fn restart(self) -> Self {
        let Self { home, tasks, disk } = self;
        drop(home);
        assert!(tasks.stop(TIMEOUT).await.is_clean());
        Self::on(disk)
    }

    async fn call<A: Message + Default>(
        &self,
        method: Method,
        request: impl Message,
    ) -> Result<A, CallError> {
        let call = Call::new(method, request.encode_to_vec().into());
        let reply = tokio::time::timeout(TIMEOUT, self.home.unary(call)).await;
        Ok(A::decode(reply.expect("the call timed out")?.message).unwrap())
    }

    async fn assert_rejected(&self, method: Method, request: impl Message, error: EtcdError) {
        let refused = self
            .call::<pb::PutResponse>(method, request)
            .await
            .unwrap_err();
        assert_eq!(
            (refused.code, refused.message.as_str()),
            (error.code(), error.message())
        );
        assert_eq!(refused.outcome, Outcome::Rejected);
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        self.put_with(put(key, value))
            .await
            .header
            .unwrap()
            .revision
    }

    async fn put_with(&self, request: pb::PutRequest) -> pb::PutResponse {
        self.call(Method::KvPut, request).await.unwrap()
    }

    async fn delete(&self, key: &str) -> pb::DeleteRangeResponse {
        let request = pb::DeleteRangeRequest {
            key: bytes(key),
            ..Default::default()
        };
        self.call(Method::KvDeleteRange, request).await.unwrap()
    }

    async fn range(&self, request: pb::RangeRequest) -> pb::RangeResponse {
        self.call(Method::KvRange, request).await.unwrap()
    }

    /// Reads all keys. Clears the raft term, which changes with each start.
    async fn everything(&self) -> pb::RangeResponse {
        let mut all = self.range(all()).await;
        all.header.as_mut().unwrap().raft_term = 0;
        all
    }

    async fn get(&self, key: &str) -> Option<String> {
        let kvs = self.range(one(key)).await.kvs;
        kvs.first()
            .map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }

    async fn compact(&self, revision: i64) {
        let request = pb::CompactionRequest {
            revision,
            physical: true,
        };
        self.call::<pb::CompactionResponse>(Method::KvCompact, request)
            .await
            .unwrap();
    }

    async fn grant(&self, id: i64, ttl: i64) -> pb::LeaseGrantResponse {
        self.call(Method::LeaseGrant, pb::LeaseGrantRequest { id, ttl })
            .await
            .unwrap()
    }

    /// Opens a stream whose requests are sent through the sender.
    async fn stream(
        &self,
        method: Method,
    ) -> (tokio::sync::mpsc::Sender<Bytes>, meridian_home::Replies) {
        let (sender, requests) = tokio::sync::mpsc::channel(64);
        let requests = Box::pin(tokio_stream::wrappers::ReceiverStream::new(requests));
        let call = StreamCall {
            method,
            metadata: Default::default(),
            requests,
        };
        (sender, self.home.stream(call).await.unwrap())
    }

    /// Opens a stream of one request.
    async fn stream_of(
        &self,
        method: Method,
        request: impl Message,
    ) -> (tokio::sync::mpsc::Sender<Bytes>, meridian_home::Replies) {
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(request.encode_to_vec().into()).await.unwrap();
        let requests = Box::pin(tokio_stream::wrappers::ReceiverStream::new(requests));
        let call = StreamCall {
            method,
            metadata: Default::default(),
            requests,
        };
        (sender, self.home.stream(call).await.unwrap())
    }

    fn revision(&self) -> i64 {
        self.home.node.committed.keyspace.revision().get()
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }
}

fn one(key: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: bytes(key),
        ..Default::default()
    }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest {
        key: bytes("\0"),
        range_end: bytes("\0"),
        ..Default::default()
    }
}

fn request_op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

fn put_op(key: &str, value: &str) -> pb::RequestOp {
    request_op(pb::request_op::Request::RequestPut(put(key, value)))
}

async fn next<A: Message + Default>(replies: &mut meridian_home::Replies) -> A {
    use futures_util::StreamExt;
    let reply = tokio::time::timeout(TIMEOUT, replies.messages.next()).await;
    A::decode(
        reply
            .expect("the stream timed out")
            .expect("a reply")
            .unwrap(),
    )
    .unwrap()
}
