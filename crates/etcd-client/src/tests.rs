//! Tests routing, retries and errors against scripted etcd members.

mod member;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_etcd_api::{EtcdError, Method};
use meridian_home::{Outcome, ReadIndex};
use tokio::time::Instant;
use tonic::{Code, metadata::MetadataMap};

use self::member::{Behavior, GoAway, GoAwayProxy, Member};
use super::*;
use crate::transport::timeouts::READ_ATTEMPTS_MAX;

const TIMEOUT: Duration = Duration::from_secs(20);

struct TestHome {
    home: Arc<RemoteHome>,
    tasks: TaskGroup,
}

impl TestHome {
    /// Connected to all endpoints.
    async fn of(endpoints: impl IntoIterator<Item = String>) -> Self {
        let home = Self::unconnected(endpoints);
        let deadline = Instant::now() + TIMEOUT;
        while home
            .home
            .describe()
            .endpoints
            .iter()
            .any(|e| e.version.is_none())
        {
            assert!(Instant::now() < deadline, "{:?}", home.home.describe());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        home
    }

    fn unconnected(endpoints: impl IntoIterator<Item = String>) -> Self {
        let tasks = TaskGroup::root("test");
        let call_timeout = Duration::from_secs(2);
        let config = RemoteConfig {
            call_timeout,
            connections: 1,
            ..RemoteConfig::of(endpoints)
        };
        Self {
            home: RemoteHome::connect(config, &tasks).unwrap(),
            tasks,
        }
    }

    async fn call(&self, method: Method) -> Result<Reply, CallError> {
        let call = Call::new(method, Bytes::from_static(b"request"));
        tokio::time::timeout(TIMEOUT, self.home.unary(call))
            .await
            .unwrap()
    }

    async fn stop(self) {
        assert!(self.tasks.stop(TIMEOUT).await.is_clean());
    }
}

fn summary(error: &CallError) -> (Code, &str, Outcome) {
    (error.code, &error.message, error.outcome)
}

#[tokio::test]
async fn local_socket_replaces_the_port_if_it_can_be_opened() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let at_port = Member::start(Behavior::Answer).await;
    let at_socket = Member::start(Behavior::Answer).await;
    let listener = tokio::net::UnixListener::bind(dir.path().join("open")).unwrap();
    let target = ("127.0.0.1", at_socket.port());
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut server = tokio::net::TcpStream::connect(target).await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    });
    for (name, calls) in [("open", [0, 1]), ("missing", [1, 1])] {
        let config = RemoteConfig {
            connections: 1,
            local_socket: Some(LocalSocket {
                member: format!("127.0.0.1:{}", at_port.port()).parse().unwrap(),
                path: dir.path().join(name),
            }),
            ..RemoteConfig::of([at_port.url()])
        };
        let tasks = TaskGroup::root("test");
        let home = RemoteHome::connect(config, &tasks).unwrap();
        let home = TestHome { home, tasks };
        home.call(Method::KvPut).await.unwrap();
        assert_eq!([at_port.calls(), at_socket.calls()], calls, "{name}");
        home.stop().await;
    }
}

#[tokio::test]
async fn messages_are_forwarded_unchanged() {
    let member = Member::start(Behavior::Answer).await;
    let home = TestHome::of([member.url()]).await;
    let reply = home.call(Method::KvPut).await.unwrap();
    assert_eq!(reply.message, "answer to request");
    assert_eq!(reply.metadata.get("x-answer").unwrap(), "yes");
    home.stop().await;
}

#[tokio::test]
async fn a_refused_stream_is_sent_to_the_next_endpoint_even_for_a_write() {
    let refusing = Member::start(Behavior::RefuseStream).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([refusing.url(), healthy.url()]).await;
    for _ in 0..6 {
        home.call(Method::KvPut).await.unwrap();
    }
    assert!(refusing.calls() >= 1);
    assert_eq!(healthy.calls(), 6);
    home.stop().await;
}

#[tokio::test]
async fn a_write_in_flight_when_the_connection_dies_is_never_sent_again() {
    let dying = Member::start(Behavior::DropConnection).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([dying.url(), healthy.url()]).await;
    let mut lost = 0;
    let mut answered = 0;
    while lost == 0 {
        match home.call(Method::KvPut).await {
            Ok(_) => answered += 1,
            Err(error) => {
                let text = EtcdError::TIMEOUT_DUE_TO_CONNECTION_LOST.message();
                assert_eq!(summary(&error), (Code::Unavailable, text, Outcome::Unknown));
                lost += 1;
            }
        }
        assert!(
            answered < 3,
            "round-robin sends one of two calls to the failing member"
        );
    }
    assert_eq!((dying.calls(), healthy.calls()), (1, answered));
    home.stop().await;
}

#[tokio::test]
async fn a_read_in_flight_when_the_connection_dies_is_answered_by_another_endpoint() {
    let dying = Member::start(Behavior::DropConnection).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([dying.url(), healthy.url()]).await;
    while dying.calls() == 0 {
        home.call(Method::KvRange).await.unwrap();
    }
    home.stop().await;
}

#[tokio::test]
async fn an_unavailable_read_is_repeated_a_bounded_number_of_times() {
    let member = Member::start(Behavior::Refuse(EtcdError::LEADER_CHANGED)).await;
    let home = TestHome::of([member.url()]).await;
    let error = home.call(Method::KvRange).await.unwrap_err();
    let text = EtcdError::LEADER_CHANGED.message();
    assert_eq!(
        summary(&error),
        (Code::Unavailable, text, Outcome::Rejected)
    );
    assert_eq!(member.calls(), READ_ATTEMPTS_MAX as usize);
    home.stop().await;
}

#[tokio::test]
async fn unavailable_write_is_not_retried() {
    let member = Member::start(Behavior::Refuse(EtcdError::NO_LEADER)).await;
    let home = TestHome::of([member.url()]).await;
    let error = home.call(Method::KvTxn).await.unwrap_err();
    let text = EtcdError::NO_LEADER.message();
    assert_eq!(
        summary(&error),
        (Code::Unavailable, text, Outcome::Rejected)
    );
    assert_eq!(member.calls(), 1);
    home.stop().await;
}

#[tokio::test]
async fn rejection_keeps_metadata_and_ejects_nothing() {
    let member = Member::start(Behavior::Refuse(EtcdError::EMPTY_KEY)).await;
    let home = TestHome::of([member.url()]).await;
    let error = home.call(Method::KvPut).await.unwrap_err();
    assert_eq!(error.metadata.get("x-answer").unwrap(), "no");
    assert!(home.home.describe().endpoints[0].healthy);
    home.stop().await;
}

#[tokio::test]
async fn leaderless_endpoint_is_ejected() {
    let leaderless = Member::start(Behavior::Refuse(EtcdError::NO_LEADER)).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([leaderless.url(), healthy.url()]).await;
    for _ in 0..10 {
        let _ = home.call(Method::KvPut).await;
    }
    assert_eq!(leaderless.calls(), 1, "the first error ejects the endpoint");
    let status = &home.home.describe().endpoints[0];
    assert!(!status.healthy);
    assert_eq!(
        status.last_error.as_deref(),
        Some(EtcdError::NO_LEADER.message())
    );
    home.stop().await;
}

#[tokio::test]
async fn health_check_ejects_a_leaderless_member() {
    let leaderless = Member::start_without_leader().await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([leaderless.url(), healthy.url()]).await;
    for _ in 0..4 {
        home.call(Method::KvPut).await.unwrap();
    }
    assert_eq!((leaderless.calls(), healthy.calls()), (0, 4));
    home.stop().await;
}

#[tokio::test]
async fn connect_timeout_returns_etcds_retryable_error() {
    let home = TestHome::unconnected(["http://127.0.0.1:1".to_owned()]);
    let error = home.call(Method::KvPut).await.unwrap_err();
    let text = "there is no connection available";
    assert_eq!(summary(&error), (Code::Unavailable, text, Outcome::NotSent));
    let call = StreamCall {
        method: Method::Watch,
        metadata: MetadataMap::new(),
        requests: stream::pending().boxed(),
    };
    let error = home.home.stream(call).await.err().unwrap();
    assert_eq!(summary(&error), (Code::Unavailable, text, Outcome::NotSent));
    assert!(
        home.home.describe().endpoints[0]
            .last_error
            .as_deref()
            .unwrap()
            .contains("connect")
    );
    home.stop().await;
}

#[tokio::test]
async fn client_deadline_is_forwarded_and_enforced() {
    let member = Member::start(Behavior::Hang).await;
    let home = TestHome::of([member.url()]).await;
    let mut call = Call::new(Method::KvPut, Bytes::new());
    call.metadata.insert("token", "t".parse().unwrap());
    call.metadata
        .insert("meridian-max-staleness", "1s".parse().unwrap());
    call.deadline = Some(Instant::now() + Duration::from_millis(300));
    let error = home.home.unary(call).await.unwrap_err();
    assert_eq!(
        (error.code, error.outcome),
        (Code::DeadlineExceeded, Outcome::Unknown)
    );
    let headers = member.last_headers();
    assert!(headers.contains_key("grpc-timeout"));
    assert_eq!(headers["token"], "t");
    assert!(!headers.contains_key("meridian-max-staleness"));
    assert!(
        home.home.describe().endpoints[0].healthy,
        "a short deadline must not eject the endpoint"
    );
    home.stop().await;
}

#[tokio::test]
async fn call_without_deadline_gets_the_default_timeout() {
    let member = Member::start(Behavior::Hang).await;
    let home = TestHome::of([member.url()]).await;
    let error = home.call(Method::KvPut).await.unwrap_err();
    let text = EtcdError::TIMEOUT.message();
    assert_eq!(summary(&error), (Code::Unavailable, text, Outcome::Unknown));
    home.stop().await;
}

#[tokio::test]
async fn non_grpc_response_reports_the_http_status() {
    let member = Member::start(Behavior::Http503).await;
    let home = TestHome::of([member.url()]).await;
    let error = home.call(Method::KvPut).await.unwrap_err();
    assert_eq!(
        (error.code, error.outcome),
        (Code::Unavailable, Outcome::Unknown)
    );
    assert!(error.message.contains("HTTP 503"), "{error}");
    home.stop().await;
}

#[tokio::test]
async fn call_excluded_by_goaway_is_retried() {
    let behind = Member::start(Behavior::Answer).await;
    let proxy = GoAwayProxy::in_front_of(&behind).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([proxy.url(), healthy.url()]).await;
    proxy.on_next_request(GoAway::ExcludingCall);
    for _ in 0..4 {
        home.call(Method::KvPut).await.unwrap();
    }
    assert!(proxy.has_fired());
    assert_eq!(healthy.calls() + behind.calls(), 4);
    home.stop().await;
}

#[tokio::test]
async fn call_included_in_goaway_has_unknown_outcome() {
    let behind = Member::start(Behavior::Answer).await;
    let proxy = GoAwayProxy::in_front_of(&behind).await;
    let home = TestHome::of([proxy.url()]).await;
    proxy.on_next_request(GoAway::IncludingCall);
    let error = home.call(Method::KvPut).await.unwrap_err();
    let text = EtcdError::TIMEOUT_DUE_TO_CONNECTION_LOST.message();
    assert_eq!(summary(&error), (Code::Unavailable, text, Outcome::Unknown));
    assert!(proxy.has_fired());
    home.stop().await;
}

#[tokio::test]
async fn unsent_stream_is_retried_on_another_endpoint() {
    let refusing = Member::start(Behavior::RefuseStream).await;
    let healthy = Member::start(Behavior::Answer).await;
    let home = TestHome::of([refusing.url(), healthy.url()]).await;
    let call = StreamCall {
        method: Method::Watch,
        metadata: MetadataMap::new(),
        requests: stream::pending().boxed(),
    };
    let opened = tokio::time::timeout(TIMEOUT, home.home.stream(call))
        .await
        .unwrap();
    let mut replies = opened.unwrap();
    assert_eq!(
        replies.messages.next().await.unwrap().unwrap(),
        "answer to "
    );
    assert_eq!(healthy.calls(), 1);
    home.stop().await;
}

#[tokio::test]
async fn failed_dial_of_a_dedicated_connection_is_retried_on_another_endpoint() {
    let healthy = Member::start(Behavior::Answer).await;
    let urls = ["http://127.0.0.1:1".to_owned(), healthy.url()];
    let dialers = dialers(&urls, None, false).unwrap();
    let (shared, _) = dialers[1].dial().await.unwrap();
    let endpoints = dialers
        .into_iter()
        .map(|dialer| Arc::new(Endpoint::new(dialer, 1)));
    let pool = Pool::new(endpoints.collect());
    // Both endpoints have a shared connection, but the first accepts no new ones.
    let _registrations = [0, 1].map(|index| pool.endpoints()[index].register(0, shared.clone()));
    let call = StreamCall {
        method: Method::Watch,
        metadata: MetadataMap::new(),
        requests: stream::pending().boxed(),
    };
    let opening = calls::open_stream_with(
        &pool,
        call,
        TIMEOUT,
        calls::StreamOptions::of(calls::Consumer::Client),
    );
    let opened = tokio::time::timeout(TIMEOUT, opening).await.unwrap();
    assert!(opened.is_ok());
    assert_eq!(healthy.calls(), 1);
}

#[tokio::test]
async fn read_index_tries_the_next_endpoint_after_a_timeout() {
    let silent = Member::start(Behavior::Hang).await;
    let healthy = Member::start(Behavior::Range { revision: 41 }).await;
    let home = TestHome::of([silent.url(), healthy.url()]).await;
    for _ in 0..3 {
        let header = home.home.read_index(ReadIndex::Anonymous).await.unwrap();
        assert_eq!(header.revision, Revision::new(41));
    }
    assert!(silent.calls() <= 1, "a timeout ejects the endpoint");
    assert_eq!(healthy.last_headers()["hasleader"], "true");
    home.stop().await;
}

#[tokio::test]
async fn rejection_shows_that_auth_is_enabled() {
    let member = Member::start(Behavior::Refuse(EtcdError::USER_EMPTY)).await;
    let home = TestHome::of([member.url()]).await;
    assert!(home.home.auth_enabled().await.unwrap());
    assert!(
        home.home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap_err()
            .is_auth_required()
    );
    home.stop().await;
}

#[tokio::test]
async fn status_warns_about_buggy_versions() {
    let member = Member::start(Behavior::Answer).await;
    let home = TestHome::of([member.url()]).await;
    let description = home.home.describe();
    assert_eq!((&*description.kind, description.replicated), ("etcd", true));
    assert_eq!(description.version.as_deref(), Some("3.4.23"));
    assert!(
        description.endpoints[0]
            .warning
            .as_deref()
            .unwrap()
            .contains("upgrade to 3.4.42")
    );
    home.stop().await;
}

#[tokio::test]
async fn invalid_endpoints_are_rejected() {
    let tasks = TaskGroup::root("test");
    let none = RemoteHome::connect(RemoteConfig::of([""; 0]), &tasks)
        .err()
        .unwrap();
    assert!(none.to_string().contains("set at least one"));
    let bare = RemoteHome::connect(RemoteConfig::of(["127.0.0.1:2379"]), &tasks)
        .err()
        .unwrap();
    assert!(
        bare.to_string()
            .contains("write it like http://127.0.0.1:2379")
    );
    assert!(tasks.stop(TIMEOUT).await.is_clean());
}

#[tokio::test]
async fn dropped_client_stops_its_connections() {
    let member = Member::start(Behavior::Answer).await;
    let TestHome {
        home,
        tasks: _tasks,
    } = TestHome::of([member.url()]).await;
    let pool = Arc::downgrade(&home.pool);
    drop(home);
    let stopped = async {
        while pool.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, stopped).await.unwrap();
}
