//! Three small duties (control loops): applying a new record (the installation's list of machines) to the node, renewing the node's
//! certificate, and the changes that a hub makes to the record without an operator. `plan` decides, and `drive` does the
//! I/O.

pub(super) mod drive;
pub(crate) mod plan;
