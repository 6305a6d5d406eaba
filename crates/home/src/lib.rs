//! Access to the home, the cluster that accepts writes.
//!
//! [`Home`] makes calls and [`meridian_revlog::Log`] delivers the revision log. [`remote`] implements both
//! for an etcd cluster, and [`embedded`] for the single node of `meridian dev`. [`cluster`] adds typed calls
//! on top of any home.

mod api;
pub mod call;
mod call_class;
pub mod cluster;
pub mod durability;
pub mod embedded;
mod follower;
pub mod keepalive;
mod paging;
pub mod release;
pub mod remote;
pub mod scoped;
mod tenure;
mod transport;
mod virtual_cluster;

pub use api::{
    EndpointStatus, Home, HomeStatus, RangeChanges, RangeProgress, ReadIndex, WatchError,
};
pub use call::{Call, CallError, Outcome, Replies, Reply, ResponseHeader, StreamCall};
pub use call_class::CallClass;
pub use follower::{Anomaly, Follower, Watchdog};
pub use meridian_etcd_api::{EtcdError, Method};
pub use tenure::{GuardedHome, Tenure};
pub use virtual_cluster::{DIRECT_WRITE_WINDOW, DirectWrite, EPOCH, VirtualCluster};
