//! Lists the instances of a service, and follows that list.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::OptionFuture;
use meridian_catalog::{
    catalog::{Instance, Topic},
    keys::{self, Lowercase},
    lookup::{self, QueryOptions},
    model::{AVAILABILITY, Service, Status, StringMap, to_json},
    permissions::{Access, Token},
    query::ResolvedQuery,
    store::Store,
};
use meridian_engine::View;
use meridian_keyspace::fnv1a;
use meridian_runtime::limits::{self, ResponseKind};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    call::{Call, Client, Grant},
    configs::RECHECK_INTERVAL,
    error::{Result, ensure},
    instance::{self, Lifetime},
    names::{self, DEFAULT_CLUSTER, SERVICES, ServiceName},
    wire::{append_json, parse_json},
};

const CLUSTERS_BYTES_MAX: usize = 1024;

/// The metadata that names an instance's region, if that is another one.
const REGION_KEY: &str = "meridian.region";

/// The metadata that gives an instance of another protocol a cluster.
const CLUSTER_KEY: &str = "cluster";

/// The catalog lists the gateways under this name.
const GATEWAYS: &str = "consul";

/// What an operator has stored for a service.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceSettings {
    /// If no more than this share of the instances is healthy, all count as healthy.
    #[serde(rename = "protectThreshold")]
    pub(crate) protect_threshold: f64,
    #[serde(rename = "metadata")]
    pub(crate) metadata: StringMap,
}

impl ServiceSettings {
    pub(crate) fn read(view: &View, service: &ServiceName) -> Option<Self> {
        let key = service.settings_key();
        let record = view.keyspace.read(|keys| keys.get(&key).cloned())?;
        serde_json::from_slice(record.fields().value).ok()
    }
}

/// Fails unless the JSON of a `selector` parameter selects everything.
pub(crate) fn refuse_selector(selector: &str) -> Result<()> {
    if matches!(selector, "" | "null") {
        return Ok(());
    }
    limits::add_json_tree(selector.as_bytes())?;
    // Java 3 sends `type` twice, which a map accepts and a struct does not.
    let fields: Map<String, Value> = parse_json("selector", selector.as_bytes())?;
    ensure!(
        fields.get("type").is_some_and(|kind| kind == "none"),
        Invalid,
        "selector is not supported; omit it, or use a prepared query"
    );
    Ok(())
}

/// An instance in Nacos' terms.
pub(crate) struct Host {
    pub(crate) cluster: Box<str>,
    pub(crate) is_healthy: bool,
    is_enabled: bool,
    /// A JSON object without its end, and without the fields that depend on the request.
    start: Box<[u8]>,
    hash: u64,
}

impl Host {
    pub(crate) fn of<'a>(store: &Store, instance: &'a Instance) -> &'a Self {
        instance.encoded(|instance| Self::new(instance, &store.region))
    }

    fn new(instance: &Instance, local_region: &str) -> Self {
        let service = &instance.service;
        let record = &service.record;
        let own = record.announcement.as_deref();
        let cluster = cluster_of(service);
        let mut probes = instance
            .checks
            .iter()
            .filter(|check| own.is_none() || check.record.name != AVAILABILITY);
        let is_healthy = own.is_none_or(|overrides| !overrides.is_unhealthy)
            && probes.all(|check| check.record.status != Status::Critical);
        let is_enabled = own.is_none_or(|overrides| !overrides.is_disabled)
            && !instance.checks.iter().any(|check| check.is_maintenance());
        let weights = service.weights();
        let weight = if instance.status == Status::Warning {
            weights.warning
        } else {
            weights.passing
        };
        let port = u16::try_from(record.port).unwrap_or(0);
        let name = ServiceName::from_catalog(&record.service)
            .map_or_else(|| record.service.clone(), |name| name.long());
        let label = own
            .map(|overrides| overrides.label.clone())
            .filter(|label| !label.is_empty());
        let mut metadata = record.meta.clone();
        if service.region != local_region {
            metadata.extend([(REGION_KEY.to_owned(), service.region.clone())]);
        }
        let timeouts = instance::timeouts(&metadata);
        let json = to_json(&json!({
            "instanceId": label.unwrap_or_else(|| format!("{}#{port}#{cluster}#{name}", instance.address())),
            "ip": instance.address(),
            "port": port,
            "clusterName": cluster,
            "weight": own.map_or(weight as f64, |overrides| overrides.weight),
            "enabled": is_enabled,
            "ephemeral": Lifetime::of(record).is_some_and(|lifetime| lifetime != Lifetime::Persistent),
            "instanceHeartBeatInterval": instance::heartbeat_interval_ms(&metadata),
            "instanceHeartBeatTimeOut": timeouts.unhealthy_ms,
            "ipDeleteTimeout": timeouts.removal_ms,
            "metadata": metadata,
        }));
        Self {
            cluster: cluster.into(),
            is_healthy,
            is_enabled,
            start: json[..json.len() - 1].into(),
            hash: fnv1a(&json),
        }
    }
}

fn cluster_of(service: &Service) -> &str {
    let cluster = match service.record.announcement {
        Some(_) => service.tags().first(),
        None => service.record.meta.get(CLUSTER_KEY),
    };
    cluster
        .and_then(|name| names::cluster(name).ok())
        .unwrap_or(DEFAULT_CLUSTER)
}

/// The instances that a client asks for.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Selection {
    pub(crate) service: ServiceName,
    /// With commas. Empty for all.
    clusters: String,
    is_healthy_only: bool,
}

/// The result of a [`Selection`].
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) instances: Vec<Arc<Instance>>,
    /// Whether the threshold makes all count as healthy.
    is_protected: bool,
    /// Whether it depends on the order and age of other regions, which change without a notification.
    is_remote: bool,
    /// Its `lastRefTime`.
    time_ms: i64,
}

impl Selection {
    pub(crate) fn new(service: ServiceName, clusters: &str, is_healthy_only: bool) -> Result<Self> {
        ensure!(
            clusters.len() <= CLUSTERS_BYTES_MAX,
            Invalid,
            "clusters must have at most {CLUSTERS_BYTES_MAX} bytes"
        );
        Ok(Self {
            service,
            clusters: clusters.to_owned(),
            is_healthy_only,
        })
    }

    /// Returns what a client gets.
    pub(crate) async fn list(&self, call: &Call<'_>) -> Result<Listing> {
        call.require_service(&self.service, Access::Read)?;
        let view = Box::pin(call.store.admit_regional()).await?;
        let listing = self.evaluate(
            call.client,
            &view,
            call.grant()?,
            self.query(call.store).as_ref(),
        );
        limits::reserve_response(listing.bytes(call.store), ResponseKind::Other)?;
        Ok(listing)
    }

    /// Returns this region's instances as they are registered, including the disabled ones.
    pub(crate) fn registered(&self, store: &Store) -> Listing {
        let name = &self.service.in_catalog;
        let (all, _) = store.read_local_region(|region| region.instances(name));
        let own = all.iter().filter(|instance| {
            instance.service.record.service == *name && self.has_cluster(&instance.service)
        });
        Listing {
            instances: own.cloned().collect(),
            ..Listing::default()
        }
    }

    fn has_cluster(&self, service: &Service) -> bool {
        self.clusters.is_empty()
            || self
                .clusters
                .split(',')
                .any(|cluster| cluster == cluster_of(service))
    }

    fn query(&self, store: &Store) -> Option<ResolvedQuery> {
        let name = &self.service.in_catalog;
        store
            .catalog
            .read(|index| index.queries.replacing(&store.region, name))
    }

    fn evaluate(
        &self,
        client: &Client,
        view: &View,
        grant: &Grant,
        query: Option<&ResolvedQuery>,
    ) -> Listing {
        let store = client.store();
        // First, so that a later time never has an older list.
        let time_ms = client.gateway.now_ms();
        let mut listing = match query {
            Some(query) => self.execute(store, grant, query),
            None => self.registered(store),
        };
        listing.time_ms = time_ms;
        listing
            .instances
            .retain(|instance| Host::of(store, instance).is_enabled);
        let is_healthy = |instance: &Arc<Instance>| Host::of(store, instance).is_healthy;
        let isolation = &client.owners().isolation;
        let is_confirmed = |instance: &Arc<Instance>| !isolation.is_unconfirmed(&instance.service);
        // An instance that may be dead is better than none.
        if isolation.is_active()
            && listing
                .instances
                .iter()
                .any(|instance| is_healthy(instance) && is_confirmed(instance))
        {
            listing.instances.retain(is_confirmed);
        }
        if let Some(settings) = ServiceSettings::read(view, &self.service)
            && !listing.instances.is_empty()
        {
            let healthy = listing
                .instances
                .iter()
                .filter(|instance| is_healthy(instance))
                .count();
            listing.is_protected =
                healthy as f64 / listing.instances.len() as f64 <= settings.protect_threshold;
        }
        if self.is_healthy_only && !listing.is_protected {
            listing.instances.retain(is_healthy);
        }
        listing
    }

    fn execute(&self, store: &Store, grant: &Grant, query: &ResolvedQuery) -> Listing {
        let grant = match query
            .token()
            .map(|secret| store.catalog.read(|index| index.token(Some(secret))))
        {
            None | Some(Token::NotNeeded) => grant,
            Some(Token::Known(rights)) => &Grant(Some(rights)),
            Some(Token::Unknown) => return Listing::default(),
        };
        let wanted = &query.service().service;
        let is_visible = |service @ Service { region, record, .. }: &Service| {
            // The catalog ignores case, and Nacos does not.
            let is_other_spelling =
                record.service != *wanted && record.service.eq_ignore_ascii_case(wanted);
            !is_other_spelling
                && self.has_cluster(service)
                && grant.may_read_service(region, &record.service)
        };
        let options = QueryOptions {
            region: &store.region,
            ..QueryOptions::default()
        };
        let mut result =
            lookup::execute(&store.catalog, &store.regions, &is_visible, query, options);
        let is_remote = result.failovers > 0
            || result.instances.is_empty()
            || query.prepared.definition.meridian.merge;

        // A query shuffles them, which would look like a change.
        result
            .instances
            .sort_by_key(|instance| Host::of(store, instance).hash);
        Listing {
            instances: result.instances,
            is_remote,
            ..Listing::default()
        }
    }
}

impl Listing {
    /// Returns about the length of its JSON.
    pub(crate) fn bytes(&self, store: &Store) -> usize {
        self.instances
            .iter()
            .map(|instance| Host::of(store, instance).start.len() + 96)
            .sum::<usize>()
            + 512
    }

    fn digest(&self, store: &Store) -> u64 {
        let hosts = self
            .instances
            .iter()
            .map(|instance| Host::of(store, instance));
        let hashes = hosts.map(|host| host.hash.rotate_left(host.is_healthy.into()));
        hashes.fold(self.is_protected.into(), |sum: u64, hash| {
            sum.rotate_left(5).wrapping_add(hash)
        })
    }

    /// Appends the instances as a JSON array.
    pub(crate) fn append_hosts(&self, store: &Store, service: &ServiceName, out: &mut Vec<u8>) {
        let name = to_json(&service.long());
        out.reserve(self.bytes(store));
        out.push(b'[');
        for host in self
            .instances
            .iter()
            .map(|instance| Host::of(store, instance))
        {
            out.extend_from_slice(&host.start);
            out.extend_from_slice(br#","serviceName":"#);
            out.extend_from_slice(&name);
            let is_healthy = host.is_healthy || self.is_protected;
            out.extend_from_slice(if is_healthy {
                br#","healthy":true},"#
            } else {
                br#","healthy":false},"#
            });
        }
        out.pop_if(|last| *last == b',');
        out.push(b']');
    }

    /// Appends a `serviceInfo`. gRPC and HTTP differ in its `name`.
    pub(crate) fn append_info(
        &self,
        store: &Store,
        selection: &Selection,
        name: &str,
        out: &mut Vec<u8>,
    ) {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Fields<'a> {
            name: &'a str,
            group_name: &'a str,
            clusters: &'a str,
            last_ref_time: i64,
            reach_protection_threshold: bool,
        }
        let fields = Fields {
            name,
            group_name: &selection.service.group,
            clusters: &selection.clusters,
            last_ref_time: self.time_ms,
            reach_protection_threshold: self.is_protected,
        };
        append_json(out, &fields);
        out.pop();
        out.extend_from_slice(
            br#","cacheMillis":10000,"checksum":"","allIps":false,"valid":true,"hosts":"#,
        );
        self.append_hosts(store, &selection.service, out);
        out.push(b'}');
    }
}

/// Follows the list that one client gets.
pub(crate) struct Subscriber {
    pub(crate) selection: Selection,
    token: String,
    /// Of the last list. `None` makes the next one count as a change.
    pub(crate) digest: Option<u64>,
    time_ms: i64,
}

impl Subscriber {
    pub(crate) fn new(call: &Call<'_>, selection: Selection, first: &Listing) -> Self {
        Self {
            selection,
            token: call.token.to_owned(),
            digest: Some(first.digest(call.store)),
            time_ms: first.time_ms,
        }
    }

    /// Waits for the next list that the client may see. Cancel-safe.
    pub(crate) async fn changed(&mut self, client: &Client) -> Listing {
        let store = client.store();
        let service = &self.selection.service;
        let instances =
            |region: &str, name: &str| Topic::Service(Lowercase::new(region), Lowercase::new(name));
        let own = store.catalog.waiter([
            Topic::Queries,
            Topic::Key(service.settings_key()),
            instances(&store.region, &service.in_catalog),
        ]);
        loop {
            // Nothing that is large or that belongs to an old replica is kept during the wait.
            let (others, polls) = {
                let view = Box::pin(store.admit_regional()).await;
                let query = self.selection.query(store);
                let others = query.as_ref().map(|query| {
                    let regions = lookup::candidate_regions(&store.regions, query, &store.region);
                    store.catalog.waiter(
                        regions
                            .map(|region| instances(&region, &query.service().service))
                            .collect::<Vec<_>>(),
                    )
                });
                let grant = client
                    .grant(&self.token)
                    .ok()
                    .filter(|grant| grant.may_read_service(&store.region, &service.in_catalog));
                let listing = view.ok().zip(grant).map(|(view, grant)| {
                    self.selection
                        .evaluate(client, &view, &grant, query.as_ref())
                });
                let polls = listing.as_ref().is_none_or(|listing| listing.is_remote);
                if let Some(listing) = listing
                    && self.digest.replace(listing.digest(store)) != self.digest
                {
                    self.time_ms = listing.time_ms.max(self.time_ms + 1);
                    return Listing {
                        time_ms: self.time_ms,
                        ..listing
                    };
                }
                (others, polls)
            };
            tokio::select! {
                () = own.changed() => {}
                Some(()) = OptionFuture::from(others.as_ref().map(|waiter| waiter.changed())) => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if polls => {}
            }
        }
    }
}

/// Returns the services that the client may read, and that have settings or an instance in this region.
pub(crate) async fn services(
    call: &Call<'_>,
    is_wanted: impl Fn(&ServiceName) -> bool,
) -> Result<Vec<ServiceName>> {
    let view = call.store.admit_regional().await?;
    limits::expect_long_work().await;
    let all: Vec<_> = call.store.read_local_region(|region| {
        region
            .services
            .values()
            .map(|service| service.instances.clone())
            .collect()
    });
    let mut found = BTreeSet::new();
    for instances in all {
        let spellings =
            instances.chunk_by(|a, b| a.service.record.service == b.service.record.service);
        let names = spellings
            .map(|same| &same[0].service.record)
            .filter(|record| record.id != GATEWAYS);
        found.extend(
            names
                .filter_map(|record| ServiceName::from_catalog(&record.service))
                .filter(&is_wanted),
        );
    }
    keys::scan(&view.keyspace, SERVICES.as_bytes(), |record| {
        found.extend(ServiceName::from_key(record.key()).filter(&is_wanted))
    });
    let grant = call.grant()?;
    Ok(found
        .into_iter()
        .filter(|service| grant.may_read_service(&call.store.region, &service.in_catalog))
        .collect())
}

/// Returns the number of a group's services, and one page of their names.
pub(crate) async fn service_names(
    call: &Call<'_>,
    namespace: &str,
    group: &str,
    page: Page,
) -> Result<(usize, Vec<String>)> {
    let namespace = names::namespace(namespace)?;
    let group = names::group(group)?;
    let all = services(call, |service| {
        service.namespace == namespace && service.group == group
    })
    .await?;
    Ok((
        all.len(),
        page.of(all).map(|service| service.name).collect(),
    ))
}

/// A part of a list. The first has the number 1.
#[derive(Clone, Copy)]
pub(crate) struct Page {
    pub(crate) number: i64,
    pub(crate) size: i64,
}

impl Page {
    pub(crate) fn of<T>(self, all: Vec<T>) -> impl Iterator<Item = T> {
        let size = self.size.max(0) as usize;
        all.into_iter()
            .skip(size.saturating_mul(self.number.max(1) as usize - 1))
            .take(size)
    }
}
