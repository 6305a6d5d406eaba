//! The status lines of `meridian dev`. They are redrawn in place on a terminal, and printed otherwise.

use std::{
    convert::Infallible,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::sleep;

use super::region::Region;
use crate::command::{is_json, show};

/// Shows the status lines. As a writer, it sends log lines to stderr without disturbing the status lines.
#[derive(Clone)]
pub(super) struct StatusDisplay(ProgressBar);

impl StatusDisplay {
    pub(super) fn open() -> Self {
        let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
        Self(ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout()).with_style(style))
    }

    /// Prints above the status lines.
    pub(super) fn print(&self, text: &str) {
        self.0.suspend(|| show(text));
    }

    pub(super) async fn run(&self, regions: [&Region; 3]) -> Infallible {
        let is_terminal = io::stdout().is_terminal() && !is_json();
        let seconds = if is_terminal { 1 } else { 5 };
        let mut previous = [(0, 0); 3];
        loop {
            let lines = [0, 1, 2].map(|n| status_line(regions[n], &mut previous[n], seconds));
            if is_terminal {
                self.0.set_message(lines.join("\n"))
            } else {
                show(&lines.join(" | "))
            }
            sleep(Duration::from_secs(seconds)).await;
        }
    }

    /// Leaves the last status on the screen.
    pub(super) fn close(&self) {
        self.0.abandon();
    }
}

impl Write for StatusDisplay {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.suspend(|| io::stderr().write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// `previous` holds the read and write counts from `seconds` ago.
fn status_line(region: &Region, previous: &mut (u64, u64), seconds: u64) -> String {
    let status = region.node.status();
    let counts = status.requests().unwrap_or_default();
    let reads = counts.reads_local + counts.reads_home;
    let writes = counts.writes;
    let (old_reads, old_writes) = std::mem::replace(previous, (reads, writes));
    format!(
        "{}: revision {}, staleness {}, {} reads/s, {} writes/s, {} connections",
        region.name,
        status.engine.revision,
        status
            .engine
            .staleness_ms
            .map_or("unknown".to_owned(), |ms| format!("{ms} ms")),
        (reads - old_reads) / seconds,
        (writes - old_writes) / seconds,
        status.connections,
    )
}
