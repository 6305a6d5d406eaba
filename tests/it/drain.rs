//! Graceful shutdown: a gateway responds to every request that it has accepted.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    expect, plain_http, request,
    wait::{TIMEOUT, eventually},
    wan::Network,
    watching::{self, WatchStream},
};
use rustix::process::Signal;
use tonic::Code;

use crate::region::Region;

/// Writes keys until a write fails. Returns the acknowledged keys.
async fn write(client: Client, writer: u64, acknowledged: Arc<AtomicU64>) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for n in 0_u64.. {
        let key = format!("w{writer}/{n:06}");
        match client.put(request::put(key.clone(), "v")).await {
            Ok(_) => {
                acknowledged.fetch_add(1, Ordering::SeqCst);
                keys.push(key);
            }
            Err(status) => {
                ensure!(
                    matches!(
                        status.code(),
                        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
                    ),
                    "{status:?}"
                );
                break;
            }
        }
    }
    Ok(keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_loses_no_accepted_write() -> Result<()> {
    let mut region = Region::start("").await?;
    region.wan.set(Network::Delay(Duration::from_millis(20)));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let mut writers = Vec::new();
    for writer in 0..12 {
        writers.push(tokio::spawn(write(
            region.gateway.connect()?,
            writer,
            acknowledged.clone(),
        )));
    }
    eventually(TIMEOUT, "writes are in progress", || async {
        let so_far = acknowledged.load(Ordering::SeqCst);
        ensure!(so_far > 100, "{so_far} so far");
        anyhow::Ok(())
    })
    .await?;
    region.gateway.terminate()?;
    let status = region.gateway.process().wait_exit(TIMEOUT).await?;
    ensure!(
        status.success(),
        "it ended with {status}: {}",
        region.gateway.process().log_tail()
    );
    let home = region.home()?;
    let stored = home.range(request::list(&"w".into())).await?.kvs;
    let stored: BTreeSet<String> = stored
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
        .collect();
    let mut confirmed = 0;
    for writer in writers {
        for key in writer.await?? {
            ensure!(
                stored.contains(&key),
                "{key} was acknowledged and is not stored"
            );
            confirmed += 1;
        }
    }
    // Each writer had a write in flight. A key that is stored but not acknowledged means that its response
    // was lost.
    expect::same("stored and not acknowledged", stored.len() - confirmed, 0)
}

#[tokio::test]
async fn sigterm_ends_watches_so_that_clients_resume_elsewhere() -> Result<()> {
    let mut region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key("k")).await?;
    region.gateway.terminate()?;
    // clientv3 resumes a watch after these codes, and reports any other code to the application.
    let (code, text) = watch.wait_for_end(TIMEOUT).await?;
    ensure!(
        matches!(code, Code::Unavailable | Code::Internal | Code::Unknown),
        "{code:?} {text}"
    );
    let status = region.gateway.process().wait_exit(TIMEOUT).await?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}

#[tokio::test]
async fn second_signal_aborts_the_drain() -> Result<()> {
    // Without the second signal, the gateway would wait this long for the stuck call.
    let drain_timeout = ("MERIDIAN__NODE__DRAIN_TIMEOUT", "10m");
    let mut region = Region::start_with("", &[drain_timeout]).await?;
    let client = region.gateway.connect()?;
    region.wan.set(Network::Blackhole);
    let stuck = tokio::spawn(async move { client.put(request::put("k", "v")).await });
    tokio::task::yield_now().await;
    region.gateway.terminate()?;
    // The kernel merges pending signals, so wait until the first has been handled.
    let admin = region.gateway.admin;
    eventually(TIMEOUT, "the gateway is draining", || async {
        let ready = plain_http::get(admin, "/readyz").await;
        ensure!(
            !ready.is_ok_and(|response| response.status.is_success()),
            "still ready"
        );
        anyhow::Ok(())
    })
    .await?;
    region.gateway.process().signal(Signal::TERM)?;
    region.gateway.process().wait_exit(TIMEOUT).await?;
    stuck.abort();
    Ok(())
}
