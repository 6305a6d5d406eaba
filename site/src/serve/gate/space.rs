//! The space quota of a managed etcd (decision 0024).
//!
//! A full etcd stores neither a hub's election nor a move, and a full standby never gets to the delete that frees it.
//! So a managed etcd runs with a higher limit, and the gate enforces the quota. Clients see etcd's error and alarm.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, StatusResponse, alarm_request::AlarmAction,
};
use meridian_home::{Call, CallError, Method, call::decode};
use prost::Message;

/// The NOSPACE alarm that clients see.
pub(crate) struct SpaceAlarm {
    /// In bytes. `None` if etcd enforces its own quota.
    quota: Option<u64>,
    /// The size in bytes of the largest database file, as last measured.
    size: AtomicU64,
    is_raised: AtomicBool,
}

impl SpaceAlarm {
    pub(super) fn new(quota: Option<u64>) -> Self {
        Self {
            quota,
            size: AtomicU64::new(0),
            is_raised: AtomicBool::new(false),
        }
    }

    /// Whether clients can only read and delete.
    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(Relaxed)
    }

    /// Notes the size in bytes of the largest member's file.
    ///
    /// Every alarm causes a defragmentation, so it lasts until a tenth of the quota is free.
    pub(crate) fn observe(&self, size: u64) {
        let Some(quota) = self.quota else {
            return;
        };
        self.size.store(size, Relaxed);
        if size >= quota && !self.is_raised.swap(true, Relaxed) {
            tracing::warn!(size, quota, "NOSPACE alarm raised");
        } else if size <= quota / 10 * 9 {
            self.clear();
        }
    }

    fn clear(&self) {
        if self.is_raised.swap(false, Relaxed) {
            tracing::info!("NOSPACE alarm cleared");
        }
    }

    /// Adds the quota and the alarm to etcd's response, and completes a request to disarm that etcd has permitted.
    pub(super) fn handle_response(
        &self,
        call: &Call,
        message: &mut Bytes,
    ) -> Result<(), CallError> {
        let Some(quota) = self.quota else {
            return Ok(());
        };
        match call.method {
            Method::MaintenanceStatus => {
                let mut status: StatusResponse = decode(message.clone())?;
                status.db_size_quota = quota.cast_signed();
                if self.is_raised() {
                    let member = status.header.unwrap_or_default().member_id;
                    status
                        .errors
                        .push(format!("memberID:{member} alarm:NOSPACE "));
                }
                *message = status.encode_to_vec().into();
            }
            Method::MaintenanceAlarm if self.is_raised() => {
                let request: AlarmRequest = decode(call.message.clone())?;
                if request.alarm() == AlarmType::Corrupt {
                    return Ok(());
                }
                let mut response: AlarmResponse = decode(message.clone())?;
                response.alarms.push(AlarmMember {
                    member_id: response.header.unwrap_or_default().member_id,
                    alarm: AlarmType::Nospace.into(),
                });
                *message = response.encode_to_vec().into();
                if request.action() == AlarmAction::Deactivate && self.size.load(Relaxed) < quota {
                    self.clear();
                }
            }
            _ => {}
        }
        Ok(())
    }
}
