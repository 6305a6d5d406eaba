//! Checks Meridian's guarantees (the *contract*) in every simulated run, against the clusters' disks and what clients have seen.
//!
//! - During the run, [`monitor`] checks that at most one hub may acknowledge writes.
//! - At the end, [`check_end`] checks that nothing that a client has seen is lost, and that the calls were linearizable.
//!
//! Some events, such as a failover in which the operator accepts any loss, weaken the guarantees. [`Excuses`] records them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use meridian_home::authority::{self, Authority, Writes};
use meridian_keyspace::{Change, Record, Revision};
use meridian_revlog::{
    Position,
    topology::{KEY, Phase, Topology},
};
use meridian_standby::reserved;
use tokio::time::{Instant, sleep};

use super::{
    Checked,
    clients::{Kind, LOCAL_PREFIX, Observation, state_of},
    ms,
    world::{Mode, REGIONS, SA, World},
};

/// What has happened in a run for which the contract makes an exception.
#[derive(Clone, Debug, Default)]
pub(super) struct Excuses {
    /// An operator has accepted any loss.
    pub(super) operator_failed_over: bool,
    /// A disk has lost revisions.
    pub(super) disk_rolled_back: bool,
    /// The first revision that a disk has lost, if the mode does not promise that a standby has it.
    pub(super) lost_by_disk: Option<Revision>,
    /// A client has written to a cluster directly.
    pub(super) wrote_directly: bool,
    /// A client has compacted the home, so a site that has fallen behind may need a copy.
    pub(super) compacted: bool,
}

/// A cluster's revisions, from the second on.
pub(super) struct History(Vec<Arc<Change>>);

impl History {
    pub(super) fn of(world: &World, site: usize) -> Self {
        Self(world.etcd[site].disk.lock().history())
    }

    pub(super) fn last(&self) -> Revision {
        Revision::new(self.0.len() as i64 + 1)
    }

    pub(super) fn records(&self) -> impl DoubleEndedIterator<Item = Topology> {
        self.0.iter().filter_map(|change| topology_in(change))
    }

    /// Returns the first revision of this history that `other` lacks, or has with other contents.
    pub(super) fn first_missing_in(&self, other: &Self) -> Option<&Change> {
        let is_missing = |(index, change): &(usize, &Arc<Change>)| {
            other
                .0
                .get(*index)
                .is_none_or(|theirs| user_records(change) != user_records(theirs))
        };
        Some(self.0.iter().enumerate().find(is_missing)?.1)
    }
}

/// Returns the records of a change in key order, without the mirror's own keys.
fn user_records(change: &Change) -> BTreeMap<&[u8], &Record> {
    let records = change
        .events
        .iter()
        .map(|event| (event.record.key(), &event.record));
    records
        .filter(|(key, _)| !key.starts_with(reserved::PREFIX))
        .collect()
}

fn topology_in(change: &Change) -> Option<Topology> {
    let event = change
        .events
        .iter()
        .find(|event| event.record.key() == KEY)?;
    Topology::parse(event.record.fields().value).ok()
}

/// Checks at short intervals that no task has failed, and that at most one hub may acknowledge a write. Ends only
/// with a violation.
pub(super) async fn monitor(world: &World) -> Checked {
    loop {
        sleep(ms(25)).await;
        let now = Instant::now();
        let mut serving = Vec::new();
        for node in &world.nodes {
            if let Some(failure) = node.failure() {
                return Err(format!("{}: {failure}", node.name));
            }
            if let Some(Authority::Serve {
                validity, writes, ..
            }) = node.site().map(|site| site.authority())
                && validity.election.covers(now)
                && validity.lease.covers(now)
                && validity.history != authority::History::Unchecked
                && writes != Writes::Drained
            {
                serving.push(&node.name);
            }
        }
        // Without an arbiter, a home continues until it learns of a failover.
        let is_fenced = world.setup.has_arbiter || !world.excuses.lock().operator_failed_over;
        if let Some([a, b]) = serving
            .array_windows()
            .find(|[a, b]| is_fenced || a.region == b.region)
        {
            return Err(format!("two hubs serve: {a} and {b}"));
        }
    }
}

/// Checks that `site` has a reason to ask for a rebuild.
pub(super) fn check_rebuild(world: &World, site: usize, home: usize) -> Checked {
    check_hand_overs(world, site)?;
    let history = History::of(world, site);
    let excuses = world.excuses.lock();
    match history.first_missing_in(&History::of(world, home)) {
        None if !excuses.disk_rolled_back && !excuses.compacted => Err(format!(
            "{} is a copy of the home, but asks to be rebuilt",
            REGIONS[site]
        )),
        _ => Ok(()),
    }
}

/// Checks that no hub has sent a write to `site` after a switchover had moved the home away.
fn check_hand_overs(world: &World, site: usize) -> Checked {
    let excuses = world.excuses.lock().clone();
    for [before, after] in History::of(world, site).0.array_windows() {
        let is_hand_over = topology_in(before).is_some_and(|record| {
            record.home == REGIONS[site] && matches!(record.phase, Phase::HandedOver { .. })
        });
        // Two kinds of write are excused. etcd cannot reject a write that the network has delayed, and etcd itself expires the
        // lease that a `Rollback` grants directly.
        let is_unavoidable = world.etcd[site].delayed.lock().contains(&after.revision)
            || after
                .events
                .iter()
                .all(|event| event.record.key() == b"expiring")
            || excuses.wrote_directly;
        if is_hand_over && topology_in(after).is_none() && !is_unavoidable {
            return Err(format!(
                "{} diverged after a switchover, at revision {}",
                REGIONS[site], after.revision
            ));
        }
    }
    Ok(())
}

/// Checks a run that has settled.
pub(super) fn check_end(world: &World) -> Checked {
    let home = world.home().ok_or("no site is the home")?;
    let history = History::of(world, home);
    for (site, region) in REGIONS.iter().enumerate().take(world.setup.sites) {
        check_hand_overs(world, site)?;
        if let Some(change) = History::of(world, site).first_missing_in(&history) {
            return Err(format!(
                "{region} differs from the home at revision {}",
                change.revision
            ));
        }
    }
    let mut versions = BTreeMap::<_, Vec<_>>::new();
    for change in &history.0 {
        for event in &change.events {
            versions
                .entry(event.record.key())
                .or_default()
                .push((change.revision, state_of(&event.record)));
        }
    }
    let unsent = BTreeSet::from_iter(world.observations.unsent.lock().clone());
    if let Some((revision, _)) = versions
        .values()
        .flatten()
        .filter_map(|(_, state)| state.as_ref())
        .find(|(_, value)| unsent.contains(value))
    {
        return Err(format!(
            "the write of revision {revision} has failed as not sent"
        ));
    }

    let setup = world.setup;
    let excuses = world.excuses.lock().clone();
    let engine = world.gateway(SA).engine().ok_or("the gateway is down")?;
    let failovers: Vec<_> = history
        .records()
        .filter(Topology::is_lossy)
        .map(|record| record.epoch())
        .collect();
    // The only standby of a home that waits has all released revisions, whoever promotes it.
    let may_lose = setup.mode == Mode::Asynchronous
        || excuses.operator_failed_over && (setup.mode == Mode::Continue || setup.sites > 2);
    let mut calls = Vec::new();
    let observations = world.observations.all.lock();
    for seen in observations.iter() {
        let epoch = seen.position.epoch;
        let revision = seen.position.revision;
        if excuses.lost_by_disk.is_some_and(|first| revision >= first) {
            continue;
        }
        let states = versions.get(&*seen.key).map_or(&[][..], |states| states);
        let state = states
            .iter()
            .rfind(|(at, _)| *at <= revision)
            .and_then(|(_, state)| state.as_ref());
        let is_lost = engine.find_lost(seen.position).is_some();
        if is_lost && !(may_lose && failovers.iter().any(|failover| *failover > epoch)) {
            return Err(format!("lost in a move: {}", describe(world, seen)));
        } else if !is_lost && (revision > history.last() || state != seen.state.as_ref()) {
            return Err(format!("lost without a move: {}", describe(world, seen)));
        }
        if seen.kind != Kind::Replicated {
            calls.push(seen);
        }
    }
    // A local read shows a state of its prefix that is valid until the prefix next changes in the same epoch.
    let of_prefix = versions
        .iter()
        .filter(|(key, _)| key.starts_with(LOCAL_PREFIX.as_bytes()));
    let changes: BTreeSet<_> = of_prefix
        .flat_map(|(_, states)| states)
        .map(|(at, _)| *at)
        .collect();
    let last_covered = |call: &Observation| match call.kind {
        Kind::LocalRead => {
            let epoch = call.position.epoch;
            let next = changes.range(call.position.revision.next()..).next();
            let next = next.filter(|at| {
                engine
                    .find_lost(Position {
                        epoch,
                        revision: **at,
                    })
                    .is_none()
            });
            next.map_or(Revision::new(i64::MAX), |at| at.previous())
        }
        _ => call.position.revision,
    };
    check_order(
        world,
        &calls,
        last_covered,
        setup.has_arbiter || !excuses.operator_failed_over,
    )
}

/// Checks that each call comes after all calls that had ended when it started. The contents of positions are checked
/// separately, so this shows that the calls are linearizable. `calls` are in the order of their ends.
fn check_order(
    world: &World,
    calls: &[&Observation],
    last_covered: impl Fn(&Observation) -> Revision,
    is_fenced: bool,
) -> Checked {
    let mut by_start = calls.to_vec();
    by_start.sort_by_key(|call| call.started);
    let mut ended = calls.iter().peekable();
    let mut newest = BTreeMap::new();
    for call in by_start {
        while let Some(earlier) = ended.next_if(|earlier| earlier.ended < call.started) {
            let known = newest.entry(earlier.position.epoch).or_insert(earlier);
            *known = std::cmp::max_by_key(*known, earlier, |call| call.position.revision);
        }
        let epoch = call.position.epoch;
        let is_later = |earlier: &&&&Observation| {
            if earlier.position.epoch == epoch {
                earlier.position.revision > last_covered(call)
            } else {
                is_fenced
            }
        };
        if let Some(earlier) = newest
            .range(epoch..)
            .map(|(_, earlier)| earlier)
            .find(is_later)
        {
            return Err(format!(
                "not linearizable: {} after {}",
                describe(world, call),
                describe(world, earlier)
            ));
        }
    }
    Ok(())
}

fn describe(world: &World, seen: &Observation) -> String {
    let [started, ended] =
        [seen.started, seen.ended].map(|time| (time - world.started).as_secs_f64());
    let Observation {
        kind,
        node,
        position,
        key,
        ..
    } = seen;
    format!(
        "{kind:?} of {} at {position} through {node} ({started:.3} to {ended:.3})",
        key.escape_ascii()
    )
}
