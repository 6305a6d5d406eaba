//! Keeps this node's certificate from counting as the login of the clients whose calls it forwards.
//!
//! With `--client-cert-auth`, etcd takes a certificate without a common name for a user without roles. Such a user may
//! grant and revoke leases and list the members, and a client without a login may not.

use std::time::Duration;

use meridian_etcd_api::Method;
use meridian_home::{Call, CallError, EtcdError};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

/// etcd's own JSON proxy sends this, so that etcd ignores the proxy's certificate (`AuthInfoFromTLS`).
const PROXY_HEADER: &str = "grpcgateway-accept";

/// etcd logs a warning for each certificate that it ignores. So the header is left out for this long after a sign that
/// authentication is off.
const OPEN_FOR: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Anonymity {
    open_until: Mutex<Option<Instant>>,
}

impl Anonymity {
    /// Notes whether etcd has just served a read without a login.
    pub(crate) fn observe(&self, is_open: bool) {
        *self.open_until.lock() = is_open.then(|| Instant::now() + OPEN_FOR);
    }

    /// Makes etcd ignore the certificate for a call. A token in `metadata` still counts.
    pub(crate) fn apply(&self, method: Method, metadata: &mut MetadataMap) {
        let is_needed = match method {
            _ if needs_role(method) => false,
            Method::AuthEnable => {
                self.observe(false);
                true
            }
            // The stream may still be open when authentication is enabled.
            Method::LeaseKeepAlive => true,
            _ => *self.open_until.lock() < Some(Instant::now()),
        };
        if is_needed {
            metadata.insert(PROXY_HEADER, MetadataValue::from_static("*/*"));
        }
    }
}

/// Whether the method needs a role for every key, so that the certificate gains it nothing.
fn needs_role(method: Method) -> bool {
    matches!(
        method,
        Method::KvRange
            | Method::KvRangeStream
            | Method::KvPut
            | Method::KvDeleteRange
            | Method::KvTxn
            | Method::Watch
    )
}

/// Whether etcd takes the certificate for the login of this call.
pub(crate) fn is_made_as_certificate(call: &Call) -> bool {
    needs_role(call.method)
        && !call.metadata.contains_key("token")
        && !call.metadata.contains_key("authorization")
}

/// Returns the error that a call without a token would have got without the certificate. etcd's clients log in after it.
pub(crate) fn without_certificate(error: CallError) -> CallError {
    if error.is(EtcdError::PERMISSION_DENIED) {
        CallError {
            outcome: error.outcome,
            ..EtcdError::USER_EMPTY.into()
        }
    } else {
        error
    }
}
