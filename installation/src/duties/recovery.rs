//! Decides what `meridian recover` and `meridian restore` do (decision 0035).
//!
//! Each action is one new record. The members and the hubs follow it as they follow any other, so it finishes even if
//! the command or the node is interrupted.
//!
//! Each order is a duty that ends, and passes these stages:
//!
//! 1. It waits for earlier orders to be stored, and asks the machines of all sites for their data. If an automatic
//!    failover may be near, it waits and asks again.
//! 2. The plan chooses an action, shows it, and has its prerequisites checked. A dry run ends here.
//! 3. It stores the record, and lets the next order begin.
//! 4. It shows the node's progress until the site is the home, or a standby again.

pub(super) mod drive;
pub(crate) mod order;
mod plan;
