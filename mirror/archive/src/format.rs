//! What the objects contain. There is no I/O here.

use std::{collections::BTreeMap, io::Read};

use aws_lc_rs::digest::{self, SHA256};
use meridian_history::Author;
use meridian_home::cluster::Users;
use meridian_keyspace::{Record, Revision, varint};
use meridian_revlog::{Epoch, Position, RAW_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::clock::{Clock, ClockState};

/// Target size of an object before compression.
pub(crate) const OBJECT_BYTES: usize = 8 << 20;

/// Keys in headers are at most this long.
pub(crate) const HEADER_KEY_BYTES: usize = 512;

/// A restore skips this many revisions: far more than an archive can lack.
pub(crate) const BUMP: i64 = 1_000_000_000;

/// Revisions that are this far apart have a restore between them.
pub(crate) const RESTORED: i64 = BUMP / 10;

const COMPRESSION_LEVEL: i32 = 3;

/// The header of an object of the chain. Its body has the revisions after `after`, up to `last`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    /// Random, and the same in all objects of an archive.
    #[serde(rename = "archive")]
    pub(crate) archive: u64,
    /// Random. The next object has it as `previous`.
    #[serde(rename = "id")]
    pub(crate) id: u64,
    #[serde(rename = "previous")]
    pub(crate) previous: u64,
    #[serde(rename = "writer")]
    pub(crate) writer: String,
    /// The installation that may append. Without one, the archive belongs to the history of its cluster.
    #[serde(rename = "owner")]
    pub(crate) owner: Option<u64>,
    #[serde(rename = "installation")]
    pub(crate) installation: Option<InstallationObject>,
    #[serde(rename = "clock")]
    pub(crate) clock: ClockState,
    /// For how long archivers have written this chain, in monotonic time. Retention and snapshots go by this.
    #[serde(rename = "uptime_ms")]
    pub(crate) uptime_ms: u64,
    /// Whether the chain had all revisions that were made before `time_ms`, apart from those that were on their way.
    #[serde(rename = "is_current")]
    pub(crate) is_current: bool,
    /// When the first and the last of the merged objects were written, in Unix milliseconds.
    #[serde(rename = "since_ms")]
    pub(crate) since_ms: u64,
    #[serde(rename = "time_ms")]
    pub(crate) time_ms: u64,
    /// No revision in the body was made later.
    #[serde(rename = "made_ms")]
    pub(crate) made_ms: u64,
    #[serde(rename = "cluster_id")]
    pub(crate) cluster_id: u64,
    /// The epoch of `last`.
    #[serde(rename = "epoch")]
    pub(crate) epoch: Epoch,
    #[serde(rename = "after")]
    pub(crate) after: i64,
    #[serde(rename = "last")]
    pub(crate) last: i64,
    /// The highest revision that the archive has ever had.
    #[serde(rename = "highest")]
    pub(crate) highest: i64,
    /// The uncompressed size of the records.
    #[serde(rename = "bytes")]
    pub(crate) bytes: usize,
    /// Whether the state at `after` does not follow from the earlier objects.
    #[serde(rename = "is_break")]
    pub(crate) is_break: bool,
    /// The last objects before which the home lost revisions, each with the last revision that survived. Later
    /// objects repeat them, so that a damaged object cannot make lost revisions look valid.
    #[serde(rename = "cuts")]
    pub(crate) cuts: Vec<(u64, i64)>,
    /// The last put, and the last deletion after it. They identify the home's history.
    #[serde(rename = "probes")]
    pub(crate) probes: Vec<Probe>,
    #[serde(rename = "users")]
    pub(crate) users: Option<UsersObject>,
    /// For how long the archiver had not been able to read the users.
    #[serde(rename = "users_age_ms")]
    pub(crate) users_age_ms: u64,
    /// The first revision in [`Body::listed`]. It can precede `after`.
    #[serde(rename = "listed_from")]
    pub(crate) listed_from: Option<i64>,
    /// The snapshots that were completed since the previous object.
    #[serde(rename = "snapshots")]
    pub(crate) snapshots: Vec<Snapshot>,
}

/// What a read of one key must return.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Probe {
    #[serde(rename = "revision")]
    pub(crate) revision: i64,
    #[serde(rename = "key")]
    pub(crate) key: Vec<u8>,
    /// `None` if the key was deleted.
    #[serde(rename = "digest")]
    pub(crate) digest: Option<u64>,
}

/// Refers to an object with the installation's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstallationObject {
    #[serde(rename = "id")]
    pub(crate) id: u64,
    #[serde(rename = "digest")]
    pub(crate) digest: u64,
}

/// Refers to an object with users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsersObject {
    #[serde(rename = "id")]
    pub(crate) id: u64,
    #[serde(rename = "digest")]
    pub(crate) digest: u64,
    /// The users changed after this revision, and before this time.
    #[serde(rename = "after")]
    pub(crate) after: i64,
    #[serde(rename = "time_ms")]
    pub(crate) time_ms: u64,
    #[serde(rename = "uptime_ms")]
    pub(crate) uptime_ms: u64,
}

/// Refers to the objects with all keys at one revision, in key order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    #[serde(rename = "id")]
    pub(crate) id: u64,
    #[serde(rename = "parts")]
    pub(crate) parts: u32,
    #[serde(rename = "bytes")]
    pub(crate) bytes: usize,
    /// The object of the chain that ends with `revision`.
    #[serde(rename = "sequence")]
    pub(crate) sequence: u64,
    #[serde(rename = "revision")]
    pub(crate) revision: i64,
    #[serde(rename = "time_ms")]
    pub(crate) time_ms: u64,
    #[serde(rename = "uptime_ms")]
    pub(crate) uptime_ms: u64,
    #[serde(rename = "test")]
    pub(crate) test: TestRestore,
    /// The object that the test found damaged.
    #[serde(rename = "damaged")]
    pub(crate) damaged: Option<String>,
    /// Whether the previous snapshot and the log gave other keys, so that nothing between the two can be restored.
    #[serde(rename = "differs")]
    pub(crate) differs: bool,
}

/// The result of restoring a revision from the archive, and comparing it with the home.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TestRestore {
    /// When it ended, in Unix milliseconds.
    #[serde(rename = "time_ms")]
    pub time_ms: u64,
    /// The revision.
    #[serde(rename = "revision")]
    pub revision: i64,
    /// The number of keys at the home.
    #[serde(rename = "keys")]
    pub keys: u64,
    /// Why it failed, if it did.
    #[serde(rename = "failure")]
    pub failure: Option<String>,
}

/// The header of a part of a snapshot: the start of its first and of its last key.
pub(crate) type KeyBounds = (Vec<u8>, Vec<u8>);

/// The body of any object.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Body {
    /// For each revision: a time, whether it was made then rather than at some earlier time, and its author.
    #[serde(rename = "stamps")]
    pub(crate) stamps: Vec<(u64, bool, Option<Author>)>,
    /// A revision, a lease that it uses, and that lease's TTL.
    #[serde(rename = "leases")]
    pub(crate) leases: Vec<(i64, i64, i64)>,
    /// The same for changes in the home's list of leases, which includes those without keys. A lease that has ended
    /// has the TTL zero, and the lease zero starts a new list. A snapshot has the whole list.
    #[serde(rename = "listed")]
    pub(crate) listed: Vec<(i64, i64, i64)>,
    /// With the auth revision. `None` in an object with users if etcd cannot report them.
    #[serde(rename = "users")]
    pub(crate) users: Option<(u64, Users)>,
    #[serde(rename = "installation")]
    pub(crate) installation: Option<String>,
    #[serde(skip)]
    pub(crate) records: Vec<Record>,
}

/// TTLs by lease id.
pub(crate) type Ttls = BTreeMap<i64, i64>;

impl Body {
    /// Compresses a list of length-prefixed items: JSON, then the records.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let notes = to_json(self);
        let mut raw = Vec::new();
        for item in [&notes[..]]
            .into_iter()
            .chain(self.records.iter().map(Record::encoded))
        {
            varint::put(&mut raw, item.len() as u64);
            raw.extend_from_slice(item);
        }
        zstd::bulk::compress(&raw, COMPRESSION_LEVEL).expect("the level is valid")
    }

    pub(crate) fn decode(compressed: &[u8]) -> Option<Self> {
        let decoder = zstd::Decoder::with_buffer(compressed).ok()?;
        let mut raw = Vec::new();
        decoder
            .take(RAW_BYTES_MAX as u64)
            .read_to_end(&mut raw)
            .ok()?;
        let mut rest = &raw[..];
        let mut body: Self = serde_json::from_slice(take_item(&mut rest)?).ok()?;
        while !rest.is_empty() {
            body.records
                .push(Record::from_encoded(take_item(&mut rest)?).ok()?);
        }
        Some(body)
    }
}

fn take_item<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(varint::take(rest).ok()?).ok()?;
    rest.split_off(..len)
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all map keys are strings")
}

pub(crate) fn digest_of(bytes: &[u8]) -> u64 {
    let hash = digest::digest(&SHA256, bytes);
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("the hash has 32 bytes"))
}

/// The name of the object that has the chain's numbers `first` to `last`.
pub(crate) fn log_name(first: u64, last: u64) -> String {
    format!("log/{first:012}-{last:012}")
}

pub(crate) fn parse_log_name(name: &str) -> Option<(u64, u64)> {
    let (first, last) = name.strip_prefix("log/")?.split_once('-')?;
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
    let is_valid = name.len() == log_name(0, 0).len() && (1..=last).contains(&first);
    is_valid.then_some((first, last))
}

pub(crate) fn data_name(id: u64, part: u32) -> String {
    format!("data/{id:016x}-{part:06}")
}

impl Snapshot {
    pub(crate) fn names(&self) -> impl Iterator<Item = String> + use<> {
        let id = self.id;
        (0..self.parts).map(move |part| data_name(id, part))
    }
}

impl Header {
    pub(crate) fn position(&self) -> Position {
        Position {
            epoch: self.epoch,
            revision: Revision::new(self.last),
        }
    }

    /// The objects under `data/` that this one refers to.
    pub(crate) fn data_names(&self) -> impl Iterator<Item = String> {
        let users = self.users.as_ref().map(|users| data_name(users.id, 0));
        let installation = self.installation.map(|state| data_name(state.id, 0));
        self.snapshots
            .iter()
            .flat_map(Snapshot::names)
            .chain(users)
            .chain(installation)
    }

    /// The header of a next object without revisions.
    pub(crate) fn successor(&self, clock: &Clock) -> Self {
        let time_ms = clock.now_ms();
        let is_same_clock = self.clock.id == clock.state.id;
        Self {
            clock: clock.state,
            made_ms: if is_same_clock { self.made_ms } else { 0 },
            is_current: false,
            id: fastrand::u64(..),
            previous: self.id,
            since_ms: time_ms,
            time_ms,
            after: self.last,
            bytes: 0,
            is_break: false,
            listed_from: None,
            snapshots: Vec::new(),
            ..self.clone()
        }
    }

    /// Whether the chain up to here has the home's state at `time_ms`. An object that begins a break names the home's revision.
    pub(crate) fn is_complete(&self) -> bool {
        planted!(CompleteUpToEveryObject, return true);
        self.is_current || self.is_break
    }
}
