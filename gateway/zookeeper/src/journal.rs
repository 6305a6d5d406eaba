//! Executes the journal and prepares checkpoints, without I/O or clocks.
//!
//! The tree is always a function of the replica's current keys: the stored nodes, plus the journal
//! entries in revision order. A gateway that has just started therefore agrees with all others.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use meridian_keyspace::{Change, HistoryLimits, Keyspace, Record, Revision, SharedKeyspace};
use meridian_revlog::topology::{self, Topology};
use parking_lot::Mutex;

use crate::{
    command::Command,
    jute::{decode, records},
    proto::{Error, Reply},
    store::{
        CHECKPOINT, DATA, FAILOVER, GATEWAYS, JOURNAL, PROTECTED, SESSIONS, Store, UNDO, Writes,
        ZXID_GAPS, id_key, is_value_key, parse_id, value_of,
    },
    tree::{AMPLIFICATION_MAX, EXCESS_BYTES_MAX, Event, Transaction},
};

/// The memory of a [`Step`] without its writes.
const STEP_BYTES: usize = 128;

/// The largest epoch increase that `enter_epoch` counts. This limits how many zxids one entry can skip.
const EPOCH_STEP_MAX: i64 = 1 << 20;

/// The epochs that recoveries derive from the time in milliseconds. A zxid has room only for each ten seconds of it.
const CLOCK_EPOCHS: std::ops::RangeInclusive<i64> = 1 << 34..=topology::CLOCK_EPOCH_MAX as i64;
const CLOCK_EPOCHS_PER_STEP: i64 = 10_000;

/// etcd serves no other write while it applies a checkpoint. One therefore has about a hundred keys, and grows to
/// this fraction of the backlog only if checkpoints fall behind. etcd accepts 1.5 MiB by default.
const CHECKPOINT_BYTES_MIN: usize = 16 << 10;
const CHECKPOINT_BYTES_MAX: usize = 1 << 20;
const CHECKPOINTS_PER_BACKLOG: usize = 8;

/// A larger step is stored in parts.
const PART_BYTES_MIN: usize = 64 << 10;

/// No command reads more of a value than this.
const UNDO_VALUE_BYTES_MAX: usize = 160 << 10;

/// Keys, and their values before a part of a checkpoint overwrote them.
type Undo = Vec<(String, Option<Bytes>)>;

/// A change of a key below the prefix.
type KeyChange<'a> = (&'a str, &'a meridian_keyspace::Event);

/// If the replica is this many revisions past the last write to the tree, etcd was probably restored with
/// `--bump-revision`. This shows a restore to a gateway that has started since.
const RESTORE_REVISIONS: i64 = 500_000_000;

records! {
    /// The start of a journal entry. Commands follow until the end of the value.
    #[derive(Default)]
    pub(crate) struct EntryHeader {
        epoch: i64,
        time_ms: i64,
    }

    /// How far the journal has been executed. This is also the value of the checkpoint key.
    #[derive(Default)]
    pub(crate) struct Position {
        zxid: i64,
        epoch: i64,
        /// The key of the last entry.
        entry: Bytes,
        /// The number of its commands that were executed.
        commands: i32,
        /// The bytes that those commands wrote beyond [`AMPLIFICATION_MAX`] times their size.
        excess_bytes: i64,
    }
}

impl Position {
    /// Counts a request's writes towards the limit of its entry. Returns false if they do not fit.
    fn admit(&mut self, request_bytes: usize, writes: &Writes) -> bool {
        let excess = writes
            .bytes
            .saturating_sub(AMPLIFICATION_MAX * request_bytes);
        let total = self.excess_bytes.saturating_add(excess as i64);
        let fits = total <= EXCESS_BYTES_MAX as i64;
        if fits {
            self.excess_bytes = total;
        }
        fits
    }
}

/// The result of a command.
pub(crate) struct CommandResult {
    pub(crate) command: Command,
    pub(crate) zxid: i64,
    pub(crate) reply: Reply,
    pub(crate) events: Vec<Event>,
}

/// Writes that take effect together or not at all.
struct Step {
    number: u64,
    position: Position,
    entry_revision: Revision,
    writes: Writes,
    backlog_bytes: usize,
}

/// An etcd transaction that stores the results of the oldest commands and deletes their entries.
pub(crate) struct Checkpoint {
    /// Keys and the revisions that they must have.
    pub(crate) guards: [(String, Revision); 2],
    pub(crate) writes: Writes,
}

pub(crate) struct Journal {
    pub(crate) store: Store,
    pub(crate) position: Position,
    pub(crate) checkpoint_revision: Revision,
    /// The size of the entries and writes that wait for a checkpoint.
    pub(crate) backlog_bytes: usize,
    /// The lowest epoch of this gateway's entries after a restore. See [`Journal::replace`].
    pub(crate) restored_epoch: i64,
    /// The sessions whose records have changed since the reaper last took this set. `None` means all.
    pub(crate) changed_sessions: Mutex<Option<HashSet<i64>>>,
    /// Whether a node has had an ACL that protects it. The next checkpoint stores that in [`PROTECTED`].
    pub(crate) was_protected: bool,
    steps: VecDeque<Step>,
    /// The built-in nodes, which are stored with the first entry. An unused tree has no keys.
    initial: Writes,
}

impl Journal {
    pub(crate) fn load(prefix: String, replica: Arc<SharedKeyspace>) -> Self {
        let store = || Store::new(prefix.clone(), Arc::clone(&replica));
        let stored = store();
        let names = stored.names(UNDO).into_iter();
        let parts: Vec<_> = names.map(|name| [UNDO, &name].concat()).collect();
        let undo = |key: &String| stored.load::<Undo>(key).unwrap_or_default();
        // Parts of a step are stored. Execute its command again on the keys as they were before.
        let mut before = store();
        let values = parts.iter().flat_map(undo).collect();
        before.write(0, &Writes { values, bytes: 0 });
        let mut journal = Self::replay(before, &[]);
        if parts.iter().all(|key| journal.drop_part(key, &undo(key))) {
            journal
        } else {
            Self::replay(store(), &parts)
        }
    }

    /// Builds the tree from all keys under `prefix` at `revision`.
    pub(crate) fn of_records(prefix: &str, revision: Revision, records: Vec<Record>) -> Self {
        let limits = HistoryLimits {
            bytes: 1 << 20,
            revisions: 1,
        };
        let keys = SharedKeyspace::new(Keyspace::restore(limits, revision, records));
        Self::load(prefix.to_owned(), Arc::new(keys))
    }

    /// Executes all entries. The next checkpoint deletes the `invalid` keys.
    fn replay(mut store: Store, invalid: &[String]) -> Self {
        let mut txn = Transaction::new(&store, 0, 0, 0);
        txn.create_built_in_nodes();
        let mut initial = txn.writes;
        invalid.iter().for_each(|key| initial.delete(key.clone()));
        store.write(0, &initial);
        let names = store.names(JOURNAL);
        let keys = names.iter().map(|name| [JOURNAL, name].concat());
        let mut entries: Vec<_> = keys.filter_map(|key| store.stored(&key)).collect();
        entries.sort_by_key(Record::mod_revision);
        let mut journal = Self {
            position: store.load(CHECKPOINT).unwrap_or_default(),
            checkpoint_revision: store.stored_revision(CHECKPOINT),
            backlog_bytes: 0,
            restored_epoch: 0,
            changed_sessions: Mutex::new(None),
            was_protected: store.stored(PROTECTED).is_some(),
            steps: VecDeque::new(),
            initial,
            store,
        };
        for entry in &entries {
            journal.execute(entry, &mut drop);
        }
        journal
    }

    /// Continues with the journal of a new or rolled-back replica.
    ///
    /// A restore of etcd loses commands, but need not start an epoch. The gateway's next entry then starts one in the
    /// tree, which skips the lost zxids and begins a grace period like a failover.
    pub(crate) fn replace(&mut self, loaded: Self) {
        let last_entry = loaded.steps.back().map(|step| step.entry_revision);
        let written = loaded
            .checkpoint_revision
            .max(last_entry.unwrap_or_default());
        let idle = loaded.store.replica.revision().get() - written.get();
        let is_restored = loaded.position.zxid < self.position.zxid
            || (written > Revision::ZERO && idle >= RESTORE_REVISIONS);
        let restored_epoch = if is_restored {
            (self.position.epoch.max(loaded.position.epoch)).saturating_add(1)
        } else {
            0
        };
        *self = Self {
            restored_epoch: restored_epoch.max(self.restored_epoch),
            ..loaded
        };
    }

    /// Applies a change of the replica. Returns false if it was neither a new entry nor the
    /// checkpoint that this gateway would have written. The journal is then loaded again.
    pub(crate) fn apply(
        &mut self,
        change: &Change,
        observe: &mut dyn FnMut(CommandResult),
    ) -> bool {
        let is_new = |event: &meridian_keyspace::Event| event.record.fields().version == 1;
        let changes: Vec<KeyChange<'_>> = (change.events.iter())
            .filter_map(|event| Some((self.store.relative_key(&event.record)?, event)))
            .filter(|(key, _)| !key.starts_with(GATEWAYS) && *key != FAILOVER)
            .filter(|(key, event)| !(is_value_key(key) && is_new(event)))
            .collect();
        let part = (changes.iter()).find(|(key, event)| key.starts_with(UNDO) && is_new(event));
        match (&changes[..], part) {
            ([], _) => {}
            ([(key, entry)], _) if key.starts_with(JOURNAL) && is_new(entry) => {
                self.execute(&entry.record, observe)
            }
            (_, Some((key, _))) if self.accept_part(key, &changes) => {}
            (_, None) if self.accept_checkpoint(&changes) => {}
            _ => {
                *self = Self {
                    restored_epoch: self.restored_epoch,
                    ..Self::load(self.store.prefix.clone(), Arc::clone(&self.store.replica))
                };
                return false;
            }
        }
        true
    }

    fn execute(&mut self, entry: &Record, observe: &mut dyn FnMut(CommandResult)) {
        let Some(key) = self.store.relative_key(entry) else {
            return;
        };
        let mut input = value_of(entry);
        let revision = entry.mod_revision();
        let entry_bytes = input.len();
        let header: EntryHeader = decode(&mut input).unwrap_or_default();
        if self.position.entry != key {
            self.position.entry = key.to_owned().into();
            self.position.commands = 0;
            self.position.excess_bytes = 0;
        }
        let mut writes = std::mem::take(&mut self.initial);
        self.enter_epoch(header.epoch, &mut writes);
        let commands = std::iter::from_fn(|| {
            let remaining = input.len();
            Some((decode::<Command>(&mut input).ok()?, remaining - input.len()))
        });
        for (command, bytes) in commands.skip(self.position.commands as usize) {
            // Record the previous command's writes. Those of the last command are recorded after
            // the loop, in the same step as the deletion of the entry.
            self.record(revision, writes, 0);
            let mut txn = Transaction::new(
                &self.store,
                self.position.zxid.saturating_add(1),
                header.time_ms,
                bytes,
            );
            txn.values = command.values();
            let mut reply = command.execute(&mut txn);
            if command.is_client_write() && !self.position.admit(bytes, &txn.writes) {
                txn.roll_back();
                reply = Err(Error::Throttled);
            }
            self.was_protected = self.was_protected || txn.has_used_protected_node();
            let Transaction { zxid, events, .. } = txn;
            writes = txn.writes;
            for unused in &command.values()[txn.values_used..] {
                unused
                    .key
                    .0
                    .iter()
                    .for_each(|key| writes.delete(key.clone()));
            }
            if let Some(changed) = self.changed_sessions.get_mut() {
                let keys = writes.values.range(SESSIONS.to_owned()..);
                changed.extend(keys.map_while(|(key, _)| parse_id(key.strip_prefix(SESSIONS)?)));
            }
            self.position.zxid = zxid;
            self.position.commands += 1;
            observe(CommandResult {
                command,
                zxid,
                reply,
                events,
            });
        }
        writes.delete(key.to_owned());
        self.record(revision, writes, entry_bytes);
    }

    /// After a move of the home, skips all zxids that the former home may have used.
    fn enter_epoch(&mut self, epoch: i64, writes: &mut Writes) {
        let Position {
            zxid,
            epoch: previous,
            ..
        } = self.position;
        if epoch > previous {
            let skipped = 2 * epoch_steps(previous, epoch);
            self.position.zxid = ((zxid >> 32) + skipped).saturating_mul(1 << 32);
            self.position.epoch = epoch;
            writes.put(id_key(ZXID_GAPS, zxid), self.position.zxid);
        }
    }

    fn record(&mut self, entry_revision: Revision, writes: Writes, entry_bytes: usize) {
        let number = self.steps.back().map_or(0, |step| step.number) + 1;
        let backlog_bytes = STEP_BYTES + writes.bytes + entry_bytes;
        self.store.write(number, &writes);
        self.backlog_bytes += backlog_bytes;
        self.steps.push_back(Step {
            number,
            position: self.position.clone(),
            entry_revision,
            writes,
            backlog_bytes,
        });
    }

    /// Returns the epoch of the last failover or restore that may have lost acknowledged writes, or `None` once a
    /// gateway has recorded the end of its grace period.
    ///
    /// In that period a client of the former home may still rely on an ephemeral node that was
    /// lost. So no client may create an ephemeral node, or resume a session that owns one.
    pub(crate) fn failover_in_grace_period(&self) -> Option<i64> {
        let record = self
            .store
            .replica
            .read(|keys| keys.get(topology::KEY).cloned());
        // Not verified: whoever can forge the record can also write the tree's keys.
        let record = record.and_then(|record| Topology::parse(record.fields().value).ok());
        let own = self.position.epoch.max(self.restored_epoch);
        let epoch = match record {
            Some(record) if record.epoch.get() as i64 >= own => {
                let mut epochs = record.succession.iter();
                let last = epochs.rfind(|entry| entry.lossy && !entry.synchronous);
                let failover = last.map_or(0, |entry| entry.epoch.get() as i64);
                failover.max(self.restored_epoch)
            }
            // Only a restore puts the tree ahead of the home's epoch.
            _ => own,
        };
        (self.store.load(FAILOVER).unwrap_or(0) < epoch).then_some(epoch)
    }

    /// Returns the oldest position that no checkpoint covers.
    pub(crate) fn oldest_pending(&self) -> Option<&Position> {
        self.steps.front().map(|step| &step.position)
    }

    pub(crate) fn checkpoint(&self) -> Option<Checkpoint> {
        let budget = (self.backlog_bytes / CHECKPOINTS_PER_BACKLOG)
            .clamp(CHECKPOINT_BYTES_MIN, CHECKPOINT_BYTES_MAX);
        let mut steps = self.steps.range(self.first_with_writes()?..);
        let mut last = steps.next()?;
        let mut writes = if let Some(part) = self.part(last, budget.max(PART_BYTES_MIN)) {
            part
        } else {
            let mut writes = last.writes.clone();
            for step in steps {
                if writes.bytes + step.writes.bytes > budget {
                    break;
                }
                writes.extend(&step.writes);
                last = step;
            }
            writes.put(CHECKPOINT.to_owned(), &last.position);
            writes
        };
        // Short-lived nodes, such as those of locks, never become keys.
        writes
            .values
            .retain(|key, value| value.is_some() || self.store.stored(key).is_some());
        if self.was_protected && self.store.stored(PROTECTED).is_none() {
            writes.set(PROTECTED.to_owned(), Some(Bytes::new()));
        }
        // The second guard fails if a failover has lost any of the entries.
        let entry = String::from_utf8_lossy(&last.position.entry).into_owned();
        let guards = [
            (CHECKPOINT.to_owned(), self.checkpoint_revision),
            (entry, last.entry_revision),
        ];
        Some(Checkpoint { guards, writes })
    }

    fn first_with_writes(&self) -> Option<usize> {
        self.steps.iter().position(|step| step.writes.bytes > 0)
    }

    /// Returns some writes of a step that exceeds `budget`, and what is needed to undo them. The position stays, and
    /// the step's last checkpoint deletes all undo records.
    fn part(&self, step: &Step, budget: usize) -> Option<Writes> {
        let mut part = Writes::default();
        let mut undo = Undo::new();
        let mut undo_bytes = 0;
        for (key, value) in step
            .writes
            .values
            .iter()
            .filter(|(key, _)| is_divisible(key))
        {
            let old = undo_value(key, self.store.stored(key).as_ref());
            undo_bytes += key.len() + old.as_ref().map_or(0, Bytes::len);
            if part.bytes > 0 && part.bytes + undo_bytes + Writes::size(key, value) > budget {
                part.put(id_key(UNDO, self.checkpoint_revision.get()), undo);
                let position: Position = self.store.load(CHECKPOINT).unwrap_or_default();
                part.put(CHECKPOINT.to_owned(), position);
                return Some(part);
            }
            part.set(key.clone(), value.clone());
            undo.push((key.clone(), old));
        }
        None
    }

    /// Removes the writes of a stored part from their step. Returns false if the part has other writes.
    fn drop_part(&mut self, undo_key: &str, undo: &Undo) -> bool {
        let Some(step) = self.first_with_writes().map(|index| &mut self.steps[index]) else {
            return false;
        };
        step.writes.delete(undo_key.to_owned());
        undo.iter().all(|(key, _)| {
            let stored = self.store.stored(key).as_ref().map(value_of);
            let is_own = is_divisible(key) && step.writes.values.get(key) == Some(&stored);
            step.writes.remove(key);
            self.store.trim(key, step.number);
            is_own
        })
    }

    /// Returns whether the changes are a part of the oldest step, with a correct undo record.
    fn accept_part(&mut self, undo_key: &str, changes: &[KeyChange<'_>]) -> bool {
        let undo: Undo = self.store.load(undo_key).unwrap_or_default();
        let mut expected: HashMap<_, _> =
            undo.iter().map(|(key, old)| (key.as_str(), old)).collect();
        self.checkpoint_revision = self.store.stored_revision(CHECKPOINT);
        let matches = changes.iter().all(|(key, event)| {
            let old = undo_value(key, event.previous.as_ref());
            match *key {
                CHECKPOINT => old == Some(value_of(&event.record)),
                _ => *key == undo_key || expected.remove(key) == Some(&old),
            }
        });
        matches && expected.values().all(|old| old.is_none()) && self.drop_part(undo_key, &undo)
    }

    /// Drops the steps that a checkpoint covers. Returns whether it stored exactly their writes.
    fn accept_checkpoint(&mut self, changes: &[KeyChange<'_>]) -> bool {
        let position = self.store.load::<Position>(CHECKPOINT);
        let Some(last) = self
            .steps
            .iter()
            .position(|step| Some(&step.position) == position.as_ref())
        else {
            return false;
        };
        let number = self.steps[last].number;
        self.checkpoint_revision = self.store.stored_revision(CHECKPOINT);
        let mut expected = HashMap::new();
        for step in self.steps.drain(..=last) {
            self.backlog_bytes -= step.backlog_bytes;
            expected.extend(step.writes.values);
        }
        expected.keys().for_each(|key| self.store.trim(key, number));
        let matches = changes.iter().filter(|(key, _)| *key != CHECKPOINT).all(
            |(key, meridian_keyspace::Event { record, .. })| {
                let stored = (!record.is_tombstone()).then(|| record.fields().value);
                expected
                    .remove(*key)
                    .is_some_and(|value| value.as_deref() == stored)
            },
        );
        matches
            && expected
                .iter()
                .all(|(key, value)| value.is_none() && self.store.stored(key).is_none())
    }
}

/// Returns whether a part may contain the key. Entries and undo records are deleted last.
fn is_divisible(key: &str) -> bool {
    !key.starts_with(JOURNAL) && !key.starts_with(UNDO)
}

/// Returns what an undo record keeps of a key. Commands never read data.
fn undo_value(key: &str, record: Option<&Record>) -> Option<Bytes> {
    if key.starts_with(DATA) {
        return None;
    }
    let value = value_of(record?);
    Some(value.slice(..value.len().min(UNDO_VALUE_BYTES_MAX)))
}

/// Grows with `epoch`, so that a second restore of one backup skips the zxids that followed the first.
fn epoch_steps(previous: i64, epoch: i64) -> i64 {
    let by_clock = epoch / CLOCK_EPOCHS_PER_STEP - previous.max(0) / CLOCK_EPOCHS_PER_STEP;
    match (
        CLOCK_EPOCHS.contains(&previous),
        CLOCK_EPOCHS.contains(&epoch),
    ) {
        (_, false) => epoch.saturating_sub(previous).min(EPOCH_STEP_MAX),
        (false, true) => EPOCH_STEP_MAX + by_clock,
        (true, true) => by_clock.max(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_restore_of_a_backup_skips_more_zxids_than_the_first_and_a_failover() {
        let first = 31_000_000_000;
        for backup in [1, first - 86_400_000] {
            let used = epoch_steps(backup, first) + epoch_steps(first, first + 10_000);
            assert!(epoch_steps(backup, first + 110_000) > used);
        }
        assert!(2 * epoch_steps(0, *CLOCK_EPOCHS.end()) < i64::from(i32::MAX));
    }
}
