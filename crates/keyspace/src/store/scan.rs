//! A range read that runs in limited steps.
//!
//! The keyspace may change between steps, as long as the scan's revision stays pinned.

use std::ops::Range;

use super::index::{Index, Leaf, Position};
use crate::{KeySpan, RangeQuery, RangeSummary, Record, Revision, SpanEnd};

/// The work that one step may do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// Keys and B-tree nodes to visit.
    pub(crate) visits: usize,
    /// Bytes to pass to the sink.
    pub(crate) bytes: usize,
}

impl Budget {
    pub(crate) const UNLIMITED: Self = Self {
        visits: usize::MAX,
        bytes: usize::MAX,
    };

    pub(crate) fn is_spent(&self) -> bool {
        self.visits == 0 || self.bytes == 0
    }
}

#[derive(Debug)]
pub(crate) struct RangeScan<'q> {
    query: RangeQuery<'q>,
    /// Keys that a scan of a range neither returns nor counts.
    pub(crate) excluded: Option<KeySpan<'q>>,
    pub(crate) at: Revision,
    /// The keyspace's revision when the scan started.
    current: Revision,
    /// The last key of the previous step.
    after: Option<Record>,
    /// After this many records, the scan only counts.
    read_limit: usize,
    taken: usize,
    count: i64,
    /// Buffers the records if the query needs sorting.
    collected: Option<Vec<Record>>,
}

impl<'q> RangeScan<'q> {
    pub(super) fn new(query: RangeQuery<'q>, current: Revision) -> Self {
        Self {
            query,
            excluded: None,
            at: query.revision.unwrap_or(current),
            current,
            after: None,
            read_limit: query.read_limit(),
            taken: 0,
            count: 0,
            collected: query.needs_sorting().then(Vec::new),
        }
    }

    /// Continues until the budget is spent. Returns whether the scan is complete.
    pub(super) fn advance(
        &mut self,
        index: &Index,
        budget: &mut Budget,
        sink: &mut dyn FnMut(&Record),
    ) -> bool {
        if matches!(self.query.span.end, SpanEnd::Single) {
            let found = index
                .get(self.query.span.start)
                .and_then(|entry| entry.at(self.at));
            if let Some(record) = found {
                self.visit(record, budget, sink);
            }
            return true;
        }
        if self.query.span.is_empty() {
            return true;
        }
        let mut start = match &self.after {
            Some(record) => index.seek_after(record.key()),
            None => index.seek(self.query.span.start),
        };
        let end = index.seek_end(&self.query.span);
        if let Some(excluded) = self.excluded {
            let gap = index.seek(excluded.start).min(end);
            if !self.walk(index, start, gap, budget, sink) || budget.is_spent() {
                return false;
            }
            start = start.max(index.seek_end(&excluded));
        }
        self.walk(index, start, end, budget, sink)
    }

    /// Returns the summary of a complete scan, and the records if they needed sorting.
    pub(crate) fn finish(&mut self) -> (RangeSummary, Vec<Record>) {
        let limit = self.query.limit;
        let more = limit > 0 && self.taken > limit;
        let summary = RangeSummary {
            current: self.current,
            count: self.count,
            more,
        };
        let collected = self
            .collected
            .take()
            .map(|records| self.query.sort(records));
        (summary, collected.unwrap_or_default())
    }

    fn walk(
        &mut self,
        index: &Index,
        mut position: Position,
        end: Position,
        budget: &mut Budget,
        sink: &mut dyn FnMut(&Record),
    ) -> bool {
        while position < end {
            let Some(branch) = index.branches().get(position.branch) else {
                break;
            };
            let covers_branch =
                position.leaf == 0 && position.entry == 0 && position.branch < end.branch;
            let next_branch = Position {
                branch: position.branch + 1,
                leaf: 0,
                entry: 0,
            };
            if covers_branch && self.only_counts() && branch.newest <= self.at {
                let last = branch.items().last().and_then(last_record);
                self.skip(branch.live, last, budget);
                position = next_branch;
            } else if let Some(leaf) = branch.items().get(position.leaf) {
                let stop = if (position.branch, position.leaf) == (end.branch, end.leaf) {
                    end.entry
                } else {
                    leaf.items().len()
                };
                if !self.walk_leaf(leaf, position.entry..stop, budget, sink) {
                    return false;
                }
                position.leaf += 1;
                position.entry = 0;
            } else {
                position = next_branch;
            }
            if budget.is_spent() && position < end {
                return false;
            }
        }
        true
    }

    /// Returns `false` if the budget was spent before the end of `part`.
    fn walk_leaf(
        &mut self,
        leaf: &Leaf,
        part: Range<usize>,
        budget: &mut Budget,
        sink: &mut dyn FnMut(&Record),
    ) -> bool {
        let is_unchanged = leaf.newest <= self.at;
        if is_unchanged && self.only_counts() && part == (0..leaf.items().len()) {
            self.skip(leaf.live, last_record(leaf), budget);
            return true;
        }
        for entry in &leaf.items()[part] {
            if budget.is_spent() {
                return false;
            }
            let visible = if is_unchanged {
                entry.live()
            } else {
                entry.at(self.at)
            };
            if let Some(record) = visible {
                self.visit(record, budget, sink);
            }
            budget.visits -= 1;
            if budget.is_spent() {
                self.after = Some(entry.latest().clone());
            }
        }
        true
    }

    fn only_counts(&self) -> bool {
        self.taken >= self.read_limit
    }

    /// Counts the keys of a leaf or branch without visiting them.
    fn skip(&mut self, live: usize, last: Option<&Record>, budget: &mut Budget) {
        self.count += live as i64;
        budget.visits = budget.visits.saturating_sub(1);
        if budget.is_spent() {
            self.after = last.cloned().or(self.after.take());
        }
    }

    fn visit(&mut self, record: &Record, budget: &mut Budget, sink: &mut dyn FnMut(&Record)) {
        self.count += 1;
        if self.only_counts() || !self.query.filter.matches(record) {
            return;
        }
        self.taken += 1;
        if let Some(collected) = &mut self.collected {
            collected.push(record.clone());
        } else if self.query.limit == 0 || self.taken <= self.query.limit {
            budget.bytes = budget.bytes.saturating_sub(record.encoded().len());
            sink(record);
        }
    }
}

fn last_record(leaf: &Leaf) -> Option<&Record> {
    leaf.items().last().map(|entry| entry.latest())
}
