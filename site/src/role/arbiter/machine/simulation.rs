//! Tests the arbiter's state machine with three sites whose clocks drift. The tests of whole sites cannot do that, because they
//! share Tokio's clock.
//!
//! Messages are lost and late, hubs freeze and are replaced, and machines are suspended, which stops their clocks. With a bucket as
//! the arbiter, its object is also deleted, or replaced with an older version.
//!
//! Two sites must never hold the home's lease at once, and no takeover may lose a revision that
//! clients have seen.

use fastrand::Rng;
use meridian_home::Durability;
use meridian_revlog::Epoch;

use super::*;
use crate::{
    role::machine::{Event, MachineConfig},
    tests::setting,
};

const NAMES: [&str; 3] = ["a", "b", "c"];
const SEEDS: u64 = 100;
const STEP_MS: u64 = 20;
const RUN_MS: u64 = 40_000;

const TWO_HOMES: &str = "two sites have a lease";
const LOST_WRITE: &str = "a standby without a released revision has taken over";

/// A deliberate mistake in the code around the machine, or in its assumptions. The simulation must detect each of them.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    TooMuchDrift,
    CountsFromResponse,
    WritesWithoutCompare,
    ReleasesWithAnyStandby,
    /// The hubs use a bucket with the rules for a cluster.
    TakesABucketForACluster,
    /// A lease ends only on the monotonic clock.
    IgnoresTheWallClock,
}

struct Site {
    machine: Machine,
    /// The site's topology record and the last revision of its cluster.
    record: Topology,
    revision: Revision,
    /// What each standby has reported in the record's epoch.
    positions: [Revision; 3],
    /// The speed of the site's clock, in microseconds per true millisecond.
    rate: u64,
    frozen_until: u64,
    suspended_until: u64,
    /// For how many true milliseconds the site's clock has stood still, and how many of them the site has noticed.
    stopped_ms: (u64, u64),
    jumps: ClockJumps,
    /// Until when the site is cut off from each other site. Its own index stands for the arbiter.
    cut_until: [u64; 3],
    /// When the site sent its pending request to the arbiter.
    request: Option<Instant>,
}

enum Message {
    Request(Instant, ArbiterRequest),
    Response(Instant, Response),
    /// A heartbeat from the home, with the home's record and its log up to this revision.
    Heartbeat(usize, Instant, Heartbeat, Topology, Revision),
    /// A standby's response, with the heartbeat's epoch and the standby's position.
    Answer(usize, Instant, Epoch, Option<Duration>, Revision),
}

impl Site {
    fn set_record(&mut self, now: Instant, record: Topology) {
        let mut site = SiteMachine::new(MachineConfig {
            region: self.machine.region.clone(),
            configured_home: NAMES[0].to_owned(),
            cluster_id: record.cluster_id,
            sites: record.sites.clone(),
        });
        site.apply(Event::PeersQueried);
        site.apply(Event::Read(
            Some((record.clone(), self.revision)),
            self.revision,
        ));
        self.machine.set_role(now, &site);
        (self.record, self.positions) = (record, Default::default());
    }
}

/// Runs one seed. Returns the number of takeovers, or the guarantee that was violated.
fn run(seed: u64, store: ArbiterKind, bug: Option<Bug>) -> Result<u32, &'static str> {
    let mut random = Rng::with_seed(seed);
    let start = Instant::now();
    let config = FailoverConfig {
        arbiter: if bug == Some(Bug::TakesABucketForACluster) {
            ArbiterKind::Cluster
        } else {
            store
        },
        durability: Durability::Standby,
        continue_without_standby: random.bool(),
        sites_can_change: false,
    };
    let timeouts = Timeouts {
        home_lease: Duration::from_secs(2),
        ..Timeouts::default()
    };
    let new_machine = |me: usize, writer, now| {
        let others = NAMES
            .iter()
            .filter(|name| **name != NAMES[me])
            .map(|name| name.to_string());
        Machine::new(
            (config, timeouts),
            NAMES[me].to_owned(),
            others.collect(),
            writer,
            now,
        )
    };
    let first = Topology::first(
        NAMES[0],
        Revision::new(1),
        7,
        NAMES.map(|name| (name.to_owned(), Vec::new())).into(),
    );
    let drift = if bug == Some(Bug::TooMuchDrift) {
        250
    } else {
        45
    };
    let mut sites = [0, 1, 2].map(|me| Site {
        machine: new_machine(me, random.u64(..), start),
        record: first.clone(),
        revision: Revision::new(1),
        positions: Default::default(),
        rate: if random.bool() {
            1000 - drift
        } else {
            1000 + drift
        },
        frozen_until: 0,
        suspended_until: 0,
        stopped_ms: (0, 0),
        jumps: ClockJumps::default(),
        cut_until: [0; 3],
        request: None,
    });
    sites
        .iter_mut()
        .for_each(|site| site.set_record(start, first.clone()));
    let mut stored = None::<Record>;
    let mut version = Version::Key(Revision::ZERO);
    // Each earlier state of the arbiter, with the true time at which a write has replaced it.
    let mut replaced: Vec<(u64, Option<Record>, Version)> = Vec::new();
    let mut was_tampered_with = false;
    // Each message with the true time of its arrival, and the site that it concerns.
    let mut network: Vec<(u64, usize, Message)> = Vec::new();
    let mut released = Revision::ZERO;
    let mut takeovers = 0;

    for time in (0..RUN_MS).step_by(STEP_MS as usize) {
        if store == ArbiterKind::Bucket && random.u32(..400) == 0 {
            let age_min = timeouts.home_lease.as_millis() as u64 * 2;
            let old_enough = replaced.partition_point(|(at, ..)| at + age_min <= time);
            // An index beyond the older objects stands for a deletion.
            let index = random.usize(..=old_enough * 4 / 3);
            (stored, version) = match replaced[..old_enough].get(index) {
                Some((_, record, version)) => (record.clone(), version.clone()),
                None => (None, Version::Absent),
            };
            was_tampered_with = true;
        }
        let mut homes = 0;
        for (me, site) in sites.iter_mut().enumerate() {
            let (stopped, noticed) = &mut site.stopped_ms;
            if time < site.suspended_until {
                *stopped += STEP_MS;
                continue;
            }
            let now = start + Duration::from_micros((time - *stopped) * site.rate);
            let length = *stopped - std::mem::replace(noticed, *stopped);
            if length > 0 && bug != Some(Bug::IgnoresTheWallClock) {
                site.jumps.record(now, Duration::from_millis(length));
            }
            let mut outgoing = Vec::new();
            match random.u32(..900) {
                0 => site.frozen_until = time + random.u64(..4_000),
                1 => site.cut_until = [time + random.u64(..6_000); 3],
                2..6 => site.cut_until[random.usize(..3)] = time + random.u64(..8_000),
                6 => {
                    (site.machine, site.request) = (new_machine(me, random.u64(..), now), None);
                    site.set_record(now, site.record.clone());
                }
                7 => site.suspended_until = time + random.u64(..6_000),
                // The wall clock is set, although the machine has been running.
                8 => site
                    .jumps
                    .record(now, Duration::from_millis(random.u64(..6_000))),
                _ => {}
            }
            site.machine.jumps = site.jumps;
            let is_running = time >= site.frozen_until;
            let is_due = |(at, to, message): &mut (u64, usize, Message)| {
                *at <= time && *to == me && (is_running || matches!(message, Message::Request(..)))
            };
            for (_, _, message) in network.extract_if(.., is_due) {
                let counted = |sent| {
                    if bug == Some(Bug::CountsFromResponse) {
                        now
                    } else {
                        sent
                    }
                };
                match message {
                    Message::Request(sent, request) => outgoing.push((
                        me,
                        Message::Response(
                            sent,
                            match request {
                                ArbiterRequest::Read if version == Version::Absent => {
                                    Response::Lost(Version::Absent)
                                }
                                ArbiterRequest::Read => {
                                    Response::Read(stored.clone(), version.clone())
                                }
                                ArbiterRequest::Close(_) => unreachable!("no home asks for that"),
                                ArbiterRequest::Write(_, expect)
                                    if expect != version
                                        && bug != Some(Bug::WritesWithoutCompare) =>
                                {
                                    Response::Failed
                                }
                                ArbiterRequest::Write(record, _) => {
                                    replaced.push((
                                        time,
                                        stored.replace(record.clone()),
                                        version.clone(),
                                    ));
                                    version = Version::Key(Revision::new(replaced.len() as i64));
                                    Response::Written(record, version.clone())
                                }
                            },
                        ),
                    )),
                    Message::Response(sent, response) if site.request == Some(sent) => {
                        site.request = None;
                        site.machine.handle_response(now, counted(sent), response);
                    }
                    Message::Heartbeat(from, sent, heartbeat, record, revision)
                        if time >= site.cut_until[from] =>
                    {
                        if record.epoch > site.record.epoch {
                            site.revision = site.revision.min(Revision::new(record.base));
                            site.set_record(now, record);
                        }
                        if heartbeat.epoch == site.record.epoch {
                            site.revision = site.revision.max(revision);
                            let promise = site.machine.promise(now, heartbeat);
                            outgoing.push((
                                from,
                                Message::Answer(me, sent, heartbeat.epoch, promise, site.revision),
                            ));
                        }
                    }
                    Message::Answer(from, sent, epoch, promise, position)
                        if epoch == site.record.epoch =>
                    {
                        site.positions[from] = site.positions[from].max(position);
                        promise.into_iter().for_each(|length| {
                            site.machine
                                .handle_promise(NAMES[from], epoch, counted(sent), length)
                        });
                    }
                    Message::Response(..) | Message::Heartbeat(..) | Message::Answer(..) => {}
                }
            }

            let policy = site.machine.policy();
            if policy.lease.less(&site.jumps).covers(now) {
                homes += 1;
                site.revision = site.revision.next();
                let standbys = if bug == Some(Bug::ReleasesWithAnyStandby) {
                    RequiredStandbys::Any
                } else {
                    policy.standbys
                };
                released = released.max(
                    site.revision
                        .min(standbys.releasable_revision(NAMES.into_iter().zip(site.positions))),
                );
            }
            if is_running
                && site
                    .request
                    .take_if(|sent| now - *sent > timeouts.home_lease / 4)
                    .is_some()
            {
                site.machine.handle_response(now, now, Response::Failed);
            }
            if is_running && site.machine.home_epoch().is_none() {
                let should_take_over = site.machine.should_take_over(now);
                let claim = should_take_over
                    .then(|| (Claim::Automatic(site.revision), site.record.clone()));
                site.machine.set_claim(claim);
                if let Some(epoch) = site.machine.granted_epoch(now) {
                    // A loss is excused if the object was tampered with, because an older object can name a standby that is no
                    // longer in sync.
                    if site.revision < released && !was_tampered_with {
                        return Err(LOST_WRITE);
                    }
                    site.set_record(
                        now,
                        site.record
                            .successor_at(epoch, NAMES[me], site.revision, true),
                    );
                    takeovers += 1;
                }
            }
            if is_running && time % 240 == 0 {
                let positions = site.positions;
                site.machine
                    .handle_probe(now, site.revision, |name| Progress {
                        position: positions[usize::from(name.as_bytes()[0] - b'a')],
                        allowance: Duration::ZERO,
                    });
                for (to, heartbeat) in (0..3)
                    .filter(|to| *to != me)
                    .zip(std::iter::repeat(site.machine.heartbeat(now)))
                {
                    outgoing.extend(heartbeat.map(|heartbeat| {
                        (
                            to,
                            Message::Heartbeat(
                                me,
                                now,
                                heartbeat,
                                site.record.clone(),
                                site.revision,
                            ),
                        )
                    }));
                }
            }
            if is_running && site.request.is_none() && time % 80 == 0 {
                site.request = Some(now);
                outgoing.push((me, Message::Request(now, site.machine.request(now))));
            }
            for (to, message) in outgoing
                .into_iter()
                .filter(|(to, _)| time >= site.cut_until[*to])
            {
                let delay = if random.u8(..12) == 0 { 3_000 } else { 100 };
                network.push((time + random.u64(..delay), to, message));
            }
        }
        if homes > 1 {
            return Err(TWO_HOMES);
        }
    }
    Ok(takeovers)
}

#[test]
fn seeded_drift_gives_no_two_sites_a_lease_and_loses_no_released_revision() {
    // These runs use the same environment variables as the runs of whole sites. They are much cheaper, so each seed there stands
    // for many here.
    let first = setting("SEED").unwrap_or(0) * SEEDS;
    let count = setting("SEEDS").unwrap_or(1) * SEEDS;
    for store in [ArbiterKind::Cluster, ArbiterKind::Bucket] {
        let takeovers = (first..first + count).map(|seed| {
            run(seed, store, None)
                .unwrap_or_else(|violation| panic!("seed {seed}, {store:?}: {violation}"))
        });
        let takeovers = takeovers.map(u64::from).sum::<u64>();
        println!("{count} seeds with drifting clocks, {store:?}: {takeovers} takeovers");
        assert!(takeovers >= count / 2);
    }
}

#[test]
fn planted_bugs_are_found() {
    let both = &[ArbiterKind::Cluster, ArbiterKind::Bucket][..];
    for (bug, stores, violation) in [
        (Bug::TooMuchDrift, both, TWO_HOMES),
        (Bug::CountsFromResponse, both, TWO_HOMES),
        (Bug::WritesWithoutCompare, both, TWO_HOMES),
        (Bug::ReleasesWithAnyStandby, both, LOST_WRITE),
        (Bug::IgnoresTheWallClock, both, TWO_HOMES),
        (Bug::TakesABucketForACluster, &both[1..], TWO_HOMES),
    ] {
        for store in stores {
            let found =
                (0..SEEDS * 20).find(|seed| run(*seed, *store, Some(bug)) == Err(violation));
            let seed = found.unwrap_or_else(|| panic!("{bug:?} was not found with a {store:?}"));
            println!("{bug:?}, {store:?}: seed {seed}");
        }
    }
}
