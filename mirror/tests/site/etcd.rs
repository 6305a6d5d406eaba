//! An etcd of one member, empty; killed when dropped.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

/// The newest etcd that is here: of this folder's tools, or in PATH; says so if there is none.
pub(super) fn binary() -> Option<PathBuf> {
    let tools = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../.meridian/tools");
    let mut found: Vec<PathBuf> = std::fs::read_dir(tools)
        .map(|dirs| dirs.flatten().map(|dir| dir.path().join("etcd")).collect())
        .unwrap_or_default();
    found.sort();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join("etcd"));
    let mut all = found.into_iter().rev().chain(in_path);
    let found = all.find(|binary| binary.is_file());
    if found.is_none() {
        eprintln!("skipped: no etcd here or in PATH; `cargo xtask setup` gets one");
    }
    found
}

/// A running etcd.
pub(super) struct Etcd {
    pub(super) url: String,
    binary: PathBuf,
    process: Child,
    _dir: TempDir,
}

impl Etcd {
    pub(super) fn start(binary: &PathBuf) -> Self {
        let listeners = [(); 2].map(|()| crate::ports::unused());
        let [url, peer] = listeners
            .each_ref()
            .map(|listener| format!("http://{}", listener.local_addr().unwrap()));
        drop(listeners);
        let dir = TempDir::new().unwrap();
        let process = Command::new(binary)
            .args(["--name", "m", "--initial-cluster", &format!("m={peer}")])
            .args([
                "--listen-client-urls",
                &url,
                "--advertise-client-urls",
                &url,
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .args(["--initial-cluster-token", &url])
            .arg("--data-dir")
            .arg(dir.path())
            .env_remove("ETCD_NAME")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self {
            url,
            binary: binary.clone(),
            process,
            _dir: dir,
        }
    }
}

impl Etcd {
    /// It is killed, and does not come back.
    pub(super) fn end(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Runs etcd's own client; it ends well.
    pub(super) fn etcdctl(&self, args: &[&str]) {
        let done = Command::new(self.binary.with_file_name("etcdctl"))
            .env("ETCDCTL_API", "3")
            .args(["--command-timeout", "30s", "--endpoints", &self.url])
            .args(args)
            .output()
            .unwrap();
        assert!(done.status.success(), "{args:?}: {done:?}");
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.end();
    }
}
