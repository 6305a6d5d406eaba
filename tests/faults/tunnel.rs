//! A region whose link to the home alone is broken reaches it through another site.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_tests::{
    client::Client,
    installation::{Group, Hosts, Installation, Network, Plan, REGIONS, Role},
    prerequisite::require,
    request,
    wait::poll,
};
use tokio::time::{sleep, timeout};

const HOME: usize = 0;
const CARRIER: usize = 1;
const CUT_OFF: usize = 2;

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The key of each acknowledged write, and the site that acknowledged it, by revision.
type Acknowledged = Mutex<BTreeMap<i64, (String, usize)>>;

#[tokio::test]
async fn site_reaches_the_home_through_another_site() -> Result<()> {
    const NAME: &str = "tunnel::site_reaches_the_home_through_another_site";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    if require("network namespaces", Network::check_support())?.is_none() {
        return Ok(());
    }
    let Some(network) = Network::isolate_test(NAME, Duration::from_millis(40), 1)? else {
        return Ok(());
    };
    let hosts = Hosts {
        prepare: |_| Ok(()),
        configure: |_| Ok(()),
    };
    let plan = Plan::new(&[Group::site(REGIONS[HOME], 1)]).with_hosts(hosts);
    let mut installation = Installation::start(&plan).await?;
    let result = run(&mut installation, &network).await;
    if result.is_err() {
        println!("the logs are in {}", installation.keep_logs()?.display());
    }
    result
}

async fn run(installation: &mut Installation, network: &Network) -> Result<()> {
    for region in [CARRIER, CUT_OFF] {
        installation
            .join("us/us-1", Role::Site, REGIONS[region])
            .await?;
    }
    let gateways = [
        installation.client("us/us-1")?,
        installation.client("ap/ap-1")?,
    ];
    let acknowledged = Acknowledged::default();
    let works_via = async |carrier: Option<&str>| {
        poll("the link takes the expected path", || async {
            let link = &installation.machine("ap/ap-1").status().await?["link"];
            ensure!(
                link["hub"] == "us/us-1" && link["via"].as_str() == carrier,
                "{link}"
            );
            Ok(())
        })
        .await?;
        wait_for_write(&acknowledged, CUT_OFF).await?;
        wait_for_write(&acknowledged, HOME).await?;
        check(&gateways, &acknowledged).await
    };
    let script = async {
        works_via(None).await?;
        network.set_loss(HOME, CUT_OFF, 100);
        network.set_loss(CUT_OFF, HOME, 100);
        works_via(Some("eu/eu-1")).await?;
        network.heal();
        works_via(None).await
    };
    tokio::select! {
        result = script => result.map(drop),
        result = write(&gateways[0], HOME, &acknowledged) => result,
        result = write(&gateways[1], CUT_OFF, &acknowledged) => result,
    }
}

/// Writes new keys. Fails if a write's revision is not above all that were acknowledged before it began.
async fn write(gateway: &Client, site: usize, acknowledged: &Acknowledged) -> Result<()> {
    for count in 0_u64.. {
        let key = format!("key/{site}/{count}");
        let before = newest(acknowledged);
        if let Ok(Ok(revision)) = timeout(WRITE_TIMEOUT, gateway.write(key.clone(), "")).await {
            ensure!(
                revision > before,
                "{key} got revision {revision} after revision {before} was acknowledged"
            );
            let other = acknowledged
                .lock()
                .expect("no panic")
                .insert(revision, (key, site));
            ensure!(
                other.is_none(),
                "revision {revision} was acknowledged twice"
            );
        }
        sleep(WRITE_INTERVAL).await;
    }
    Ok(())
}

fn newest(acknowledged: &Acknowledged) -> i64 {
    acknowledged
        .lock()
        .expect("no panic")
        .last_key_value()
        .map_or(0, |(revision, _)| *revision)
}

async fn wait_for_write(acknowledged: &Acknowledged, site: usize) -> Result<()> {
    let before = newest(acknowledged);
    poll("a client writes", || async {
        let all = acknowledged.lock().expect("no panic");
        ensure!(
            all.range(before + 1..).any(|(_, (_, at))| *at == site),
            "not in {}",
            REGIONS[site]
        );
        Ok(())
    })
    .await
}

/// Checks that both sites serve every acknowledged write at its revision, and returns their number.
async fn check(gateways: &[Client], acknowledged: &Acknowledged) -> Result<usize> {
    let expected = acknowledged.lock().expect("no panic").clone();
    for gateway in gateways {
        let read = async || anyhow::Ok(gateway.range(request::list(&Bytes::from("key/"))).await?);
        let stored = poll("a gateway serves reads", read).await?.kvs;
        let stored: BTreeMap<_, _> = stored
            .into_iter()
            .map(|stored| (stored.mod_revision, stored.key))
            .collect();
        for (revision, (key, _)) in &expected {
            ensure!(
                stored
                    .get(revision)
                    .is_some_and(|stored| stored == key.as_bytes()),
                "the acknowledged write of {key} at revision {revision} is lost"
            );
        }
    }
    Ok(expected.len())
}
