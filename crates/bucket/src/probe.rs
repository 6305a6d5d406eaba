//! Tests whether a bucket's conditional writes are a compare-and-swap.
//!
//! Some servers accept `If-Match` and ignore it. Others check it, but not in one step with the write. So the probe lets
//! writers compete, and also tries an outdated version by itself.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{ConditionalStore, ObjectVersion};

/// The time between two writes to one object. Google Cloud Storage throttles more frequent ones.
pub const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Few, because SeaweedFS makes each loser wait for up to two seconds in turn.
const WRITERS: usize = 3;

/// For each request. SeaweedFS allocates storage during the first write to a bucket, which can take ten seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// Tests `store` with an object of its own, which takes at least two seconds. The error says what is wrong.
pub async fn probe(store: &dyn ConditionalStore) -> Result<(), String> {
    let name = format!("meridian-probe-{:016x}", fastrand::u64(..));
    let result = run_steps(store, &name).await;
    // The arbiter does not need the right to delete.
    let _ = timeout(DELETE_TIMEOUT, store.delete(&name)).await;
    result
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = timeout(TIMEOUT, request).await;
    result.unwrap_or_else(|_| Err(format!("no response within {} s", TIMEOUT.as_secs())))
}

async fn run_steps(store: &dyn ConditionalStore, name: &str) -> Result<(), String> {
    // Without the right to list its bucket, S3 reports a missing object as forbidden.
    with_timeout(store.get(name)).await?;
    let absent = ObjectVersion {
        e_tag: Some("\"0\"".to_owned()),
        version: Some("1".to_owned()),
    };
    let replaced = with_timeout(store.put(name, random_text(), Some(absent))).await?;
    if replaced.is_some() {
        return Err(unsafe_because(
            "it has accepted a write that required a version of a missing object",
        ));
    }
    let (first, _) = compete(store, name, None).await?;
    sleep(WRITE_INTERVAL).await;
    let (_, winner) = compete(store, name, Some(first.clone())).await?;
    sleep(WRITE_INTERVAL).await;
    let outdated = with_timeout(store.put(name, random_text(), Some(first))).await?;
    if outdated.is_some() {
        return Err(unsafe_because(
            "it has accepted a write with an outdated version",
        ));
    }
    let found = with_timeout(store.get(name)).await?;
    if found.and_then(|found| found.contents) != Some(winner) {
        return Err(unsafe_because("a read has not returned the last write"));
    }
    Ok(())
}

/// Sends writes with the same condition at once. Returns the version and the contents of the only one that succeeds.
async fn compete(
    store: &dyn ConditionalStore,
    name: &str,
    expected: Option<ObjectVersion>,
) -> Result<(ObjectVersion, Bytes), String> {
    let texts: Vec<_> = (0..WRITERS).map(|_| random_text()).collect();
    let writes = texts
        .iter()
        .map(|text| with_timeout(store.put(name, text.clone(), expected.clone())));
    let results = join_all(writes).await;
    let mut winners = Vec::new();
    let mut failure = "it has refused a write whose condition was true. The bucket is immutable, or its server does not \
                       understand If-Match, like older releases of Ceph. Use another bucket, or a witness".to_owned();
    for (result, text) in results.into_iter().zip(texts) {
        match result {
            Ok(Some(version)) => winners.push((version, text)),
            Ok(None) => {}
            // The losers may be throttled instead of refused.
            Err(error) => failure = error,
        }
    }
    if winners.len() > 1 {
        let count = winners.len();
        return Err(unsafe_because(&format!(
            "it has accepted {count} of {WRITERS} competing writes"
        )));
    }
    winners.pop().ok_or(failure)
}

fn random_text() -> Bytes {
    format!("{:016x}\n", fastrand::u64(..)).into()
}

fn unsafe_because(reason: &str) -> String {
    format!(
        "{reason}, so two sites could both become the home. Use a server that supports conditional writes \
         (If-Match and If-None-Match), or a witness"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_macros::async_trait;

    use super::*;
    use crate::{Object, in_memory};

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Defect {
        IgnoresIfMatch,
        IgnoresIfNoneMatch,
        /// Like MinIO before its release of 2025-09-06.
        IgnoresIfMatchWithoutObject,
        /// It checks the condition, and writes a moment later.
        ChecksBeforeWriting,
    }

    struct Defective(Arc<dyn ConditionalStore>, Defect);

    impl Defective {
        async fn version(&self, name: &str) -> Result<Option<ObjectVersion>, String> {
            Ok(self.0.get(name).await?.map(|found| found.version))
        }
    }

    #[async_trait]
    impl ConditionalStore for Defective {
        async fn get(&self, name: &str) -> Result<Option<Object>, String> {
            self.0.get(name).await
        }

        async fn put(
            &self,
            name: &str,
            contents: Bytes,
            expected: Option<ObjectVersion>,
        ) -> Result<Option<ObjectVersion>, String> {
            let is_checked = match self.1 {
                Defect::IgnoresIfMatch => expected.is_none() || self.version(name).await?.is_none(),
                Defect::IgnoresIfNoneMatch => expected.is_some(),
                Defect::IgnoresIfMatchWithoutObject => self.version(name).await?.is_some(),
                Defect::ChecksBeforeWriting => true,
            };
            if is_checked && self.version(name).await? != expected {
                return Ok(None);
            }
            if self.1 == Defect::ChecksBeforeWriting {
                sleep(Duration::from_millis(1)).await;
            }
            self.0.put(name, contents, self.version(name).await?).await
        }

        async fn delete(&self, name: &str) -> Result<(), String> {
            self.0.delete(name).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_store_with_a_compare_and_swap_passes() {
        assert_eq!(probe(&*in_memory()).await, Ok(()));
        for (defect, expected) in [
            (Defect::IgnoresIfMatch, "3 of 3 competing"),
            (Defect::IgnoresIfMatchWithoutObject, "a missing object"),
            (Defect::IgnoresIfNoneMatch, "3 of 3 competing"),
            (Defect::ChecksBeforeWriting, "3 of 3 competing"),
        ] {
            let error = probe(&Defective(in_memory(), defect)).await.unwrap_err();
            assert!(error.contains(expected), "{defect:?}: {error}");
        }
    }
}
