//! Keys that expire while clients in all regions read them. No request precedes such a change, so it tests that
//! local reads rely on the log alone.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use meridian_etcd_api::etcdserverpb::PutRequest;
use meridian_tests::{client::Client, registers::Registers, request};
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_millis(200);

/// Runs until `registers` stops, and returns the number of expiries. Fails if a key is read after a read has missed it.
pub(super) async fn run(
    clients: Vec<Client>,
    prefix: String,
    registers: Arc<Registers>,
) -> Result<usize> {
    let mut expiries = 0;
    for n in (0..).take_while(|_| !registers.is_stopped()) {
        let key = format!("{prefix}expiring/{n}");
        let writer = &clients[n % clients.len()];
        let write = async {
            let lease = writer.grant(2).await?;
            anyhow::Ok(
                writer
                    .put(PutRequest {
                        lease,
                        ..request::put(key.clone(), "x")
                    })
                    .await?,
            )
        };
        sleep(INTERVAL).await;
        let Ok(Ok(_)) = timeout(registers.timeout, write).await else {
            continue;
        };
        let is_gone = AtomicBool::new(false);
        let readers = clients.iter().map(async |client| {
            while !registers.is_stopped() {
                let was_gone = is_gone.load(SeqCst);
                let read = timeout(registers.timeout, client.range(request::get(key.clone())));
                if let Ok(Ok(found)) = read.await {
                    ensure!(
                        !was_gone || found.kvs.is_empty(),
                        "{key} was read after its expiry: {found:?}"
                    );
                    is_gone.fetch_or(found.kvs.is_empty(), SeqCst);
                }
                if was_gone {
                    break;
                }
                sleep(INTERVAL).await;
            }
            Ok(())
        });
        try_join_all(readers.collect::<Vec<_>>()).await?;
        expiries += usize::from(is_gone.into_inner());
    }
    Ok(expiries)
}
