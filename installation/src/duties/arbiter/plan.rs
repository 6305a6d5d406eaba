//! Decides which store is the arbiter, and which machines run the members of its cluster. It does no I/O.
//!
//! The arbiter grants the home its lease, which makes failover automatic. It is the bucket that `arbiter.url` names.
//! Without that setting, it is an etcd cluster with one member in each of three regions. A machine that runs such a member
//! holds a *seat*. If a member stays silent, its seat moves to a *spare*: another machine that can take it.
//!
//! Changing the arbiter has three steps, and each step can be repeated (decision 0055):
//!
//! 1. The new arbiter is made ready, while the old arbiter still grants leases.
//! 2. The home closes the old arbiter. From then on, the home's lease comes only from the other sites' promises not to take over.
//! 3. The installation's record names the new arbiter.
//!
//! Two arbiters must never both grant a lease, so a closed arbiter never opens again. If the operator takes a change back
//! after step 2, a new generation replaces the closed arbiter.

use std::{sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_site::BucketAddress;
use tokio::time::Instant;

use crate::duties::Next;
use crate::{
    keys::PublicKey,
    record::{ARBITER_MEMBERS, Record},
};

/// How long a member may be silent before its seat moves. This is longer than a restart of the machine's node.
const VACANT_AFTER: Duration = Duration::from_secs(15);

/// How long a member may be silent while its machine's node responds, which suggests that the member is still joining. A
/// new arbiter also gets this long to form.
const STUCK_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Facts {
    pub(crate) record: Arc<Record>,
    /// The holders of seats whose member is not a voter in a quorum.
    pub(crate) silent: Vec<PublicKey>,
    /// The machines, among the silent holders and their spares, whose node responds.
    pub(crate) responding: Vec<PublicKey>,
    /// The bucket that the settings name.
    pub(crate) wanted: Option<BucketAddress>,
    /// Whether the arbiter in use is closed.
    pub(crate) is_closed: bool,
    /// Whether a running hub is still checking the settings, which includes its access to the wanted bucket.
    pub(crate) is_checking: bool,
    /// A hub, as `REGION/NAME`, on which the settings do not work.
    pub(crate) failed_hub: Option<String>,
}

/// A change of the record. It applies only while the arbiter still has the generation that the facts have shown.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Closes the bucket, if one is in use. From then on the home needs a lease from the cluster.
    UseCluster,
    /// Prepares a new object in this bucket, closes the arbiter in use, and makes the object the arbiter.
    UseBucket(BucketAddress),
    /// Closes the arbiter in use, and leaves the installation without an arbiter.
    Drop,
    /// Updates the address of the bucket in use, whose CA has changed.
    SetAddress(BucketAddress),
    MoveSeat {
        from: PublicKey,
        to: PublicKey,
    },
    /// Creates a cluster, in place of any cluster that has never been used.
    FoundCluster,
    /// Stops the members of a cluster that has never been used.
    DissolveCluster,
}

#[derive(Default)]
pub(crate) struct Planner {
    generation: i64,
    silent_since: Vec<(PublicKey, Instant)>,
}

/// Whether the members have to be probed. They need not be if the cluster is in use and no seat has a spare, because no
/// step could follow.
pub(crate) fn needs_probes(record: &Record) -> bool {
    record
        .arbiter()
        .any(|holder| !record.uses_arbiter_cluster || record.spares(holder).count() > 0)
}

impl Planner {
    /// `facts` is `None` unless this hub serves the home.
    pub(crate) fn next(&mut self, facts: Option<&Facts>, now: Instant) -> Next<Step> {
        let Some(facts) = facts else {
            self.silent_since.clear();
            return Next::Idle;
        };
        self.note_silence(facts, now);
        // Repair the cluster in use first, because a change to another arbiter can wait for a long time.
        if facts.record.uses_arbiter_cluster
            && !facts.is_closed
            && let Some(step) = self.move_a_seat(facts, now)
        {
            return Next::Do(step);
        }
        match &facts.wanted {
            Some(address) => towards_bucket(facts, address),
            None => self.towards_cluster(facts, now),
        }
    }

    fn note_silence(&mut self, facts: &Facts, now: Instant) {
        let mut before = std::mem::take(&mut self.silent_since);
        if self.generation != facts.record.arbiter_generation {
            self.generation = facts.record.arbiter_generation;
            before.clear();
        }
        for key in &facts.silent {
            let known = before.iter().find(|(known, _)| known == key).cloned();
            self.silent_since.push(known.unwrap_or((key.clone(), now)));
        }
    }

    fn towards_cluster(&self, facts: &Facts, now: Instant) -> Next<Step> {
        let record = &facts.record;
        if record.uses_arbiter_cluster {
            return if facts.is_closed {
                Next::Do(Step::Drop)
            } else {
                Next::Idle
            };
        }
        let has_bucket = record.bucket.is_some();
        if has_bucket && !record.can_form_arbiter_cluster() {
            return Next::Do(Step::Drop);
        }
        let silent_for = || self.silent_since.iter().map(|(_, since)| now - *since);
        let seats = record.arbiter().count();
        match seats - facts.silent.len() {
            0 if seats == 0 && has_bucket => Next::Do(Step::FoundCluster),
            0 if seats > 0 && silent_for().all(|time| time > STUCK_AFTER) => {
                Next::Do(Step::FoundCluster)
            }
            ARBITER_MEMBERS.. => Next::Do(Step::UseCluster),
            _ => match self.move_a_seat(facts, now) {
                Some(step) => Next::Do(step),
                None if has_bucket && silent_for().any(|time| time > VACANT_AFTER) => {
                    Next::wait(format!(
                        "the bucket stays the arbiter until machines in three regions have formed a new one. \
                         Start those that `{}` shows as down, or remove them",
                        Advice::Status
                    ))
                }
                None => Next::Idle,
            },
        }
    }

    fn move_a_seat(&self, facts: &Facts, now: Instant) -> Option<Step> {
        planted!(SeatStaysEmpty, return None);
        let Facts {
            record, responding, ..
        } = facts;
        // Do nothing if all members are silent, because only a quorum can admit another member.
        if record.arbiter().count() == facts.silent.len() {
            return None;
        }
        self.silent_since.iter().find_map(|(from, since)| {
            let limit = if responding.contains(from) {
                STUCK_AFTER
            } else {
                VACANT_AFTER
            };
            if now - *since <= limit {
                return None;
            }
            let spare = record
                .spares(record.machine(from)?)
                .find(|spare| responding.contains(&spare.key))?;
            Some(Step::MoveSeat {
                from: from.clone(),
                to: spare.key.clone(),
            })
        })
    }
}

fn towards_bucket(facts: &Facts, wanted: &BucketAddress) -> Next<Step> {
    let record = &facts.record;
    let current = record.bucket.as_ref().map(|bucket| &bucket.address);
    let step = match current {
        // The arbiter in use is closed, so the home has no arbiter to fall back on. Do not wait for the other hubs to
        // check the settings.
        _ if facts.is_closed => return Next::Do(Step::UseBucket(wanted.clone())),
        Some(address) if address == wanted && record.arbiter().next().is_none() => {
            return Next::Idle;
        }
        Some(address) if address == wanted => return Next::Do(Step::DissolveCluster),
        Some(address) if address.url == wanted.url => Step::SetAddress(wanted.clone()),
        // A single site needs no arbiter, because no other site could take over.
        None if !record.has_arbiter() && record.site_count() < 2 => return Next::Idle,
        Some(_) | None => Step::UseBucket(wanted.clone()),
    };
    match &facts.failed_hub {
        Some(id) => Next::wait(format!(
            "the settings do not work on {id}. See `{}`",
            Advice::ConfigShow
        )),
        None if facts.is_checking => Next::Idle,
        None => Next::Do(step),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Role, bucket::ArbiterBucket, tests::machine};

    fn address(url: &str) -> BucketAddress {
        let url = url.to_owned();
        BucketAddress { url, ca: None }
    }

    /// Returns facts with one machine in each region, of which the third is a witness. The machines have not formed an arbiter.
    fn facts(regions: &[&str], wanted: Option<&str>) -> Facts {
        let mut record = Record::default();
        for (region, role) in regions.iter().zip([Role::Site, Role::Site, Role::Witness]) {
            let mut new = machine(region, "a", role);
            new.state.has_started = true;
            record.machines.push(new);
        }
        Facts {
            record: Arc::new(record),
            silent: Vec::new(),
            responding: Vec::new(),
            wanted: wanted.map(address),
            is_closed: false,
            is_checking: false,
            failed_hub: None,
        }
    }

    fn with_bucket(mut facts: Facts) -> Facts {
        Arc::make_mut(&mut facts.record).use_bucket(ArbiterBucket::new(address("s3://old")));
        facts
    }

    fn step(facts: &Facts) -> Option<Step> {
        match Planner::default().next(Some(facts), Instant::now()) {
            Next::Do(step) => Some(step),
            _ => None,
        }
    }

    #[test]
    fn bucket_is_used_once_there_are_two_sites_and_every_running_hub_has_checked_it() {
        let use_it = Some(Step::UseBucket(address("s3://new")));
        assert_eq!(step(&facts(&["us"], Some("s3://new"))), None);
        let mut facts = facts(&["us", "eu"], Some("s3://new"));
        assert_eq!(step(&facts), use_it);
        facts.is_checking = true;
        assert_eq!(step(&facts), None);
        facts.is_checking = false;
        facts.failed_hub = Some("eu/a".to_owned());
        assert_eq!(step(&facts), None);
        facts.is_closed = true;
        assert_eq!(step(&facts), use_it);
    }

    #[test]
    fn bucket_stays_until_a_cluster_has_formed_unless_none_can() {
        assert_eq!(
            step(&with_bucket(facts(&["us", "eu"], None))),
            Some(Step::Drop)
        );
        let mut facts = with_bucket(facts(&["us", "eu", "ap"], None));
        assert_eq!(step(&facts), Some(Step::FoundCluster));
        let [us, _, ap] = [0, 1, 2].map(|index| facts.record.machines[index].key.clone());
        Arc::make_mut(&mut facts.record).replace_arbiter(&us, &[]);
        assert!(facts.record.bucket.is_some());
        facts.silent.push(ap);
        assert_eq!(step(&facts), None);
        facts.silent.clear();
        assert_eq!(step(&facts), Some(Step::UseCluster));

        // The operator takes the change back.
        facts.wanted = Some(address("s3://old"));
        assert_eq!(step(&facts), Some(Step::DissolveCluster));
        facts.is_closed = true;
        assert_eq!(step(&facts), Some(Step::UseBucket(address("s3://old"))));
    }
}
