//! Decides what this hub is: the election among the site's hubs, the site's role, and the home's lease at the arbiter.

pub(crate) mod arbiter;
pub(crate) mod automatic;
pub(crate) mod context;
pub(crate) mod driver;
pub(crate) mod election;
pub(crate) mod handle;
mod hedge;
pub(crate) mod machine;
pub(crate) mod monitor;
pub(crate) mod pause;
pub(crate) mod peers;
pub(crate) mod record;
pub(crate) mod shared_state;
pub(crate) mod siblings;
pub(crate) mod state;
pub(crate) mod supervisor;
pub(crate) mod worker;
