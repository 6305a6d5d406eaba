//! Stops a logical mirror whose writes would return to it through other mirrors, which would copy them in a circle forever.
//!
//! A mirror stores its rules in a *checkpoint* in the cluster that it writes to. So a mirror can read, in its own home, the
//! checkpoints of all mirrors that write to that home. Each checkpoint also lists the *flows* (chains of rules) that reach that
//! mirror. A mirror therefore finds a ring of any length without a connection to the other clusters.

use std::time::Duration;

use meridian_home::{
    CallError,
    cluster::{Cluster, RangeRead},
};
use meridian_keyspace::{Commit, KeyRange, Revision};
use tokio::time::timeout;
use tonic::Code;

use super::{
    checkpoint::Checkpoint,
    context::{Context, LogicalError, MIRRORS_MAX, Stop},
    flow::{Flow, Hop, find_loop},
};
use crate::{
    clusters::{commit_at, user_records},
    leases::hold::is_promoted,
    reserved,
};

/// The time for the other mirrors of a ring to pass on a new flow. Each mirror needs up to a second.
pub(super) const PROPAGATION_DELAY: Duration = Duration::from_secs(3);

/// Limits [`Checkpoint::upstream`], because every transaction stores it.
const UPSTREAM_BYTES_MAX: usize = 16 << 10;

/// Larger values are not checkpoints that a mirror has written.
const CHECKPOINT_BYTES_MAX: usize = 64 << 10;
const FLOWS_MAX: usize = 4096;

/// Whether `commit` changes the state of a logical mirror that writes to the home.
pub(super) fn changes_other_mirror(commit: &Commit) -> bool {
    let mut keys = commit.records.iter().map(|record| record.key());
    keys.any(|key| key.starts_with(reserved::PREFIX) && key != reserved::GUARD)
}

/// Fails if this mirror is part of a loop. Otherwise returns the value for [`Checkpoint::upstream`].
pub(super) async fn check(context: &Context) -> Result<Vec<Flow>, Stop> {
    let name = &context.config.name;
    let mut inbound = match read_inbound(&context.source.home).await {
        Ok(inbound) => inbound,
        Err(error) if error.code == Code::PermissionDenied => {
            return Err(LogicalError::HiddenMirrors { name: name.clone() }.into());
        }
        Err(error) => return Err(Stop::home(error)),
    };
    if inbound.is_empty() {
        return Ok(inbound);
    }
    let own = own_hop(context).await?;
    let rules = own_flows(context, &own);
    inbound.retain(|flow| !flow.mirrors.contains(&own));
    inbound.retain(|flow| rules.iter().any(|rule| flow.then(rule).is_some()));

    let standby = context.standby.get(&context.checkpoint_key).await;
    let (standby, _) = standby
        .map_err(|error| Stop::Unavailable(format!("the standby is unavailable: {error}")))?;
    let standby = format!("{:x}", standby.cluster_id);
    let mut back = inbound.clone();
    back.retain(|flow| {
        flow.mirrors
            .first()
            .is_some_and(|first| first.home == standby)
    });
    if let Some(flow) = find_loop(&rules, &back) {
        let names: Vec<_> = flow.mirrors.iter().map(|hop| hop.name.clone()).collect();
        return Err(Stop::Fatal(LogicalError::Loop {
            name: name.clone(),
            others: names.join("` and `"),
            last: names.last().cloned().unwrap_or_default(),
        }));
    }

    let mut bytes = 0;
    inbound.retain(|flow| {
        bytes += serde_json::to_vec(flow)
            .expect("plain structs serialize")
            .len();
        bytes <= UPSTREAM_BYTES_MAX
    });
    if bytes > UPSTREAM_BYTES_MAX {
        tracing::warn!(
            mirror = name,
            "too many rules lead to this mirror; a loop through three or more clusters may go unnoticed"
        );
    }
    Ok(inbound)
}

/// Fails if the home is a parity standby of this mirror's standby, and the mirror would read its own writes there.
///
/// A parity mirror has no checkpoint, so it is detected by its effect. `claimed` is the standby's revision that has just stored
/// this mirror's checkpoint. A home that is such a parity standby gets that same revision.
pub(super) async fn check_parity(context: &Context, claimed: Revision) -> Result<(), Stop> {
    let (header, guard) = context
        .source
        .home
        .get(reserved::GUARD)
        .await
        .map_err(Stop::home)?;
    if guard.is_none_or(|guard| guard.mod_revision() != header.revision) {
        return Ok(());
    }
    let rules = own_flows(context, &own_hop(context).await?);
    let repeated = commit_at(&*context.source.log, claimed, None);
    if find_loop(&rules, &[Flow::of_everything()]).is_some()
        && let Ok(Ok(Some(commit))) = timeout(PROPAGATION_DELAY, repeated).await
        && user_records(&commit).next().is_none()
    {
        let name = context.config.name.clone();
        return Err(LogicalError::ParityLoop { name }.into());
    }
    Ok(())
}

async fn own_hop(context: &Context) -> Result<Hop, Stop> {
    Ok(Hop {
        name: context.config.name.clone(),
        home: format!("{:x}", context.home_header().await?.cluster_id),
    })
}

fn own_flows(context: &Context, own: &Hop) -> Vec<Flow> {
    let rules = &context.config.rules;
    Flow::of_rules(own, &rules.describe(), &rules.targets())
}

/// Returns the flows that end in `home`. A stopped mirror counts too, unless its copy was promoted for use by clients.
async fn read_inbound(home: &Cluster) -> Result<Vec<Flow>, CallError> {
    let prefix = reserved::checkpoint("");
    let mut read = RangeRead::of(KeyRange::prefix(&prefix));
    read.limit = MIRRORS_MAX;
    let mut flows = Vec::new();
    for record in home.range(read).await?.records {
        let name = record.key()[prefix.len()..].escape_ascii().to_string();
        if record.encoded().len() > CHECKPOINT_BYTES_MAX {
            continue;
        }
        let Ok(checkpoint) = Checkpoint::read(&record) else {
            continue;
        };
        if is_promoted(home, Some(&name)).await? {
            continue;
        }
        let mirror = Hop {
            name,
            home: checkpoint.home_cluster,
        };
        for rule in Flow::of_rules(&mirror, &checkpoint.rules, &checkpoint.targets) {
            flows.extend(
                checkpoint
                    .upstream
                    .iter()
                    .filter_map(|flow| flow.then(&rule)),
            );
            flows.push(rule);
            if flows.len() >= FLOWS_MAX {
                return Ok(flows);
            }
        }
    }
    Ok(flows)
}
