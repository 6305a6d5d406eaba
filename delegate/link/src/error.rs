//! The errors of dialling: [`LinkError`] for a QUIC link, and [`RouteError`] for a TCP connection to another machine's port.

use std::io;

use crate::{name::NodeName, stream::CloseReason, timeouts::TIMEOUTS};

/// Why a link could not be established.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LinkError {
    #[error("cannot resolve the address: {0}")]
    Resolve(io::Error),
    #[error("cannot open a UDP socket: {0}")]
    Socket(io::Error),
    #[error("no response within {:?}", TIMEOUTS.handshake)]
    Timeout,
    #[error("the TCP connection has ended during the handshake")]
    Interrupted,
    #[error(transparent)]
    Route(#[from] RouteError),
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error(transparent)]
    Handshake(#[from] CloseReason),
    #[error("{0}")]
    Rejected(String),
    #[error("the address belongs to another node, {0}")]
    OtherNode(NodeName),
}

/// Why there is no connection to a machine.
#[derive(Debug, thiserror::Error)]
#[error("TCP {address}: {failure}")]
pub struct RouteError {
    /// The `HOST:PORT` that was dialled.
    pub address: String,
    /// Why the connection to that address failed.
    pub failure: RouteFailure,
}

/// The cause of a [`RouteError`].
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RouteFailure {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response")]
    Timeout,
    #[error("the connection was accepted, but no machine of the installation replied")]
    NoMachine,
    #[error("the node does not run")]
    NotRunning,
    #[error("the machine that accepted the connection cannot pass it on")]
    Unreachable,
    #[error("the machine there does not know this one, or is not the expected one")]
    Forbidden,
}

impl RouteFailure {
    /// Whether this failure of the direct path shows that the machine is up but its node is stopped. A refused connection
    /// shows that only without a load balancer, because the balancer itself may have refused.
    pub(crate) fn shows_stopped_node(&self, has_balancer: bool) -> bool {
        match self {
            Self::Io(error) => error.kind() == io::ErrorKind::ConnectionRefused && !has_balancer,
            Self::NotRunning => true,
            Self::Timeout | Self::NoMachine | Self::Unreachable | Self::Forbidden => false,
        }
    }
}
