//! Takes an instance of a service offline, and sets its weight.

use meridian_catalog::{
    catalog::Instance,
    draft::Draft,
    error::Error as CatalogError,
    model::{CheckRecord, Overrides, ServiceRecord},
    owners::OVERRIDES,
    store::{Caller, Store},
};
use meridian_history::{
    Error,
    protocol::{InstanceChange, Line},
};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::Revision;
use meridian_runtime::unescape;

use crate::developer::Developer;

/// A weight is zero, or within these bounds.
const WEIGHT_MIN: f64 = 0.01;
const WEIGHT_MAX: f64 = 10_000.0;

/// Whose permission a change needs.
pub(crate) enum Permission<'a> {
    /// The node's own user needs none.
    NotNeeded,
    /// etcd decides for this login of an operator.
    OfEtcd(&'a Cluster),
    /// The developer's protocol decides.
    OfDeveloper(&'a Developer),
}

/// The author of a change whose permission has been checked.
struct Permitted;

impl Caller for Permitted {
    type Error = CatalogError;

    fn is_authorized(&self) -> bool {
        true
    }
}

/// Whether this node can change an instance. An agent would restore the values of one that it has registered.
pub(crate) fn is_changeable(store: &Store, instance: &Instance) -> bool {
    instance.service.region == store.region && instance.service.record.announcement.is_some()
}

pub(crate) async fn change(
    store: &Store,
    service: &str,
    request: &InstanceChange,
    permission: Permission<'_>,
) -> Result<Line, Error> {
    if let Some(weight) = request.weight
        && weight != 0.0
        && !(WEIGHT_MIN..=WEIGHT_MAX).contains(&weight)
    {
        return Err(Error::Other(format!(
            "weight: {weight} is invalid. Use 0, or a number from {WEIGHT_MIN} to {WEIGHT_MAX}"
        )));
    }
    let missing = || {
        Error::Other(format!(
            "id: the service has no such instance that registered itself in {}. Reload the list, or use a node of its region",
            store.region
        ))
    };
    let id = unescape(&request.id);
    let instances = store.read_local_region(|region| region.instances(service).0);
    let instance = instances
        .iter()
        .find(|instance| {
            let record = &instance.service.record;
            record.service == service
                && record.id.as_bytes() == id
                && is_changeable(store, instance)
        })
        .ok_or_else(missing)?;
    let record = &instance.service.record;
    let node = store.node(&record.node);
    let service_key = node.service_key(&record.id);
    let overrides_key = node.check_key(&record.check(OVERRIDES).check_id);
    match permission {
        Permission::NotNeeded => {}
        Permission::OfEtcd(cluster) => require_write(cluster, &overrides_key).await?,
        // The error must not reveal an instance that the developer cannot see.
        Permission::OfDeveloper(developer) if !developer.may_see(instance) => return Err(missing()),
        Permission::OfDeveloper(developer) if developer.may_change(instance) => {}
        Permission::OfDeveloper(_) => {
            return Err(Error::Denied(
                "permission denied: this login may not write this service. Ask an operator for the permission".to_owned(),
            ));
        }
    }
    let plan = |draft: &mut Draft| -> Result<bool, CatalogError> {
        let Some(stored) = draft.get_json::<ServiceRecord>(&service_key) else {
            return Ok(false);
        };
        // Another registration may have taken the id since the permission was checked.
        if stored.service != record.service || stored.announcement.is_none() {
            return Ok(false);
        }
        let old = draft
            .get_json::<CheckRecord>(&overrides_key)
            .and_then(|check| check.overrides)
            .unwrap_or_default();
        let mut check = stored.check(OVERRIDES);
        check.overrides = Some(Box::new(Overrides {
            weight: request.weight.or(old.weight),
            is_disabled: request.offline.or(old.is_disabled),
            meta: old.meta,
        }));
        draft.put_json(overrides_key.clone(), &check);
        Ok(true)
    };
    // A gateway writes to the catalog only after a client has used it.
    let _ = store.has_clients.set(());
    let writing = Box::pin(store.write_catalog(&Permitted, &store.region, plan));
    match writing.await {
        Ok(true) => Ok(Line::Done {
            changed: 1,
            skipped: 0,
            revisions: None,
        }),
        Ok(false) => Err(missing()),
        Err(error) => Err(Error::Other(error.to_string())),
    }
}

/// The catalog writes with the frontends' login. etcd checks the operator's in a branch that cannot run.
async fn require_write(cluster: &Cluster, key: &[u8]) -> Result<(), Error> {
    let never = Guard::ModifiedAt {
        key: key.to_vec().into(),
        revision: Revision::new(-1),
    };
    let delete = WriteOp::Delete {
        key: key.to_vec().into(),
    };
    cluster.transact(&[never], &[delete]).await?;
    Ok(())
}
