//! Brings new settings into force on one machine. If they need a restart, the machine waits for its `turn`.

pub(super) mod drive;
pub(crate) mod editor;
pub(crate) mod plan;
pub(super) mod serve;
pub(crate) mod turn;
