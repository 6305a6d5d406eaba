//! `meridian dev`: latency and failover.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    expect,
    gateway::{self, Dev},
    request,
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};

use crate::region::local;

fn connect(address: SocketAddr) -> Result<Client> {
    Client::connect(&format!("http://{address}"))
}

#[tokio::test]
async fn remote_region_reads_locally_and_writes_in_a_round_trip() -> Result<()> {
    let dev = Dev::start(Duration::from_millis(120)).await?;
    let us = connect(dev.us)?;
    let eu = connect(dev.eu)?;
    us.write("k", "v").await?;
    eventually(TIMEOUT, "the far region has it", || async {
        ensure!(eu.range(local("k")).await?.count == 1, "not yet");
        anyhow::Ok(())
    })
    .await?;
    let read = eu
        .unary::<_, meridian_etcd_api::etcdserverpb::RangeResponse>(
            "/etcdserverpb.KV/Range",
            local("k"),
        )
        .await?;
    ensure!(
        meridian_tests::users::is_local(&read),
        "the home served the read"
    );
    let started = Instant::now();
    eu.write("k", "w").await?;
    let taken = started.elapsed();
    ensure!(
        taken >= Duration::from_millis(115),
        "a write took only {taken:?} of 120 ms"
    );
    let (mut watch, _) = WatchStream::start(&us, watching::of_key("k")).await?;
    eu.write("k", "x").await?;
    watch.events(1).await.map(drop)
}

#[tokio::test]
async fn clients_continue_after_kill_home() -> Result<()> {
    let dev = Dev::start_with(Duration::from_millis(20), &["--home-lease=5s".to_owned()]).await?;
    let client = connect(dev.us)?;
    eventually(TIMEOUT, "a write", || client.write("before", "x")).await?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key("after")).await?;
    let dir = dev.dir().display().to_string();
    let kill = move || gateway::run_cli(&["dev", "kill-home", "--dir", &dir], &[]);
    let (code, output) = tokio::task::spawn_blocking(kill).await??;
    ensure!(code == Some(0) && output.contains("took over"), "{output}");
    let read = eventually(TIMEOUT, "a read", || client.range(request::get("before"))).await?;
    expect::same("keys from before the failover", read.count, 1)?;
    eventually(TIMEOUT, "a write", || client.write("after", "x")).await?;
    watch.batch().await.map(drop)
}
