//! Tokens of a former home, which the home that leads now would wait for.
//!
//! etcd's simple tokens name the raft index at which they were given (`PREFIX.INDEX`), and a member looks at one only
//! once it has come to that index. A cluster whose log is shorter than the former home's has its clients wait,
//! for seconds or for ever, where it should send them to log in. Invariant: a token is refused here only if the home
//! refuses one that is none, and does not answer who has this one.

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

use super::Admission;

/// Where clients put their token: those of gRPC, and those of JSON.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// How long the home may take to look at a token: a hundred times what it does. One that is refused though it is good
/// costs its client a login. Tests have less time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 300 });

/// A token that no cluster gives.
const INVALID_TOKEN: &str = "meridian-asks";

/// What is known of the tokens of one hub's home.
pub(super) struct TokenChecker {
    admission: Arc<Admission>,
    applied: Mutex<AppliedIndex>,
}

/// The home of this epoch has come to this raft index. That of a later one may have been built anew, and begin low.
#[derive(Clone, Copy, Default)]
struct AppliedIndex {
    epoch: Epoch,
    index: u64,
}

/// What becomes of a question that needs no token, and goes with one.
#[derive(PartialEq, Eq)]
enum ProbeResult {
    Accepted,
    Rejected,
    /// None in time.
    TimedOut,
}

impl TokenChecker {
    pub(super) fn new(admission: Arc<Admission>) -> Self {
        Self {
            admission,
            applied: Mutex::default(),
        }
    }

    /// Whether the home may have to wait for the token in a call's metadata.
    pub(super) fn may_be_from_former_home(&self, metadata: &MetadataMap) -> bool {
        self.admission.has_moved()
            && index_of(metadata).is_some_and(|index| !self.is_applied(index))
    }

    /// Whether the first home of several sites may have to wait for the token: a client can make one up.
    pub(super) fn may_block_first_move(&self, metadata: &MetadataMap) -> bool {
        index_of(metadata)
            .is_some_and(|index| self.admission.epoch() == Epoch::new(1) && !self.is_applied(index))
    }

    /// Lets `home` wait for the token of a write in a read, which a switchover does not wait for.
    ///
    /// # Errors
    /// The token is invalid, or the home did not respond. The write must not be sent.
    pub(super) async fn wait_for(&self, home: &dyn Home, write: &Call) -> Result<(), CallError> {
        let read = Call {
            method: Method::KvTxn,
            message: Bytes::new(),
            ..write.clone()
        };
        let invalid = EtcdError::INVALID_AUTH_TOKEN.message();
        match home.unary(read).await {
            Ok(_) => self.record_applied(Epoch::new(1), index_of(&write.metadata).unwrap_or_default()),
            Err(error) if !error.is_final() || error.message == invalid => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    fn is_applied(&self, index: u64) -> bool {
        let applied = *self.applied.lock();
        applied.epoch == self.admission.epoch() && index <= applied.index
    }

    /// Has `home` look at that token, with questions that change nothing.
    ///
    /// # Errors
    /// What etcd says to a token that it does not know.
    pub(super) async fn check(
        &self,
        home: &dyn Home,
        metadata: &MetadataMap,
    ) -> Result<(), CallError> {
        let epoch = self.admission.epoch();
        // One that looks at no token answers whatever its index is.
        if !validates_tokens(home).await {
            return Ok(());
        }
        if probe(home, token_of(metadata)).await != ProbeResult::TimedOut {
            self.record_applied(epoch, index_of(metadata).unwrap_or_default());
            return Ok(());
        }
        // A home that answers nobody is slow, or away.
        if !validates_tokens(home).await {
            return Ok(());
        }
        Err(CallError::rejected(EtcdError::INVALID_AUTH_TOKEN.into()))
    }

    fn record_applied(&self, epoch: Epoch, index: u64) {
        let mut applied = self.applied.lock();
        if applied.epoch < epoch {
            *applied = AppliedIndex { epoch, index };
        } else if applied.epoch == epoch {
            applied.index = applied.index.max(index);
        }
    }
}

/// Whether the home answers, and looks at tokens: with authentication disabled etcd 3.4 does, 3.6 does not.
async fn validates_tokens(home: &dyn Home) -> bool {
    probe(home, Some(AsciiMetadataValue::from_static(INVALID_TOKEN))).await == ProbeResult::Rejected
}

/// What the home says to a transaction of nothing.
async fn probe(home: &dyn Home, token: Option<AsciiMetadataValue>) -> ProbeResult {
    let mut call = Call::new(Method::KvTxn, Bytes::new());
    if let Some(token) = token {
        call.metadata.insert(TOKEN_KEYS[0], token);
    }
    call.deadline = Some(Instant::now() + PROBE_TIMEOUT);
    match timeout(PROBE_TIMEOUT, home.unary(call)).await {
        Ok(Ok(_)) => ProbeResult::Accepted,
        Ok(Err(error)) if !error.is_transient() => ProbeResult::Rejected,
        Ok(Err(_)) | Err(_) => ProbeResult::TimedOut,
    }
}

fn token_of(metadata: &MetadataMap) -> Option<AsciiMetadataValue> {
    TOKEN_KEYS.iter().find_map(|name| metadata.get(*name)).cloned()
}

/// The raft index that a simple token names; other kinds name none.
fn index_of(metadata: &MetadataMap) -> Option<u64> {
    let token = token_of(metadata)?;
    let token = String::from_utf8_lossy(token.as_bytes());
    token.split_once('.')?.1.parse().ok()
}
