//! The load that produces every kind of revision, with the oddest keys and the largest values that etcd accepts.
//!
//! Its writers ignore failures, because a standby is compared with what the home actually stored.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use tokio::time::{MissedTickBehavior, timeout};

use super::Writer;
use crate::{client::Client, request};

/// The number of keys that all writers share.
const KEYS: u64 = 200;

/// After a timeout, the writer switches to another member.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A value just below etcd's default limit of 1.5 MiB for a request.
const LARGE_VALUE_BYTES: usize = 1_572_864 - 4_096;

/// Puts in one Txn, below etcd's default limit of 128.
const TXN_PUTS: u64 = 120;

/// Maximum number of leases per writer.
const LEASES_MAX: usize = 20;

impl Writer {
    fn odd_key(&mut self) -> Bytes {
        match self.rng.u8(..40) {
            0 => Bytes::from_static(b"\0\0"),
            1 => Bytes::from_static(b"\xff\xff\xff"),
            2 => {
                let len = self.rng.usize(1..30);
                let bytes = std::iter::repeat_with(|| self.rng.u8(..));
                bytes.take(len).collect()
            }
            3 => Bytes::from_static(b"meridian/v1/mirror0"),
            4 => Bytes::from_static(b"meridian/v1/mirror"),
            _ => format!("k/{:03}", self.rng.u64(..KEYS)).into(),
        }
    }

    fn value(&mut self) -> Bytes {
        let len = match self.rng.u16(..1_000) {
            0..150 => 0,
            150..980 => self.rng.usize(..300),
            _ => self.rng.usize(4_000..40_000),
        };
        std::iter::repeat_with(|| self.rng.u8(..))
            .take(len)
            .collect()
    }

    fn odd_put(&mut self) -> PutRequest {
        let key = self.odd_key();
        let value = self.value();
        request::put(key, value)
    }

    pub(super) async fn write_varied(&mut self) -> Result<()> {
        let client = self.client();
        match self.rng.u16(..1_000) {
            0..500 => drop(client.put(self.odd_put()).await?),
            500..580 => drop(client.delete(request::delete(self.odd_key())).await?),
            580..700 => drop(client.txn(self.mixed_txn()).await?),
            700..770 => self.short_lived_key(&client).await?,
            770..790 => drop(client.txn(self.wide_txn()).await?),
            790..794 => drop(client.txn(self.nested()).await?),
            794..810 => {
                let prefix = format!("k/{:02}", self.rng.u64(..KEYS / 10));
                drop(client.delete(request::delete_all(&prefix.into())).await?);
            }
            810..880 => self.leased(&client).await?,
            880..930 => self.attach(&client).await?,
            930..960 => self.revoke_any(&client).await?,
            960..997 => drop(client.txn(self.guarded()).await?),
            _ => {
                let value = vec![self.rng.u8(..); LARGE_VALUE_BYTES];
                drop(client.put(request::put("large", value)).await?);
            }
        }
        Ok(())
    }

    /// Puts a key and deletes it immediately.
    async fn short_lived_key(&mut self, client: &Client) -> Result<()> {
        let key: Bytes = format!("short/{}", self.rng.u8(..4)).into();
        client.put(request::put(key.clone(), "s")).await?;
        client.delete(request::delete(key)).await?;
        Ok(())
    }

    /// Puts and deletes of neighbouring keys.
    fn mixed_txn(&mut self) -> TxnRequest {
        let first = self.rng.u64(..KEYS);
        let ops = (0..self.rng.u64(2..14)).map(|n| {
            let key = format!("k/{:03}", (first + n) % KEYS);
            match self.rng.u8(..4) {
                0 => request::op_delete(request::delete(key)),
                _ => request::op_put(key, self.value()),
            }
        });
        request::txn(ops.collect())
    }

    fn wide_txn(&mut self) -> TxnRequest {
        let turn = self.rng.u8(..3);
        let value = self.value();
        let puts =
            (0..TXN_PUTS).map(|n| request::op_put(format!("long/{turn}/{n:03}"), value.clone()));
        request::txn(puts.collect())
    }

    /// More operations in one revision than a Txn may have without nesting.
    fn nested(&mut self) -> TxnRequest {
        let inner = |outer: u64| -> RequestOp {
            let puts = (0..100).map(|n| request::op_put(format!("nested/{outer}/{n:03}"), "n"));
            request::op_txn(request::txn(puts.collect()))
        };
        request::txn((0..self.rng.u64(2..6)).map(inner).collect())
    }

    /// A conditional transaction.
    fn guarded(&mut self) -> TxnRequest {
        let key = self.odd_key();
        let absent = request::unchanged_since(key.clone(), 0);
        let success = vec![request::op_put(key.clone(), "created")];
        let failure = match self.rng.u8(..3) {
            0 => Vec::new(),
            _ => vec![request::op_delete(request::delete(key))],
        };
        request::txn_if(vec![absent], success, failure)
    }

    /// Grants a lease and attaches keys. Half of these leases expire within seconds.
    async fn leased(&mut self, client: &Client) -> Result<()> {
        let is_short = self.rng.bool();
        let ttl = if is_short { self.rng.i64(1..5) } else { 3_600 };
        let grant = LeaseGrantRequest { ttl, id: 0 };
        let lease = client.lease_grant(grant).await?.id;
        if !is_short && self.leases.len() < LEASES_MAX {
            self.leases.push(lease);
        }
        for _ in 0..self.rng.u8(..4) {
            let put = self.odd_put();
            client.put(PutRequest { lease, ..put }).await?;
        }
        Ok(())
    }

    /// Moves a key to another lease.
    async fn attach(&mut self, client: &Client) -> Result<()> {
        let put = self.odd_put();
        let lease = self.rng.choice(self.leases.iter().copied()).unwrap_or(0);
        client.put(PutRequest { lease, ..put }).await?;
        Ok(())
    }

    async fn revoke_any(&mut self, client: &Client) -> Result<()> {
        if self.leases.is_empty() {
            return Ok(());
        }
        let position = self.rng.usize(..self.leases.len());
        let id = self.leases.swap_remove(position);
        client.lease_revoke(LeaseRevokeRequest { id }).await?;
        Ok(())
    }
}

/// The number of keys under the large prefix.
const LARGE_PREFIX_KEYS: u64 = 3_000;
const LARGE_DELETE_INTERVAL: Duration = Duration::from_secs(8);

const KEY_PADDING: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn long_key(n: u64) -> Bytes {
    format!("many/{}/{n:05}", KEY_PADDING.repeat(6)).into()
}

impl Writer {
    /// Fills a prefix, then deletes all its keys, or all but one, in one revision. As individual deletes,
    /// they would exceed the request limit.
    pub(super) async fn fill_and_clear(mut self) {
        let mut clock = tokio::time::interval(LARGE_DELETE_INTERVAL);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.is_stopped() {
            clock.tick().await;
            for first in (0..LARGE_PREFIX_KEYS).step_by(TXN_PUTS as usize) {
                let puts = (first..first + TXN_PUTS).map(|n| request::op_put(long_key(n), "m"));
                let client = self.client();
                let txn = client.txn(request::txn(puts.collect()));
                self.record(matches!(timeout(WRITE_TIMEOUT, txn).await, Ok(Ok(_))));
            }
            let spared = self.rng.u64(..LARGE_PREFIX_KEYS);
            let range = |key: Bytes, range_end: Bytes| {
                request::op_delete(DeleteRangeRequest {
                    key,
                    range_end,
                    ..Default::default()
                })
            };
            let ops = if self.rng.bool() {
                vec![range(long_key(0), long_key(LARGE_PREFIX_KEYS))]
            } else {
                vec![
                    range(long_key(0), long_key(spared)),
                    range(long_key(spared + 1), long_key(LARGE_PREFIX_KEYS)),
                ]
            };
            drop(self.client().txn(request::txn(ops)).await);
        }
    }
}
