//! A `meridian run` process that can be killed, frozen and restarted with the same ports and files.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use anyhow::{Context, Result};
use meridian_testkit::{
    process::{Process, clean_command},
    wait::TIMEOUT,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::{gateway::binary, installation::network, plain_http, s3};

#[derive(Debug)]
pub struct NodeProcess {
    /// `region/name`.
    pub name: String,
    pub admin: SocketAddr,
    /// Environment variables for the next start.
    pub env: Vec<(&'static str, String)>,
    /// The options of `meridian run` for the next start, in place of `--config`.
    pub options: Vec<String>,
    /// The binary for the next start.
    pub program: PathBuf,
    /// The id of the latest process.
    pub(crate) pid: Arc<AtomicU32>,
    /// Its network namespace.
    host: Option<usize>,
    file: PathBuf,
    log: PathBuf,
    process: Option<Process>,
    is_stopping: bool,
}

impl NodeProcess {
    /// Refers to the node that `init` or `join` sets up in `dir`.
    pub fn installed(name: &str, admin: SocketAddr, dir: &Path, host: Option<usize>) -> Self {
        Self {
            name: name.to_owned(),
            admin,
            env: Vec::new(),
            options: Vec::new(),
            program: binary(),
            pid: Arc::default(),
            host,
            file: dir.join("meridian.toml"),
            log: dir.with_extension("log"),
            process: None,
            is_stopping: false,
        }
    }

    /// Writes the configuration file without starting the process.
    pub fn prepare(
        (region, name): (&str, &str),
        admin: SocketAddr,
        config: &str,
        dir: &Path,
    ) -> Result<Self> {
        let stem = dir.join(format!("{region}-{name}"));
        let node = Self {
            file: stem.with_extension("toml"),
            ..Self::installed(&format!("{region}/{name}"), admin, &stem, None)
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
            let mut command = self.command();
            command.arg("run").envs(self.env.clone());
            if self.options.is_empty() {
                command.arg("--config").arg(&self.file)
            } else {
                command.args(&self.options)
            };
            self.process = Some(Process::spawn(&self.name, &mut command, &self.log)?);
            self.pid.store(self.id()?, Ordering::Release);
        }
        Ok(())
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = clean_command(&self.program);
        if let Some(host) = self.host {
            command = network::in_namespace(host, &command);
        }
        // Idle Go threads spin, which is a large part of the load of an almost idle etcd.
        command.env("GOMAXPROCS", "1");
        command.envs(s3::CREDENTIALS);
        command
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        self.process()?.signal(signal)
    }

    /// Waits until the process has exited, if it was started.
    pub async fn wait_exit(&mut self) -> Result<()> {
        self.is_stopping = true;
        self.wait_stopped().await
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

    pub fn id(&self) -> Result<u32> {
        Ok(self.process()?.id())
    }

    /// Waits until the node serves clients. Its site may still be catching up.
    pub async fn ready(&mut self) -> Result<()> {
        let admin = self.admin;
        self.wait_until(|| plain_http::check_serving(admin)).await
    }

    /// Waits until `/readyz` succeeds, as an upgrade does before it stops the next machine.
    pub async fn fully_ready(&mut self) -> Result<()> {
        let admin = self.admin;
        self.wait_until(|| plain_http::check_ready(admin)).await
    }

    pub(crate) async fn wait_until<F: Future<Output = Result<()>>>(
        &mut self,
        probe: impl FnMut() -> F,
    ) -> Result<()> {
        let process = self.process.as_mut().context("the node is not running")?;
        process.wait_ready(probe).await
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
