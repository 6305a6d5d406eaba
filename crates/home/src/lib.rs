//! Access to the home, the cluster that accepts writes.
//!
//! [`Home`] makes calls and [`meridian_revlog::Log`] delivers the revision log. The crates `etcd-client` and
//! `embedded` implement both. [`cluster`] adds typed calls on top of any home.

mod api;
pub mod authority;
pub mod call;
mod call_class;
pub mod certificate_user;
pub mod cluster;
pub mod durability;
mod floors;
mod follower;
pub mod grants;
pub mod keepalive;
pub mod load;
pub mod operations;
pub mod paging;
pub mod scoped;
mod virtual_cluster;

pub use api::{
    EndpointStatus, Home, HomeStatus, RangeChanges, RangeProgress, ReadIndex, RevisionStamp,
    StampRequest, StampResponse, WatchError,
};
pub use call::Durability;
pub use call::{Call, CallError, EarlyReply, Outcome, Replies, Reply, ResponseHeader, StreamCall};
pub use call_class::{CallClass, Inspection};
pub use floors::{Floor, Floors};
pub use follower::{Anomaly, Follower, Watchdog};
pub use meridian_etcd_api::{EtcdError, Method, Service, Shape, etcdserverpb::AlarmType};
pub use virtual_cluster::{EPOCH, VirtualCluster, audit, epoch_of, fuzz_header, is_after_epoch};
