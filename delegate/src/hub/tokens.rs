//! Rejects auth tokens that a former home issued, if they would make etcd block.
//!
//! A simple token (`PREFIX.INDEX`) contains the raft index at which it was issued, and etcd waits to reach
//! that index before it validates the token. After a move to a cluster with a shorter raft log, clients would
//! hang instead of logging in again. The hub rejects a token only if two things are true: a request with the
//! token times out, and etcd promptly rejects a deliberately invalid token, which shows that it is responsive.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_home::{Call, CallError, EtcdError, Home, Method};
use meridian_revlog::Epoch;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::admission::Admission;

/// The metadata keys for gRPC and JSON clients.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// A hundred times etcd's usual response time. A false rejection only costs the client a login.
const PROBE_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 300 });

const INVALID_TOKEN: &str = "meridian-probe";

pub(super) struct TokenChecker {
    admission: Arc<Admission>,
    /// A raft index that the home has reached, and the epoch for which that holds. In a later epoch, the home
    /// may be a rebuilt cluster with a lower index.
    applied: Mutex<(Epoch, u64)>,
}

#[derive(PartialEq, Eq)]
enum ProbeResult {
    Accepted,
    Rejected,
    TimedOut,
}

impl TokenChecker {
    pub(super) fn new(admission: Arc<Admission>) -> Self {
        Self {
            admission,
            applied: Mutex::default(),
        }
    }

    pub(super) fn may_be_from_former_home(&self, metadata: &MetadataMap) -> bool {
        // Epoch 1 belongs to the first home.
        index_of(metadata)
            .is_some_and(|index| self.admission.epoch() > Epoch::new(1) && !self.is_applied(index))
    }

    /// Whether etcd could block on the token although the home has never moved. That happens if a client forges
    /// a token with a high index.
    pub(super) fn may_block_at_first_home(&self, metadata: &MetadataMap) -> bool {
        index_of(metadata)
            .is_some_and(|index| self.admission.epoch() == Epoch::new(1) && !self.is_applied(index))
    }

    /// Tries the write's token on a read first, because a blocked write would delay a switchover.
    /// On error, the write must not be sent.
    pub(super) async fn check_before_write(
        &self,
        home: &dyn Home,
        write: &Call,
    ) -> Result<(), CallError> {
        let read = Call {
            method: Method::KvTxn,
            message: Bytes::new(),
            ..write.clone()
        };
        let invalid = EtcdError::INVALID_AUTH_TOKEN.message();
        match tokio::join!(validates_tokens(home), home.unary(read.ungated())) {
            // If etcd ignores tokens, a response does not prove that it has reached the token's index.
            (true, Ok(_)) => {
                self.record_applied(Epoch::new(1), index_of(&write.metadata).unwrap_or_default())
            }
            (_, Err(error)) if !error.is_final() || error.message == invalid => return Err(error),
            _ => {}
        }
        Ok(())
    }

    fn is_applied(&self, index: u64) -> bool {
        let (epoch, applied) = *self.applied.lock();
        epoch == self.admission.epoch() && index <= applied
    }

    /// Probes `home` with the token. Fails with etcd's "invalid auth token" if the probe blocks.
    pub(super) async fn check(
        &self,
        home: &dyn Home,
        metadata: &MetadataMap,
    ) -> Result<(), CallError> {
        let epoch = self.admission.epoch();
        // If etcd ignores tokens, a response would not prove that it has reached the token's index.
        if !validates_tokens(home).await {
            return Ok(());
        }
        match probe(home, token_of(metadata)).await {
            ProbeResult::Accepted => {
                self.record_applied(epoch, index_of(metadata).unwrap_or_default());
                return Ok(());
            }
            // Do not record the index: etcd rejects a malformed token without waiting for it.
            ProbeResult::Rejected => return Ok(()),
            ProbeResult::TimedOut => {}
        }
        // etcd may just be slow or down.
        if !validates_tokens(home).await {
            return Ok(());
        }
        Err(CallError::rejected(EtcdError::INVALID_AUTH_TOKEN.into()))
    }

    fn record_applied(&self, epoch: Epoch, index: u64) {
        let mut applied = self.applied.lock();
        *applied = (epoch, index).max(*applied);
    }
}

/// Whether etcd promptly rejects an invalid token. With authentication disabled, etcd 3.4 does and 3.6 does not.
async fn validates_tokens(home: &dyn Home) -> bool {
    probe(home, Some(AsciiMetadataValue::from_static(INVALID_TOKEN))).await == ProbeResult::Rejected
}

/// Sends an empty transaction.
async fn probe(home: &dyn Home, token: Option<AsciiMetadataValue>) -> ProbeResult {
    let mut call = Call::new(Method::KvTxn, Bytes::new());
    if let Some(token) = token {
        call.metadata.insert(TOKEN_KEYS[0], token);
    }
    call.deadline = Some(Instant::now() + PROBE_TIMEOUT);
    match timeout(PROBE_TIMEOUT, home.unary(call.ungated())).await {
        Ok(Ok(_)) => ProbeResult::Accepted,
        Ok(Err(error)) if !error.is_transient() => ProbeResult::Rejected,
        Ok(Err(_)) | Err(_) => ProbeResult::TimedOut,
    }
}

fn token_of(metadata: &MetadataMap) -> Option<AsciiMetadataValue> {
    TOKEN_KEYS
        .iter()
        .find_map(|name| metadata.get(*name))
        .cloned()
}

/// Returns the raft index of a simple token, or `None` for other kinds.
fn index_of(metadata: &MetadataMap) -> Option<u64> {
    let token = token_of(metadata)?;
    let token = String::from_utf8_lossy(token.as_bytes());
    let (_, index) = token.split_once('.')?;
    // etcd 3.4 also accepts a negative number, and treats it as a very high index.
    let signed = || index.parse().map(i64::cast_unsigned);
    index.parse().or_else(|_| signed()).ok()
}
