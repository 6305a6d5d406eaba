//! Collects the log of one run, with the virtual time and the process of each line.

use std::{fmt::Write, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};

use super::Process;

/// A subscriber that keeps its lines in memory.
#[derive(Clone)]
pub struct RunLog {
    text: Arc<Mutex<String>>,
    started: Instant,
    level: Level,
}

impl RunLog {
    /// Starts its clock. `MERIDIAN_LOG` sets the level.
    pub fn start() -> Self {
        Self {
            text: Arc::default(),
            started: Instant::now(),
            level: super::setting("LOG").unwrap_or(Level::INFO),
        }
    }

    /// Returns the lines so far.
    pub fn text(&self) -> String {
        self.text.lock().clone()
    }

    /// Prints the lines if a panic drops the result.
    pub fn print_on_panic(&self) -> impl Drop + use<> {
        PrintOnPanic(self.clone())
    }
}

struct PrintOnPanic(RunLog);

impl Drop for PrintOnPanic {
    #[expect(clippy::print_stdout, reason = "the output of a test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.0.text.lock());
        }
    }
}

impl Subscriber for RunLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= self.level
            && metadata.target().starts_with("meridian")
    }

    fn event(&self, event: &Event<'_>) {
        let text = &mut *self.text.lock();
        let process = Process::current();
        let name = process.as_ref().map_or("***", |process| &process.name);
        let _ = write!(
            text,
            "{:8.3} {name:10}",
            self.started.elapsed().as_secs_f64()
        );
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        text.push('\n');
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
