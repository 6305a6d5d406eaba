//! One end of a session between a node and its hub, or between a node and its region's delegate.
//!
//! A session starts with a hello and its reply on the control stream. Afterwards both ends send heartbeats, and send the
//! topology record (the signed record that names the home) whenever it changes. [`ControlStream`] turns all of that into a
//! sequence of [`ControlEvent`]s for the loops in `hub/server.rs` and `node/session.rs`.
//!
//! Heartbeats are QUIC datagrams. On a stream, one lost packet would delay all later heartbeats.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;

use meridian_link::{Link, RecvStream, SendStream, StreamError};
use meridian_revlog::{Epoch, topology::Topology};
use prost::Message;
use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior},
};

use crate::{
    local::LocalNode,
    machine::{HEARTBEAT_INTERVAL, Term},
    wire::{Control, ControlBody, Heartbeat, PROTOCOL, StandbyPosition, TopologyUpdate, Welcome},
};

pub(crate) struct ControlStream<'a> {
    local: &'a LocalNode,
    pub(crate) link: &'a Link,
    pub(crate) send: SendStream,
    /// Whether the home's hub lacks the home's lease, so that another site may have taken over. See [`Heartbeat::lacks_lease`].
    pub(crate) lacks_lease: bool,
    recv: RecvStream,
    topology: watch::Receiver<Option<Topology>>,
    /// The last topology record from the peer.
    peer_topology: Bytes,
    /// The last result of [`ControlStream::topology_unless_known`] that was not empty.
    offered_topology: Bytes,
    /// Whether to send the peer's own topology records back to it. The accepting end does this to confirm that it has
    /// received them.
    echoes: bool,
    ticks: Interval,
    sent: u64,
    received: u64,
}

pub(crate) enum ControlEvent {
    Message(ControlBody),
    Heartbeat(Heartbeat),
    /// The peer has sent an authentic topology record with this epoch.
    PeerEpoch(Epoch),
    /// The caller must send this message. [`ControlStream::next`] does not send it, because sending is not cancel-safe.
    Outgoing(ControlBody),
    /// The caller must send a heartbeat.
    Tick,
}

impl<'a> ControlStream<'a> {
    pub(crate) fn new(
        local: &'a LocalNode,
        link: &'a Link,
        send: SendStream,
        recv: RecvStream,
    ) -> Self {
        Self {
            local,
            link,
            send,
            lacks_lease: false,
            recv,
            topology: local.host.topologies(),
            peer_topology: Bytes::new(),
            offered_topology: Bytes::new(),
            echoes: false,
            ticks: link_ticker(HEARTBEAT_INTERVAL),
            sent: 0,
            received: 0,
        }
    }

    pub(crate) async fn send(&mut self, body: ControlBody) -> Result<(), StreamError> {
        self.send.message(&Control::from(body)).await
    }

    /// Receives the next message of a known type.
    pub(crate) async fn recv(&mut self, limit: Duration) -> Result<ControlBody, StreamError> {
        let receiving = async {
            loop {
                if let Some(body) = self.recv.message::<Control>().await?.body {
                    return Ok(body);
                }
            }
        };
        StreamError::within(limit, receiving).await
    }

    /// Accepts the peer's hello.
    pub(crate) async fn welcome(&mut self, epoch: Epoch) -> Result<(), StreamError> {
        self.echoes = true;
        self.topology.mark_unchanged();
        let local = self.local;
        let welcome = Welcome {
            protocol: PROTOCOL,
            name: Some(local.me.clone()),
            cluster_id: local.relay().cluster_id().0,
            head: local.relay().at().map(Into::into),
            instance: local.instance,
            term: 0,
            topology: local.topology_bytes(),
            epoch: epoch.get(),
        };
        self.send(ControlBody::Welcome(welcome)).await
    }

    /// Returns this node's `own` topology record for a hello or its reply, or empty bytes once both ends have sent that
    /// same record.
    ///
    /// The home's hub repeats its hello to each standby site. The record would be nearly all of that traffic, and the
    /// receiver would have to verify the signatures of each copy.
    pub(crate) fn topology_unless_known(&mut self, own: Bytes) -> Bytes {
        if own == self.offered_topology && own == self.peer_topology {
            return Bytes::new();
        }
        self.offered_topology = own.clone();
        own
    }

    /// Whether the peer has sent an authentic record on this stream.
    pub(crate) fn has_peer_topology(&self) -> bool {
        !self.peer_topology.is_empty()
    }

    /// Verifies and stores a topology record from the peer. Returns the record's epoch if the record is authentic.
    pub(crate) fn receive_topology(&mut self, bytes: &Bytes) -> Option<Epoch> {
        if bytes.is_empty() {
            return None;
        }
        let record = self
            .local
            .host
            .trust()
            .read_message(bytes, self.link.peer())?;
        self.local.host.observe_topology(&record);
        self.peer_topology = bytes.clone();
        Some(record.epoch())
    }

    /// Waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<ControlEvent, StreamError> {
        loop {
            let event = tokio::select! {
                message = self.recv.message::<Control>() => match message?.body {
                    Some(ControlBody::TopologyUpdate(update)) => {
                        self.receive_topology(&update.topology).map(ControlEvent::PeerEpoch)
                    }
                    body => body.map(ControlEvent::Message),
                },
                datagram = self.link.datagram() => Heartbeat::decode(datagram?)
                    .ok()
                    .filter(|heartbeat| heartbeat.sequence > self.received)
                    .inspect(|heartbeat| self.received = heartbeat.sequence)
                    .map(ControlEvent::Heartbeat),
                Ok(()) = self.topology.changed() => {
                    let topology = self.local.topology_bytes();
                    let is_needed = self.echoes || topology != self.peer_topology;
                    let update = ControlBody::TopologyUpdate(TopologyUpdate { topology });
                    is_needed.then_some(ControlEvent::Outgoing(update))
                }
                _ = self.ticks.tick() => Some(ControlEvent::Tick),
            };
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    /// Sends a heartbeat. If it goes `to_hub`, it includes the position of this process's mirror or standby cluster.
    pub(crate) fn send_heartbeat(&mut self, term: Term, to_hub: bool) {
        self.sent += 1;
        let host = if to_hub { Some(&self.local.host) } else { None };
        // Read the history's id before the position. The position then includes every revision that this site has released to clients
        // under an earlier subscription.
        let history = self.local.relay().history();
        let standby = host.and_then(|host| host.site()?.position());
        let standby = standby.map(|position| StandbyPosition {
            history,
            ..position
        });
        let mirrored = match &standby {
            Some(standby) => Some(if standby.is_usable {
                standby.at.revision
            } else {
                0
            }),
            None => host.and_then(|host| Some(host.components()?.mirror.as_ref()?().get())),
        };
        let heartbeat = Heartbeat {
            at: self.local.relay().released_at().map(Into::into),
            term: term.get(),
            sequence: self.sent,
            acknowledged: self.received,
            received: self.local.received.load(Ordering::Relaxed),
            mirrored,
            standby,
            lacks_lease: self.lacks_lease,
            is_stopping: self.local.host.is_stopping(),
        };
        self.link.send_datagram(heartbeat.encode_to_vec().into());
    }
}

/// Returns an interval that does not make up for missed ticks. Each interval has its own phase, so that a hub with many
/// links does not send all its heartbeats at the same moment.
fn link_ticker(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
