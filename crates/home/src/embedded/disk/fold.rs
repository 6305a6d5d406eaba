//! Compaction on disk: commits before the compacted revision move from the log into the base.
//!
//! Invariant: one fold is one transaction of bounded size, after which base and log together say
//! what they said before, without the history.

use redb::{ReadableTable, Table, WriteTransaction};

use super::{BASE, Disk, LOG, META, META_BASE, codec};

/// What one fold moves at most, so that writes wait no longer than for some milliseconds.
const COMPACTION_STEP_COMMITS: usize = 512;
const COMPACTION_STEP_BYTES: u64 = 4 << 20;

impl Disk {
    /// Whether commits wait to be folded.
    pub(in super::super) fn is_compacting(&self) -> bool {
        self.base < self.compacted - 1
    }

    /// Whether compaction at `revision` is done on disk.
    pub(in super::super) fn is_compacted_to(&self, revision: i64) -> bool {
        self.base >= revision - 1
    }

    /// Moves the next commits into the base.
    pub(in super::super) fn compact_step(&mut self) -> Result<(), redb::Error> {
        let transaction = self.begin()?;
        let step = self.move_to_base(&transaction)?;
        transaction
            .open_table(META)?
            .insert(META_BASE, step.base)?;
        transaction.commit()?;
        self.base = step.base;
        self.stored_bytes = self.stored_bytes + step.added - step.removed;
        Ok(())
    }

    fn move_to_base(&self, transaction: &WriteTransaction) -> Result<CompactionStep, redb::Error> {
        let mut log = transaction.open_table(LOG)?;
        let mut base = transaction.open_table(BASE)?;
        let mut step = CompactionStep {
            base: self.compacted - 1,
            added: 0,
            removed: 0,
        };
        let mut taken = 0;
        while let Some(revision) = first_below(&log, self.compacted)? {
            if taken == COMPACTION_STEP_COMMITS || step.removed >= COMPACTION_STEP_BYTES {
                step.base = revision - 1;
                break;
            }
            let row = log.remove(revision)?.expect("just found");
            step.removed += super::log_bytes(row.value().len());
            let commit = codec::decode_commit(revision, row.value()).map_err(codec::corrupted)?;
            for (sub_revision, record) in (0u32..).zip(&commit.records) {
                update_base(&mut base, sub_revision, record, &mut step)?;
            }
            taken += 1;
        }
        Ok(step)
    }
}

struct CompactionStep {
    base: i64,
    added: u64,
    removed: u64,
}

fn first_below(
    log: &Table<'_, i64, &'static [u8]>,
    compacted: i64,
) -> Result<Option<i64>, redb::Error> {
    let first = log.first()?;
    Ok(first
        .map(|(revision, _)| revision.value())
        .filter(|revision| *revision < compacted))
}

fn update_base(
    base: &mut Table<'_, &'static [u8], &'static [u8]>,
    sub_revision: u32,
    record: &meridian_keyspace::Record,
    step: &mut CompactionStep,
) -> Result<(), redb::Error> {
    let key = record.key();
    let replaced = if record.is_tombstone() {
        base.remove(key)?
    } else {
        let bytes = codec::encode_base(sub_revision, record);
        step.added += (key.len() + bytes.len()) as u64;
        base.insert(key, bytes.as_slice())?
    };
    if let Some(replaced) = replaced {
        step.removed += (key.len() + replaced.value().len()) as u64;
    }
    Ok(())
}
