//! Failures of one or two members in a cluster of three.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::etcdserverpb as pb;
use meridian_home::{Call, Home, Method, Outcome, ReadIndex};
use meridian_keyspace::Revision;
use meridian_revlog::Log;
use meridian_testkit::Release;
use prost::Message;
use tokio::time::{Instant, timeout};

use super::etcd::{TIMEOUT, TestHome, put, start};

fn short_put(i: usize) -> Call {
    let message = put(&format!("k{i}"), "v").encode_to_vec();
    let mut call = Call::new(Method::KvPut, Bytes::from(message));
    call.deadline = Some(Instant::now() + Duration::from_secs(2));
    call
}

#[tokio::test]
async fn calls_recover_after_a_member_freezes() {
    for release in Release::installed().unwrap() {
        let etcd = start(release, 3).await;
        let home = TestHome::of(&etcd).await;
        etcd.pause(1).unwrap();
        // Calls may fail during an election, but must then succeed consistently.
        let (mut failed, mut in_a_row, mut sent) = (0, 0, 0);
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
async fn reads_succeed_after_a_member_is_killed() {
    for release in Release::installed().unwrap() {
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
    for release in Release::installed().unwrap() {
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
    for release in Release::installed().unwrap() {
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
