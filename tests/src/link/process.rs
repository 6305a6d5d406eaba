//! A `meridian run` process that can be killed, frozen and restarted with the same ports and files.

use std::{
    collections::HashSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use meridian_testkit::{
    process::{Process, clean_command},
    wait::TIMEOUT,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::{gateway::binary, plain_http};

#[derive(Debug)]
pub struct NodeProcess {
    /// `region/name`.
    pub name: String,
    pub admin: SocketAddr,
    /// Environment variables for the next start.
    pub env: Vec<(&'static str, String)>,
    /// The binary for the next start.
    pub program: PathBuf,
    file: PathBuf,
    log: PathBuf,
    process: Option<Process>,
    is_stopping: bool,
}

impl NodeProcess {
    pub(super) fn start(
        id: (&str, &str),
        admin: SocketAddr,
        config: &str,
        dir: &Path,
    ) -> Result<Self> {
        let mut node = Self::prepare(id, admin, config, dir)?;
        node.launch()?;
        Ok(node)
    }

    /// Writes the configuration file without starting the process.
    pub fn prepare(
        (region, name): (&str, &str),
        admin: SocketAddr,
        config: &str,
        dir: &Path,
    ) -> Result<Self> {
        let stem = format!("{region}-{name}");
        let node = Self {
            name: format!("{region}/{name}"),
            admin,
            env: Vec::new(),
            program: binary(),
            file: dir.join(format!("{stem}.toml")),
            log: dir.join(format!("{stem}.log")),
            process: None,
            is_stopping: false,
        };
        fs::write(&node.file, config).context("write a configuration")?;
        Ok(node)
    }

    /// Returns the path of the configuration file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Starts the process unless it is running. Does not wait for it.
    pub fn launch(&mut self) -> Result<()> {
        if self.process.is_none() {
            let mut command = clean_command(&self.program);
            command
                .args(["run", "--config"])
                .arg(&self.file)
                .envs(self.env.clone());
            self.process = Some(Process::spawn(&self.name, &mut command, &self.log)?);
        }
        Ok(())
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the process with SIGSTOP. The sockets stay open, but the process does not respond.
    pub fn freeze(&self) -> Result<()> {
        self.process()?.signal(Signal::STOP)
    }

    pub fn thaw(&self) -> Result<()> {
        self.process()?.signal(Signal::CONT)
    }

    /// Sends SIGTERM.
    pub fn terminate(&mut self) -> Result<()> {
        self.is_stopping = true;
        self.process()?.signal(Signal::TERM)
    }

    /// After [`Self::terminate`], waits until the process has exited.
    pub async fn wait_stopped(&mut self) -> Result<()> {
        if self.is_stopping
            && let Some(mut process) = self.process.take()
        {
            process.wait_exit(TIMEOUT).await?;
        }
        self.is_stopping = false;
        Ok(())
    }

    fn process(&self) -> Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("{} is not running", self.name))
    }

    /// Returns the loopback addresses of the process's UDP sockets, both listening and outgoing.
    pub fn udp_addresses(&self) -> Vec<SocketAddr> {
        self.id().map(addresses_of).unwrap_or_default()
    }

    pub fn id(&self) -> Result<u32> {
        Ok(self.process()?.id())
    }

    /// Waits until `/readyz` succeeds.
    pub async fn ready(&mut self) -> Result<()> {
        let process = self.process.as_mut().context("the node is not running")?;
        process
            .wait_ready(|| plain_http::check_ready(self.admin))
            .await
    }

    /// Whether the process exited on its own.
    pub fn has_exited(&mut self) -> bool {
        let status = self.process.as_mut().map(Process::exit_status);
        matches!(status, Some(Ok(Some(_))))
    }

    /// Returns `/status.json`.
    pub async fn status(&self) -> Result<Value> {
        plain_http::admin_json(self.admin, "/status.json").await
    }

    pub async fn link(&self) -> Result<LinkStatus> {
        LinkStatus::of(&self.status().await?)
    }

    /// Returns the log of all runs.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the sum of a metric's samples.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        plain_http::metric(self.admin, name).await
    }

    pub fn log_tail(&self) -> String {
        let stopped = || format!("--- {} is not running\n", self.name);
        self.process
            .as_ref()
            .map_or_else(stopped, Process::log_tail)
    }
}

/// The `link` object of `/status.json`.
#[derive(Clone, Debug)]
pub struct LinkStatus(Value);

impl LinkStatus {
    fn of(status: &Value) -> Result<Self> {
        let link = status.get("link").filter(|link| !link.is_null());
        let link = link.with_context(|| format!("no `link` in {status}"))?;
        Ok(Self(link.clone()))
    }

    /// Returns the value at a path such as `snapshot/keys_done`.
    pub fn at(&self, path: &str) -> Option<&Value> {
        let found = self.0.pointer(&format!("/{path}"));
        found.filter(|value| !value.is_null())
    }

    fn text(&self, path: &str) -> Result<&str> {
        let text = self.at(path).and_then(Value::as_str);
        text.with_context(|| format!("no text at {path} of {}", self.0))
    }

    /// `hub`, `delegate` or `member`.
    pub fn role(&self) -> Result<&str> {
        self.text("role")
    }

    /// The source of the log: `hub`, `delegate` or `none`, or `home` on a hub.
    pub fn source(&self) -> Result<&str> {
        self.text("source")
    }

    /// The connected hub, as `region/name`.
    pub fn hub(&self) -> Result<&str> {
        self.text("hub")
    }

    /// The region's delegate, as `region/name`.
    pub fn delegate(&self) -> Result<&str> {
        self.text("delegate")
    }

    /// Received and total keys of the snapshot that is being loaded, if any.
    pub fn snapshot(&self) -> Option<(u64, u64)> {
        let number = |path| self.at(path).and_then(Value::as_u64);
        Some((
            number("snapshot/keys_done")?,
            number("snapshot/keys_total")?,
        ))
    }
}

impl std::fmt::Display for LinkStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

fn addresses_of(id: u32) -> Vec<SocketAddr> {
    let inodes = socket_inodes(id);
    let tables = ["/proc/net/udp", "/proc/net/udp6"];
    let rows = tables.map(|table| fs::read_to_string(table).unwrap_or_default());
    rows.iter()
        .flat_map(|rows| rows.lines().skip(1))
        .filter_map(|row| port_of(row, &inodes))
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .collect()
}

fn socket_inodes(id: u32) -> HashSet<String> {
    let Ok(open) = fs::read_dir(format!("/proc/{id}/fd")) else {
        return HashSet::new();
    };
    open.filter_map(|entry| {
        let target = fs::read_link(entry.ok()?.path()).ok()?;
        let inode = target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?;
        Some(inode.to_owned())
    })
    .collect()
}

/// Returns the local port of a row of `/proc/net/udp`, if its socket is one of `inodes`.
fn port_of(row: &str, inodes: &HashSet<String>) -> Option<u16> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    if !inodes.contains(*columns.get(9)?) {
        return None;
    }
    let (_, port) = columns.get(1)?.rsplit_once(':')?;
    u16::from_str_radix(port, 16).ok()
}
