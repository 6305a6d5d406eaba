//! The wire format at the start of a TCP connection to a machine's port.
//!
//! The caller sends a [`Header`] that names the target machine and service, and receives a one-byte [`Reply`]. The header
//! lets any machine that accepts the connection pass it on to the target. `dial.rs` writes headers, and `port.rs` reads
//! them.

use std::io;

use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::name::NodeName;

/// The first bytes of a header. They cannot be mistaken for HTTP or TLS by a proxy. The last byte is the version.
const MAGIC: [u8; 4] = *b"\0MR\x01";

/// The size limit of a header, which leaves room for three names, a signature and a ticket.
const HEADER_BYTES_MAX: u16 = 1024;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Service {
    /// A test of the path. No data follows the reply.
    Ping = 0,
    /// The packets of a link to the hub.
    Hub = 1,
    /// The packets of a link to the node's relay, which serves the other nodes of its region.
    Relay = 2,
    /// Requests for the installation's record (its list of machines), settings and certificates.
    Installation = 3,
    /// etcd's client protocol, at the machine's member of the arbiter (the etcd cluster that decides on failovers).
    ArbiterClient = 4,
    /// etcd's peer protocol, at the machine's member of the arbiter.
    ArbiterPeer = 5,
}

impl Service {
    /// The number to add to a machine's first port to get the port in the service's address.
    pub const fn offset(self) -> u16 {
        match self {
            Self::Ping | Self::Hub | Self::Installation => 0,
            Self::Relay => 1,
            Self::ArbiterClient => 4,
            Self::ArbiterPeer => 5,
        }
    }

    pub(super) fn is_arbiter(self) -> bool {
        matches!(self, Self::ArbiterClient | Self::ArbiterPeer)
    }
}

/// For whom a machine opens a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The machine opens the connection for itself.
    Own,
    /// The machine passes on the connection of this machine, which has signed its header. The connection counts against the
    /// named machine's share of each port.
    Machine(NodeName),
    /// The machine passes on the connection of a caller without a valid signature. The new header is not signed either, so
    /// that the caller gains no rights on the way.
    Stranger,
}

impl Origin {
    /// Returns the value of the header's field. On the wire, a stranger is a name whose parts are empty.
    pub(super) fn to_wire(&self) -> Option<NodeName> {
        match self {
            Self::Own => None,
            Self::Machine(name) => Some(name.clone()),
            Self::Stranger => Some(NodeName::default()),
        }
    }
}

/// Names the destination and the sender of a connection.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Header {
    /// A [`Service`].
    #[prost(enumeration = "Service", tag = "1")]
    pub(super) service: i32,
    /// The machine that the caller wants to reach. Read this field with [`Self::target()`].
    #[prost(message, required, tag = "2")]
    pub(super) target: NodeName,
    /// How often the connection may still be passed on: once within the target's site, and once before that.
    #[prost(uint32, tag = "3")]
    pub(super) hops: u32,
    /// The machine that has opened this TCP connection.
    #[prost(message, required, tag = "4")]
    pub(super) sender: NodeName,
    /// An [`Origin`]. Read it with [`Self::origin()`].
    #[prost(message, optional, tag = "5")]
    pub(super) origin: Option<NodeName>,
    /// The sender's signature. A valid signature gives the connection a share of the port's connections and lets the port
    /// route it. The service still authenticates the caller with TLS.
    #[prost(string, tag = "6")]
    pub(super) signature: String,
    /// Proves that the caller has a token for joining. A valid ticket also gives the connection a share of the port's connections.
    #[prost(bytes = "vec", tag = "7")]
    pub(super) ticket: Vec<u8>,
}

impl Header {
    /// Reads a header, and nothing beyond it. Fails if the header is malformed. The caller must set a deadline.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let magic = stream.read_u32().await?.to_be_bytes();
        let length = stream.read_u16().await?;
        if magic != MAGIC || length > HEADER_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; length.into()];
        stream.read_exact(&mut bytes).await?;
        Ok(Self::decode(&*bytes)?)
    }

    /// Returns the target, or `None` for the header of a machine that is joining. Such a machine has no list of machine
    /// names yet, and gets no reply.
    pub(super) fn target(&self) -> Option<&NodeName> {
        if self.target == NodeName::default() {
            return None;
        }
        Some(&self.target)
    }

    /// For whom the sender claims to have opened the connection.
    pub(super) fn origin(&self) -> Origin {
        match &self.origin {
            None => Origin::Own,
            Some(name) if *name == NodeName::default() => Origin::Stranger,
            Some(name) => Origin::Machine(name.clone()),
        }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let body = self.encode_to_vec();
        [&MAGIC[..], &(body.len() as u16).to_be_bytes(), &body].concat()
    }

    /// Returns the bytes that the sender signs. They include the receiver's name, so that the receiver cannot reuse the
    /// header at another machine.
    pub(super) fn signed_part(&self, receiver: &str) -> Vec<u8> {
        let unsigned = Self {
            signature: String::new(),
            ..self.clone()
        };
        [
            b"meridian route 1\0",
            &*unsigned.to_bytes(),
            receiver.as_bytes(),
        ]
        .concat()
    }
}

/// The reply to a [`Header`]. No other protocol's greeting starts with one of these bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Reply {
    Accepted = 0xE0,
    /// The machine that replies has passed the connection on, and the target has accepted it.
    PassedOn = 0xE1,
    /// The target's host is up, but the service does not run there.
    NotRunning = 0xE2,
    Unreachable = 0xE3,
    Forbidden = 0xE4,
}
