//! Calls that are in flight while the home moves.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_home::release::{HomeLease, ReleasePolicy};
use meridian_revlog::topology::{Role, Topology};
use tokio::sync::watch;

use super::*;
use crate::{hub::release::ReleaseGate, relay::Relay, serve::LogAccess};

/// The local cluster is at raft index 7.
const OLD_TOKEN: &str = "former.900";
const CURRENT_TOKEN: &str = "own.7";

/// Responds with its name while `responding` is true.
struct NamedHome {
    name: &'static str,
    calls: AtomicUsize,
    responding: watch::Sender<bool>,
    validates_tokens: AtomicBool,
    index: AtomicU64,
    /// A read index fails as not sent if it is among this many first calls.
    unsent_calls: AtomicUsize,
}

impl NamedHome {
    fn new(name: &'static str) -> Arc<Self> {
        Arc::new(Self {
            name,
            calls: AtomicUsize::new(0),
            responding: watch::Sender::new(true),
            validates_tokens: AtomicBool::new(true),
            index: AtomicU64::new(7),
            unsent_calls: AtomicUsize::new(0),
        })
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    async fn respond(&self) {
        self.calls.fetch_add(1, Ordering::SeqCst);
        self.responding
            .subscribe()
            .wait_for(|responding| *responding)
            .await
            .unwrap();
    }
}

#[async_trait]
impl Home for NamedHome {
    fn describe(&self) -> HomeStatus {
        unreachable!("not used by these tests")
    }

    /// Like etcd 3.4, blocks on a token from a future raft index and rejects a malformed one.
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let token = call.metadata.get("token");
        if let Some(token) = token.filter(|_| self.validates_tokens.load(Ordering::SeqCst)) {
            let index = token.to_str().unwrap().split_once('.');
            let Some(index) = index.and_then(|(_, index)| index.parse::<i64>().ok()) else {
                self.respond().await;
                return Err(CallError::rejected(EtcdError::INVALID_AUTH_TOKEN.into()));
            };
            if index.cast_unsigned() > self.index.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
        }
        self.respond().await;
        Ok(Reply {
            metadata: tonic::metadata::MetadataMap::new(),
            message: Bytes::from_static(self.name.as_bytes()),
        })
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let (name, responding) = (self.name, self.responding.subscribe());
        let messages = call.requests.then(move |request| {
            let mut responding = responding.clone();
            async move {
                responding.wait_for(|responding| *responding).await.unwrap();
                Ok(Bytes::from(format!(
                    "{name} {}",
                    String::from_utf8_lossy(&request)
                )))
            }
        });
        Ok(Replies {
            metadata: tonic::metadata::MetadataMap::new(),
            messages: messages.boxed(),
        })
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.respond().await;
        if self.calls() <= self.unsent_calls.load(Ordering::SeqCst) {
            return Err(CallError::no_connection());
        }
        Ok(ResponseHeader {
            cluster_id: self.name.len() as u64,
            ..ResponseHeader::default()
        })
    }

    async fn watch_range(
        &self,
        _range: KeyRange,
        _from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        Ok(stream::pending().boxed())
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        Ok(false)
    }
}

struct Fixture {
    local: Arc<NamedHome>,
    remote: Arc<NamedHome>,
    home: RoutedHome,
}

fn record(epoch: u64) -> Topology {
    let first = Topology::first("us", Revision::new(10), 7, BTreeMap::new());
    Topology { epoch, ..first }
}

impl Fixture {
    fn new() -> Self {
        let (local, remote) = (NamedHome::new("here"), NamedHome::new("there"));
        let admission = Admission::new(watch::Sender::new(LogAccess::Open));
        admission.set_uplink(remote.clone(), watch::channel(true).1);
        Self {
            home: RoutedHome::new(
                GatedHome::new(local.clone(), ReleaseGate::new(Relay::new(0))),
                admission,
                TaskGroup::root("test"),
            ),
            local,
            remote,
        }
    }

    fn set_lease(&self, lease: HomeLease) {
        self.home.gated.release.set_policy(ReleasePolicy {
            lease,
            ..ReleasePolicy::default()
        });
    }

    fn demote(&self) {
        self.home.admission.set_role(&Role::Standby(record(2)));
    }

    fn promote(&self) {
        self.home.admission.set_role(&Role::Leading(record(3)));
    }

    /// Makes a call, and runs `then` once it has reached the local cluster.
    async fn call_during(&self, method: Method, then: impl FnOnce()) -> Result<String, CallError> {
        self.local.responding.send_replace(false);
        let call = self.home.unary(Call::new(method, Bytes::new()));
        let moves = async {
            while self.local.calls() == 0 {
                tokio::task::yield_now().await;
            }
            then();
        };
        let (response, ()) = tokio::join!(call, moves);
        response.map(|reply| String::from_utf8(reply.message.to_vec()).unwrap())
    }
}

#[tokio::test]
async fn move_retries_reads_and_fails_writes_as_unknown() {
    let fixture = Fixture::new();
    let response = fixture
        .call_during(Method::KvRange, || fixture.demote())
        .await;
    assert_eq!(response.unwrap(), "there");
    let fixture = Fixture::new();
    let error = fixture
        .call_during(Method::KvPut, || fixture.demote())
        .await
        .unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);
    assert_eq!(fixture.remote.calls(), 0, "nothing is sent twice");
}

#[tokio::test]
async fn no_response_is_returned_after_a_newer_epoch() {
    let fixture = Fixture::new();
    let supersede = || {
        fixture
            .home
            .admission
            .observe_epoch(meridian_revlog::Epoch::new(2))
    };
    let error = fixture
        .call_during(Method::KvPut, supersede)
        .await
        .unwrap_err();
    assert_eq!(error.outcome, Outcome::Unknown);
    fixture.local.responding.send_replace(true);
    let deadline = Instant::now() + Duration::from_millis(50);
    let call = Call {
        deadline: Some(deadline),
        ..Call::new(Method::KvRange, Bytes::new())
    };
    let error = fixture.home.unary(call).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotSent);
    assert_eq!(fixture.local.calls(), 1);
}

#[tokio::test]
async fn paused_writes_go_to_the_next_leader() {
    for (leads, expected) in [(false, "there"), (true, "here")] {
        let fixture = Fixture::new();
        let pause = fixture.home.admission.pause_writes();
        let call = fixture.home.unary(Call::new(Method::KvPut, Bytes::new()));
        let moves = async {
            while pause.waiting() == 0 {
                tokio::task::yield_now().await;
            }
            match leads {
                true => fixture.promote(),
                false => fixture.demote(),
            }
            drop(pause);
        };
        let (response, ()) = tokio::join!(call, moves);
        assert_eq!(response.unwrap().message, expected);
        assert_eq!(fixture.local.calls() + fixture.remote.calls(), 1);
    }
}

#[tokio::test]
async fn read_index_follows_the_home() {
    let fixture = Fixture::new();
    assert_eq!(
        fixture
            .home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap()
            .cluster_id,
        4
    );
    fixture.demote();
    assert_eq!(
        fixture
            .home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap()
            .cluster_id,
        5
    );
    fixture.promote();
    assert_eq!(
        fixture
            .home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap()
            .cluster_id,
        4
    );
}

#[tokio::test]
async fn keepalives_stay_in_order_across_moves() {
    let fixture = Fixture::new();
    let (requests, receiver) = tokio::sync::mpsc::channel(8);
    let call = StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: tonic::metadata::MetadataMap::new(),
        requests: tokio_stream::wrappers::ReceiverStream::new(receiver).boxed(),
    };
    let mut replies = fixture.home.stream(call).await.unwrap().messages;
    let mut next = async || replies.next().await.map(Result::unwrap);
    let send = async |text: &'static str| {
        requests
            .send(Bytes::from_static(text.as_bytes()))
            .await
            .unwrap()
    };
    send("1").await;
    assert_eq!(next().await.unwrap(), "here 1");
    fixture.local.responding.send_replace(false);
    send("2").await;
    send("3").await;
    fixture.demote();
    assert_eq!(next().await.unwrap(), "there 2");
    assert_eq!(next().await.unwrap(), "there 3");
    fixture.local.responding.send_replace(true);
    fixture.promote();
    send("4").await;
    let response = next().await.unwrap();
    assert!(response.ends_with(b" 4"), "{response:?}");
    drop(requests);
    assert_eq!(next().await, None);
    fixture.home.tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn history_watch_fails_when_the_home_moves() {
    let fixture = Fixture::new();
    let mut changes = fixture
        .home
        .watch_range(KeyRange::from_wire(b"a", b""), Revision::new(1))
        .await
        .unwrap();
    fixture.demote();
    assert!(changes.next().await.unwrap().is_err());
    assert!(changes.next().await.is_none());
}

#[tokio::test]
async fn token_from_former_home_is_rejected_without_blocking() {
    let fixture = Fixture::new();
    let call = |method, token: &str| {
        let mut call = Call::new(method, Bytes::new());
        call.metadata.insert("token", token.parse().unwrap());
        fixture.home.unary(call)
    };
    fixture.promote();
    let error = call(Method::KvPut, OLD_TOKEN).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
    assert_eq!(error.message, EtcdError::INVALID_AUTH_TOKEN.message());
    assert_eq!(error.outcome, Outcome::Rejected);
    let mut renewing = StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: tonic::metadata::MetadataMap::new(),
        requests: stream::pending().boxed(),
    };
    let token = OLD_TOKEN.parse().unwrap();
    renewing.metadata.insert("token", token);
    let mut responses = fixture.home.stream(renewing).await.unwrap().messages;
    let error = responses.next().await.unwrap().unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
    for _ in 0..2 {
        call(Method::KvPut, CURRENT_TOKEN).await.unwrap();
    }
    // Two probes for each rejected call, two for the valid token, and two puts.
    assert_eq!(fixture.local.calls(), 8);
    // If etcd responds to nothing, the token is not rejected.
    fixture.local.responding.send_replace(false);
    let waits = call(Method::KvPut, "own.8");
    let waits = tokio::time::timeout(Duration::from_millis(300), waits).await;
    assert!(waits.is_err(), "{waits:?}");
}

async fn put_with_old_token(fixture: &Fixture) -> Result<Reply, CallError> {
    let mut call = Call::new(Method::KvPut, Bytes::new());
    let token = OLD_TOKEN.parse().unwrap();
    call.metadata.insert("token", token);
    let response = fixture.home.unary(call);
    let response = tokio::time::timeout(Duration::from_secs(10), response).await;
    response.expect("the call does not block")
}

#[tokio::test]
async fn forged_tokens_neither_block_nor_turn_off_the_check() {
    let fixture = Fixture::new();
    fixture.promote();
    for token in ["x.9223372036854775808", "x.+900", "x.-1", OLD_TOKEN] {
        let mut call = Call::new(Method::KvPut, Bytes::new());
        call.metadata.insert("token", token.parse().unwrap());
        let response = tokio::time::timeout(Duration::from_secs(10), fixture.home.unary(call));
        let error = response.await.expect(token).unwrap_err();
        assert_eq!(error.code, Code::Unauthenticated, "{token}");
    }
}

#[tokio::test]
async fn applied_index_is_reset_in_a_new_epoch() {
    let fixture = Fixture::new();
    fixture.local.index.store(1000, Ordering::SeqCst);
    fixture.promote();
    assert!(put_with_old_token(&fixture).await.is_ok());
    let admission = &fixture.home.admission;
    admission.set_role(&Role::Standby(record(4)));
    fixture.local.index.store(100, Ordering::SeqCst);
    admission.set_role(&Role::Leading(record(5)));
    let error = put_with_old_token(&fixture).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
}

#[tokio::test]
async fn token_is_checked_again_after_auth_is_enabled() {
    let fixture = Fixture::new();
    fixture
        .local
        .validates_tokens
        .store(false, Ordering::SeqCst);
    fixture.promote();
    assert!(put_with_old_token(&fixture).await.is_ok());
    fixture.local.validates_tokens.store(true, Ordering::SeqCst);
    let error = put_with_old_token(&fixture).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
}

#[tokio::test]
async fn first_home_checks_a_token_again_after_auth_is_enabled() {
    let fixture = Fixture::new();
    let (admission, validates) = (&fixture.home.admission, &fixture.local.validates_tokens);
    admission.set_role(&Role::Leading(record(1)));
    validates.store(false, Ordering::SeqCst);
    assert!(put_with_old_token(&fixture).await.is_ok());
    validates.store(true, Ordering::SeqCst);
    let mut stuck = Box::pin(put_with_old_token(&fixture));
    assert!((&mut stuck).now_or_never().is_none());
    assert_eq!(admission.pause_writes().in_flight(), 0);
}

#[tokio::test]
async fn a_switchover_does_not_wait_for_a_write_with_a_made_up_token() {
    for (epoch, token) in [(1, "x.900"), (1, ".900"), (2, ".900")] {
        let fixture = Fixture::new();
        fixture
            .home
            .admission
            .set_role(&Role::Leading(record(epoch)));
        let put = |token: &str| {
            let mut call = Call::new(Method::KvPut, Bytes::new());
            call.metadata.insert("token", token.parse().unwrap());
            fixture.home.unary(call)
        };
        put(CURRENT_TOKEN).await.unwrap();
        let before = fixture.local.calls();
        put(CURRENT_TOKEN).await.unwrap();
        assert_eq!(fixture.local.calls(), before + 1, "a token is checked once");
        let mut stuck = put(token);
        assert!((&mut stuck).now_or_never().is_none());
        assert_eq!(
            fixture.home.admission.pause_writes().in_flight(),
            0,
            "{token}"
        );
    }
}

#[tokio::test]
async fn unsent_read_index_is_retried_a_limited_number_of_times() {
    for (unsent, succeeds) in [(1, true), (100, false)] {
        let fixture = Fixture::new();
        fixture.local.unsent_calls.store(unsent, Ordering::SeqCst);
        let result = fixture.home.read_index(ReadIndex::Anonymous).await;
        assert_eq!(result.is_ok(), succeeds, "{unsent} unsent attempts");
    }
}

#[tokio::test]
async fn response_is_held_if_the_lease_expires_during_the_call() {
    let fixture = Fixture::new();
    fixture.local.responding.send_replace(false);
    let put = || fixture.home.unary(Call::new(Method::KvPut, Bytes::new()));
    let (mut renewed, mut executed, mut index) =
        (put(), put(), fixture.home.read_index(ReadIndex::Node));
    for _ in ["before etcd responds", "after"] {
        assert!(
            (&mut renewed).now_or_never().is_none() && (&mut executed).now_or_never().is_none()
        );
        assert!((&mut index).now_or_never().is_none());
        fixture.set_lease(HomeLease::Until(Instant::now()));
        fixture.local.responding.send_replace(true);
    }
    fixture.set_lease(HomeLease::Until(Instant::now() + Duration::from_secs(600)));
    assert_eq!(renewed.await.unwrap().message, "here");

    fixture.set_lease(HomeLease::None);
    let mut unsent = put();
    assert!((&mut unsent).now_or_never().is_none() && (&mut executed).now_or_never().is_none());
    assert_eq!(fixture.local.calls(), 3);
    fixture.demote();
    assert_eq!(executed.await.unwrap_err().outcome, Outcome::Unknown);
    assert_eq!(unsent.await.unwrap().message, "there");
    assert_eq!(index.await.unwrap().cluster_id, "there".len() as u64);
}

#[tokio::test(start_paused = true)]
async fn only_a_mirrors_reads_pass_without_a_lease() {
    let fixture = Fixture::new();
    fixture.set_lease(HomeLease::None);
    let call = |method| Call::new(method, Bytes::new());
    assert!(
        fixture
            .home
            .unary(call(Method::KvRange).ungated())
            .await
            .is_ok()
    );
    for blocked in [call(Method::KvRange), call(Method::KvPut).ungated()] {
        assert_eq!(
            fixture.home.unary(blocked).await.unwrap_err().outcome,
            Outcome::NotSent
        );
    }
    for method in [Method::LeaseKeepAlive, Method::Watch] {
        let requests = stream::iter([Bytes::new()]).boxed();
        let mut replies = fixture
            .home
            .stream(StreamCall {
                method,
                metadata: Default::default(),
                requests,
            })
            .await
            .unwrap();
        assert!(
            replies
                .messages
                .next()
                .await
                .unwrap()
                .unwrap_err()
                .message
                .contains("no lease")
        );
    }
}
