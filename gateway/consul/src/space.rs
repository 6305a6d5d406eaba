//! The KV entries under the names that clients use, for history, undo and the status page.

use bytes::Bytes;
use meridian_history::{
    Edit, Error, Item, LockState, Ownership, Selection, Space, Written, write_guarded,
};
use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, LeaseId, RangeQuery, Record, Revision, SharedKeyspace};
use meridian_macros::async_trait;
use serde_json::Value;

use crate::{
    catalog::Catalog,
    kv::{Entry, KvLayout},
    records::Records,
};

/// The key in a semaphore's folder that lists its holders.
const SEMAPHORE_KEY: &str = ".lock";

/// The KV entries that one datacenter sees.
pub(crate) struct ConsulKeys<'a> {
    pub(crate) layout: KvLayout,
    pub(crate) catalog: &'a Catalog,
}

impl ConsulKeys<'_> {
    /// Returns the semaphore for which the key `name` of `session` contends, if it does.
    ///
    /// Each contender acquires `FOLDER/SESSION`, whether or not it gets a slot. `FOLDER/.lock` lists the holders.
    fn semaphore(
        &self,
        name: &[u8],
        session: &str,
        replica: &SharedKeyspace,
    ) -> Option<(Vec<u8>, LockState)> {
        let folder = str::from_utf8(name).ok()?.strip_suffix(session)?;
        let key = KeyRange::single(&self.layout.key(&format!("{folder}{SEMAPHORE_KEY}")));
        let mut found = None;
        let query = RangeQuery::of(key.span());
        let read =
            replica.read(|keys| keys.range(&query, &mut |record| found = Some(record.clone())));
        read.ok()?;
        // Consul's Go client writes an object, and its guide a list.
        let is_holder = match holders_in(Entry::decode(found?.fields().value).value)? {
            Value::Array(holders) => holders.iter().any(|holder| holder == session),
            holders => holders.get(session).is_some(),
        };
        let state = if is_holder {
            LockState::Holding
        } else {
            LockState::Waiting
        };
        Some((folder.into(), state))
    }
}

#[async_trait]
impl Space for ConsulKeys<'_> {
    fn ranges(&self, Selection { name, is_prefix }: &Selection) -> Vec<KeyRange> {
        // A common prefix can end within a character.
        let name = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if *is_prefix {
            self.layout
                .ranges(name)
                .iter()
                .map(|prefix| KeyRange::prefix(prefix))
                .collect()
        } else {
            vec![KeyRange::single(&self.layout.key(name))]
        }
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = str::from_utf8(self.layout.name(record.key())?).ok()?;
        let item = Item::of(record);
        let Entry {
            flags,
            session,
            value,
            ..
        } = Entry::decode(&item.value);
        // No session has acquired this key, but its holders lose their slots if it changes.
        let is_semaphore = name.ends_with(SEMAPHORE_KEY) && holders_in(value).is_some();
        let labels = [
            is_semaphore.then(|| "semaphore".to_owned()),
            (flags != 0).then(|| format!("flags {flags}")),
            (!session.is_empty()).then(|| "locked".to_owned()),
            item.is_owned.then(|| item.label.clone()),
        ];
        let item = Item {
            value: item.value.slice(item.value.len() - value.len()..),
            attributes: flags.to_be_bytes().to_vec().into(),
            label: labels.into_iter().flatten().collect::<Vec<_>>().join(", "),
            is_owned: item.is_owned || !session.is_empty() || is_semaphore,
            stored: item.value.clone(),
            ..item.clone()
        };
        (self.layout.key(name) == record.key()).then(|| (name.into(), item))
    }

    fn ownership(&self, name: &[u8], item: &Item, replica: &SharedKeyspace) -> Option<Ownership> {
        let id = Entry::decode(&item.stored).session;
        let session = self
            .catalog
            .read(|index| Records::of(index).session(id).cloned())?;
        let record = &session.record;
        Some(Ownership {
            owner: format!(
                "session {id} of {}/{} {}",
                session.region, record.node, record.name
            )
            .trim_end()
            .to_owned(),
            // Consul lets a session outlive its TTL, so the time of its lease would mislead.
            lease: LeaseId::NONE,
            lock: Some(
                self.semaphore(name, id, replica)
                    .unwrap_or_else(|| (name.to_vec(), LockState::Exclusive)),
            ),
            since: Revision::ZERO,
        })
    }

    fn with_value(&self, name: &[u8], before: Option<&Item>, value: Bytes) -> Result<Item, Error> {
        let before = before.cloned().unwrap_or_default();
        if str::from_utf8(name).is_err() || name.starts_with(b"/") {
            return Err(Error::Other(
                "the name of a Consul key must be UTF-8, without a leading slash".to_owned(),
            ));
        } else if !before.lease.is_none() {
            return Err(Error::Other(
                "an etcd client has put this key on a lease. Edit it as an etcd key".to_owned(),
            ));
        }
        let stored = Entry {
            value: &value,
            ..Entry::decode(&before.stored)
        }
        .encode()
        .into();
        Ok(Item {
            value,
            stored,
            ..before
        })
    }

    fn file_attribute(&self, item: &Item) -> String {
        Entry::decode(&item.stored).flags.to_string()
    }

    fn with_file_attribute(&self, item: Item, attribute: &str) -> Result<Item, Error> {
        let Ok(flags) = attribute.parse::<u64>() else {
            return Err(Error::Other(format!(
                "flags: is invalid. Use a whole number from 0 to {}",
                u64::MAX
            )));
        };
        let entry = Entry {
            flags,
            ..Entry::decode(&item.stored)
        };
        let stored = Bytes::from(entry.encode());
        Ok(Item {
            attributes: flags.to_be_bytes().to_vec().into(),
            stored,
            ..item
        })
    }

    /// An entry keeps the lock that it has now.
    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let target = |edit: &Edit| {
            let content = edit.after.as_ref().map(|after| {
                let old = Entry::decode(&after.stored);
                let current = edit
                    .before
                    .as_ref()
                    .map(|before| Entry::decode(&before.stored));
                let lock = current.unwrap_or(Entry { session: "", ..old });
                (
                    Entry {
                        flags: old.flags,
                        value: old.value,
                        ..lock
                    }
                    .encode(),
                    LeaseId::NONE,
                )
            });
            (
                self.layout.key(&String::from_utf8_lossy(&edit.name)),
                content,
            )
        };
        write_guarded(cluster, edits, &target).await
    }
}

/// Returns the holders in the value of a [`SEMAPHORE_KEY`].
fn holders_in(value: &[u8]) -> Option<Value> {
    let mut lock: Value = serde_json::from_slice(value).ok()?;
    Some(lock.get_mut("Holders")?.take())
}
