//! An in-memory buffer of recent batches, from which readers resume.
//!
//! Batches are stored and evicted in whole compression groups (see [`GroupId`]). Groups may overlap but leave
//! no gap, so a reader can decode everything after a cursor and misses no revision.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, mem::size_of};

use meridian_keyspace::Revision;

use crate::{Batch, Codec, Epoch, EpochStart, Epochs, GroupId, Position, batch::GroupMembership};

/// The result of [`Window::push`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The batch was stored.
    Stored,
    /// The batch was dropped: it has no new revision and is not needed as context.
    Duplicate,
}

/// An error from [`Window::push`]. The window is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// [`Window::reset_to`] has not been called.
    #[error("the window was not positioned")]
    Unpositioned,
    /// The batch has revisions that were lost in a failover.
    #[error("received a batch of the old epoch {found} in epoch {now}")]
    OlderEpoch {
        /// The batch's epoch.
        found: Epoch,
        /// The window's epoch.
        now: Epoch,
    },
    /// The batch's epoch is not known to continue the window's log. Reposition the window.
    #[error("received a batch of epoch {found}, which does not continue this log of epoch {now}")]
    NewerEpoch {
        /// The batch's epoch.
        found: Epoch,
        /// The window's epoch.
        now: Epoch,
    },
    /// Revisions are missing. Resume from the window's position.
    #[error("gap in the log: expected revision {expected}, received {first}")]
    Gap {
        /// The first missing revision.
        expected: Revision,
        /// The batch's first revision.
        first: Revision,
    },
    /// The batch does not continue the newest group. Resume from the window's position.
    #[error("the earlier batches of the compression group are missing")]
    MissingContext,
}

/// An error from [`Window::seek`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SeekError {
    /// [`Window::reset_to`] has not been called.
    #[error("the window was not positioned")]
    Unpositioned,
    /// The revision is older than the window.
    #[error("the window begins at revision {first}")]
    Before {
        /// The first revision that can be read.
        first: Revision,
    },
    /// The reader is ahead of the window.
    #[error("the window has not received revision {expected} yet")]
    Ahead {
        /// The window's next revision.
        expected: Revision,
    },
}

/// The batches at a cursor were evicted. Seek again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the window has moved past the reader")]
pub struct CursorEvicted;

/// A position between two batches of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    serial: u64,
    index: usize,
}

/// The newest batches of the log.
#[derive(Debug)]
pub struct Window {
    limit_bytes: usize,
    bytes: usize,
    position: Option<Position>,
    epochs: Epochs,
    groups: VecDeque<Group>,
    /// The serial number of the next group.
    serial: u64,
    /// The cursor of a reader that has read everything before the first group.
    origin: Cursor,
}

impl Window {
    /// Creates a window without a position. Above `limit_bytes` it evicts the oldest groups, never the newest.
    pub const fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            bytes: 0,
            position: None,
            epochs: Epochs::new(),
            groups: VecDeque::new(),
            serial: 1,
            origin: Cursor {
                serial: 0,
                index: 0,
            },
        }
    }

    /// Clears the window, which then continues after `position`. Invalidates all cursors.
    pub fn reset_to(&mut self, position: Position) {
        self.groups.clear();
        self.bytes = 0;
        self.position = Some(position);
        self.origin = Cursor {
            serial: self.next_serial(),
            index: 0,
        };
    }

    /// Clears the window and its position, but keeps the epochs. Invalidates all cursors.
    pub fn clear(&mut self) {
        self.reset_to(Position::default());
        self.position = None;
    }

    /// The memory above which the window evicts groups.
    pub const fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Changes that limit, and evicts the groups that no longer fit.
    pub fn set_limit_bytes(&mut self, limit_bytes: usize) {
        self.limit_bytes = limit_bytes;
        self.evict();
    }

    /// Records where an epoch began.
    pub fn add_epoch(&mut self, start: EpochStart) {
        self.epochs.insert(start);
    }

    /// See [`Epochs::divergence`].
    pub fn divergence(&self, position: Position, epoch: Epoch) -> Option<Revision> {
        self.epochs.divergence(position, epoch)
    }

    /// Moves the window to a later epoch. If that epoch's log diverges from the window's, returns the first
    /// differing revision and changes nothing.
    pub fn begin_epoch(&mut self, epoch: Epoch) -> Result<(), Revision> {
        let Some(at) = self.position else {
            return Ok(());
        };
        match self.epochs.divergence(at, epoch) {
            Some(base) => Err(base),
            None => {
                self.position = Some(Position {
                    epoch: at.epoch.max(epoch),
                    ..at
                });
                Ok(())
            }
        }
    }

    /// The window's current epoch and newest revision.
    pub const fn position(&self) -> Option<Position> {
        self.position
    }

    /// The oldest revision, or the next one if the window is empty.
    pub fn first(&self) -> Option<Revision> {
        let expected = self.position?.revision.next();
        let first = self.groups.iter().map(Group::first).min();
        Some(first.unwrap_or(expected))
    }

    /// The memory used by all batches.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The newest group and its number of batches, for a resume request.
    pub fn tail(&self) -> Option<(GroupId, u32)> {
        let newest = self.groups.back()?;
        Some((newest.id, newest.batches.len() as u32))
    }

    /// Appends a batch.
    ///
    /// A new group may start with revisions that the window already has. They are kept as decompression
    /// context. If that group is still behind the window's position when the next group starts, it is evicted.
    pub fn push(&mut self, batch: Batch) -> Result<PushOutcome, PushError> {
        let at = self.position.ok_or(PushError::Unpositioned)?;
        let at = self.admit_epoch(at, &batch)?;
        let expected = at.revision.next();
        let first = batch.first();
        if first > expected {
            return Err(PushError::Gap { expected, first });
        }
        match batch.membership() {
            GroupMembership::Start(id) => Ok(self.push_start(id, at, batch)),
            GroupMembership::Continues(tag) => self.push_continuing(tag, at, batch),
        }
    }

    /// Checks that the batch's epoch does not diverge from the window's. Returns `at` with the later of the
    /// two epochs.
    fn admit_epoch(&self, at: Position, batch: &Batch) -> Result<Position, PushError> {
        let found = batch.epoch();
        let now = at.epoch;
        let of_batch = Position {
            epoch: found,
            revision: batch.last(),
        };
        if found < now && self.epochs.divergence(of_batch, now).is_some() {
            return Err(PushError::OlderEpoch { found, now });
        }
        if found > now && self.epochs.divergence(at, found).is_some() {
            return Err(PushError::NewerEpoch { found, now });
        }
        Ok(Position {
            epoch: found.max(now),
            ..at
        })
    }

    fn push_start(&mut self, id: GroupId, at: Position, batch: Batch) -> PushOutcome {
        let known = batch.last() <= at.revision;
        let needed = match batch.codec() {
            Codec::None | Codec::Zstd => !known,
            // The source may resend the newest group from its start.
            Codec::Continuous => self.groups.back().is_none_or(|newest| newest.id != id),
        };
        if !needed {
            return PushOutcome::Duplicate;
        }
        let is_behind = |group: &mut Group| group.last() < at.revision;
        if let Some(group) = self.groups.pop_back_if(is_behind) {
            self.bytes -= group.bytes;
        }
        let serial = self.next_serial();
        self.groups.push_back(Group::new(serial, id, batch.clone()));
        self.advance(&batch, at);
        PushOutcome::Stored
    }

    fn push_continuing(
        &mut self,
        tag: u32,
        at: Position,
        batch: Batch,
    ) -> Result<PushOutcome, PushError> {
        match self.groups.back_mut() {
            Some(newest) if newest.continued_by(tag, &batch) => {
                newest.push(batch.clone());
                self.advance(&batch, at);
                Ok(PushOutcome::Stored)
            }
            // A repeated batch of the newest group, or one of an abandoned group.
            Some(newest) if newest.id.tag() != tag || batch.last() <= newest.last() => {
                drop_duplicate(&batch, at)
            }
            None => drop_duplicate(&batch, at),
            Some(_) => Err(PushError::MissingContext),
        }
    }

    fn advance(&mut self, batch: &Batch, at: Position) {
        self.bytes += memory_bytes(batch);
        self.position = Some(Position {
            revision: at.revision.max(batch.last()),
            ..at
        });
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > self.limit_bytes && self.groups.len() > 1 {
            let Some(group) = self.groups.pop_front() else {
                return;
            };
            self.bytes -= group.bytes;
            self.origin = group.end();
        }
    }

    /// Returns a cursor from which revision `from` can be decoded: usually the start of a group. A reader
    /// that passes its own [`Window::tail`] can continue in the middle of that group.
    pub fn seek(&self, from: Revision, tail: Option<(GroupId, u32)>) -> Result<Cursor, SeekError> {
        let at = self.position.ok_or(SeekError::Unpositioned)?;
        let expected = at.revision.next();
        if from > expected {
            return Err(SeekError::Ahead { expected });
        }
        if let Some(cursor) = tail.and_then(|tail| self.resume(from, tail)) {
            return Ok(cursor);
        }
        let Some(newest) = self.groups.back() else {
            return if from == expected {
                Ok(self.origin)
            } else {
                Err(SeekError::Before { first: expected })
            };
        };
        let holds = |group: &&Group| group.first() <= from && from <= group.last();
        if let Some(group) = self.groups.iter().rev().find(holds) {
            return Ok(group.beginning());
        }
        // No group contains `from`. Wait for the next group, or for the newest one to grow.
        if from == expected && newest.is_complete() {
            return Ok(newest.end());
        }
        if newest.first() <= from {
            return Ok(newest.beginning());
        }
        Err(SeekError::Before {
            first: self.first().unwrap_or(expected),
        })
    }

    /// Returns the cursor after the first `count` batches of group `id`, if the reader can continue there and
    /// receive revision `from`.
    fn resume(&self, from: Revision, (id, count): (GroupId, u32)) -> Option<Cursor> {
        let index = usize::try_from(count).ok()?;
        let newest = self.groups.back()?.serial;
        let group = self.groups.iter().rev().find(|group| {
            let reaches = group.serial == newest || from <= group.last();
            let last_received = index
                .checked_sub(1)
                .and_then(|last| group.batches.get(last));
            group.id == id && reaches && last_received.is_some_and(|batch| batch.last() < from)
        })?;
        Some(Cursor {
            serial: group.serial,
            index,
        })
    }

    /// Appends the batches at `cursor` to `into` and advances it. Only the first batch may exceed
    /// `bytes_max`.
    pub fn read(
        &self,
        cursor: &mut Cursor,
        bytes_max: usize,
        into: &mut Vec<Batch>,
    ) -> Result<(), CursorEvicted> {
        let (mut group, mut index) = self.find(*cursor).ok_or(CursorEvicted)?;
        let mut bytes = 0;
        while let Some(current) = self.groups.get(group) {
            for batch in &current.batches[index..] {
                bytes += batch.frame().len();
                if bytes > bytes_max && bytes > batch.frame().len() {
                    return Ok(());
                }
                into.push(batch.clone());
                index += 1;
                *cursor = Cursor {
                    serial: current.serial,
                    index,
                };
            }
            (group, index) = (group + 1, 0);
        }
        Ok(())
    }

    /// Returns the indexes of the cursor's group and batch.
    fn find(&self, cursor: Cursor) -> Option<(usize, usize)> {
        if cursor == self.origin {
            return Some((0, 0));
        }
        let group = self
            .groups
            .binary_search_by_key(&cursor.serial, |group| group.serial)
            .ok()?;
        let batches = self.groups[group].batches.len();
        assert!(cursor.index <= batches, "a group only grows");
        Some((group, cursor.index))
    }

    const fn next_serial(&mut self) -> u64 {
        let serial = self.serial;
        self.serial += 1;
        serial
    }
}

fn drop_duplicate(batch: &Batch, at: Position) -> Result<PushOutcome, PushError> {
    if batch.last() <= at.revision {
        Ok(PushOutcome::Duplicate)
    } else {
        Err(PushError::MissingContext)
    }
}

/// The memory that a batch uses, including its struct, which is about as large as a small frame.
fn memory_bytes(batch: &Batch) -> usize {
    size_of::<Batch>() + batch.frame().len()
}

/// The consecutive batches of one compression group. Never empty.
#[derive(Debug)]
struct Group {
    /// Increases with each group that the window receives.
    serial: u64,
    id: GroupId,
    batches: Vec<Batch>,
    bytes: usize,
}

impl Group {
    fn new(serial: u64, id: GroupId, start: Batch) -> Self {
        Self {
            serial,
            id,
            bytes: memory_bytes(&start),
            batches: vec![start],
        }
    }

    fn first(&self) -> Revision {
        self.batches[0].first()
    }

    fn last(&self) -> Revision {
        self.batches[self.batches.len() - 1].last()
    }

    /// Whether no batch can continue it.
    fn is_complete(&self) -> bool {
        match self.batches[0].codec() {
            Codec::None | Codec::Zstd => true,
            Codec::Continuous => false,
        }
    }

    fn continued_by(&self, tag: u32, batch: &Batch) -> bool {
        !self.is_complete() && self.id.tag() == tag && batch.first() == self.last().next()
    }

    fn push(&mut self, batch: Batch) {
        self.bytes += memory_bytes(&batch);
        self.batches.push(batch);
    }

    const fn beginning(&self) -> Cursor {
        Cursor {
            serial: self.serial,
            index: 0,
        }
    }

    const fn end(&self) -> Cursor {
        Cursor {
            serial: self.serial,
            index: self.batches.len(),
        }
    }
}
