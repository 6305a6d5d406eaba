//! The duty (control loop) that performs `meridian recover` and `meridian restore` (decision 0035).
//!
//! These commands end states that the installation cannot leave by itself, such as the loss of the home together with the
//! arbiter. The command sends an *order* to the node. Each order results in one new version of the record (the
//! installation's list of machines). The members and the hubs follow that record like any other, so the action finishes
//! even if the command or the node is interrupted.
//!
//! An order passes these stages:
//!
//! 1. It waits for earlier orders to be stored, and asks the machines of all sites for their data. If an automatic failover
//!    may be near, it waits and asks again.
//! 2. The plan chooses an action, shows it to the operator, and has its prerequisites checked. A dry run ends here.
//! 3. It stores the record, and lets the next order begin.
//! 4. It shows the node's progress until the site is the home, or is a standby again.

pub(super) mod drive;
pub(crate) mod order;
mod plan;
