//! How settings and reports travel.

pub(crate) mod drive;
