//! Classifies how a site's data relates to the home's data.
//!
//! The `installation` crate calls `Site::compare_with_home` to decide whether it must rebuild the site's managed etcd, and whether
//! it must first save writes that exist only in this site.

use meridian_home::CallError;
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_standby::status::State;

use crate::tenure::context::{Context, Divergence};

/// How a site's data relates to the home's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The site is the home, has not been checked yet, or has another elected hub whose mirror is not following the home.
    Unknown,
    /// The site is a working standby.
    Following,
    /// The site has revisions that the home lacks since a move.
    Diverged(LostWrites),
    /// The site is a copy that ends at this revision. It cannot catch up, because the home has compacted the next revision.
    Outdated(Revision),
    /// The site differs from the home for an unknown reason.
    Different,
}

/// The revisions that a repair has to save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostWrites {
    /// The range of the revisions.
    pub divergence: Divergence,
    /// The epoch of the cluster's own record.
    pub epoch: Epoch,
    /// Whether no client has seen the revisions, because every later failover was synchronous. That holds unless the new home's
    /// disk has lost revisions too.
    pub is_unseen: bool,
}

/// Compares the site with the home. It makes calls to etcd only if the mirror is stuck or the site is known to have diverged.
pub(crate) async fn compare(cx: &Context) -> Result<Comparison, CallError> {
    let state = cx.mirror_status().map(|mirror| mirror.state);
    let is_stuck = matches!(state, Some(State::Diverged | State::NeedsBootstrap));
    if !is_stuck && cx.divergence().is_none() {
        return Ok(of_mirror(state));
    }
    let Some(newest) = cx.parts.host.topology().clone() else {
        return Ok(Comparison::Unknown);
    };
    let (local, divergence) = cx.find_divergence(Some(&newest)).await?;
    let epoch = local.record.as_ref().map(|(record, _)| record.epoch);
    if let Some(divergence) = divergence {
        let epoch = epoch.unwrap_or_default();
        let later = newest
            .succession
            .iter()
            .filter(|entry| entry.epoch > epoch && entry.base <= divergence.last);
        let later: Vec<_> = later.map(|entry| entry.synchronous).collect();
        return Ok(Comparison::Diverged(LostWrites {
            divergence,
            epoch,
            // Clients can write to an external cluster directly, and then see revisions that no standby has.
            is_unseen: cx.parts.config.is_managed && !later.is_empty() && !later.contains(&false),
        }));
    }
    if !is_stuck {
        return Ok(Comparison::Unknown);
    }
    let compacted = cx.parts.source().home.compacted_revision().await?;
    let is_copy = state == Some(State::NeedsBootstrap)
        && epoch.is_some()
        && local.direct_writes_after().is_none();
    Ok(match cx.mismatch() {
        _ if is_copy && compacted > local.revision => Comparison::Outdated(local.revision),
        None => Comparison::Unknown,
        Some(_) => Comparison::Different,
    })
}

/// Returns the comparison that follows from the mirror's state alone.
pub(crate) fn of_mirror(state: Option<State>) -> Comparison {
    if state == Some(State::Following) {
        Comparison::Following
    } else {
        Comparison::Unknown
    }
}
