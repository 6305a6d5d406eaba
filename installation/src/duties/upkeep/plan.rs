//! Decides the steps of two small duties (control loops). It does no I/O.
//!
//! - [`configure`] decides when a new record (the installation's list of machines) is applied to the etcd members, and when
//!   to the hub and the links.
//! - [`maintain_record`] decides which change of the record a hub makes without an operator.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::duties::Next;
use crate::{
    etcd::Kind,
    keys::PublicKey,
    record::{Machine, Record, removal::Removal},
};

/// How long the only remaining machine of a site waits for the members of removed machines. This is longer than they take
/// to leave the cluster.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// How long a transient gateway (one that has joined with a reusable token) stays in the record without contact. A running
/// gateway has contact twice a minute.
pub(crate) const GONE_AFTER: Duration = Duration::from_secs(600);

pub(crate) struct ConfigurationFacts {
    pub(crate) newest: Arc<Record>,
    pub(crate) me: PublicKey,
    /// The record that the members follow.
    pub(crate) of_members: Arc<Record>,
    /// The record that the hub and the links follow.
    pub(crate) of_node: Arc<Record>,
    /// The generation of the site's cluster in which this machine's member runs or may be starting.
    pub(crate) active_generation: Option<i64>,
}

#[derive(Debug)]
pub(crate) enum ConfigurationStep {
    ConfigureMembers,
    ConfigureNode,
}

pub(crate) fn configure(facts: &ConfigurationFacts) -> Next<ConfigurationStep> {
    let Some(me) = facts.newest.machine(&facts.me) else {
        return Next::Idle;
    };
    if !Arc::ptr_eq(&facts.newest, &facts.of_members) {
        return Next::Do(ConfigurationStep::ConfigureMembers);
    }
    // Reconfigure the hub only when the member runs in the record's generation. The hub must not start the epoch of a
    // recovery in the cluster that this recovery replaces.
    let generation = facts.of_members.generation(Kind::Site, &me.region);
    let is_current = facts
        .active_generation
        .is_none_or(|active| active == generation);
    if is_current && !Arc::ptr_eq(&facts.of_members, &facts.of_node) {
        Next::Do(ConfigurationStep::ConfigureNode)
    } else {
        Next::Idle
    }
}

pub(crate) struct RecordFacts {
    pub(crate) record: Arc<Record>,
    pub(crate) me: Machine,
    /// The removals that the record lacks.
    pub(crate) missed_removals: Vec<Removal>,
    /// The ids of the revoked tokens that a recovery from an outdated record has brought back.
    pub(crate) missed_revocations: Vec<String>,
    pub(crate) is_suspended: bool,
    /// Whether this hub serves the home, and the record calls for a secret that the settings lack.
    pub(crate) lacks_secrets: bool,
    /// The files with clients that the record may lack.
    pub(crate) unlisted: Vec<PathBuf>,
    pub(crate) home: Option<String>,
    /// Since when this machine's member of the site's cluster has waited for other members.
    pub(crate) lacks_peers_since: Option<Instant>,
    /// Whether an operator has paused repairs. This is checked only while the member waits for other members.
    pub(crate) is_paused: bool,
    /// When the home's hub last had contact with each transient gateway. Empty on other hubs.
    pub(crate) gateway_contacts: BTreeMap<PublicKey, Instant>,
}

#[derive(Debug)]
pub(crate) enum RecordStep {
    /// Replaces this suspended hub's settings with those of another hub, and ends the suspension.
    CatchUp,
    CreateSecrets,
    Remove(Vec<Removal>),
    RevokeTokens(Vec<String>),
    DropGateways(Vec<PublicKey>),
    AddClients,
    /// Creates the site's cluster again, from the home's data.
    Rebuild,
}

pub(crate) fn maintain_record(facts: &RecordFacts, now: Instant) -> Next<RecordStep> {
    let RecordFacts { record, me, .. } = facts;
    let is_standby = facts.home.as_ref().is_some_and(|home| *home != me.region);
    // A site's only machine may rebuild the cluster without an operator, because no other machine can continue the old cluster.
    let is_abandoned = record.site(&me.region).count() == 1
        && facts
            .lacks_peers_since
            .is_some_and(|since| now - since > ABANDONED_AFTER);
    let gone = facts
        .gateway_contacts
        .iter()
        .filter(|(_, last)| now - **last > GONE_AFTER);
    let gone: Vec<_> = gone.map(|(key, _)| key.clone()).collect();
    let step = if facts.is_suspended {
        RecordStep::CatchUp
    } else if facts.lacks_secrets {
        RecordStep::CreateSecrets
    } else if is_standby && is_abandoned && !facts.is_paused {
        RecordStep::Rebuild
    } else if !facts.missed_removals.is_empty() {
        RecordStep::Remove(facts.missed_removals.clone())
    } else if !facts.missed_revocations.is_empty() {
        RecordStep::RevokeTokens(facts.missed_revocations.clone())
    } else if !gone.is_empty() {
        RecordStep::DropGateways(gone)
    } else if !facts.unlisted.is_empty() && facts.home.is_some() {
        RecordStep::AddClients
    } else {
        return Next::Idle;
    };
    Next::Do(step)
}
