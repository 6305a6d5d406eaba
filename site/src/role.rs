//! Decides whether this hub may serve its site's etcd cluster.
//!
//! Three state machines contribute, and `authority` combines their results:
//!
//! - `election` chooses one of the site's hubs.
//! - `machine` decides whether the site is the home or a standby, from the topology record in etcd (`record`).
//! - `arbiter` holds the home's lease, during which no other site can take over.
//!
//! The other modules store and exchange what these decisions need, such as the state file and the health of the cluster.

pub(crate) mod arbiter;
pub(crate) mod authority;
pub(crate) mod election;
pub(crate) mod health;
pub(crate) mod hedge;
pub(crate) mod machine;
pub(crate) mod pause;
pub(crate) mod peers;
pub(crate) mod record;
pub(crate) mod refusal;
pub(crate) mod shared_state;
pub(crate) mod state;
pub(crate) mod verification;
