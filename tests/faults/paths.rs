//! Installations on networks in which the machines do not all reach each other.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_tests::{
    client::Client,
    installation::{Balancers, Group, Hosts, Installation, Network, Plan, REGIONS, Role},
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

/// Returns the network in the process that runs the test `name`.
fn isolate(name: &str) -> Result<Option<Network>> {
    match require("network namespaces", Network::check_support())? {
        Some(()) => Network::isolate_test(&format!("paths::{name}"), Duration::from_millis(40), 1),
        None => Ok(None),
    }
}

#[tokio::test]
async fn site_reaches_the_home_through_another_site() -> Result<()> {
    test_detour("site_reaches_the_home_through_another_site", Role::Site).await
}

#[tokio::test]
async fn site_reaches_the_home_through_the_witness() -> Result<()> {
    test_detour("site_reaches_the_home_through_the_witness", Role::Witness).await
}

#[tokio::test]
async fn sites_behind_load_balancers_fail_over_without_dns() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    if require("HAProxy", Balancers::check_support())?.is_none() {
        return Ok(());
    }
    let Some(network) = isolate("sites_behind_load_balancers_fail_over_without_dns")? else {
        return Ok(());
    };
    // Eight nodes and their etcd members share the cores.
    let mut plan = Plan::new(&Group::STANDARD)
        .with_hosts(Hosts::PLAIN)
        .set("move.home_lease = '5s'");
    plan.has_balancers = true;
    let mut balancers = Balancers::start(&network, &plan.groups).await?;
    let mut installation = Installation::start(&plan).await?;
    let result = lose_parts(&mut installation, &mut balancers).await;
    installation.explain(result)
}

async fn lose_parts(installation: &mut Installation, balancers: &mut Balancers) -> Result<()> {
    let gateways = [installation.client("sa/sa-1")?];
    let acknowledged = Acknowledged::default();
    let writes_at = async |installation: &Installation, home: &str| {
        wait_for_write(&acknowledged, CUT_OFF).await?;
        poll("the gateway has its hub", || async {
            let link = &installation.machine("sa/sa-1").status().await?["link"];
            let is_home = link["hub"]
                .as_str()
                .is_some_and(|hub| hub.starts_with(home));
            ensure!(is_home && link["peers"][0]["transport"] == "tcp", "{link}");
            Ok(())
        })
        .await
    };
    let script = async {
        installation.fully_ready().await?;
        installation.wait_for_protection("eu/eu-1").await?;
        writes_at(installation, "us").await?;
        for region in REGIONS {
            balancers.restart(region).await?;
            writes_at(installation, "us").await?;
        }
        installation.wait_for_protection("eu/eu-1").await?;
        // The balancer keeps giving it connections.
        installation.machine("us/us-1").freeze()?;
        let gateway = installation.machine("sa/sa-1");
        poll("the gateway uses another hub", || async {
            ensure!(gateway.status().await?["link"]["hub"] != "us/us-1");
            Ok(())
        })
        .await?;
        writes_at(installation, "us").await?;
        installation.machine("us/us-1").thaw()?;
        balancers.set_dns(false)?;
        installation.kill(&["sa/sa-1"]).await?;
        installation.machine_mut("sa/sa-1").start()?;
        writes_at(installation, "us").await?;
        installation.wait_for_protection("eu/eu-1").await?;
        installation
            .kill(&["us/us-1", "us/us-2", "us/us-3"])
            .await?;
        writes_at(installation, "eu").await?;
        check(&gateways, &acknowledged).await.map(drop)
    };
    tokio::select! {
        result = script => result,
        result = write(&gateways[0], CUT_OFF, &acknowledged) => result,
    }
}

async fn test_detour(name: &str, carrier: Role) -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let Some(network) = isolate(name)? else {
        return Ok(());
    };
    let plan = Plan::new(&[Group::site(REGIONS[HOME], 1)]).with_hosts(Hosts::PLAIN);
    let mut installation = Installation::start(&plan).await?;
    let result = cut_and_heal(&mut installation, &network, carrier).await;
    installation.explain(result)
}

async fn cut_and_heal(
    installation: &mut Installation,
    network: &Network,
    carrier: Role,
) -> Result<()> {
    for (role, region) in [(carrier, CARRIER), (Role::Site, CUT_OFF)] {
        installation.join("us/us-1", role, REGIONS[region]).await?;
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
