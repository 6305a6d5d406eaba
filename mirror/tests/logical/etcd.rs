//! Starting etcd, stopping it, and starting it again where it was.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

/// Every etcd that is here; says so if there is none.
pub(super) fn binaries() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join("etcd"));
    let mut found: Vec<PathBuf> = in_path.filter(|b| b.is_file()).take(1).collect();
    if let Ok(versions) = std::fs::read_dir("/opt/etcd") {
        let binaries = versions.flatten().map(|dir| dir.path().join("etcd"));
        found.extend(binaries.filter(|b| b.is_file()));
    }
    if found.is_empty() {
        eprintln!("skipped: no etcd in PATH or /opt/etcd; Debian has it as etcd-server");
    }
    found
}

/// One member; killed when dropped.
pub(super) struct Member {
    binary: PathBuf,
    args: Vec<String>,
    process: Child,
    pub(super) url: String,
    _dir: TempDir,
}

impl Member {
    pub(super) fn signal(&self, name: &str) {
        let pid = self.process.id().to_string();
        let kill = Command::new("kill").args([name, &pid]).status();
        assert!(kill.unwrap().success());
    }

    pub(super) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// From the next start on.
    pub(super) fn set_flag(&mut self, flag: &str) {
        self.args.push(flag.to_owned());
    }

    pub(super) fn start_again(&mut self) {
        self.process = spawn(&self.binary, &self.args);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a cluster of so many members.
pub(super) fn start(binary: &Path, members: usize) -> Vec<Member> {
    let listeners: Vec<TcpListener> = (0..2 * members).map(|_| crate::ports::unused()).collect();
    let url = |l: &TcpListener| format!("http://127.0.0.1:{}", l.local_addr().unwrap().port());
    let urls: Vec<String> = listeners.iter().map(url).collect();
    drop(listeners);
    let (clients, peers) = urls.split_at(members);
    let named = peers.iter().enumerate();
    let cluster: Vec<String> = named.map(|(i, url)| format!("m{i}={url}")).collect();
    let one = |i: usize| {
        let dir = TempDir::new().unwrap();
        let args = [
            ["--name", &format!("m{i}")],
            ["--initial-cluster", &cluster.join(",")],
            // Two clusters started with the same one, on the same ports, would have one id.
            ["--initial-cluster-token", &clients[0]],
            ["--listen-client-urls", &clients[i]],
            ["--advertise-client-urls", &clients[i]],
            ["--listen-peer-urls", &peers[i]],
            ["--initial-advertise-peer-urls", &peers[i]],
            ["--data-dir", dir.path().to_str().unwrap()],
        ];
        let args: Vec<String> = args.concat().into_iter().map(str::to_owned).collect();
        Member {
            process: spawn(binary, &args),
            binary: binary.to_owned(),
            args,
            url: clients[i].clone(),
            _dir: dir,
        }
    };
    (0..members).map(one).collect()
}

fn spawn(binary: &Path, args: &[String]) -> Child {
    Command::new(binary)
        .args(args)
        .env_remove("ETCD_NAME")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}
