//! Machines that any release can run, in a directory that can be packed and opened elsewhere.
//!
//! The usual harness cannot do that: it edits each machine's file, and stores absolute paths and fresh addresses.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::{Client, as_root},
    gateway::binary,
    plain_http, ports,
    process::{Process, clean_command},
    release::Release,
    wait::{TIMEOUT, eventually, within},
};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::data::Ports;

/// A sample's machines, each named after its region: two sites, a witness and a gateway.
pub(crate) const NAMES: [&str; 4] = ["us", "eu", "ap", "sa"];

/// A removed gateway, and one that joins after the sample was opened.
const OTHER_NAMES: [&str; 2] = ["me", "af"];

pub(crate) struct Machines {
    processes: BTreeMap<&'static str, Process>,
    /// The second and third byte of all addresses.
    subnet: [u8; 2],
    // The processes end before their addresses are released and their directory is deleted.
    _lock: Option<File>,
    dir: TempDir,
}

impl Machines {
    /// Has addresses that no other test uses.
    pub(crate) fn new() -> Result<Self> {
        let [reserved] = ports::free()?;
        Self::at(reserved.port().to_be_bytes(), None)
    }

    /// Has the addresses in a sample's record, which no port of [`ports::free`] yields.
    pub(crate) fn of_sample(format: u8) -> Result<Self> {
        let lock = File::create(env::temp_dir().join(format!("meridian-sample-{format}.lock")))?;
        lock.lock()?;
        Self::at([240, format], Some(lock))
    }

    fn at(subnet: [u8; 2], lock: Option<File>) -> Result<Self> {
        let mut dir = TempDir::with_prefix("meridian-sample-")?;
        dir.disable_cleanup(env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        Ok(Self {
            processes: BTreeMap::new(),
            subnet,
            _lock: lock,
            dir,
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn address(&self, name: &str) -> Ipv4Addr {
        let number = NAMES
            .iter()
            .chain(&OTHER_NAMES)
            .position(|known| *known == name);
        let number = number.expect("the name is listed") as u8;
        Ipv4Addr::new(127, self.subnet[0], self.subnet[1], 1 + number)
    }

    pub(crate) fn ports(&self, name: &str) -> Ports {
        let at = |port| SocketAddr::from((self.address(name), port));
        Ports {
            etcd: as_root(&format!("http://{}", at(2379))),
            consul: at(8500),
            nacos: at(8848),
            zookeeper: at(2181),
        }
    }

    /// Returns a client of one of a machine's etcd members, with the certificate of its node.
    pub(crate) fn member(&self, name: &str, port: u16, login: &str) -> Result<Client> {
        let identity = self.dir().join(name).join("node");
        let address = self.address(name);
        Client::connect(&format!(
            "https://{login}{address}:{port}#{}",
            identity.display()
        ))
    }

    pub(crate) async fn admin_json(&self, name: &str, path: &str) -> Result<Value> {
        plain_http::admin_json((self.address(name), 19379).into(), path).await
    }

    pub(crate) async fn init(&self, name: &str, options: &str) -> Result<String> {
        let own = self.own_options(name);
        self.run(name, &format!("init --region {name} {own} {options}"))
            .await
    }

    pub(crate) async fn join(&self, name: &str, token: &str) -> Result<String> {
        self.run(name, &format!("join {token} {}", self.own_options(name)))
            .await
    }

    fn own_options(&self, name: &str) -> String {
        format!("--name {name}-1 --address {}", self.address(name))
    }

    /// Runs a command on a machine, and returns its standard output. No argument may contain a space.
    pub(crate) async fn run(&self, name: &str, arguments: &str) -> Result<String> {
        let mut command = tokio::process::Command::from(self.command(name)?);
        command
            .args(arguments.split_whitespace())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = within(2 * TIMEOUT, arguments, command.output()).await??;
        let [out, errors] = [output.stdout, output.stderr].map(String::from_utf8_lossy_owned);
        ensure!(
            output.status.success(),
            "`{arguments}` failed on {name}: {out}{errors}"
        );
        Ok(out)
    }

    /// Finds etcd in `PATH`, so that no stored file has its path.
    fn command(&self, name: &str) -> Result<Command> {
        let mut command = clean_command(&binary());
        command
            .current_dir(self.dir())
            .env("PATH", Release::newest()?.etcd.with_file_name(""))
            .env("GOMAXPROCS", "1")
            .env("MERIDIAN_DIR", self.dir().join(name));
        Ok(command)
    }

    pub(crate) fn start(&mut self, name: &'static str) -> Result<()> {
        let log = self.dir().join(format!("{name}.log"));
        let process = Process::spawn(name, self.command(name)?.arg("run"), &log)?;
        self.processes.insert(name, process);
        Ok(())
    }

    pub(crate) async fn stop(&mut self, name: &str, signal: Signal) -> Result<()> {
        let mut process = self.processes.remove(name).context("it does not run")?;
        process.signal(signal)?;
        process.wait_exit(TIMEOUT).await.map(drop)
    }

    pub(crate) async fn wait_until_ready(&mut self, name: &str) -> Result<()> {
        let admin = (self.address(name), 19379).into();
        let process = self.processes.get_mut(name).context("it does not run")?;
        process.wait_ready(|| plain_http::check_ready(admin)).await
    }

    pub(crate) async fn wait_for_protection(&self) -> Result<()> {
        // A former home first saves its lost writes and replaces its data.
        eventually(3 * TIMEOUT, "failover is automatic", || async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let verdict = &self.admin_json("eu", "/overview.json").await?["verdict"];
            let is_protected = verdict["answer"] == "automatic" && verdict["lossless"] == true;
            ensure!(is_protected, "{verdict}");
            Ok(())
        })
        .await
    }

    /// Tells each machine where its directory is now.
    pub(crate) fn relocate(&self) -> Result<()> {
        for name in NAMES {
            let dir = self.dir().join(name);
            let file = dir.join("meridian.toml");
            let mut settings: toml::Table = fs::read_to_string(&file)?.parse()?;
            settings["node"]["installation"] = dir.display().to_string().into();
            fs::write(file, toml::to_string(&settings)?)?;
        }
        Ok(())
    }

    /// Adds the end of each log to an error.
    pub(crate) fn explain<T>(&self, result: Result<T>) -> Result<T> {
        result.with_context(|| {
            self.processes
                .values()
                .map(Process::log_tail)
                .collect::<Vec<_>>()
                .join("\n")
        })
    }
}
