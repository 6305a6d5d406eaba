//! The verbs of a transaction on nodes, services and checks.

use super::{CheckOp, NodeOp, Ran, ServiceOp};
use crate::{
    api::catalog::{self, Deregistration, Registration, deregister, to_json, register},
    keys,
    model::{CheckRecord, NodeRecord, Origin, ServiceRecord},
    write::{Draft, StoredValue},
};

/// Whether a record is as the client knows it; not there for zero.
fn is_at(found: Option<&StoredValue>, index: u64) -> bool {
    match found {
        None => index == 0,
        Some(found) => index != 0 && found.modify == index,
    }
}

/// Plans one operation on a node.
pub(super) fn run_node(draft: &mut Draft, region: &str, op: &NodeOp) -> Result<Vec<Ran>, String> {
    let body: NodeRecord = op.node.read()?;
    let at = keys::node(region, &body.node);
    let name = body.node.clone();
    let found = draft.get(&at);
    match op.verb.as_str() {
        "get" if found.is_none() => return Err(format!("node {name:?} doesn't exist")),
        "get" => {}
        "cas" if !is_at(found.as_ref(), op.node.index()) => {
            return Err(format!("failed to set node {name:?}, index is stale"));
        }
        "set" | "cas" => {
            if body.node.is_empty() || body.address.is_empty() {
                return Err("Must provide node and address".to_owned());
            }
            draft.put(at.clone(), to_json(&body));
        }
        "delete-cas" if !is_at(found.as_ref(), op.node.index()) => {
            return Err(format!("failed to delete node {name:?}, index is stale"));
        }
        "delete" | "delete-cas" => {
            let whole = Deregistration {
                node: name,
                ..Deregistration::default()
            };
            deregister(draft, region, &whole);
            return Ok(Vec::new());
        }
        verb => return Err(format!("unknown Node verb {verb:?}")),
    }
    let found = draft.get(&at).ok_or("not there")?;
    let record = serde_json::from_slice(&found.value).map_err(|e| e.to_string())?;
    Ok(vec![Ran::Node(record, found)])
}

/// Plans one operation on a service instance.
pub(super) fn run_service(
    draft: &mut Draft,
    region: &str,
    op: &ServiceOp,
) -> Result<Vec<Ran>, String> {
    let mut body: ServiceRecord = op.service.read()?;
    if body.id.is_empty() {
        body.id.clone_from(&body.service);
    }
    let (node, id) = (op.node.clone(), body.id.clone());
    let at = keys::service(region, &node, &id);
    let found = draft.get(&at);
    let only = |service| Registration {
        node: node.clone(),
        service: Some(service),
        skip_node_update: true,
        ..Registration::default()
    };
    match op.verb.as_str() {
        "get" if found.is_none() => {
            return Err(format!("service {id:?} on node {node:?} doesn't exist"));
        }
        "get" => {}
        "cas" if !is_at(found.as_ref(), op.service.index()) => {
            return Err(format!(
                "failed to set service {id:?} on node {node:?}, index is stale"
            ));
        }
        "set" | "cas" => {
            if draft.get(&keys::node(region, &node)).is_none() {
                return Err("Missing node registration".to_owned());
            }
            register(draft, region, &only(body)).map_err(|error| error.text)?;
        }
        "delete-cas" if !is_at(found.as_ref(), op.service.index()) => {
            return Err(format!(
                "failed to delete service {id:?} on node {node:?}, index is stale"
            ));
        }
        "delete" | "delete-cas" => {
            catalog::delete_service(draft, region, &node, &id);
            return Ok(Vec::new());
        }
        verb => return Err(format!("unknown Service verb {verb:?}")),
    }
    let found = draft.get(&at).ok_or("not there")?;
    let record = serde_json::from_slice(&found.value).map_err(|e| e.to_string())?;
    Ok(vec![Ran::Service(Box::new(record), found)])
}

/// Plans one operation on a check.
pub(super) fn run_check(draft: &mut Draft, region: &str, op: &CheckOp) -> Result<Vec<Ran>, String> {
    let mut body: CheckRecord = op.check.read()?;
    body.origin = Origin::Catalog;
    if body.check_id.is_empty() {
        body.check_id.clone_from(&body.name);
    }
    let (node, id) = (body.node.clone(), body.check_id.clone());
    let at = keys::check(region, &node, &id);
    let found = draft.get(&at);
    match op.verb.as_str() {
        "get" if found.is_none() => {
            return Err(format!("check {id:?} on node {node:?} doesn't exist"));
        }
        "get" => {}
        "cas" if !is_at(found.as_ref(), op.check.index()) => {
            return Err(format!(
                "failed to set check {id:?} on node {node:?}, index is stale"
            ));
        }
        "set" | "cas" => {
            catalog::put_check(draft, region, &node, body).map_err(|error| error.text)?;
        }
        "delete-cas" if !is_at(found.as_ref(), op.check.index()) => {
            return Err(format!(
                "failed to delete check {id:?} on node {node:?}, index is stale"
            ));
        }
        "delete" | "delete-cas" => {
            draft.delete(&at);
            return Ok(Vec::new());
        }
        verb => return Err(format!("unknown Check verb {verb:?}")),
    }
    let found = draft.get(&at).ok_or("not there")?;
    let record = serde_json::from_slice(&found.value).map_err(|e| e.to_string())?;
    Ok(vec![Ran::Check(Box::new(record), found)])
}
