//! Nothing that only observes a node can keep it from starting, serving or stopping.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    net::{SocketAddr, TcpListener},
    os::unix::{fs::OpenOptionsExt, net::UnixDatagram},
    path::Path,
    process::Command,
};

use anyhow::{Result, ensure};
use meridian_testkit::{
    ports,
    process::{Process, clean_command, stdout_of},
};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    gateway::{Gateway, GatewayPlan, binary},
    plain_http,
    release::Release,
    wait::{TIMEOUT, poll},
};
use rustix::{fs::OFlags, process::Signal};

/// Creates a pipe at `path` that is full for as long as the returned file is open.
fn full_pipe(path: &Path) -> Result<File> {
    stdout_of(Command::new("mkfifo").arg(path))?;
    let mut pipe = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open(path)?;
    while pipe.write(b"\n").is_ok() {}
    Ok(pipe)
}

/// Creates a socket at `path` whose queue is full for as long as the returned sockets are open.
fn full_socket(path: &Path) -> Result<Vec<UnixDatagram>> {
    let mut sockets = vec![UnixDatagram::bind(path)?];
    // A sender's own buffer can be full before the queue is, so new senders follow until one can send nothing.
    loop {
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        match sender.send_to(b"x", path) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(sockets),
            sent => sent?,
        };
        while sender.send_to(b"x", path).is_ok() {}
        sockets.push(sender);
    }
}

async fn wait_for_warning(admin: SocketAddr, text: &str) -> Result<()> {
    poll("the status has the warning", || async {
        let overview = plain_http::admin_json(admin, "/overview.json").await?;
        ensure!(overview.to_string().contains(text), "{overview}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_starts_serves_and_stops_while_all_its_observers_hang() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let [log, audit, systemd, config, shell_log] =
        ["log", "audit", "systemd", "gateway.toml", "shell.log"].map(|name| home.dir().join(name));
    let _blocked = (full_pipe(&log)?, full_pipe(&audit)?, full_socket(&systemd)?);
    let collector = TcpListener::bind("127.0.0.1:0")?;
    let plan = GatewayPlan {
        tables: format!(
            "[audit]\nfile = {audit:?}\n[tracing]\nendpoint = \"http://{}\"\nsamples_per_million = 1000000",
            collector.local_addr()?
        ),
        ..GatewayPlan::new(home.endpoints())
    };
    let [address, admin] = ports::free()?;
    fs::write(&config, plan.config(address, admin))?;
    let mut command = clean_command(Path::new("/bin/sh"));
    command
        .args(["-c", r#"exec "$0" run --config "$1" >"$2" 2>&1"#])
        .args([binary(), config, log])
        .env("NOTIFY_SOCKET", systemd);
    let mut node = Process::spawn("meridian", &mut command, &shell_log)?;

    node.wait_ready(|| plain_http::check_ready(admin)).await?;
    let client = Client::connect(&format!("http://{address}"))?;
    client.write("key", "1").await?;
    wait_for_warning(admin, "cannot write its log").await?;
    client.write("key", "2").await?;
    drop(client);

    node.signal(Signal::TERM)?;
    let status = node.wait_exit(TIMEOUT).await?;
    ensure!(status.success(), "the node ended with {status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_starts_and_warns_if_the_directory_of_its_audit_file_is_gone() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let plan = GatewayPlan {
        tables: format!("[audit]\nfile = {:?}", home.dir().join("gone/audit")),
        ..GatewayPlan::new(home.endpoints())
    };
    let gateway = Gateway::start(&plan).await?;
    gateway.connect()?.write("key", "1").await?;
    wait_for_warning(gateway.admin, "audit records are dropped").await
}
