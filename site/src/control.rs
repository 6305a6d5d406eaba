//! Runs the state machines: the election on every hub, and the site's role on the elected one.

pub(crate) mod driver;
pub(crate) mod handle;
pub(crate) mod siblings;
pub(crate) mod supervisor;
pub(crate) mod worker;
