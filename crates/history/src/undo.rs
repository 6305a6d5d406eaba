//! Plans an undo, and carries out a plan.
//!
//! The node keeps nothing between both. The second request computes the plan again from the same revisions, and
//! compares its hash with that of the plan which the operator has confirmed.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
};

use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::escape;

use crate::{
    budget::Room,
    choice::Choice,
    etcd::CHANGED_MEANWHILE,
    job::{ITEMS_MAX, Items, Job, reached},
    past::{PastError, Stamp},
    point::{format_revisions, format_time},
    protocol::{Line, Plan, Undo},
    space::{Edit, Error, Item, Selection, content, runs},
    timelines::{KeptChange, State, Timelines},
};

/// Progress is reported after this much.
const STEP_EDITS: usize = 2048;
const STEP_BYTES: usize = 8 << 20;

/// Up to this many keys of reverted revisions are read one by one. More are read by their common prefix.
const SINGLE_READS_MAX: usize = 1024;

/// A longer list of revisions is of no use on a command line.
const REVISIONS_BYTES_MAX: usize = 4096;

const NOT_KEPT: &str = "that revision is compacted, and no kept version shows its former value";

/// The edits from the present to the past, each with the reason to leave it out; the ranges that hold them; and the oldest
/// revision to which they return.
type Difference = (Vec<(Edit, Option<&'static str>)>, Vec<KeyRange>, Revision);

type Names = BTreeSet<Vec<u8>>;

/// Sends a plan, or carries out the one that the request confirms.
pub async fn undo(job: &Job<'_>, request: &Undo) -> Result<Line, Error> {
    let (resumed, offset) = request.resume.clone().unzip();
    let offset = offset.unwrap_or(0);
    let known = request.confirm.as_ref().or(resumed.as_ref());
    let at = known.map_or(job.now, |plan| Revision::new(plan.at));
    let to = match (known, &request.to) {
        (Some(plan), _) => plan.to.map(Revision::new),
        (None, Some(text)) => Some(job.revision_of(text).await?),
        (None, None) => None,
    };
    let mut room = job.budget.room();
    let (mut difference, ranges, oldest) = match (to, &request.revisions) {
        (Some(to), None) => return_to(job, to, at, &mut room).await?,
        (None, Some(revisions)) => revert(job, revisions, at, &mut room).await?,
        _ => {
            return Err(Error::Other(
                "give either a point to return to, or revisions to revert".to_owned(),
            ));
        }
    };
    let mut with_last_rules = Names::new();
    if !request.access && job.space.deletes_rules_with_items() {
        let edits = difference.iter_mut().map(|(edit, _)| edit).collect();
        with_last_rules =
            keep_last_rules(job, edits, &ranges, (oldest, at), request.leased).await?;
    }
    let access_option = job.interface.access_option();
    let owned = format!(
        "has a lease or a lock; see {}",
        job.interface.leased_option()
    );
    let only_rules = format!("only its access rules differ; see {access_option}");
    let mut allowed = Vec::new();
    let mut skipped = Vec::new();
    let mut needed_parents = Names::new();
    for (mut edit, reason) in difference {
        // Earlier rules may let in whom the operator has locked out since.
        let keeps_rules = !request.access && job.space.keep_access(&mut edit)
            || with_last_rules.contains(&edit.name);
        let is_only_rules = keeps_rules && !edit.changes_content();
        let is_owned = !request.leased
            && edit
                .before
                .iter()
                .chain(&edit.after)
                .any(|item| item.is_owned);
        match reason
            .or(job.refusal(&edit))
            .or(is_owned.then_some(&owned))
            .or(is_only_rules.then_some(&only_rules))
        {
            Some(reason) => {
                if job.space.tree().is_some() && edit.before.is_some() {
                    needed_parents.extend(ancestors(&edit.name));
                }
                skipped.push((edit.name, reason.to_owned()));
            }
            None => allowed.push((edit, keeps_rules)),
        }
    }
    let mut edits = Vec::new();
    let mut hasher = DefaultHasher::new();
    let mut kept_rules = 0;
    for (edit, keeps_rules) in allowed {
        if edit.after.is_none() && needed_parents.contains(&edit.name) {
            skipped.push((edit.name, "has a descendant that is skipped".to_owned()));
            continue;
        }
        (
            &edit.name,
            version(edit.before.as_ref()),
            content(edit.after.as_ref()),
        )
            .hash(&mut hasher);
        kept_rules += usize::from(keeps_rules);
        edits.push(edit);
    }
    let plan = Plan {
        at: at.get(),
        to: to.map(Revision::get),
        digest: format!("{:016x}", hasher.finish()),
    };
    if known.is_some_and(|known| *known != plan) {
        return Err(Error::Other(
            "the plan is no longer valid, so nothing was changed. Start again".to_owned(),
        ));
    } else if request.confirm.is_some() {
        return apply(job, edits, &ranges, &mut room).await;
    }
    for edit in edits.iter().skip(offset).take(job.limit) {
        job.send(job.change(None, &Stamp::default(), edit)).await?;
    }
    if edits.len() > job.limit && job.interface.is_command() {
        job.note(format!(
            "{} more changes are not shown. Use --limit to see them.",
            edits.len() - job.limit
        ))
        .await?;
    }
    if kept_rules > 0 {
        job.note(format!(
            "{kept_rules} of these keep their present access rules, or get stricter ones. Use {access_option} to put the earlier rules back."
        ))
        .await?;
    }
    send_skipped(job, skipped.get(offset..).unwrap_or_default()).await?;
    let mut stamp = Stamp::default();
    if let Some(to) = to
        && job.do_clocks_agree().await
    {
        job.fill(&mut [(to, &mut stamp)], |stamp| stamp.time_ms.is_some())
            .await;
    }
    let puts = edits.iter().filter(|edit| edit.after.is_some()).count();
    Ok(Line::Planned {
        plan,
        time: stamp.time_ms.map(format_time),
        puts,
        deletes: edits.len() - puts,
        skipped: skipped.len(),
    })
}

/// Gives each item whose present state does not show its last access rules, such as a deleted one, those rules. Returns the names whose rules that changes.
async fn keep_last_rules(
    job: &Job<'_>,
    edits: Vec<&mut Edit>,
    ranges: &[KeyRange],
    (after, until): (Revision, Revision),
    includes_owned: bool,
) -> Result<Names, Error> {
    let mut returning = BTreeMap::new();
    for edit in edits {
        if let Some(item) = &edit.after
            && (edit.before.as_ref())
                .is_none_or(|present| job.space.needs_rules_between(item, present))
        {
            returning.insert(edit.name.clone(), (item.attributes.clone(), edit));
        }
    }
    if returning.is_empty() {
        return Ok(Names::new());
    }
    // An item with an owner returns only on request.
    let is_unowned = |item: &Item| !item.is_owned;
    let needs_all_rules = includes_owned
        || (returning.values()).any(|(_, edit)| edit.after.as_ref().is_some_and(is_unowned));
    let mut follow = |_, _, later: Edit| {
        if let Some((_, edit)) = returning.get_mut(&later.name) {
            let present = std::mem::replace(&mut edit.before, later.after.or(later.before));
            job.space.keep_access(edit);
            edit.before = present;
        }
        Ok(())
    };
    let coverage = job.coverage(after, until).await;
    let parts = coverage.parts(after, until);
    let reached = reached(&parts, after);
    if reached < until && needs_all_rules {
        return Err(Error::Other(format!(
            "the history has a gap after revision {reached}, so the last ACLs of deleted or replaced nodes are unknown. Add \
             {}, which gives access back to all who had it at that revision",
            job.interface.access_option()
        )));
    }
    for range in ranges {
        job.walk(range, &parts, &mut follow).await?;
    }
    returning.retain(|_, (former, edit)| {
        (edit.after.as_ref()).is_some_and(|item| item.attributes != *former)
    });
    Ok(returning.into_keys().collect())
}

async fn return_to(
    job: &Job<'_>,
    to: Revision,
    at: Revision,
    room: &mut Room<'_>,
) -> Result<Difference, Error> {
    check_past(to, at)?;
    let ranges = job.space.ranges(&job.selection);
    let (mut past, unknown) = past_items(job, &ranges, to, room).await?;
    let mut present = job.items(&ranges, at, room).await?;
    present.retain(|name, _| !unknown.contains(name));
    let mut edits: Vec<_> = present
        .into_iter()
        .map(|(name, item)| Edit {
            after: past.remove(&name),
            name,
            before: Some(item),
        })
        .collect();
    edits.extend(past.into_iter().map(|(name, item)| Edit {
        name,
        before: None,
        after: Some(item),
    }));
    edits.retain(Edit::changes_content);
    edits.sort_by(|a, b| a.name.cmp(&b.name));
    let edits = edits.into_iter().map(|edit| (edit, None));
    Ok((edits.chain(not_kept(unknown)).collect(), ranges, to))
}

/// Returns the selected items at a revision, and the names whose state at that revision is unknown.
async fn past_items(
    job: &Job<'_>,
    ranges: &[KeyRange],
    revision: Revision,
    room: &mut Room<'_>,
) -> Result<(Items, Names), Error> {
    if job.space.versions().is_some() {
        let coverage = job.coverage(revision, revision).await;
        if coverage.source_at(revision).is_none()
            && let Some(timelines) = Timelines::read(job).await?
        {
            let mut items = Items::new();
            let mut unknown = Names::new();
            let mut states = timelines.at(revision);
            if states.all(|(_, state)| matches!(state, State::Unknown)) {
                return Err(coverage.missing(revision));
            }
            for (name, state) in timelines.at(revision) {
                match state {
                    State::Present(item) => _ = items.insert(name.to_vec(), item.clone()),
                    State::Deleted => {}
                    State::Unknown => _ = unknown.insert(name.to_vec()),
                }
            }
            note_versions(job, revision).await?;
            return Ok((items, unknown));
        }
    }
    Ok((job.items(ranges, revision, room).await?, Names::new()))
}

/// Returns the chosen changes that the kept versions show.
async fn kept_changes(job: &Job<'_>, choice: &mut Choice) -> Result<Vec<KeptChange>, Error> {
    let timelines = Timelines::read(job).await?;
    let mut changes = timelines.as_ref().map_or_else(Vec::new, Timelines::changes);
    changes.retain(|change| choice.includes(job, change.revision, &change.edit.name));
    choice.note_kept(
        changes
            .iter()
            .map(|change| (change.revision, &change.stamp)),
    );
    Ok(changes)
}

async fn note_versions(job: &Job<'_>, compacted: Revision) -> Result<(), Error> {
    job.note(format!(
        "Revision {compacted} is compacted, so this undo restores only what the kept versions show."
    ))
    .await
}

/// Lists names as left out, because their former value is unknown.
fn not_kept(names: Names) -> impl Iterator<Item = (Edit, Option<&'static str>)> {
    names.into_iter().map(|name| {
        let edit = Edit {
            name,
            before: None,
            after: None,
        };
        (edit, Some(NOT_KEPT))
    })
}

async fn revert(
    job: &Job<'_>,
    revisions: &str,
    at: Revision,
    room: &mut Room<'_>,
) -> Result<Difference, Error> {
    let mut choice = Choice::parse(revisions)?;
    let (after, until) = choice.bounds();
    check_past(until, at)?;
    let coverage = job.coverage(after, until).await;
    let parts = coverage.parts(after, until);
    let reached = reached(&parts, after);
    choice.read_manifests(job, &coverage).await?;
    // What the revisions did to each name in all, and whether another write came between them.
    let mut made = BTreeMap::<Vec<u8>, (Edit, bool)>::new();
    let mut merge = |edit: Edit| {
        room.take(edit.bytes())?;
        match made.get_mut(&edit.name) {
            Some((sum, is_mixed)) => {
                let both = sum.bytes() + edit.bytes();
                *is_mixed |= content(sum.after.as_ref()) != content(edit.before.as_ref());
                sum.after = edit.after;
                room.release(both - sum.bytes());
            }
            None => _ = made.insert(edit.name.clone(), (edit, false)),
        }
        if made.len() <= ITEMS_MAX {
            Ok(())
        } else {
            Err(PastError::TooLarge)
        }
    };
    let mut unknown = Names::new();
    if reached < until {
        let changes = kept_changes(job, &mut choice).await?;
        if changes.iter().all(|change| change.lacks_former) {
            return Err(coverage.missing(reached));
        }
        for change in changes {
            if change.lacks_former {
                unknown.insert(change.edit.name);
            } else {
                merge(change.edit)?;
            }
        }
        note_versions(job, reached).await?;
    } else {
        let mut merge_chosen = |revision, _, edit: Edit| {
            if choice.includes(job, revision, &edit.name) {
                merge(edit)?;
            }
            Ok(())
        };
        for range in job.space.ranges(&job.selection) {
            job.walk(&range, &parts, &mut merge_chosen).await?;
        }
    }
    choice.check()?;
    made.retain(|name, _| !unknown.contains(name));

    let mut selections = Vec::new();
    match made.keys().next().zip(made.keys().next_back()) {
        Some((first, last)) if made.len() > SINGLE_READS_MAX => {
            let common = first
                .iter()
                .zip(last)
                .take_while(|(a, b)| a == b)
                .map(|(byte, _)| *byte);
            selections.push(Selection {
                name: common.collect(),
                is_prefix: true,
            });
        }
        _ => selections.extend(made.keys().map(|name| Selection {
            name: name.clone(),
            is_prefix: false,
        })),
    }
    let ranges: HashSet<KeyRange> = selections
        .iter()
        .flat_map(|selection| job.space.ranges(selection))
        .collect();
    let ranges = Vec::from_iter(ranges);
    let mut present = job.items(&ranges, at, room).await?;
    let edits = made.into_values().filter_map(|(made, is_mixed)| {
        let now = present.remove(&made.name);
        let [old, new, current] =
            [&made.before, &made.after, &now].map(|item| content(item.as_ref()));
        let is_needed = old != new && old != current;
        let is_changed = is_mixed || current != new;
        let reason = is_changed.then_some("changed again by a later revision");
        is_needed.then_some((
            Edit {
                name: made.name,
                before: now,
                after: made.before,
            },
            reason,
        ))
    });
    Ok((edits.chain(not_kept(unknown)).collect(), ranges, after))
}

async fn apply(
    job: &Job<'_>,
    edits: Vec<Edit>,
    ranges: &[KeyRange],
    room: &mut Room<'_>,
) -> Result<Line, Error> {
    // The guards would find these too, but only after splitting their transactions.
    let present: Items = job.items(ranges, job.now, room).await?;
    let is_unchanged =
        |edit: &Edit| version(present.get(&edit.name)) == version(edit.before.as_ref());
    let (edits, mut changed): (Vec<_>, Vec<_>) = edits.into_iter().partition(is_unchanged);
    // A request that is sent again after a lost response finds its own writes.
    let is_done =
        |edit: &mut Edit| content(present.get(&edit.name)) == content(edit.after.as_ref());
    let done = changed.extract_if(.., is_done).count();
    drop(present);
    if done > 0 {
        job.note(format!("{done} keys have the planned value already."))
            .await?;
    }
    let mut skipped: Vec<_> = changed
        .into_iter()
        .map(|edit| (edit.name, CHANGED_MEANWHILE.to_owned()))
        .collect();
    // In a tree, children are deleted before their parents, and created after them.
    let (puts, deletes): (Vec<_>, Vec<_>) =
        edits.into_iter().partition(|edit| edit.after.is_some());
    let edits: Vec<_> = deletes.into_iter().rev().chain(puts).collect();
    let mut revisions = Vec::new();
    let mut changed = 0;
    for run in runs(&edits, STEP_EDITS, STEP_BYTES) {
        job.send(Line::Progress {
            done: run.start,
            total: edits.len(),
        })
        .await?;
        let edits = &edits[run];
        let written = job
            .space
            .write(&job.cluster, edits)
            .await
            .map_err(|error| interrupted(error, &revisions))?;
        changed += edits.len() - written.skipped.len();
        revisions.extend(written.revisions);
        if let Some(error) = written.failure {
            return Err(interrupted(error.into(), &revisions));
        }
        skipped.extend(
            written
                .skipped
                .into_iter()
                .map(|(index, reason)| (edits[index].name.clone(), reason)),
        );
    }
    send_skipped(job, &skipped).await?;
    let revisions = Some(format_revisions(revisions))
        .filter(|text| (1..=REVISIONS_BYTES_MAX).contains(&text.len()));
    Ok(Line::Done {
        changed,
        skipped: skipped.len(),
        revisions,
    })
}

/// Adds to an error what the undo had written by then.
fn interrupted(error: Error, revisions: &[Revision]) -> Error {
    let Some((first, last)) = revisions.iter().min().zip(revisions.iter().max()) else {
        return error;
    };
    let mut list = format_revisions(revisions.to_vec());
    if list.len() > REVISIONS_BYTES_MAX {
        list = format!("between {first} and {last}");
    }
    let text = format!(
        "{error}. The undo is incomplete: it wrote revisions {list}, and a call without a response may have written more"
    );
    match error {
        Error::Call(error) if error.is_auth_required() => Error::Denied(text),
        _ => Error::Other(text),
    }
}

async fn send_skipped(job: &Job<'_>, skipped: &[(Vec<u8>, String)]) -> Result<(), Error> {
    for (name, reason) in skipped.iter().take(job.limit) {
        job.send(Line::Skipped {
            key: escape(name),
            reason: reason.clone(),
        })
        .await?;
    }
    Ok(())
}

/// Returns the paths above a path.
fn ancestors(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let slashes = (0..path.len()).filter(|index| path[*index] == b'/');
    slashes.map(|end| path[..end].to_vec())
}

fn check_past(revision: Revision, now: Revision) -> Result<(), Error> {
    let future = || {
        Error::Other(format!(
            "revision {revision} does not exist yet; the newest is {now}"
        ))
    };
    if revision <= now {
        Ok(())
    } else {
        Err(future())
    }
}

fn version(item: Option<&Item>) -> Option<i64> {
    item.map(|item| item.version)
}
