//! Gateway processes: `meridian run` connected directly to etcd, and `meridian dev`.

use std::{
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;
use meridian_testkit::{
    ports,
    process::{Process, clean_command},
};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{client::Client, plain_http, request};

/// Returns the path of `meridian`: `MERIDIAN_BIN`, or the binary that was built with this test.
///
/// Panics if it does not exist.
pub fn binary() -> PathBuf {
    let built = || {
        // A test is somewhere below the profile's directory, which has the binary.
        let test = env::current_exe().unwrap_or_default();
        let mut candidates = test.ancestors().map(|dir| dir.join("meridian"));
        candidates
            .find(|path| path.is_file())
            .unwrap_or_else(|| "target/debug/meridian".into())
    };
    let path = env::var_os("MERIDIAN_BIN").map_or_else(built, PathBuf::from);
    assert!(
        path.is_file(),
        "{} does not exist. Run `cargo build --workspace --bins --tests` or set MERIDIAN_BIN.",
        path.display()
    );
    path
}

/// Runs `meridian` and returns its exit code and its combined output. Blocks the thread.
pub fn run_cli(args: &[&str], env: &[(&str, &str)]) -> Result<(Option<i32>, String)> {
    let output = clean_command(&binary())
        .args(args)
        .envs(env.iter().copied())
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

/// Configuration of a [`Gateway`].
#[derive(Clone, Debug)]
pub struct GatewayPlan {
    pub node: String,
    pub region: String,
    /// Client URLs of the home cluster.
    pub home: Vec<String>,
    /// Lines added to `[home]`.
    pub home_lines: String,
    /// Lines added to `[gateway.etcd]`.
    pub etcd: String,
    /// Lines added to `[gateway.replica]`.
    pub replica: String,
    /// Tables added at the end of the file.
    pub tables: String,
    pub env: Vec<(String, String)>,
}

impl GatewayPlan {
    pub fn new(home: Vec<String>) -> Self {
        Self {
            node: "gw-1".to_owned(),
            region: "eu".to_owned(),
            home,
            home_lines: String::new(),
            etcd: String::new(),
            replica: String::new(),
            tables: String::new(),
            env: Vec::new(),
        }
    }

    /// Returns the configuration file of a gateway with these ports.
    pub fn config(&self, client: SocketAddr, admin: SocketAddr) -> String {
        format!(
            "[node]\nname = \"{}\"\nregion = \"{}\"\n\n[home]\nendpoints = {:?}\n{}\n\n\
             [gateway.etcd]\nlisten = \"{client}\"\n{}\n\n\
             [gateway.replica]\n{}\n\n[admin]\nlisten = \"{admin}\"\n\n\
             [log]\nformat = \"text\"\nlevel = \"info\"\n\n{}\n",
            self.node,
            self.region,
            self.home,
            self.home_lines,
            self.etcd,
            self.replica,
            self.tables
        )
    }
}

/// A gateway that is connected directly to the home cluster.
#[derive(Debug)]
pub struct Gateway {
    pub client: SocketAddr,
    pub admin: SocketAddr,
    process: Process,
    command: Command,
    dir: TempDir,
}

impl Gateway {
    /// Starts a gateway and waits until it is ready.
    pub async fn start(plan: &GatewayPlan) -> Result<Self> {
        let mut gateway = Self::launch(plan)?;
        gateway.ready().await?;
        Ok(gateway)
    }

    /// Starts a gateway without waiting for it.
    pub fn launch(plan: &GatewayPlan) -> Result<Self> {
        let dir = TempDir::with_prefix("meridian-gateway-")?;
        let [client, admin] = ports::free()?;
        let file = dir.path().join("gateway.toml");
        fs::write(&file, plan.config(client, admin))?;
        let mut command = clean_command(&binary());
        command
            .args(["run", "--config"])
            .arg(file)
            .envs(plan.env.clone());
        Ok(Self {
            client,
            admin,
            process: spawn(&mut command, dir.path())?,
            command,
            dir,
        })
    }

    /// Waits until `/readyz` succeeds.
    pub async fn ready(&mut self) -> Result<()> {
        self.process
            .wait_ready(|| plain_http::check_ready(self.admin))
            .await
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.client)
    }

    /// Returns a client with a new connection.
    pub fn connect(&self) -> Result<Client> {
        Client::connect(&self.endpoint())
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> Result<()> {
        self.process.signal(Signal::TERM)
    }

    /// Kills the gateway and starts it on the same ports, without waiting for it.
    pub fn restart(&mut self) -> Result<()> {
        self.process.kill();
        self.process = spawn(&mut self.command, self.dir.path())?;
        Ok(())
    }
}

/// A running `meridian dev`.
#[derive(Debug)]
pub struct Dev {
    /// The gateway in the home region.
    pub us: SocketAddr,
    /// The gateway in the remote region.
    pub eu: SocketAddr,
    process: Process,
    dir: TempDir,
}

impl Dev {
    /// The flag that keeps a busy machine from causing a failover.
    pub const TOLERANT: &str = "--home-lease=30s";

    /// Starts it with this round-trip time between the regions, and waits until both are ready.
    pub async fn start(round_trip: Duration) -> Result<Self> {
        Self::start_with(round_trip, &[Self::TOLERANT.to_owned()]).await
    }

    /// Like [`Self::start`], with additional flags.
    pub async fn start_with(round_trip: Duration, flags: &[String]) -> Result<Self> {
        let dir = TempDir::with_prefix("meridian-dev-")?;
        let [us, eu] = ports::free()?;
        let mut command = clean_command(&binary());
        command
            .args(["dev", "--dir"])
            .arg(dir.path().join("home"))
            .arg(format!("--rtt={}ms", round_trip.as_millis()))
            .args([format!("--us-listen={us}"), format!("--eu-listen={eu}")])
            .args(flags);
        let mut dev = Self {
            us,
            eu,
            process: spawn(&mut command, dir.path())?,
            dir,
        };
        dev.ready().await?;
        Ok(dev)
    }

    /// Waits until both regions serve linearizable reads.
    async fn ready(&mut self) -> Result<()> {
        for address in [self.us, self.eu] {
            let read = || async move {
                Client::connect(&format!("http://{address}"))?
                    .range(request::get("health"))
                    .await?;
                Ok(())
            };
            self.process.wait_ready(read).await?;
        }
        Ok(())
    }

    /// Returns its `--dir`.
    pub fn dir(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }
}

fn spawn(command: &mut Command, dir: &Path) -> Result<Process> {
    Process::spawn("meridian", command, &dir.join("meridian.log"))
}
