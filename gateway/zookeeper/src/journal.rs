//! Executes the journal and prepares checkpoints, without I/O or clocks.
//!
//! The tree is always a function of the replica's current keys: the stored nodes, plus the journal
//! entries in revision order. A gateway that has just started therefore agrees with all others.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use meridian_keyspace::{Change, Record, Revision, SharedKeyspace};
use meridian_revlog::topology::{self, Topology};

use crate::{
    command::Command,
    jute::{decode, records},
    proto::{Error, Reply},
    store::{
        CHECKPOINT, FAILOVER, GATEWAYS, JOURNAL, Store, WRITES_BYTES_MAX, Writes, ZXID_GAPS,
        id_key, value_of,
    },
    tree::{Event, Transaction},
};

/// The memory of a [`Step`] without its writes.
const STEP_BYTES: usize = 128;

/// The largest epoch increase that `enter_epoch` counts. This limits how many zxids one entry can skip.
const EPOCH_STEP_MAX: i64 = 1 << 20;

/// A small request can rewrite nodes with large ACLs, and every gateway keeps the results in
/// memory. Writes are therefore limited: each request may write this many times its own size. Beyond
/// that, all requests of one journal entry together may write another `EXCESS_BYTES_MAX` bytes.
const AMPLIFICATION_MAX: usize = 16;
const EXCESS_BYTES_MAX: i64 = 4 << 20;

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
        let fits = total <= EXCESS_BYTES_MAX;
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

/// Writes that a checkpoint stores together or not at all.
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
    steps: VecDeque<Step>,
    /// The built-in nodes, which are stored with the first entry. An unused tree has no keys.
    initial: Writes,
}

impl Journal {
    pub(crate) fn load(prefix: String, replica: Arc<SharedKeyspace>) -> Self {
        let mut store = Store::new(prefix, replica);
        let mut txn = Transaction::new(&store, 0, 0);
        txn.create_built_in_nodes();
        let initial = txn.writes;
        store.write(0, &initial);
        let names = store.names(JOURNAL);
        let mut entries: Vec<_> = names
            .iter()
            .filter_map(|name| store.stored(&[JOURNAL, name].concat()))
            .collect();
        entries.sort_by_key(Record::mod_revision);
        let mut journal = Self {
            position: store.load(CHECKPOINT).unwrap_or_default(),
            checkpoint_revision: store.stored_revision(CHECKPOINT),
            backlog_bytes: 0,
            restored_epoch: 0,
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
        let restored_epoch = match is_restored {
            true => (self.position.epoch.max(loaded.position.epoch)).saturating_add(1),
            false => 0,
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
        let records = change.events.iter().map(|event| &event.record);
        let records: Vec<_> = records
            .filter_map(|record| Some((self.store.relative_key(record)?, record)))
            .filter(|(key, _)| !key.starts_with(GATEWAYS) && *key != FAILOVER)
            .collect();
        match records[..] {
            [] => {}
            [(key, entry)] if key.starts_with(JOURNAL) && entry.fields().version == 1 => {
                self.execute(entry, observe)
            }
            _ if self.accept_checkpoint(&records) => {}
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
        let (revision, entry_bytes) = (entry.mod_revision(), input.len());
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
            );
            let mut reply = command.execute(&mut txn);
            if matches!(&command, Command::Request { request, .. } if request.is_write())
                && !self.position.admit(bytes, &txn.writes)
            {
                txn.roll_back();
                reply = Err(Error::Throttled);
            }
            let Transaction { zxid, events, .. } = txn;
            writes = txn.writes;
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
            let skipped = 2 * epoch.saturating_sub(previous).min(EPOCH_STEP_MAX);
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
        let (mut writes, mut last) = (Writes::default(), None);
        for step in &self.steps {
            if writes.bytes > 0 && writes.bytes + step.writes.bytes > WRITES_BYTES_MAX {
                break;
            }
            step.writes
                .values
                .iter()
                .for_each(|(key, value)| writes.set(key.clone(), value.clone()));
            last = Some(step);
        }
        let last = last?;
        // Short-lived nodes, such as those of locks, never become keys.
        writes
            .values
            .retain(|key, value| value.is_some() || self.store.stored(key).is_some());
        writes.put(CHECKPOINT.to_owned(), &last.position);
        // The second guard fails if a failover has lost any of the entries.
        let entry = String::from_utf8_lossy(&last.position.entry).into_owned();
        let guards = [
            (CHECKPOINT.to_owned(), self.checkpoint_revision),
            (entry, last.entry_revision),
        ];
        Some(Checkpoint { guards, writes })
    }

    /// Drops the steps that a checkpoint covers. Returns whether it stored exactly their writes.
    fn accept_checkpoint(&mut self, records: &[(&str, &Record)]) -> bool {
        let position = self.store.load::<Position>(CHECKPOINT);
        let Some(last) = self
            .steps
            .iter()
            .position(|step| Some(&step.position) == position.as_ref())
        else {
            return false;
        };
        self.store.trim(self.steps[last].number);
        self.checkpoint_revision = self.store.stored_revision(CHECKPOINT);
        let mut expected = std::collections::HashMap::new();
        for step in self.steps.drain(..=last) {
            self.backlog_bytes -= step.backlog_bytes;
            expected.extend(step.writes.values);
        }
        let matches = records
            .iter()
            .filter(|(key, _)| *key != CHECKPOINT)
            .all(|(key, record)| {
                let stored = (!record.is_tombstone()).then(|| record.fields().value);
                expected
                    .remove(*key)
                    .is_some_and(|value| value.as_deref() == stored)
            });
        matches
            && expected
                .iter()
                .all(|(key, value)| value.is_none() && self.store.stored(key).is_none())
    }
}
