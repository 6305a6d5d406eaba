//! The commands in the journal, and the rules for sessions.
//!
//! Every gateway executes every command, so the result may depend only on the command and the
//! store. A change of behaviour here or in `tree` needs a new format (decision 0029).

use bytes::Bytes;

use crate::{
    jute::{records, tagged},
    node::{Caller, LargeValue, Session, ValueKey, validate_path},
    proto::{ClientRequest, Error, Reply},
    sessions::random_id,
    store::{
        DATA, EPHEMERALS, PURGED_TIME, PURGED_ZXID, SESSIONS, TOMBSTONES, Writes, ZXID_GAPS, id_key,
    },
    tree::Transaction,
};

/// Data gets a key of its own if it has this size plus eight times that of its path. The key then adds
/// less than a quarter to the size of a request.
const LARGE_VALUE_BYTES: usize = 1024;

tagged! {
    pub(crate) enum Command {
        /// A client's write, or the end of its session.
        Request { caller: Caller, xid: i32, request: ClientRequest } = 1,
        /// Moves a session to a new connection. Writes of earlier connections fail from here on.
        Resume { caller: Caller, last_zxid: i64 } = 2,
        /// Ends a session, unless it has moved to another connection.
        Expire { id: i64, connection: i64 } = 3,
        /// Deletes the tombstone of a session.
        Purge { id: i64 } = 5,
        /// Deletes a container or TTL node if it is still expired.
        DeleteExpired { path: String } = 6,
        /// A `Request` whose large values were written next to the entry, so that no checkpoint copies them.
        LargeRequest { caller: Caller, xid: i32, request: ClientRequest, values: Vec<LargeValue> } = 7,
        /// Stores the record of a session that has none and has not ended.
        Register { id: i64, session: Session } = 8,
    }
}

records! {
    /// Marks a session as ended. A missing [`Session`] record does not prove that, because a live
    /// session does not get one at once.
    pub(crate) struct Tombstone {
        time_ms: i64,
        /// The zxid at which the session expired, if it had ephemeral nodes. Otherwise zero.
        zxid: i64,
    }
}

impl Command {
    /// Returns the command for a client's write, and adds its large values to `writes`.
    pub(crate) fn request(
        caller: Caller,
        xid: i32,
        mut request: ClientRequest,
        writes: &mut Writes,
    ) -> Self {
        let operations = match &mut request {
            ClientRequest::Multi { operations } => &mut operations.0[..],
            single => std::slice::from_mut(single),
        };
        let mut values = Vec::new();
        for (index, (path, data)) in
            (0..).zip(operations.iter_mut().filter_map(ClientRequest::data_mut))
        {
            if let Some(data) = data
                && let Some(prefix) = large_value_prefix(path, data)
            {
                let key = id_key(&prefix, random_id());
                let length = data.len() as i32;
                writes.set(key.clone(), Some(std::mem::take(data)));
                values.push(LargeValue {
                    index,
                    length,
                    key: ValueKey(Some(key)),
                });
            }
        }
        if values.is_empty() {
            Self::Request {
                caller,
                xid,
                request,
            }
        } else {
            Self::LargeRequest {
                caller,
                xid,
                request,
                values,
            }
        }
    }

    pub(crate) fn values(&self) -> &[LargeValue] {
        match self {
            Self::LargeRequest { values, .. } => values,
            _ => &[],
        }
    }

    pub(crate) fn is_client_write(&self) -> bool {
        matches!(self, Self::Request { request, .. } | Self::LargeRequest { request, .. } if request.is_write())
    }
    pub(crate) fn execute(&self, txn: &mut Transaction<'_>) -> Reply {
        let owned =
            |id, connection| session(txn, id).filter(|session| session.connection == connection);
        match self {
            Self::Request {
                caller, request, ..
            }
            | Self::LargeRequest {
                caller, request, ..
            } => return execute_request(txn, caller, request),
            Self::Register { id, session: new } => {
                if session(txn, *id).is_none() && tombstone(txn, *id).is_none() {
                    txn.writes.put(id_key(SESSIONS, *id), new);
                }
            }
            Self::Resume { caller, last_zxid } => resume(txn, caller, *last_zxid)?,
            Self::Expire { id, connection } => {
                owned(*id, *connection).ok_or(Error::SessionMoved)?;
                close(txn, *id);
            }
            Self::Purge { id } => {
                if let Some(tombstone) = tombstone(txn, *id) {
                    txn.writes
                        .put(PURGED_ZXID.to_owned(), purged_zxid(txn).max(tombstone.zxid));
                    txn.writes.delete(id_key(TOMBSTONES, *id));
                    let purged = txn.load(PURGED_TIME).unwrap_or(0);
                    // The next purge corrects a time that a wrong clock has put into the future.
                    let purged = tombstone.time_ms.max(purged).min(txn.time_ms);
                    txn.writes.put(PURGED_TIME.to_owned(), purged);
                }
            }
            Self::DeleteExpired { path } => {
                let node = txn.node(path)?;
                if node.is_expired(txn.time_ms) {
                    txn.remove(path, &node);
                }
            }
        }
        Ok(Bytes::new())
    }
}

/// Returns the start of the key for `data`, if that gets a key of its own.
pub(crate) fn large_value_prefix(path: &str, data: &[u8]) -> Option<String> {
    // The path of a sequential node can end in a slash.
    let is_large = data.len() >= LARGE_VALUE_BYTES + 8 * path.len()
        && validate_path(&format!("{path}0")).is_ok();
    is_large.then(|| format!("{DATA}{path}//"))
}

pub(crate) fn execute_request(
    txn: &mut Transaction<'_>,
    caller: &Caller,
    request: &ClientRequest,
) -> Reply {
    if tombstone(txn, caller.id).is_some() {
        Err(Error::SessionExpired)
    } else if session(txn, caller.id)
        .is_some_and(|session| session.connection != caller.session.connection)
    {
        Err(Error::SessionMoved)
    } else if *request == ClientRequest::CloseSession {
        close(txn, caller.id);
        txn.writes.put(
            id_key(TOMBSTONES, caller.id),
            Tombstone {
                time_ms: txn.time_ms,
                zxid: 0,
            },
        );
        Ok(Bytes::new())
    } else {
        txn.execute(request, caller)
    }
}

pub(crate) fn resume(
    txn: &mut Transaction<'_>,
    caller: &Caller,
    last_zxid: i64,
) -> Result<(), Error> {
    let existing = session(txn, caller.id);
    let valid = match &existing {
        Some(session) => {
            session.password_hash == caller.session.password_hash && session.connection != 0
        }
        // The session either never had a record, or it expired and its tombstone was purged. The client
        // of an expired session has seen only zxids from before the expiry. So if this client has seen
        // the zxid of the newest purged tombstone, none of the purged tombstones was its own.
        None => last_zxid >= purged_zxid(txn),
    };
    if !valid || tombstone(txn, caller.id).is_some() {
        return Err(Error::SessionExpired);
    }
    if last_zxid >= txn.zxid {
        return Err(Error::ConnectionLoss);
    }
    // If `last_zxid` is in a gap, the client has seen writes that a failover lost. End its session,
    // because it may rely on a lock that no longer exists.
    let gaps = txn.store.load_all::<i64>(ZXID_GAPS);
    if gaps
        .iter()
        .any(|(before, after)| *before < last_zxid && last_zxid < *after)
    {
        close(txn, caller.id);
        return Err(Error::SessionExpired);
    }
    let ephemerals = existing.map_or(0, |session| session.ephemerals);
    txn.writes.put(
        id_key(SESSIONS, caller.id),
        Session {
            ephemerals,
            ..caller.session.clone()
        },
    );
    Ok(())
}

/// Ends a session. If it has too many ephemeral nodes for one command, the session's record
/// remains with `connection` set to zero, and the reaper deletes the remaining nodes later.
fn close(txn: &mut Transaction<'_>, id: i64) {
    let index = id_key(EPHEMERALS, id);
    let paths = txn.store.names(&index);
    let zxid = if paths.is_empty() { 0 } else { txn.zxid };
    if zxid != 0 || tombstone(txn, id).is_none() {
        txn.writes.put(
            id_key(TOMBSTONES, id),
            Tombstone {
                time_ms: txn.time_ms,
                zxid,
            },
        );
    }
    for path in paths {
        if txn.is_full() {
            return txn.writes.put(id_key(SESSIONS, id), Session::default());
        }
        match txn.node(&path) {
            Ok(node) if node.stat.ephemeral_owner == id => txn.remove(&path, &node),
            _ => txn.writes.delete(format!("{index}{path}")),
        }
    }
    txn.writes.delete(id_key(SESSIONS, id));
}

fn session(txn: &Transaction<'_>, id: i64) -> Option<Session> {
    txn.load(&id_key(SESSIONS, id))
}

fn tombstone(txn: &Transaction<'_>, id: i64) -> Option<Tombstone> {
    txn.load(&id_key(TOMBSTONES, id))
}

/// Returns the highest zxid of any purged tombstone.
fn purged_zxid(txn: &Transaction<'_>) -> i64 {
    txn.load(PURGED_ZXID).unwrap_or(0)
}
