//! The sessions and connections of this gateway.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf;

use crate::{
    connection_handle::{ConnectionHandle, Phase},
    node::Session,
};

/// Every session leaves a tombstone for about eleven minutes. A client may open 50,000 sessions at once, and then 200
/// per second, which bounds its tombstones to about 200,000.
const OPENING_INTERVAL: Duration = Duration::from_millis(5);
const OPENING_BURST: u32 = 50_000;

#[derive(Default)]
pub(crate) struct Sessions {
    /// Open connections by their id.
    pub(crate) connections: HashMap<i64, Arc<ConnectionHandle>>,
    /// The last connection of each session that has not ended or moved.
    pub(crate) live: HashMap<i64, Arc<ConnectionHandle>>,
    /// Sessions that have ended here, until their tombstones are stored.
    pub(crate) ended: HashMap<i64, Session>,
    /// For each client's address hash, the time at which it has its full burst of new sessions again.
    pub(crate) openings: HashMap<u32, Instant>,
}

impl Sessions {
    /// Counts a new session of a client. Returns false if it has opened too many.
    pub(crate) fn admit(&mut self, client: u32, now: Instant) -> bool {
        let full_at = self.openings.entry(client).or_insert(now);
        let is_admitted = *full_at < now + OPENING_INTERVAL * OPENING_BURST;
        if is_admitted {
            *full_at = now.max(*full_at) + OPENING_INTERVAL;
        }
        is_admitted
    }
    /// Makes `conn` the connection of its session.
    pub(crate) fn attach(&mut self, conn: &Arc<ConnectionHandle>) {
        self.detach(conn.session, Phase::Aborted);
        self.live.insert(conn.session, Arc::clone(conn));
    }

    /// Removes a session and closes its connection. Returns whether this gateway had it.
    pub(crate) fn detach(&mut self, session: i64, phase: Phase) -> bool {
        self.live
            .remove(&session)
            .map(|conn| conn.close(phase))
            .is_some()
    }
}

/// Returns the password of a new session: the current time in seconds, and 96 random bits.
pub(crate) fn new_password() -> [u8; 16] {
    let mut password = random_bytes();
    password[..4].copy_from_slice(&(meridian_runtime::unix_secs() as u32).to_be_bytes());
    password
}

/// Returns when the session with this password was opened, in Unix milliseconds.
pub(crate) fn opened_ms(mut password: &[u8]) -> i64 {
    i64::from(password.try_get_u32().unwrap_or(0)) * 1000
}

pub(crate) fn random_bytes() -> [u8; 16] {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}

pub(crate) fn random_id() -> i64 {
    positive(random_bytes().as_slice().get_i64())
}

/// Derives a session's id and a 128-bit hash from its password. Any gateway can therefore check a
/// password against the id, without a shared secret. Ephemeral nodes make their owner's id public,
/// so the session's record also stores the longer hash, which is checked too.
pub(crate) fn hash_password(password: &[u8]) -> (i64, (i64, i64)) {
    let hash = digest(&SHA256, password);
    let mut hash = hash.as_ref();
    (positive(hash.get_i64()), (hash.get_i64(), hash.get_i64()))
}

fn positive(id: i64) -> i64 {
    (id & i64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_opens_a_bounded_number_of_sessions_while_tombstones_last() {
        let mut sessions = Sessions::default();
        let start = Instant::now();
        let times = (0..720_000).map(|ms| start + Duration::from_millis(ms));
        assert_eq!(times.filter(|now| sessions.admit(1, *now)).count(), 194_000);
        assert!(sessions.admit(2, start));
    }
}
