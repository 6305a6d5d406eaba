//! What becomes of calls when the home moves under them.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::watch;

use super::*;
use crate::{hub::standing::Standing, relay::Relay};
use meridian_revlog::topology::{Phase, Posture, Topology};

/// A token whose index this home has not come to, and one of its own.
const OF_FORMER_HOME: &str = "former.900";
const OF_THIS_HOME: &str = "own.7";

/// A home that answers with its name, once it is let.
struct Named {
    name: &'static str,
    called: AtomicUsize,
    answers: watch::Sender<bool>,
    /// Whether it looks at tokens, and the raft index that it has come to.
    has_users: AtomicBool,
    index: AtomicU64,
}

impl Named {
    fn new(name: &'static str) -> Arc<Self> {
        Arc::new(Self {
            name,
            called: AtomicUsize::new(0),
            answers: watch::Sender::new(true),
            has_users: AtomicBool::new(true),
            index: AtomicU64::new(7),
        })
    }

    fn called(&self) -> usize {
        self.called.load(Ordering::SeqCst)
    }

    async fn answer(&self) {
        self.called.fetch_add(1, Ordering::SeqCst);
        self.answers
            .subscribe()
            .wait_for(|answers| *answers)
            .await
            .unwrap();
    }
}

#[async_trait]
impl Home for Named {
    fn describe(&self) -> Description {
        unreachable!("nobody asks")
    }

    /// Waits for ever for a raft index that it does not have, and refuses what is no token, as etcd does.
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let token = call.metadata.get("token");
        if let Some(token) = token.filter(|_| self.has_users.load(Ordering::SeqCst)) {
            let index = token.to_str().unwrap().split_once('.');
            let Some((_, index)) = index else {
                self.answer().await;
                return Err(CallError::refused(EtcdError::INVALID_AUTH_TOKEN.into()));
            };
            if index.parse::<u64>().unwrap() > self.index.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
        }
        self.answer().await;
        Ok(Reply {
            metadata: tonic::metadata::MetadataMap::new(),
            message: Bytes::from_static(self.name.as_bytes()),
        })
    }

    /// Answers each request with its name and the request.
    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.called.fetch_add(1, Ordering::SeqCst);
        let (name, answers) = (self.name, self.answers.subscribe());
        let messages = call.requests.then(move |request| {
            let mut answers = answers.clone();
            async move {
                answers.wait_for(|answers| *answers).await.unwrap();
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

    async fn read_index(&self) -> Result<Facts, CallError> {
        self.answer().await;
        Ok(Facts {
            cluster_id: self.name.len() as u64,
            ..Facts::default()
        })
    }

    async fn snapshot(&self) -> Result<Snapshot, CallError> {
        unreachable!("nobody asks")
    }

    async fn follow(&self, _from: Revision) -> Result<Commits, FollowError> {
        unreachable!("nobody asks")
    }

    async fn follow_range(
        &self,
        _range: KeyRange,
        _from: Revision,
    ) -> Result<RangeChanges, FollowError> {
        Ok(stream::pending().boxed())
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        Ok(false)
    }
}

struct World {
    here: Arc<Named>,
    there: Arc<Named>,
    front: Front,
}

fn record(epoch: u64) -> Topology {
    Topology {
        v: 1,
        epoch,
        home: "us".to_owned(),
        base: 10,
        cluster_id: 7,
        phase: Phase::Open,
        turn: 0,
        succession: Vec::new(),
        sites: std::collections::BTreeMap::new(),
        places: Vec::new(),
        signature: None,
    }
}

impl World {
    fn new() -> Self {
        let (here, there) = (Named::new("here"), Named::new("there"));
        let standing = Standing::new(Relay::new(1 << 20));
        standing.set_uplink(there.clone(), None);
        Self {
            front: Front::new(here.clone(), standing, TaskGroup::root("front")),
            here,
            there,
        }
    }

    fn stands_by(&self) {
        self.front.standing.set(&Posture::StandingBy(record(2)));
    }

    fn leads(&self) {
        self.front.standing.set(&Posture::Leading(record(3)));
    }

    /// Calls, and does `then` once the call is at this hub's home.
    async fn moved_under(&self, method: Method, then: impl FnOnce()) -> Result<String, CallError> {
        self.here.answers.send_replace(false);
        let call = self.front.unary(Call::new(method, Bytes::new()));
        let moves = async {
            while self.here.called() == 0 {
                tokio::task::yield_now().await;
            }
            then();
        };
        let (answer, ()) = tokio::join!(call, moves);
        answer.map(|reply| String::from_utf8(reply.message.to_vec()).unwrap())
    }
}

#[tokio::test]
async fn a_read_under_way_is_answered_by_the_next_home_and_a_write_is_in_doubt() {
    let world = World::new();
    let answer = world
        .moved_under(Method::KvRange, || world.stands_by())
        .await;
    assert_eq!(answer.unwrap(), "there");
    let world = World::new();
    let error = world
        .moved_under(Method::KvPut, || world.stands_by())
        .await
        .unwrap_err();
    assert_eq!(error.fate, Fate::Unknown);
    assert_eq!(world.there.called(), 0, "nothing is sent twice");
}

#[tokio::test]
async fn nothing_is_answered_once_a_later_epoch_is_heard_of() {
    let world = World::new();
    let hears = || world.front.standing.heard(meridian_revlog::Epoch::new(2));
    let error = world.moved_under(Method::KvPut, hears).await.unwrap_err();
    assert_eq!(error.fate, Fate::Unknown);
    world.here.answers.send_replace(true);
    let deadline = Instant::now() + Duration::from_millis(50);
    let call = Call {
        deadline: Some(deadline),
        ..Call::new(Method::KvRange, Bytes::new())
    };
    let error = world.front.unary(call).await.unwrap_err();
    assert_eq!(error.fate, Fate::NotSent);
    assert_eq!(world.here.called(), 1);
}

#[tokio::test]
async fn held_writes_go_to_whoever_leads_then() {
    for (leads, answered) in [(false, "there"), (true, "here")] {
        let world = World::new();
        let held = world.front.standing.hold();
        let call = world.front.unary(Call::new(Method::KvPut, Bytes::new()));
        let moves = async {
            while held.waiting() == 0 {
                tokio::task::yield_now().await;
            }
            match leads {
                true => world.leads(),
                false => world.stands_by(),
            }
            drop(held);
        };
        let (answer, ()) = tokio::join!(call, moves);
        assert_eq!(answer.unwrap().message, answered);
        assert_eq!(world.here.called() + world.there.called(), 1);
    }
}

#[tokio::test]
async fn read_indexes_are_asked_of_the_home_that_leads() {
    let world = World::new();
    assert_eq!(world.front.read_index().await.unwrap().cluster_id, 4);
    world.stands_by();
    assert_eq!(world.front.read_index().await.unwrap().cluster_id, 5);
    world.leads();
    assert_eq!(world.front.read_index().await.unwrap().cluster_id, 4);
}

#[tokio::test]
async fn renewals_go_on_over_a_move_and_back_in_order() {
    let world = World::new();
    let (requests, asked) = tokio::sync::mpsc::channel(8);
    let call = StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: tonic::metadata::MetadataMap::new(),
        requests: tokio_stream::wrappers::ReceiverStream::new(asked).boxed(),
    };
    let mut replies = world.front.stream(call).await.unwrap().messages;
    let mut next = async || replies.next().await.map(Result::unwrap);
    let ask = async |text: &'static str| {
        requests
            .send(Bytes::from_static(text.as_bytes()))
            .await
            .unwrap()
    };
    ask("1").await;
    assert_eq!(next().await.unwrap(), "here 1");
    world.here.answers.send_replace(false);
    ask("2").await;
    ask("3").await;
    world.stands_by();
    assert_eq!(next().await.unwrap(), "there 2");
    assert_eq!(next().await.unwrap(), "there 3");
    world.here.answers.send_replace(true);
    world.leads();
    ask("4").await;
    let answer = next().await.unwrap();
    assert!(answer.ends_with(b" 4"), "{answer:?}");
    drop(requests);
    assert_eq!(next().await, None);
    world.front.tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn an_old_watch_is_told_that_the_home_moves() {
    let world = World::new();
    let mut changes = world
        .front
        .follow_range(KeyRange::from_wire(b"a", b""), Revision::new(1))
        .await
        .unwrap();
    world.stands_by();
    assert!(changes.next().await.unwrap().is_err());
    assert!(changes.next().await.is_none());
}

#[tokio::test]
async fn a_token_of_a_former_home_is_refused_and_not_waited_for() {
    let world = World::new();
    let call = |method, token: &str| {
        let mut call = Call::new(method, Bytes::new());
        call.metadata.insert("token", token.parse().unwrap());
        world.front.unary(call)
    };
    world.leads();
    let error = call(Method::KvPut, OF_FORMER_HOME).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
    assert_eq!(error.message, EtcdError::INVALID_AUTH_TOKEN.message());
    assert_eq!(error.fate, Fate::Refused);
    let mut renewing = StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: tonic::metadata::MetadataMap::new(),
        requests: stream::pending().boxed(),
    };
    let token = OF_FORMER_HOME.parse().unwrap();
    renewing.metadata.insert("token", token);
    let mut answers = world.front.stream(renewing).await.unwrap().messages;
    let error = answers.next().await.unwrap().unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
    for _ in 0..2 {
        call(Method::KvPut, OF_THIS_HOME).await.unwrap();
    }
    // Two with what is no token for each call that was refused, one such and one with the new token, and two puts.
    assert_eq!(world.here.called(), 8);
    // Whether a home that answers nobody knows a token is not known.
    world.here.answers.send_replace(false);
    let waits = call(Method::KvPut, "own.8");
    let waits = tokio::time::timeout(Duration::from_millis(300), waits).await;
    assert!(waits.is_err(), "{waits:?}");
}

/// A put with a token whose index is that of a former home.
async fn put_with_old_token(world: &World) -> Result<Reply, CallError> {
    let mut call = Call::new(Method::KvPut, Bytes::new());
    let token = OF_FORMER_HOME.parse().unwrap();
    call.metadata.insert("token", token);
    let answer = world.front.unary(call);
    let answer = tokio::time::timeout(Duration::from_secs(10), answer).await;
    answer.expect("it is not waited for")
}

#[tokio::test]
async fn a_home_that_was_built_anew_has_not_come_as_far_as_before() {
    let world = World::new();
    world.here.index.store(1000, Ordering::SeqCst);
    world.leads();
    assert!(put_with_old_token(&world).await.is_ok());
    let standing = &world.front.standing;
    standing.set(&Posture::StandingBy(record(4)));
    world.here.index.store(100, Ordering::SeqCst);
    standing.set(&Posture::Leading(record(5)));
    let error = put_with_old_token(&world).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
}

#[tokio::test]
async fn a_home_without_users_says_nothing_of_tokens() {
    let world = World::new();
    world.here.has_users.store(false, Ordering::SeqCst);
    world.leads();
    assert!(put_with_old_token(&world).await.is_ok());
    world.here.has_users.store(true, Ordering::SeqCst);
    let error = put_with_old_token(&world).await.unwrap_err();
    assert_eq!(error.code, Code::Unauthenticated);
}

#[tokio::test]
async fn a_switchover_does_not_wait_for_a_write_with_a_made_up_token() {
    for (epoch, token) in [(1, "x.900"), (1, ".900"), (2, ".900")] {
        let world = World::new();
        world.front.standing.set(&Posture::Leading(record(epoch)));
        let put = |token: &str| {
            let mut call = Call::new(Method::KvPut, Bytes::new());
            call.metadata.insert("token", token.parse().unwrap());
            world.front.unary(call)
        };
        put(OF_THIS_HOME).await.unwrap();
        let before = world.here.called();
        put(OF_THIS_HOME).await.unwrap();
        assert_eq!(world.here.called(), before + 1, "a token is checked once");
        let mut stuck = put(token);
        assert!((&mut stuck).now_or_never().is_none());
        assert_eq!(world.front.standing.hold().under_way(), 0, "{token}");
    }
}
