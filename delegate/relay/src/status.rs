//! The types of the link section of `meridian status`, and the transfer of status documents between nodes.
//!
//! Field names are part of the JSON output. A hub collects the documents of all its nodes, so any node can show the whole
//! installation.

use std::time::Duration;

use meridian_link::{Link, NodeName, SendStream, StreamError, StreamKind};
use meridian_revlog::Epoch;
use prost::Message;
use serde::{Deserialize, Serialize};

/// A process's role in distributing the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkRole {
    /// Reads the log from the home and serves all regions.
    Hub,
    /// Receives the log from a hub and relays it within its region.
    Delegate,
    /// Receives the log from its delegate, or from the hub while there is none.
    #[default]
    Member,
}

/// The state of a process's links and log window.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "documented only where the name is not enough")]
pub struct LinkStatus {
    pub role: LinkRole,
    /// Where the log comes from: `home`, `hub`, `delegate` or `none`.
    pub source: String,
    pub hub: Option<String>,
    /// The neighbour, site or witness that carries the link to the hub, while this node has no path of its own.
    pub via: Option<String>,
    pub delegate: Option<String>,
    /// The term of the delegate's assignment.
    pub term: u64,
    pub epoch: Epoch,
    /// The last revision received.
    pub position: i64,
    /// The last revision that the hub has announced.
    pub head: i64,
    pub lag_revisions: i64,
    /// An upper bound on the replica's staleness, if known.
    pub lag_ms: Option<u64>,
    /// This and the next three fields count the bytes of QUIC packets since startup.
    pub wan_in_bytes: u64,
    pub wan_out_bytes: u64,
    pub lan_in_bytes: u64,
    pub lan_out_bytes: u64,
    /// The size of the log since startup, before compression.
    pub raw_bytes: u64,
    /// The size of the log since startup, after compression.
    pub coded_bytes: u64,
    pub compression_ratio: Option<f64>,
    pub subscribers: u64,
    /// Subscribers that bypass their delegate. Each adds a copy of the log to the WAN.
    pub direct_members: u64,
    pub window_bytes: u64,
    /// The first revision in the window.
    pub window_first: Option<i64>,
    pub snapshot: Option<SnapshotProgress>,
    pub peers: Vec<PeerStatus>,
    /// The nodes of the region that this node has a link to, as `region/name`.
    pub neighbours: Vec<String>,
    /// Whether the hub refuses this node, because another running node has its name.
    pub is_duplicate: bool,
    /// A hub's role: `leading`, `paused`, `standby`, `superseded`, `waiting` (not elected) or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hub_role: Option<String>,
    /// The nodes that are connected to this hub, by region. `None` if this process is not a hub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub regions: Option<Vec<RegionStatus>>,
}

impl LinkStatus {
    /// The links to other regions.
    pub fn wan_peers(&self) -> impl Iterator<Item = &PeerStatus> {
        self.peers.iter().filter(|peer| peer.wan)
    }
}

/// What carries the packets of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// QUIC over UDP, which is used wherever it works.
    #[default]
    Udp,
    /// A connection to the peer's TCP port, which other machines may pass on.
    Tcp,
}

/// QUIC's statistics for one link.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "documented only where the name is not enough")]
pub struct PeerStatus {
    /// The peer, as `region/name`.
    pub peer: String,
    /// Whether the peer is in another region.
    pub wan: bool,
    pub transport: Transport,
    pub rtt_ms: f64,
    pub rtt_min_ms: f64,
    pub jitter_ms: f64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// Outgoing packets that were lost.
    pub lost_packets: u64,
    /// The largest UDP payload that is known to reach the peer. `None` until it has been probed.
    pub mtu: Option<u16>,
}

/// A region as seen by its hub.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are enough")]
pub struct RegionStatus {
    pub region: String,
    pub delegate: Option<String>,
    pub term: u64,
    pub nodes: Vec<MemberStatus>,
}

/// A node as seen by its hub.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The node's name within its region.
    pub name: String,
    /// The last revision that the node has reported.
    pub position: i64,
    /// The last revision that the node's mirror has applied, if it runs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirrored: Option<i64>,
    /// Set if the hub has recently refused another process with this name. Contains this node's address, and then the
    /// refused process's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<[std::net::IpAddr; 2]>,
}

/// A snapshot that is being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "documented only where the name is not enough")]
pub struct SnapshotProgress {
    pub revision: i64,
    pub keys_done: u64,
    pub keys_total: u64,
    /// How often the transfer was interrupted and resumed.
    pub resumed: u32,
}

/// The status that one node has reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDocument {
    /// The node.
    pub node: NodeName,
    /// Whether its certificate has the hub right.
    pub is_hub: bool,
    /// The JSON document, or why it is missing.
    pub document: Result<String, String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireDocument {
    #[prost(message, optional, tag = "1")]
    node: Option<NodeName>,
    #[prost(string, tag = "2")]
    document: String,
    #[prost(string, optional, tag = "3")]
    error: Option<String>,
    #[prost(bool, tag = "4")]
    is_hub: bool,
}

pub(crate) async fn send_documents(
    mut send: SendStream,
    all: Vec<NodeDocument>,
) -> Result<(), StreamError> {
    for NodeDocument {
        node,
        is_hub,
        document,
    } in all
    {
        let message = WireDocument {
            node: Some(node),
            is_hub,
            error: document.as_ref().err().cloned(),
            document: document.unwrap_or_default(),
        };
        send.message(&message).await?;
    }
    send.finish();
    Ok(())
}

pub(crate) async fn fetch_status(link: Link, limit: Duration) -> NodeDocument {
    let fetching = async {
        let frame = link.query(StreamKind::Status).await?.frame().await?;
        Ok(String::from_utf8_lossy(&frame.ok_or(StreamError::Ended)?).into_owned())
    };
    let document = StreamError::within(limit, fetching).await;
    NodeDocument {
        node: link.peer().clone(),
        is_hub: link.peer_is_hub(),
        document: document.map_err(|error| error.to_string()),
    }
}

pub(crate) async fn fetch_documents(hub: &Link) -> Result<Vec<NodeDocument>, StreamError> {
    let mut recv = hub.query(StreamKind::StatusAll).await?;
    let mut all = Vec::new();
    // Read as frames, because a document can exceed the size limit for messages.
    while let Some(frame) = recv.frame().await? {
        let message = WireDocument::decode(frame)?;
        all.push(NodeDocument {
            is_hub: message.is_hub,
            node: message.node.unwrap_or_default(),
            document: message.error.map_or(Ok(message.document), Err),
        });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use meridian_link::testing::{LinkPair, node};

    use super::*;

    #[tokio::test]
    async fn large_and_missing_documents_are_transferred() {
        let pair = LinkPair::new().await;
        let documents = vec![
            NodeDocument {
                node: node("eu", "gw-1"),
                is_hub: false,
                document: Ok("{}".to_owned()),
            },
            NodeDocument {
                node: node("us", "hub-1"),
                is_hub: true,
                // A hub with a thousand links.
                document: Ok("x".repeat(400 << 10)),
            },
            NodeDocument {
                node: node("us", "hub-2"),
                is_hub: true,
                document: Err("no answer".to_owned()),
            },
        ];
        let responding = async {
            let (_, send, _recv) = pair.accepted.accept().await.unwrap();
            send_documents(send, documents.clone()).await.unwrap();
        };
        let (received, ()) = tokio::join!(fetch_documents(&pair.link), responding);
        assert_eq!(received.unwrap(), documents);
    }
}
