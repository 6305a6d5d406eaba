//! Passes each call to the handler of its method, and records its metrics.

use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_etcd_api::{EtcdError, Method, Service};
use meridian_home::{CallClass, Durability, durability, scoped};
use meridian_runtime::limits::Resource;
use tonic::Code;

use crate::{
    audit::AuditedCall,
    auth,
    body::{Requests, first_request, single_request},
    call::{Call, StreamResult, UnaryResult},
    cluster, compaction,
    failure::Failure,
    forward, limits,
    metrics::CallTelemetry,
    protected, range, reserved, split, watch,
    wire::PREFIX_BYTES,
};

pub(crate) async fn unary(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let mut telemetry = CallTelemetry::start(call.method, call.headers);
    let mut audited = AuditedCall::start(call, &message);
    let result = telemetry
        .span
        .scope(pin!(dispatch_unary(call, message)))
        .await;
    audited.finish(result.as_ref().map(|reply| &reply.body[PREFIX_BYTES..]));
    let result = result.and_then(|reply| {
        limits::reserve_response(call.method, reply.body.len())?;
        Ok(reply)
    });
    let source = result.as_ref().map(|reply| &reply.served_by);
    call.frontend().metrics.record_call(telemetry, source);
    result
}

async fn dispatch_unary(call: &Call<'_>, message: Bytes) -> UnaryResult {
    // Charge first, because the scope check decodes the message.
    if call.method == Method::KvTxn {
        limits::charge_txn(&message)?;
    }
    check_options(call)?;
    check_size(call, &message)?;
    check_scope(call, &message)?;
    // Handlers are boxed to keep the future of the fast path small.
    let handler = match call.method {
        Method::KvRange => match range::get_now(call, &message) {
            Some(reply) => return Ok(reply),
            None => range::unary(call, message).boxed(),
        },
        Method::KvTxn => split::txn(call, message).boxed(),
        Method::KvDeleteRange => split::delete_range(call, message).boxed(),
        Method::KvCompact => compaction::compact(call, message).boxed(),
        Method::LeaseLeases => reserved::list_leases(call, message).boxed(),
        Method::LeaseRevoke => reserved::revoke_lease(call, message).boxed(),
        Method::LeaseTimeToLive => reserved::time_to_live(call, message).boxed(),
        Method::ClusterMemberList => cluster::member_list(call, message).boxed(),
        Method::MaintenanceStatus => cluster::status(call, message).boxed(),
        Method::MaintenanceMoveLeader => cluster::move_leader(call, message).boxed(),
        Method::AuthAuthenticate => auth::authenticate(call, message).boxed(),
        method if method.service() == Service::Auth && method.is_write() => {
            auth::change(call, message).boxed()
        }
        _ => Box::pin(async {
            let message = reserved::check_target(call, message).await?;
            forward::unary(call, message).await
        }),
    };
    handler.await
}

pub(crate) async fn stream(call: &Call<'_>, requests: Requests) -> StreamResult {
    let telemetry = CallTelemetry::start(call.method, call.headers);
    let opening = dispatch_stream(call, requests).boxed();
    let result = call.frontend().unless_draining(opening).await;
    AuditedCall::start(call, &Bytes::new()).finish(result.as_ref().map(|_| &[][..]));
    let source = result.as_ref().map(|reply| &reply.served_by);
    call.frontend().metrics.record_call(telemetry, source);
    result
}

async fn dispatch_stream(call: &Call<'_>, requests: Requests) -> StreamResult {
    check_options(call)?;
    let requests = limits::read_ahead(call, Resource::RequestBytes, requests);
    match call.method {
        Method::Watch => watch::open(call, requests).await,
        Method::LeaseKeepAlive => forward::keep_alive(call, requests).await,
        Method::KvRangeStream => {
            let message = first_request(requests).await?;
            check_scope(call, &message)?;
            range::streaming(call, message).await
        }
        Method::ElectionObserve => {
            let message = reserved::check_target(call, first_request(requests).await?).await?;
            forward::stream(call, single_request(message)).await
        }
        Method::MaintenanceSnapshot => {
            protected::check(call).await?;
            forward::stream(call, requests).await
        }
        _ => forward::stream(call, requests).await,
    }
}

fn check_options(call: &Call<'_>) -> Result<(), Failure> {
    call.connection
        .account
        .identify(|| call.engine().auth().user_name(call.credential()?));
    call.check_deadline()?;
    if call.options.require_leader && !call.engine().has_leader() {
        return Err(EtcdError::NO_LEADER.into());
    }
    if call.options.durability == Durability::Standby
        && call.method.is_write()
        && !durability::is_mirrored(call.method)
    {
        let text = "meridian: metadata meridian-durability=standby applies only to writes of keys, leases and users. Omit it for this call";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok(())
}

/// Applies `max_request_bytes` as etcd does: reads are subject only to the larger gRPC limit.
fn check_size(call: &Call<'_>, message: &Bytes) -> Result<(), EtcdError> {
    if message.len() > call.frontend().api.max_request_bytes
        && CallClass::of(&forward::home_call(call, message.clone())) != CallClass::Reads
    {
        return Err(EtcdError::REQUEST_TOO_LARGE);
    }
    Ok(())
}

/// Denies a request for keys that this node's certificate does not allow. The hub enforces the
/// same rule; without this check the replica would report such keys as missing.
fn check_scope(call: &Call<'_>, message: &Bytes) -> Result<(), EtcdError> {
    let scope = call.engine().scope();
    if scope.is_restricted() && scoped::confine(scope, call.method, message.clone()).is_none() {
        return Err(EtcdError::PERMISSION_DENIED);
    }
    Ok(())
}
