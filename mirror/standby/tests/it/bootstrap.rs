//! Tests the bootstrap, which creates a standby cluster from a snapshot of the home, with etcd's real restore tools.
//!
//! The tests also cover interrupted downloads, killed runs, and the check with which a mirror accepts the result.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_etcd_client::RemoteConfig;
use meridian_home::{
    Call, CallError, Home, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, VirtualCluster,
    cluster::Cluster,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_revlog::topology::KEY;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Source, Standby,
    bootstrap::*,
    leases::{Hold, MARKER, marker_ttl},
};
use meridian_testkit::{Etcd, EtcdConfig, Release};
use parking_lot::Mutex;
use tokio::{
    process::Command,
    time::{Instant, timeout},
};

use crate::faults::slow;
use crate::support::{TestCluster, connect, newest, releases};

const HOLD: Duration = Duration::from_secs(1800);

struct Quiet;

impl BootstrapProgress for Quiet {
    fn step(&self, _: &str) {}
    fn note(&self, _: &str) {}
    fn bytes(&self, _: u64, _: u64) {}
}

/// Returns a running home, a standby that is not started, and the options to restore it.
async fn setup(release: &'static Release, size: usize) -> (TestCluster, Etcd, BootstrapOptions) {
    let standby = Etcd::prepare(&EtcdConfig::new(release, size)).unwrap();
    let members = standby
        .members()
        .into_iter()
        .map(|(name, peer_url)| Member { name, peer_url });
    let options = options(release, standby.dir(), members.collect());
    (TestCluster::etcd(release).await, standby, options)
}

fn options(release: &'static Release, dir: &Path, members: Vec<Member>) -> BootstrapOptions {
    let data_dir = match &members[..] {
        [only] => dir.join(&only.name),
        _ => dir.to_owned(),
    };
    BootstrapOptions {
        file: dir.join("home.db"),
        hold: HOLD,
        members,
        local: Some(LocalMembers {
            data_dir,
            only: Vec::new(),
        }),
        token: "standby".to_owned(),
        client_urls: Vec::new(),
        requires_client_certificates: false,
        tool: Some(release.restore_tool()),
        fetch: Fetch::IfNeeded,
    }
}

async fn bootstrap(
    options: &BootstrapOptions,
    home: &Cluster,
) -> Result<BootstrapReport, BootstrapError> {
    bootstrap_from(options, home, &DirectSnapshots(home.clone())).await
}

async fn bootstrap_from(
    options: &BootstrapOptions,
    home: &Cluster,
    source: &dyn SnapshotSource,
) -> Result<BootstrapReport, BootstrapError> {
    options.clone().plan(home).await?.run(source, &Quiet).await
}

/// Writes several pages of leases, and a history with overwrites, deletes and a compaction.
async fn fill(home: &TestCluster) {
    let id = |n| n * 0x0123_4567_89ab;
    stream::iter(1..=300)
        .for_each_concurrent(32, |n| home.grant(id(n), 600 + n * 7))
        .await;
    home.grant(i64::MAX, 86_400).await;
    for n in 0..40 {
        home.put_leased(format!("/registry/leased/{n}"), "v", id(1 + n % 9))
            .await;
        home.put(format!("/registry/pods/{}", n % 20), n.to_string())
            .await;
    }
    home.put(b"\x01binary", "").await;
    home.compact(Revision::new(60), true).await.unwrap();
    home.delete("/registry/pods/2").await;
}

/// Starts the standby, and checks that it has the home's history and leases.
async fn start_and_check(home: &TestCluster, mut standby: Etcd) -> TestCluster {
    for entry in fs::read_dir(standby.dir()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(!name.contains(".new-") && !name.contains(".old-"), "{name}");
    }
    standby.start_all().await.unwrap();
    let standby = TestCluster::attach(standby).await;
    let at = home.revision().await;
    let checked = check(&home.as_source(), &standby.as_standby())
        .await
        .unwrap();
    let keys = home.count(&KeyRange::all(), None).await.unwrap();
    assert_eq!(
        (checked.revision, checked.sampled as i64),
        (at, keys.min(64))
    );
    let hash = home.hash_kv(at).await.unwrap().hash;
    for url in standby.endpoints() {
        let member = connect(RemoteConfig::of([url]), None, &standby.tasks).await;
        assert_eq!(member.hash_kv(at).await.unwrap().hash, hash);
    }
    let hold = Hold::of(HOLD);
    for id in home.leases().await.unwrap().1 {
        let original = home.granted(id.get()).await.unwrap();
        let lease = standby.lease(id.get()).await.unwrap();
        assert_eq!(lease.granted_ttl, original + hold.seconds());
        assert!(lease.remaining_ttl > hold.seconds(), "{lease:?}");
    }
    assert_eq!(standby.granted(MARKER.get()).await, Some(marker_ttl(hold)));
    standby
}

#[tokio::test]
async fn standby_passes_the_check_until_it_differs() {
    for release in releases() {
        let (home, standby, options) = setup(release, 1).await;
        fill(&home).await;
        let done = bootstrap(&options, &home).await.unwrap();
        assert_eq!(
            (done.snapshot.revision, done.snapshot.leases),
            (home.revision().await, 301)
        );
        assert_eq!(done.commands[0].restore, None);
        let standby = start_and_check(&home, standby).await;

        let error = async || {
            check(&home.as_source(), &standby.as_standby())
                .await
                .unwrap_err()
        };
        standby.put("/registry/pods/1", "foreign").await;
        std::assert_matches!(error().await, CheckError::Ahead { .. });
        home.put("/registry/pods/1", "original").await;
        let message = error().await.to_string();
        assert!(message.contains("has another value"), "{message}");
        for private in ["pods", "foreign", "original"] {
            assert!(!message.contains(private), "{message}");
        }
        standby.put("extra", "v").await;
        home.put("/registry/pods/3", "v").await;
        std::assert_matches!(error().await, CheckError::Count { .. });
        home.compact(home.put("a", "b").await, true).await.unwrap();
        std::assert_matches!(error().await, CheckError::Compacted { .. });
    }
}

#[tokio::test]
async fn printed_commands_restore_an_empty_home() {
    for release in releases() {
        let (home, standby, mut options) = setup(release, 1).await;
        options.local = None;
        let done = bootstrap(&options, &home).await.unwrap();
        assert!(done.restored.is_empty());
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", done.commands[0].restore.as_ref().unwrap()]);
        shell.env("PATH", release.restore_tool().parent().unwrap());
        let output = shell.current_dir(standby.dir()).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        let data_dir = standby.data_dir(0);
        fs::rename(data_dir.with_extension("etcd"), data_dir).unwrap();
        let standby = start_and_check(&home, standby).await;

        // A standby must not be bootstrapped from another standby, because its leases would get the extra TTL twice.
        let error = bootstrap(&options, &standby).await.unwrap_err();
        assert!(matches!(error, BootstrapError::HomeIsStandby), "{error}");
    }
}

#[tokio::test]
#[ignore = "the child process of killed_bootstrap_can_be_run_again"]
async fn child() {
    let var = |name| std::env::var(name).unwrap();
    let tasks = TaskGroup::root("test");
    let members = var("BOOTSTRAP_MEMBERS");
    let home = connect(RemoteConfig::of([var("BOOTSTRAP_HOME")]), None, &tasks).await;
    let members = members.split(',').map(|m| m.parse().unwrap()).collect();
    let options = options(newest(), &PathBuf::from(var("BOOTSTRAP_DIR")), members);
    bootstrap(&options, &home).await.unwrap();
}

#[tokio::test]
async fn killed_bootstrap_can_be_run_again() {
    let (home, standby, options) = setup(newest(), 3).await;
    fill(&home).await;
    for n in 0..30 {
        home.put(format!("/large/{n}"), vec![n; 1 << 20]).await;
    }
    let members = options
        .members
        .iter()
        .map(|m| format!("{}={}", m.name, m.peer_url));
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "bootstrap::child", "--ignored"])
        .env("BOOTSTRAP_HOME", &home.endpoints()[0])
        .env("BOOTSTRAP_DIR", standby.dir())
        .env("BOOTSTRAP_MEMBERS", members.collect::<Vec<_>>().join(","))
        .stdout(Stdio::null());
    // Each run is killed a little later than the previous run.
    for kills in 0.. {
        let mut child = command.spawn().unwrap();
        let lifetime = Duration::from_millis(20).mul_f64(1.2_f64.powi(kills));
        if let Ok(status) = timeout(lifetime, child.wait()).await {
            assert!(status.unwrap().success() && kills > 3, "{kills} kills");
            break;
        }
        child.kill().await.unwrap();
        assert!(kills < 40, "the bootstrap never completes");
    }
    start_and_check(&home, standby).await;
}

#[tokio::test]
async fn existing_files_and_concurrent_runs_are_refused() {
    let (home, standby, options) = setup(newest(), 1).await;
    let error = async || bootstrap(&options, &home).await.unwrap_err();
    fs::create_dir(standby.data_dir(0)).unwrap();
    std::assert_matches!(error().await, BootstrapError::Exists(_));
    fs::remove_dir(standby.data_dir(0)).unwrap();
    fs::write(&options.file, "foreign").unwrap();
    std::assert_matches!(error().await, BootstrapError::Foreign(_));
    assert_eq!(fs::read(&options.file).unwrap(), b"foreign");
    fs::remove_file(&options.file).unwrap();
    let _locked = options.clone().plan(&home).await.unwrap();
    std::assert_matches!(error().await, BootstrapError::Busy(_));
}

#[tokio::test]
async fn new_run_replaces_data_directories_unless_etcd_has_used_them() {
    let (home, standby, options) = setup(newest(), 3).await;
    let mut mistaken = options.clone();
    mistaken.members[1].peer_url = "http://127.0.0.1:1".to_owned();
    let first = bootstrap(&mistaken, &home).await.unwrap();
    assert_eq!(first.warning(&home).await, None);
    fs::remove_dir_all(standby.data_dir(2)).unwrap();

    // A completed run is not resumed, although the home still has the history since its snapshot.
    let revision = home.put("k", "v").await;
    assert_eq!(
        bootstrap(&options, &home).await.unwrap().snapshot.revision,
        revision
    );
    let _standby = start_and_check(&home, standby).await;
    let error = bootstrap(&options, &home).await.unwrap_err();
    assert!(matches!(error, BootstrapError::Used(_)), "{error}");

    home.compact(revision, true).await.unwrap();
    assert!(first.warning(&home).await.is_some());
}

#[tokio::test]
async fn members_on_several_machines_use_one_snapshot() {
    let (home, standby, mut options) = setup(newest(), 2).await;
    options.local.as_mut().unwrap().only = vec![options.members[0].name.clone()];
    let error = bootstrap(&options, &home).await.unwrap_err();
    assert!(
        matches!(error, BootstrapError::PartialRestore(_)),
        "{error}"
    );
    let local = options.local.take();
    let fetched = bootstrap(&options, &home).await.unwrap();
    home.put("k", "later").await;

    let copy = BootstrapOptions {
        file: standby.dir().join("copy.db"),
        fetch: Fetch::Copied,
        local,
        ..options
    };
    let bytes = fs::read(&fetched.file).unwrap();
    fs::write(&copy.file, &bytes[..bytes.len() - 1]).unwrap();
    let error = bootstrap(&copy, &home).await.unwrap_err();
    assert!(matches!(error, BootstrapError::BadCopy(_)), "{error}");
    fs::write(&copy.file, bytes).unwrap();
    let done = bootstrap(&copy, &home).await.unwrap();
    assert_eq!((done.snapshot, done.restored.len()), (fetched.snapshot, 1));
}

#[tokio::test]
async fn no_member_of_the_home_is_accepted_as_its_standby() {
    let home = TestCluster::with_members(newest(), 3).await;
    // After a move, the new home reports the former home's cluster id.
    let moved = Moved(home.home().clone());
    let moved = Source {
        home: Cluster::new(Arc::new(moved), None),
        ..home.as_source()
    };
    for url in home.endpoints() {
        let standby = Standby {
            cluster: connect(RemoteConfig::of([url]), None, &home.tasks).await,
            members: Vec::new(),
        };
        for source in [&home.as_source(), &moved] {
            let error = check(source, &standby).await.unwrap_err();
            assert!(matches!(error, CheckError::SameCluster { .. }), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn check_of_a_standby_takes_three_round_trips() {
    const ROUND_TRIP: Duration = Duration::from_millis(300);
    let home = TestCluster::embedded();
    for number in 0..200 {
        home.put(format!("key/{number}"), "value").await;
    }
    let standby = TestCluster::embedded_on(home.backup());
    let source = Source {
        home: slow(home.home(), ROUND_TRIP),
        ..home.as_source()
    };
    let started = Instant::now();
    let checked = check(&source, &standby.as_standby()).await.unwrap();
    assert_eq!(checked.sampled, 64);
    assert_eq!(started.elapsed().as_millis() / ROUND_TRIP.as_millis(), 3);
}

/// A home that reports another cluster's id.
struct Moved(Arc<dyn Home>);

const MOVED: VirtualCluster = VirtualCluster {
    id: 7,
    epoch: meridian_revlog::Epoch::FIRST,
};

#[meridian_macros::async_trait]
impl Home for Moved {
    fn describe(&self) -> meridian_home::HomeStatus {
        self.0.describe()
    }
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let method = call.method;
        let mut reply = self.0.unary(call).await?;
        MOVED.rewrite_reply(method, &mut reply);
        Ok(reply)
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.0.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        Ok(MOVED.rewrite_header(self.0.read_index(kind).await?))
    }
}

/// A source of snapshots that serves only a quarter of a snapshot per request.
struct FlakySource {
    snapshot: Vec<u8>,
    /// The snapshot's id for each request. Further requests are refused.
    ids: Vec<u64>,
    /// The quarters served so far.
    served: Mutex<Vec<usize>>,
}

impl FlakySource {
    async fn new(home: &Cluster) -> Self {
        let download = DirectSnapshots(home.clone()).open(None).await.unwrap();
        let chunks: Vec<_> = download.bytes.try_collect().await.unwrap();
        Self {
            snapshot: chunks.concat(),
            ids: Vec::new(),
            served: Mutex::default(),
        }
    }

    async fn run(
        &mut self,
        options: &BootstrapOptions,
        home: &Cluster,
        ids: &[u64],
    ) -> Result<Vec<usize>, BootstrapError> {
        (self.ids, self.served) = (ids.to_vec(), Mutex::default());
        bootstrap_from(options, home, self).await?;
        Ok(self.served.lock().clone())
    }
}

#[meridian_macros::async_trait]
impl SnapshotSource for FlakySource {
    async fn open(&self, resume: Option<ResumePoint>) -> Result<Download, DownloadError> {
        let mut served = self.served.lock();
        let id = self.ids.get(served.len());
        let id = *id.ok_or(DownloadError::Refused("stopped".to_owned()))?;
        let offset = resume.filter(|r| r.id == id).map_or(0, |r| r.offset);
        let quarter = self.snapshot.len() / 4;
        served.push(offset as usize / quarter);
        let chunk = Bytes::copy_from_slice(&self.snapshot[offset as usize..][..quarter]);
        Ok(Download {
            id: Some(id),
            offset,
            size: self.snapshot.len() as u64,
            bytes: stream::iter([Ok(chunk)]).boxed(),
        })
    }
}

#[tokio::test]
async fn download_resumes_or_restarts_and_rejects_damage() {
    let (home, standby, options) = setup(newest(), 1).await;
    home.put("k", "v").await;
    let mut source = FlakySource::new(&home).await;
    source.snapshot[9000] ^= 1;
    let error = source.run(&options, &home, &[1; 4]).await.unwrap_err();
    assert!(matches!(error, BootstrapError::Damaged), "{error}");
    assert!(!options.file.exists() && !standby.data_dir(0).exists());
    source.snapshot[9000] ^= 1;
    // The source loses the first snapshot halfway.
    let served = source.run(&options, &home, &[1, 1, 2, 2, 2, 2]).await;
    assert_eq!(served.unwrap(), [0, 1, 0, 1, 2, 3]);
    start_and_check(&home, standby).await;
}

#[tokio::test]
async fn next_run_resumes_unless_the_download_was_idle_or_the_home_has_moved() {
    let (home, _standby, mut options) = setup(newest(), 1).await;
    options.local = None;
    let mut source = FlakySource::new(&home).await;
    let [partial, state] = ["db.part", "db.part.json"].map(|e| options.file.with_extension(e));
    for (change, expected) in [("started long ago", 2), ("idle", 4), ("moved", 4)] {
        source.run(&options, &home, &[1; 2]).await.unwrap_err();
        match change {
            "moved" => _ = home.put(KEY, r#"{"epoch":2}"#).await,
            "idle" => {
                for path in [&partial, &state] {
                    fs::File::open(path)
                        .unwrap()
                        .set_modified(SystemTime::UNIX_EPOCH)
                        .unwrap();
                }
            }
            _ => {
                let mut json: serde_json::Value =
                    serde_json::from_slice(&fs::read(&state).unwrap()).unwrap();
                json["started_unix"] = 1.into();
                fs::write(&state, json.to_string()).unwrap();
            }
        }
        let served = source.run(&options, &home, &[1; 4]).await.unwrap();
        assert_eq!(served.len(), expected, "{change}");
    }
}

#[tokio::test]
async fn slow_standby_is_checked_with_a_smaller_sample() {
    let clusters = [TestCluster::embedded(), TestCluster::embedded()];
    for cluster in &clusters {
        for n in 0..100 {
            cluster.put(format!("/registry/pods/{n}"), "v").await;
        }
    }
    let [home, standby] = &clusters;
    let slow = Standby {
        cluster: crate::faults::slow(standby.home(), Duration::from_millis(250)),
        ..standby.as_standby()
    };
    let checked = check(&home.as_source(), &slow).await.unwrap();
    assert!((1..64).contains(&checked.sampled), "{checked:?}");
}
