//! The topology record: a signed key that lists the sites, the home and the epoch.

mod record;
mod trust;

pub use record::{
    KEY, TopologyError, Phase, Role, RECORD_BYTES_MAX, SUCCESSION_MAX, Succession, Topology,
};
pub use trust::{
    EPOCH_MAX, KeyVersion, Keyring, RejectedRecords, Rejection, Signature, Trust, Validity,
    describe_metrics,
};
