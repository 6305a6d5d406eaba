//! Checks that a standby is a copy of this home, before a mirror writes to it.
//!
//! The check guards against wrong endpoints, a snapshot of another cluster, and a home that was restored from a backup. At the
//! standby's revision, it compares the number of keys and a sample of the keys on both clusters. It does not compare all keys as
//! `verify` does, because the mirror waits for the result each time that it starts.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{
    CallError, ResponseHeader,
    cluster::{Cluster, RangePage, RangeRead, is_compacted},
};
use meridian_keyspace::{KeyRange, Record, Revision, prefix_end};
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    clusters::{Side, Source, Standby, rebuild_advice, save_advice},
    compaction::RETENTION_ADVICE,
    reserved::{self, GUARD},
};

const SAMPLE_KEYS_MAX: usize = 64;

/// The most requests for choosing a sample: enough to bisect 64 times, and to skip some common prefixes.
const SAMPLE_REQUESTS_MAX: usize = 400;

/// The time limit for choosing a sample. The requests are sequential, and the mirror replays nothing meanwhile, so a slow standby
/// gets a smaller sample.
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(5);

/// A gap whose lower bound is longer than this is not sampled, because a request with two such bounds can exceed etcd's limit.
const GAP_BOUND_BYTES_MAX: usize = 4 << 10;

/// After this many bisections with an empty upper half, search for a common prefix instead.
const MISSES_MAX: u32 = 2;

/// etcd visits every key that it counts, so a brief sample ends after counts of this many keys in total.
const BRIEF_SAMPLE_COUNTED_MAX: i64 = 500_000;

/// Keys read from the standby at once. This takes at most 12 MiB of memory with values of 1.5 MiB.
const CONCURRENT_STANDBY_READS: usize = 8;

/// The total size of the records that are being compared at once. Most samples fit, and so need only one round trip to the home.
const COMPARED_BYTES_MAX: u32 = 6 << 20;

/// A standby that has passed [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedStandby {
    /// The standby's revision.
    pub revision: Revision,
    /// The home's header at the time of the check.
    pub home: ResponseHeader,
    /// The number of keys compared.
    pub sampled: usize,
}

/// A mirror cannot continue from the standby's state.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CheckError {
    #[error("the {side} is unavailable")]
    Call { side: Side, source: CallError },
    #[error("the standby is at revision {standby}, ahead of the home at {home}. {save_advice}", save_advice = save_advice())]
    Ahead { home: Revision, standby: Revision },
    #[error(
        "the standby is at revision {standby}, and the home (at {home}) has \
             compacted its history past that. {rebuild_advice}. {RETENTION_ADVICE}", rebuild_advice = rebuild_advice()
    )]
    Compacted { home: Revision, standby: Revision },
    #[error(
        "the standby is not a copy of this home: at revision {at}, it has {standby} \
             keys and the home has {home}. {save_advice}", save_advice = save_advice()
    )]
    Count {
        at: Revision,
        home: i64,
        standby: i64,
    },
    #[error(
        "the standby is not a copy of this home: at revision {at}, {difference}. {save_advice}", save_advice = save_advice()
    )]
    Differs { at: Revision, difference: String },
    #[error(
        "the standby's endpoints lead to the home itself (cluster {cluster_id:x}, \
             member {member_id:x}). Correct the endpoints. If it is a different cluster \
             with the same ids, restore it with its own --initial-cluster-token"
    )]
    SameCluster { cluster_id: u64, member_id: u64 },
}

impl CheckError {
    /// Returns whether retrying is pointless until an operator acts.
    pub fn needs_operator(&self) -> bool {
        !matches!(self, Self::Call { .. })
    }
}

/// How much work the standby may spend on choosing the keys to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sample {
    /// As much as it takes to spread the keys evenly.
    Full,
    /// A fraction of a second, because clients may be waiting. A large keyspace gets fewer keys.
    Brief,
}

/// Compares both clusters at the standby's revision. Writes nothing.
pub async fn check(source: &Source, standby: &Standby) -> Result<CheckedStandby, CheckError> {
    check_with(source, standby, Sample::Full).await
}

/// Like [`check`], with a choice of sample. In synchronous mode clients wait for the check, so it makes only three round trips to
/// the home.
pub(crate) async fn check_with(
    source: &Source,
    standby: &Standby,
    sample: Sample,
) -> Result<CheckedStandby, CheckError> {
    let home = &source.home;
    let standby = &standby.cluster;
    // Read the standby first, so that a concurrent replay cannot make it look ahead of the home.
    let (standby_header, _) = with_side(Side::Standby, standby.get(GUARD).await)?;
    let (read, members) = tokio::join!(home.get(GUARD), member_ids(home));
    let (home_header, _) = with_side(Side::Home, read)?;
    check_distinct(home_header, with_side(Side::Home, members)?, standby_header)?;
    let at = standby_header.revision;
    let current = home_header.revision;
    if at > current {
        return Err(CheckError::Ahead {
            home: current,
            standby: at,
        });
    }
    let (home_keys, standby_keys, keys) = tokio::join!(
        count_user_keys(home, at),
        count_user_keys(standby, at),
        sample_keys(standby, at, sample),
    );
    if home_keys.as_ref().is_err_and(is_compacted) {
        return Err(CheckError::Compacted {
            home: current,
            standby: at,
        });
    }
    match (
        with_side(Side::Home, home_keys)?,
        with_side(Side::Standby, standby_keys)?,
    ) {
        (home, standby) if home != standby => return Err(CheckError::Count { at, home, standby }),
        _ => {}
    }
    let mut keys = with_side(Side::Standby, keys)?;
    keys.retain(|key| !key.starts_with(reserved::PREFIX));
    let sampled = keys.len();
    compare_keys(home, standby, at, keys).await?;
    Ok(CheckedStandby {
        revision: at,
        home: home_header,
        sampled,
    })
}

/// Returns the ids of the home's members. Returns `None` for an embedded home, because a standby that was restored from an embedded
/// home has the same ids.
async fn member_ids(home: &Cluster) -> Result<Option<Vec<u64>>, CallError> {
    if home.home().describe().kind != "etcd" {
        return Ok(None);
    }
    let members = home.members().await?;
    Ok(Some(members.iter().map(|member| member.id).collect()))
}

/// Fails if the standby is the home itself. Compares member ids, because after a move the new home
/// reports the former home's cluster id.
fn check_distinct(
    home: ResponseHeader,
    members: Option<Vec<u64>>,
    standby: ResponseHeader,
) -> Result<(), CheckError> {
    let Some(members) = members else {
        return Ok(());
    };
    if standby.member_id == home.member_id || members.contains(&standby.member_id) {
        return Err(CheckError::SameCluster {
            cluster_id: standby.cluster_id,
            member_id: standby.member_id,
        });
    }
    Ok(())
}

async fn count_user_keys(cluster: &Cluster, at: Revision) -> Result<i64, CallError> {
    let all = KeyRange::all();
    let reserved = KeyRange::prefix(reserved::PREFIX);
    let (all, reserved) = tokio::try_join!(
        cluster.count(&all, Some(at)),
        cluster.count(&reserved, Some(at))
    )?;
    Ok(all - reserved)
}

async fn compare_keys(
    home: &Cluster,
    standby: &Cluster,
    at: Revision,
    keys: Vec<Vec<u8>>,
) -> Result<(), CheckError> {
    let memory = &Semaphore::new(COMPARED_BYTES_MAX as usize);
    let read_standby = |key: Vec<u8>| async move {
        let record = with_side(Side::Standby, get_key(standby, at, &key).await)?;
        let bytes = record.as_ref().map_or(0, |record| record.encoded().len());
        let bytes = bytes.min(COMPARED_BYTES_MAX as usize) as u32;
        let reserved = memory.acquire_many(bytes).await;
        Ok((key, record, reserved))
    };
    stream::iter(keys)
        .map(read_standby)
        .buffer_unordered(CONCURRENT_STANDBY_READS)
        .try_for_each_concurrent(None, |(key, standby, reserved)| async move {
            let _reserved = reserved;
            let home = with_side(Side::Home, get_key(home, at, &key).await)?;
            compare_records(at, home, standby)
        })
        .await
}

async fn get_key(cluster: &Cluster, at: Revision, key: &[u8]) -> Result<Option<Record>, CallError> {
    let read = RangeRead {
        at: Some(at),
        serializable: true,
        ..RangeRead::of(KeyRange::single(key))
    };
    Ok(cluster.range(read).await?.records.pop())
}

/// The error has neither the key nor its values, because the status and the log show it to people who may not read them.
fn compare_records(
    at: Revision,
    home: Option<Record>,
    standby: Option<Record>,
) -> Result<(), CheckError> {
    if home == standby {
        return Ok(());
    }
    let [home, standby] = [home, standby].map(|record| describe(record.as_ref()));
    let difference = if home == standby {
        format!("a key that is {home} has another value or lease on the standby")
    } else {
        format!("a key is {home} on the home and {standby} on the standby")
    };
    Err(CheckError::Differs { at, difference })
}

fn with_side<T>(side: Side, result: Result<T, CallError>) -> Result<T, CheckError> {
    result.map_err(|source| CheckError::Call { side, source })
}

fn describe(record: Option<&Record>) -> String {
    let Some(record) = record else {
        return "absent".to_owned();
    };
    let fields = record.fields();
    format!(
        "present (create_revision {}, mod_revision {}, version {})",
        fields.create_revision, fields.mod_revision, fields.version,
    )
}

/// The keys between `low` and `high`, exclusive, that have not been sampled.
#[derive(Debug)]
struct Gap {
    low: Vec<u8>,
    high: Option<Vec<u8>>,
    keys: i64,
    /// Consecutive bisections whose upper half was empty.
    misses: u32,
}

/// Returns keys that are spread over the keyspace, including the first and the last.
///
/// etcd cannot return its n-th key, but it counts ranges cheaply. So this bisects the keyspace.
async fn sample_keys(
    cluster: &Cluster,
    at: Revision,
    sample: Sample,
) -> Result<Vec<Vec<u8>>, CallError> {
    let mut sampler = Sampler {
        cluster,
        at,
        requests_left: SAMPLE_REQUESTS_MAX,
        counted_left: match sample {
            Sample::Full => i64::MAX,
            Sample::Brief => BRIEF_SAMPLE_COUNTED_MAX,
        },
        deadline: Instant::now() + SAMPLE_TIME_MAX,
    };
    let (keys, first) = sampler.count_and_first(&[0], None).await?;
    let Some(first) = first else {
        return Ok(Vec::new());
    };
    let mut sample = vec![first.clone()];
    let mut gaps = vec![Gap {
        low: first,
        high: None,
        keys: keys - 1,
        misses: 0,
    }];
    while sample.len() < SAMPLE_KEYS_MAX && sampler.may_continue() {
        let Some(gap) = next_gap(&mut gaps) else {
            break;
        };
        sample.extend(sampler.bisect(gap, &mut gaps).await?);
    }
    Ok(sample)
}

/// Prefers the last gap until the last key is found, and then the largest.
fn next_gap(gaps: &mut Vec<Gap>) -> Option<Gap> {
    gaps.retain(|gap| gap.keys > 0 && gap.low.len() <= GAP_BOUND_BYTES_MAX);
    let last = gaps.iter().position(|gap| gap.high.is_none());
    let largest = || (0..gaps.len()).max_by_key(|i| gaps[*i].keys);
    last.or_else(largest).map(|i| gaps.swap_remove(i))
}

struct Sampler<'a> {
    cluster: &'a Cluster,
    at: Revision,
    requests_left: usize,
    /// How many more keys etcd may count.
    counted_left: i64,
    deadline: Instant,
}

impl Sampler<'_> {
    fn may_continue(&self) -> bool {
        self.requests_left > 0 && self.counted_left > 0 && Instant::now() < self.deadline
    }

    async fn count_and_first(
        &mut self,
        from: &[u8],
        high: Option<&[u8]>,
    ) -> Result<(i64, Option<Vec<u8>>), CallError> {
        self.requests_left = self.requests_left.saturating_sub(1);
        let read = RangeRead {
            at: Some(self.at),
            limit: 1,
            keys_only: true,
            serializable: true,
            ..RangeRead::of(KeyRange::from_wire(from, high.unwrap_or(&[0])))
        };
        let RangePage { count, records, .. } = self.cluster.range(read).await?;
        self.counted_left -= count;
        Ok((count, records.first().map(|record| record.key().to_vec())))
    }

    /// Splits a gap into two, adds those to `gaps`, and returns the first key of the upper half, if there is such a key.
    async fn bisect(
        &mut self,
        mut gap: Gap,
        gaps: &mut Vec<Gap>,
    ) -> Result<Option<Vec<u8>>, CallError> {
        if gap.misses == MISSES_MAX {
            self.narrow(&mut gap).await?;
        }
        let middle = middle(&gap.low, gap.high.as_deref());
        let (above, key) = self.count_and_first(&middle, gap.high.as_deref()).await?;
        let Some(key) = key else {
            gap.high = Some(middle);
            gap.misses += 1;
            gaps.push(gap);
            return Ok(None);
        };
        gaps.push(Gap {
            low: key.clone(),
            high: gap.high,
            keys: above - 1,
            misses: 0,
        });
        gaps.push(Gap {
            high: Some(middle),
            keys: gap.keys - above,
            misses: 0,
            low: gap.low,
        });
        Ok(Some(key))
    }

    /// Shrinks a gap to the longest prefix of `low` that all its keys share.
    async fn narrow(&mut self, gap: &mut Gap) -> Result<(), CallError> {
        // Binary search for the prefix length: all keys share `shared` bytes, but not `beyond` bytes.
        let mut shared = 0;
        let mut beyond = gap.low.len() + 1;
        while beyond - shared > 1 && self.may_continue() {
            let bytes = shared + (beyond - shared) / 2;
            let ends = [prefix_end(&gap.low[..bytes]), gap.high.clone()];
            let end = ends.into_iter().flatten().min();
            let (keys, _) = self
                .count_and_first(&successor(&gap.low), end.as_deref())
                .await?;
            if keys == gap.keys {
                (shared, gap.high) = (bytes, end);
            } else {
                beyond = bytes;
            }
        }
        Ok(())
    }
}

fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns a key above `low` and about halfway to `high`, treating both as base-256 fractions.
fn middle(low: &[u8], high: Option<&[u8]>) -> Vec<u8> {
    let digits = low.len().max(high.map_or(0, <[u8]>::len)) + 1;
    let digit = |key: &[u8], i: usize| u16::from(key.get(i).copied().unwrap_or(0));
    let mut sum: Vec<u16> = (0..digits)
        .map(|i| digit(low, i) + high.map_or(255, |high| digit(high, i)))
        .collect();
    for i in (1..digits).rev() {
        sum[i - 1] += sum[i] >> 8;
        sum[i] &= 0xff;
    }
    let mut rest = 0;
    let mut middle: Vec<u8> = Vec::with_capacity(digits);
    for digit in sum {
        let doubled = digit + (rest << 8);
        // A sum is below 512, so its half is a byte.
        middle.push((doubled >> 1).min(255) as u8);
        rest = doubled & 1;
    }
    // A shorter key divides the range just as well.
    let between = |key: &[u8]| low < key && high.is_none_or(|high| key < high);
    let shortest = (1..=digits).find(|n| between(&middle[..*n]));
    match shortest {
        Some(bytes) => middle[..bytes].to_vec(),
        None => successor(low),
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::record::Fields;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn difference_names_neither_the_key_nor_a_value() {
        let record = |value: &[u8]| {
            Some(Record::new(Fields {
                key: b"secret-key",
                value,
                mod_revision: Revision::new(7),
                ..Fields::default()
            }))
        };
        for standby in [None, record(b"secret-too")] {
            let compared = compare_records(Revision::new(9), record(b"secret-value"), standby);
            let error = compared.unwrap_err().to_string();
            assert!(error.contains("mod_revision 7"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn middle_key_is_as_short_as_possible() {
        assert_eq!(middle(b"a", Some(b"c")), b"b");
        assert_eq!(middle(b"/registry/pods/a", Some(b"0")).len(), 2);
        assert_eq!(middle(b"a", Some(b"a\0\0")), b"a\0");
    }

    proptest! {
        #[test]
        fn the_middle_is_after_low_and_not_after_high(
            low in prop::collection::vec(any::<u8>(), 1..6),
            high in prop::option::of(prop::collection::vec(any::<u8>(), 1..6)),
        ) {
            prop_assume!(high.as_ref().is_none_or(|high| low < *high));
            let middle = middle(&low, high.as_deref());
            prop_assert!(low < middle);
            prop_assert!(high.is_none_or(|high| middle <= high));
        }
    }
}
