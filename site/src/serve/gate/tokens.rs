//! Rejects auth tokens that a former home issued, if they would make etcd block.
//!
//! A simple token (`PREFIX.INDEX`) contains the raft index at which it was issued, and etcd waits to reach that index before it
//! validates the token. After a move to a cluster with a shorter raft log, clients would hang instead of logging in again. So the
//! hub's gate tries an unknown token on an empty transaction before it sends the call.
//!
//! The hub rejects the token only if two things are true: the request with the token times out, and etcd promptly rejects a
//! deliberately invalid token, which shows that etcd is responsive.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_home::{Call, CallClass, CallError, Durability, EtcdError, Home, Method};
use meridian_revlog::Epoch;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::users::{logins::TOKEN_KEYS, state::UserState};

/// A hundred times etcd's usual response time. A false rejection only costs the client a login.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

const INVALID_TOKEN: &str = "meridian-probe";

pub(super) struct TokenChecker {
    etcd: Arc<dyn Home>,
    users: Arc<UserState>,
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
    pub(super) fn new(etcd: Arc<dyn Home>, users: Arc<UserState>) -> Self {
        Self {
            etcd,
            users,
            applied: Mutex::default(),
        }
    }

    /// Whether etcd could block on the call's token. At the first home, that happens only if a client forges a
    /// token with a high index.
    pub(super) fn may_block(&self, epoch: Epoch, call: &Call) -> bool {
        // etcd ignores an old token on a login request.
        call.method != Method::AuthAuthenticate
            && index_of(&call.metadata).is_some_and(|index| !self.is_applied(epoch, index))
            // A token that the hub knows was either issued by this home, or is replaced before the call is sent.
            && self.users.logins.find(&call.metadata).is_none()
    }

    /// Checks a token that [may block](TokenChecker::may_block). On error, the call must not be sent.
    pub(super) async fn check(
        &self,
        epoch: Epoch,
        call: &Call,
        class: CallClass,
    ) -> Result<(), CallError> {
        if epoch <= Epoch::FIRST {
            self.check_with_read(epoch, call, class).await
        } else {
            self.probe_token(epoch, &call.metadata).await
        }
    }

    /// Tries the token on an empty transaction, at the first home. If the call itself blocked, it would occupy a turn at etcd, and
    /// a write would also delay a switchover.
    async fn check_with_read(
        &self,
        epoch: Epoch,
        call: &Call,
        class: CallClass,
    ) -> Result<(), CallError> {
        let home = &*self.etcd;
        let read = Call {
            method: Method::KvTxn,
            message: Bytes::new(),
            durability: Durability::Home,
            ..call.clone()
        };
        let invalid = EtcdError::INVALID_AUTH_TOKEN.message();
        match tokio::join!(validates_tokens(home), home.unary(read)) {
            // If etcd ignores tokens, a response does not prove that it has reached the token's index.
            (true, Ok(_)) => {
                self.record_applied(epoch, index_of(&call.metadata).unwrap_or_default())
            }
            (_, Err(error))
                if !error.is_final()
                    || (class == CallClass::Writes && error.message == invalid) =>
            {
                return Err(error);
            }
            _ => {}
        }
        Ok(())
    }

    fn is_applied(&self, epoch: Epoch, index: u64) -> bool {
        let applied = *self.applied.lock();
        epoch == applied.0 && index <= applied.1
    }

    /// Probes etcd with the token. Fails with etcd's "invalid auth token" if the probe blocks.
    async fn probe_token(&self, epoch: Epoch, metadata: &MetadataMap) -> Result<(), CallError> {
        let home = &*self.etcd;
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

/// Whether etcd promptly rejects an invalid token. With authentication disabled, etcd 3.4 rejects it and etcd 3.6 ignores it.
async fn validates_tokens(home: &dyn Home) -> bool {
    probe(home, Some(AsciiMetadataValue::from_static(INVALID_TOKEN))).await == ProbeResult::Rejected
}

/// Sends an empty transaction with `token`, and reports how etcd reacts within [`PROBE_TIMEOUT`].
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
