//! What a site tells of itself.
//!
//! Invariant: reading waits for nothing. It decides nothing.

use crate::site::machine::Stage;
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Role, Topology};
use serde::{Deserialize, Serialize};

use super::{Context, journal::MoveStatus};
use crate::status::MirrorStatus;

/// That a site's cluster has what the home, which is another since, has not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The epoch of the home that it has parted from.
    pub epoch: u64,
    /// The first revision that is this cluster's alone.
    pub base: i64,
    /// The cluster's revision.
    pub last: i64,
}

impl Divergence {
    /// Whether a cluster with this record and revision has parted from the home of `newest`.
    pub(super) fn of(local: Option<&Topology>, at: Revision, newest: &Topology) -> Option<Self> {
        let base = newest.divergence(local?)?;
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
    pub parted: Option<Divergence>,
    /// The move under way, or the last one that this process has made.
    pub moving: Option<MoveStatus>,
    /// What it cannot do at the moment, and why.
    pub problem: Option<String>,
}

/// What the driver tells after each event.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) stage: Stage,
    pub(super) epoch: u64,
    pub(super) record: Option<Topology>,
    pub(super) role: Role,
    pub(super) moving: Option<MoveStatus>,
    pub(super) problem: Option<String>,
}

impl Snapshot {
    /// The record that the site goes by.
    pub(super) fn newest(&self) -> Option<&Topology> {
        match &self.role {
            Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => {
                Some(record)
            }
            Role::Unknown => None,
        }
    }
}

pub(super) fn message(cx: &Context, snapshot: &Snapshot) -> SiteStatus {
    let mirror = cx.mirror.status().map(|mirror| MirrorStatus {
        last_verify: cx.verification.last(),
        ..mirror
    });
    SiteStatus {
        region: cx.config.region.clone(),
        stage: snapshot.stage,
        home: snapshot.newest().map(|record| record.home.clone()),
        epoch: snapshot.epoch,
        record: snapshot.record.clone(),
        position: cx.mirror.position().get(),
        lag: cx.mirror.lag(),
        incomplete_seconds: cx.mirror.incomplete_for().map(|time| time.as_secs_f64()),
        mirror,
        parted: cx.mirror.divergence(),
        moving: snapshot.moving.clone(),
        problem: (snapshot.problem.clone())
            .or_else(|| cx.mirror.problem())
            .or_else(|| cx.lockout.problem()),
    }
}
