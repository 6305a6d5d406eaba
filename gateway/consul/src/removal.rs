//! Removes dead machines and regions at an operator's request.

use crate::{
    catalog::CatalogIndex,
    draft::Draft,
    error::{ApiError, Result, ensure},
    keys,
    model::Status,
    nodes,
    records::Records,
    registration::NodeRef,
    sessions::{self, EndReason},
    store::{Caller, Store},
};

/// Removes a dead node with its services, and ends its sessions. A node that is alive stays.
///
/// `NODE.REGION` names a gateway's machine in a silent region, and `*.REGION` all of them. Once a region has none, its
/// whole catalog is removed. Its KV entries and queries are kept.
///
/// # Errors
/// The other region is not silent, or the home is unreachable.
pub(crate) async fn force_leave(
    store: &Store,
    caller: &impl Caller<Error = ApiError>,
    name: &str,
) -> Result<()> {
    let name = name.to_lowercase();
    let is_local = store.read_local_region(|region| region.node(&name).node.is_some());
    let (node, region) = match name.rsplit_once('.') {
        Some((node, region)) if !is_local && store.known_regions().contains(region) => {
            (node, region)
        }
        _ => (name.as_str(), store.region.as_str()),
    };
    let is_silent = store.regions.silence(region).is_some();
    ensure!(
        is_silent || region == store.region,
        "meridian: the gateways of {region} are alive. Stop them, or send force-leave to one of them"
    );
    let gateways = store.gateways();
    let (health, is_last) = store.catalog.read(|index| {
        let mut others = nodes::gateway_nodes(index)
            .into_iter()
            .filter(|other| other.region == region);
        let is_last = is_silent
            && (node == "*" || others.all(|other| other.record.node.eq_ignore_ascii_case(node)));
        (
            nodes::serf_health(index.region(region).node(node)).cloned(),
            is_last,
        )
    });
    let is_dead = is_silent
        || health
            .as_ref()
            .is_some_and(|check| match check.record.machine {
                Some(_) => check.record.status == Status::Critical,
                None => gateways.count_on_node(node) == 0,
            });
    let is_gone = |member: &String| {
        let is_named = member == node
            || health
                .as_ref()
                .is_some_and(|check| check.record.runner == *member);
        is_named && (is_silent || !gateways.live.contains(member))
    };
    if is_dead && !is_last {
        let delete = |draft: &mut Draft| {
            NodeRef::new(region, node).delete(draft);
            Ok(())
        };
        store.write_catalog(caller, region, delete).await?;
    }
    let is_affected = |on: &str| is_last || (is_dead && on.eq_ignore_ascii_case(node));
    let affected = |index: &CatalogIndex| {
        let sessions = Records::of(index)
            .sessions
            .values()
            .filter(|session| session.region == region && is_affected(&session.record.node));
        sessions
            .map(|session| session.record.id.clone())
            .collect::<Vec<_>>()
    };
    for id in store.catalog.read(affected) {
        sessions::end(store, caller, &id, EndReason::Invalidated).await?;
    }
    if is_last {
        let delete = |draft: &mut Draft| {
            for kind in ["node", "service", "check", "coordinate"] {
                draft.delete_all(&keys::all_of(kind, region));
            }
            draft.delete_all(&keys::event(region, ""));
            draft.delete(&keys::region(region));
            draft.delete(&keys::members(region));
            Ok(())
        };
        store.write(caller, delete).await?;
        tracing::info!(region, "Consul region removed");
    } else if store
        .catalog
        .read(|index| index.members(region).iter().any(is_gone))
    {
        nodes::edit_members(store, caller, region, |members| {
            members.retain(|member| !is_gone(member))
        })
        .await?;
    }
    Ok(())
}
