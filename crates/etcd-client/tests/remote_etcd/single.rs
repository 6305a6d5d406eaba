//! Calls, snapshots, the log and authentication against a single member.

use std::{collections::BTreeMap, fs, io, process::Command, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{self as pb, alarm_request::AlarmAction},
};
use meridian_etcd_client::{PeerPort, RemoteConfig, RemoteHome};
use meridian_home::{
    Call, Home, Method, Outcome, RangeChanges, ReadIndex,
    cluster::{Cluster, Credentials, ProposerError},
};
use meridian_keyspace::{Commit, KeyRange, Revision};
use meridian_revlog::{Commits, Log, LogError};
use meridian_runtime::TaskGroup;
use meridian_testkit::{Etcd, EtcdConfig, Release, wait::eventually};
use prost::Message;
use tokio::time::timeout;

use super::etcd::{TIMEOUT, TestHome, put, start};

/// Formats a commit as `revision: key=value -deleted_key`.
fn show(commit: &Commit) -> String {
    let records = commit.records.iter().map(|record| {
        let fields = record.fields();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if record.is_tombstone() {
            return format!("-{}", text(fields.key));
        }
        format!("{}={}", text(fields.key), text(fields.value))
    });
    format!(
        "{}: {}",
        commit.revision,
        records.collect::<Vec<_>>().join(" ")
    )
}

async fn next(commits: &mut Commits, count: usize) -> Vec<Commit> {
    let mut all = Vec::new();
    while all.len() < count {
        let batch = timeout(TIMEOUT, commits.next()).await.unwrap().unwrap();
        all.extend(batch.unwrap());
    }
    all
}

/// Reads and summarizes the changes up to `revision`.
async fn until(changes: &mut RangeChanges, revision: i64) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let step = timeout(TIMEOUT, changes.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        for change in &step.changes {
            let previous = change
                .events
                .iter()
                .filter(|e| e.previous.is_some())
                .count();
            all.push(format!(
                "{}:{} {previous} replaced",
                change.revision,
                change.events.len()
            ));
        }
        if step.complete_to >= Revision::new(revision) {
            return all;
        }
    }
}

#[tokio::test]
async fn responses_and_errors_are_forwarded_unchanged() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let revision = home.put("a", "1").await.unwrap();
        let header = home.home.read_index(ReadIndex::Anonymous).await.unwrap();
        assert_eq!(header.revision, Revision::new(revision));
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
        let error = home.put("", "1").await.unwrap_err();
        let expected = EtcdError::EMPTY_KEY;
        assert_eq!(
            (error.code, &*error.message),
            (expected.code(), expected.message())
        );
        assert_eq!(error.outcome, Outcome::Rejected);
        home.stop().await;
    }
}

#[tokio::test]
async fn a_snapshot_is_the_whole_keyspace_at_one_revision() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let mut expected = BTreeMap::new();
        for i in 0..400usize {
            // From empty to 60 KiB, to produce pages of several sizes.
            let key = format!("k{i:04}");
            let value = "v".repeat((i % 40) * 1536);
            home.put(&key, &value).await.unwrap();
            expected.insert(key, value);
        }
        let snapshot = home.home.snapshot().await.unwrap();
        home.put("later", "x").await.unwrap();
        assert_eq!(snapshot.revision, Revision::new(401));
        assert_eq!(snapshot.keys_total, 400);
        let pages: Vec<_> = timeout(TIMEOUT, snapshot.pages.collect()).await.unwrap();
        assert!(pages.len() > 2);
        let mut found = Vec::new();
        for record in pages.into_iter().flat_map(Result::unwrap) {
            let fields = record.fields();
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            found.push((text(fields.key), text(fields.value)));
        }
        assert!(found == expected.into_iter().collect::<Vec<_>>());
        home.stop().await;
    }
}

#[tokio::test]
async fn empty_keyspace_has_an_empty_snapshot() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let snapshot = home.home.snapshot().await.unwrap();
        assert_eq!(
            (snapshot.revision, snapshot.keys_total),
            (Revision::new(1), 0)
        );
        let pages: Vec<_> = timeout(TIMEOUT, snapshot.pages.collect()).await.unwrap();
        assert!(pages.into_iter().flat_map(Result::unwrap).next().is_none());
        home.stop().await;
    }
}

#[tokio::test]
async fn log_delivers_complete_consecutive_commits() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        home.put("a", "1").await.unwrap();
        home.put("b", "2").await.unwrap();
        let mut commits = home.home.follow(Revision::new(3), None).await.unwrap();
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        let delete = pb::DeleteRangeRequest {
            key: Bytes::from("a"),
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            success: vec![
                op(pb::request_op::Request::RequestPut(put("c", "3"))),
                op(pb::request_op::Request::RequestDeleteRange(delete)),
            ],
            ..Default::default()
        };
        let _: pb::TxnResponse = home.call(Method::KvTxn, &txn).await.unwrap();
        home.put("b", "4").await.unwrap();
        let shown: Vec<String> = next(&mut commits, 3).await.iter().map(show).collect();
        assert_eq!(shown, ["3: b=2", "4: c=3 -a", "5: b=4"]);
        home.stop().await;
    }
}

#[tokio::test]
async fn watch_range_reports_previous_values_and_progress() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1")] {
            home.put(key, value).await.unwrap();
        }
        let range = KeyRange::from_wire(b"a", b"b");
        let mut changes = home
            .home
            .watch_range(range, Revision::new(2))
            .await
            .unwrap();
        let shown = until(&mut changes, 5).await;
        assert_eq!(shown, ["2:1 0 replaced", "4:1 1 replaced"], "{release:?}");
        let last = home.put("a", "3").await.unwrap();
        assert_eq!(until(&mut changes, last).await, ["6:1 1 replaced"]);
        home.stop().await;
    }
}

/// The version is also unknown if authentication was enabled before the first connection.
#[tokio::test]
async fn compacted_revision_is_found_while_a_version_is_unknown() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let writer = TestHome::of(&etcd).await;
        for _ in 0..5 {
            writer.put("a", "").await.unwrap();
        }
        let at = Revision::new(5);
        let cluster = Cluster::new(writer.home.clone(), None);
        cluster.compact(at, true).await.unwrap();
        let mut endpoints = etcd.endpoints();
        endpoints.push("http://127.0.0.1:1".to_owned());
        let tasks = TaskGroup::root("test");
        let home = RemoteHome::connect(RemoteConfig::of(endpoints), &tasks).unwrap();
        let cluster = Cluster::new(home, None);
        let read = || cluster.compacted_revision();
        assert_eq!(
            eventually(TIMEOUT, "etcd responds", read).await.unwrap(),
            at
        );
    }
}

#[tokio::test]
async fn a_compacted_revision_cannot_be_followed() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        for i in 0..5 {
            home.put("a", &i.to_string()).await.unwrap();
        }
        let compact = pb::CompactionRequest {
            revision: 5,
            physical: true,
        };
        let _: pb::CompactionResponse = home.call(Method::KvCompact, &compact).await.unwrap();
        let error = match home.home.follow(Revision::new(2), None).await {
            Ok(mut commits) => timeout(TIMEOUT, commits.next())
                .await
                .unwrap()
                .unwrap()
                .err()
                .unwrap(),
            Err(error) => error,
        };
        let LogError::Compacted { compacted } = error else {
            panic!("{error}")
        };
        assert_eq!(compacted, Revision::new(5));
        let mut commits = home.home.follow(Revision::new(5), None).await.unwrap();
        assert_eq!(show(&next(&mut commits, 1).await[0]), "5: a=3");
        home.stop().await;
    }
}

/// Checks which calls carry the node's login.
async fn a_node_with_a_user_reads_the_log(etcd: &Etcd) {
    let tasks = TaskGroup::root("user");
    let config = |password: &str| RemoteConfig {
        credentials: Some(Credentials::new("root", password)),
        ..RemoteConfig::of(etcd.endpoints())
    };
    let home = RemoteHome::connect(config("secret"), &tasks).unwrap();
    let header = home.read_index(ReadIndex::Node).await.unwrap();
    assert!(header.revision >= Revision::new(1));
    let mut snapshot = home.snapshot().await.unwrap();
    assert!(snapshot.pages.next().await.is_none_or(|page| page.is_ok()));
    let cluster = Cluster::new(home.clone(), Some(Credentials::new("root", "secret")));
    let mut commits = home.follow(header.revision.next(), None).await.unwrap();
    let before = cluster.read_index().await.unwrap().revision;
    let login = cluster.login_metadata().await.unwrap();
    let message = Bytes::from(put("by", "user").encode_to_vec());
    let call = Call {
        metadata: login,
        ..Call::new(Method::KvPut, message)
    };
    home.unary(call).await.unwrap();
    assert_eq!(next(&mut commits, 1).await[0].revision, before.next());
    // Clients' calls and anonymous probes do not.
    assert!(
        home.read_index(ReadIndex::Anonymous)
            .await
            .unwrap_err()
            .is_auth_required()
    );
    assert!(home.auth_enabled().await.unwrap());
    let message = Bytes::from(put("by", "nobody").encode_to_vec());
    assert!(home.unary(Call::new(Method::KvPut, message)).await.is_err());
    // A raft proposal needs a user name.
    let port = PeerPort::new("http://127.0.0.1:1", None, None).unwrap();
    let without_user = Cluster::new(home.clone(), None).with_peer_port(port.clone());
    let refused = without_user.proposer(header).await.err();
    std::assert_matches!(refused, Some(ProposerError::NoUser));
    let named = cluster.with_peer_port(port).proposer(header).await.err();
    std::assert_matches!(named, None | Some(ProposerError::NoAuthRevision));
    let wrong = RemoteHome::connect(config("guessed"), &tasks).unwrap();
    assert!(wrong.follow(Revision::new(1), None).await.is_err());
    assert!(tasks.stop(TIMEOUT).await.is_clean());
}

/// Adds the user `root` with the password `secret`, and enables authentication.
async fn enable_auth(home: &TestHome) {
    let user = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    let _: pb::AuthUserAddResponse = home.call(Method::AuthUserAdd, &user).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    let _: pb::AuthUserGrantRoleResponse =
        home.call(Method::AuthUserGrantRole, &grant).await.unwrap();
    let enable = pb::AuthEnableRequest {};
    let _: pb::AuthEnableResponse = home.call(Method::AuthEnable, &enable).await.unwrap();
}

#[tokio::test]
async fn node_that_starts_with_authentication_on_learns_the_members_status() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let setup = TestHome::of(&etcd).await;
        let revision = setup.put("key", "value").await.unwrap();
        enable_auth(&setup).await;
        setup.stop().await;

        let tasks = TaskGroup::root("test");
        let root = Credentials::new("root", "secret");
        let connect = |credentials| {
            let config = RemoteConfig {
                credentials,
                ..RemoteConfig::of(etcd.endpoints())
            };
            RemoteHome::connect(config, &tasks).unwrap()
        };
        let home = connect(Some(root.clone()));
        let without_login = connect(None);
        let cluster = Cluster::new(home.clone(), Some(root));
        let version = Some(release.version.to_string());
        for (action, alarms) in [
            (AlarmAction::Activate, vec![pb::AlarmType::Nospace]),
            (AlarmAction::Deactivate, vec![]),
        ] {
            let request = pb::AlarmRequest {
                action: action.into(),
                member_id: 7,
                alarm: pb::AlarmType::Nospace.into(),
            };
            let response = cluster.call::<()>(Method::MaintenanceAlarm, &request);
            response.await.unwrap();
            let is_described = || async {
                let status = home.describe();
                let anonymous = without_login.describe();
                let is_current = status.version == version
                    && status.endpoints[0].revision == Some(revision)
                    && status.alarms == alarms
                    && anonymous.version == version;
                let failure = || io::Error::other(format!("{status:?}, {anonymous:?}"));
                is_current.then_some(()).ok_or_else(failure)
            };
            eventually(TIMEOUT, "the status is current", is_described)
                .await
                .unwrap();
        }
        assert!(tasks.stop(TIMEOUT).await.is_clean());
    }
}

#[tokio::test]
async fn calls_that_wait_for_a_rebuilt_cluster_log_in_again() {
    let mut etcd = start(Release::newest().unwrap(), 1).await;
    let setup = TestHome::of(&etcd).await;
    enable_auth(&setup).await;
    setup.stop().await;
    etcd.stop(0).await.unwrap();
    let older = etcd.dir().join("older");
    let copied = Command::new("cp")
        .arg("-R")
        .args([&etcd.data_dir(0), &older])
        .status();
    assert!(copied.unwrap().success());
    etcd.start_all().await.unwrap();

    let tasks = TaskGroup::root("test");
    let root = Credentials::new("root", "secret");
    let config = RemoteConfig {
        credentials: Some(root.clone()),
        call_timeout: TIMEOUT,
        ..RemoteConfig::of(etcd.endpoints())
    };
    let home = RemoteHome::connect(config, &tasks).unwrap();
    let write = async |cluster: &Cluster| {
        let request = put("key", "value");
        cluster
            .call::<pb::PutResponse>(Method::KvPut, &request)
            .await
    };
    // The tokens below get a raft index that the older data will not reach.
    let writer = Cluster::new(home.clone(), Some(root.clone()));
    for _ in 0..100 {
        write(&writer).await.unwrap();
    }
    let cluster = Cluster::new(home.clone(), Some(root));
    write(&cluster).await.unwrap();
    home.read_index(ReadIndex::Node).await.unwrap();

    etcd.kill(0);
    let is_disconnected = || async {
        let is_healthy = home.describe().endpoints[0].healthy;
        if !is_healthy {
            Ok(())
        } else {
            Err("still healthy")
        }
    };
    eventually(TIMEOUT, "the connections end", is_disconnected)
        .await
        .unwrap();
    fs::remove_dir_all(etcd.data_dir(0)).unwrap();
    fs::rename(older, etcd.data_dir(0)).unwrap();
    let watch = home.watch_range(KeyRange::all(), Revision::new(1));
    let (written, watch, started) = tokio::join!(
        biased;
        write(&cluster),
        timeout(TIMEOUT, watch),
        etcd.start_all()
    );
    started.unwrap();
    assert_eq!(written.unwrap().header.unwrap().revision, 2);
    assert_eq!(until(&mut watch.unwrap().unwrap(), 2).await.len(), 1);
    assert!(tasks.stop(TIMEOUT).await.is_clean());
}

#[tokio::test]
async fn auth_is_detected_with_and_without_auth_status() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        assert!(!home.home.auth_enabled().await.unwrap());
        enable_auth(&home).await;
        assert!(home.home.auth_enabled().await.unwrap(), "{release:?}");
        assert!(
            home.home
                .read_index(ReadIndex::Anonymous)
                .await
                .unwrap_err()
                .is_auth_required()
        );
        let error = home.home.snapshot().await.err().unwrap();
        assert!(matches!(error, LogError::Denied(_)), "{error}");
        a_node_with_a_user_reads_the_log(&etcd).await;
        home.stop().await;
    }
}

/// Writes `revisions` puts concurrently and returns the first revision.
async fn fill(home: &TestHome, revisions: i64, value: &str) -> i64 {
    let first = home.put("first", value).await.unwrap();
    let puts =
        (1..revisions).map(|n| async move { home.put(&format!("k{}", n % 500), value).await });
    let done = futures_util::stream::iter(puts).buffer_unordered(64);
    done.for_each(|put| async move { assert!(put.is_ok()) })
        .await;
    first
}

async fn check_long_history(home: &TestHome, revisions: i64, value: &str) {
    let first = fill(home, revisions, value).await;
    let mut commits = home.home.follow(Revision::new(first), None).await.unwrap();
    let live = home.put("live", "now").await.unwrap();
    assert_eq!(live, first + revisions);
    let all = next(&mut commits, usize::try_from(revisions).unwrap() + 1).await;
    let received: Vec<i64> = all.iter().map(|commit| commit.revision.get()).collect();
    assert_eq!(received, (first..=live).collect::<Vec<_>>());
    assert!(all.iter().all(|commit| commit.records.len() == 1));
    assert_eq!(show(all.last().unwrap()), format!("{live}: live=now"));
}

#[tokio::test(flavor = "multi_thread")]
async fn catch_up_delivers_all_revisions_in_order() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        // Ten segments and a partial one, then segments that exceed their initial memory budget.
        check_long_history(&home, 10_321, "v").await;
        check_long_history(&home, 5_000, &"v".repeat(12_000)).await;
        home.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn catch_up_handles_growing_values() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let first = fill(&home, 9_000, "v").await;
        // Each size exceeds the budget of the segments before it.
        fill(&home, 2_000, &"v".repeat(5_000)).await;
        fill(&home, 2_000, &"v".repeat(10_000)).await;
        let last = fill(&home, 9_000, "v").await + 8_999;
        let mut commits = home.home.follow(Revision::new(first), None).await.unwrap();
        let all = next(&mut commits, usize::try_from(last - first).unwrap() + 1).await;
        let received = all.iter().map(|commit| commit.revision.get());
        assert!(
            received.eq(first..=last),
            "revisions are missing or out of order"
        );
        home.stop().await;
    }
}

/// Enough for their unread responses to fill each connection's window of 32 MiB.
const IDLE_READERS: usize = 8;

/// Writes 18 MB while the readers are idle, then checks that each receives everything.
async fn check_idle_readers(home: &TestHome, first: i64, value: &str) {
    let mut readers = Vec::new();
    for _ in 0..IDLE_READERS {
        let mut commits = home.home.follow(Revision::new(first), None).await.unwrap();
        let started = next(&mut commits, 1).await;
        readers.push((commits, started));
    }
    let mut last = 0;
    for n in 0..600 {
        if n % 3 == 0 {
            home.home.read_index(ReadIndex::Anonymous).await.unwrap();
        }
        last = home
            .put(&format!("meanwhile-{n}"), &value.repeat(10))
            .await
            .unwrap();
    }
    for (mut commits, mut all) in readers {
        while all.last().unwrap().revision.get() < last {
            all.extend(next(&mut commits, 1).await);
        }
        let revisions = all.iter().map(|commit| commit.revision.get());
        assert!(
            revisions.eq(first..=last),
            "revisions are missing or out of order"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_history_readers_do_not_block_calls() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let value = "v".repeat(3_000);
        let first = fill(&home, 10_000, &value).await;
        check_idle_readers(&home, first, &value).await;
        home.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_live_readers_do_not_block_calls() {
    for release in Release::tested().unwrap() {
        let etcd = start(release, 1).await;
        let home = TestHome::of(&etcd).await;
        let value = "v".repeat(3_000);
        let first = home.put("first", &value).await.unwrap();
        check_idle_readers(&home, first, &value).await;
        home.stop().await;
    }
}

#[tokio::test]
async fn login_is_repeated_after_the_cluster_was_replaced() {
    let config = EtcdConfig::new(Release::newest().unwrap(), 1).flag("--bcrypt-cost=4");
    let mut etcd = Etcd::start(&config).await.unwrap();
    let enable_auth = |etcd: &Etcd| {
        for command in [
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
        ] {
            etcd.etcdctl(&command.split(' ').collect::<Vec<_>>())
                .unwrap();
        }
    };
    // The first token gets a raft index that the new cluster does not reach.
    let home = TestHome::of(&etcd).await;
    for _ in 0..50 {
        home.put("k", "v").await.unwrap();
    }
    enable_auth(&etcd);
    let credentials = Credentials::new("root", "secret");
    let cluster = Cluster::new(home.home.clone(), Some(credentials));
    cluster.get(b"k").await.unwrap();
    etcd.kill(0);
    fs::remove_dir_all(etcd.data_dir(0)).unwrap();
    etcd.restart(0).unwrap();
    etcd.wait_healthy(0).await.unwrap();
    enable_auth(&etcd);
    let read = eventually(TIMEOUT, "a read ends", || {
        timeout(Duration::from_secs(2), cluster.get(b"k"))
    });
    assert!(read.await.unwrap().unwrap().1.is_none());
    home.stop().await;
}
