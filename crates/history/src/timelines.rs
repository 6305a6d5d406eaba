//! Rebuilds the past of names from the copies that `versions` describes, and from their current values.
//!
//! Copies can be missing. An undo must never conclude from a missing copy that a name did not exist, because it would
//! delete that name. So a change says when its former value is unknown, and a state can be unknown.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;

use crate::{
    job::Job,
    past::Stamp,
    space::{Edit, Error, Item},
    versions::End,
};

/// A value of one name. The current value has no end.
struct Version {
    item: Item,
    end: Option<End>,
}

impl Version {
    fn written(&self) -> Revision {
        Revision::new(self.item.version)
    }
}

/// A change that the copies show.
pub(crate) struct KeptChange {
    pub(crate) revision: Revision,
    pub(crate) stamp: Stamp,
    pub(crate) edit: Edit,
    /// Whether the change has replaced a value of which there is no copy. The edit then lacks its `before`.
    pub(crate) lacks_former: bool,
}

/// The known values of each selected name, oldest first.
pub(crate) struct Timelines(BTreeMap<Vec<u8>, Vec<Version>>);

impl Timelines {
    /// Reads the copies and the current values from the replica. Returns `None` if the job's space keeps no copies.
    pub(crate) async fn read(job: &Job<'_>) -> Result<Option<Self>, Error> {
        let Some(versions) = job.space.versions() else {
            return Ok(None);
        };
        let mut room = job.budget.room();
        let range = [versions.range(&job.selection.name, job.selection.is_prefix)];
        let mut timelines = BTreeMap::<_, Vec<_>>::new();
        for copy in job
            .records(&*job.sources[0], &range, job.now, &mut room)
            .await?
        {
            if let Some((record, end)) = versions.restore(&copy)
                && let Some((name, item)) = job.space.item(&record)
                && job.selects(&name)
            {
                let end = Some(end);
                timelines
                    .entry(name)
                    .or_default()
                    .push(Version { item, end });
            }
        }
        let ranges = job.space.ranges(&job.selection);
        for (name, item) in job.items(&ranges, job.now, &mut room).await? {
            let current = Version { item, end: None };
            timelines.entry(name).or_default().push(current);
        }
        Ok(Some(Self(timelines)))
    }

    /// Returns the changes of all names. Those of one name are in the order of their revisions.
    pub(crate) fn changes(&self) -> Vec<KeptChange> {
        let mut changes = Vec::new();
        for (name, versions) in &self.0 {
            let edit = |before: Option<&Item>, after: Option<&Item>| Edit {
                name: name.clone(),
                before: before.cloned(),
                after: after.cloned(),
            };
            let mut previous: Option<(&Item, &End)> = None;
            for version in versions {
                let revision = version.written();
                let replaced = previous.filter(|(_, end)| end.revision == revision);
                changes.push(KeptChange {
                    revision,
                    stamp: replaced.map_or_else(Stamp::default, |(_, end)| end.stamp.clone()),
                    edit: edit(replaced.map(|(item, _)| item), Some(&version.item)),
                    lacks_former: replaced.is_none() && version.item.created != revision,
                });
                if let Some(end) = &version.end
                    && end.is_deletion
                {
                    changes.push(KeptChange {
                        revision: end.revision,
                        stamp: end.stamp.clone(),
                        edit: edit(Some(&version.item), None),
                        lacks_former: false,
                    });
                }
                previous = version.end.as_ref().map(|end| (&version.item, end));
            }
        }
        changes
    }

    /// Returns each name with what it held at `revision`.
    pub(crate) fn at(&self, revision: Revision) -> impl Iterator<Item = (&[u8], State<'_>)> {
        let timelines = self.0.iter();
        timelines.map(move |(name, versions)| (&name[..], state_at(versions, revision)))
    }
}

/// What a name held at one revision.
#[derive(Debug)]
pub(crate) enum State<'a> {
    Present(&'a Item),
    Deleted,
    /// No copy shows the name's value, or that it had none.
    Unknown,
}

fn state_at(versions: &[Version], revision: Revision) -> State<'_> {
    let count = versions.partition_point(|version| version.written() <= revision);
    let (earlier, later) = versions.split_at(count);
    let Some(last) = earlier.last() else {
        return State::Unknown;
    };
    let is_created_later = later
        .first()
        .is_none_or(|next| next.item.created > revision);
    match &last.end {
        None => State::Present(&last.item),
        Some(end) if revision < end.revision => State::Present(&last.item),
        Some(end) if end.is_deletion && is_created_later => State::Deleted,
        Some(_) => State::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::versions::tests::{VERSIONS, copy_of};

    /// The name is created at 10, changed at 20, deleted at 30, created at 40, and changed at 50 and 60.
    /// The value that revision 50 has written has no copy.
    fn timelines() -> Timelines {
        let copies = [
            copy_of("a", b"one\n", [10, 10, 20], Some(b"")),
            copy_of("a", b"two", [10, 20, 30], None),
            copy_of("a", b"three", [40, 40, 50], Some(b"")),
        ];
        let mut versions = Vec::new();
        for copy in &copies {
            let (record, end) = VERSIONS.restore(copy).unwrap();
            versions.push(Version {
                item: Item::of(&record),
                end: Some(end),
            });
        }
        let item = Item {
            value: "five".into(),
            created: Revision::new(40),
            version: 60,
            ..Item::default()
        };
        versions.push(Version { item, end: None });
        Timelines(BTreeMap::from([(b"a".to_vec(), versions)]))
    }

    fn text(item: &Item) -> &str {
        str::from_utf8(&item.value).unwrap()
    }

    #[test]
    fn copies_give_the_changes_and_show_where_one_is_missing() {
        let changes = timelines().changes();
        let found: Vec<_> = changes
            .iter()
            .map(|change| {
                let before = change.edit.before.as_ref().map(text);
                let after = change.edit.after.as_ref().map(text);
                (change.revision.get(), before, after, change.lacks_former)
            })
            .collect();
        let expected = [
            (10, None, Some("one\n"), false),
            (20, Some("one\n"), Some("two"), false),
            (30, Some("two"), None, false),
            (40, None, Some("three"), false),
            (60, None, Some("five"), true),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn name_without_a_copy_is_unknown_and_not_deleted() {
        let timelines = timelines();
        for (revision, expected) in [
            (9, "unknown"),
            (10, "one\n"),
            (29, "two"),
            (30, "deleted"),
            (49, "three"),
            (50, "unknown"),
            (60, "five"),
        ] {
            let (_, state) = timelines.at(Revision::new(revision)).next().unwrap();
            let found = match state {
                State::Present(item) => text(item),
                State::Deleted => "deleted",
                State::Unknown => "unknown",
            };
            assert_eq!(found, expected, "at revision {revision}");
        }
    }
}
