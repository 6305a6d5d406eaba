//! Reads and compares all keys of a cluster.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use crate::{client::Client, request};

/// A key's value, create and mod revision, version and lease.
pub type Fields = (Vec<u8>, i64, i64, i64, i64);

/// Returns all keys except the mirrors' own.
pub async fn contents(client: &Client, revision: i64) -> Result<BTreeMap<Vec<u8>, Fields>> {
    let mut all = request::list(&"".into());
    (all.key, all.range_end) = (vec![0].into(), vec![0].into());
    all.revision = revision;
    let response = client.range(all).await.context("read everything")?;
    let own = |key: &[u8]| key.starts_with(b"meridian/v1/mirror/");
    let kvs = response.kvs.into_iter().filter(|kv| !own(&kv.key));
    Ok(kvs
        .map(|kv| {
            let fields = (
                kv.value.to_vec(),
                kv.create_revision,
                kv.mod_revision,
                kv.version,
                kv.lease,
            );
            (kv.key.to_vec(), fields)
        })
        .collect())
}

/// Fails unless both clusters have the same [`contents`] at `revision`.
pub async fn assert_equal(one: &Client, other: &Client, revision: i64) -> Result<()> {
    let one = contents(one, revision).await?;
    let other = contents(other, revision).await?;
    for (key, fields) in &one {
        let name = String::from_utf8_lossy(key);
        ensure!(
            other.get(key) == Some(fields),
            "{name}: {fields:?} here, {:?} there",
            other.get(key)
        );
    }
    ensure!(
        one.len() == other.len(),
        "{} and {}",
        one.len(),
        other.len()
    );
    Ok(())
}
