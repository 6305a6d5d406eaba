//! Manages an *installation*: which machines exist, and what each of them runs (decisions 0021, 0022, 0035 and 0036).
//!
//! Machines join and leave, lose their disks, and are sometimes stolen. The installation must keep working without
//! hand-written configuration, also when any one region is lost.
//!
//! # How it works
//!
//! 1. `meridian init` and `meridian join` ([`setup`]) give a machine its keys, and add it to the [`Record`], which lists
//!    all machines.
//! 2. Only hubs change the record, with a compare-and-swap in the home's etcd. Every machine keeps a request open at every
//!    hub, and receives each new record that way.
//! 3. Each machine stores its copy in its [`Directory`], so it can start without any other machine. From that copy it
//!    derives its [`Layout`]: what it runs, and which machines it connects to.
//! 4. The [`Driver`] runs the machine's *duties*. A duty compares the record with the machine's disk and with what etcd and
//!    the peers report. It then takes the next step, such as starting an etcd member, replacing data or renewing a
//!    certificate, or it waits and reports why.
//!
//! The driver uses the outside world only through traits, so the tests run it on virtual time and crash it after every step.
//!
//! # What must never happen
//!
//! - A machine that has lost its data starts an empty cluster in place of the home.
//! - The last copy of an acknowledged write is deleted without an operator.
//! - A machine that has received a removal accepts anything from the removed key again.
//! - A crash leaves an operation half done. After a restart, every operation either finishes or is cancelled.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | site | A region with an etcd cluster. One site, the *home*, accepts writes. The other sites are *standbys* |
//! | hub | The node on a site's machine. One hub per site is elected to serve the site's etcd |
//! | member | A process of an etcd cluster. A *managed* member is one that Meridian starts and repairs |
//! | arbiter | A small etcd cluster, or an object in a bucket, that grants the home its lease. It makes failover automatic |
//! | home's lease | The home's time-limited right to serve. It is not an etcd lease |
//! | to found | To create a new etcd cluster or installation, as opposed to joining an existing one |
//! | permit | A file that allows a member to found the cluster of one generation once |
//! | outlook | A hub's report of its site's data and of the home |
//! | thief | Whoever controls a stolen machine, its keys or its token |
//! | seat | A machine's assignment to run a member of the arbiter |
//! | witness | A machine that runs only a member of the arbiter |
//! | epoch | A number that increases each time the home moves |
//! | generation | A number that changes when a cluster is replaced by a new cluster, so that old members cannot mix with new members |
//! | recovery | A run of `meridian recover`, which makes a site the home without the consent of the former home |
//! | transient gateway | A gateway that joined with a reusable token. It is dropped from the record when it is gone |

/// Runs a statement only while a test has switched on the named deliberate bug. Builds without tests do not contain the statement.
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
mod moved_keys;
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
pub use ending::clients::LockedOut;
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
    format::current_setting_name,
    progress::{Lagging, MachineSummary, RolloutProgress, Summary},
    split_name,
};
