//! Sends raft proposals to a member's peer port, as another member would (decision 0011).
//!
//! etcd appends the entries of one message in order, and only one message is in flight at a time. A response
//! means that the member has received the entries, not that they will be committed.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use meridian_etcd_api::raftpb::{Entry, Message, MessageType};
use meridian_home::{
    ResponseHeader,
    cluster::{PeerPortError, RaftPort},
};
use meridian_runtime::connect::Connector;
use meridian_runtime::http_client::{HttpClient, read_body};
use prost::Message as _;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::{
    dial::{Dialer, RemoteConfigError, RemoteTls, dialers},
    timeouts::{PEER_DIAL_TIMEOUT, PEER_IDLE_TIMEOUT, PROPOSAL_TIMEOUT},
};

const PATH: &str = "/raft";

/// etcd requires compatible version headers. The message format is the same in all supported versions.
const VERSION: (&str, &str) = ("x-server-version", "3.4.0");
const CLUSTER_VERSION_MIN: (&str, &str) = ("x-min-cluster-version", "3.0.0");

const CLUSTER_ID: &str = "x-etcd-cluster-id";

const REASON_BYTES_MAX: usize = 4 << 10;

/// One member's peer port.
pub struct PeerPort {
    dialer: Dialer,
    /// Locked while a message is in flight.
    idle: Mutex<Option<IdleConnection>>,
}

struct IdleConnection {
    sender: HttpClient,
    used: Instant,
}

impl PeerPort {
    /// Creates a client, which connects on first use. If the member requires client certificates, the one in
    /// `tls` must be signed by the member's peer CA (`--peer-trusted-ca-file`).
    pub fn new(
        url: &str,
        tls: Option<RemoteTls>,
        connector: Option<Arc<dyn Connector>>,
    ) -> Result<Arc<Self>, RemoteConfigError> {
        let mut dialer = dialers(&[url.to_owned()], tls, false)?.remove(0);
        dialer.connector = connector;
        Ok(Arc::new(Self {
            dialer,
            idle: Mutex::new(None),
        }))
    }
}

impl std::fmt::Display for PeerPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.dialer.url.fmt(f)
    }
}

#[meridian_macros::async_trait]
impl RaftPort for PeerPort {
    async fn propose(
        &self,
        member: &ResponseHeader,
        data: Vec<Bytes>,
    ) -> Result<(), PeerPortError> {
        let message = Message {
            r#type: MessageType::MsgProp.into(),
            to: member.member_id,
            entries: data.into_iter().map(|data| Entry { data }).collect(),
        };
        let request = Request::post(PATH)
            .header(header::HOST, self.dialer.url.address().to_string())
            .header(header::CONTENT_TYPE, "application/protobuf")
            .header(CLUSTER_ID, format!("{:x}", member.cluster_id))
            .header(VERSION.0, VERSION.1)
            .header(CLUSTER_VERSION_MIN.0, CLUSTER_VERSION_MIN.1)
            .body(Full::new(Bytes::from(message.encode_to_vec())))
            .expect("names and values are plain text");
        let mut idle = self.idle.lock().await;
        // The connection is stored again only after success.
        let mut sender = match idle
            .take()
            .filter(|idle| idle.used.elapsed() < PEER_IDLE_TIMEOUT)
        {
            Some(idle) => idle.sender,
            None => self.connect().await?,
        };
        // Detects a closed connection before anything is sent.
        if !sender.is_open().await {
            sender = self.connect().await?;
        }
        let exchange = timeout(PROPOSAL_TIMEOUT, exchange(&mut sender, request));
        exchange.await.unwrap_or(Err(PeerPortError::TimedOut))?;
        let used = Instant::now();
        *idle = Some(IdleConnection { sender, used });
        Ok(())
    }
}

impl PeerPort {
    async fn connect(&self) -> Result<HttpClient, PeerPortError> {
        let opened = timeout(PEER_DIAL_TIMEOUT, self.dialer.open()).await;
        let opened = opened
            .map_err(|_| unreachable("connection timed out"))?
            .map_err(unreachable)?;
        HttpClient::new(opened).await.map_err(unreachable)
    }
}

async fn exchange(
    sender: &mut HttpClient,
    request: Request<Full<Bytes>>,
) -> Result<(), PeerPortError> {
    let response = sender.send(request).await.map_err(unreachable)?;
    let status = response.status();
    let body = read_body(response.into_body(), REASON_BYTES_MAX).await;
    if status == StatusCode::NO_CONTENT {
        return Ok(());
    }
    let body = body.unwrap_or_default();
    Err(PeerPortError::Rejected {
        status: status.as_u16(),
        reason: String::from_utf8_lossy(&body).trim().to_owned(),
    })
}

fn unreachable(error: impl std::fmt::Display) -> PeerPortError {
    PeerPortError::Unreachable(error.to_string())
}
