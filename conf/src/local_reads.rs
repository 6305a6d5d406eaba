//! `[local_reads]`: the prefixes whose linearizable reads need no round trip.

use std::time::Duration;

use crate::{
    section::{Section, tables},
    values::{duration, list, string_if},
};

/// A hub supports one more, which a protocol may need for its permissions.
const PREFIXES_MAX: usize = 31;

tables! {
    /// Local reads.
    pub struct LocalReads checked by check {
        /// The prefixes of etcd keys. Choose keys that change less than once per second.
        prefixes: Vec<String> = required(list(string_if("a prefix of 1 to 256 bytes", |text| (1..=256).contains(&text.len())))),
        /// How long each change of these keys waits. Defaults to what the farthest region needs.
        wait: Option<Duration> = optional(duration("1ms", "400ms")),
    }
}

impl LocalReads {
    fn check(&self, section: &mut Section<'_>) {
        if self.prefixes.len() > PREFIXES_MAX {
            section.report(
                "prefixes",
                format!("has too many entries; name at most {PREFIXES_MAX}"),
            );
        }
    }
}
