//! What Meridian itself asks of the home: the read index, and whether authentication is enabled.
//!
//! These calls carry no client's credentials, and `hasleader`, so that a member without leader
//! refuses them at once instead of keeping them waiting.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_etcd_api::{Method, etcdserverpb as pb};
use prost::Message;
use tokio::time::timeout_at;
use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use super::{
    attempt::{self, Attempt},
    bounds::{EJECTION_TIMEOUT, READ_INDEX_ATTEMPT_TIMEOUT, READ_INDEX_TIMEOUT},
    endpoint::Endpoint,
    exchange::{self, eject_if_unhealthy},
    fault, metrics,
    pool::{Target, Pool, Route},
    wire,
};
use crate::{Call, CallError, ResponseHeader, Outcome};

/// The lowest key, and with it as the range's end too, all keys.
pub(super) const LOWEST_KEY: &[u8] = &[0];

/// The metadata of a call that wants a member with a leader.
pub(super) fn with_leader() -> MetadataMap {
    let mut metadata = MetadataMap::with_capacity(1);
    metadata.insert("hasleader", MetadataValue::from_static("true"));
    metadata
}

/// The home's linearizable revision, from whichever endpoint tells it first in turn.
pub(super) async fn read_index(pool: &Pool) -> Result<ResponseHeader, CallError> {
    let started = Instant::now();
    let result = try_read_index(pool, started + READ_INDEX_TIMEOUT).await;
    metrics::read_index_ended(&result, started.elapsed());
    result
}

async fn try_read_index(pool: &Pool, deadline: Instant) -> Result<ResponseHeader, CallError> {
    let message = Bytes::from(lowest_key_count().encode_to_vec());
    let mut failed: Option<(Arc<Endpoint>, CallError)> = None;
    loop {
        let avoid = failed.as_ref().map(|(endpoint, _)| endpoint);
        let Some(target) = pool.choose(Route::RoundRobin, avoid, deadline).await else {
            return Err(failed.map_or_else(fault::no_connection, |(_, error)| error));
        };
        match read_index_at(&target, message.clone(), deadline).await {
            Ok(header) => return Ok(header),
            Err(error) if error.is_auth_required() || Instant::now() >= deadline => return Err(error),
            Err(error) => failed = Some((target.endpoint, error)),
        }
        // An endpoint that refuses at once must not be asked in a tight loop.
        tokio::time::sleep(READ_INDEX_RETRY_DELAY.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
    }
}

/// Between two endpoints: three members and back again fit some thirty times into the deadline.
const READ_INDEX_RETRY_DELAY: Duration = Duration::from_millis(30);

/// The cheapest linearizable question: how many keys are named by one zero byte.
pub(super) fn lowest_key_count() -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::from_static(LOWEST_KEY),
        limit: 1,
        count_only: true,
        ..Default::default()
    }
}

async fn read_index_at(target: &Target, message: Bytes, deadline: Instant) -> Result<ResponseHeader, CallError> {
    let deadline = deadline.min(Instant::now() + READ_INDEX_ATTEMPT_TIMEOUT);
    let attempt = Attempt {
        method: Method::KvRange,
        metadata: with_leader(),
        message,
        timeout: None,
    };
    let response = attempt::unary(&target.connection.client, attempt);
    let Ok(outcome) = timeout_at(deadline.into(), response).await else {
        target
            .endpoint
            .eject(EJECTION_TIMEOUT, "a read index was not answered in time");
        return Err(fault::timed_out());
    };
    match outcome {
        Ok(reply) => wire::range_page(&reply.message)
            .map(|page| page.header)
            .map_err(malformed),
        Err((error, transport_error)) => {
            eject_if_unhealthy(&target.endpoint, &error, transport_error.as_ref());
            Err(error)
        }
    }
}

/// Whether authentication is enabled. etcd tells since 3.5; before, a read without credentials
/// does. Either answer may itself be the refusal that says so.
pub(super) async fn auth_enabled(pool: &Pool, call_timeout: Duration) -> Result<bool, CallError> {
    let message = Bytes::from(pb::AuthStatusRequest {}.encode_to_vec());
    let status = Call {
        metadata: with_leader(),
        ..Call::new(Method::AuthStatus, message)
    };
    match exchange::unary(pool, status, call_timeout).await {
        Ok(reply) => pb::AuthStatusResponse::decode(reply.message)
            .map(|status| status.enabled)
            .map_err(|e| malformed(e.to_string())),
        Err(error) if error.is_auth_required() => Ok(true),
        Err(error) if error.code == Code::Unimplemented => deduce_auth(pool).await,
        Err(error) => Err(error),
    }
}

async fn deduce_auth(pool: &Pool) -> Result<bool, CallError> {
    match read_index(pool).await {
        Ok(_) => Ok(false),
        Err(error) if error.is_auth_required() => Ok(true),
        Err(error) => Err(error),
    }
}

/// An answer that cannot be read.
pub(super) fn malformed(what: impl ToString) -> CallError {
    CallError::new(Code::Internal, what.to_string(), Outcome::Rejected)
}
