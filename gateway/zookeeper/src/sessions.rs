//! The sessions and connections of this gateway.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf;

use crate::connection_handle::{ConnectionHandle, Phase};

const ENDED_MAX: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct Sessions {
    /// Open connections by their id.
    pub(crate) connections: HashMap<i64, Arc<ConnectionHandle>>,
    /// The last connection of each session that has not ended or moved.
    pub(crate) live: HashMap<i64, Arc<ConnectionHandle>>,
    /// Sessions that ended recently and never had a record in etcd.
    ended: HashSet<i64>,
    ended_order: VecDeque<i64>,
}

impl Sessions {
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

    /// Ends a session that has no record in etcd.
    pub(crate) fn end(&mut self, session: i64, phase: Phase) {
        self.detach(session, phase);
        if self.ended.insert(session) {
            self.ended_order.push_back(session);
        }
        if self.ended.len() > ENDED_MAX
            && let Some(oldest) = self.ended_order.pop_front()
        {
            self.ended.remove(&oldest);
        }
    }

    pub(crate) fn has_ended(&self, session: i64) -> bool {
        self.ended.contains(&session)
    }
}

pub(crate) fn random_password() -> [u8; 16] {
    let mut password = [0; 16];
    aws_lc_rs::rand::fill(&mut password).expect("the system provides random numbers");
    password
}

pub(crate) fn random_id() -> i64 {
    positive(random_password().as_slice().get_i64())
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
