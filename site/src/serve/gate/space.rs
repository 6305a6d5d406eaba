//! The NOSPACE alarm that the hub raises in place of etcd (decision 0024).
//!
//! A full etcd can store neither a hub's election nor a move of the home. A full standby also never reaches the delete that would
//! free it. So a managed etcd (an etcd that Meridian runs) gets a higher limit than the quota, and the hub's gate enforces the
//! quota. Clients see etcd's usual error and alarm, and can only read and delete.
//!
//! The hub raises the same alarm, with any etcd, while the keys nearly fill the memory of a site's machine.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, StatusResponse, alarm_request::AlarmAction,
};
use meridian_home::{Call, CallError, Method, call::decode};
use parking_lot::Mutex;
use prost::Message;

/// The NOSPACE alarm that clients see.
pub(crate) struct SpaceAlarm {
    /// The quota in bytes. `None` if etcd enforces its own quota.
    quota: Option<u64>,
    /// The size in bytes of the largest database file, as last measured.
    size: AtomicU64,
    is_over_quota: AtomicBool,
    /// The sites that have a machine whose memory is nearly full. The flag says whether there is any such site, so that calls need
    /// no lock.
    short_of_memory: (Mutex<BTreeSet<String>>, AtomicBool),
}

impl SpaceAlarm {
    pub(super) fn new(quota: Option<u64>) -> Self {
        Self {
            quota,
            size: AtomicU64::new(0),
            is_over_quota: AtomicBool::new(false),
            short_of_memory: Default::default(),
        }
    }

    /// Whether clients can only read and delete.
    pub(crate) fn is_raised(&self) -> bool {
        self.is_over_quota() || self.short_of_memory.1.load(Relaxed)
    }

    /// Whether the size of the database has raised the alarm.
    pub(crate) fn is_over_quota(&self) -> bool {
        self.is_over_quota.load(Relaxed)
    }

    /// The sites whose lack of memory has raised the alarm.
    pub(crate) fn short_of_memory(&self) -> BTreeSet<String> {
        self.short_of_memory.0.lock().clone()
    }

    pub(crate) fn set_short_of_memory(&self, sites: BTreeSet<String>) {
        let (current, has_any) = &self.short_of_memory;
        match (has_any.swap(!sites.is_empty(), Relaxed), sites.is_empty()) {
            (false, false) => tracing::warn!(
                ?sites,
                "NOSPACE alarm raised: the keys nearly fill a machine's memory"
            ),
            (true, true) => tracing::info!("the keys fit into the memory again"),
            _ => {}
        }
        *current.lock() = sites;
    }

    /// Records the size in bytes of the largest member's file, and raises or clears the alarm.
    ///
    /// Every alarm causes a defragmentation. To keep alarms rare, an alarm lasts until a tenth of the quota is free.
    pub(crate) fn observe(&self, size: u64) {
        let Some(quota) = self.quota else {
            return;
        };
        self.size.store(size, Relaxed);
        if size >= quota && !self.is_over_quota.swap(true, Relaxed) {
            tracing::warn!(size, quota, "NOSPACE alarm raised");
        } else if size <= quota / 10 * 9 {
            self.clear();
        }
    }

    fn clear(&self) {
        if self.is_over_quota.swap(false, Relaxed) {
            tracing::info!("NOSPACE alarm cleared");
        }
    }

    /// Adds the hub's quota and alarm to etcd's response to a `Status` or `Alarm` call. If etcd has permitted a request to disarm,
    /// also clears the alarm, provided that the file is below the quota.
    pub(super) fn handle_response(
        &self,
        call: &Call,
        message: &mut Bytes,
    ) -> Result<(), CallError> {
        match call.method {
            Method::MaintenanceStatus if self.quota.is_some() || self.is_raised() => {
                let mut status: StatusResponse = decode(message.clone())?;
                status.db_size_quota = self.quota.map_or(status.db_size_quota, u64::cast_signed);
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
                if request.action() == AlarmAction::Deactivate
                    && Some(self.size.load(Relaxed)) < self.quota
                {
                    self.clear();
                }
            }
            _ => {}
        }
        Ok(())
    }
}
