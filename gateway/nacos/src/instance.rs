//! An instance as a client describes it, and its record in the catalog.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use meridian_catalog::model::{Announcement, ServiceRecord, StringMap, Timeouts};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    error::{Kind, Result, ensure},
    names::{self, ServiceName},
    wire::Text,
};

const WEIGHT_MIN: f64 = 0.01;
const WEIGHT_MAX: f64 = 10_000.0;

/// Nacos allows 1,024 characters by default, which users of Dubbo often raise.
const METADATA_BYTES_MAX: usize = 16 << 10;
const METADATA_ENTRIES_MAX: usize = 256;
const LABEL_BYTES_MAX: usize = 1024;

/// A subscription or an instance takes about as much memory as this many watches.
pub(crate) const WATCHES_EACH: usize = 2;

/// A gateway has about four copies of an instance, and a watch stands for 2 KiB.
const BYTES_PER_WATCH: usize = 512;
const METADATA_ENTRY_OVERHEAD_BYTES: usize = 48;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Instance {
    pub(crate) ip: Text,
    pub(crate) port: i64,
    pub(crate) cluster_name: Text,
    pub(crate) instance_id: Text,
    pub(crate) weight: Option<f64>,
    pub(crate) healthy: Option<bool>,
    pub(crate) enabled: Option<bool>,
    pub(crate) metadata: Option<Map<String, Value>>,
}

/// What keeps an instance registered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Connection,
    Heartbeats,
    /// It stays until it is deregistered.
    Persistent,
}

impl Lifetime {
    /// Returns `None` for an instance of another protocol.
    pub(crate) fn of(record: &ServiceRecord) -> Option<Self> {
        Some(match record.announcement.as_deref()? {
            announcement if announcement.owner.is_empty() => Self::Persistent,
            announcement if announcement.timeouts.is_some() => Self::Heartbeats,
            _ => Self::Connection,
        })
    }
}

impl Instance {
    /// Returns its id in the catalog. The hash keeps names apart that differ only in case.
    pub(crate) fn id(&self, service: &ServiceName) -> Result<String> {
        let ip = names::word("ip", &self.ip, ".:_-%[]", 255)?;
        ensure!(
            u16::try_from(self.port).is_ok(),
            Invalid,
            "port must be from 0 to 65535"
        );
        let identity = format!(
            "{ip}#{}#{}#{}",
            self.port,
            names::cluster(&self.cluster_name)?,
            service.in_catalog
        );
        let hash = digest(&SHA256, identity.as_bytes());
        let start = hash.as_ref().first_chunk().expect("it has 32 bytes");
        Ok(format!("{:032x}", u128::from_be_bytes(*start)))
    }

    /// Returns the weight within Nacos' bounds, if it has one.
    pub(crate) fn weight(&self) -> Result<Option<f64>> {
        ensure!(
            self.weight.is_none_or(|weight| weight >= 0.0),
            Invalid,
            "weight must be from 0 to {WEIGHT_MAX}"
        );
        Ok(self.weight.map(|weight| {
            if weight > 0.0 {
                weight.clamp(WEIGHT_MIN, WEIGHT_MAX)
            } else {
                0.0
            }
        }))
    }

    /// Returns how many watches take about as much memory as it does.
    pub(crate) fn watches(&self) -> usize {
        let entries = self.metadata.iter().flatten();
        let sizes = entries.map(|(name, value)| {
            METADATA_ENTRY_OVERHEAD_BYTES + name.len() + value.as_str().map_or(0, str::len)
        });
        WATCHES_EACH + (self.instance_id.len() + sizes.sum::<usize>()) / BYTES_PER_WATCH
    }

    /// Returns its record, without a node. `gateway` becomes the owner, if it needs one.
    pub(crate) fn record(
        &self,
        service: &ServiceName,
        lifetime: Lifetime,
        gateway: &str,
    ) -> Result<ServiceRecord> {
        let id = self.id(service)?;
        let meta = metadata(self.metadata.as_ref())?;
        ensure!(
            self.instance_id.len() <= LABEL_BYTES_MAX,
            Invalid,
            "instanceId must have at most {LABEL_BYTES_MAX} bytes"
        );
        let announcement = Announcement {
            weight: self.weight()?.unwrap_or(1.0),
            is_disabled: self.enabled == Some(false),
            // A persistent instance has a check for that.
            is_unhealthy: self.healthy == Some(false) && lifetime != Lifetime::Persistent,
            label: self.instance_id.to_string(),
            owner: if lifetime == Lifetime::Persistent {
                String::new()
            } else {
                gateway.to_owned()
            },
            vacancy: None,
            timeouts: (lifetime == Lifetime::Heartbeats).then(|| timeouts(&meta)),
        };
        Ok(ServiceRecord {
            id,
            service: service.in_catalog.clone(),
            tags: Some(vec![names::cluster(&self.cluster_name)?.to_owned()]),
            address: self.ip.to_string(),
            port: self.port,
            meta,
            announcement: Some(Box::new(announcement)),
            ..ServiceRecord::default()
        })
    }
}

/// Checks metadata. As in Nacos, numbers and booleans become strings.
pub(crate) fn metadata(given: Option<&Map<String, Value>>) -> Result<StringMap> {
    let mut map = BTreeMap::new();
    let mut bytes = 0;
    for (name, value) in given.into_iter().flatten() {
        let text = match value {
            Value::Null => continue,
            Value::String(text) => text.clone(),
            Value::Bool(_) | Value::Number(_) => value.to_string(),
            Value::Array(_) | Value::Object(_) => {
                return Err(Kind::Invalid.because(format!("metadata {name:?} must be a string")));
            }
        };
        bytes += name.len() + text.len();
        ensure!(
            bytes <= METADATA_BYTES_MAX && map.len() < METADATA_ENTRIES_MAX,
            Invalid,
            "metadata must have at most {METADATA_BYTES_MAX} bytes in {METADATA_ENTRIES_MAX} entries"
        );
        map.insert(name.clone(), text);
    }
    Ok(map.into())
}

pub(crate) fn heartbeat_interval_ms(meta: &StringMap) -> u32 {
    millis(meta, "preserved.heart.beat.interval").unwrap_or(5_000)
}

pub(crate) fn timeouts(meta: &StringMap) -> Timeouts {
    Timeouts {
        unhealthy_ms: millis(meta, "preserved.heart.beat.timeout").unwrap_or(15_000),
        removal_ms: millis(meta, "preserved.ip.delete.timeout").unwrap_or(30_000),
    }
}

fn millis(meta: &StringMap, name: &str) -> Option<u32> {
    meta.get(name)?.parse().ok()
}
