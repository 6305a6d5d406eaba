//! Tests how a hub serves the home's database file: resuming, sharing one snapshot, and authorization. The home is
//! scripted, and the links are real.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::{StreamExt, stream};
use meridian_home::{EtcdError, ReadIndex, Replies, Reply, ResponseHeader, StreamCall};
use meridian_link::testing::{Authority, CertKind, TIMEOUT, TestEndpoint, node, noise};
use meridian_macros::async_trait;
use prost::Message;
use tokio::time::timeout;

use super::*;
use crate::{
    peer::{PeerClient, SpoolDownload, SpoolError, SpoolOffset},
    serve::LogAccess,
};

const DATABASE_BYTES: usize = 5_000_000;
const PART_BYTES: usize = 32 << 10;

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(int64, tag = "3")]
    db_size: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Part {
    #[prost(uint64, tag = "2")]
    remaining: u64,
    #[prost(bytes = "bytes", tag = "3")]
    blob: Bytes,
}

struct DatabaseHome {
    /// The contents of a snapshot, including the hash at its end.
    database: Bytes,
    /// The number of parts that may be sent.
    gate: watch::Sender<usize>,
    /// The next snapshot fails after this many parts.
    fail_after: AtomicUsize,
    has_auth: AtomicBool,
    is_down: AtomicBool,
    snapshots: AtomicUsize,
}

impl DatabaseHome {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            database: noise(3, DATABASE_BYTES + HASH_BYTES as usize).into(),
            gate: watch::Sender::new(usize::MAX),
            fail_after: AtomicUsize::new(usize::MAX),
            has_auth: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
            snapshots: AtomicUsize::new(0),
        })
    }

    fn snapshots(&self) -> usize {
        self.snapshots.load(Ordering::SeqCst)
    }

    fn parts(&self) -> Vec<Bytes> {
        let part = |at: usize| {
            let end = (at + PART_BYTES).min(self.database.len());
            let remaining = DATABASE_BYTES.saturating_sub(end) as u64;
            let blob = self.database.slice(at..end);
            Part { remaining, blob }.encode_to_vec().into()
        };
        (0..self.database.len())
            .step_by(PART_BYTES)
            .map(part)
            .collect()
    }
}

fn broken() -> CallError {
    CallError::new(
        tonic::Code::Unavailable,
        "connection lost",
        Outcome::Unknown,
    )
}

#[async_trait]
impl Home for DatabaseHome {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let message = match call.method {
            Method::MaintenanceStatus => StatusResponse {
                db_size: DATABASE_BYTES as i64,
            }
            .encode_to_vec(),
            Method::AuthUserList if call.metadata.get("token").is_some() => Vec::new(),
            Method::AuthUserList if self.is_down.load(Ordering::SeqCst) => return Err(broken()),
            _ => return Err(CallError::etcd(EtcdError::USER_EMPTY, Outcome::Rejected)),
        };
        Ok(Reply {
            metadata: MetadataMap::new(),
            message: message.into(),
        })
    }

    async fn stream(&self, _call: StreamCall) -> Result<Replies, CallError> {
        self.snapshots.fetch_add(1, Ordering::SeqCst);
        let fail_after = self.fail_after.swap(usize::MAX, Ordering::SeqCst);
        let gate = self.gate.subscribe();
        let parts = self.parts().into_iter().enumerate();
        let messages = stream::iter(parts).then(move |(i, part)| {
            let mut gate = gate.clone();
            async move {
                gate.wait_for(|open| i < *open).await.unwrap();
                if i < fail_after {
                    Ok(part)
                } else {
                    Err(broken())
                }
            }
        });
        Ok(Replies {
            metadata: MetadataMap::new(),
            messages: messages.boxed(),
        })
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        Err(broken())
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        Ok(self.has_auth.load(Ordering::SeqCst))
    }
}

struct Fixture {
    authority: Authority,
    home: Arc<DatabaseHome>,
    hub: TestEndpoint,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let authority = Authority::new();
        let home = DatabaseHome::new();
        let me = node("us", "hub-1");
        let dir = tempfile::tempdir().unwrap();
        let hub = TestEndpoint::open(&authority.issue(&me, CertKind::Hub), &me);
        let endpoint = hub.endpoint.clone();
        let access = LogAccess::Delegate(watch::channel(None).1);
        let log = LogServer::new(1 << 20, access, None);
        let spool = Spool::start(home.clone(), dir.path().into(), &log, &hub.tasks);
        tokio::spawn(async move {
            while let Some(link) = endpoint.accept().await {
                let spool = spool.clone();
                tokio::spawn(async move {
                    while let Some((_, send, recv)) = link.accept().await {
                        let _ = spool.serve(send, recv, true).await;
                    }
                });
            }
        });
        Self {
            authority,
            home,
            hub,
            dir,
        }
    }

    fn client(&self) -> (Arc<PeerClient>, TaskGroup) {
        let me = node("eu", "gw-1");
        let config = self.authority.issue(&me, CertKind::Member);
        let hub = self.hub.address.clone();
        let tasks = TaskGroup::root("client");
        (
            PeerClient::open(&config, &me, vec![hub], &tasks).unwrap(),
            tasks,
        )
    }
}

async fn download(
    client: &PeerClient,
    resume: Option<SpoolOffset>,
) -> Result<SpoolDownload, SpoolError> {
    timeout(TIMEOUT, client.download(resume, &MetadataMap::new()))
        .await
        .unwrap()
}

/// Reads at least `bytes`, or to the end.
async fn take(spooled: &mut SpoolDownload, bytes: usize) -> Result<Vec<u8>, SpoolError> {
    let mut received = Vec::new();
    while received.len() < bytes {
        match timeout(TIMEOUT, spooled.bytes.next())
            .await
            .expect("the download continues")
        {
            Some(part) => received.extend_from_slice(&part?),
            None => break,
        }
    }
    Ok(received)
}

#[tokio::test]
async fn client_reaches_the_last_hub_if_all_others_are_silent() {
    let fixture = Fixture::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut hubs = vec![silent.local_addr().unwrap().to_string(); 5];
    hubs.push(fixture.hub.address.clone());
    let me = node("eu", "gw-1");
    let config = fixture.authority.issue(&me, CertKind::Member);
    let tasks = TaskGroup::root("client");
    let client = PeerClient::open(&config, &me, hubs, &tasks).unwrap();
    download(&client, None).await.unwrap();
}

#[tokio::test]
async fn interrupted_download_resumes_without_a_second_snapshot() {
    let fixture = Fixture::new();
    // Data that has arrived stays readable after the link closes. Hold back the rest until then.
    fixture.home.gate.send_replace(70);
    let (client, tasks) = fixture.client();
    let mut first = download(&client, None).await.unwrap();
    assert_eq!(
        (first.offset, first.size),
        (0, fixture.home.database.len() as u64)
    );
    let mut received = take(&mut first, 1_500_000).await.unwrap();
    // Simulates a restart of the client.
    drop(client);
    tasks.stop(TIMEOUT).await;
    let ended = take(&mut first, usize::MAX).await;
    assert!(
        matches!(ended, Err(SpoolError::Interrupted(_))),
        "the link is closed"
    );
    fixture.home.gate.send_replace(usize::MAX);
    let (client, _tasks) = fixture.client();
    let resume = SpoolOffset {
        id: first.id,
        offset: received.len() as u64,
    };
    let mut second = download(&client, Some(resume)).await.unwrap();
    assert_eq!((second.id, second.offset), (first.id, resume.offset));
    received.extend(take(&mut second, usize::MAX).await.unwrap());
    assert!(received == fixture.home.database);
    assert_eq!(fixture.home.snapshots(), 1);
    let left = std::fs::read_dir(fixture.dir.path()).unwrap().count();
    assert_eq!(left, 0, "the spool file is unnamed");
}

#[tokio::test]
async fn readers_share_a_snapshot_while_it_arrives() {
    let fixture = Fixture::new();
    fixture.home.gate.send_replace(70);
    let (first_client, _a) = fixture.client();
    let (second_client, _b) = fixture.client();
    let mut first = download(&first_client, None).await.unwrap();
    let mut second = download(&second_client, None).await.unwrap();
    assert_eq!(first.id, second.id);
    let mut received = take(&mut first, 1 << 20).await.unwrap();
    assert!(received.len() < fixture.home.database.len());
    fixture.home.gate.send_replace(usize::MAX);
    received.extend(take(&mut first, usize::MAX).await.unwrap());
    assert!(received == fixture.home.database);
    assert!(take(&mut second, usize::MAX).await.unwrap() == fixture.home.database);
    assert_eq!(fixture.home.snapshots(), 1);
}

#[tokio::test]
async fn failed_snapshot_is_restarted() {
    let fixture = Fixture::new();
    fixture.home.fail_after.store(50, Ordering::SeqCst);
    // The failure resets the stream, which discards an unread reply. Delay the failure until the download has started.
    fixture.home.gate.send_replace(50);
    let (client, _tasks) = fixture.client();
    let mut first = download(&client, None).await.unwrap();
    fixture.home.gate.send_replace(usize::MAX);
    let cut = take(&mut first, usize::MAX).await;
    assert!(
        matches!(cut, Err(SpoolError::Interrupted(_))),
        "truncation is an error"
    );
    let resume = SpoolOffset {
        id: first.id,
        offset: 1 << 20,
    };
    let mut second = download(&client, Some(resume)).await.unwrap();
    assert!(second.id != first.id && second.offset == 0);
    assert!(take(&mut second, usize::MAX).await.unwrap() == fixture.home.database);
}

#[tokio::test]
async fn every_request_is_authorized() {
    let fixture = Fixture::new();
    let (client, _tasks) = fixture.client();
    let mut first = download(&client, None).await.unwrap();
    take(&mut first, usize::MAX).await.unwrap();
    fixture.home.has_auth.store(true, Ordering::SeqCst);
    let resume = SpoolOffset {
        id: first.id,
        offset: 0,
    };
    let refused = download(&client, Some(resume)).await.err();
    std::assert_matches!(refused, Some(SpoolError::Rejected(_)));
    let mut credentials = MetadataMap::new();
    credentials.insert("token", "root.1".parse().unwrap());
    let admitted = client.download(Some(resume), &credentials).await.unwrap();
    assert_eq!(admitted.id, first.id);
}

#[tokio::test]
async fn outage_during_authorization_is_retryable() {
    let fixture = Fixture::new();
    fixture.home.has_auth.store(true, Ordering::SeqCst);
    fixture.home.is_down.store(true, Ordering::SeqCst);
    let (client, _tasks) = fixture.client();
    let error = download(&client, None).await.err();
    std::assert_matches!(error, Some(SpoolError::Interrupted(_)));
}

#[tokio::test]
async fn error_names_the_unusable_directory() {
    let fixture = Fixture::new();
    std::fs::remove_dir(fixture.dir.path()).unwrap();
    let (client, _tasks) = fixture.client();
    let refused = download(&client, None).await.err();
    let Some(SpoolError::Rejected(reason)) = refused else {
        panic!("{refused:?}");
    };
    assert!(
        reason.contains(fixture.dir.path().to_str().unwrap()),
        "{reason}"
    );
}

#[tokio::test]
async fn offset_past_the_end_restarts_the_download() {
    let fixture = Fixture::new();
    let (client, _tasks) = fixture.client();
    let first = download(&client, None).await.unwrap();
    let resume = SpoolOffset {
        id: first.id,
        offset: first.size + 1,
    };
    let mut second = download(&client, Some(resume)).await.unwrap();
    assert_eq!(second.offset, 0);
    assert!(take(&mut second, usize::MAX).await.unwrap() == fixture.home.database);
}
