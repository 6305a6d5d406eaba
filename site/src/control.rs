//! The tasks that run the state machines of `role`: the hub election on every hub, and the site's role on the elected hub.
//!
//! - `supervisor` takes part in the election. When this hub wins, `handle` starts the tasks of an elected hub.
//! - `driver` runs the state machine that decides whether the site is the home or a standby.
//! - `worker` runs the mirror on a standby, and promotes the cluster of a new home.
//! - `siblings` exchanges reports with the other hubs of the same site.

pub(crate) mod driver;
pub(crate) mod handle;
pub(crate) mod siblings;
pub(crate) mod supervisor;
pub(crate) mod worker;
