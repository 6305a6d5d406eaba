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

use super::Standing;

/// Where clients put their token: those of gRPC, and those of JSON.
const NAMES: [&str; 2] = ["token", "authorization"];

/// How long the home may take to look at a token: a hundred times what it does. One that is refused though it is good
/// costs its client a login. Tests have less time.
const LOOKED_AT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 300 });

/// A token that no cluster gives.
const NONE: &str = "meridian-asks";

/// What is known of the tokens of one hub's home.
pub(super) struct Tokens {
    standing: Arc<Standing>,
    reached: Mutex<Reached>,
}

/// The home of this epoch has come to this raft index. That of a later one may have been built anew, and begin low.
#[derive(Clone, Copy, Default)]
struct Reached {
    epoch: Epoch,
    index: u64,
}

/// What becomes of a question that needs no token, and goes with one.
#[derive(PartialEq, Eq)]
enum Answer {
    Given,
    Refused,
    /// None in time.
    Missing,
}

impl Tokens {
    pub(super) fn new(standing: Arc<Standing>) -> Self {
        Self {
            standing,
            reached: Mutex::default(),
        }
    }

    /// Whether the home may have to wait for the token in a call's metadata.
    pub(super) fn are_doubtful(&self, metadata: &MetadataMap) -> bool {
        self.standing.has_moved()
            && index_of(metadata).is_some_and(|index| !self.has_reached(index))
    }

    /// Whether the first home of several sites may have to wait for the token: a client can make one up.
    pub(super) fn may_block_first_move(&self, metadata: &MetadataMap) -> bool {
        index_of(metadata)
            .is_some_and(|index| self.standing.epoch() == Epoch::new(1) && !self.has_reached(index))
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
            Ok(_) => self.reaches(Epoch::new(1), index_of(&write.metadata).unwrap_or_default()),
            Err(error) if !error.is_final() || error.message == invalid => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    fn has_reached(&self, index: u64) -> bool {
        let reached = *self.reached.lock();
        reached.epoch == self.standing.epoch() && index <= reached.index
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
        let epoch = self.standing.epoch();
        // One that looks at no token answers whatever its index is.
        if !looks_at_tokens(home).await {
            return Ok(());
        }
        if ask(home, token_of(metadata)).await != Answer::Missing {
            self.reaches(epoch, index_of(metadata).unwrap_or_default());
            return Ok(());
        }
        // A home that answers nobody is slow, or away.
        if !looks_at_tokens(home).await {
            return Ok(());
        }
        Err(CallError::refused(EtcdError::INVALID_AUTH_TOKEN.into()))
    }

    fn reaches(&self, epoch: Epoch, index: u64) {
        let mut reached = self.reached.lock();
        if reached.epoch < epoch {
            *reached = Reached { epoch, index };
        } else if reached.epoch == epoch {
            reached.index = reached.index.max(index);
        }
    }
}

/// Whether the home answers, and looks at tokens: with authentication disabled etcd 3.4 does, 3.6 does not.
async fn looks_at_tokens(home: &dyn Home) -> bool {
    ask(home, Some(AsciiMetadataValue::from_static(NONE))).await == Answer::Refused
}

/// What the home says to a transaction of nothing.
async fn ask(home: &dyn Home, token: Option<AsciiMetadataValue>) -> Answer {
    let mut call = Call::new(Method::KvTxn, Bytes::new());
    if let Some(token) = token {
        call.metadata.insert(NAMES[0], token);
    }
    call.deadline = Some(Instant::now() + LOOKED_AT);
    match timeout(LOOKED_AT, home.unary(call)).await {
        Ok(Ok(_)) => Answer::Given,
        Ok(Err(error)) if !error.will_pass() => Answer::Refused,
        Ok(Err(_)) | Err(_) => Answer::Missing,
    }
}

fn token_of(metadata: &MetadataMap) -> Option<AsciiMetadataValue> {
    NAMES.iter().find_map(|name| metadata.get(*name)).cloned()
}

/// The raft index that a simple token names; other kinds name none.
fn index_of(metadata: &MetadataMap) -> Option<u64> {
    let token = token_of(metadata)?;
    let token = String::from_utf8_lossy(token.as_bytes());
    token.split_once('.')?.1.parse().ok()
}
