//! A node of the log simulation. It runs the real state machines that choose a hub and a log source, the real window and
//! the real decoder, with a minimal driver instead of QUIC.

use std::collections::{BTreeMap, BTreeSet};

use meridian_keyspace::Revision;
use meridian_link::NodeName;
use meridian_revlog::{Continuity, Decoder, PushError, PushOutcome, RevisionOrder};

use super::{
    net::{ConnId, Io, Msg, Pid, StreamId},
    relay::{Relay, Served},
};
use crate::machine::{
    Assignment, Term,
    hubs::{self, HubChooser, HubIndex},
    source::{Command, Event, Source, SourceChooser},
};

pub(super) const INVALID_BATCH: &str = "invalid batch";

enum BatchError {
    MissingContext,
    Fault(String),
}

#[derive(Clone, Debug)]
struct Stream {
    conn: ConnId,
    id: StreamId,
    source: Source,
}

pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) chooser: SourceChooser,
    pub(crate) hubs: HubChooser,
    pub(crate) relay: Relay,
    pub(crate) continuity: Option<Continuity>,
    /// Revisions applied since the last snapshot.
    pub(crate) applied: u64,
    hub_pids: Vec<Pid>,
    peers: BTreeMap<String, Pid>,
    dials: BTreeMap<usize, ConnId>,
    /// When each unanswered handshake with a hub has started.
    handshakes: BTreeMap<ConnId, std::time::Duration>,
    hub: Option<ConnId>,
    has_moved: bool,
    /// Links to delegates, and whether each is established.
    delegates: BTreeMap<ConnId, (NodeName, bool)>,
    members: BTreeSet<ConnId>,
    in_use: Option<Stream>,
    pending: Option<Stream>,
    decoder: Decoder,
    received: u64,
}

impl Node {
    pub(crate) fn start(
        name: NodeName,
        hub_pids: Vec<Pid>,
        peers: BTreeMap<String, Pid>,
        window_bytes: usize,
    ) -> Self {
        Self {
            chooser: SourceChooser::new(name.clone(), std::time::Duration::ZERO),
            hubs: HubChooser::new(hub_pids.len()),
            relay: Relay::new(window_bytes),
            continuity: None,
            applied: 0,
            hub_pids,
            peers,
            dials: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            hub: None,
            has_moved: false,
            delegates: BTreeMap::new(),
            members: BTreeSet::new(),
            in_use: None,
            pending: None,
            decoder: Decoder::new(),
            received: 0,
            name,
        }
    }

    pub(crate) fn position(&self) -> Revision {
        self.relay.at()
    }

    pub(crate) fn tick(&mut self, io: &mut Io<'_>) {
        self.hubs_step(io, hubs::Event::Tick);
        for (hub, conn) in self.dials.clone() {
            let started = self.handshakes.get(&conn);
            if started.is_some_and(|started| io.now >= *started + hubs::HANDSHAKE_INTERVAL) {
                self.drop_conn(io, conn);
                self.start_handshake(io, hub);
            }
        }
        self.step(io, Event::Tick);
    }

    fn start_handshake(&mut self, io: &mut Io<'_>, hub: usize) {
        let conn = io.dial(self.hub_pids[hub]);
        self.dials.insert(hub, conn);
        self.handshakes.insert(conn, io.now);
    }

    pub(crate) fn beat(&mut self, io: &mut Io<'_>) {
        if let Some(conn) = self.hub {
            io.send(
                conn,
                Msg::NodeBeat {
                    position: self.position(),
                },
            );
        }
        self.gossip(io);
    }

    fn peer_beat(&self) -> Msg {
        Msg::PeerBeat {
            position: self.position(),
            received: self.received,
            assignment: self.chooser.assignment().cloned(),
        }
    }

    fn hubs_step(&mut self, io: &mut Io<'_>, event: hubs::Event) {
        for command in self.hubs.handle(io.now, event) {
            match command {
                hubs::Command::Dial(hub) => self.start_handshake(io, hub.0),
                hubs::Command::Use(hub) => {
                    if self.hub.take().is_some() {
                        self.step(io, Event::HubDown);
                    }
                    self.hub = self.dials.get(&hub.0).copied();
                    self.has_moved = false;
                    self.step(io, Event::HubUp);
                }
                hubs::Command::Close(hub) => {
                    if let Some(conn) = self.dials.remove(&hub.0) {
                        self.drop_conn(io, conn);
                    }
                }
            }
        }
    }

    fn step(&mut self, io: &mut Io<'_>, event: Event) {
        let current = self.chooser.assignment().cloned();
        let commands = self.chooser.handle(io.now, event);
        if self.chooser.assignment() != current.as_ref() {
            self.gossip(io);
        }
        if self.chooser.delegate_term().is_none() {
            self.relay.end_all(io);
        }
        for command in commands {
            self.perform(io, command);
        }
    }

    /// Sends the position and assignment to all connected nodes.
    fn gossip(&mut self, io: &mut Io<'_>) {
        let up = self
            .delegates
            .iter()
            .filter(|(_, (_, is_up))| *is_up)
            .map(|(conn, _)| *conn);
        for conn in self.members.iter().copied().chain(up) {
            io.send(conn, self.peer_beat());
        }
    }

    fn perform(&mut self, io: &mut Io<'_>, command: Command) {
        match command {
            Command::ConnectDelegate(name, address) => {
                let keep = self.in_use.as_ref().map(|stream| stream.conn);
                self.drop_delegates(io, keep);
                let conn = io.dial(self.peers[&address]);
                self.delegates.insert(conn, (name, false));
            }
            Command::DropDelegate => self.drop_delegates(io, None),
            Command::Subscribe(source) => self.subscribe(io, source),
            Command::Complain { term } => {
                if let Some(conn) = self.hub {
                    io.send(conn, Msg::Complaint { term });
                }
            }
            Command::DropHub => {
                if let Some(conn) = self.hub.take() {
                    self.lose_conn(io, conn);
                    io.close(conn);
                }
            }
        }
    }

    fn drop_delegates(&mut self, io: &mut Io<'_>, keep: Option<ConnId>) {
        let drop: Vec<_> = self
            .delegates
            .keys()
            .copied()
            .filter(|conn| Some(*conn) != keep)
            .collect();
        for conn in drop {
            self.delegates.remove(&conn);
            self.drop_conn(io, conn);
        }
    }

    fn drop_conn(&mut self, io: &mut Io<'_>, conn: ConnId) {
        self.in_use.take_if(|stream| stream.conn == conn);
        self.pending.take_if(|stream| stream.conn == conn);
        self.relay.conn_closed(conn);
        io.close(conn);
    }

    fn lose_conn(&mut self, io: &mut Io<'_>, conn: ConnId) {
        self.in_use.take_if(|stream| stream.conn == conn);
        self.pending.take_if(|stream| stream.conn == conn);
        self.relay.conn_closed(conn);
        self.members.remove(&conn);
        if let Some((name, _)) = self.delegates.remove(&conn) {
            let is_newest = !self
                .delegates
                .values()
                .any(|(delegate, _)| *delegate == name);
            if is_newest {
                self.step(io, Event::DelegateDown(name));
            }
        }
        let dial = self
            .dials
            .iter()
            .find(|(_, of)| **of == conn)
            .map(|(hub, _)| *hub);
        if let Some(hub) = dial {
            self.dials.remove(&hub);
            if self.hub == Some(conn) {
                self.hub = None;
                self.step(io, Event::HubDown);
            }
            self.hubs_step(io, hubs::Event::Down(HubIndex(hub)));
        }
    }

    fn subscribe(&mut self, io: &mut Io<'_>, source: Source) {
        let conn = match &source {
            Source::None => None,
            Source::Hub => self.hub,
            Source::Delegate(name) => self
                .delegates
                .iter()
                .find(|(_, (of, is_up))| of == name && *is_up)
                .map(|(conn, _)| *conn),
        };
        if let Some(former) = self.pending.take() {
            io.send(former.conn, Msg::StreamEnd(former.id));
        }
        let Some(conn) = conn else {
            io.violations.push(format!(
                "{} must subscribe at {source:?} but has no link",
                self.name
            ));
            return;
        };
        let id = StreamId(io.new_id());
        let from = self
            .continuity
            .map_or(Revision::ZERO, |_| self.position().next());
        let term = self
            .chooser
            .assignment()
            .map_or(Term::default(), |current| current.term);
        let have = self.relay.window.tail();
        io.send(
            conn,
            Msg::Subscribe {
                stream: id,
                from,
                have,
                term,
            },
        );
        self.pending = Some(Stream { conn, id, source });
    }

    pub(crate) fn receive(&mut self, io: &mut Io<'_>, conn: ConnId, from: Pid, msg: Msg) {
        match msg {
            Msg::Syn => {
                self.members.insert(conn);
                io.send(conn, Msg::SynAck);
                io.send(conn, self.peer_beat());
            }
            Msg::SynAck => {
                self.handshakes.remove(&conn);
                if let Some((&hub, _)) = self.dials.iter().find(|(_, of)| **of == conn) {
                    self.hubs_step(io, hubs::Event::Reached(HubIndex(hub)));
                }
                self.conn_up(io, conn);
            }
            Msg::Welcome => {
                let dial = self
                    .dials
                    .iter()
                    .find(|(_, of)| **of == conn)
                    .map(|(hub, _)| *hub);
                if let Some(hub) = dial {
                    self.hubs_step(io, hubs::Event::Up(HubIndex(hub)));
                }
            }
            Msg::Moved(leader) => self.hub_moved(io, conn, leader),
            Msg::HubBeat { head } if self.hub == Some(conn) && !self.has_moved => {
                self.step(io, Event::HubHeartbeat { head })
            }
            Msg::Assign(assignment) if self.hub == Some(conn) && !self.has_moved => {
                self.step(io, Event::Assigned(assignment))
            }
            Msg::HubBeat { .. } | Msg::Assign(_) => {}
            Msg::PeerBeat {
                position,
                received,
                assignment: holds,
            } => self.peer_heartbeat(io, conn, position, received, holds),
            Msg::Subscribe {
                stream,
                from,
                have,
                term,
            } => self.serve(io, (conn, stream), from, have, term),
            Msg::Refused(stream) => {
                if let Some(pending) = self.pending.take_if(|pending| pending.id == stream) {
                    self.step(io, Event::Rejected(pending.source));
                }
            }
            Msg::Subscribed(stream) => self.subscribed(io, stream),
            Msg::StreamEnd(stream) => self.stream_ended(io, conn, stream),
            Msg::Chunk(stream) => self.on_log_data(io, stream, |_, _| Ok(())),
            Msg::Positioned(stream, position) => self.on_log_data(io, stream, |node, io| {
                node.positioned(io, position);
                Ok(())
            }),
            Msg::Batches(stream, batches) => self.on_log_data(io, stream, |node, io| {
                batches
                    .into_iter()
                    .try_for_each(|batch| node.take(io, batch))
            }),
            Msg::Closed => self.lose_conn(io, conn),
            Msg::Hello { .. } | Msg::NodeBeat { .. } | Msg::Complaint { .. } => {
                io.violations.push(format!(
                    "{} received a message for hubs from {from:?}",
                    self.name
                ));
            }
        }
    }

    fn hub_moved(&mut self, io: &mut Io<'_>, conn: ConnId, leader: usize) {
        let mut dials = self.dials.iter();
        let Some(hub) = dials.find(|(_, of)| **of == conn).map(|(hub, _)| *hub) else {
            return;
        };
        self.hubs_step(io, hubs::Event::Leaders(vec![HubIndex(leader)]));
        if self.hub == Some(conn) {
            if !std::mem::replace(&mut self.has_moved, true) {
                self.in_use.take_if(|stream| stream.conn == conn);
                self.pending.take_if(|stream| stream.conn == conn);
                self.step(io, Event::HubDown);
            }
            self.hubs_step(io, hubs::Event::Moved(HubIndex(hub)));
        } else if self.dials.get(&hub) == Some(&conn) {
            self.dials.remove(&hub);
            self.drop_conn(io, conn);
            self.hubs_step(io, hubs::Event::NotHome(HubIndex(hub)));
        }
    }

    fn conn_up(&mut self, io: &mut Io<'_>, conn: ConnId) {
        if let Some((name, is_up)) = self.delegates.get_mut(&conn) {
            *is_up = true;
            let name = name.clone();
            self.step(io, Event::DelegateUp(name));
        } else if self.dials.values().any(|dial| *dial == conn) {
            let current_delegate = self
                .chooser
                .assignment()
                .and_then(|current| current.delegate_name().cloned());
            io.send(
                conn,
                Msg::Hello {
                    name: self.name.clone(),
                    relay: Some(self.name.to_string()),
                    position: self.position(),
                    current_delegate,
                },
            );
        }
    }

    fn peer_heartbeat(
        &mut self,
        io: &mut Io<'_>,
        conn: ConnId,
        position: Revision,
        received: u64,
        holds: Option<Assignment>,
    ) {
        if let Some((name, true)) = self.delegates.get(&conn).cloned() {
            self.step(
                io,
                Event::DelegateHeartbeat {
                    delegate: name,
                    position,
                    received,
                },
            );
        }
        if let Some(assignment) = holds {
            self.step(io, Event::Gossip(assignment));
        }
    }

    fn serve(
        &mut self,
        io: &mut Io<'_>,
        reader: (ConnId, StreamId),
        from: Revision,
        have: Option<(meridian_revlog::GroupId, u32)>,
        term: Term,
    ) {
        let admitted = self.chooser.delegate_term() >= Some(term);
        if !admitted {
            io.send(reader.0, Msg::Refused(reader.1));
            return;
        }
        match self.relay.subscribe(io, reader, from, have) {
            Served::Yes => self.relay.pump(io),
            Served::Behind => io.send(reader.0, Msg::Refused(reader.1)),
        }
    }

    fn subscribed(&mut self, io: &mut Io<'_>, stream: StreamId) {
        let Some(pending) = self.pending.take_if(|pending| pending.id == stream) else {
            return;
        };
        if let Some(former) = self.in_use.replace(pending.clone()) {
            io.send(former.conn, Msg::StreamEnd(former.id));
        }
        self.step(io, Event::StreamUp(pending.source));
    }

    fn stream_ended(&mut self, io: &mut Io<'_>, conn: ConnId, stream: StreamId) {
        self.relay.readers.remove(&(conn, stream));
        let ended = self
            .in_use
            .take_if(|s| s.id == stream)
            .or_else(|| self.pending.take_if(|s| s.id == stream));
        if let Some(ended) = ended {
            self.step(io, Event::StreamDown(ended.source));
        }
    }

    fn on_log_data(
        &mut self,
        io: &mut Io<'_>,
        stream: StreamId,
        take: impl FnOnce(&mut Self, &mut Io<'_>) -> Result<(), BatchError>,
    ) {
        if self.in_use.as_ref().is_none_or(|s| s.id != stream) {
            return;
        }
        self.received += 1;
        self.step(io, Event::Received);
        let before = self.position();
        match take(self, io) {
            Ok(()) => {}
            // The new stream continues a group that the previous stream has already ended.
            Err(BatchError::MissingContext) => self.end_in_use(io),
            Err(BatchError::Fault(fault)) => io
                .violations
                .push(format!("{}: {INVALID_BATCH}: {fault}", self.name)),
        }
        let revision = self.position();
        if revision > before {
            self.step(io, Event::Advanced { revision });
        }
        self.relay.pump(io);
    }

    fn end_in_use(&mut self, io: &mut Io<'_>) {
        if let Some(stream) = self.in_use.take() {
            io.send(stream.conn, Msg::StreamEnd(stream.id));
            self.step(io, Event::StreamDown(stream.source));
        }
    }

    fn positioned(&mut self, io: &mut Io<'_>, position: meridian_revlog::Position) {
        if self
            .relay
            .window
            .position()
            .is_some_and(|at| position.epoch < at.epoch)
        {
            let fault = format!("{}: snapshot from an older epoch", self.name);
            io.violations.push(fault);
            return;
        }
        // The previous stream has already delivered this revision.
        if self.position() >= position.revision {
            return;
        }
        self.relay.end_all(io);
        self.relay.window.reset_to(position);
        self.continuity = Some(Continuity::at(position.revision));
        self.decoder = Decoder::new();
        self.applied = 0;
    }

    fn take(&mut self, io: &mut Io<'_>, batch: meridian_revlog::Batch) -> Result<(), BatchError> {
        let pushed = self
            .relay
            .push(batch.clone())
            .map_err(|error| match error {
                PushError::MissingContext => BatchError::MissingContext,
                PushError::OlderEpoch { .. } => BatchError::Fault("older epoch".to_owned()),
                _ => BatchError::Fault(error.to_string()),
            })?;
        match pushed {
            PushOutcome::Duplicate => return Ok(()),
            PushOutcome::Stored => {}
        }
        let commits = self
            .decoder
            .decode(&batch)
            .map_err(|error| BatchError::Fault(error.to_string()))?;
        let continuity = self
            .continuity
            .as_mut()
            .ok_or_else(|| BatchError::Fault("a batch before a position".to_owned()))?;
        for commit in commits {
            match continuity
                .admit(commit.revision)
                .map_err(|gap| BatchError::Fault(gap.to_string()))?
            {
                RevisionOrder::Duplicate => {}
                RevisionOrder::Next => {
                    self.applied += 1;
                    if commit != crate::testing::log::commit(commit.revision.get()) {
                        io.violations.push(format!(
                            "{}: revision {} is not the home's",
                            self.name, commit.revision
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    pub(crate) fn serves(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.relay.readers.keys().map(|(conn, _)| *conn)
    }

    pub(crate) fn reads_from_hub(&self) -> bool {
        self.in_use
            .as_ref()
            .is_some_and(|stream| stream.source == Source::Hub)
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.pending.is_none() && self.in_use.is_some()
    }
}
