//! One unary call over all endpoints, until it has an outcome.
//!
//! Owns the rule of sending again: a call that provably did not leave goes to another endpoint
//! until its time is up; a call that leaves nothing behind also after `UNAVAILABLE` or a lost
//! connection, a bounded number of times; nothing else ever.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_etcd_api::{Latency, Method};
use meridian_runtime::Backoff;
use tokio::time::timeout_at;
use tonic::{Code, metadata::MetadataMap};

use super::{
    attempt::{self, Attempt, Failure},
    bounds::{EJECTION_TIMEOUT, LONG_CALL_TIMEOUT, READ_ATTEMPTS_MAX, RETRY_BACKOFF, SLOW_CALL_TIMEOUT},
    endpoint::Endpoint,
    fault, headers, metrics,
    pool::{Target, Pool, Route},
};
use crate::{Call, CallError, Outcome, Reply};

/// When a call's waits end.
#[derive(Clone, Copy)]
struct Deadlines {
    /// The client's own deadline.
    client: Option<Instant>,
    /// A connection must be there by then.
    connect_by: Instant,
    /// The answer must be there by then; none for calls that wait for another client.
    respond_by: Option<Instant>,
}

impl Deadlines {
    fn of(call: &Call, call_timeout: Duration) -> Self {
        let now = Instant::now();
        let default = match call.method.latency() {
            Latency::Normal => Some(now + call_timeout),
            Latency::Long => Some(now + LONG_CALL_TIMEOUT.max(call_timeout)),
            Latency::Blocking => None,
        };
        let connect_by = now + call_timeout;
        Self {
            client: call.deadline,
            connect_by: call
                .deadline
                .map_or(connect_by, |client| client.min(connect_by)),
            respond_by: call.deadline.or(default),
        }
    }

    /// What the client is told when no endpoint could be reached in time.
    fn unreachable(&self) -> CallError {
        match self.client {
            Some(client) if client <= Instant::now() => fault::deadline_passed(Outcome::NotSent),
            Some(_) | None => fault::no_connection(),
        }
    }

    /// What the client is told when no answer came in time.
    fn timed_out(&self) -> CallError {
        match self.client {
            Some(_) => fault::deadline_passed(Outcome::Unknown),
            None => fault::timed_out(),
        }
    }
}

/// Carries `call` to an outcome.
pub(super) async fn unary(
    pool: &Pool,
    call: Call,
    call_timeout: Duration,
) -> Result<Reply, CallError> {
    let method = call.method;
    let result = match method {
        Method::MaintenanceDefragment => Box::pin(defragment(pool, call, call_timeout)).await,
        _ => send_with_retries(pool, call, call_timeout).await,
    };
    metrics::call_ended(method, &result);
    result
}

/// Defragments every member, one at a time, because a gateway's clients cannot address a single one.
/// A member stops serving meanwhile, so this ends as soon as any member is unreachable.
async fn defragment(pool: &Pool, call: Call, call_timeout: Duration) -> Result<Reply, CallError> {
    let connected = |endpoint: &Arc<Endpoint>| {
        endpoint.connection().ok_or_else(|| {
            let text = format!(
                "meridian: cannot defragment the home cluster: {} is unreachable. Restore it, or run the command against etcd directly",
                endpoint.url()
            );
            CallError::new(Code::FailedPrecondition, text, Outcome::Rejected)
        })
    };
    let metadata = headers::forwarded(&call.metadata);
    let mut last = None;
    for endpoint in pool.endpoints() {
        for other in pool.endpoints() {
            connected(other)?;
        }
        let target = Target {
            endpoint: Arc::clone(endpoint),
            connection: connected(endpoint)?,
        };
        let deadlines = Deadlines::of(&call, call_timeout);
        let attempt = prepare(call.method, &metadata, &call.message, &deadlines)?;
        last = Some(
            send(&target, attempt, &deadlines)
                .await
                .map_err(|(error, _)| error)?,
        );
    }
    last.ok_or_else(fault::no_connection)
}

async fn send_with_retries(pool: &Pool, call: Call, call_timeout: Duration) -> Result<Reply, CallError> {
    let deadlines = Deadlines::of(&call, call_timeout);
    let Call {
        method,
        metadata,
        message,
        deadline: _,
    } = call;
    let metadata = headers::forwarded(&metadata);
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut failed_at: Option<Arc<Endpoint>> = None;
    let mut sent = 0;
    loop {
        let target = pool
            .choose(route(method), failed_at.as_ref(), deadlines.connect_by)
            .await;
        let Some(target) = target else {
            return Err(deadlines.unreachable());
        };
        let attempt = prepare(method, &metadata, &message, &deadlines)?;
        let (error, _) = match send(&target, attempt, &deadlines).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        sent += u32::from(error.outcome != Outcome::NotSent);
        if !may_retry(method, &error, sent) || !deadlines.has_time_left() {
            return Err(error);
        }
        metrics::resent(method);
        failed_at = Some(target.endpoint);
        backoff.pause().await;
    }
}

impl Deadlines {
    fn has_time_left(&self) -> bool {
        let now = Instant::now();
        now < self.connect_by && self.respond_by.is_none_or(|deadline| now < deadline)
    }
}

fn route(method: Method) -> Route {
    match method {
        // Only the leader can hand its office over.
        Method::MaintenanceMoveLeader => Route::Leader,
        _ => Route::RoundRobin,
    }
}

fn prepare(
    method: Method,
    metadata: &MetadataMap,
    message: &bytes::Bytes,
    deadlines: &Deadlines,
) -> Result<Attempt, CallError> {
    let timeout = deadlines
        .client
        .map(|at| at.saturating_duration_since(Instant::now()));
    if timeout.is_some_and(|timeout| timeout.is_zero()) {
        return Err(fault::deadline_passed(Outcome::NotSent));
    }
    Ok(Attempt {
        method,
        metadata: metadata.clone(),
        message: message.clone(),
        timeout,
    })
}

async fn send(target: &Target, attempt: Attempt, deadlines: &Deadlines) -> Result<Reply, Failure> {
    let started = Instant::now();
    let is_ordinary = attempt.method.latency() == Latency::Normal;
    let response = attempt::unary(&target.connection.client, attempt);
    let outcome = match deadlines.respond_by {
        None => response.await,
        Some(deadline) => match timeout_at(deadline.into(), response).await {
            Ok(outcome) => outcome,
            Err(_) => {
                if is_ordinary && started.elapsed() >= SLOW_CALL_TIMEOUT {
                    target
                        .endpoint
                        .eject(EJECTION_TIMEOUT, "a call was not answered in time");
                }
                return Err((deadlines.timed_out(), None));
            }
        },
    };
    if let Err((error, transport_error)) = &outcome {
        eject_if_unhealthy(&target.endpoint, error, transport_error.as_ref());
    }
    outcome
}

/// Sets an endpoint aside if a failure says that another would do better.
pub(super) fn eject_if_unhealthy(endpoint: &Endpoint, error: &CallError, transport_error: Option<&fault::TransportError>) {
    match transport_error {
        Some(transport_error) => endpoint.eject(RETRY_BACKOFF.1, transport_error.to_string()),
        None if fault::is_member_unhealthy(error) => endpoint.eject(EJECTION_TIMEOUT, &*error.message),
        None => {}
    }
}

fn may_retry(method: Method, error: &CallError, sent: u32) -> bool {
    match error.outcome {
        Outcome::NotSent => true,
        Outcome::Rejected | Outcome::Unknown => {
            method.is_repeatable() && error.code == Code::Unavailable && sent < READ_ATTEMPTS_MAX
        }
    }
}
