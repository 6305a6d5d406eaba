//! Walks a snapshot of the home beside the standby's keys, and plans what makes them equal.
//!
//! Invariant: the snapshot's pages and the standby's are read once, in order, and one of each is
//! held. It writes nothing.

use std::{collections::VecDeque, sync::Arc};

use futures_core::stream::BoxStream;
use futures_util::{StreamExt, stream};
use meridian_keyspace::{KeyRange, Record};
use meridian_revlog::{SnapshotPages, LogSnapshot};

use super::{
    Ground, Stop,
    compare::{Column, Planned, Step},
};

/// What a page of the standby should weigh; its keys are chosen by the page before.
const PAGE_BYTES: usize = 1024 * 1024;
const PAGE_KEYS_FIRST: i64 = 256;
const PAGE_KEYS_MAX: i64 = 4096;

/// The walk's steps, in key order within each rule; a few thousand at a time at most.
pub(super) fn walk(
    ground: Arc<Ground>,
    snapshot: LogSnapshot,
) -> BoxStream<'static, Result<Vec<Planned>, Stop>> {
    let walk = Walk {
        column: Column::new(0, &ground.config.rules),
        ground,
        pages: Some(snapshot.pages),
        met: VecDeque::new(),
        page_keys: PAGE_KEYS_FIRST,
    };
    stream::try_unfold(Some(walk), |walk| async move {
        match walk {
            Some(walk) => walk.step().await.map(Some),
            None => Ok(None),
        }
    })
    .boxed()
}

struct Walk {
    ground: Arc<Ground>,
    /// None at the snapshot's end.
    pages: Option<SnapshotPages>,
    /// What of a page is mirrored and was not compared yet: the rule, the target, the record.
    met: VecDeque<(usize, Vec<u8>, Record)>,
    column: Column,
    page_keys: i64,
}

impl Walk {
    /// Goes on until something has to be read, and reads it.
    async fn step(mut self) -> Result<(Vec<Planned>, Option<Self>), Stop> {
        let mut plan = Vec::new();
        let ground = self.ground.clone();
        let rules = &ground.config.rules;
        loop {
            let stepped = match self.met.front() {
                Some((rule, target, record)) if *rule == self.column.rule() => {
                    let stepped = self.column.meet(rules, target, record, &mut plan);
                    if stepped == Step::Done {
                        self.met.pop_front();
                        continue;
                    }
                    stepped
                }
                // Keys of a later rule, or none at all any more: this rule is through.
                Some(_) => self.column.finish(rules, &mut plan),
                None if self.pages.is_none() => self.column.finish(rules, &mut plan),
                None => {
                    self.read_home().await?;
                    return Ok((plan, Some(self)));
                }
            };
            if stepped == Step::WantsPage {
                self.read_standby().await;
                return Ok((plan, Some(self)));
            }
            if self.column.rule() + 1 == rules.len() {
                return Ok((plan, None));
            }
            self.column = Column::new(self.column.rule() + 1, rules);
        }
    }

    async fn read_home(&mut self) -> Result<(), Stop> {
        let Some(pages) = &mut self.pages else {
            return Ok(());
        };
        match pages.next().await {
            Some(Ok(page)) => {
                let rules = &self.ground.config.rules;
                let met = page.into_iter().filter_map(|record| {
                    let (rule, target) = rules.target(record.key())?;
                    Some((rule, target, record))
                });
                self.met.extend(met);
            }
            Some(Err(error)) => {
                return Err(Stop::Later(format!("the snapshot broke off: {error}")));
            }
            None => self.pages = None,
        }
        Ok(())
    }

    async fn read_standby(&mut self) {
        let Some(from) = self.column.next() else {
            return;
        };
        let range = self.ground.config.rules.target_range(self.column.rule());
        let rest = KeyRange::from_wire(from, range.to_wire().1);
        let page = self.ground.page(rest, self.page_keys).await;
        let bytes: usize = page.records.iter().map(|r| r.encoded().len()).sum();
        if !page.records.is_empty() {
            let each = (bytes / page.records.len()).max(1);
            self.page_keys = ((PAGE_BYTES / each) as i64).clamp(1, PAGE_KEYS_MAX);
        }
        self.column.give(page.records, page.more);
    }
}
