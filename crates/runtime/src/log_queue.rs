//! The queue between the threads that log and the one thread that writes to stderr.
//!
//! A write to stderr blocks for as long as its reader does not read, as when journald or a container runtime hangs.
//! A thread that logs therefore never writes itself. If the queue is full, its line is dropped and counted.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Arc, OnceLock},
    thread,
    time::{Duration, Instant},
};

use metrics::counter;
use parking_lot::{Condvar, Mutex};

/// About 20,000 ordinary lines.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long a process that is about to end waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

crate::declare_metrics! {
    /// Log lines that were not written, because stderr was not read in time or returned an error.
    Counter DROPPED = "meridian_log_lines_dropped_total";
}

static STDERR: OnceLock<LogQueue> = OnceLock::new();

/// Returns the queue for stderr, and starts its thread at the first call.
pub fn start() -> io::Result<LogQueue> {
    if let Some(queue) = started() {
        return Ok(queue);
    }
    let queue = LogQueue::start(io::stderr())?;
    Ok(STDERR.get_or_init(|| queue).clone())
}

/// Returns the queue for stderr, if the process has one.
pub fn started() -> Option<LogQueue> {
    STDERR.get().cloned()
}

/// Waits for at most a second until the queue for stderr is empty. Call it before the process ends.
pub fn flush() {
    if let Some(queue) = started() {
        queue.wait_until_written(FLUSH_TIMEOUT);
    }
}

/// Creates the counter. An alert on its increase needs a sample from before the first loss.
pub(crate) fn publish_counter() {
    counter!(DROPPED).increment(0);
}

/// A writer that never blocks and never fails. Each write is one line, which is queued or dropped as a whole.
#[derive(Clone, Default)]
pub struct LogQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    line_queued: Condvar,
    all_written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, and of the line that is being written.
    bytes: usize,
    /// The dropped lines that the log does not mention yet.
    unreported: u64,
    /// Since when a line has been waiting without any write succeeding.
    blocked_since: Option<Instant>,
}

impl LogQueue {
    fn start(output: impl Write + Send + 'static) -> io::Result<Self> {
        let queue = Self::default();
        let shared = queue.0.clone();
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || shared.write_lines(output))?;
        Ok(queue)
    }

    /// Returns for how long the output has been blocking or failing. It is zero while everything is written.
    pub fn blocked_for(&self) -> Duration {
        let since = self.0.state.lock().blocked_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns false if lines are still queued after `timeout`.
    fn wait_until_written(&self, timeout: Duration) -> bool {
        let mut state = self.0.state.lock();
        let all_written = &self.0.all_written;
        all_written.wait_while_for(&mut state, |state| state.bytes > 0, timeout);
        state.bytes == 0
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.0.state.lock();
        if state.bytes + line.len() > QUEUE_BYTES_MAX {
            state.count_dropped();
        } else {
            state.bytes += line.len();
            state.lines.push_back(line.to_vec());
            state.blocked_since.get_or_insert_with(Instant::now);
            self.0.line_queued.notify_one();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn write_lines(&self, mut output: impl Write) -> ! {
        loop {
            let line = self.next_line();
            let is_written = output.write_all(&line).is_ok();
            // The loss is reported only after a successful write. Otherwise each failed report would cause another.
            let count = self.finish_line(line.len(), is_written);
            if count > 0 {
                tracing::warn!(count, "log lines were dropped; check what reads stderr");
            }
        }
    }

    fn next_line(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                return line;
            }
            self.line_queued.wait(&mut state);
        }
    }

    /// Returns how many dropped lines the log should report now.
    fn finish_line(&self, bytes: usize, is_written: bool) -> u64 {
        let mut state = self.state.lock();
        state.bytes -= bytes;
        if state.bytes == 0 {
            self.all_written.notify_all();
        }
        if !is_written {
            state.count_dropped();
            return 0;
        }
        state.blocked_since = (state.bytes > 0).then(Instant::now);
        // A queue that is nearly full could drop the report itself.
        if state.bytes > QUEUE_BYTES_MAX / 2 {
            return 0;
        }
        std::mem::take(&mut state.unreported)
    }
}

impl State {
    fn count_dropped(&mut self) {
        self.unreported += 1;
        counter!(DROPPED).increment(1);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);
    const LINE_BYTES: usize = 1 << 10;

    fn line(number: usize) -> String {
        format!("{number:>width$}\n", width = LINE_BYTES - 1)
    }

    #[test]
    fn blocked_output_drops_whole_lines_and_gets_the_others_in_order() {
        let (reader, writer) = io::pipe().unwrap();
        let mut queue = LogQueue::start(writer).unwrap();
        let sent = 2 * QUEUE_BYTES_MAX / LINE_BYTES;
        for number in 0..sent {
            queue.write_all(line(number).as_bytes()).unwrap();
        }
        assert!(!queue.wait_until_written(Duration::from_millis(10)));
        assert!(queue.blocked_for() > Duration::ZERO);
        let dropped = queue.0.state.lock().unreported as usize;
        assert!(dropped > sent / 4, "only {dropped} lines were dropped");

        let numbers: Vec<usize> = BufReader::new(&reader)
            .lines()
            .take(sent - dropped)
            .map(|line| line.unwrap().trim().parse().unwrap())
            .collect();
        assert!(numbers.is_sorted());
        assert!(queue.wait_until_written(DEADLINE));
        assert_eq!(queue.blocked_for(), Duration::ZERO);
        assert_eq!(queue.0.state.lock().unreported, 0);
    }

    #[test]
    fn output_that_fails_counts_its_lines_and_stays_blocked() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let mut queue = LogQueue::start(writer).unwrap();
        for number in 0..3 {
            queue.write_all(line(number).as_bytes()).unwrap();
        }
        assert!(queue.wait_until_written(DEADLINE));
        assert_eq!(queue.0.state.lock().unreported, 3);
        assert!(queue.blocked_for() > Duration::ZERO);
    }
}
