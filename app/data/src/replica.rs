//! The replica as a source of the past, with the times and authors that this node and its hub know.

use std::sync::Arc;

use meridian_engine::Engine;
use meridian_history::{Author, Budget, NOW, Past, PastError, Reach, Stamp, Stamps, Visitor};
use meridian_home::StampRequest;
use meridian_keyspace::{
    Change, KeyRange, Keyspace, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
};
use meridian_macros::async_trait;
use tokio::task::yield_now;

/// How many revisions are taken from the replica while it is locked.
const REVISIONS_PER_LOCK: usize = 1024;

/// The past that an engine's replica has.
pub struct ReplicaPast(pub Arc<Engine>);

impl ReplicaPast {
    pub(crate) fn keyspace(&self) -> Result<Arc<SharedKeyspace>, PastError> {
        self.0
            .replica()
            .ok_or_else(|| PastError::Unavailable("the replica is loading".to_owned()))
    }
}

/// Returns the changes from `from` on that may concern `range`, and the last revision that they cover. Returns `None` if the
/// replica no longer has `from`.
fn next_changes(
    keys: &Keyspace,
    range: &KeyRange,
    from: Revision,
) -> Option<(Vec<Arc<Change>>, Revision)> {
    keys.change(from)?;
    // A few quiet keys know their own revisions.
    if let Some(revisions) = keys.revisions_in(range.span(), from, REVISIONS_PER_LOCK) {
        let changes = revisions
            .into_iter()
            .map(|revision| keys.change(revision).cloned());
        return Some((changes.collect::<Option<_>>()?, keys.revision()));
    }
    let changes: Vec<_> = keys
        .changes(from)
        .take(REVISIONS_PER_LOCK)
        .cloned()
        .collect();
    let last = changes.last()?.revision;
    Some((changes, last))
}

#[async_trait]
impl Past for ReplicaPast {
    fn name(&self) -> &'static str {
        "this node's replica"
    }

    async fn reach(&self) -> Result<Vec<Reach>, PastError> {
        Ok(vec![self.keyspace()?.read(|keys| Reach {
            first: keys.floor().max(keys.first_change().previous()),
            last: keys.revision(),
        })])
    }

    async fn changes(
        &self,
        range: &KeyRange,
        mut after: Revision,
        until: Revision,
        _: &Budget,
        visit: Visitor<'_, (Change, Stamp)>,
    ) -> Result<(), PastError> {
        let keyspace = self.keyspace()?;
        while after < until {
            let next = keyspace.read(|keys| next_changes(keys, range, after.next()));
            let (next, last) = next.ok_or(PastError::OutOfReach(after))?;
            for change in next.iter().take_while(|change| change.revision <= until) {
                let events = change
                    .events
                    .iter()
                    .filter(|event| range.contains(event.record.key()));
                let change = Change {
                    revision: change.revision,
                    events: events.cloned().collect(),
                };
                if !change.events.is_empty() {
                    visit((change, Stamp::default()))?;
                }
            }
            after = last;
            yield_now().await;
        }
        Ok(())
    }

    async fn keys_at(
        &self,
        range: &KeyRange,
        revision: Revision,
        visit: Visitor<'_, Record>,
    ) -> Result<(), PastError> {
        let query = RangeQuery {
            revision: Some(revision),
            ..RangeQuery::of(range.span())
        };
        let mut scan = self
            .keyspace()?
            .scan(query)
            .map_err(|_| PastError::OutOfReach(revision))?;
        loop {
            // The replica is locked during a step.
            let mut records = Vec::new();
            let step = scan.step(&mut |record| records.push(record.clone()));
            records.into_iter().try_for_each(&mut *visit)?;
            match step {
                Step::Done(_) => return Ok(()),
                Step::More => yield_now().await,
            }
        }
    }

    async fn revision_at(&self, time_ms: u64) -> Result<Option<Revision>, PastError> {
        let request = StampRequest {
            revisions: vec![NOW.get()],
            time_ms: Some(time_ms),
        };
        Ok(self
            .0
            .home()
            .stamps(&request)
            .await
            .revision
            .map(Revision::new))
    }
}

#[async_trait]
impl Stamps for ReplicaPast {
    async fn stamps(&self, revisions: &[Revision]) -> Vec<Stamp> {
        let mut all = Vec::new();
        for revisions in revisions.chunks(StampRequest::REVISIONS_MAX) {
            let revisions = revisions.iter().map(|revision| revision.get()).collect();
            let response = self
                .0
                .home()
                .stamps(&StampRequest {
                    revisions,
                    time_ms: None,
                })
                .await;
            all.extend(response.stamps.into_iter().map(|stamp| {
                Stamp {
                    time_ms: stamp.time_ms,
                    author: (!stamp.author.is_empty())
                        .then(|| Author::from_fields(stamp.author.iter().map(String::as_str))),
                    write: None,
                }
            }));
        }
        all
    }
}
