//! The result of the last successful drill.

use std::{
    fs::File,
    io::{
        BufReader, Read, {self},
    },
    path::Path,
};

use meridian_runtime::replace_file;
use serde::{Deserialize, Serialize};

const BYTES_MAX: u64 = 64 << 10;

/// One step of a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// What was done.
    pub name: String,
    /// How long it took, in milliseconds.
    pub ms: u64,
}

/// The result of a successful drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// When it ended, in seconds since 1970.
    pub at_unix: u64,
    /// The revision of the snapshot.
    pub revision: i64,
    /// Bytes of the snapshot.
    pub bytes: u64,
    /// Whether the copy's hash could be compared with the standby's.
    pub compared: bool,
    /// The number of leases whose TTL the promotion has restored. For a site, the number of all leases.
    pub leases: u64,
    /// Time from the start of the promotion to the first acknowledged write.
    pub takeover_ms: u64,
    /// All steps.
    pub steps: Vec<Step>,
}

impl Record {
    /// How long all steps took, in milliseconds.
    pub fn total_ms(&self) -> u64 {
        self.steps.iter().map(|step| step.ms).sum()
    }

    /// Replaces the file at `path` atomically.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        replace_file(path, meridian_mirror::versioned::encode(self)?.as_bytes())
    }

    /// Reads the file at `path`, if it exists.
    pub fn load(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?.take(BYTES_MAX),
        };
        Ok(Some(meridian_mirror::versioned::decode(BufReader::new(
            file,
        ))?))
    }
}
