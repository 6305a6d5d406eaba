//! The hub's side of *local reads*: linearizable reads of selected prefixes that gateways serve without a round trip (decision
//! 0033).
//!
//! The setting [`LocalReads`] names the prefixes and a wait W. Writers then pay for what readers save:
//!
//! 1. The home's hub *holds* each revision that changes such a prefix for W after it has seen the revision in the log. No client
//!    sees a held revision or any later revision, not even the writer.
//! 2. Gateways regularly probe the hub. The response has a *floor* for each prefix: the revision of its last change.
//! 3. A gateway serves a read locally if it sent a probe less than W ago, and its replica has reached that probe's floor.
//!
//! This is linearizable because any change that a client has seen was committed at least W earlier, and so before the probe. A
//! revision must therefore never be released (shown to clients) early. That includes a new hub, which releases nothing for W
//! because gateways may still rely on its predecessor's responses.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use meridian_format::{Format, FormatError};
use meridian_home::{
    CallError, Floor, Floors, Outcome,
    cluster::{Cluster, Guard, WriteOp},
};
use meridian_keyspace::{Commit, LeaseId, Record, Revision};
use meridian_revlog::Epoch;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Code;

const FORMAT: Format = Format::UNMARKED;

/// The most prefixes. The limit is low because each key of each revision is compared with every prefix, and every probe carries
/// them all.
const PREFIXES_MAX: usize = 32;
const PREFIX_BYTES_MAX: usize = 256;

/// The longest wait. It is below [`Timeouts::release_stall`](crate::Timeouts), and far below the timeouts of clients.
const WAIT_MS_MAX: u32 = 400;

/// The share of time for which the log was held is an average over about this long.
const AVERAGE_OVER: Duration = Duration::from_secs(30);

/// The prefixes whose linearizable reads need no round trip. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalReads {
    /// The prefixes of etcd keys.
    #[serde(rename = "prefixes")]
    pub prefixes: Vec<String>,
    /// How long each change of those keys stays hidden from clients.
    #[serde(rename = "wait_ms")]
    pub wait_ms: u32,
    /// The wait before the last change of this setting. Gateways may still rely on it when another hub takes over.
    #[serde(rename = "previous_wait_ms")]
    pub previous_wait_ms: u32,
}

impl LocalReads {
    /// The limit of `wait_ms`.
    pub const WAIT_MS_MAX: u32 = WAIT_MS_MAX;

    /// The key that holds the setting, as JSON.
    pub const KEY: &[u8] = b"meridian/v1/local-reads";

    /// Parses the key-value pair of [`Self::KEY`]. A value that is not valid turns local reads off.
    pub(crate) fn of(record: Option<&Record>) -> Self {
        match record.map(|record| FORMAT.decode::<Self>(record.fields().value)) {
            Some(Ok(setting)) if setting.check().is_ok() => setting,
            // A hub of a later release may have offered local reads with this setting, and gateways may still rely on that.
            Some(Err(FormatError::Newer { .. })) => Self {
                previous_wait_ms: WAIT_MS_MAX,
                ..Self::default()
            },
            Some(Ok(_) | Err(FormatError::Damaged { .. })) | None => Self::default(),
        }
    }

    /// Replaces the setting. `home` must be reached through a hub, with a login that may write reserved keys.
    ///
    /// # Errors
    /// The setting exceeds a limit, the key has a newer format, another change was made meanwhile, or a call failed.
    pub async fn store(
        home: &Cluster,
        prefixes: Vec<String>,
        wait_ms: u32,
    ) -> Result<(), CallError> {
        let invalid = |text| CallError::new(Code::InvalidArgument, text, Outcome::Rejected);
        let key = Bytes::from_static(Self::KEY);
        let (_, old) = home.get(Self::KEY).await?;
        if let Some(Err(error)) = old
            .as_ref()
            .map(|old| FORMAT.check_marker(old.fields().value))
        {
            let key = Self::KEY.escape_ascii();
            return Err(invalid(format!(
                "{key} {error}. Upgrade this machine, or delete that key"
            )));
        }
        let setting = Self {
            wait_ms: if prefixes.is_empty() { 0 } else { wait_ms },
            previous_wait_ms: Self::of(old.as_ref()).wait_ms,
            prefixes,
        };
        setting.check().map_err(invalid)?;
        let mut ops = vec![WriteOp::Put {
            key: key.clone(),
            value: serde_json::to_vec(&setting).expect("it has no map").into(),
            lease: LeaseId::NONE,
        }];
        // To turn local reads off, put an empty setting before deleting the key. The hub acknowledges that put only when no gateway
        // relies on the previous wait any more.
        if setting.prefixes.is_empty() {
            ops.push(WriteOp::Delete { key: key.clone() });
        }
        let mut revision = old.map_or(Revision::ZERO, |old| old.mod_revision());
        for op in ops {
            let key = key.clone();
            let applied = home
                .transact(&[Guard::ModifiedAt { key, revision }], &[op])
                .await?;
            if !applied.succeeded {
                return Err(invalid(
                    "the setting was changed meanwhile; try again".to_owned(),
                ));
            }
            revision = applied.header.revision;
        }
        Ok(())
    }

    /// Checks the limits.
    fn check(&self) -> Result<(), String> {
        let is_valid = |prefix: &String| (1..=PREFIX_BYTES_MAX).contains(&prefix.len());
        if self.prefixes.len() > PREFIXES_MAX || !self.prefixes.iter().all(is_valid) {
            Err(format!(
                "name at most {PREFIXES_MAX} prefixes of 1 to {PREFIX_BYTES_MAX} bytes"
            ))
        } else if self.wait_ms.max(self.previous_wait_ms) > WAIT_MS_MAX {
            Err(format!(
                "the wait is {} ms; set local_reads.wait to at most {WAIT_MS_MAX}ms",
                self.wait_ms.max(self.previous_wait_ms)
            ))
        } else {
            Ok(())
        }
    }

    fn longest_wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms.max(self.previous_wait_ms).into())
    }

    fn wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms.into())
    }
}

/// The state of local reads at the home's hub.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalReadsStatus {
    /// The setting in force.
    #[serde(flatten)]
    pub setting: LocalReads,
    /// The recent share of time, from 0 to 1, during which writes to all keys were waiting.
    pub held_share: f64,
}

/// Which revisions the hub is holding back. The hub starts with new holds in each epoch, and after etcd has lost revisions.
pub(crate) struct Holds {
    setting: LocalReads,
    /// For each prefix, the revision of its last change, or a later revision if that is unknown.
    floors: Vec<Revision>,
    /// The last revision that was compared with the prefixes. Later revisions are hidden, because they may change a prefix.
    pub(crate) examined: Revision,
    /// Each entry hides a revision, and all later revisions, until a time. Both the revisions and the times increase.
    held: VecDeque<(Revision, Instant)>,
    users_version: u64,
    /// The version of etcd's auth policy that `users_version` is known to cover, or zero. `users_version` changes with each change
    /// of users, and is sent to gateways with the floors.
    pub(crate) policy_version: u64,
    /// Writes that were acknowledged before this time were not held.
    pub(crate) since: Instant,
    held_share: (f64, Instant),
}

impl Holds {
    /// Starts with the `setting` that was read at `revision`.
    pub(crate) fn new(setting: LocalReads, revision: Revision) -> Self {
        let now = Instant::now();
        Self {
            floors: vec![revision; setting.prefixes.len()],
            setting,
            examined: revision,
            held: VecDeque::new(),
            users_version: fastrand::u64(..),
            policy_version: 0,
            since: now,
            held_share: (0.0, now),
        }
    }

    /// Hides the whole log for as long as gateways can rely on the responses of the previous hub.
    pub(crate) fn wait_for_predecessor(&mut self) {
        planted!(NewHubReleasesAtOnce, return);
        self.hold(Revision::ZERO.next(), self.setting.longest_wait());
    }

    /// Changes the setting as of `revision`. All revisions after the last examined revision are held, because they may have changed
    /// a prefix.
    pub(crate) fn set(&mut self, setting: LocalReads, revision: Revision) {
        planted!(NewWaitAppliesAtOnce, self.examined = revision);
        planted!(NewWaitAppliesAtOnce, return self.setting = setting);
        self.hold(
            self.examined.next(),
            self.setting.wait().max(setting.longest_wait()),
        );
        self.examined = self.examined.max(revision);
        (self.floors, self.setting) = (vec![self.examined; setting.prefixes.len()], setting);
    }

    /// Examines the next commit of the log, and holds it if it changes a prefix. That includes commits that no call created, such
    /// as the expiry of an etcd lease.
    pub(crate) fn examine(&mut self, commit: &Commit) {
        let mut records = commit.records.iter();
        if let Some(record) = records.rfind(|record| record.key() == LocalReads::KEY) {
            return self.set(LocalReads::of(Some(record)), commit.revision);
        }
        self.examined = commit.revision;
        planted!(
            HoldsOnlyRequests,
            if commit.records.iter().all(Record::is_tombstone) {
                return;
            }
        );
        let mut is_held = false;
        for (prefix, floor) in self.setting.prefixes.iter().zip(&mut self.floors) {
            let mut keys = commit.records.iter().map(Record::key);
            if keys.any(|key| key.starts_with(prefix.as_bytes())) {
                is_held = true;
                planted!(
                    FloorIsPerKey,
                    if commit.records[0].key() != prefix.as_bytes() {
                        continue;
                    }
                );
                *floor = commit.revision;
            }
        }
        if is_held {
            self.hold(commit.revision, self.setting.wait());
        }
    }

    fn hold(&mut self, revision: Revision, wait: Duration) {
        let now = Instant::now();
        while self.held.pop_front_if(|(_, until)| *until <= now).is_some() {}
        let added = (now + wait).saturating_duration_since(self.end().max(now));
        if !added.is_zero() {
            self.held.push_back((revision, now + wait));
            self.held_share = (
                self.held_share() + added.div_duration_f64(AVERAGE_OVER),
                now,
            );
        }
    }

    fn held_share(&self) -> f64 {
        let (share, at) = self.held_share;
        share * (-at.elapsed().div_duration_f64(AVERAGE_OVER)).exp()
    }

    /// When the last hold ends.
    pub(crate) fn end(&self) -> Instant {
        self.held.back().map_or(self.since, |(_, until)| *until)
    }

    /// The first revision that is still hidden, and until when.
    pub(crate) fn first(&self) -> Option<(Revision, Instant)> {
        let now = Instant::now();
        let ended = self.held.partition_point(|(_, until)| *until <= now);
        self.held.get(ended).copied()
    }

    /// The last revision that clients may see.
    pub(crate) fn limit(&self) -> Revision {
        self.first()
            .map_or(self.examined, |(revision, _)| revision.previous())
    }

    pub(crate) fn is_off(&self) -> bool {
        self.setting.prefixes.is_empty()
    }

    /// Records a change of users. Returns the time by which every gateway knows of the change, or has stopped reading locally.
    ///
    /// `policy_version` is the current version of etcd's auth policy, or zero if it is unknown. If that version has not changed,
    /// gateways are not told of a change.
    pub(crate) fn change_users(&mut self, policy_version: u64) -> Instant {
        let before = std::mem::replace(&mut self.policy_version, policy_version);
        if policy_version == 0 || policy_version != before {
            self.users_version = self.users_version.wrapping_add(1);
        }
        self.end().max(Instant::now() + self.setting.wait())
    }

    pub(crate) fn floors(&self, epoch: Epoch) -> Floors {
        let prefixes = self.setting.prefixes.iter().zip(&self.floors);
        let floor = |(prefix, floor): (&String, &Revision)| Floor {
            prefix: prefix.clone(),
            revision: floor.get(),
        };
        let floors = Floors {
            epoch: epoch.get(),
            wait_ms: self.setting.wait_ms,
            prefixes: prefixes.map(floor).collect(),
            users_version: self.users_version,
        };
        planted!(
            AgeCountsFromArrival,
            return Floors {
                wait_ms: floors.wait_ms + 80,
                ..floors
            }
        );
        floors
    }

    pub(crate) fn status(&self) -> LocalReadsStatus {
        LocalReadsStatus {
            setting: self.setting.clone(),
            held_share: self.held_share().min(1.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_embedded::EmbeddedHome;
    use meridian_runtime::TaskGroup;

    use super::*;

    #[tokio::test]
    async fn newer_setting_is_not_overwritten_and_makes_a_new_hub_wait() {
        let tasks = TaskGroup::root("holds");
        let home = Cluster::new(EmbeddedHome::start(&tasks), None);
        let newer = br#"{"format": 3, "prefixes": ["a"], "wait_ms": 1}"#;
        let put = WriteOp::Put {
            key: LocalReads::KEY.into(),
            value: Bytes::from_static(newer),
            lease: LeaseId::NONE,
        };
        home.transact(&[], &[put]).await.unwrap();
        let error = LocalReads::store(&home, Vec::new(), 0).await.unwrap_err();
        assert!(
            error.to_string().contains("local-reads has format 3"),
            "{error}"
        );
        let stored = home.get(LocalReads::KEY).await.unwrap().1.unwrap();
        assert_eq!(stored.fields().value, newer);
        let setting = LocalReads::of(Some(&stored));
        assert!(setting.prefixes.is_empty());
        assert_eq!(setting.longest_wait().as_millis(), u128::from(WAIT_MS_MAX));
        tasks.stop(Duration::from_secs(10)).await;
    }
}
