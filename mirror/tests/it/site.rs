//! Moves the home between two real etcd clusters, with fake hubs whose link can be cut.
//!
//! Only writes that a failover reports may be lost, the clusters must be equal at every revision, and at most
//! one site may lead in an epoch.

mod crashes;
mod etcd_failures;
mod failover;
mod faulty;
mod fixture;
mod hub;
mod link;
mod lockout;
mod switchover;
