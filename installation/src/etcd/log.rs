//! Copies the warnings and errors of a managed etcd member from its log file to the node's log.
//!
//! Expected messages are skipped, and each other message is copied at most once a minute, so that etcd cannot flood the node's log.

use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use serde::Deserialize;

/// How long a copied message is not copied again. etcd repeats a message for each request or attempt, and clients can cause
/// some messages.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const MESSAGES_MAX: usize = 32;

/// The most bytes that are read at once. If more were written, only the end is read.
const READ_BYTES_MAX: u64 = 256 << 10;
const FIELD_CHARS_MAX: usize = 300;

/// The beginnings of the messages that are not copied. A healthy member writes them when it starts, joins or stops, or they
/// only repeat another message.
const EXPECTED: [&str; 13] = [
    // The hub causes this message when it tests whether a call needs a login.
    "cannot find a user for permission check",
    "Validation on configuration change failed",
    "closed TCP streaming connection",
    "rejecting promote learner",
    "Failed to detect schema version",
    "Running http and grpc server on single port",
    "failed to update storage version",
    "found invalid file under data directory",
    "quota exceeds the maximum value",
    "request stats",
    "scheme is http or unix while",
    "setting up serving from embedded etcd failed",
    "simple token is not cryptographically signed",
];

/// The fields of a line of etcd's log that may be copied. The other fields can contain keys and tokens.
#[derive(Deserialize)]
struct Entry {
    level: String,
    msg: String,
    error: Option<String>,
    took: Option<String>,
    #[serde(rename = "remote-peer-id", alias = "peer-id")]
    peer: Option<String>,
}

pub(super) struct LogForwarder {
    /// Where the next line starts.
    offset: u64,
    /// When each recent message was copied.
    recent: BTreeMap<String, Instant>,
}

impl LogForwarder {
    pub(super) fn starting_at(offset: u64) -> Self {
        Self {
            offset,
            recent: BTreeMap::new(),
        }
    }

    /// Continues at the start of a file that was emptied.
    pub(super) fn rewind(&mut self) {
        self.offset = 0;
    }

    pub(super) fn forward(&mut self, log: &File, cluster: &str) {
        let shorten = |text: String| text.chars().take(FIELD_CHARS_MAX).collect::<String>();
        for Entry {
            level,
            msg,
            error,
            took,
            peer,
        } in self.read(log, Instant::now())
        {
            let message = meridian_runtime::escape(shorten(msg).as_bytes());
            let error = error.map(shorten);
            if level == "warn" {
                tracing::warn!(cluster, error, took, peer, "etcd: {message}");
            } else {
                tracing::error!(cluster, error, "etcd: {message}");
            }
        }
    }

    fn read(&mut self, log: &File, now: Instant) -> Vec<Entry> {
        let end = log.metadata().map_or(0, |log| log.len());
        let start = self.offset.clamp(end.saturating_sub(READ_BYTES_MAX), end);
        let mut bytes = vec![0; (end - start) as usize];
        if log.read_exact_at(&mut bytes, start).is_err() {
            return Vec::new();
        }
        // Stop at the last newline, because etcd may still be writing the last line.
        bytes.truncate(
            bytes
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |last| last + 1),
        );
        self.offset = start + bytes.len() as u64;
        self.recent.retain(|_, time| now - *time < REPEAT_INTERVAL);
        let lines = bytes.split(|byte| *byte == b'\n');
        let entries = lines.filter_map(|line| serde_json::from_slice::<Entry>(line).ok());
        entries.filter(|entry| self.admit(entry, now)).collect()
    }

    fn admit(&mut self, entry: &Entry, now: Instant) -> bool {
        // Warnings may use only half of the limit, so that there is always room for errors.
        let room = match &*entry.level {
            "debug" | "info" => 0,
            "warn" => MESSAGES_MAX / 2,
            _ => MESSAGES_MAX,
        };
        let is_new = self.recent.len() < room
            && !self.recent.contains_key(&entry.msg)
            && !EXPECTED.iter().any(|start| entry.msg.starts_with(start));
        if is_new {
            self.recent.insert(entry.msg.clone(), now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn warning_is_copied_once_a_minute_and_a_flood_hides_no_error() {
        let mut file = tempfile::tempfile().unwrap();
        let mut forwarder = LogForwarder::starting_at(0);
        let start = Instant::now();
        let mut append = |text: &str, seconds| {
            file.write_all(text.as_bytes()).unwrap();
            let entries = forwarder.read(&file, start + Duration::from_secs(seconds));
            entries
                .into_iter()
                .map(|entry| entry.msg)
                .collect::<Vec<_>>()
        };
        let line =
            |level: &str, text: &str| format!("{{\"level\":\"{level}\",\"msg\":\"{text}\"}}\n");
        let slow = line("warn", "slow");
        assert!(append(&(line("info", "ready") + &slow[..9]), 0).is_empty());
        assert_eq!(append(&slow[9..], 0), ["slow"]);
        assert!(append(&slow, 59).is_empty());
        assert_eq!(append(&slow.repeat(3), 61), ["slow"]);
        let flood = (0..20_000)
            .map(|number| line("warn", &number.to_string()))
            .collect::<Vec<_>>();
        let copied = append(&(flood.concat() + &line("error", "broken")), 62);
        assert!(copied.len() < MESSAGES_MAX && copied.last().unwrap() == "broken");
    }
}
