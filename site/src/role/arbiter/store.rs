//! The storage of the arbiter: an etcd cluster, or objects in a bucket (decision 0055).
//!
//! The arbiter has two entries: the record that names the home, and the operator's pause of automatic failover. Both stores offer a
//! read and a compare-and-swap of an entry, and the protocol in `machine` needs nothing else.
//!
//! A bucket needs more care than etcd. Other programs can delete or replace an object, and an object's version is often only a hash
//! of its contents. So each value is wrapped in an [`Envelope`] with the object's name and a random number.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_bucket::{ConditionalStore, Object, ObjectVersion, WRITE_INTERVAL};
use meridian_format::{Format, FormatError};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{ARBITER_PREFIX, ArbiterKind};

/// The value that replaces the record when the arbiter is closed. A closed arbiter never grants a lease again.
pub(super) const CLOSED: &str = "closed";

/// The format of the record, and of the [`Envelope`] around an entry in a bucket.
pub(super) const FORMAT: Format = Format::UNMARKED;

/// The timeout for requests to a bucket that the home's lease does not depend on.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a hub confirms that it could write to the bucket. Otherwise a standby would notice missing permissions only during a
/// failover.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// A hub's connections to the arbiter. The default is no arbiter.
#[derive(Clone, Default)]
pub struct Arbiter {
    /// Identifies this arbiter among all arbiters that the installation has had.
    pub(crate) generation: i64,
    /// The etcd members, or the one bucket. Every endpoint gives access to the same entries.
    pub(crate) endpoints: Vec<Endpoint>,
}

#[derive(Clone)]
pub(crate) enum Endpoint {
    /// A member of the arbiter's etcd cluster.
    Member(Cluster),
    Bucket(Bucket),
}

#[derive(Clone, Copy)]
pub(crate) enum Entry {
    /// Which site is the home.
    Record,
    /// Whether an operator has paused automatic failover.
    Pause,
}

/// Identifies one write of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Version {
    /// There is no such key or object.
    #[default]
    Absent,
    /// The mod revision of a key.
    Key(Revision),
    Object(ObjectVersion),
}

pub(crate) enum Contents {
    /// No hub has written the entry yet.
    Unused,
    /// The JSON text that was written last.
    Written(Bytes),
    /// The object is missing, or no hub of this installation has written it.
    Lost,
}

impl Arbiter {
    /// An etcd cluster, with one client for each member.
    pub fn in_cluster(generation: i64, members: Vec<Cluster>) -> Self {
        Self {
            generation,
            endpoints: members.into_iter().map(Endpoint::Member).collect(),
        }
    }

    /// An object in a bucket.
    pub fn in_bucket(generation: i64, bucket: Bucket) -> Self {
        Self {
            generation,
            endpoints: vec![Endpoint::Bucket(bucket)],
        }
    }

    /// Which store this is.
    pub fn kind(&self) -> ArbiterKind {
        match self.endpoints.first() {
            None => ArbiterKind::None,
            Some(Endpoint::Member(_)) => ArbiterKind::Cluster,
            Some(Endpoint::Bucket(_)) => ArbiterKind::Bucket,
        }
    }

    pub(crate) fn bucket(&self) -> Option<&Bucket> {
        match self.endpoints.first()? {
            Endpoint::Bucket(bucket) => Some(bucket),
            Endpoint::Member(_) => None,
        }
    }
}

impl Endpoint {
    /// Reads an entry of the installation with this `cluster_id`.
    pub(crate) async fn read(
        &self,
        cluster_id: u64,
        entry: Entry,
    ) -> Result<(Contents, Version), String> {
        let member = match self {
            Self::Bucket(bucket) => return bucket.read(entry).await,
            Self::Member(member) => member,
        };
        let read = member.get(entry.key(cluster_id).as_bytes()).await;
        Ok(match read.map_err(|error| error.to_string())? {
            (_, None) => (Contents::Unused, Version::Absent),
            (_, Some(stored)) => (
                Contents::Written(Bytes::copy_from_slice(stored.fields().value)),
                Version::Key(stored.mod_revision()),
            ),
        })
    }

    /// Replaces an entry if it still has the version `expected`. Returns the new version, or `None` after a conflict.
    /// After an error, the write may still be applied.
    pub(crate) async fn write(
        &self,
        cluster_id: u64,
        entry: Entry,
        value: Value,
        expected: &Version,
    ) -> Result<Option<Version>, String> {
        let member = match self {
            Self::Bucket(bucket) => return bucket.write(entry, Some(value), expected).await,
            Self::Member(member) => member,
        };
        let key = Bytes::from(entry.key(cluster_id));
        let put = WriteOp::Put {
            key: key.clone(),
            value: value.to_string().into(),
            lease: LeaseId::NONE,
        };
        let revision = match expected {
            Version::Key(revision) => *revision,
            Version::Absent | Version::Object(_) => Revision::ZERO,
        };
        let result = member
            .transact(&[Guard::ModifiedAt { key, revision }], &[put])
            .await
            .map_err(|error| error.to_string())?;
        Ok(if result.succeeded {
            Some(Version::Key(result.header.revision))
        } else {
            None
        })
    }
}

impl Entry {
    fn key(self, cluster_id: u64) -> String {
        match self {
            Self::Record => format!("{ARBITER_PREFIX}{cluster_id:x}"),
            Self::Pause => format!("{ARBITER_PREFIX}{cluster_id:x}/pause"),
        }
    }
}

/// Where a bucket is. The credentials come from the provider's environment variables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAddress {
    /// The value of `arbiter.url`.
    #[serde(rename = "url")]
    pub url: String,
    /// The certificates (PEM) of the server's CA, if that is a private one.
    #[serde(rename = "ca")]
    pub ca: Option<String>,
}

impl BucketAddress {
    /// Tests that this process can use the bucket, and that its conditional writes are safe. Takes a few seconds.
    pub async fn probe(&self) -> Result<(), String> {
        meridian_bucket::probe(&*self.open()?).await
    }

    fn open(&self) -> Result<Arc<dyn ConditionalStore>, String> {
        meridian_bucket::open(&self.url, self.ca.as_deref())
    }
}

/// The arbiter's objects in a bucket. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) url: String,
    /// The name of the record's object. The other names start with it.
    object: String,
    /// The client, or the reason why the environment provides none. Every request then fails, but the hub must still run, because
    /// the other sites' promises not to take over can renew the home's lease.
    store: Result<Arc<dyn ConditionalStore>, String>,
    last_write: Arc<Mutex<Option<WriteOutcome>>>,
    /// The conflict of the last write of each object, by its name.
    conflicts: Arc<Mutex<BTreeMap<String, Conflict>>>,
}

/// A write that the bucket has answered with 409 or 412. Providers use those for a lost race, and also for a locked object.
struct Conflict {
    expected: Option<ObjectVersion>,
    /// Whether a later read has still found `expected`. Then no other write has won, and the bucket has refused.
    is_refusal: bool,
}

struct WriteOutcome {
    time: Instant,
    /// A conflict is not an error here, unless a read shows that it was a refusal.
    error: Option<String>,
}

/// The contents of an object.
#[derive(Serialize, Deserialize)]
struct Envelope {
    /// The object's own name, so that a copy of another object is not mistaken for this object.
    #[serde(rename = "object")]
    object: String,
    /// Makes every write differ from all others. An ETag is often a hash of the contents, so a standby would not notice
    /// a renewal with the same contents, and its claim would succeed against a live home.
    #[serde(rename = "nonce")]
    nonce: u64,
    /// `None` until a hub has written the entry.
    #[serde(rename = "value")]
    value: Option<Value>,
}

impl Bucket {
    /// Prepares a client for the record named `object`. Sends no request.
    pub fn open(address: &BucketAddress, object: &str) -> Self {
        Self::new(&address.url, object, address.open())
    }

    /// Like [`Self::open`], with a given client, or the reason why there is none.
    pub fn new(url: &str, object: &str, store: Result<Arc<dyn ConditionalStore>, String>) -> Self {
        Self {
            url: url.to_owned(),
            object: object.to_owned(),
            store,
            last_write: Arc::default(),
            conflicts: Arc::default(),
        }
    }

    /// Probes the bucket, and creates the record's object unless it exists. Takes a few seconds.
    ///
    /// The object exists before any hub uses it, so a hub can conclude that a missing object was deleted.
    pub async fn prepare(&self) -> Result<(), String> {
        meridian_bucket::probe(&*self.store.clone()?).await?;
        with_timeout(self.write(Entry::Record, None, &Version::Absent)).await?;
        // Wait out the bucket's limit on the write rate, so that the home's first renewal is not throttled.
        sleep(WRITE_INTERVAL).await;
        Ok(())
    }

    /// Closes an arbiter that a recovery has abandoned, whatever it records. A former home then gets no lease from it.
    pub async fn close(&self) -> Result<(), String> {
        with_timeout(async {
            loop {
                let found = self.get(&self.name(Entry::Record)).await?;
                self.refusal().map_or(Ok(()), Err)?;
                let version = found.map_or(Version::Absent, |found| Version::Object(found.version));
                let written = self.write(Entry::Record, Some(CLOSED.into()), &version);
                if written.await?.is_some() {
                    return Ok(());
                }
            }
        })
        .await
    }

    /// Returns the error of this hub's last write, if that write has failed.
    pub(crate) fn write_error(&self) -> Option<String> {
        let error = (self.last_write.lock().as_ref()).and_then(|last| last.error.clone());
        error.or_else(|| self.refusal())
    }

    /// Checks that the hub named `hub` may write, and updates [`Self::write_error`]. The check is skipped if a recent write has
    /// succeeded.
    ///
    /// It replaces an object of the hub's own. Creating an object would not show enough, because replacing one takes another
    /// permission in Google Cloud Storage, and is what a locked bucket refuses.
    pub(crate) async fn check_access(&self, hub: &str) {
        let name = format!("{}-{hub}-check", self.object);
        let is_confirmed = self.last_write.lock().as_ref().is_some_and(|last| {
            last.error.is_none() && last.time.elapsed() < ACCESS_CHECK_INTERVAL
        });
        if is_confirmed && !self.conflicts.lock().contains_key(&name) {
            return;
        }
        let replace = async {
            let version = self.get(&name).await?.map(|found| found.version);
            self.put(&name, fastrand::u64(..).to_string().into(), version)
                .await
        };
        let result = with_timeout(replace).await;
        self.note_write(result.err());
    }

    /// Records the outcome of a write. A caller that stops waiting for a write must call this function itself.
    pub(super) fn note_write(&self, error: Option<String>) {
        let time = Instant::now();
        *self.last_write.lock() = Some(WriteOutcome { time, error });
    }

    fn name(&self, entry: Entry) -> String {
        match entry {
            Entry::Record => self.object.clone(),
            Entry::Pause => format!("{}-pause", self.object),
        }
    }

    fn refusal(&self) -> Option<String> {
        planted!(TakesRefusalsForConflicts, return None);
        let conflicts = self.conflicts.lock();
        let (name, _) = conflicts.iter().find(|(_, conflict)| conflict.is_refusal)?;
        Some(format!(
            "it refuses to replace {name}, although nothing else has changed that object. \
             Remove the bucket's immutability policy, retention or legal hold, or use another bucket"
        ))
    }

    async fn get(&self, name: &str) -> Result<Option<Object>, String> {
        let was_conflict = self.conflicts.lock().contains_key(name);
        let found = self.store.clone()?.get(name).await?;
        let mut conflicts = self.conflicts.lock();
        if was_conflict && let Some(conflict) = conflicts.get_mut(name) {
            conflict.is_refusal =
                conflict.expected.as_ref() == found.as_ref().map(|found| &found.version);
            if !conflict.is_refusal {
                conflicts.remove(name);
            }
        }
        Ok(found)
    }

    async fn put(
        &self,
        name: &str,
        contents: Bytes,
        expected: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        let store = self.store.clone()?;
        let result = store.put(name, contents, expected.clone()).await;
        self.note_write(result.as_ref().err().cloned());
        let written = result?;
        let mut conflicts = self.conflicts.lock();
        let last = conflicts.remove(name);
        if written.is_none() {
            let is_refusal = last.is_some_and(|last| last.is_refusal && last.expected == expected);
            let conflict = Conflict {
                expected,
                is_refusal,
            };
            conflicts.insert(name.to_owned(), conflict);
        }
        Ok(written)
    }

    async fn read(&self, entry: Entry) -> Result<(Contents, Version), String> {
        let name = self.name(entry);
        let Some(found) = self.get(&name).await? else {
            return Ok((Contents::Lost, Version::Absent));
        };
        let contents = match found.contents.map(|text| FORMAT.decode(&text)) {
            Some(Err(error @ FormatError::Newer { .. })) => {
                return Err(format!(
                    "the object {name} in {} {error}. Upgrade this machine",
                    self.url
                ));
            }
            Some(Ok(Envelope { object, value, .. })) if object == name => value
                .map_or(Contents::Unused, |value| {
                    Contents::Written(value.to_string().into())
                }),
            Some(_) | None => Contents::Lost,
        };
        Ok((contents, Version::Object(found.version)))
    }

    async fn write(
        &self,
        entry: Entry,
        value: Option<Value>,
        expected: &Version,
    ) -> Result<Option<Version>, String> {
        let envelope = Envelope {
            object: self.name(entry),
            nonce: new_nonce(),
            value,
        };
        let text = serde_json::to_vec(&envelope).expect("plain structs serialize");
        let expected = match expected {
            Version::Object(version) => Some(version.clone()),
            Version::Absent | Version::Key(_) => None,
        };
        let written = self.put(&envelope.object, text.into(), expected).await?;
        Ok(written.map(Version::Object))
    }
}

fn new_nonce() -> u64 {
    planted!(RenewsWithIdenticalBytes, return 0);
    fastrand::u64(..)
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = timeout(BUCKET_TIMEOUT, request).await;
    result.unwrap_or_else(|_| Err("the request timed out".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn object_of_a_later_release_does_not_count_as_lost() {
        let store = meridian_bucket::in_memory();
        store
            .put("record", r#"{"format": 3}"#.into(), None)
            .await
            .unwrap();
        let endpoint = Endpoint::Bucket(Bucket::new("s3://arbiter", "record", Ok(store)));
        let error = endpoint.read(7, Entry::Record).await.err().unwrap();
        assert!(
            error.starts_with("the object record in s3://arbiter has format 3"),
            "{error}"
        );
    }
}
