//! What both ends of a control stream share: the opened stream and the heartbeats on it.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use prost::Message;

use crate::{
    link::{
        CloseReason, Link, RecvStream, SendStream,
        wire::{Heartbeat, LogPosition, Welcome},
    },
    machine::Term,
    mirrored::{MirrorPosition, Target},
    relay::Relay,
    topologies::TopologyStore,
};

/// A control stream behind its hello.
pub(crate) struct Opened {
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
    pub(crate) welcome: Welcome,
}

/// The heartbeats of one end: datagrams, so that one that is lost holds up none that follow it, and
/// bulk holds up none at all.
pub(crate) struct Heartbeats {
    link: Link,
    relay: Arc<Relay>,
    topologies: Arc<TopologyStore>,
    received: Arc<AtomicU64>,
    mirror: Option<Arc<MirrorPosition>>,
    sequence: u64,
    last_received: u64,
}

impl Heartbeats {
    pub(crate) fn new(
        link: Link,
        relay: Arc<Relay>,
        topologies: Arc<TopologyStore>,
        received: Arc<AtomicU64>,
    ) -> Self {
        Self {
            link,
            relay,
            topologies,
            received,
            mirror: None,
            sequence: 0,
            last_received: 0,
        }
    }

    /// Tells how far a mirror is, too.
    pub(crate) fn with_mirror(self, mirror: Arc<MirrorPosition>) -> Self {
        Self {
            mirror: Some(mirror),
            ..self
        }
    }

    /// The next one of the other end that is newer than those before it. Cancel-safe.
    pub(crate) async fn recv(&mut self) -> Result<Heartbeat, CloseReason> {
        loop {
            // What is no heartbeat is of another release, and skipped.
            let Ok(beat) = Heartbeat::decode(self.link.datagram().await?) else {
                continue;
            };
            if beat.sequence > self.last_received {
                self.last_received = beat.sequence;
                return Ok(beat);
            }
        }
    }

    /// Sends the next one of this end.
    pub(crate) fn send(&mut self, term: Term) {
        self.sequence += 1;
        let mirror = self.mirror.as_ref().and_then(|mirror| mirror.now());
        let beat = Heartbeat {
            at: self.relay.at().map(|at| LogPosition {
                epoch: at.epoch.get(),
                revision: at.revision.get(),
            }),
            term: term.get(),
            sequence: self.sequence,
            acknowledged: self.last_received,
            received: self.received.load(Ordering::Relaxed),
            mirrored: mirror.map(|(_, at)| at.get()),
            is_site_mirror: mirror.is_some_and(|(into, _)| into == Target::Site),
            epoch: self.topologies.epoch().get(),
        };
        self.link.send_datagram(beat.encode_to_vec().into());
    }
}
