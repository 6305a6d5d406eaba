//! The duty (control loop) that removes a machine, or lets a machine that has lost its disk replace its former entry (decisions
//! 0042 and 0043).
//!
//! A hub runs this duty once for each request to remove a machine. The request passes these stages:
//!
//! 1. Two checks run at the same time: the home's cluster must keep a majority, and the home must still get its lease (its
//!    time-limited right to serve). Each check makes one call after another, and the first obstacle refuses the request.
//! 2. The change of the record (the installation's list of machines) is tried without storing it. A dry run ends here.
//! 3. A hub that removes itself hands its roles over. Then the machine's etcd members are removed from the clusters that
//!    would have no quorum without them.
//! 4. The record is stored.
//!
//! A replacement needs no steps: the hub probes the old machine once, and the plan decides from the answers.

pub(crate) mod drive;
mod plan;
