//! The state of a *tenure*, one period in which this hub is the elected hub of its site, and the tasks that keep that state
//! current.
//!
//! `context` is the shared state. `monitor` observes etcd and the other sites, `continuity` checks that etcd has lost no revisions,
//! `absences` remembers which standbys that check has left out, `users` and `jwt` keep the standbys' authentication in step, `local_reads`
//! feeds the holds, and `progress` reports a move.

pub(crate) mod absences;
pub(crate) mod context;
pub(crate) mod continuity;
pub(crate) mod jwt;
pub(crate) mod local_reads;
pub(crate) mod monitor;
pub(crate) mod progress;
pub(crate) mod users;
