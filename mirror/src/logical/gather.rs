//! Gathers revisions of the log into folds: of each key the last write alone.
//!
//! Invariant: a fold holds whole revisions, in order and without a gap, each key once; a revision
//! that does not fit into one request is cut, and [`Position::part`] says where. The same log and the
//! same place give the same operations. Pure; bounded by [`Limits`] and the batches given.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use meridian_home::cluster::{WRITE_OPS_MAX, WriteOp};
use meridian_keyspace::{Commit, Record};
use meridian_revlog::topology::Trust;
use meridian_revlog::{Continuity, Gap, Verdict};

use super::{Position, Rules, history};

/// etcd's default `--max-request-bytes`.
pub const REQUEST_BYTES: usize = 1536 * 1024;

/// Kept free in a request: the checkpoint (its rules are at most 4 KiB, escaped at most four times
/// that, and the targets once more), and what raft and gRPC add.
const REQUEST_RESERVE: usize = 48 * 1024;

/// What goes into one fold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Operations.
    pub ops: usize,
    /// Bytes, unless one revision alone has more.
    pub bytes: usize,
    /// Bytes of the largest request that the standby takes.
    pub request_bytes: usize,
}

impl Default for Limits {
    /// For a standby with etcd's default flags; the operations by measurement.
    fn default() -> Self {
        Self::within(REQUEST_BYTES)
    }
}

impl Limits {
    /// For a standby that takes requests of this size; less than 256 KiB is taken for that.
    pub fn within(request_bytes: usize) -> Self {
        let request_bytes = request_bytes.max(256 * 1024) - REQUEST_RESERVE;
        Self {
            ops: OPS,
            // Whole revisions are at most as large as a request, so two thirds of one lose little.
            bytes: request_bytes / 3 * 2,
            request_bytes,
        }
    }

    /// Twice that, up to `most`: what was refused may pass by now.
    pub(super) fn doubled(self, most: Self) -> Self {
        Self {
            ops: self.ops,
            bytes: (self.bytes * 2).min(most.bytes),
            request_bytes: (self.request_bytes * 2).min(most.request_bytes),
        }
    }

    /// For a standby that has refused a request as too large.
    pub(super) fn halved(self) -> Self {
        Self {
            ops: self.ops,
            bytes: (self.bytes / 2).max(1),
            request_bytes: (self.request_bytes / 2).max(1),
        }
    }
}

/// Operations in a fold: etcd 3.4.23 and 3.6.16 took most in folds of so many (20 ms each, for
/// which their other callers wait), and a tenth less in larger ones (tests/logical/measure.rs).
const OPS: usize = 2048;
const _: () = assert!(OPS <= WRITE_OPS_MAX);

/// Operations for one fold, and where the mirror is after it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Gathered {
    /// Each key once.
    pub ops: Vec<WriteOp>,
    /// After it.
    pub place: Position,
    /// Keys that come into being, less those that go.
    pub keys: i64,
    /// What tells the place's revision from another of its number, unless it was there before.
    pub commit: Option<String>,
    /// The epoch of the home that began by then, if one did.
    pub epoch: Option<u64>,
}

/// Gathers the next fold.
pub struct Gather {
    rules: Arc<Rules>,
    limits: Limits,
    continuity: Continuity,
    /// At most the rest of one batch.
    queue: VecDeque<Commit>,
    /// Taken from the queue and not in the fold yet.
    waiting: Option<Mapped>,
    ops: Vec<WriteOp>,
    index: HashMap<Bytes, usize>,
    bytes: usize,
    place: Position,
    keys: i64,
    /// The place's revision, once it was taken from the log.
    last: Option<Commit>,
    epoch: Option<u64>,
    trust: Trust,
}

/// What of a revision is mirrored.
struct Mapped {
    commit: Commit,
    ops: VecDeque<(WriteOp, i64)>,
    bytes: usize,
}

impl Gather {
    /// Begins after `place`.
    pub fn new(rules: Arc<Rules>, limits: Limits, place: Position, trust: Trust) -> Self {
        Self {
            rules,
            limits,
            continuity: Continuity::at(place.revision),
            queue: VecDeque::new(),
            waiting: None,
            ops: Vec::new(),
            index: HashMap::new(),
            bytes: 0,
            place,
            keys: 0,
            last: None,
            epoch: None,
            trust,
        }
    }

    /// Has other limits from the next fold on.
    pub(super) fn limit(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Takes a batch of the log; revisions seen before are dropped.
    ///
    /// # Errors
    /// When revisions are missing; nothing after the gap is taken.
    pub fn take(&mut self, batch: Vec<Commit>) -> Result<(), Gap> {
        for commit in batch {
            match self.continuity.admit(commit.revision)? {
                Verdict::Next => self.queue.push_back(commit),
                Verdict::Duplicate => {}
            }
        }
        self.fill();
        Ok(())
    }

    /// Whether another batch should be taken: all taken ones are in the fold.
    pub fn has_room(&self) -> bool {
        self.waiting.is_none() && self.queue.is_empty()
    }

    /// Where the mirror is after the fold as gathered.
    pub fn place(&self) -> Position {
        self.place
    }

    /// Whether the fold changes nothing on the standby.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// The fold; the next one is begun.
    pub fn seal(&mut self) -> Gathered {
        let gathered = Gathered {
            ops: std::mem::take(&mut self.ops),
            place: self.place,
            keys: std::mem::take(&mut self.keys),
            commit: self.last.as_ref().map(history::digest),
            epoch: self.epoch,
        };
        self.index.clear();
        self.bytes = 0;
        self.fill();
        gathered
    }

    fn fill(&mut self) {
        while let Some(mapped) = self.waiting.take().or_else(|| self.map_next()) {
            if self.fits(&mapped) {
                self.take_all(mapped);
            } else if self.ops.is_empty() {
                self.waiting = self.take_part(mapped);
                return;
            } else {
                self.waiting = Some(mapped);
                return;
            }
        }
    }

    fn map_next(&mut self) -> Option<Mapped> {
        let commit = self.queue.pop_front()?;
        // What waits is in the fold before more is taken: this is the revision after the place.
        let selected = commit.records.iter().filter_map(|r| map(&self.rules, r));
        let ops: VecDeque<_> = selected.skip(self.place.part as usize).collect();
        Some(Mapped {
            bytes: ops.iter().map(|(op, _)| op.bytes()).sum(),
            ops,
            commit,
        })
    }

    fn fits(&self, mapped: &Mapped) -> bool {
        let bytes_max = if self.ops.is_empty() {
            self.limits.request_bytes
        } else {
            self.limits.bytes
        };
        self.ops.len() + mapped.ops.len() <= self.limits.ops
            && (mapped.ops.is_empty() || self.bytes + mapped.bytes <= bytes_max)
    }

    fn take_all(&mut self, mapped: Mapped) {
        for (op, keys) in mapped.ops {
            self.put(op, keys);
        }
        self.pass(mapped.commit);
    }

    /// All of a revision is in the fold.
    fn pass(&mut self, commit: Commit) {
        self.place = Position {
            revision: commit.revision,
            part: 0,
        };
        self.epoch = history::epoch_in(&commit.records, &self.trust).or(self.epoch);
        self.last = Some(commit);
    }

    /// As much of a revision as one fold holds, one operation at least; the rest, if there is one.
    fn take_part(&mut self, mut mapped: Mapped) -> Option<Mapped> {
        let mut taken = 0;
        while let Some((op, keys)) = mapped.ops.pop_front() {
            let is_over = self.bytes + op.bytes() > self.limits.bytes;
            if taken > 0 && (is_over || self.ops.len() == self.limits.ops) {
                mapped.ops.push_front((op, keys));
                break;
            }
            mapped.bytes -= op.bytes();
            self.put(op, keys);
            taken += 1;
        }
        if mapped.ops.is_empty() {
            self.pass(mapped.commit);
            return None;
        }
        self.place.part += taken;
        Some(mapped)
    }

    fn put(&mut self, op: WriteOp, keys: i64) {
        self.keys += keys;
        self.bytes += op.bytes();
        match self.index.entry(op.key().clone()) {
            std::collections::hash_map::Entry::Occupied(place) => {
                let before = std::mem::replace(&mut self.ops[*place.get()], op);
                self.bytes -= before.bytes();
            }
            std::collections::hash_map::Entry::Vacant(place) => {
                place.insert(self.ops.len());
                self.ops.push(op);
            }
        }
    }
}

/// The operation that repeats a record on the standby, and by how much it changes the number of
/// keys; none for a key that is not mirrored.
fn map(rules: &Rules, record: &Record) -> Option<(WriteOp, i64)> {
    let (_, target) = rules.target(record.key())?;
    if record.is_tombstone() {
        return Some((WriteOp::Delete { key: target.into() }, -1));
    }
    let is_new = record.fields().version == 1;
    Some((put(target, record), i64::from(is_new)))
}

/// The put that gives `target` the value and the lease of a record.
pub(super) fn put(target: Vec<u8>, record: &Record) -> WriteOp {
    let fields = record.fields();
    WriteOp::Put {
        key: target.into(),
        value: Bytes::copy_from_slice(fields.value),
        lease: fields.lease,
    }
}

#[cfg(test)]
mod tests;
