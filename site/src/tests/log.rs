//! Collects the log of one run, with the virtual time and the process of each line.

use std::{fmt::Write, sync::Arc};

use meridian_runtime::simulation::Process;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};

#[derive(Clone)]
pub(super) struct RunLog {
    pub(super) text: Arc<Mutex<String>>,
    started: Instant,
    level: Level,
}

impl RunLog {
    pub(super) fn new() -> Self {
        Self {
            text: Arc::default(),
            started: Instant::now(),
            level: super::setting("LOG").unwrap_or(Level::INFO),
        }
    }

    pub(super) fn print_on_panic(&self) -> impl Drop + use<> {
        PrintOnPanic(self.clone())
    }
}

struct PrintOnPanic(RunLog);

impl Drop for PrintOnPanic {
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
        let (text, process) = (&mut *self.text.lock(), Process::current());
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
