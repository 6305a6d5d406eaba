//! A large prefix, filled and deleted in one revision, again and again.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::DeleteRangeRequest;
use meridian_tests::ask;
use tokio::time::MissedTickBehavior;

use super::{PATIENCE, TXN, Writer};

/// Keys of the large prefix that is filled and deleted in one revision, and how often.
const MANY: u64 = 3_000;
const MANY_EVERY: Duration = Duration::from_secs(8);

/// What their keys are filled up with.
const FILLING: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// One of the keys of the large prefix.
fn many(n: u64) -> Bytes {
    format!("many/{}/{n:05}", FILLING.repeat(6)).into()
}

impl Writer {
    /// Fills a prefix with thousands of keys, so long that their deletes one by one are more than a
    /// request takes; then deletes them in one revision: all, or all but one in the midst of them.
    pub(super) async fn fill_and_clear(mut self) {
        let mut clock = tokio::time::interval(MANY_EVERY);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.is_over() {
            clock.tick().await;
            for first in (0..MANY).step_by(TXN as usize) {
                let puts = (first..first + TXN).map(|n| ask::op_put(many(n), "m"));
                let client = self.client();
                let txn = client.txn(ask::txn(puts.collect()));
                match tokio::time::timeout(PATIENCE, txn).await {
                    Ok(Ok(_)) => drop(self.done.fetch_add(1, Ordering::Relaxed)),
                    Ok(Err(_)) | Err(_) => self.turn += 1,
                }
            }
            let stays = self.chances.u64(..MANY);
            let range = |key: Bytes, range_end: Bytes| {
                ask::op_delete(DeleteRangeRequest {
                    key,
                    range_end,
                    ..Default::default()
                })
            };
            let ops = match self.chances.bool() {
                true => vec![range(many(0), many(MANY))],
                false => vec![
                    range(many(0), many(stays)),
                    range(many(stays + 1), many(MANY)),
                ],
            };
            drop(self.client().txn(ask::txn(ops)).await);
        }
    }
}
