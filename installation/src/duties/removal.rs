//! Removes a machine, or lets one that has lost its disk take the place of its former self (decisions 0042 and 0043).

mod drive;
mod plan;
