//! Range queries, with etcd's rules for filtering, sorting and limiting.
//!
//! Records are read in key order, then filtered, sorted and limited. Two details follow etcd:
//!
//! - If the sort target is not the key and there is neither a sort order nor a filter, only the first
//!   `limit + 1` keys are read and sorted, in ascending order.
//! - Equal records stay in key order. etcd's sort does the same for up to twelve records.

use crate::{KeySpan, Record, Revision};

/// The parameters of etcd's `RangeRequest`.
#[derive(Clone, Copy, Debug)]
pub struct RangeQuery<'a> {
    /// The keys to read.
    pub span: KeySpan<'a>,
    /// The revision to read at, or `None` for the current one.
    pub revision: Option<Revision>,
    /// Maximum number of records, or zero for no limit.
    pub limit: usize,
    /// The field to sort by.
    pub sort_target: SortTarget,
    /// The sort direction.
    pub sort_order: SortOrder,
    /// Limits on the records' revisions.
    pub filter: RevisionFilter,
    /// Whether to return only the number of keys.
    pub count_only: bool,
}

impl<'a> RangeQuery<'a> {
    /// Reads all of `span` at the current revision, in key order.
    pub fn of(span: KeySpan<'a>) -> Self {
        Self {
            span,
            revision: None,
            limit: 0,
            sort_target: SortTarget::Key,
            sort_order: SortOrder::None,
            filter: RevisionFilter::default(),
            count_only: false,
        }
    }

    /// Returns whether the query neither sorts nor filters, so that a scan can stop at the limit.
    pub fn is_plain_scan(&self) -> bool {
        !self.needs_sorting() && self.filter == RevisionFilter::default()
    }

    /// Returns whether etcd's `RangeStream` accepts the query. It allows a sort target without an order, which still sorts.
    pub fn is_streamable(&self) -> bool {
        let is_default_order = self.sort_order == SortOrder::None || !self.needs_sorting();
        is_default_order && self.filter == RevisionFilter::default()
    }

    pub(crate) fn needs_sorting(&self) -> bool {
        self.sort_target != SortTarget::Key || self.sort_order == SortOrder::Descend
    }

    /// Returns how many records to read. One more than the limit shows whether there are more.
    pub(crate) fn read_limit(&self) -> usize {
        let sorts_all = self.needs_sorting()
            && (self.sort_order != SortOrder::None || self.filter != RevisionFilter::default());
        if self.count_only {
            0
        } else if self.limit == 0 || sorts_all {
            usize::MAX
        } else {
            self.limit.saturating_add(1)
        }
    }

    /// Sorts `records`, which must be in key order, and applies the limit.
    pub(crate) fn sort(&self, mut records: Vec<Record>) -> Vec<Record> {
        let descend = self.sort_order == SortOrder::Descend;
        // Reversing before and after a stable sort keeps equal records in key order.
        if descend {
            records.reverse();
        }
        match self.sort_target {
            SortTarget::Key => {}
            SortTarget::Version => records.sort_by_cached_key(|r| r.fields().version),
            SortTarget::Create => records.sort_by_cached_key(|r| r.fields().create_revision),
            SortTarget::Mod => records.sort_by_cached_key(Record::mod_revision),
            SortTarget::Value => {
                // This decodes each record once, and not for each comparison.
                let mut order: Vec<_> = records.iter().map(|r| (r.fields().value, r)).collect();
                order.sort_by_key(|(value, _)| *value);
                records = order.into_iter().map(|(_, r)| r.clone()).collect();
            }
        }
        if descend && self.sort_target != SortTarget::Key {
            records.reverse();
        }
        if self.limit > 0 {
            records.truncate(self.limit);
        }
        records
    }
}

/// The field to sort by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum SortTarget {
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// The sort direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum SortOrder {
    None,
    Ascend,
    Descend,
}

/// Inclusive limits on a record's revisions. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct RevisionFilter {
    pub min_mod: i64,
    pub max_mod: i64,
    pub min_create: i64,
    pub max_create: i64,
}

impl RevisionFilter {
    pub(crate) fn matches(&self, record: &Record) -> bool {
        if *self == Self::default() {
            return true;
        }
        let fields = record.fields();
        let within = |n, min, max| (min == 0 || n >= min) && (max == 0 || n <= max);
        within(fields.mod_revision.get(), self.min_mod, self.max_mod)
            && within(
                fields.create_revision.get(),
                self.min_create,
                self.max_create,
            )
    }
}

/// The result of a range query, apart from its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeSummary {
    /// The keyspace's current revision, for the response header.
    pub current: Revision,
    /// The number of keys in the range, before the filter and the limit.
    pub count: i64,
    /// Whether the limit excluded some records.
    pub more: bool,
}

/// A revision cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ReadError {
    #[error("revision is below the compacted revision {compacted}")]
    Compacted { compacted: Revision },
    #[error("revision is older than the local history, which begins at {floor}")]
    Evicted { floor: Revision },
    #[error("revision is in the future: the newest is {current}")]
    Future { current: Revision },
}
