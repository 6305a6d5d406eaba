//! Failures of one or two members in a cluster of three.

use std::{io, net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use meridian_etcd_api::etcdserverpb as pb;
use meridian_etcd_client::RemoteConfig;
use meridian_home::{Call, EtcdError, Home, Method, Outcome, ReadIndex, StreamCall, keepalive};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::Log;
use meridian_testkit::Release;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};

use super::etcd::{TIMEOUT, TestHome, put, start};

fn short_put(i: usize) -> Call {
    let message = put(&format!("k{i}"), "v").encode_to_vec();
    let mut call = Call::new(Method::KvPut, Bytes::from(message));
    call.deadline = Some(Instant::now() + Duration::from_secs(2));
    call
}

#[tokio::test]
async fn calls_recover_after_a_member_freezes() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 3).await;
        let home = TestHome::of(&etcd).await;
        etcd.pause(1).unwrap();
        // Calls may fail during an election, but must then succeed consistently.
        let mut failed = 0;
        let mut in_a_row = 0;
        let mut sent = 0;
        while in_a_row < 300 {
            sent += 1;
            match home.home.unary(short_put(sent)).await {
                Ok(_) => in_a_row += 1,
                Err(error) => {
                    assert_ne!(error.outcome, Outcome::NotSent, "{error}");
                    (failed, in_a_row) = (failed + 1, 0);
                }
            }
            assert!(
                failed <= 30,
                "{failed} of {sent} failed: {:?}",
                home.home.describe()
            );
        }
        assert!(!home.home.describe().endpoints[1].healthy);
        etcd.resume(1).unwrap();
        home.stop().await;
    }
}

#[tokio::test]
async fn no_call_or_stream_waits_for_a_frozen_follower() {
    /// Below the timeouts of a call and of a connection, which would end the calls too.
    const LIMIT: Duration = Duration::from_secs(9);
    let etcd = start(Release::newest().unwrap(), 3).await;
    let test = TestHome::of(&etcd).await;
    let home = &*test.home;
    let status: pb::StatusResponse = test.call(Method::MaintenanceStatus, &()).await.unwrap();
    let members: pb::MemberListResponse = test.call(Method::ClusterMemberList, &()).await.unwrap();
    // Streams use the first endpoint, so its member must not be the leader.
    let (first, others): (Vec<_>, Vec<_>) = members
        .members
        .iter()
        .partition(|member| member.client_ur_ls[0] == etcd.endpoints()[0]);
    if first[0].id == status.leader {
        let request = pb::MoveLeaderRequest {
            target_id: others[0].id,
        };
        home.unary(Call::encode(Method::MaintenanceMoveLeader, &request))
            .await
            .unwrap();
    }
    let renewal = stream::iter([keepalive::encode_request(LeaseId::new(1))]);
    let call = StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: Default::default(),
        requests: renewal.chain(stream::pending()).boxed(),
    };
    let mut renewals = home.stream(call).await.unwrap().messages;
    renewals.next().await.unwrap().unwrap();
    let mut log = home.follow(Revision::new(100), None).await.unwrap();

    etcd.pause(0).unwrap();
    // Three calls of a kind reach all three members.
    let thrice = |call: Call| join_all([(); 3].map(|()| home.unary(call.clone())));
    let calls = async {
        tokio::join!(
            thrice(Call::encode(
                Method::KvRange,
                &pb::RangeRequest {
                    key: "k".into(),
                    ..Default::default()
                }
            )),
            thrice(Call::encode(Method::KvTxn, &())),
            thrice(Call::encode(Method::AuthAuthenticate, &())),
            thrice(Call::encode(Method::KvPut, &put("k", "v"))),
            join_all([(); 3].map(|()| home.read_index(ReadIndex::Anonymous))),
            renewals.next(),
            log.next(),
        )
    };
    let (reads, txns, logins, puts, indexes, renewal, commits) =
        timeout(LIMIT, calls).await.unwrap();
    assert!(reads.iter().chain(&txns).all(Result::is_ok) && indexes.iter().all(Result::is_ok));
    assert!(
        logins
            .into_iter()
            .all(|login| login.unwrap_err().is(EtcdError::AUTH_NOT_ENABLED))
    );
    let failures: Vec<_> = puts
        .into_iter()
        .filter_map(|put| Some(put.err()?.outcome))
        .collect();
    assert_eq!(
        failures,
        [Outcome::Unknown],
        "a write must not be sent twice"
    );
    assert!(renewal.unwrap().is_err() && commits.unwrap().is_err());
    home.follow(Revision::new(2), None)
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    etcd.resume(0).unwrap();
    test.stop().await;
}

#[tokio::test]
async fn reads_succeed_after_a_member_is_killed() {
    for release in Release::tested().unwrap() {
        let mut etcd = start(release, 3).await;
        let home = TestHome::of(&etcd).await;
        home.put("k", "v").await.unwrap();
        for i in 0..300 {
            if i == 100 {
                etcd.kill(2);
            }
            let range = pb::RangeRequest {
                key: Bytes::from("k"),
                ..Default::default()
            };
            let response: pb::RangeResponse = home.call(Method::KvRange, &range).await.unwrap();
            assert_eq!(response.kvs.len(), 1);
        }
        home.stop().await;
    }
}

#[tokio::test]
async fn log_resumes_on_another_member() {
    for release in Release::tested().unwrap() {
        let mut etcd = start(release, 3).await;
        let home = TestHome::of(&etcd).await;
        home.put("k", "0").await.unwrap();
        // Streams use the first endpoint while it is healthy.
        let mut commits = home.home.follow(Revision::new(2), None).await.unwrap();
        let first = timeout(TIMEOUT, commits.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!(first.len(), 1);
        etcd.kill(0);
        let end = timeout(TIMEOUT, commits.next()).await.unwrap().unwrap();
        assert!(end.is_err());
        let deadline = Instant::now() + TIMEOUT;
        let last = loop {
            match home.put("k", "1").await {
                Ok(revision) => break revision,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        };
        let mut commits = home.home.follow(Revision::new(3), None).await.unwrap();
        let mut expected = 3;
        while expected <= last {
            for commit in timeout(TIMEOUT, commits.next())
                .await
                .unwrap()
                .unwrap()
                .unwrap()
            {
                assert_eq!(commit.revision, Revision::new(expected));
                expected += 1;
            }
        }
        home.stop().await;
    }
}

#[tokio::test]
async fn read_index_times_out_without_quorum() {
    for release in Release::tested().unwrap() {
        let mut etcd = start(release, 3).await;
        let home = TestHome::of(&etcd).await;
        etcd.kill(0);
        etcd.kill(1);
        let started = Instant::now();
        let error = home
            .home
            .read_index(ReadIndex::Anonymous)
            .await
            .unwrap_err();
        assert_eq!(error.code, tonic::Code::Unavailable, "{error}");
        // Below the general call timeout of 10 s.
        assert!(started.elapsed() < Duration::from_secs(9));
        home.stop().await;
    }
}

/// Returns the URL of a proxy that passes on at most 1.6 MB of responses per second and connection.
async fn behind_slow_link(member: SocketAddr) -> String {
    async fn relay(mut client: TcpStream, member: SocketAddr) -> io::Result<()> {
        let mut member = TcpStream::connect(member).await?;
        let (mut requests, mut to_client) = client.split();
        let (mut responses, mut to_member) = member.split();
        let respond = async {
            let mut buffer = vec![0; 16 << 10];
            while let length @ 1.. = responses.read(&mut buffer).await? {
                to_client.write_all(&buffer[..length]).await?;
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        };
        tokio::select! {
            result = tokio::io::copy(&mut requests, &mut to_member) => result.map(drop),
            result = respond => result,
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, member));
        }
    });
    url
}

/// A backlog delays the health checks of the member that sends it, and of no other. On a busy machine, etcd's own work
/// does that. Here they wait behind it on the only connection.
#[tokio::test]
async fn member_that_sends_a_backlog_is_not_left() {
    let etcd = start(Release::newest().unwrap(), 3).await;
    let writer = TestHome::of(&etcd).await;
    let value = "x".repeat(1 << 20);
    let mut last = 0;
    for _ in 0..8 {
        last = writer.put("k", &value).await.unwrap();
    }
    let urls = join_all((0..3).map(|member| behind_slow_link(etcd.address(member)))).await;
    let reader = TestHome::with_config(RemoteConfig {
        connections: 1,
        ..RemoteConfig::of(urls)
    })
    .await;
    let mut log = reader.home.follow(Revision::new(2), None).await.unwrap();
    let mut reached = 0;
    while reached < last {
        let commits = timeout(TIMEOUT, log.next()).await.unwrap();
        reached = commits.unwrap().unwrap().last().unwrap().revision.get();
    }
}
