//! etcd transactions.
//!
//! All compares, including nested ones, see the state before the transaction. Operations run in
//! order and see earlier writes. A transaction that fails or changes nothing uses no revision.

mod check;
mod evaluate;
#[cfg(test)]
mod tests;
mod types;

pub use check::{TXN_OPS_MAX, check};
pub use types::*;
