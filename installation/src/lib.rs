//! An installation: which machines exist, and what each of them runs (decisions 0021, 0022, 0035 and 0036).
//!
//! One [`Record`] lists all machines. Hubs store it in the home's etcd and serve it on their TCP port. Each node keeps
//! a copy in its [`Directory`], so it can start without the home. [`setup`] fills that directory for `init` and `join`.
//!
//! `duties` has the state machine. From the record, the machine's disk and what etcd and the peers report, it derives
//! the next step: start or stop a member, join, replace data, move a seat, renew a certificate, or wait and say why.
//! The [`Driver`] collects those facts and performs the steps. It uses the outside world only through traits, so
//! `tests` runs it on virtual time and crashes it after every step.

/// Runs a statement while a test has planted the bug. Other builds contain nothing of it.
macro_rules! planted {
    ($bug:ident, $statement:stmt) => {
        #[cfg(test)]
        if $crate::tests::Bug::$bug.is_planted() {
            $statement
        }
    };
}

mod authorities;
mod clients;
mod default_route;
mod directory;
mod disk;
mod duties;
mod ending;
mod endorsement;
pub mod etcd;
mod fuzz;
mod hub;
mod invitation;
mod keys;
mod local;
mod permissions;
mod protocol;
mod record;
mod server;
mod settings;
pub mod setup;
#[cfg(test)]
mod tests;

pub use authorities::Authorities;
pub use clients::{ClientCertificate, Clients, Revocation};
pub use directory::{
    Directory,
    layout::{ArbiterLayout, Layout, LinkLayout, SiteLayout, SiteMember, WitnessLayout},
    restore::{Backup, prepare_image},
};
pub use duties::{
    Driver, RecordFollower,
    exchange::drive::OpenError,
    recovery::order::{Order, OrderProgress, Proposal},
    rollout::{
        editor::{Editor, LocalNode},
        plan::Health,
        turn::RESTART_TIMEOUT,
    },
};
pub use ending::cluster::{
    PlainCluster, check_room, delete_own_users, end_election, has_active_hub, make_plain,
    remove_members,
};
pub use ending::plain::PLAIN_ETCD_SCRIPT;
pub use fuzz::fuzz;
pub use hub::site::{HomeConnector, SiteHub};
pub use invitation::{Grant, Invitation};
pub use keys::{Key, PublicKey, request::RequestedKey};
pub use local::LocalRecord;
pub use protocol::{
    EndStep, HubRequest, REQUEST_BYTES_MAX, Refusal, Reply, SettingsRequest, Token, call_any,
};
pub use record::{
    ClientCa, KEY, Machine, Record, Restore, Role, bucket::ArbiterBucket, removal::Departure,
};
pub use server::listen;
pub use settings::{
    Difference, Edit,
    arbiter::bucket_address,
    progress::{Lagging, MachineSummary, RolloutProgress, Summary},
    split_name,
};
