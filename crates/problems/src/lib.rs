//! What can be wrong with a node or an installation, as data.
//!
//! The code that detects a fault creates a [`Problem`]. Nodes send problems to each other in their status documents. An
//! observer groups them under their causes by their [`Origin`], and may choose a [`Remedy`] that fits the whole
//! installation. Only then does `wording` turn these values into sentences, so no decision depends on a sentence.
//!
//! To add a problem, add a variant, its wording, and its section of `docs/runbook.md`. The compiler and a test ask
//! for these. If a failure elsewhere could explain the problem, also name that in [`Problem::origin`].

mod problem;
mod remedy;
mod wording;

pub use problem::{LoginKind, Origin, OutageHint, Problem};
pub use remedy::{Consequence, Remedy};
pub use wording::{DIRECT_RENEWAL, Description, KEEP_ONE_HOME, PATH_FIX, duration, revisions};

#[cfg(test)]
mod tests;
