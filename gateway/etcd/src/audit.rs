//! Records etcd calls in the audit log.

use bytes::Bytes;
use meridian_engine::auth::{Access, Identity};
use meridian_etcd_api::{
    EtcdError, Method, Service,
    fields::{Fields, header_revision},
};
use meridian_home::{
    self as home, CallClass,
    audit::created_revision,
    operations::{self, OperationKind},
};
use meridian_keyspace::KeyRange;
use meridian_runtime::audit::{self, Author, Entry, Event};
use tonic::Code;

use crate::{call::Call, failure::Failure};

/// A call in progress. If its client leaves, it is recorded with an unknown outcome.
pub(crate) struct AuditedCall<'a>(Option<(&'a Call<'a>, Bytes)>);

impl<'a> AuditedCall<'a> {
    #[inline]
    pub(crate) fn start(call: &'a Call<'a>, message: &Bytes) -> Self {
        Self(audit::is_enabled().then(|| (call, message.clone())))
    }

    /// `result` has the encoded response.
    #[inline]
    pub(crate) fn finish(&mut self, result: Result<&[u8], &Failure>) {
        if let Some((call, message)) = self.0.take() {
            record(call, message, Some(result));
        }
    }
}

impl Drop for AuditedCall<'_> {
    fn drop(&mut self) {
        if let Some((call, message)) = self.0.take() {
            record(call, message, None);
        }
    }
}

pub(crate) fn record_denied_watch(author: &Author, key: &[u8], range_end: &[u8]) {
    let keys = [describe(&KeyRange::from_wire(key, range_end))];
    Entry::new(
        Event::Denied,
        author,
        (Method::Watch.name(), "PermissionDenied"),
        keys,
    )
    .record();
}

fn record(call: &Call<'_>, message: Bytes, result: Option<Result<&[u8], &Failure>>) {
    let method = call.method;
    let request = home::Call::new(call.method, message);
    let is_denial = |failure: &Failure| {
        matches!(failure.code, Code::PermissionDenied | Code::Unauthenticated)
            || failure.is(EtcdError::USER_EMPTY)
            || failure.is(EtcdError::AUTH_FAILED)
    };
    let event = match (method, method.service()) {
        _ if result.is_some_and(|result| result.is_err_and(is_denial)) => Event::Denied,
        (Method::MaintenanceSnapshot, _) => Event::Operator,
        (Method::LeaseKeepAlive, _) => return,
        // Without an action, this lists the alarms.
        (Method::MaintenanceAlarm, _) if Fields(&request.message).varint(1).is_none() => return,
        _ if !method.is_write() || CallClass::of(&request) == CallClass::Reads => return,
        (_, Service::Auth) => Event::Users,
        (_, Service::Cluster | Service::Maintenance) => Event::Operator,
        _ => Event::Write,
    };
    let outcome = match result {
        None => "Unknown".to_owned(),
        Some(Ok(_)) => "Ok".to_owned(),
        Some(Err(failure)) => format!("{:?}", failure.code),
    };
    let targets = targets(&request, event == Event::Denied);
    let author = call.author();
    let lacks_login = author.user.is_empty()
        && !matches!(
            call.engine().auth().access_now(&Identity::Unknown),
            Some(Access::Open)
        );
    let mut entry = Entry::new(event, &author, (method.name(), &outcome), targets);
    match result {
        // The client may have left, or set a short deadline, before etcd could deny the call.
        Some(Err(_)) | None if lacks_login => entry.shorten(true),
        // Anyone can cause these, with any method.
        Some(Err(Failure {
            code:
                Code::InvalidArgument
                | Code::ResourceExhausted
                | Code::FailedPrecondition
                | Code::NotFound
                | Code::OutOfRange
                | Code::Unimplemented,
            ..
        })) => entry.shorten(true),
        Some(Err(_)) | None if event == Event::Write => entry.shorten(false),
        _ => {}
    }
    let revision = result
        .and_then(Result::ok)
        .and_then(|response| match method {
            Method::KvPut | Method::KvDeleteRange | Method::KvTxn => {
                created_revision(method, response)
            }
            Method::ElectionProclaim => header_revision(response),
            _ => None,
        });
    entry.revision = revision.map(|revision| revision.get());
    entry.record();
}

/// Returns the keys, users, roles or leases that a request names. The numbers are the fields of etcd's `rpc.proto`.
fn targets(request: &home::Call, with_reads: bool) -> Vec<Vec<u8>> {
    fn field(message: &[u8], number: u32) -> &[u8] {
        Fields(message).repeated(number).last().unwrap_or_default()
    }
    let message = &*request.message;
    let [first, second] = [1, 2].map(|number| field(message, number));
    let range = |of| describe(&KeyRange::from_wire(field(of, 2), field(of, 3)));
    match request.method {
        Method::AuthUserGrantRole | Method::AuthUserRevokeRole => vec![first.into(), second.into()],
        Method::AuthRoleGrantPermission => vec![first.into(), range(second)],
        Method::AuthRoleRevokePermission => vec![first.into(), range(message)],
        // In the other requests, the second field is a password.
        method if method.service() == Service::Auth || method == Method::LockUnlock => {
            Vec::from_iter((!first.is_empty()).then(|| first.into()))
        }
        Method::LeaseRevoke => {
            Vec::from_iter(Fields(message).varint(1).map(|id| format!("{id:x}").into()))
        }
        _ => (operations::list(request).unwrap_or_default().iter())
            .filter(|operation| with_reads || !matches!(operation.kind, OperationKind::Read { .. }))
            .map(|operation| describe(&operation.range))
            .collect(),
    }
}

fn describe(range: &KeyRange) -> Vec<u8> {
    match range.to_wire() {
        (key, []) => key.to_vec(),
        (key, end) => [key, b" .. ", end].concat(),
    }
}
