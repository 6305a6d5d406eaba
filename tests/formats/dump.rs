//! All keys of an etcd cluster as JSON: by key, the `text` or `base64` of the value, and the `lease` with its `ttl`.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_etcd_api::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};
use meridian_tests::{client::Client, contents::contents, request};
use serde_json::{Map, Value, json};

pub(crate) type Dump = Map<String, Value>;

/// Reads the keys at `member`. A site's etcd has longer TTLs than the clients asked for, so those come from `gateway`.
pub(crate) async fn take(member: &Client, gateway: &Client) -> Result<Dump> {
    let mut dump = Dump::new();
    for (key, (value, .., lease)) in contents(member, 0).await? {
        let mut entry = match str::from_utf8(&value) {
            Ok(text) if !text.contains('\0') => json!({ "text": text }),
            Ok(_) | Err(_) => json!({ "base64": BASE64_STANDARD.encode(value) }),
        };
        if lease != 0 {
            let request = LeaseTimeToLiveRequest {
                id: lease,
                keys: false,
            };
            entry["ttl"] = gateway
                .lease_time_to_live(request)
                .await?
                .granted_ttl
                .into();
            entry["lease"] = lease.into();
        }
        dump.insert(String::from_utf8(key)?, entry);
    }
    Ok(dump)
}

pub(crate) fn value(entry: &Value) -> Result<Vec<u8>> {
    match entry["text"].as_str() {
        Some(text) => Ok(text.into()),
        None => Ok(BASE64_STANDARD.decode(entry["base64"].as_str().context("no value")?)?),
    }
}

/// Writes the keys, and grants their leases.
pub(crate) async fn load(client: &Client, dump: &Dump) -> Result<()> {
    let mut granted = vec![0];
    let mut puts = Vec::new();
    for (key, entry) in dump {
        let lease = entry["lease"].as_i64().unwrap_or_default();
        if !granted.contains(&lease) {
            let ttl = entry["ttl"].as_i64().context("no TTL")?;
            client
                .lease_grant(LeaseGrantRequest { id: lease, ttl })
                .await?;
            granted.push(lease);
        }
        let put = request::put(key.clone(), value(entry)?);
        puts.push(request::op_put_request(PutRequest { lease, ..put }));
    }
    for batch in puts.chunks(100) {
        client.txn(request::txn(batch.to_vec())).await?;
    }
    Ok(())
}
