//! Servers, connections and requests for the tests.

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use anyhow::{Result, ensure};
use meridian_gateway_zookeeper::{
    client::{Client, Response},
    digest_identity,
    jute::{Encode, encode_frame},
    proto::{Acl, ClientRequest, ConnectRequest, NewNode},
};
use meridian_testkit::{
    Etcd, Release, ports,
    prerequisite::require,
    process::{Process, stdout_of},
    wait::{TIMEOUT, eventually, within},
};
use meridian_tests::gateway::{Gateway, GatewayPlan};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const JAR: &str = "/usr/share/java/zookeeper.jar";

pub(crate) const SUPERUSER: &str = "super:secret";
pub(crate) const PERSISTENT: i32 = 0;
pub(crate) const EPHEMERAL: i32 = 1;
pub(crate) const SEQUENTIAL: i32 = 2;

/// Returns a command that runs Java with ZooKeeper's classes. `cargo xtask setup` installs both.
pub(crate) fn java() -> Command {
    let mut command = Command::new("java");
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", JAR]);
    command
}

/// Looks for ZooKeeper and kazoo. Returns `false` if the test is skipped.
pub(crate) fn has_zookeeper() -> Result<bool> {
    let kazoo = stdout_of(Command::new("/usr/bin/python3").args(["-c", "import kazoo"]));
    let found = kazoo
        .and_then(|_| Ok(fs::metadata(JAR)?))
        .and_then(|_| stdout_of(java().arg("-version")));
    Ok(require("ZooKeeper and kazoo", found)?.is_some())
}

/// A standalone ZooKeeper server.
pub(crate) struct ZooKeeper {
    pub(crate) address: SocketAddr,
    _process: Process,
    _dir: TempDir,
}

impl ZooKeeper {
    pub(crate) async fn start() -> Result<Self> {
        Self::start_with(&[]).await
    }

    /// Starts a server with additional arguments for Java.
    pub(crate) async fn start_with(flags: &[String]) -> Result<Self> {
        let dir = TempDir::new()?;
        let [address] = ports::free()?;
        let config = dir.path().join("zoo.cfg");
        let settings = format!(
            "dataDir={}\nclientPortAddress={}\nclientPort={}\ntickTime=2000\nmaxClientCnxns=0\nforceSync=no\npreAllocSize=1024\n\
             admin.enableServer=false\nextendedTypesEnabled=true\nDigestAuthenticationProvider.superDigest={}\n",
            dir.path().display(),
            address.ip(),
            address.port(),
            digest_identity(SUPERUSER.as_bytes()).id
        );
        fs::write(&config, settings)?;
        let mut command = java();
        command.args(flags).args([
            "-Dznode.container.checkIntervalMs=86400000",
            "org.apache.zookeeper.server.ZooKeeperServerMain",
        ]);
        let mut process =
            Process::spawn("ZooKeeper", command.arg(config), &dir.path().join("log"))?;
        let is_serving = || async move {
            let reply =
                within(Duration::from_secs(2), "srvr", send_raw(address, b"srvr")).await??;
            ensure!(reply.starts_with(b"Zookeeper version"), "not serving");
            Ok(())
        };
        process.wait_ready(is_serving).await?;
        Ok(Self {
            address,
            _process: process,
            _dir: dir,
        })
    }
}

pub(crate) async fn start_etcd() -> Result<Etcd> {
    Etcd::single(Release::newest()?).await
}

/// Starts a gateway with additional lines in `[gateway.zookeeper]`. Returns its ZooKeeper address too.
pub(crate) async fn start_gateway(home: String, settings: &str) -> Result<(Gateway, SocketAddr)> {
    let [address] = ports::free()?;
    let digest = digest_identity(SUPERUSER.as_bytes()).id;
    let tables = format!(
        "[gateway.zookeeper]\nlisten = \"{address}\"\nsuper_digest = \"{digest}\"\nmin_session_timeout = \"1s\"\n{settings}"
    );
    Ok((
        Gateway::start(&GatewayPlan {
            tables,
            ..GatewayPlan::new(vec![home])
        })
        .await?,
        address,
    ))
}

pub(crate) fn new_session(timeout_ms: i32) -> ConnectRequest {
    ConnectRequest {
        timeout_ms,
        password: vec![0; 16].into(),
        ..ConnectRequest::default()
    }
}

pub(crate) async fn connect(address: SocketAddr) -> Result<Client> {
    open(address, &new_session(40_000), false).await
}

/// Opens or resumes a session. Like any client, it tries again if the server closes the connection.
pub(crate) async fn open(
    address: SocketAddr,
    session: &ConnectRequest,
    allow_read_only: bool,
) -> Result<Client> {
    eventually(
        TIMEOUT,
        "the server accepts the connection",
        || async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Client::connect(stream, session.clone(), allow_read_only).await
        },
    )
    .await
}

/// Sends bytes on a new connection and returns what arrives until the server closes it.
pub(crate) async fn send_raw(address: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    let mut reply = Vec::new();
    stream.write_all(bytes).await?;
    // A reset ends the reply as well.
    let _ = within(
        TIMEOUT,
        "the server closes the connection",
        stream.read_to_end(&mut reply),
    )
    .await?;
    Ok(reply)
}

/// Sends requests that must all succeed.
pub(crate) async fn run(client: &mut Client, requests: &[ClientRequest]) -> Result<Vec<Response>> {
    let responses = client.pipeline(requests).await?;
    for (index, response) in responses.iter().enumerate() {
        ensure!(
            response.header.error == 0,
            "request {index} failed with {}",
            response.header.error
        );
    }
    Ok(responses)
}

/// Returns the error code of a request.
pub(crate) async fn code(client: &mut Client, request: ClientRequest) -> Result<i32> {
    Ok(client.call(request).await?.header.error)
}

pub(crate) fn frame(message: impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    encode_frame(message, &mut out);
    out
}

pub(crate) fn node(path: &str, flags: i32) -> NewNode {
    NewNode {
        path: path.to_owned(),
        data: Some("value".into()),
        acl: Acl::world(Acl::ALL),
        flags,
    }
}

pub(crate) fn create(path: &str, flags: i32) -> ClientRequest {
    ClientRequest::Create {
        node: node(path, flags),
    }
}

pub(crate) fn delete(path: &str) -> ClientRequest {
    ClientRequest::Delete {
        path: path.to_owned(),
        version: -1,
    }
}

pub(crate) fn get(path: &str) -> ClientRequest {
    ClientRequest::GetData {
        path: path.to_owned(),
        watch: false,
    }
}

pub(crate) fn watch(path: &str) -> ClientRequest {
    ClientRequest::Exists {
        path: path.to_owned(),
        watch: true,
    }
}

pub(crate) fn sync() -> ClientRequest {
    ClientRequest::Sync {
        path: "/".to_owned(),
    }
}

pub(crate) fn login(credentials: &'static str) -> ClientRequest {
    ClientRequest::Auth {
        kind: 0,
        scheme: "digest".to_owned(),
        credentials: credentials.into(),
    }
}
