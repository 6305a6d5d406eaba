//! Tests that need a home. They use the embedded one.
#![allow(clippy::unwrap_used, reason = "tests")]

mod read;
mod scoped;
