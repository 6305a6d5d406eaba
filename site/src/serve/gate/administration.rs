//! Restricts what clients may do with the Cluster and Maintenance services of a managed etcd, which Meridian itself runs.
//!
//! A client that changed the members or the alarms would interfere with Meridian's own administration. Meridian uses separate
//! connections for that work, so no call at the gate is exempt, not even a call of `root`. Clients cannot avoid the check: every
//! protocol and every gateway reaches etcd through the hub's gate, and etcd's own ports accept only the certificates of nodes.

use bytes::Bytes;
use meridian_advice::Advice;
use meridian_etcd_api::{
    Service,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use meridian_home::{Call, CallError, Method, Outcome};
use prost::Message;
use tonic::Code;

/// Rejects a unary call that would change the cluster, or makes it harmless.
pub(super) fn restrict(call: &mut Call) -> Result<(), CallError> {
    match call.method {
        // Remove the target, so that etcd only checks the client's permission. The gateway then changes the leader that it reports
        // to clients.
        Method::MaintenanceMoveLeader => call.message = Bytes::new(),
        Method::MaintenanceAlarm if is_harmless_alarm(&call.message) => {}
        method => check_method(method)?,
    }
    Ok(())
}

/// Rejects a method that can change the cluster, whatever its request.
pub(super) fn check_method(method: Method) -> Result<(), CallError> {
    if !matches!(method.service(), Service::Cluster | Service::Maintenance) {
        return Ok(());
    }
    let advice = match method {
        Method::ClusterMemberList
        | Method::MaintenanceStatus
        | Method::MaintenanceHash
        | Method::MaintenanceHashKv
        | Method::MaintenanceSnapshot => return Ok(()),
        Method::MaintenanceDefragment => "It defragments each member when that frees space",
        Method::MaintenanceAlarm => "Clients can only list alarms and disarm NOSPACE",
        Method::MaintenanceDowngrade => "Its version is that of the installed etcd binary",
        _ => &format!(
            "Use `{}`, `leave` or `remove` to change its members",
            Advice::Join
        ),
    };
    let text = format!(
        "meridian: {} is not allowed, because Meridian manages this etcd cluster. {advice}",
        method.name()
    );
    Err(CallError::new(
        Code::PermissionDenied,
        text,
        Outcome::Rejected,
    ))
}

/// Whether the request only lists alarms or disarms NOSPACE.
///
/// Disarming NOSPACE is safe, because the alarm is raised again if etcd is still full. A disarmed CORRUPT alarm would not be raised
/// again before the member has served wrong data.
fn is_harmless_alarm(message: &[u8]) -> bool {
    AlarmRequest::decode(message).is_ok_and(|request| match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => true,
        Ok(AlarmAction::Deactivate) => request.alarm() == AlarmType::Nospace,
        Ok(AlarmAction::Activate) | Err(_) => false,
    })
}
