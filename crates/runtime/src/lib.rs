//! Process infrastructure shared by all components: task groups, backoff, TCP servers, client limits, TLS,
//! the admin port, metrics and traces.

pub mod accept;
pub mod admin;
mod backoff;
pub mod browser;
mod file;
mod level;
pub mod limits;
mod tasks;
pub mod telemetry;
pub mod tls;
pub mod trace;

pub use backoff::Backoff;
pub use file::replace_file;
pub use level::{Level, NotReached};
pub use tasks::{Failure, FailureKind, StopReport, TaskGroup};
