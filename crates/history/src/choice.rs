//! Decides which changes an undo reverts, given the revisions and the single writes that an operator has named.
//!
//! A revision that is named alone stands for one write. If it turns out to have several, the undo is refused, because it
//! would also revert what other clients happened to write at the same moment.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;

use crate::{
    job::{Coverage, Job},
    past::Stamp,
    point::{Chosen, parse_revisions},
    shared::{self, Manifest},
    space::Error,
};

/// The protocol in the author of an operator's edit or undo, which never shares its revision.
const OPERATOR: &str = "admin";

pub(crate) struct Choice {
    list: Vec<Chosen>,
    /// Those of the revisions that are named outside a run.
    manifests: BTreeMap<Revision, Manifest>,
    /// For each revision that is named alone, the numbers of the writes that have changed selected names.
    found: BTreeMap<Revision, Vec<Option<usize>>>,
}

impl Choice {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        Ok(Self {
            list: parse_revisions(text).map_err(Error::Other)?,
            manifests: BTreeMap::new(),
            found: BTreeMap::new(),
        })
    }

    /// Returns the revision before the first one, and the last one.
    pub(crate) fn bounds(&self) -> (Revision, Revision) {
        let runs = || self.list.iter().map(Chosen::revisions);
        let after = runs().map(|run| run.start().previous()).min();
        let until = runs().map(|run| *run.end()).max();
        after.zip(until).unwrap_or_default()
    }

    /// Whether any write of a revision is chosen.
    fn touches(&self, revision: Revision) -> bool {
        (self.list.iter()).any(|chosen| chosen.revisions().contains(&revision))
    }

    fn writes(&self) -> impl Iterator<Item = (Revision, Option<usize>)> {
        self.list.iter().filter_map(|chosen| match chosen {
            Chosen::Run(_) => None,
            Chosen::Write(revision, number) => Some((*revision, *number)),
        })
    }

    fn is_in_run(&self, revision: Revision) -> bool {
        (self.list.iter())
            .any(|chosen| matches!(chosen, Chosen::Run(run) if run.contains(&revision)))
    }

    /// Reads what [`Self::includes`] needs.
    pub(crate) async fn read_manifests(
        &mut self,
        job: &Job<'_>,
        coverage: &Coverage<'_>,
    ) -> Result<(), Error> {
        let revisions = self.writes().map(|(revision, _)| revision).collect();
        let mut keep = |revision, manifest| {
            self.manifests.insert(revision, manifest);
            Ok(())
        };
        shared::read(job, coverage, &revisions, &mut keep).await?;
        for (revision, number) in self.writes() {
            if let Some(number) = number
                && !self
                    .manifests
                    .get(&revision)
                    .is_some_and(|manifest| manifest.has_write(number))
            {
                return Err(Error::Other(format!(
                    "the write {revision}.{number} is unknown: that revision has fewer writes, or it is compacted. Name a single key, and give {revision}"
                )));
            }
        }
        Ok(())
    }

    /// Whether the change of a name is to be reverted. [`Self::check`] must follow the last call.
    pub(crate) fn includes(&mut self, job: &Job<'_>, revision: Revision, name: &[u8]) -> bool {
        let Some(manifest) = self.manifests.get(&revision) else {
            return self.touches(revision);
        };
        if self.is_in_run(revision) {
            return true;
        }
        let number = manifest.write_of(job, name).map(|(number, _)| number);
        if self.list.contains(&Chosen::Write(revision, None)) {
            let found = self.found.entry(revision).or_default();
            if number.is_none() || !found.contains(&number) {
                found.push(number);
            }
            return true;
        }
        self.list.contains(&Chosen::Write(revision, number))
    }

    /// Notes the changes that only kept versions show. Without a manifest, each can be a write of its own.
    pub(crate) fn note_kept<'a>(&mut self, changes: impl Iterator<Item = (Revision, &'a Stamp)>) {
        let mut by_revision = BTreeMap::<_, (usize, bool)>::new();
        for (revision, stamp) in changes {
            let (count, is_operator) = by_revision.entry(revision).or_default();
            *count += 1;
            *is_operator |=
                (stamp.author.as_ref()).is_some_and(|author| author.protocol == OPERATOR);
        }
        for (revision, (count, is_operator)) in by_revision {
            if !is_operator && !self.is_in_run(revision) && !self.manifests.contains_key(&revision)
            {
                self.found.insert(revision, vec![None; count]);
            }
        }
    }

    /// Fails if a revision that is named alone has several writes of the selected names.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Some((revision, numbers)) = self.found.iter().find(|(_, numbers)| numbers.len() > 1)
        else {
            return Ok(());
        };
        let one = match numbers[0] {
            Some(number) => {
                format!("Give one as the history shows it, such as {revision}.{number}")
            }
            None => "Name a single key".to_owned(),
        };
        Err(Error::Other(format!(
            "revision {revision} has {} separate writes of these keys. {one}, or give {revision}-{revision} to revert them all",
            numbers.len()
        )))
    }
}
