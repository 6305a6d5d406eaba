//! Both clusters read in key order, cut into chunks of the same stretch of keys.
//!
//! Invariant: chunks follow one another without a gap, and a chunk has every key of its stretch from
//! both sides. At most one page of each side is kept. A read that fails on the way is asked again
//! for a while; a refusal is not.

use std::{collections::VecDeque, time::Duration};

use meridian_home::{
    CallError, Outcome,
    cluster::{Cluster, KeyScan, is_compacted},
};
use meridian_keyspace::{Record, Revision};
use meridian_runtime::Backoff;
use tokio::time::{Instant, timeout_at};

use super::{
    Side, VerifyError,
    compare::Chunk,
    keys::{Section, Subject, range_of},
};

/// How long one page is asked for again: an election, and a member that is restarted.
const PAGE_PATIENCE: Duration = Duration::from_secs(60);

/// Pauses between two questions for one page.
const PAGE_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// A walk through one section.
pub(super) struct Walk<'a> {
    subject: &'a Subject,
    section: &'a Section,
    home: Reader,
    standby: Reader,
}

impl<'a> Walk<'a> {
    pub(super) fn begin(
        (home, standby): (&Cluster, &Cluster),
        (home_at, standby_at): (Revision, Revision),
        subject: &'a Subject,
        section: &'a Section,
    ) -> Self {
        Self {
            subject,
            section,
            home: Reader::new(Side::Home, home, &section.home, home_at),
            standby: Reader::new(Side::Standby, standby, &section.standby, standby_at),
        }
    }

    /// The next chunk; none at the end of both sides.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Chunk>, VerifyError> {
        let (home, standby) = tokio::join!(self.home.fill(), self.standby.fill());
        home?;
        standby?;
        if self.home.is_over() && self.standby.is_over() {
            return Ok(None);
        }
        // No page reaches further than the shorter of both: what lies behind it waits.
        let reach = match (self.home.reach(), self.standby.reach()) {
            (Some(home), Some(standby)) => Some(home.min(standby)),
            (home, standby) => home.or(standby),
        };
        let reach = reach.map(<[u8]>::to_vec);
        let covers = |suffix: &[u8]| self.subject.covers(self.section, suffix);
        Ok(Some(Chunk {
            home: self.home.take(reach.as_deref(), covers),
            standby: self.standby.take(reach.as_deref(), covers),
        }))
    }
}

/// One side of it.
struct Reader {
    place: Side,
    scan: KeyScan,
    prefix_len: usize,
    at: Revision,
    /// Read and not yet in a chunk.
    rows: VecDeque<Record>,
    is_read: bool,
}

impl Reader {
    fn new(place: Side, cluster: &Cluster, prefix: &[u8], at: Revision) -> Self {
        Self {
            place,
            scan: cluster.scan(&range_of(prefix), at),
            prefix_len: prefix.len(),
            at,
            rows: VecDeque::new(),
            is_read: false,
        }
    }

    fn is_over(&self) -> bool {
        self.is_read && self.rows.is_empty()
    }

    /// How far the rows are complete; none when that is to the end.
    fn reach(&self) -> Option<&[u8]> {
        match self.rows.back() {
            Some(last) if !self.is_read => Some(&last.key()[self.prefix_len..]),
            Some(_) | None => None,
        }
    }

    /// Reads a page when the last one is used up.
    async fn fill(&mut self) -> Result<(), VerifyError> {
        if self.is_read || !self.rows.is_empty() {
            return Ok(());
        }
        match self.page().await? {
            Some(page) => self.rows = page.into(),
            None => self.is_read = true,
        }
        Ok(())
    }

    async fn page(&mut self) -> Result<Option<Vec<Record>>, VerifyError> {
        let until = Instant::now() + PAGE_PATIENCE;
        let mut backoff = Backoff::new(PAGE_PAUSE.0, PAGE_PAUSE.1);
        loop {
            let error = match timeout_at(until, self.scan.next_page()).await {
                Ok(Ok(page)) => return Ok(page),
                Ok(Err(error)) => error,
                Err(_) => CallError::deadline_exceeded(Outcome::Unknown),
            };
            if is_compacted(&error) {
                return Err(VerifyError::compacted(self.place, self.at));
            }
            let is_final = error.outcome == Outcome::Rejected && !is_passing(&error);
            if is_final || Instant::now() >= until {
                return Err(VerifyError::call(self.place, "read its keys", error));
            }
            backoff.pause().await;
        }
    }

    /// The rows up to `reach` that are compared.
    fn take(&mut self, reach: Option<&[u8]>, covers: impl Fn(&[u8]) -> bool) -> Vec<Record> {
        let prefix = self.prefix_len;
        let end = match reach {
            Some(reach) => self
                .rows
                .partition_point(|row| &row.key()[prefix..] <= reach),
            None => self.rows.len(),
        };
        self.rows
            .drain(..end)
            .filter(|row| covers(&row.key()[prefix..]))
            .collect()
    }
}

/// Whether a refusal passes by itself: no leader, too many requests, a member that lags.
fn is_passing(error: &CallError) -> bool {
    use tonic::Code;
    matches!(error.code, Code::Unavailable | Code::ResourceExhausted)
        || meridian_home::cluster::is_future(error)
}
