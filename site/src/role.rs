//! Decides what this hub is: the election among the site's hubs, the site's role, and the home's lease at the arbiter.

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
