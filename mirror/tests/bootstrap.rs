//! Standbys that begin from a snapshot.
//!
//! Goal: a restored standby has the home's revision and history and every lease for its time and the
//! hold; a bootstrap that was killed anywhere can be run again; what is no restore is refused. Method:
//! real etcd of each release that is here, restored with its own tool, compared by its own hash.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped or measured"
)]

#[path = "bootstrap/etcd.rs"]
mod etcd;
#[path = "bootstrap/large.rs"]
mod large;
#[path = "support/ports.rs"]
mod ports;
#[path = "bootstrap/standing.rs"]
mod standing;
#[path = "bootstrap/way.rs"]
mod way;

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_mirror::{
    Source, Standby,
    bootstrap::{
        BootstrapError, Bootstrapped, Fetch, LocalMembers, Member, Progress, CheckError, DirectSnapshots, BootstrapOptions, check,
    },
    leases::{Hold, MARKER, hold_of_marker},
};
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};

use self::etcd::{Calls, LIMIT, Release, Running, begun, members, releases};

const HOLD: Duration = Duration::from_secs(1800);

/// A feed that nobody reads.
struct NoFeed;

#[async_trait::async_trait]
impl Log for NoFeed {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(LogError::Unavailable("there is none".to_owned()))
    }

    async fn follow(&self, _from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        Err(LogError::Unavailable("there is none".to_owned()))
    }
}

/// Says what it hears.
struct Told;

impl Progress for Told {
    fn step(&self, what: &str) {
        eprintln!("  {what}");
    }

    fn note(&self, what: &str) {
        eprintln!("  ({what})");
    }

    fn bytes(&self, _here: u64, _whole: u64) {}
}

fn source(home: &Cluster) -> Source {
    Source {
        trust: meridian_revlog::topology::Trust::insecure(),
        log: Arc::new(NoFeed),
        home: home.clone(),
    }
}

fn standby(calls: &Calls) -> Standby {
    Standby {
        cluster: calls.cluster.clone(),
        members: calls.members.clone(),
    }
}

fn wanted(dir: &Path, release: &Release, members: &[Member]) -> BootstrapOptions {
    BootstrapOptions {
        file: dir.join("home.db"),
        hold: HOLD,
        members: members.to_vec(),
        local: Some(LocalMembers {
            data_dir: dir.join("standby"),
            only: Vec::new(),
        }),
        token: "meridian-standby".to_owned(),
        client_urls: Vec::new(),
        tool: Some(release.tool.clone()),
        fetch: Fetch::IfNeeded,
    }
}

async fn bootstrap(wanted: BootstrapOptions, home: &Cluster) -> Result<Bootstrapped, BootstrapError> {
    let plan = wanted.plan(home).await?;
    plan.run(&DirectSnapshots(home.clone()), &Told).await
}

/// Keys, versions, deletes, binary and empty values, leases with and without keys, a compaction.
async fn fill(home: &Running, calls: &Calls) -> Vec<(LeaseId, i64)> {
    let leases: Vec<(LeaseId, i64)> = (1..=300)
        .map(|i| (LeaseId::new(i * 0x0123_4567_89ab), 600 + i * 7))
        .chain([(LeaseId::new(i64::MAX), 86_400), (LeaseId::new(7), 300)])
        .collect();
    for (id, ttl) in &leases {
        calls.cluster.lease_grant(*id, *ttl).await.unwrap();
    }
    for i in 0..40 {
        let lease = format!("--lease={:x}", leases[i % 9].0.get());
        home.ctl(&["put", &lease, &format!("/registry/leased/{i}"), "v"]);
        home.ctl(&[
            "put",
            &format!("/registry/pods/{}", i % 25),
            &format!("v{i}"),
        ]);
    }
    home.ctl(&["put", "/registry/empty", ""]);
    home.ctl(&["put", "\u{1}binary", "\u{2}\u{7f}"]);
    home.ctl(&["del", "--prefix", "/registry/pods/1"]);
    home.ctl(&["compact", "60"]);
    home.ctl(&["put", "/registry/pods/1", "again"]);
    home.ctl(&["del", "/registry/pods/2"]);
    leases
}

/// Starts what was restored.
fn start(release: &Release, dir: &Path, members: &[Member]) -> Running {
    let data_dir = |member: &Member| match members.len() {
        1 => dir.join("standby"),
        _ => dir.join("standby").join(&member.name),
    };
    let placed: Vec<(Member, PathBuf)> = members
        .iter()
        .map(|member| (member.clone(), data_dir(member)))
        .collect();
    Running::start(release, &placed)
}

/// The standby has everything.
async fn is_whole(home: &Calls, standby_calls: &Calls, leases: &[(LeaseId, i64)], at: Revision) {
    let begun = check(&source(&home.cluster), &standby(standby_calls)).await;
    let begun = begun.unwrap();
    assert_eq!(begun.revision, at);
    let all = KeyRange::from_wire(&[0], &[0]);
    let keys = home.cluster.count(&all, Some(at)).await.unwrap();
    assert_eq!(begun.sampled as i64, keys.min(64));
    let hash = home.cluster.hash_kv(at).await.unwrap();
    for member in &standby_calls.members {
        // A member applies what it was restored with before it answers for its newest.
        let own = member.hash_kv(at).await.unwrap();
        assert_eq!(
            (own.hash, own.compact_revision),
            (hash.hash, hash.compact_revision)
        );
    }
    let hold = Hold::of(HOLD).seconds();
    for (id, ttl) in leases {
        let state = standby_calls.cluster.lease_time_to_live(*id, false).await;
        let state = state.unwrap().expect("the lease is there");
        assert_eq!(state.granted_ttl, ttl + hold);
        assert!(state.remaining_ttl > hold - 120, "{state:?}");
    }
    let marker = standby_calls
        .cluster
        .lease_time_to_live(MARKER, false)
        .await;
    let marker = marker.unwrap().expect("the marker is there");
    assert_eq!(hold_of_marker(marker.granted_ttl), Hold::of(HOLD));
}

async fn begins(release: &Release, size: usize) {
    let dir = tempfile::tempdir().unwrap();
    let home = Running::home(release, dir.path());
    let calls = Calls::to(&home.urls).await;
    let leases = fill(&home, &calls).await;
    let at = calls.cluster.get(b"x").await.unwrap().0.revision;
    let members = members(size);
    let done = bootstrap(wanted(dir.path(), release, &members), &calls.cluster);
    let done = done.await.unwrap();
    assert_eq!(
        (done.ready.revision, done.ready.leases),
        (at, leases.len() as u64)
    );
    assert!(done.commands.iter().all(|one| one.restore.is_none()));
    let standby = start(release, dir.path(), &members);
    let standby_calls = Calls::to(&standby.urls).await;
    is_whole(&calls, &standby_calls, &leases, at).await;
    standby_calls.stop().await;
    calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_standby_begins_where_the_home_is() {
    for release in releases() {
        begins(&release, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_begin_where_the_home_is() {
    for release in releases() {
        begins(&release, 3).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_home_gives_a_standby_too() {
    for release in releases() {
        let (dir, _home, calls) = begun(&release).await;
        let members = members(1);
        let done = bootstrap(wanted(dir.path(), &release, &members), &calls.cluster);
        assert_eq!(done.await.unwrap().ready.revision, Revision::new(1));
        let standby = start(&release, dir.path(), &members);
        let standby_calls = Calls::to(&standby.urls).await;
        is_whole(&calls, &standby_calls, &[], Revision::new(1)).await;
        standby_calls.stop().await;
        calls.stop().await;
    }
}

/// What the killed process runs: this binary again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a part of another test"]
async fn a_bootstrap_in_a_process_of_its_own() {
    let told = |name: &str| std::env::var(name).unwrap();
    let calls = Calls::to(&[told("BOOTSTRAP_HOME")]).await;
    let release = Release {
        etcd: PathBuf::new(),
        etcdctl: PathBuf::new(),
        tool: told("BOOTSTRAP_TOOL").into(),
    };
    let members: Vec<Member> = told("BOOTSTRAP_MEMBERS")
        .split(',')
        .map(|member| member.parse().unwrap())
        .collect();
    let dir = PathBuf::from(told("BOOTSTRAP_DIR"));
    let done = bootstrap(wanted(&dir, &release, &members), &calls.cluster).await;
    done.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_that_is_killed_is_run_again() {
    for release in releases() {
        let (dir, home, calls) = begun(&release).await;
        let leases = fill(&home, &calls).await;
        large::fill(&home, dir.path(), 60);
        let at = calls.cluster.get(b"x").await.unwrap().0.revision;
        let members = members(3);
        let named: Vec<String> = members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url))
            .collect();
        let deadline = Instant::now() + LIMIT * 3;
        let mut kills = 0;
        loop {
            assert!(Instant::now() < deadline, "killed {kills} times");
            let mut child = Command::new(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    "a_bootstrap_in_a_process_of_its_own",
                    "--ignored",
                ])
                .env("BOOTSTRAP_HOME", &home.urls[0])
                .env("BOOTSTRAP_TOOL", &release.tool)
                .env("BOOTSTRAP_DIR", dir.path())
                .env("BOOTSTRAP_MEMBERS", named.join(","))
                .stdout(Stdio::null())
                .spawn()
                .unwrap();
            // Each run lives a little longer than the one before.
            let until = Instant::now() + Duration::from_millis(20 + 35 * kills);
            let ended = loop {
                if let Some(ended) = child.try_wait().unwrap() {
                    break Some(ended);
                }
                if Instant::now() > until {
                    child.kill().unwrap();
                    child.wait().unwrap();
                    break None;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            };
            match ended {
                Some(ended) => {
                    assert!(ended.success(), "killed {kills} times");
                    break;
                }
                None => kills += 1,
            }
        }
        eprintln!("killed {kills} times");
        assert!(kills > 3);
        let left = std::fs::read_dir(dir.path().join("standby")).unwrap();
        assert_eq!(left.count(), 3, "nothing half restored is left");
        let standby = start(&release, dir.path(), &members);
        let standby_calls = Calls::to(&standby.urls).await;
        is_whole(&calls, &standby_calls, &leases, at).await;
        standby_calls.stop().await;
        calls.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_restore_is_refused_with_both_values() {
    for release in releases() {
        let (dir, home, calls) = begun(&release).await;
        fill(&home, &calls).await;
        let members = members(1);
        let done = bootstrap(wanted(dir.path(), &release, &members), &calls.cluster);
        done.await.unwrap();
        let other = start(&release, dir.path(), &members);
        let other_calls = Calls::to(&other.urls).await;
        let judged = async || check(&source(&calls.cluster), &standby(&other_calls)).await;
        other.ctl(&["put", "/registry/pods/1", "foreign"]);
        assert!(matches!(judged().await, Err(CheckError::Ahead { .. })));
        home.ctl(&["put", "/registry/pods/3", "home-made"]);
        let refused = judged().await.unwrap_err();
        let told = refused.to_string();
        assert!(matches!(refused, CheckError::Differs { .. }), "{told}");
        assert!(
            told.contains("foreign") || told.contains("home-made"),
            "{told}"
        );
        other.ctl(&["put", "one more", "key"]);
        home.ctl(&["put", "/registry/pods/3", "v"]);
        assert!(matches!(judged().await, Err(CheckError::Count { .. })));
        let newest = calls.cluster.get(b"x").await.unwrap().0.revision;
        home.ctl(&["put", "a", "b"]);
        home.ctl(&["compact", &newest.next().get().to_string()]);
        assert!(matches!(judged().await, Err(CheckError::Compacted { .. })));
        let itself = check(&source(&calls.cluster), &standby(&calls)).await;
        assert!(matches!(itself, Err(CheckError::SameCluster { .. })), "{itself:?}");
        other_calls.stop().await;
        calls.stop().await;
    }
}
