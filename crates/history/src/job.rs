//! One request's view of the past. Each revision comes from the first source that has it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_home::cluster::Cluster;
use meridian_keyspace::{Change, KeyRange, Record, Revision, SharedKeyspace};
use meridian_runtime::{escape, escape_lines, unix_time};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    budget::{Budget, ITEM_BYTES, Room},
    past::{NOW, Past, PastError, Reach, Stamp, Stamps, Visitor},
    permissions::{Operation, Permissions},
    point::{CLOCK_TOLERANCE_MS, Point, format_time},
    protocol::{Content, Interface, KeyChange, Line, SHOWN_BYTES_MAX, Value},
    space::{Edit, Error, Item, Selection, Space},
};

/// The most keys of one revision that are in memory at once.
pub(crate) const ITEMS_MAX: usize = 1 << 20;

/// A source that takes longer to report its reach, or 10,000 stamps, is left out.
const REACH_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that reads nothing for this long loses its turn.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);

/// Items by their names.
pub type Items = BTreeMap<Vec<u8>, Item>;

/// Everything that a request needs.
pub struct Job<'a> {
    /// The names.
    pub space: &'a dyn Space,
    /// The names that the request is about. The operator may read their ranges.
    pub selection: Selection,
    /// What a developer may do. `None` for an operator.
    pub permissions: Option<&'a dyn Permissions>,
    /// The present keys.
    pub replica: Arc<SharedKeyspace>,
    /// The memory that it shares with other requests.
    pub budget: &'a Budget,
    /// The sources of the past, fastest first. The first is the replica, whose records take no additional memory.
    pub sources: Vec<Arc<dyn Past>>,
    /// The times and authors that the sources lack, fastest first. The first are the replica's.
    pub stamps: Vec<Arc<dyn Stamps>>,
    /// The home, with the operator's login.
    pub cluster: Cluster,
    /// The home's revision when the request arrived.
    pub now: Revision,
    /// Where the messages are shown.
    pub interface: Interface,
    /// Whether to send values.
    pub shows_values: bool,
    /// Whether to send them in the form that can be written again.
    pub is_exact: bool,
    /// How many keys or changes to send at most.
    pub limit: usize,
    /// Receives all lines but the last. The job ends when this closes.
    pub output: mpsc::Sender<Line>,
}

/// The intervals of the sources, in their order, and why others are missing.
pub(crate) struct Coverage<'a> {
    reaches: Vec<(&'a dyn Past, Reach)>,
    pub(crate) problems: Vec<String>,
}

impl Coverage<'_> {
    /// Returns the intervals between `after` and `until` whose changes are available, each with its source.
    pub(crate) fn parts(&self, mut after: Revision, until: Revision) -> Vec<(&dyn Past, Reach)> {
        let mut parts = Vec::new();
        while after < until {
            let index = self
                .reaches
                .iter()
                .position(|(_, reach)| (reach.first..reach.last).contains(&after));
            // Change to a faster source as soon as it begins.
            let faster = self.reaches[..index.unwrap_or(self.reaches.len())].iter();
            let starts = faster
                .map(|(_, reach)| reach.first)
                .filter(|first| *first > after);
            let mut last = starts.fold(until, Revision::min);
            if let Some((source, reach)) = index.map(|index| self.reaches[index]) {
                last = last.min(reach.last);
                parts.push((source, Reach { first: after, last }));
            }
            after = last;
        }
        parts
    }

    /// Returns the fastest source that has the keys at `revision`.
    pub(crate) fn source_at(&self, revision: Revision) -> Option<&dyn Past> {
        let mut reaches = self.reaches.iter();
        let found = reaches.find(|(_, reach)| (reach.first..=reach.last).contains(&revision));
        found.map(|(source, _)| *source)
    }

    /// Says how far back the sources reach.
    pub(crate) fn describe(&self) -> String {
        let oldest = self.reaches.iter().min_by_key(|(_, reach)| reach.first);
        let oldest = oldest.map(|(source, reach)| {
            format!(
                "The history reaches back to revision {}, in {}.",
                reach.first,
                source.name()
            )
        });
        oldest
            .iter()
            .chain(&self.problems)
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(" ")
    }

    pub(crate) fn missing(&self, revision: Revision) -> Error {
        Error::Other(format!(
            "revision {revision} is no longer available. {}",
            self.describe()
        ))
    }
}

/// Returns the last revision up to which `parts` have every change after `after`.
pub(crate) fn reached(parts: &[(&dyn Past, Reach)], after: Revision) -> Revision {
    let mut end = after;
    for (_, part) in parts {
        if part.first == end {
            end = part.last;
        }
    }
    end
}

impl Job<'_> {
    /// Sends a line. Fails if the client has stopped reading.
    pub async fn send(&self, line: Line) -> Result<(), Error> {
        let sent = self.output.send_timeout(line, SEND_TIMEOUT).await;
        sent.map_err(|_| Error::Other("the client stopped reading".to_owned()))
    }

    pub(crate) async fn note(&self, text: String) -> Result<(), Error> {
        self.send(Line::Note { text }).await
    }

    /// Whether a name belongs to the request, and may be shown. Every command passes its names through this.
    pub fn selects(&self, name: &[u8]) -> bool {
        let operation = if self.selection.is_prefix {
            Operation::List
        } else {
            Operation::Read
        };
        self.space.selects(&self.selection, name) && self.allows(operation, name)
    }

    /// Returns why an edit must not be made. Every command passes its edits through this.
    pub fn refusal(&self, edit: &Edit) -> Option<&'static str> {
        if !self.allows(Operation::Write, &edit.name) {
            return Some("this login has no permission to write it");
        }
        if let Some((permissions, after)) = self.permissions.zip(edit.after.as_ref())
            && after.value.len() > permissions.value_bytes_max()
        {
            return Some("the value is larger than the protocol allows on this node");
        }
        self.space.refusal(edit)
    }

    fn allows(&self, operation: Operation, name: &[u8]) -> bool {
        self.permissions
            .is_none_or(|permissions| permissions.allows(operation, name))
    }

    /// Asks the sources for their reach, until one has everything from `first` to `last`.
    pub(crate) async fn coverage(&self, first: Revision, last: Revision) -> Coverage<'_> {
        let mut coverage = Coverage {
            reaches: Vec::new(),
            problems: Vec::new(),
        };
        for source in &self.sources {
            let reaches = timeout(REACH_TIMEOUT, source.reach()).await;
            match reaches.unwrap_or_else(|_| Err(PastError::Unavailable("no response".to_owned())))
            {
                Ok(reaches) => coverage
                    .reaches
                    .extend(reaches.into_iter().map(|reach| (&**source, reach))),
                Err(error) => coverage
                    .problems
                    .push(format!("Cannot read {}: {error}.", source.name())),
            }
            if coverage
                .reaches
                .iter()
                .any(|(_, reach)| reach.first <= first && last <= reach.last)
            {
                break;
            }
        }
        coverage
    }

    /// Returns the point, and the last revision at or before it unless the time is too early to know that.
    pub(crate) async fn resolve(&self, text: &str) -> Result<(Point, Option<Revision>), Error> {
        let point = Point::parse(text, unix_time()).map_err(Error::Other)?;
        let (own_ms, replica_ms) = self.clocks().await;
        for (index, source) in self.sources.iter().enumerate() {
            // Either clock may be the wrong one. The replica's stands still while its machine is suspended.
            let is_replica = index == 0;
            let [time_ms, other_ms] = match point {
                Point::Revision(revision) => return Ok((point, Some(revision))),
                Point::Time(time_ms) if is_replica => [
                    time_ms,
                    time_ms.saturating_add(replica_ms).saturating_sub(own_ms),
                ],
                Point::Time(time_ms) => [time_ms; 2],
                Point::Ago(age) => [replica_ms, own_ms].map(|now_ms| {
                    Duration::from_millis(now_ms)
                        .saturating_sub(age)
                        .as_millis() as u64
                }),
            };
            let found = source.revision_at(time_ms).await?;
            if time_ms.abs_diff(other_ms) > CLOCK_TOLERANCE_MS {
                let other = source.revision_at(other_ms).await?;
                if other != found {
                    let [first, second] = [found, other].map(|revision| {
                        revision.map_or("unknown".to_owned(), |revision| revision.to_string())
                    });
                    return Err(Error::Other(format!(
                        "the clock of this node or its hub is wrong by {} s, or has just been set. The revision at {text:?} is either {first} or {second}. Give a revision",
                        own_ms.abs_diff(replica_ms) / 1000
                    )));
                }
            }
            if let Some(revision) = found {
                return Ok((point, Some(revision.min(self.now))));
            }
        }
        Ok((point, None))
    }

    /// Whether the times of the replica's stamps agree with this machine's clock.
    pub(crate) async fn do_clocks_agree(&self) -> bool {
        let (own_ms, replica_ms) = self.clocks().await;
        own_ms.abs_diff(replica_ms) <= CLOCK_TOLERANCE_MS
    }

    /// Returns the present on this machine's wall clock, and on the clock of the replica's stamps.
    async fn clocks(&self) -> (u64, u64) {
        let asked_ms = unix_time().as_millis() as u64;
        let stamp = self.stamps[0].stamps(&[NOW]).await.pop();
        let answered_ms = unix_time().as_millis() as u64;
        let replica_ms = stamp.and_then(|stamp| stamp.time_ms).unwrap_or(answered_ms);
        (replica_ms.max(asked_ms).min(answered_ms), replica_ms)
    }

    /// Like [`Job::resolve`], for a point that must be known.
    pub(crate) async fn revision_of(&self, text: &str) -> Result<Revision, Error> {
        let list = match self.interface {
            Interface::Command => format!("`{}`", Advice::History),
            Interface::Page => "the history".to_owned(),
        };
        self.resolve(text).await?.1.ok_or_else(|| {
            Error::Other(format!(
                "the revision at {text:?} is unknown, because the nodes have no times from that far back. Give a revision; {list} lists them"
            ))
        })
    }

    /// Asks each source for what the stamps lack, until they are `complete`.
    pub(crate) async fn fill(
        &self,
        stamps: &mut [(Revision, &mut Stamp)],
        complete: fn(&Stamp) -> bool,
    ) {
        for (index, source) in self.stamps.iter().enumerate() {
            let lacking = stamps
                .iter()
                .filter(|(_, stamp)| index == 0 || !complete(stamp));
            let mut revisions: Vec<_> = lacking.map(|(revision, _)| *revision).collect();
            revisions.dedup();
            let limit = REACH_TIMEOUT * (1 + revisions.len() as u32 / 10_000);
            let found = timeout(limit, source.stamps(&revisions)).await;
            let found: BTreeMap<_, _> = revisions.iter().zip(found.unwrap_or_default()).collect();
            for (revision, stamp) in &mut *stamps {
                let known = found.get(&*revision).cloned().unwrap_or_default();
                stamp.time_ms = stamp.time_ms.or(known.time_ms);
                match (&mut stamp.author, known.author) {
                    (Some(own), Some(known)) if own.region.is_empty() => own.region = known.region,
                    (own @ None, known) => *own = known,
                    (Some(_), _) => {}
                }
            }
        }
    }

    /// Returns `source`, and the slower ones. They take over if it has dropped a revision since it reported its reach, as a
    /// busy node's replica does all the time.
    fn sources_from<'s>(
        &'s self,
        source: &'s dyn Past,
    ) -> impl Iterator<Item = &'s dyn Past> + Send {
        let all = self.sources.iter().map(|source| &**source);
        all.skip_while(move |other| other.name() != source.name())
    }

    /// Returns the keys at `revision`, and takes their memory from `room`.
    pub(crate) async fn records(
        &self,
        source: &dyn Past,
        ranges: &[KeyRange],
        revision: Revision,
        room: &mut Room<'_>,
    ) -> Result<Vec<Record>, PastError> {
        let before = room.taken();
        'sources: for source in self.sources_from(source) {
            let is_replica = source.name() == self.sources[0].name();
            let mut records = Vec::new();
            for range in ranges {
                let mut keep = |record: Record| {
                    room.take(
                        ITEM_BYTES
                            + if is_replica {
                                record.key().len()
                            } else {
                                record.encoded().len()
                            },
                    )?;
                    records.push(record);
                    Ok(())
                };
                match source.keys_at(range, revision, &mut keep).await {
                    Err(PastError::OutOfReach(_)) => {
                        room.release(room.taken() - before);
                        continue 'sources;
                    }
                    result => result?,
                }
            }
            return Ok(records);
        }
        Err(PastError::OutOfReach(revision))
    }

    /// Like [`Past::changes`], with the slower sources in reserve.
    pub(crate) async fn changes(
        &self,
        source: &dyn Past,
        range: &KeyRange,
        Reach {
            first: mut after,
            last,
        }: Reach,
        visit: Visitor<'_, (Change, Stamp)>,
    ) -> Result<(), PastError> {
        for source in self.sources_from(source) {
            let first = after;
            let mut each = |(change, stamp): (Change, Stamp)| {
                let revision = change.revision;
                visit((change, stamp))?;
                after = revision;
                Ok(())
            };
            match source
                .changes(range, first, last, self.budget, &mut each)
                .await
            {
                Err(PastError::OutOfReach(_)) => {}
                result => return result,
            }
        }
        Err(PastError::OutOfReach(after))
    }

    /// Returns the selected items that `ranges` held at `revision`, and takes their memory from `room`.
    pub async fn items(
        &self,
        ranges: &[KeyRange],
        revision: Revision,
        room: &mut Room<'_>,
    ) -> Result<Items, Error> {
        let coverage = self.coverage(revision, revision).await;
        let source = coverage.source_at(revision);
        let source = source.ok_or_else(|| coverage.missing(revision))?;
        let records = self.records(source, ranges, revision, room).await?;
        let mut items = Items::new();
        self.space
            .items(&self.selection, revision, records, &mut |name, item| {
                if items.len() <= ITEMS_MAX && self.selects(&name) {
                    items.insert(name, item);
                }
            });
        if items.len() > ITEMS_MAX {
            Err(PastError::TooLarge.into())
        } else {
            Ok(items)
        }
    }

    /// Visits the selected edits in one range, oldest first.
    pub(crate) async fn walk(
        &self,
        range: &KeyRange,
        parts: &[(&dyn Past, Reach)],
        visit: &mut (dyn FnMut(Revision, Stamp, Edit) -> Result<(), PastError> + Send),
    ) -> Result<(), Error> {
        let mut room = self.budget.room();
        let mut decode = None;
        let mut after = Revision::ZERO;
        for (source, part) in parts {
            let decode = match &mut decode {
                Some(decode) if after == part.first => decode,
                other => {
                    *other = None;
                    room.release(room.taken());
                    let ranges = self
                        .space
                        .needs_all_keys()
                        .then_some(range)
                        .map_or(&[][..], std::slice::from_ref);
                    let records = self.records(*source, ranges, part.first, &mut room).await?;
                    other.insert(self.space.decoder(&self.selection, part.first, records))
                }
            };
            let mut each = |(change, stamp): (Change, Stamp)| {
                // A compaction has overtaken the read. The key would seem to be new, and an undo would delete it.
                if change
                    .events
                    .iter()
                    .any(|event| event.previous.is_none() && event.record.fields().version != 1)
                {
                    return Err(PastError::OutOfReach(change.revision.previous()));
                }
                for (edit, author) in decode(&change)
                    .into_iter()
                    .filter(|(edit, _)| self.selects(&edit.name))
                {
                    let mut stamp = stamp.clone();
                    if let Some(mut author) = author {
                        author.region = stamp.author.map(|known| known.region).unwrap_or_default();
                        stamp.author = Some(author);
                    }
                    visit(change.revision, stamp, edit)?;
                }
                Ok(())
            };
            self.changes(*source, range, *part, &mut each).await?;
            after = part.last;
        }
        Ok(())
    }

    /// Returns as much of a value as the request has asked for.
    pub fn value(&self, item: &Item) -> Value {
        let shown = &item.value[..item.value.len().min(SHOWN_BYTES_MAX)];
        let has_content = self.shows_values && self.is_exact && shown.len() == item.value.len();
        Value {
            size: item.value.len(),
            text: if self.shows_values && !has_content {
                Some(escape_lines(shown))
            } else {
                None
            },
            content: has_content.then(|| Content::of(shown)),
            binary: str::from_utf8(&item.value).is_err(),
            label: escape(item.label.as_bytes()),
        }
    }

    pub(crate) fn change(&self, revision: Option<Revision>, stamp: &Stamp, edit: &Edit) -> Line {
        // No protocol shows its clients the names and addresses of other clients.
        let author = match self.permissions {
            Some(_) => None,
            None => stamp.author.as_ref(),
        };
        Line::Change(Box::new(KeyChange {
            revision: revision.map(Revision::get),
            write: stamp.write,
            time: stamp.time_ms.map(format_time),
            operation: if edit.after.is_some() {
                "put"
            } else {
                "delete"
            }
            .to_owned(),
            key: escape(&edit.name),
            author: author.map(|author| author.escaped()),
            before: edit.before.as_ref().map(|item| self.value(item)),
            after: edit.after.as_ref().map(|item| self.value(item)),
        }))
    }
}
