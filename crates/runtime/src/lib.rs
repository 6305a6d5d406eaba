//! Process infrastructure shared by all components: task groups, backoff, TCP servers, client limits, TLS,
//! an HTTP client, metrics and traces.

pub mod accept;
pub mod address;
pub mod audit;
mod backoff;
mod batching;
mod blocking;
pub mod browser;
mod clock;
pub mod connect;
pub mod dns;
mod escape;
mod file;
pub mod http_client;
pub mod limits;
pub mod log_queue;
pub mod os;
pub mod reload;
pub mod secrets;
#[cfg(all(feature = "simulation", debug_assertions))]
pub mod simulation;
mod tasks;
pub mod telemetry;
pub mod text;
mod ticks;
pub mod tls;
pub mod trace;
mod watermark;

pub use backoff::Backoff;
pub use batching::{Batching, batching};
pub use blocking::spawn_blocking;
pub use clock::{ClockJumps, unix_ms, unix_secs, unix_time};
pub use escape::{escape, escape_lines, unescape};
pub use file::replace_file;
pub use tasks::{Failure, FailureKind, Stall, StopReport, TaskGroup};
pub use ticks::{next_tick, tick, ticker};
pub use watermark::{WaitTimeout, Watermark};
