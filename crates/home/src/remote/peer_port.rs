//! A member's peer port, used as the other members use it: to have writes proposed.
//!
//! A message there carries many entries, and etcd puts them in its log in that order; requests to a client
//! port have none (decision 0011). Invariants: one message is under way at a time, so that two of them keep
//! their order, too; an answer says that the member has taken a message in, not that anything of it is or
//! will be committed. It votes on nothing and keeps no log.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use meridian_etcd_api::raftpb::{Entry, Message, MessageType};
use meridian_runtime::TaskGroup;
use prost::Message as _;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::{
    EndpointUrl, RemoteConfigError, RemoteTls,
    bounds::{PROPOSAL_TIMEOUT, PEER_DIAL_TIMEOUT, PEER_IDLE_TIMEOUT},
    dial::Dialer,
    dialers,
};
use crate::ResponseHeader;

/// Where a member takes messages.
const PATH: &str = "/raft";

/// What a member asks of whoever speaks to it: a version that it can work with, and that it is new enough
/// for. Messages of this kind have been the same since long before.
const VERSION: (&str, &str) = ("x-server-version", "3.4.0");
const CLUSTER_VERSION_MIN: (&str, &str) = ("x-min-cluster-version", "3.0.0");

/// And which cluster is meant, in hexadecimal.
const CLUSTER_ID: &str = "x-etcd-cluster-id";

/// What is read of a refusal.
const REASON_BYTES_MAX: usize = 4 << 10;

/// Why a member did not take a message in; it may have all the same, unless it says so itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerPortError {
    /// There is no way to it.
    #[error("{0}")]
    Unreachable(String),
    /// It answered, and not with yes.
    #[error("it answers {status}: {reason}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// In its own words.
        reason: String,
    },
    /// It does not answer.
    #[error("no answer within {} s", PROPOSAL_TIMEOUT.as_secs())]
    TimedOut,
}

/// One member's peer port.
pub struct PeerPort {
    url: EndpointUrl,
    dialer: Dialer,
    tasks: TaskGroup,
    /// The connection, once there is one. Held while a message is under way.
    idle: Mutex<Option<IdleConnection>>,
}

struct IdleConnection {
    sender: SendRequest<Full<Bytes>>,
    used: Instant,
}

impl PeerPort {
    /// The peer port at `url`; its connection, opened when it is first used, is a task of `tasks`. Of `tls`
    /// the identity must be one that the members' peer authority has signed, where they ask for one.
    ///
    /// # Errors
    /// As for a home's endpoints.
    pub fn new(
        url: &str,
        tls: Option<RemoteTls>,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>, RemoteConfigError> {
        let (url, dialer) = dialers(&[url.to_owned()], tls, false)?.remove(0);
        Ok(Arc::new(Self {
            url,
            dialer,
            tasks: tasks.child("peer-port"),
            idle: Mutex::new(None),
        }))
    }

    /// Where it is.
    pub fn url(&self) -> &EndpointUrl {
        &self.url
    }

    /// Hands entries over to the member that `to` tells of, to be proposed in their order. Not
    /// cancel-safe: a dropped call may have handed them over.
    ///
    /// # Errors
    /// [`PeerPortError`].
    pub(crate) async fn propose(&self, member: &ResponseHeader, data: Vec<Bytes>) -> Result<(), PeerPortError> {
        let message = Message {
            r#type: MessageType::MsgProp.into(),
            to: member.member_id,
            entries: data.into_iter().map(|data| Entry { data }).collect(),
        };
        let request = Request::post(PATH)
            .header(header::HOST, self.authority())
            .header(header::CONTENT_TYPE, "application/protobuf")
            .header(CLUSTER_ID, format!("{:x}", member.cluster_id))
            .header(VERSION.0, VERSION.1)
            .header(CLUSTER_VERSION_MIN.0, CLUSTER_VERSION_MIN.1)
            .body(Full::new(Bytes::from(message.encode_to_vec())))
            .expect("names and values are plain text");
        let mut idle = self.idle.lock().await;
        // What fails, or is given up, leaves no connection behind.
        let mut sender = match idle
            .take()
            .filter(|idle| idle.used.elapsed() < PEER_IDLE_TIMEOUT)
        {
            Some(idle) => idle.sender,
            None => self.connect().await?,
        };
        // One that was closed meanwhile says so here, before anything is sent on it.
        if sender.ready().await.is_err() {
            sender = self.connect().await?;
        }
        let exchange = timeout(PROPOSAL_TIMEOUT, exchange(&mut sender, request));
        exchange.await.unwrap_or(Err(PeerPortError::TimedOut))?;
        let used = Instant::now();
        *idle = Some(IdleConnection { sender, used });
        Ok(())
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, PeerPortError> {
        let opened = timeout(PEER_DIAL_TIMEOUT, self.dialer.open()).await;
        let opened = opened
            .map_err(|_| unreachable("it cannot be reached"))?
            .map_err(unreachable)?;
        let (sender, connection) = http1::handshake(TokioIo::new(opened)).await.map_err(unreachable)?;
        let stop = self.tasks.token();
        self.tasks.spawn("connection", async move {
            stop.run_until_cancelled(connection).await;
        });
        Ok(sender)
    }

    fn authority(&self) -> String {
        let origin = self.url.origin();
        origin
            .authority()
            .map(ToString::to_string)
            .unwrap_or_default()
    }
}

async fn exchange(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<(), PeerPortError> {
    let response = sender.send_request(request).await.map_err(unreachable)?;
    let status = response.status();
    let body = Limited::new(response.into_body(), REASON_BYTES_MAX)
        .collect()
        .await;
    if status == StatusCode::NO_CONTENT {
        return Ok(());
    }
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    Err(PeerPortError::Rejected {
        status: status.as_u16(),
        reason: String::from_utf8_lossy(&body).trim().to_owned(),
    })
}

fn unreachable(error: impl std::fmt::Display) -> PeerPortError {
    PeerPortError::Unreachable(error.to_string())
}
