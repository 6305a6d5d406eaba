//! A range at one revision, page by page in key order.
//!
//! Invariant: every page is of the same revision, and pages follow one another without a gap; a page
//! that failed can be asked for again. Pages are small, and etcd is not made to count all that is
//! left for each of them. It begins nothing again: when the revision is compacted away the scan is
//! over, with etcd's own error.

use meridian_keyspace::{KeyRange, KeySpan, Record, Revision, SpanEnd};
use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_keyspace::Commit;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};

use super::{Cluster, RangePage, RangeRead};
use crate::{
    CallError,
    stride::{PageCursor, NextPage, PageSummary},
};

/// Keys of the first page, from which the size of a record is learnt: 1.5 MiB each, the most that
/// etcd takes by default, would be 150 MiB.
const FIRST_PAGE_KEYS: i64 = 100;

/// The most keys of a page.
const PAGE_KEYS_MAX: i64 = 1_000;

/// What a page aims at. A page may be larger where records grow from one page to the next: etcd
/// bounds an answer's keys, not its bytes.
const PAGE_BYTES: usize = 1 << 20;

/// A walk through a range.
pub struct KeyScan {
    cluster: Cluster,
    /// None when every key has been asked for.
    stride: Option<PageCursor>,
    at: Revision,
    page_keys: i64,
}

impl Cluster {
    /// Goes through `range` as it was at `at`.
    pub fn scan(&self, range: &KeyRange, at: Revision) -> KeyScan {
        KeyScan {
            cluster: self.clone(),
            stride: stride(range.span()),
            at,
            page_keys: FIRST_PAGE_KEYS,
        }
    }
}

/// Reads the log through ordinary calls. This works over any home, but catches up more slowly than the log of a
/// [`RemoteHome`](crate::remote::RemoteHome) and does not detect a restored cluster.
#[async_trait]
impl Log for Cluster {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let revision = self.read_index().await?.revision;
        let all = KeySpan::ALL.to_owned();
        let keys_total = self.count(&all, Some(revision)).await?.unsigned_abs();
        let pages = stream::try_unfold(self.scan(&all, revision), |mut scan| async {
            Ok(scan.next_page().await?.map(|page| (page, scan)))
        });
        Ok(LogSnapshot { revision, keys_total, pages: pages.boxed() })
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let changes = self.home.watch_range(KeySpan::ALL.to_owned(), from).await?;
        let commits = changes.map_ok(|progress| progress.changes.iter().map(Commit::from).collect::<Vec<_>>());
        Ok(commits.try_filter(|commits| std::future::ready(!commits.is_empty())).err_into().boxed())
    }
}

impl KeyScan {
    /// The next page, never an empty one; none at the end. About 1 MiB, at most 1,000 records.
    ///
    /// # Errors
    /// As for [`Cluster::range`]; the same page can be asked for again.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Record>>, CallError> {
        while let Some(stride) = &mut self.stride {
            let read = RangeRead {
                at: Some(self.at),
                limit: self.page_keys,
                ..RangeRead::of(KeyRange::from_wire(&stride.key(), &stride.range_end()))
            };
            let page = self.cluster.range(read).await?;
            if stride.advance(page_summary(&page, self.page_keys)) == NextPage::Done {
                self.stride = None;
            }
            if !page.records.is_empty() {
                self.page_keys = next_page_keys(&page.records);
                return Ok(Some(page.records));
            }
        }
        Ok(None)
    }
}

fn stride(span: KeySpan<'_>) -> Option<PageCursor> {
    let first = if span.start.is_empty() {
        &[0]
    } else {
        span.start
    };
    match span.end {
        SpanEnd::Single => Some(PageCursor::between(first, Some([first, &[0]].concat()))),
        SpanEnd::Before(end) if end <= first => None,
        SpanEnd::Before(end) => Some(PageCursor::between(first, Some(end.to_vec()))),
        SpanEnd::Unbounded => Some(PageCursor::between(first, None)),
    }
}

fn page_summary(page: &RangePage, limit: i64) -> PageSummary<'_> {
    let ends = page.records.first().zip(page.records.last());
    PageSummary {
        ends: ends.map(|(first, last)| (first.key(), last.key())),
        keys: i64::try_from(page.records.len()).unwrap_or(i64::MAX),
        limit,
        count: page.count,
        more: page.more,
    }
}

/// How many keys the next page should have, after `records`.
fn next_page_keys(records: &[Record]) -> i64 {
    let bytes: usize = records.iter().map(|record| record.encoded().len()).sum();
    let record_bytes = (bytes / records.len().max(1)).max(1);
    let keys = i64::try_from(PAGE_BYTES / record_bytes).unwrap_or(PAGE_KEYS_MAX);
    keys.clamp(1, PAGE_KEYS_MAX)
}
