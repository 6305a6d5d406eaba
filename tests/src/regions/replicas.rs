//! Comparing the replica of a node with the home, key by key.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};

use super::Regions;
use crate::{ask, client::Client, expect, wait::TIMEOUT};

/// Every node holds what the home holds: value, create and mod revision, version and lease of every key.
/// Nothing may be written meanwhile. Gives the number of keys and the revision.
///
/// # Errors
/// The first difference.
pub async fn compare_replicas(regions: &Regions, deadline: Duration) -> Result<(usize, i64)> {
    let home = regions.home()?;
    let mut tries = 0;
    loop {
        tries += 1;
        let expected = read_all(&home, RangeRequest::default()).await?;
        let revision = expect::revision(expected.header.as_ref())?;
        let result = compare_nodes(regions, &expected, revision, deadline).await;
        let now = home.range(ask::get("any")).await?;
        // A write that its client had given up may have been made only now.
        let has_changed = expect::revision(now.header.as_ref())? != revision;
        if result.is_ok() || !has_changed || tries == 3 {
            return result.map(|()| (expected.kvs.len(), revision));
        }
    }
}

async fn compare_nodes(
    regions: &Regions,
    expected: &RangeResponse,
    revision: i64,
    deadline: Duration,
) -> Result<()> {
    for (n, node) in regions.nodes.iter().enumerate() {
        regions.wait_for_revision(n, revision, deadline.max(TIMEOUT)).await?;
        let local = RangeRequest {
            serializable: true,
            ..Default::default()
        };
        let replica = read_all(&node.connect()?, local).await?;
        let at = expect::revision(replica.header.as_ref())?;
        ensure!(
            at == revision,
            "{} is at {at}, not {revision}",
            node.machine.name
        );
        same(&replica.kvs, &expected.kvs).with_context(|| node.machine.name.clone())?;
    }
    Ok(())
}

async fn read_all(client: &Client, request: RangeRequest) -> Result<RangeResponse> {
    // From the first key to the last.
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..request
    };
    Ok(client.range(request).await?)
}

fn same(replica: &[KeyValue], expected: &[KeyValue]) -> Result<()> {
    for (ours, theirs) in replica.iter().zip(expected) {
        if ours != theirs {
            bail!("it holds {}, the home {}", describe(ours), describe(theirs));
        }
    }
    expect::same("keys", replica.len(), expected.len())
}

fn describe(kv: &KeyValue) -> String {
    format!(
        "{:?} created {} modified {} version {} lease {} of {} bytes",
        kv.key,
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease,
        kv.value.len()
    )
}
