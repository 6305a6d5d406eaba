//! Connects the data page, `meridian history` and `meridian undo` to a node.

use std::sync::Arc;

use anyhow::Result;
use meridian_admin::server::KeysAction;
use meridian_home::cluster::Cluster;
use meridian_runtime::TaskGroup;

use crate::{NodeSpec, config, protocols::PROTOCOLS, status::Components};

/// Returns the handler of `POST /keys`.
pub(crate) fn action(spec: &NodeSpec, node: &Components, tasks: &TaskGroup) -> Result<KeysAction> {
    let engine = &node.engine;
    let node = meridian_data::Node {
        conf: Arc::new(spec.conf.clone()),
        engine: engine.clone(),
        limiter: node.limiter.clone(),
        protocols: PROTOCOLS,
        frontends: node.frontends.clone(),
        catalog: node.catalog.as_ref().map(|catalog| catalog.store.clone()),
        archiver: node.archiver.clone(),
        own: match config::home_login(&spec.conf)? {
            Some(login) => Cluster::new(engine.home().clone(), Some(login)),
            None => engine.cluster().clone(),
        },
        is_anonymous: config::forwards_clients(&spec.conf),
        memory_bytes: config::to_usize(config::memory_bytes(spec)),
    };
    Ok(meridian_data::action(
        node,
        tasks.child_with_threads("keys", 1)?,
    ))
}
