//! `KV.Txn`: answers read-only transactions locally and forwards the others to the home.
//!
//! A transaction that would crash etcd is rejected.

mod answer;
mod deadly;
mod request;

use bytes::Bytes;
use meridian_engine::{Admission, View};
use meridian_etcd_api::{EtcdError, etcdserverpb::TxnRequest};
use meridian_keyspace::txn::{self, Txn, TxnError, InvalidTxn};
use meridian_runtime::limits::{self, ResponseKind};

use crate::{
    call::{ForwardedReply, Call},
    compaction,
    failure::{Failure, Unread},
    forward,
    frame::MESSAGE_BYTES_MAX,
    read, wire,
};

/// etcd's default `--max-txn-ops`. The home decides about larger transactions.
const OPS_MAX: usize = 128;

/// Operations and comparisons evaluated under the replica's lock. Nesting multiplies etcd's own limit.
const LOCAL_ITEMS_MAX: usize = 1024;

/// Answers a `Txn`.
///
/// # Errors
/// As etcd's.
pub(crate) async fn answer(
    call: &Call<'_>,
    request: &TxnRequest,
    message: Bytes,
) -> Result<ForwardedReply, Failure> {
    let Some(range) = request::historical_read(request) else {
        return execute(call, request, message).await;
    };
    let read = || execute(call, request, message.clone());
    Box::pin(compaction::checked(
        call,
        &range.key,
        request::is_serializable(request),
        read,
    ))
    .await
}

async fn execute(
    call: &Call<'_>,
    request: &TxnRequest,
    message: Bytes,
) -> Result<ForwardedReply, Failure> {
    let txn = request::txn_of(request);
    if !txn.is_read_only() {
        return write(call, &txn, message).await;
    }
    match txn::check(&txn, OPS_MAX) {
        // The home may have a higher `--max-txn-ops`.
        Err(InvalidTxn::TooManyOps) => return write(call, &txn, message).await,
        checked => checked.map_err(refused)?,
    }
    if !request::is_light(request)
        || message.len() > MESSAGE_BYTES_MAX
        || crate::limits::txn_items(&message) > LOCAL_ITEMS_MAX
    {
        return forward::unary(call, message).await;
    }
    let options = call.read_options(request::is_serializable(request));
    match read::admit(call, options, request).await? {
        Admission::Forward => forward::unary(call, message).await,
        Admission::Local(view) => match evaluate(&view, &txn, request) {
            Ok((frame, revision)) => {
                call.connection.raise_floor(revision);
                Ok(ForwardedReply {
                    frame,
                    served_by: read::local(&view),
                })
            }
            Err(Unread::AskHome) => forward::unary(call, message).await,
            Err(Unread::Failed(failure)) => Err(failure),
        },
    }
}

/// A transaction that may write goes home, unless it would kill it: etcd 3.4 dies of a sort target
/// that it does not know, and every etcd of what [`deadly`] finds, which is refused as etcd refuses
/// the same with a bounded delete.
async fn write(call: &Call<'_>, txn: &Txn, message: Bytes) -> Result<ForwardedReply, Failure> {
    let deadly = deadly::crashes_etcd(txn);
    if deadly || request::has_unknown_sort(txn) {
        txn::check(txn, OPS_MAX).map_err(refused)?;
    }
    if deadly {
        return Err(refused(InvalidTxn::DuplicateKey));
    }
    forward::unary(call, message).await
}

/// One lock for the whole of it: at most [`OPS_MAX`] light reads at one revision.
fn evaluate(
    view: &View,
    txn: &Txn,
    request: &TxnRequest,
) -> Result<(Bytes, meridian_keyspace::Revision), Unread> {
    let (evaluated, revision) = view
        .keyspace
        .read(|keyspace| (keyspace.evaluate(txn), keyspace.revision()));
    let evaluated = evaluated.map_err(unread)?;
    if revision < view.header.revision {
        // The home has moved since the view was given.
        return Err(Unread::AskHome);
    }
    let bytes = answer::record_bytes(&evaluated);
    if bytes > read::ANSWER_BYTES_MAX {
        return Err(Unread::Failed(read::too_large(bytes)));
    }
    // The records are copied twice: into the message, and into its encoding.
    limits::reserve_response(2 * bytes, ResponseKind::Other)
        .map_err(|exceeded| Unread::Failed(exceeded.into()))?;
    let mut header = view.header;
    header.revision = revision;
    Ok((
        wire::framed(&answer::response(&header, &evaluated, request)),
        revision,
    ))
}

fn unread(error: TxnError) -> Unread {
    match error {
        TxnError::Invalid(refusal) => Unread::Failed(refused(refusal)),
        TxnError::Read(error) => error.into(),
        TxnError::LeaseNotFound => Unread::Failed(EtcdError::LEASE_NOT_FOUND.into()),
    }
}

fn refused(refusal: InvalidTxn) -> Failure {
    let error = match refusal {
        InvalidTxn::EmptyKey => EtcdError::EMPTY_KEY,
        InvalidTxn::TooManyOps => EtcdError::TOO_MANY_OPS,
        InvalidTxn::DuplicateKey => EtcdError::DUPLICATE_KEY,
        InvalidTxn::ValueProvided => EtcdError::VALUE_PROVIDED,
        InvalidTxn::LeaseProvided => EtcdError::LEASE_PROVIDED,
        InvalidTxn::KeyNotFound => EtcdError::KEY_NOT_FOUND,
        InvalidTxn::InvalidSort => EtcdError::INVALID_SORT_OPTION,
    };
    error.into()
}

#[cfg(test)]
mod tests;
