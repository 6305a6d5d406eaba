//! Where the home is, and who may move it.
//!
//! Owns the topology record (an ordinary key that travels in the log), how a hub stands by it, and
//! the machine by which a site moves the home. Invariant: nothing here awaits, reads a clock or
//! knows a socket: events and time come in, commands go out.

mod machine;
mod record;
mod trust;

pub use machine::{Command, Event, Site, SiteFacts, Stage, Wrote};
pub use record::{
    KEY, NoTopology, Phase, Posture, RECORD_BYTES_MAX, SUCCESSION_MAX, Succession, Topology,
};
pub use trust::{
    EPOCH_MAX, KeyVersion, Keyring, RejectedRecords, Rejection, Signature, Trust, Validity,
    describe_metrics,
};
