//! The topology record: a signed key that lists the sites, the home and the epoch.

mod record;
mod trust;

pub use record::*;
pub use trust::*;
