//! What a site tells of itself.
//!
//! Invariant: reading waits for nothing. It decides nothing.

use crate::site::machine::Stage;
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Posture, Topology};
use serde::{Deserialize, Serialize};

use super::{Parts, journal::MoveSeen};
use crate::status::MirrorStatus;

/// That a site's cluster has what the home, which is another since, has not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parted {
    /// The epoch of the home that it has parted from.
    pub epoch: u64,
    /// The first revision that is this cluster's alone.
    pub base: i64,
    /// The cluster's revision.
    pub last: i64,
}

impl Parted {
    /// Whether a cluster with this record and revision has parted from the home of `newest`.
    pub(super) fn of(own: Option<&Topology>, at: Revision, newest: &Topology) -> Option<Self> {
        let base = newest.parted_at(own?)?;
        (at >= base).then_some(Self {
            epoch: newest.epoch,
            base: base.get(),
            last: at.get(),
        })
    }
}

/// A site's state, for people and programs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SiteStatus {
    /// Its region.
    pub region: String,
    /// What it is doing.
    pub stage: Stage,
    /// The region that is home, as far as is known here.
    pub home: Option<String>,
    /// The highest epoch that it has seen.
    pub epoch: u64,
    /// The record in its own cluster.
    pub record: Option<Topology>,
    /// The revision up to which its cluster is what the home was; zero while that is not known, and
    /// of the home.
    pub position: i64,
    /// How many revisions its cluster lacks; none while no home answers.
    pub lag: Option<u64>,
    /// For how long the home may have had what its cluster has not, in seconds; none while it is not
    /// known ever to have had all.
    pub incomplete_seconds: Option<f64>,
    /// Its mirror; none while none is at work.
    pub mirror: Option<MirrorStatus>,
    /// What its cluster has alone: then nothing is mirrored into it until it is begun anew.
    pub parted: Option<Parted>,
    /// The move under way, or the last one that this process has made.
    pub moving: Option<MoveSeen>,
    /// What it cannot do at the moment, and why.
    pub problem: Option<String>,
}

/// What the driver tells after each event.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) stage: Stage,
    pub(super) epoch: u64,
    pub(super) record: Option<Topology>,
    pub(super) posture: Posture,
    pub(super) moving: Option<MoveSeen>,
    pub(super) problem: Option<String>,
}

impl Seen {
    /// The record that the site goes by.
    pub(super) fn newest(&self) -> Option<&Topology> {
        match &self.posture {
            Posture::Leading(record) | Posture::Holding(record) | Posture::StandingBy(record) => {
                Some(record)
            }
            Posture::Unknown => None,
        }
    }
}

pub(super) fn told(parts: &Parts, seen: &Seen) -> SiteStatus {
    let mirror = parts.mirror.status().map(|mirror| MirrorStatus {
        last_verify: parts.proof.last(),
        ..mirror
    });
    SiteStatus {
        region: parts.config.region.clone(),
        stage: seen.stage,
        home: seen.newest().map(|record| record.home.clone()),
        epoch: seen.epoch,
        record: seen.record.clone(),
        position: parts.mirror.position().get(),
        lag: parts.mirror.lag(),
        incomplete_seconds: parts.mirror.incomplete_for().map(|time| time.as_secs_f64()),
        mirror,
        parted: parts.mirror.parted(),
        moving: seen.moving.clone(),
        problem: (seen.problem.clone())
            .or_else(|| parts.mirror.problem())
            .or_else(|| parts.lockout.problem()),
    }
}
