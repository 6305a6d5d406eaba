//! The index of the records that only Consul has: KV entries, sessions and ACLs. It extends the catalog's.

mod kv;
mod session;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_catalog::permissions::Token;
use meridian_engine::Engine;
use meridian_keyspace::Record;
pub(crate) use session::{Behavior, Session, SessionRecord};
use tokio::time::{sleep, timeout};

use crate::{
    acl::{AclConfig, AclEntry, AclRecord, Acls, Kind},
    catalog::{CatalogIndex, Extension, Topic, insert_or_remove},
    draft::Draft,
    error::Background,
    keys::{self, Lowercase},
    kv::KvLayout,
    model::Indexes,
    store::Store,
    topics,
};

const ACL_BYTES_MAX: usize = 1 << 20;

const LAYOUT_TIMEOUT: Duration = Duration::from_secs(6);
const LAYOUT_RETRY_DELAY: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(crate) struct Records {
    /// The etcd prefix of global KV entries.
    pub(crate) kv_prefix: Arc<[u8]>,
    /// The prefixes of the KV entries that all datacenters share. `None` leaves the recorded list as it is.
    configured_prefixes: Option<Arc<[String]>>,
    recorded_prefixes: Option<Arc<[String]>>,
    pub(crate) kv: kv::KvIndex,
    pub(crate) acls: Acls,
    pub(crate) acl_config: AclConfig,
    /// The sessions of all regions, by id.
    pub(crate) sessions: BTreeMap<Lowercase, Arc<Session>>,
    /// The lease of each session's `alive` key.
    session_leases: BTreeMap<Lowercase, i64>,
    /// The revision of the last change of a session, by region.
    session_changes: BTreeMap<Lowercase, u64>,
    floor: u64,
}

impl Records {
    pub(crate) fn new(
        kv_prefix: &[u8],
        global_prefixes: Option<Arc<[String]>>,
        acl_config: AclConfig,
    ) -> Self {
        Self {
            acl_config,
            kv_prefix: kv_prefix.into(),
            configured_prefixes: global_prefixes,
            ..Self::default()
        }
    }

    pub(crate) fn of(index: &CatalogIndex) -> &Self {
        index
            .extension()
            .expect("this frontend has set the catalog up")
    }

    /// Whether this gateway enforces the ACLs.
    pub(crate) fn has_acls(&self) -> bool {
        self.acls.settings(&self.acl_config).is_some()
    }

    /// Finds a session of any region.
    pub(crate) fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions.get(&Lowercase::new(id))
    }

    /// Returns the lease id of a session whose TTL has not expired. The id is briefly zero while a standby is
    /// promoted, because the promotion detaches keys from their leases.
    pub(crate) fn session_lease(&self, id: &str) -> Option<i64> {
        self.session_leases.get(&Lowercase::new(id)).copied()
    }

    /// The `X-Consul-Index` of a region's sessions.
    pub(crate) fn sessions_index(&self, region: &str) -> u64 {
        let changed = self.session_changes.get(&Lowercase::new(region));
        changed.copied().unwrap_or(1).max(self.floor)
    }

    /// Whether a session holds a lock that all datacenters share.
    pub(crate) fn has_global_lock(&self, session: &str) -> bool {
        let mut locks = self.kv.locked_keys(session);
        locks.any(|key| key.starts_with(&self.kv_prefix))
    }

    fn is_entry(&self, key: &[u8]) -> bool {
        key.starts_with(&self.kv_prefix) || key.starts_with(keys::DATACENTERS.as_bytes())
    }

    fn apply_acl(&mut self, names: &[Lowercase], record: &Record, index: &mut CatalogIndex) {
        let exists = !record.is_tombstone();
        let indexes = Indexes::of(record);
        let topic = match (names[0].as_str(), names.get(1).map(Lowercase::as_str)) {
            ("settings", None) => {
                // Invalid settings must not disable ACLs.
                let settings = index.decode(record, |_| true).unwrap_or_default();
                self.acls.recorded = exists.then_some(settings);
                topics::permissions()
            }
            ("bootstrap", None) => return self.acls.is_bootstrapped = exists,
            (kind, Some(id)) => {
                let Some(kind) = Kind::ALL.into_iter().find(|known| known.as_str() == kind) else {
                    return;
                };
                let record = index.decode(record, |record: &AclRecord| record.id == id);
                self.acls
                    .set(kind, id, record.map(|record| AclEntry { record, indexes }));
                match kind {
                    Kind::Token => topics::token(id),
                    Kind::Policy | Kind::Role => topics::permissions(),
                }
            }
            _ => return,
        };
        index.notify(topic);
    }
}

impl Extension for Records {
    fn empty(&self) -> Box<dyn Extension> {
        Box::new(Self::new(
            &self.kv_prefix,
            self.configured_prefixes.clone(),
            self.acl_config.clone(),
        ))
    }

    fn prefixes(&self) -> [&[u8]; 2] {
        [keys::OWN_PREFIX.as_bytes(), &self.kv_prefix[..]]
    }

    /// KV entries have a setting for that.
    fn record_bytes_max(&self, key: &[u8]) -> usize {
        if self.is_entry(key) || key.starts_with(keys::KV_PREFIX.as_bytes()) {
            usize::MAX
        } else if key.starts_with(keys::ACL_PREFIX.as_bytes()) {
            ACL_BYTES_MAX
        } else {
            keys::record_bytes_max(key)
        }
    }

    fn apply(&mut self, record: &Record, index: &mut CatalogIndex) {
        let key = record.key();
        let revision = Indexes::of(record).modify;
        if self.is_entry(key) {
            self.kv.apply(key, record, revision);
            return index.notify(Topic::Key(key.to_vec()));
        }
        if key.starts_with(keys::ACL_PREFIX.as_bytes())
            && let Some(names) = keys::names(key)
            && matches!(names.len(), 1 | 2)
        {
            self.apply_acl(&names, record, index);
            self.acls.index = self.acls.index.max(revision);
            return index.notify(topics::acls());
        }
        let names = keys::names_under(keys::OWN_PREFIX, key).unwrap_or_default();
        let topic = match (keys::kind_under(keys::OWN_PREFIX, key), &names[..]) {
            (b"session", [region, id]) => {
                let session =
                    index.decode_in_region(region, record, |region, r: &SessionRecord| {
                        keys::session(region, &r.id)
                    });
                insert_or_remove(&mut self.sessions, id, session);
                let changed = self.session_changes.entry(region.clone()).or_default();
                *changed = revision.max(*changed);
                topics::sessions(region.clone())
            }
            (b"alive", [region, id]) => {
                let lease = (!record.is_tombstone()).then(|| record.fields().lease.get());
                insert_or_remove(&mut self.session_leases, id, lease);
                topics::sessions(region.clone())
            }
            (b"event", [region, _]) => topics::events(region.clone()),
            (b"global-prefixes", []) => {
                self.recorded_prefixes =
                    index.decode(record, |_: &Vec<String>| true).map(Arc::from);
                Topic::Outage
            }
            (b"locks" | b"delay" | b"kv", _) => return,
            _ if record.is_tombstone() => return,
            _ => {
                return index.reject(
                    record,
                    "the key is not part of the catalog's or Consul's layout",
                );
            }
        };
        index.notify(topic);
    }

    fn raise_floor(&mut self, floor: u64) {
        self.floor = floor;
        self.kv.raise_floor(floor);
    }

    fn token(&self, secret: Option<&str>) -> Token {
        self.acls.token(&self.acl_config, secret)
    }

    fn names_service(&self, service: &str) -> bool {
        self.acls.named_services.contains(service)
    }

    fn last_grant(&self) -> u64 {
        self.kv.last_grant
    }

    fn extend_quotas(&self, engine: &Engine, region: &str) {
        let own = keys::entries(region);
        engine.quotas().extend_prefixes(&self.kv_prefix, &own);
    }
}

/// Returns where the KV entries of a datacenter are stored. It takes the catalog's lock.
pub(crate) fn kv_layout(store: &Store, region: &str) -> KvLayout {
    store.catalog.read(|index| {
        let records = Records::of(index);
        let recorded = records.recorded_prefixes.as_ref();
        let global = recorded.or(records.configured_prefixes.as_ref());
        KvLayout::new(records.kv_prefix.clone(), region, global.cloned())
    })
}

/// Records the configured global prefixes for all gateways, or the inferred ones if there is no record yet. It does
/// that once per start, so that two gateways that disagree do not keep overwriting each other.
pub(crate) async fn record_layout(store: &Store) {
    let (configured, recorded) = store.catalog.read(|index| {
        let records = Records::of(index);
        (
            records.configured_prefixes.clone(),
            records.recorded_prefixes.clone(),
        )
    });
    let is_configured = configured.is_some();
    let prefixes = configured.unwrap_or_else(|| kv_layout(store, &store.region).global_prefixes);
    if !is_configured && prefixes.iter().any(String::is_empty) {
        tracing::warn!(
            "all datacenters share one KV store; set gateway.consul.global_prefixes to confirm or change that"
        );
    }
    if recorded.is_some_and(|recorded| recorded == prefixes) {
        return;
    }
    let plan = |draft: &mut Draft| {
        if is_configured || !draft.exists(keys::GLOBAL_PREFIXES.as_bytes()) {
            draft.put_json(keys::GLOBAL_PREFIXES.into(), &&*prefixes);
        }
        Ok(())
    };
    let attempt = || store.unless_cut_off(timeout(LAYOUT_TIMEOUT, store.write(&Background, plan)));
    while !matches!(attempt().await, Some(Ok(Ok(())))) {
        sleep(LAYOUT_RETRY_DELAY).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::Fixture;

    pub(crate) fn fixture() -> Fixture {
        Fixture::extended(Records::new(b"kv/", None, AclConfig::default()))
    }

    #[test]
    fn acl_records_count_only_under_the_catalogs_prefix() {
        let fixture = fixture();
        let recorded = || {
            fixture
                .catalog
                .read(|index| Records::of(index).acls.recorded)
        };
        let misplaced = keys::path_under(keys::OWN_PREFIX, "acl", &["settings"]);
        fixture.put(misplaced, &json!({}));
        assert!(recorded().is_none());
        fixture.put(keys::acl(&["settings"]), &json!({}));
        assert!(recorded().is_some());
    }

    #[test]
    fn deleting_a_key_raises_the_index_of_its_prefixes() {
        let fixture = fixture();
        fixture.write(&[(b"kv/a/b".to_vec(), Some(json!(1)))]);
        let gone = fixture.write(&[(b"kv/a/b".to_vec(), None)]);
        let later = fixture.write(&[(b"kv/c".to_vec(), None), (b"kv/d".to_vec(), Some(json!(1)))]);
        let last_deletion = |prefix: &[u8]| {
            fixture
                .catalog
                .read(|index| Records::of(index).kv.last_deletion(prefix))
        };
        assert_eq!(
            (last_deletion(b"kv/a/"), last_deletion(b"kv/")),
            (gone, later)
        );
    }
}
