//! Registers, changes and removes instances. None of this needs the home.

use std::{collections::HashMap, sync::Arc};

use meridian_catalog::{
    draft::Draft,
    model::{
        CheckDefinition, CheckRecord, Origin, Overrides, Service, ServiceRecord, Status,
        is_localhost,
    },
    nodes::host_port,
    owners::{Hold, OVERRIDES, node_of},
    permissions::Access,
};
use meridian_runtime::limits::{self, Charge};

use crate::{
    call::Call,
    error::{Kind, Result, ensure},
    instance::{self, Instance, Lifetime},
    names::ServiceName,
};

/// The name of a persistent instance's check.
const PROBE: &str = "tcp";

const PROBE_INTERVAL_NANOS: i64 = 3_000_000_000;
const PROBE_TIMEOUT_NANOS: i64 = 2_000_000_000;
const PROBE_FAILURES: u32 = 3;

/// A batch blocks other registrations while it is written.
const BATCH_MAX: usize = 5000;
const LONG_BATCH: usize = 32;

/// A batch can repeat an address, as Dubbo does for several protocols on one port.
const PER_ADDRESS_MAX: usize = 64;

/// Returns the id of an instance that follows `earlier` ones with the same address.
fn numbered(id: &str, earlier: usize) -> String {
    if earlier == 0 {
        id.to_owned()
    } else {
        format!("{id}-{earlier}")
    }
}

/// Checks a registration, and returns its records.
async fn prepare(
    call: &Call<'_>,
    service: &ServiceName,
    instances: &[Instance],
    lifetime: Lifetime,
) -> Result<Vec<ServiceRecord>> {
    call.require_registration(service)?;
    ensure!(
        instances.len() <= BATCH_MAX,
        Invalid,
        "instances must have at most {BATCH_MAX} entries; use several connections"
    );
    if instances.len() >= LONG_BATCH {
        limits::expect_long_work().await;
    }
    let mut records = Vec::<ServiceRecord>::with_capacity(instances.len());
    let mut counts = HashMap::<_, usize>::new();
    for instance in instances {
        let mut record = instance.record(service, lifetime, &call.store.name)?;
        let count = counts.entry(record.id.clone()).or_default();
        ensure!(
            *count < PER_ADDRESS_MAX,
            Invalid,
            "instances must have at most {PER_ADDRESS_MAX} entries for one address"
        );
        record.id = numbered(&record.id, *count);
        record.node = node_of(&record.id);
        *count += 1;
        records.push(record);
    }
    let existing = call.store.read_local_region(|region| {
        let (all, _) = region.instances(&service.in_catalog);
        let records = all.iter().map(|instance| &instance.service.record);
        records
            .filter(|record| record.service == service.in_catalog)
            .find_map(Lifetime::of)
    });
    let kind = |lifetime| {
        if lifetime == Lifetime::Persistent {
            "persistent"
        } else {
            "ephemeral"
        }
    };
    let existing = kind(existing.unwrap_or(lifetime));
    ensure!(
        existing == kind(lifetime),
        Refused,
        "{} has {existing} instances, so this one must be {existing} too",
        service.long()
    );
    Ok(records)
}

/// Registers instances that end with their holds.
pub(crate) async fn register_for_connection(
    call: &Call<'_>,
    service: &ServiceName,
    instances: &[Instance],
) -> Result<Vec<Hold>> {
    let records = prepare(call, service, instances, Lifetime::Connection).await?;
    call.client.owners().register(call, &records).await
}

/// Registers an instance that ends with its heartbeats.
pub(crate) async fn register_for_heartbeats(
    call: &Call<'_>,
    service: &ServiceName,
    instance: &Instance,
) -> Result<()> {
    let records = prepare(
        call,
        service,
        std::slice::from_ref(instance),
        Lifetime::Heartbeats,
    )
    .await?;
    let _charge = charge(call, &records[0].id, instance)?;
    call.client
        .owners()
        .register(call, &records)
        .await
        .map(drop)
}

/// Counts what outlives the request's connection towards the client's limits. Keep the result until it is written.
fn charge(call: &Call<'_>, id: &str, instance: &Instance) -> Result<Arc<Charge>> {
    Ok(call
        .client
        .owners()
        .charge(id, &call.client.account, instance.watches())?)
}

/// Registers an instance that a gateway probes over TCP.
pub(crate) async fn register_persistent(
    call: &Call<'_>,
    service: &ServiceName,
    instance: &Instance,
) -> Result<()> {
    let catalog = &call.client.gateway.catalog;
    let record = &prepare(
        call,
        service,
        std::slice::from_ref(instance),
        Lifetime::Persistent,
    )
    .await?[0];
    let _charge = charge(call, &record.id, instance)?;
    let machine = call.client.address();
    let probe = CheckRecord {
        kind: PROBE.to_owned(),
        status: if instance.healthy == Some(false) {
            Status::Critical
        } else {
            Status::Passing
        },
        definition: CheckDefinition {
            tcp: host_port(record.address.trim_matches(['[', ']']), record.port as u16),
            interval: PROBE_INTERVAL_NANOS,
            timeout: PROBE_TIMEOUT_NANOS,
            failures_before_critical: PROBE_FAILURES,
            ..CheckDefinition::default()
        },
        origin: Origin::Agent,
        runner: call.store.name.clone(),
        machine: Some(machine),
        ..record.check(PROBE)
    };
    let access = catalog
        .checks
        .policy
        .access(Some(machine), is_localhost(machine));
    access
        .validate(&probe)
        .map_err(|problem| Kind::Invalid.because(format!("ip cannot be probed: {problem}")))?;
    let key = call.store.node(&record.node).check_key(&probe.check_id);
    let plan = |draft: &mut Draft| {
        catalog.owners.put(draft, record);
        // A repeated registration keeps the last result.
        let stored = draft
            .get_json::<CheckRecord>(&key)
            .filter(|check| check.definition == probe.definition && check.service_id == record.id);
        draft.put_json(key.clone(), stored.as_ref().unwrap_or(&probe));
        Ok(())
    };
    call.store
        .write_catalog(call, &call.store.region, plan)
        .await?;
    catalog.checks.handle_registration(&probe);
    Ok(())
}

/// Removes an instance if it has this lifetime.
pub(crate) async fn deregister(
    call: &Call<'_>,
    service: &ServiceName,
    instance: &Instance,
    lifetime: Lifetime,
) -> Result<()> {
    call.require_service(service, Access::Write)?;
    let key = call.client.owners().key(&instance.id(service)?);
    let plan = |draft: &mut Draft| {
        if let Some(record) = draft.get_json::<ServiceRecord>(&key)
            && Lifetime::of(&record) == Some(lifetime)
        {
            draft.delete(&key);
            draft.delete(
                &call
                    .store
                    .node(&record.node)
                    .check_key(&record.check(PROBE).check_id),
            );
        }
        Ok(())
    };
    call.store
        .write_catalog(call, &call.store.region, plan)
        .await
}

/// Handles a heartbeat. Returns the instance, unless it is unknown.
pub(crate) async fn heartbeat(
    call: &Call<'_>,
    service: &ServiceName,
    instance: &Instance,
) -> Result<Option<Arc<Service>>> {
    call.require_service(service, Access::Write)?;
    call.store.admit_regional().await?;
    let id = instance.id(service)?;
    let owners = call.client.owners();
    owners.renew(&id);
    let found = call
        .store
        .read_local_region(|region| region.node(&node_of(&id)).service(&id).cloned());
    let found =
        found.filter(|registered| Lifetime::of(&registered.record) == Some(Lifetime::Heartbeats));
    let mut record = found
        .as_ref()
        .map(|registered| registered.record.clone())
        .unwrap_or_default();
    if let Some(own) = &mut record.announcement
        && (own.is_unhealthy || own.owner != call.store.name)
    {
        own.is_unhealthy = false;
        own.owner.clone_from(&call.store.name);
        owners.register(call, &[record]).await?;
    }
    call.omit_from_audit();
    Ok(found)
}

/// Stores an operator's values for an instance. Those that `update` lacks stay as they are.
pub(crate) async fn update(
    call: &Call<'_>,
    service: &ServiceName,
    update: &Instance,
) -> Result<()> {
    call.require_service(service, Access::Write)?;
    let id = update.id(service)?;
    let owners = call.client.owners();
    let existing: Vec<_> = call.store.read_local_region(|region| {
        let others = (1..PER_ADDRESS_MAX).map(|n| numbered(&id, n));
        others
            .take_while(|id| region.node(&node_of(id)).service(id).is_some())
            .collect()
    });
    let _charges = existing
        .iter()
        .chain([&id])
        .map(|id| charge(call, id, update))
        .collect::<Result<Vec<_>>>()?;
    let plan = |draft: &mut Draft| {
        let stored = (0..PER_ADDRESS_MAX)
            .map_while(|n| draft.get_json::<ServiceRecord>(&owners.key(&numbered(&id, n))));
        let records: Vec<_> = stored
            .filter(|record| record.service == service.in_catalog && record.announcement.is_some())
            .collect();
        ensure!(
            !records.is_empty(),
            Refused,
            "{} has no Nacos instance with this ip, port and clusterName in the region {}",
            service.long(),
            call.store.region
        );
        for mut check in records.iter().map(|record| record.check(OVERRIDES)) {
            let key = call.store.node(&check.node).check_key(&check.check_id);
            let old = draft
                .get_json::<CheckRecord>(&key)
                .and_then(|stored| stored.overrides)
                .unwrap_or_default();
            check.overrides = Some(Box::new(Overrides {
                weight: update.weight()?.or(old.weight),
                is_disabled: update
                    .enabled
                    .map(|is_enabled| !is_enabled)
                    .or(old.is_disabled),
                meta: match &update.metadata {
                    Some(given) => instance::metadata(Some(given))?,
                    None => old.meta,
                },
            }));
            draft.put_json(key, &check);
        }
        Ok(())
    };
    call.store
        .write_catalog(call, &call.store.region, plan)
        .await
}
