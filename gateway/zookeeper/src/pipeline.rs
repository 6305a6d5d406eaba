//! Executes the requests of one connection in the order in which they arrived.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use meridian_engine::quota::Reservation;
use meridian_keyspace::Revision;
use meridian_runtime::{
    limits::expect_long_work,
    telemetry::requests::{ProtocolStats, RequestTimer},
};
use tokio::task::yield_now;

use crate::{
    acl,
    command::{Command, execute_request},
    connection_handle::{ConnectionHandle, Phase},
    frontend::Frontend,
    handshake::Mode,
    journal::Journal,
    jute::{Encode, decode},
    metrics::record_reply,
    node::Session,
    proto::{ClientRequest, Error, Identity, Reply},
    quota::QuotaCheck,
    reads::{self, ReadExecutor},
    sasl::Exchange,
    store::Writes,
    tree::Transaction,
    writer::BATCH_BYTES,
};

static REQUESTS: ProtocolStats = ProtocolStats::new("zookeeper");

/// Requests wait while this much output is queued.
const OUTPUT_BYTES: usize = 64 << 10;

/// A connection executes requests for this long before it yields to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Limits of a connection's identities, which are copied into each of its writes.
const IDENTITIES_MAX: usize = 32;
const IDENTITY_BYTES_MAX: usize = 512;

/// Minimum time that a ping waits before it is answered ahead of earlier requests.
const PING_DELAY: Duration = Duration::from_millis(250);

/// A request that has not been decoded yet.
pub(crate) struct Frame {
    pub(crate) xid: i32,
    pub(crate) opcode: i32,
    pub(crate) body: Bytes,
    pub(crate) received: Instant,
    timer: RequestTimer,
}

impl Frame {
    pub(crate) fn parse(mut body: Bytes, received: Instant) -> Option<Self> {
        let (xid, opcode) = decode(&mut body).ok()?;
        Some(Self {
            xid,
            opcode,
            body,
            received,
            timer: REQUESTS.start(ClientRequest::name_of(opcode), Some(received)),
        })
    }

    fn request(&self) -> Result<ClientRequest, Error> {
        match ClientRequest::decode_fields(self.opcode, &mut self.body.clone()) {
            // A check is valid only inside a multi.
            Ok(None | Some(ClientRequest::Check { .. })) => Err(Error::Unimplemented),
            Ok(Some(request)) => Ok(request),
            Err(_) => Err(Error::Marshalling),
        }
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.body.len()
    }
}

/// What the next request waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// No request is queued.
    Idle,
    /// The time slice is used up.
    Scheduler,
    /// A long read has to take its turn on a separate thread.
    LongRead,
    /// The client has to read earlier replies.
    Output,
    /// Earlier writes have not been executed yet.
    Writes,
    /// The replica has to catch up with the home.
    Sync,
    /// The replica is being loaded or rolled back.
    Replica,
    /// The grace period after a failover.
    FailoverGrace,
}

pub(crate) struct Pipeline<'a> {
    frontend: &'a Frontend,
    conn: &'a Arc<ConnectionHandle>,
    mode: Mode,
    queue: VecDeque<Frame>,
    pub(crate) queued_bytes: usize,
    /// The tree has all writes that were acknowledged before this time.
    pub(crate) synced_at: Option<Instant>,
    /// When the first of the writes in flight was received.
    writing_since: Option<Instant>,
    /// What those writes may add to quotas.
    reservations: Vec<Reservation>,
    last_progress: Instant,
    pub(crate) last_opcode: i32,
    /// The SASL login in progress.
    exchange: Option<Exchange>,
    /// The users as which the client has logged in with DIGEST-MD5, each with its password at that time.
    passwords: BTreeMap<String, Option<String>>,
    /// Whether the client must still log in with SASL.
    needs_login: bool,
}

impl Drop for Pipeline<'_> {
    /// Drops the timers of the writes in flight, which records them as canceled. Otherwise they
    /// would keep running, because the session holds the `ConnectionHandle` after a disconnect.
    fn drop(&mut self) {
        self.conn.shared.lock().timers = VecDeque::new();
    }
}

impl<'a> Pipeline<'a> {
    pub(crate) fn new(frontend: &'a Frontend, conn: &'a Arc<ConnectionHandle>, mode: Mode) -> Self {
        Self {
            frontend,
            conn,
            mode,
            queue: VecDeque::new(),
            queued_bytes: 0,
            synced_at: None,
            writing_since: None,
            reservations: Vec::new(),
            last_progress: Instant::now(),
            last_opcode: 0,
            exchange: None,
            passwords: BTreeMap::new(),
            needs_login: frontend.config.requires_login(),
        }
    }

    pub(crate) fn push(&mut self, frame: Frame) {
        self.queued_bytes += frame.size();
        self.queue.push_back(frame);
    }

    fn pop(&mut self) -> Option<RequestTimer> {
        self.last_progress = Instant::now();
        let frame = self.queue.pop_front()?;
        self.queued_bytes -= frame.size();
        self.last_opcode = frame.opcode;
        Some(frame.timer)
    }

    /// Returns when the oldest unanswered request was received.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.writing_since
            .or(self.queue.front().map(|frame| frame.received))
    }

    /// Returns whether one request has blocked the connection for the whole session timeout.
    pub(crate) fn is_stuck(&self) -> bool {
        self.waiting_since()
            .is_some_and(|since| since.max(self.last_progress).elapsed() > self.conn.timeout)
    }

    /// Answers pings ahead of a slow write or sync, so that a pause of the home does not disconnect clients.
    pub(crate) fn answer_delayed_pings(&mut self) {
        let journal = self.frontend.state.journal.read();
        self.queue.retain_mut(|frame| {
            let is_due =
                frame.opcode == ClientRequest::Ping.tag() && frame.received.elapsed() > PING_DELAY;
            if is_due {
                let reply = Ok(Bytes::new());
                self.conn.reply(frame.xid, journal.position.zxid, &reply);
                record_reply(&mut frame.timer, &reply);
                self.queued_bytes -= frame.size();
            }
            !is_due
        });
    }

    /// Executes requests until one has to wait.
    pub(crate) async fn run(&mut self) -> WaitReason {
        let deadline = Instant::now() + TIME_SLICE;
        while self.last_progress < deadline {
            let mut result = self.step(false);
            if result == Err(WaitReason::LongRead) {
                expect_long_work().await;
                result = self.step(true);
            }
            if let Err(wait_reason) = result {
                return wait_reason;
            }
        }
        yield_now().await;
        WaitReason::Scheduler
    }

    fn step(&mut self, may_take_long: bool) -> Result<(), WaitReason> {
        let conn = self.conn;
        let Frontend { state, writer, .. } = self.frontend;
        match &*conn.shared.lock() {
            shared if shared.phase != Phase::Open || shared.output.bytes.len() > OUTPUT_BYTES => {
                return Err(WaitReason::Output);
            }
            shared if shared.in_flight > 0 => return Err(WaitReason::Writes),
            _ => self.writing_since = None,
        }
        for reservation in std::mem::take(&mut self.reservations) {
            reservation.settle(Revision::ZERO);
        }
        let Some(frame) = self.queue.front() else {
            self.queue.shrink_to(16);
            return Err(WaitReason::Idle);
        };
        let request = frame.request();
        let xid = frame.xid;
        let bytes = frame.body.len();
        let is_synced = self
            .synced_at
            .is_some_and(|synced_at| synced_at > frame.received);
        let mode = self.mode;
        let is_read_only =
            || mode == Mode::ReadOnly || (mode == Mode::AllowsReadOnly && writer.is_cut_off());

        let journal = state.journal.read();
        let Journal {
            store, position, ..
        } = &*journal;
        // The staleness is unknown for one round trip after a rollback.
        if !writer.is_ready()
            || (self.mode == Mode::RequiresReadWrite && writer.engine.staleness().is_none())
        {
            return Err(WaitReason::Replica);
        }
        let closes_locally = || {
            let is_anonymous = conn.shared.lock().is_anonymous;
            is_read_only()
                || ((is_anonymous || writer.is_full())
                    && Session::load(store, conn.session).is_none())
        };
        let mut quotas = QuotaCheck::new(writer.engine.quotas(), store);
        let reply = match &request {
            Err(error) => Err(*error),
            Ok(ClientRequest::Ping) => Ok(Bytes::new()),
            Ok(ClientRequest::Auth {
                scheme,
                credentials,
                ..
            }) => self.authenticate(scheme, credentials),
            Ok(ClientRequest::Sasl { token }) => self.log_in(token),
            Ok(ClientRequest::CloseSession) if closes_locally() => Ok(Bytes::new()),
            Ok(ClientRequest::CloseSession) => return self.submit_writes(quotas),
            Ok(_) if self.needs_login => Err(Error::SaslRequired),
            Ok(ClientRequest::GetRequestLimit) => {
                Ok((self.frontend.config.settings.max_request_bytes as i32).to_bytes())
            }
            Ok(ClientRequest::Sync { .. }) if is_read_only() => Err(Error::NotReadOnly),
            Ok(ClientRequest::Sync { path }) if is_synced => Ok(path.to_bytes()),
            Ok(ClientRequest::Sync { .. }) => return Err(WaitReason::Sync),
            Ok(write) if write.is_write() && is_read_only() => Err(Error::NotReadOnly),
            Ok(write)
                if write.creates_ephemeral() && journal.failover_in_grace_period().is_some() =>
            {
                return Err(WaitReason::FailoverGrace);
            }
            Ok(write) if write.is_write() => {
                // A write that changes nothing is a linearizable read, and needs no journal entry.
                let mut trial = Transaction::new(store, position.zxid, 0, bytes);
                let reply = execute_request(&mut trial, &conn.caller.read(), write);
                if !trial.writes.values.is_empty() {
                    let admitted = quotas.admit(write, &conn.caller.read());
                    match admitted {
                        Ok(reservation) => {
                            self.reservations.extend(reservation);
                            return self.submit_writes(quotas);
                        }
                        Err(error) => Err(error),
                    }
                } else if !is_synced {
                    return Err(WaitReason::Sync);
                } else {
                    reply
                }
            }
            Ok(read) if !may_take_long && reads::is_long(store, read) => {
                return Err(WaitReason::LongRead);
            }
            Ok(read) => {
                // `ReadExecutor` may read-lock `conn.caller` again. That cannot deadlock, because
                // only this task takes its write lock.
                let identities = &conn.caller.read().identities;
                ReadExecutor {
                    store,
                    watches: &state.watches,
                    conn,
                    identities,
                }
                .execute(read)
            }
        };
        if !writer.is_ready() {
            // The replica was being rolled back during the read.
            conn.close(Phase::Aborted);
        }
        if let Ok(request) = &request
            && (reply.is_err() || request.is_write())
        {
            crate::audit::record(&conn.caller.read(), request, &reply);
        }
        conn.reply(xid, position.zxid, &reply);
        if request == Ok(ClientRequest::CloseSession) {
            // The reaper records it when the home is back.
            conn.shared.lock().has_ended = true;
            conn.close(Phase::Closing);
        }
        if let Some(mut timer) = self.pop() {
            record_reply(&mut timer, &reply);
        }
        Ok(())
    }

    /// Submits the first request and the writes that directly follow it.
    fn submit_writes(&mut self, mut quotas: QuotaCheck<'_>) -> Result<(), WaitReason> {
        self.writing_since = self.waiting_since();
        let mut commands = Vec::new();
        let mut timers = VecDeque::new();
        let mut creates_ephemeral = false;
        let mut values = Writes::default();
        while let Some(frame) = self.queue.front()
            && let Ok(request) = frame.request()
            && (timers.is_empty()
                || (request.is_write()
                    && commands.len() + values.bytes + frame.size() <= BATCH_BYTES))
        {
            if !timers.is_empty() {
                // A refused write gets its reply when it is the first in the queue.
                let Ok(reservation) = quotas.admit(&request, &self.conn.caller.read()) else {
                    break;
                };
                self.reservations.extend(reservation);
            }
            let is_last = request == ClientRequest::CloseSession;
            creates_ephemeral |= request.creates_ephemeral();
            Command::request(
                self.conn.caller.read().clone(),
                frame.xid,
                request,
                &mut values,
            )
            .encode(&mut commands);
            timers.extend(self.pop());
            if is_last {
                break;
            }
        }
        let mut shared = self.conn.shared.lock();
        (shared.in_flight, shared.timers, shared.creates_ephemeral) =
            (timers.len(), timers, creates_ephemeral);
        drop(shared);
        self.frontend.submit(self.conn, commands, values);
        Err(WaitReason::Writes)
    }

    fn authenticate(&mut self, scheme: &str, credentials: &[u8]) -> Reply {
        let has_scheme = || {
            (self.conn.caller.read().identities.iter()).any(|identity| identity.scheme == scheme)
        };
        match scheme {
            "digest" => {
                let identity = acl::digest_identity(credentials);
                let superuser = self.frontend.config.settings.super_digest.as_ref();
                let is_superuser = superuser.is_some_and(|id| {
                    verify_slices_are_equal(id.reveal().as_bytes(), identity.id.as_bytes()).is_ok()
                });
                self.add_identity(identity, is_superuser)?;
                self.needs_login &= !is_superuser;
                self.conn.shared.lock().is_anonymous &= !is_superuser;
            }
            // These identities are added when the client connects.
            "ip" | "x509" if has_scheme() => {}
            _ => return Err(Error::AuthFailed),
        }
        Ok(Bytes::new())
    }

    /// Whether `users_file` no longer has a password with which the client has logged in.
    pub(crate) fn is_revoked(&self) -> bool {
        let sasl = self.frontend.config.sasl.as_ref();
        self.passwords.iter().any(|(user, password)| {
            password.is_none() || sasl.and_then(|sasl| sasl.password_of(user)) != *password
        })
    }

    /// Performs one step of a SASL login.
    fn log_in(&mut self, token: &[u8]) -> Reply {
        let sasl = self
            .frontend
            .config
            .sasl
            .as_ref()
            .ok_or(Error::AuthFailed)?;
        let has_password = matches!(self.exchange, Some(Exchange::Digest { .. }));
        let (challenge, user) = sasl.step(&mut self.exchange, token, self.conn.address)?;
        if let Some(user) = user {
            let is_superuser = sasl.config.super_users.contains(&user);
            self.add_identity(Identity::new(acl::SASL, &*user), is_superuser)?;
            if has_password {
                let password = sasl.password_of(&user);
                self.passwords.insert(user, password);
            }
            self.needs_login = false;
            self.conn.shared.lock().is_anonymous = false;
        }
        Ok(challenge.to_bytes())
    }

    fn add_identity(&self, identity: Identity, is_superuser: bool) -> Result<(), Error> {
        let identities = &mut self.conn.caller.write().identities;
        if identities.contains(&identity) {
            return Ok(());
        } else if identities.len() >= IDENTITIES_MAX || identity.id.len() > IDENTITY_BYTES_MAX {
            return Err(Error::AuthFailed);
        }
        if is_superuser {
            identities.push(Identity::new(acl::SUPERUSER, ""));
        }
        identities.push(identity);
        Ok(())
    }
}
