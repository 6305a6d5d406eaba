//! Starts ZooKeeper, and makes requests to it or to a gateway.

use std::{cell::RefCell, fs, net::SocketAddr, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_gateway_zookeeper::{
    client::{Client, Response},
    proto::{ANY_VERSION, Acl, ClientRequest, ConnectRequest, NewNode, Operations},
};
use meridian_testkit::{
    ports,
    wait::{eventually, within},
};
use tokio::net::TcpStream;

use crate::{
    load::Schedule,
    servers::{Launcher, Server},
};

pub(crate) const CLASS_PATH: &str = "/usr/share/java/zookeeper.jar";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECTS_IN_FLIGHT: usize = 500;
pub(crate) const CHILDREN: usize = 1000;
const VALUE: &[u8] = &[b'x'; 100];
pub(crate) const PERSISTENT: i32 = 0;

/// The clients do not ping, so their sessions must outlast a section of the benchmark.
const SESSION_TIMEOUT_MS: i32 = 600_000;

/// Starts a ZooKeeper server. `ensemble` has further lines of its settings.
pub(crate) async fn start(
    launcher: &Launcher,
    class_path: &str,
    id: u8,
    ensemble: &str,
) -> Result<Server> {
    let dir = launcher.new_dir("zookeeper")?;
    let [address] = ports::free()?;
    let settings = format!(
        "dataDir={}\nclientPortAddress={}\nclientPort={}\nclientPortListenBacklog=1024\nmaxClientCnxns=0\n\
             tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxSessionTimeout={SESSION_TIMEOUT_MS}\nadmin.enableServer=false\n{ensemble}\n",
        dir.display(),
        address.ip(),
        address.port()
    );
    fs::write(dir.join("zoo.cfg"), settings)?;
    fs::write(dir.join("myid"), id.to_string())?;
    let mut java = Command::new("java");
    // The heap limit is the default of zkServer.sh.
    java.args([
        "-Xmx1000m",
        "-cp",
        class_path,
        "org.apache.zookeeper.server.quorum.QuorumPeerMain",
    ]);
    let mut process = launcher.spawn("zookeeper", java.arg(dir.join("zoo.cfg")))?;
    let is_serving = || async move {
        within(
            Duration::from_secs(2),
            "a session",
            connect(address, new_session()),
        )
        .await?
        .map(drop)
    };
    process.wait_ready(is_serving).await?;
    Ok(Server { process, address })
}

/// Creates each directory and its children with one multi.
pub(crate) async fn fill(address: SocketAddr, directories: usize) -> Result<()> {
    let create_directory = async |directory: usize| {
        let children = (0..CHILDREN).map(|child| path(directory, child));
        let paths = [format!("/d{directory:04}")].into_iter().chain(children);
        let operations = Operations(paths.map(|path| create(path, PERSISTENT)).collect());
        let mut client = connect(address, new_session()).await?;
        // The read fails if the multi was rolled back.
        for request in [
            ClientRequest::Multi { operations },
            get(path(directory, 0)),
            ClientRequest::CloseSession,
        ] {
            call(&mut client, request).await?;
        }
        Ok(())
    };
    Schedule::Count(directories as u64)
        .run(4, create_directory)
        .await
        .map(drop)
}

pub(crate) fn new_session() -> ConnectRequest {
    ConnectRequest {
        timeout_ms: SESSION_TIMEOUT_MS,
        password: vec![0; 16].into(),
        ..ConnectRequest::default()
    }
}

pub(crate) async fn connect(address: SocketAddr, session: ConnectRequest) -> Result<Client> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let client = Client::connect(stream, session, false)
        .await
        .context("cannot open a session")?;
    ensure!(client.session.timeout_ms > 0, "the session has expired");
    Ok(client)
}

pub(crate) async fn connect_all(
    address: SocketAddr,
    sessions: Vec<ConnectRequest>,
) -> Result<Vec<Client>> {
    let clients = RefCell::new(Vec::new());
    let open = async |n: usize| {
        // Retry, as real clients do: connections that were just closed may still count toward the server's limit.
        let attempt = || connect(address, sessions[n].clone());
        let client = eventually(CONNECT_TIMEOUT, "a session opens", attempt).await?;
        clients.borrow_mut().push(client);
        Ok(())
    };
    Schedule::Count(sessions.len() as u64)
        .run(CONNECTS_IN_FLIGHT, open)
        .await?;
    Ok(clients.into_inner())
}

pub(crate) async fn call(client: &mut Client, request: ClientRequest) -> Result<Response> {
    let opcode = request.tag();
    let response = client
        .call(request)
        .await
        .with_context(|| format!("operation {opcode} got no reply"))?;
    ensure!(
        response.header.error == 0,
        "operation {opcode} failed with {}",
        response.header.error
    );
    Ok(response)
}

pub(crate) fn path(directory: usize, child: usize) -> String {
    format!("/d{directory:04}/n{child:04}")
}

pub(crate) fn random_path(directories: usize) -> String {
    path(fastrand::usize(..directories), fastrand::usize(..CHILDREN))
}

pub(crate) fn create(path: String, flags: i32) -> ClientRequest {
    ClientRequest::Create {
        node: NewNode {
            path,
            data: Some(VALUE.into()),
            acl: Acl::world(Acl::ALL),
            flags,
        },
    }
}

pub(crate) fn get(path: String) -> ClientRequest {
    ClientRequest::GetData { path, watch: false }
}

pub(crate) fn set(path: String) -> ClientRequest {
    ClientRequest::SetData {
        path,
        data: Some(fastrand::u8(..).to_be_bytes().repeat(VALUE.len()).into()),
        version: ANY_VERSION,
    }
}

/// Returns the settings of a gateway that serves ZooKeeper clients at `address`.
pub(crate) fn frontend(address: SocketAddr) -> String {
    format!(
        "[gateway.zookeeper]\nlisten = '{address}'\nmax_session_timeout = '{SESSION_TIMEOUT_MS}ms'\n\
         [gateway.limits]\nconnections = {{ per_client = 32768, total = 32768 }}\n"
    )
}
