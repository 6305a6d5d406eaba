//! Removes a machine, or lets one that has lost its disk take the place of its former self (decisions 0042 and 0043).
//!
//! Each request to remove a machine is a duty that ends, and passes these stages:
//!
//! 1. Two checks run at the same time: the home must keep a majority, and it must still get its lease. Each check makes
//!    one call after another, and the first obstacle refuses the request.
//! 2. The change of the record is tried without storing it. A dry run ends here.
//! 3. A hub that removes itself hands its roles over. Then the machine's etcd members are removed from those clusters
//!    that have no quorum without them.
//! 4. The record is stored.
//!
//! A replacement needs no steps: the hub probes the old machine once, and the plan decides from the answers.

pub(crate) mod drive;
mod plan;
