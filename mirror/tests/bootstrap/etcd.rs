//! Real etcd clusters, and what is asked of them with their own tools.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::{
    Home,
    cluster::Cluster,
    remote::{RemoteConfig, RemoteHome},
};
use meridian_mirror::bootstrap::Member;
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

/// No wait of a test is longer.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// One etcd release on this machine.
#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) etcd: PathBuf,
    pub(super) etcdctl: PathBuf,
    /// What restores.
    pub(super) tool: PathBuf,
}

/// Every release that is here; says so if there is none.
pub(super) fn releases() -> Vec<Release> {
    let old = Release {
        etcd: "/usr/bin/etcd".into(),
        etcdctl: "/usr/bin/etcdctl".into(),
        tool: "/usr/bin/etcdctl".into(),
    };
    let in_dir = |dir: PathBuf| Release {
        etcd: dir.join("etcd"),
        etcdctl: dir.join("etcdctl"),
        tool: dir.join("etcdutl"),
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut found = vec![old];
    found.extend(std::env::split_paths(&path).map(in_dir));
    if let Ok(versions) = std::fs::read_dir("/opt/etcd") {
        found.extend(versions.flatten().map(|dir| in_dir(dir.path())));
    }
    found.retain(|release| release.etcd.is_file() && release.tool.is_file());
    if found.is_empty() {
        eprintln!("skipped: no etcd in PATH or /opt/etcd; `cargo xtask setup` gets one");
    }
    found
}

pub(super) fn ports(n: usize) -> Vec<u16> {
    let listeners: Vec<TcpListener> = (0..n).map(|_| crate::ports::unused()).collect();
    let ports = listeners.iter().map(|l| l.local_addr().unwrap().port());
    ports.collect()
}

/// A standby's members, with peer URLs of their own.
pub(super) fn members(n: usize) -> Vec<Member> {
    let url = |(i, port)| Member {
        name: format!("s{i}"),
        peer_url: format!("http://127.0.0.1:{port}"),
    };
    ports(n).into_iter().enumerate().map(url).collect()
}

/// A running cluster; killed when dropped.
pub(super) struct Running {
    release: Release,
    processes: Vec<Child>,
    pub(super) urls: Vec<String>,
}

impl Running {
    /// Starts members on their data directories.
    pub(super) fn start(release: &Release, members: &[(Member, PathBuf)]) -> Self {
        let clients = ports(members.len());
        let urls: Vec<String> = clients
            .iter()
            .map(|port| format!("http://127.0.0.1:{port}"))
            .collect();
        let named: Vec<String> = members
            .iter()
            .map(|(member, _)| format!("{}={}", member.name, member.peer_url))
            .collect();
        let cluster = named.join(",");
        let start = |((member, dir), url): (&(Member, PathBuf), &String)| {
            let peer = &member.peer_url;
            let quiet = || match std::env::var("ETCD_LOGS") {
                Ok(_) => Stdio::inherit(),
                Err(_) => Stdio::null(),
            };
            Command::new(&release.etcd)
                .args(["--name", &member.name, "--initial-cluster", &cluster])
                .args(["--listen-client-urls", url, "--advertise-client-urls", url])
                .args([
                    "--listen-peer-urls",
                    peer,
                    "--initial-advertise-peer-urls",
                    peer,
                ])
                .args(["--quota-backend-bytes", "8589934592"])
                .arg("--data-dir")
                .arg(dir)
                .stdout(quiet())
                .stderr(quiet())
                .spawn()
                .unwrap()
        };
        Self {
            release: release.clone(),
            processes: members.iter().zip(&urls).map(start).collect(),
            urls,
        }
    }

    /// Starts a cluster of one member from nothing.
    pub(super) fn home(release: &Release, dir: &Path) -> Self {
        let member = members(1).remove(0);
        Self::start(release, &[(member, dir.join("home"))])
    }

    /// etcdctl's words, with this as its input.
    pub(super) fn ctl_in(&self, arguments: &[&str], input: Stdio) -> String {
        let output = Command::new(&self.release.etcdctl)
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &self.urls.join(","), "--command-timeout=30s"])
            .args(arguments)
            .stdin(input)
            .output()
            .unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "etcdctl {arguments:?}: {told}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(super) fn ctl(&self, arguments: &[&str]) -> String {
        self.ctl_in(arguments, Stdio::null())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Calls to a cluster, and to each of its members.
pub(super) struct Calls {
    pub(super) cluster: Cluster,
    pub(super) members: Vec<Cluster>,
    tasks: TaskGroup,
}

impl Calls {
    /// Returns when every member answers.
    pub(super) async fn to(urls: &[String]) -> Self {
        let tasks = TaskGroup::root("test");
        let connect = |urls: &[String]| {
            let home = RemoteHome::connect(RemoteConfig::of(urls.to_vec()), &tasks).unwrap();
            Cluster::new(home as Arc<dyn Home>, None)
        };
        let cluster = connect(urls);
        let members: Vec<Cluster> = urls
            .iter()
            .map(|url| connect(std::slice::from_ref(url)))
            .collect();
        let deadline = Instant::now() + LIMIT;
        for member in &members {
            while member.home().read_index(meridian_home::ReadIndex::Anonymous).await.is_err() {
                assert!(Instant::now() < deadline, "a member does not come up");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        Self {
            cluster,
            members,
            tasks,
        }
    }

    pub(super) async fn stop(self) {
        assert!(self.tasks.stop(LIMIT).await.is_clean());
    }
}

/// A home of one member that has begun, in a directory that goes last, and calls to it.
pub(super) async fn begun(release: &Release) -> (TempDir, Running, Calls) {
    let dir = tempfile::tempdir().unwrap();
    let home = Running::home(release, dir.path());
    let calls = Calls::to(&home.urls).await;
    (dir, home, calls)
}
