//! An etcd of one member, empty; killed when dropped.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

/// The newest etcd that is here; says so if there is none.
pub(super) fn binary() -> Option<PathBuf> {
    let mut found: Vec<PathBuf> = std::fs::read_dir("/opt/etcd")
        .map(|versions| {
            versions
                .flatten()
                .map(|dir| dir.path().join("etcd"))
                .collect()
        })
        .unwrap_or_default();
    found.sort();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join("etcd"));
    let found = found
        .into_iter()
        .rev()
        .chain(in_path)
        .find(|binary| binary.is_file());
    if found.is_none() {
        eprintln!("skipped: no etcd in /opt/etcd or PATH; `cargo xtask setup` gets one");
    }
    found
}

/// A running etcd.
pub(super) struct Etcd {
    pub(super) url: String,
    pub(super) peer: String,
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
            peer,
            process,
            _dir: dir,
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
