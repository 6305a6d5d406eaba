//! Opens a new session, or moves an existing one to a new connection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_runtime::{accept::Connection, tls::Stream};
use tokio::time::{sleep, timeout};

use crate::{
    acl,
    command::{self, Command},
    connection_handle::{ConnectionHandle, Output, Phase},
    frontend::Frontend,
    jute::Encode,
    metrics::REJECTED,
    node::{Caller, Session},
    proto::{ConnectRequest, ConnectResponse, Error, Identity},
    sessions::{hash_password, new_password, opened_ms, random_id},
    state::{EXPIRY_DELAY, State},
    store::{PURGED_TIME, TOMBSTONES, Writes, id_key},
    tree::Transaction,
    writer::POLL_INTERVAL,
};

/// Maximum wait for the gateway to become ready. The connection then closes, and the client tries another.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// By how much the clocks of two gateways may differ, in milliseconds.
const CLOCK_SKEW_MS: i64 = 60_000;

/// What a connection may do while the gateway is cut off from the home.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The client does not accept a read-only server.
    RequiresReadWrite,
    /// The client accepts one.
    AllowsReadOnly,
    /// The client accepts one and connected during an outage.
    ReadOnly,
}

/// A registered connection. Dropping it removes the connection and its watches, but not the session.
pub(crate) struct Registration<'a> {
    state: &'a State,
    pub(crate) conn: Arc<ConnectionHandle>,
    pub(crate) mode: Mode,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let conn = &self.conn;
        conn.update(|shared| {
            (shared.phase, shared.output) = (Phase::Aborted, Output::new(&conn.account))
        });
        self.state.sessions.lock().connections.remove(&conn.id);
        self.state.watches.lock().remove_connection(conn.id);
        conn.caller.write().identities = Vec::new();
    }
}

/// Opens or resumes a session. The caller reports `SessionExpired` to the client, and closes the connection
/// after any other error.
pub(crate) async fn open<'a>(
    frontend: &'a Frontend,
    client: &Connection,
    request: ConnectRequest,
    mut mode: Mode,
) -> Result<(Registration<'a>, ConnectResponse), Error> {
    let Frontend {
        config,
        state,
        writer,
        ..
    } = frontend;
    let is_new = request.session == 0;
    let password = if is_new {
        Bytes::from_owner(new_password())
    } else {
        request.password
    };
    let (id, password_hash) = hash_password(&password);
    if !is_new && id != request.session {
        return Err(Error::SessionExpired);
    }
    let ready = async {
        while !writer.is_ready() || (mode == Mode::RequiresReadWrite && writer.is_cut_off()) {
            sleep(POLL_INTERVAL).await;
        }
        if is_new && request.last_zxid > state.journal.read().position.zxid {
            frontend.sync().await;
        }
    };
    timeout(READY_TIMEOUT, ready).await.map_err(|_| {
        reject(if writer.is_ready() {
            "stale"
        } else {
            "not_ready"
        })
    })?;
    if !is_new && has_ended(state, id, &password) {
        return Err(Error::SessionExpired);
    }
    // A client can invent the password of a session without a record, so that one counts as new too.
    let is_recorded = !is_new && Session::load(&state.journal.read().store, id).is_some();
    let address = client.account.origin().address;
    if !is_recorded && !state.sessions.lock().admit(address, Instant::now()) {
        return Err(reject("too_many_sessions"));
    }
    if mode == Mode::AllowsReadOnly && writer.is_cut_off() {
        mode = Mode::ReadOnly;
    }

    let requested = Duration::from_millis(request.timeout_ms.max(0) as u64);
    let timeout_ms = requested
        .max(config.settings.min_session_timeout)
        .min(config.settings.max_session_timeout)
        .as_millis() as i32;
    let session = Session {
        gateway: state.gateway,
        connection: random_id(),
        timeout_ms,
        password_hash,
        ephemerals: 0,
    };
    let caller = Caller {
        id,
        session,
        identities: identities(client),
    };
    let conn = ConnectionHandle::new(caller.clone(), client.peer, Arc::clone(&client.account))
        .ok_or(Error::Throttled)?;
    conn.shared.lock().is_anonymous = is_new && config.requires_login();
    state
        .sessions
        .lock()
        .connections
        .insert(conn.id, Arc::clone(&conn));
    let registration = Registration { state, conn, mode };
    if is_new || mode == Mode::ReadOnly {
        attach_locally(&registration, &caller, is_new, request.last_zxid)?;
    } else {
        let resumed = resume(frontend, &registration.conn, caller, request.last_zxid);
        timeout(registration.conn.timeout, resumed)
            .await
            .map_err(|_| reject("write_failed"))??;
        wait_for_grace_period(state, &registration.conn).await;
    }
    Ok((
        registration,
        ConnectResponse {
            protocol_version: 0,
            timeout_ms,
            session: id,
            password,
        },
    ))
}

/// Returns whether a session has ended, also if its tombstone was purged: a live session gets a record before it
/// is as old as any purged tombstone.
fn has_ended(state: &State, id: i64, password: &[u8]) -> bool {
    let store = &state.journal.read().store;
    let is_old = |purged_ms: i64| opened_ms(password) - CLOCK_SKEW_MS <= purged_ms;
    let sessions = state.sessions.lock();
    let live = sessions.live.get(&id);
    let closed = live.filter(|conn| conn.shared.lock().has_ended);
    let ended = sessions.ended.get(&id).map(|session| session.connection);
    let ended_here = closed.map(|conn| conn.id).or(ended);
    drop(sessions);
    store.get(&id_key(TOMBSTONES, id)).is_some()
        || match Session::load(store, id) {
            Some(session) => ended_here == Some(session.connection),
            None => ended_here.is_some() || store.load(PURGED_TIME).is_some_and(is_old),
        }
}

/// Counts a rejected handshake, because the protocol cannot report the reason to the client.
fn reject(reason: &'static str) -> Error {
    metrics::counter!(REJECTED, "reason" => reason).increment(1);
    Error::ConnectionLoss
}

/// After a failover, delays the handshake of a session with ephemeral nodes, and keeps the session
/// alive. The former home may have expired it and given its lock to another client.
async fn wait_for_grace_period(state: &State, conn: &ConnectionHandle) {
    let must_wait = || {
        let journal = state.journal.read();
        Session::load(&journal.store, conn.session).is_some_and(|session| session.ephemerals > 0)
            && journal.failover_in_grace_period().is_some()
    };
    while conn.is_open() && must_wait() {
        conn.shared.lock().last_contact = Instant::now() + EXPIRY_DELAY;
        sleep(POLL_INTERVAL).await;
    }
}

fn identities(client: &Connection) -> Vec<Identity> {
    let mut identities = vec![Identity::new(
        "ip",
        client.peer.ip().to_canonical().to_string(),
    )];
    if let Stream::Right(tls) = &client.stream
        && let Some([certificate, ..]) = tls.get_ref().1.peer_certificates()
    {
        identities.extend(acl::certificate_identity(certificate));
    }
    identities
}

/// Accepts a session without writing to the home.
fn attach_locally(
    registration: &Registration<'_>,
    caller: &Caller,
    is_new: bool,
    last_zxid: i64,
) -> Result<(), Error> {
    let journal = registration.state.journal.read();
    let store = &journal.store;
    let zxid = journal.position.zxid;
    // Only the home can confirm that ephemeral nodes still exist.
    if last_zxid > zxid
        || Session::load(store, caller.id).is_some_and(|session| session.ephemerals > 0)
    {
        return Err(reject("stale"));
    }
    if !is_new {
        command::resume(
            &mut Transaction::new(store, zxid.saturating_add(1), 0, 0),
            caller,
            last_zxid,
        )?;
    }
    registration
        .state
        .sessions
        .lock()
        .attach(&registration.conn);
    Ok(())
}

/// Moves a session to this connection with a journal command. This fences off the writes of its
/// previous connection, and ensures that the replica has everything that the client has seen.
async fn resume(
    frontend: &Frontend,
    conn: &Arc<ConnectionHandle>,
    caller: Caller,
    last_zxid: i64,
) -> Result<(), Error> {
    let command = Command::Resume { caller, last_zxid };
    frontend.submit(conn, command.to_bytes().into(), Writes::default());
    while conn.is_open() {
        if let Some(reply) = conn.shared.lock().resume_result.take() {
            return reply.map(drop);
        }
        conn.changed.notified().await;
    }
    Err(reject("write_failed"))
}
