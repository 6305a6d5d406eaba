//! Messages of the control stream.

use bytes::Bytes;

use crate::{
    NodeName,
    machine::{Assignment, Term},
};

/// A node's name.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Name {
    /// Its region.
    #[prost(string, tag = "1")]
    pub region: String,
    /// Its name there.
    #[prost(string, tag = "2")]
    pub name: String,
}

impl From<&NodeName> for Name {
    fn from(name: &NodeName) -> Self {
        Self {
            region: name.region.clone(),
            name: name.name.clone(),
        }
    }
}

impl From<Name> for NodeName {
    fn from(Name { region, name }: Name) -> Self {
        Self { region, name }
    }
}

/// A place in the log.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogPosition {
    /// The epoch.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The last revision that is there.
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// The first message of the node that dialled.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hello {
    /// What it speaks; see [`PROTOCOL`](super::PROTOCOL).
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// Who it is; must be what its certificate says.
    #[prost(message, optional, tag = "2")]
    pub name: Option<Name>,
    /// Where it serves members of its region (host:port), if it does.
    #[prost(string, optional, tag = "3")]
    pub relay: Option<String>,
    /// What it has of the log.
    #[prost(message, optional, tag = "4")]
    pub at: Option<LogPosition>,
    /// Drawn by chance when its process began: tells a restart from a reconnect.
    #[prost(fixed64, tag = "5")]
    pub instance: u64,
    /// Which home the log it has is of; zero if it has none.
    #[prost(fixed64, tag = "6")]
    pub cluster_id: u64,
    /// The term of the assignment it holds.
    #[prost(uint64, tag = "7")]
    pub term: u64,
    /// Whom it takes its region to follow; none if its process has just begun.
    #[prost(message, optional, tag = "8")]
    pub follows: Option<Name>,
    /// The newest record of the home that it has heard of; nothing if there is none.
    #[prost(bytes = "bytes", tag = "9")]
    pub topology: Bytes,
}

/// The answer to [`Hello`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Welcome {
    /// What the other end speaks.
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// Who it is.
    #[prost(message, optional, tag = "2")]
    pub name: Option<Name>,
    /// Which home its log is of.
    #[prost(fixed64, tag = "3")]
    pub cluster_id: u64,
    /// The end of its log.
    #[prost(message, optional, tag = "4")]
    pub head: Option<LogPosition>,
    /// Drawn by chance when its process began.
    #[prost(fixed64, tag = "5")]
    pub instance: u64,
    /// The term of its newest assignment for the region.
    #[prost(uint64, tag = "6")]
    pub term: u64,
    /// The newest record of the home that it has heard of; nothing if there is none.
    #[prost(bytes = "bytes", tag = "7")]
    pub topology: Bytes,
    /// The epoch that a hub leads in.
    #[prost(uint64, tag = "8")]
    pub epoch: u64,
}

/// Sent by both ends, all the time.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Heartbeat {
    /// What the sender has of the log; of a hub, its head.
    #[prost(message, optional, tag = "1")]
    pub at: Option<LogPosition>,
    /// The term of the assignment it goes by.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Counts the sender's heartbeats on this link.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The highest sequence it has heard from the other end.
    #[prost(uint64, tag = "4")]
    pub acknowledged: u64,
    /// Bytes of log and snapshots that the sender has received since its process began.
    #[prost(uint64, tag = "5")]
    pub received: u64,
    /// The home's revision up to which the sender's mirror has brought its standby; none if it has no
    /// mirror.
    #[prost(int64, optional, tag = "6")]
    pub mirrored: Option<i64>,
    /// The sender's newest epoch. It is not signed, so only earlier releases act on it.
    #[prost(uint64, tag = "7")]
    pub epoch: u64,
    /// That mirror is the one of the region's site: its standby can be the home.
    #[prost(bool, tag = "8")]
    pub is_site_mirror: bool,
}

/// Whom the region takes the log from.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Assigned {
    /// Grows by each change.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The delegate; none: take the log from the hub.
    #[prost(message, optional, tag = "2")]
    pub delegate: Option<Name>,
    /// Where it serves members (host:port).
    #[prost(string, tag = "3")]
    pub relay: String,
}

impl From<&Assignment> for Assigned {
    fn from(assignment: &Assignment) -> Self {
        let Assignment { term, delegate } = assignment;
        let relay = delegate.as_ref().map(|(_, relay)| relay.clone());
        Self {
            term: term.get(),
            delegate: delegate.as_ref().map(|(name, _)| name.into()),
            relay: relay.unwrap_or_default(),
        }
    }
}

impl From<Assigned> for Assignment {
    fn from(assigned: Assigned) -> Self {
        let Assigned {
            term,
            delegate,
            relay,
        } = assigned;
        Self {
            term: Term::new(term),
            delegate: delegate.map(|name| (name.into(), relay)),
        }
    }
}

/// A member cannot take the log from its delegate.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Complaint {
    /// The assignment it complains of.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// What is wrong, for the log.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// The hub does not lead (any more): in the place of a [`Welcome`], or at any time after one, and again
/// once it passes calls on.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Moved {
    /// The record that says who leads, as far as the hub knows; nothing if it does not.
    #[prost(bytes = "bytes", tag = "1")]
    pub topology: Bytes,
    /// Calls that still come over the link it passes on to the hub that leads.
    #[prost(bool, tag = "2")]
    pub forwards: bool,
    /// The hub's own home has told it who leads; it does not only repeat what it has heard.
    #[prost(bool, tag = "3")]
    pub is_confirmed: bool,
}

/// The newest record of the home that the sender has heard of, at any time after hello and welcome.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TopologyUpdate {
    /// The record.
    #[prost(bytes = "bytes", tag = "1")]
    pub topology: Bytes,
}

/// Where etcd clients reach a gateway.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GatewayAddress {
    /// The node's name in its region. A hub replaces it with the name in the sender's certificate.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its client URLs.
    #[prost(string, repeated, tag = "2")]
    pub urls: Vec<String>,
}

/// The gateways of one region.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GatewayList {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    pub gateways: Vec<GatewayAddress>,
}

/// One message of the control stream, either way.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Control {
    /// What it says; none if this release does not know it: it is skipped.
    #[prost(oneof = "control::Body", tags = "1, 2, 3, 4, 5, 6, 7, 12, 13")]
    pub body: Option<control::Body>,
}

/// The kinds of [`Control`].
pub mod control {
    /// What a control message says.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub enum Body {
        /// The first message of the node that dialled.
        #[prost(message, tag = "1")]
        Hello(super::Hello),
        /// Its answer.
        #[prost(message, tag = "2")]
        Welcome(super::Welcome),
        /// A sign of life.
        #[prost(message, tag = "3")]
        Heartbeat(super::Heartbeat),
        /// Whom to take the log from.
        #[prost(message, tag = "4")]
        Assigned(super::Assigned),
        /// A member's complaint.
        #[prost(message, tag = "5")]
        Complaint(super::Complaint),
        /// A hub that does not lead.
        #[prost(message, tag = "6")]
        Moved(super::Moved),
        /// A newer record of the home.
        #[prost(message, tag = "7")]
        TopologyUpdate(super::TopologyUpdate),
        /// From a node to its hub: the node's client URLs.
        #[prost(message, tag = "12")]
        Advertise(super::GatewayAddress),
        /// From a hub to a node: the gateways of the node's region.
        #[prost(message, tag = "13")]
        Gateways(super::GatewayList),
    }

    impl From<Body> for super::Control {
        fn from(body: Body) -> Self {
            Self { body: Some(body) }
        }
    }
}
