//! Finds the revision at a time. Where clocks disagreed, all of them must lead to the same one (decision 0038).

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{
    catalog::{Link, Run},
    clock::TOLERANCE_MS,
    format::Header,
    replay::find,
    status::format_time,
    store::{ArchiveError, Result, Store},
};

/// The true times of the objects of some runs.
pub(crate) struct Timeline<'a> {
    store: &'a Store,
    runs: &'a [Run],
    /// By the number of an object: what may have to be added to its times. Never empty.
    corrections: BTreeMap<u64, Vec<i64>>,
}

impl<'a> Timeline<'a> {
    pub(crate) fn new(store: &'a Store, runs: &'a [Run]) -> Self {
        let links: Vec<_> = runs
            .iter()
            .flat_map(|run| &run.links)
            .map(|(link, _)| link)
            .collect();
        // A later step of the bucket's clock may have been its correction.
        let clocks = links.iter().map(|link| link.header.clock);
        let mut last_skews = BTreeMap::new();
        last_skews.extend(clocks.map(|clock| (clock.id, clock.skew_ms)));
        let candidates = |header: &Header| [0, header.clock.skew_ms, last_skews[&header.clock.id]];
        let confirmed = links
            .iter()
            .filter(|link| link.header.clock.id != 0 && candidates(&link.header) == [0; 3]);
        let witnesses: BTreeMap<_, _> = confirmed
            .map(|link| (link.last, link.header.time_ms as i64))
            .collect();

        let mut corrections = BTreeMap::new();
        for link in links {
            // A clock is ruled out if it contradicts the order of the objects whose times are confirmed.
            let before = witnesses.range(..link.last).next_back();
            let after = witnesses.range(link.last + 1..).next();
            let fits = |correction: &i64| {
                let time_ms = link.header.time_ms as i64 + correction;
                before.is_none_or(|(_, before)| time_ms >= before - 2 * TOLERANCE_MS)
                    && after.is_none_or(|(_, after)| time_ms <= after + 2 * TOLERANCE_MS)
            };
            let mut possible = candidates(&link.header).to_vec();
            if possible.iter().any(fits) {
                possible.retain(fits);
            }
            corrections.insert(link.last, possible);
        }
        Self {
            store,
            runs,
            corrections,
        }
    }

    /// When it may have been, if `link` says `time_ms`.
    pub(crate) fn bounds(&self, link: &Link, time_ms: u64) -> RangeInclusive<u64> {
        let mut earliest = u64::MAX;
        let mut latest = 0;
        for correction in &self.corrections[&link.last] {
            let margin = if *correction == 0 { 0 } else { TOLERANCE_MS };
            earliest = earliest.min(time_ms.saturating_add_signed(correction - margin));
            latest = latest.max(time_ms.saturating_add_signed(correction + margin));
        }
        earliest..=latest
    }

    /// Returns the true time for a time in `link`, unless the clocks leave it open.
    pub(crate) fn correct(&self, link: &Link, time_ms: u64) -> Option<u64> {
        let (earliest, latest) = self.bounds(link, time_ms).into_inner();
        let is_precise = latest - earliest <= 2 * TOLERANCE_MS as u64;
        is_precise.then_some(earliest.midpoint(latest))
    }

    /// Says when `revision` was made.
    pub(crate) async fn describe(&self, revision: i64) -> Result<String> {
        let mut links = self.runs.iter().flat_map(|run| &run.links);
        let mut made = None;
        if let Some((link, _)) =
            links.rfind(|(link, last)| (link.header.after + 1..=*last).contains(&revision))
        {
            made = match self.times(link, revision).await {
                // The revision of a snapshot can be restored without the log.
                Err(ArchiveError::Damaged(..)) => None,
                times => times?
                    .pop()
                    .filter(|(_, is_exact)| *is_exact)
                    .and_then(|(time_ms, _)| self.correct(link, time_ms)),
            };
        }
        let base = find(self.runs, revision).filter(|(_, base)| base.revision == revision);
        Ok(match (made, base) {
            (Some(time_ms), _) => format_time(time_ms),
            (None, Some((_, base))) => format!("{} or earlier", format_time(base.time_ms)),
            (None, None) => "an unknown time".to_owned(),
        })
    }

    /// Returns the last revision that was made at or before a moment within `time`, unless the log has a gap then.
    pub(crate) async fn revision_at(&self, time: RangeInclusive<u64>) -> Result<Option<i64>> {
        let Some((highest, is_covered)) = self.highest_at(*time.end()).await? else {
            return Ok(None);
        };
        let lowest = self.lowest_at(*time.start()).await?;
        if lowest == Some(highest) {
            return Ok(is_covered.then_some(highest));
        }
        let choice = match lowest {
            Some(lowest) => format!(
                "between {} and {}",
                lowest.min(highest),
                lowest.max(highest)
            ),
            None => format!("{highest} or an earlier one"),
        };
        Err(ArchiveError::Invalid(format!(
            "the revision at that time is {choice}: the clocks of the archiver and the bucket disagreed, or those \
             revisions were archived late and have no times. Choose one with --to-revision"
        )))
    }

    /// The revision before the first that may have been made after `time_ms`.
    async fn lowest_at(&self, time_ms: u64) -> Result<Option<i64>> {
        let is_later = |link, made_ms| *self.bounds(link, made_ms).end() > time_ms;
        let mut found = None;
        for run in self.runs {
            if is_later(&run.links[0].0, run.start().since_ms) {
                break;
            }
            for (link, last) in &run.links {
                if is_later(link, link.header.made_ms) {
                    let times = self.times(link, *last).await?;
                    if let Some(count) = times
                        .iter()
                        .position(|(made_ms, _)| is_later(link, *made_ms))
                    {
                        return Ok(Some(link.header.after + count as i64));
                    }
                }
            }
            found = Some(run.end().1);
        }
        Ok(found)
    }

    /// The last revision that may have been made by `time_ms`, and whether that time is certainly not in a gap.
    async fn highest_at(&self, time_ms: u64) -> Result<Option<(i64, bool)>> {
        let is_later = |link, made_ms| *self.bounds(link, made_ms).start() > time_ms;
        for (newer_runs, run) in self.runs.iter().rev().enumerate() {
            let Some(start) = run
                .links
                .iter()
                .rposition(|(link, _)| !is_later(link, link.header.since_ms))
            else {
                continue;
            };
            for (link, last) in &run.links[start..] {
                let times = self.times(link, *last).await?;
                if let Some(count) = times
                    .iter()
                    .position(|(made_ms, is_exact)| *is_exact && is_later(link, *made_ms))
                {
                    return Ok(Some((link.header.after + count as i64, true)));
                }
            }
            let ((_, last), complete) = (run.end(), run.complete());
            let is_covered = if let Some(end) = run.cut_end() {
                // Later times belong to a branch.
                let first_lost = self.times(end, *last + 1).await?.pop();
                first_lost.is_some_and(|(made_ms, is_exact)| is_exact && is_later(end, made_ms))
            } else {
                complete.header.is_current && is_later(complete, complete.header.time_ms)
            };
            return Ok(Some((*last, newer_runs == 0 || is_covered)));
        }
        Ok(None)
    }

    /// For each revision up to `last`: a time, and whether it was made then rather than earlier.
    async fn times(&self, link: &Link, last: i64) -> Result<Vec<(u64, bool)>> {
        if last <= link.header.after {
            return Ok(Vec::new());
        }
        let stamps = self.store.body(link).await?.stamps.into_iter();
        let kept = stamps.take((last - link.header.after) as usize);
        Ok(kept
            .map(|(time_ms, is_exact, _)| (time_ms, is_exact))
            .collect())
    }
}
