//! Keeps the former versions of configs, so that they can be compared and restored after etcd's compaction.
//!
//! `meridian_history::Versions` has the format and the bounds. This module writes the copies for Nacos' clients, and
//! deletes those beyond the bounds.

use std::{sync::Arc, time::Duration};

use meridian_catalog::{
    catalog::Topic,
    draft::{Draft, StoredValue},
    error::Error as CatalogError,
    keys,
    store::Store,
};
use meridian_engine::Level;
use meridian_history::{Former, Versions};
use meridian_home::cluster::WriteOp;
use meridian_keyspace::{Revision, txn::TXN_OPS_MAX};
use meridian_runtime::Backoff;

use crate::{
    call::Call,
    error::Result,
    names::{CONFIGS, VERSIONS},
};

pub(crate) const KEPT: Versions = Versions {
    values: CONFIGS.as_bytes(),
    copies: VERSIONS.as_bytes(),
};

/// The pause before each check of the bounds. Its jitter lets one gateway delete the excess before the others look.
const PRUNE_PAUSE: Duration = Duration::from_secs(5);

/// What a request does with one variant of a config.
pub(crate) enum Update {
    Nothing,
    Put(Vec<u8>),
    Delete,
}

/// Writes what `decide` returns for the key's stored value, together with a copy of that value.
///
/// A copy must never make a client's write fail, so the write is repeated without it if there is no room for both.
pub(crate) async fn write(
    call: &Call<'_>,
    key: &[u8],
    decide: &(dyn Fn(Option<&StoredValue>) -> Result<Update> + Sync),
) -> Result<()> {
    let mut has_copy = false;
    let plan_with_copy = |draft: &mut Draft| {
        let copy = plan(draft, key, decide)?;
        has_copy = copy.is_some();
        if let Some((copy_key, copy)) = copy {
            draft.put(copy_key, copy);
        }
        Ok(())
    };
    let result = call.write(plan_with_copy).await;
    if has_copy && result.as_ref().is_err_and(|error| error.lacks_room) {
        let plan_alone = |draft: &mut Draft| plan(draft, key, decide).map(drop);
        return call.write(plan_alone).await;
    }
    result
}

/// Adds the update to the draft. Returns the key and value of the copy that belongs to it.
fn plan(
    draft: &mut Draft,
    key: &[u8],
    decide: &dyn Fn(Option<&StoredValue>) -> Result<Update>,
) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
    let stored = draft.get(key);
    let new = match decide(stored.as_ref())? {
        Update::Nothing => return Ok(None),
        Update::Put(value) => Some(value),
        Update::Delete => None,
    };
    let copy = stored.and_then(|stored| {
        let former = Former {
            value: &stored.value,
            created: Revision::new(stored.indexes.create as i64),
            written: Revision::new(stored.indexes.modify as i64),
        };
        KEPT.copy(key, former, new.as_deref())
    });
    match new {
        Some(value) => draft.put(key.to_vec(), value),
        None => _ = draft.delete(key),
    }
    Ok(copy)
}

/// Deletes the copies beyond the bounds, whenever copies have changed. Every gateway that serves Nacos does this.
pub(crate) async fn prune_for_ever(store: Arc<Store>) {
    let waiter = store.catalog.waiter([Topic::Key(VERSIONS.into())]);
    let mut backoff = Backoff::new(PRUNE_PAUSE, PRUNE_PAUSE);
    loop {
        backoff.pause().await;
        match prune(&store).await {
            Ok(()) => waiter.changed().await,
            Err(error) => tracing::debug!(%error, "cannot delete old versions of Nacos configs"),
        }
    }
}

async fn prune(store: &Store) -> Result<(), CatalogError> {
    let mut copies = Vec::new();
    let keyspace = store.admit(Level::Serializable).await?.keyspace;
    keys::scan(&keyspace, KEPT.copies, |copy| copies.push(copy.clone()));
    drop(keyspace);
    let deletions: Vec<_> = KEPT
        .excess(&copies)
        .into_iter()
        .map(|copy| WriteOp::Delete {
            key: copy.key().to_vec().into(),
        })
        .collect();
    drop(copies);
    for deletions in deletions.chunks(TXN_OPS_MAX) {
        let deleting = store.engine.cluster().transact(&[], deletions);
        let result = store.unless_cut_off(deleting).await;
        result.ok_or(CatalogError::CutOff)??;
    }
    Ok(())
}
