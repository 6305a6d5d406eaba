//! Runs simulated installations with the real hubs, links and mirrors instead of the model of the hubs.
//!
//! The etcd members and their quorums remain a model, and `data` gives each cluster real keys. Certificates have random
//! lengths, so a seed does not repeat these runs packet by packet.

mod arbiter;
mod bucket;
mod data;
mod hub;
mod status;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;
use meridian_site::{Site, Stage};
use meridian_standby::status::State as MirrorState;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::data::Data;
use super::{
    Bug, Shape,
    planted::assert_found,
    secs, simulate,
    world::{REGIONS, SETTLE_TIMEOUT, World},
};
use crate::{Order, Role, etcd::Kind};

/// An installation, and the keys whose writes it has acknowledged.
struct Installation<'a> {
    world: &'a World,
    acknowledged: Mutex<Vec<String>>,
}

/// Runs `script` while a client writes through each hub in turn. Every acknowledged write must then be at the home.
fn run(
    Shape(sites, has_witness): Shape,
    script: impl AsyncFnOnce(&Installation<'_>) -> Result<()>,
) -> Result<()> {
    simulate(Shape(&[], false), 1, async |world| {
        world.use_real_hubs()?;
        let installation = Installation {
            world,
            acknowledged: Mutex::default(),
        };
        let scenario = async {
            for (count, region) in sites.iter().zip(REGIONS) {
                for _ in 0..*count {
                    installation.add(region, Role::Site).await?;
                }
            }
            if has_witness {
                installation.add("sa", Role::Witness).await?;
            }
            script(&installation).await?;
            installation.settle().await
        };
        let home = tokio::select! {
            home = scenario => home?,
            () = installation.write() => unreachable!("it never returns"),
        };
        installation.check_writes(home).await
    })
}

impl Installation<'_> {
    async fn add(&self, region: &'static str, role: Role) -> Result<usize> {
        let is_first = self.world.lock().hosts.is_empty();
        let inviter = if is_first { None } else { Some(0) };
        let host = self.world.add_via(inviter, region, role).await?;
        self.settle()
            .await
            .with_context(|| format!("after a machine has joined {region}"))?;
        Ok(host)
    }

    fn site(&self, host: usize) -> Option<Arc<Site>> {
        self.world.lock().hosts[host].run.as_ref()?.site.clone()
    }

    async fn write(&self) {
        for count in 0..usize::MAX {
            sleep(Duration::from_millis(300)).await;
            let host = count % self.world.lock().hosts.len().max(1);
            let Some(site) = self.site(host) else {
                continue;
            };
            let key = format!("key-{count}");
            let put = WriteOp::Put {
                key: key.clone().into(),
                value: "value".into(),
                lease: LeaseId::NONE,
            };
            let write = async move { site.home_client().transact(&[], &[put]).await };
            let result = self.world.lock().run(host).spawn(write);
            if let Ok(Ok(Ok(_))) = timeout(secs(1), result).await {
                self.acknowledged.lock().push(key);
            }
        }
    }

    async fn check_writes(&self, home: usize) -> Result<()> {
        let site = self.site(home).context("the home has stopped")?;
        let keys = self.acknowledged.lock().clone();
        let read = async move {
            for key in keys {
                let (_, found) = site.cluster().get(key.as_bytes()).await?;
                ensure!(found.is_some(), "{key} was acknowledged, and is lost");
            }
            Ok(())
        };
        let result = self.world.lock().run(home).spawn(read);
        result.await?
    }

    /// Waits until the present machines work and protect each other, and a new write has succeeded. Returns the home's hub.
    async fn settle(&self) -> Result<usize> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let before = self.acknowledged.lock().len();
        loop {
            sleep(secs(1)).await;
            let result = self.check_settled(before);
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
        }
    }

    fn check_settled(&self, earlier_writes: usize) -> Result<usize> {
        let present = self.world.lock().present();
        let is_home = |host: &usize| self.site(*host).is_some_and(|site| site.is_home());
        let homes: Vec<_> = present.iter().copied().filter(is_home).collect();
        ensure!(homes.len() == 1, "the hubs {homes:?} serve as the home");
        let home = self
            .site(homes[0])
            .context("the home has stopped")?
            .status();
        let record = self
            .world
            .lock()
            .driver(homes[0])
            .context("the home is starting")?
            .record();
        let mut regions = std::collections::BTreeSet::new();
        for host in present {
            let machine = self.world.lock().hosts[host].machine.clone();
            let name = &machine.name;
            let own = self.world.lock().driver(host).map(|driver| driver.record());
            ensure!(
                own.is_some_and(|own| own.version == record.version),
                "{name} lacks the record"
            );
            regions.insert(machine.region.clone());
            let Some(status) = self.site(host).map(|site| site.status()) else {
                continue;
            };
            ensure!(
                self.world.lock().voting(host, Kind::Site).is_some(),
                "{name} does not vote"
            );
            let mirror = status.mirror.map(|mirror| mirror.state);
            let follows =
                status.stage == Stage::Following && mirror == Some(MirrorState::Following);
            ensure!(
                status.epoch == home.epoch && (machine.region == home.region || follows),
                "{name} does not follow the home: {mirror:?}, {:?}",
                status.problems
            );
        }
        ensure!(
            regions.len() < 3
                || home.failover.in_sync.is_some() && !home.failover.arbiter_lacks_member,
            "failover is not automatic: {:?}",
            home.failover
        );
        ensure!(
            self.acknowledged.lock().len() > earlier_writes,
            "no write succeeds: {:?}",
            home.problems
        );
        Ok(homes[0])
    }

    async fn expect_home(&self, region: &str) -> Result<()> {
        let home = self.settle().await?;
        let found = self.world.lock().hosts[home].region;
        ensure!(found == region, "the home is {found}, not {region}");
        Ok(())
    }
}

#[test]
fn former_home_is_repaired_after_an_automatic_failover() -> Result<()> {
    run(Shape(&[1, 1], true), async |installation| {
        let world = installation.world;
        let cluster = world.lock().voting(0, Kind::Site);
        world.lock().hosts[0].side = 1;
        // No standby gets this write, so the cut-off home diverges.
        let site = installation.site(0).context("it does not run")?;
        let put = WriteOp::Put {
            key: "unconfirmed".into(),
            value: "value".into(),
            lease: LeaseId::NONE,
        };
        let write = async move { site.home_client().transact(&[], &[put]).await };
        drop(world.lock().run(0).spawn(write));
        installation.expect_home("eu").await?;
        world.lock().hosts[0].side = 0;
        installation.expect_home("eu").await?;
        ensure!(
            world.lock().voting(0, Kind::Site) != cluster,
            "us has kept its data"
        );
        Ok(())
    })
}

#[test]
fn last_site_recovers_and_the_others_return() {
    assert_found(
        Bug::RecoversWithTheOldArbiter,
        "the recovery does not end",
        recover_the_last_site,
    );
}

fn recover_the_last_site() -> Result<()> {
    run(Shape(&[1, 1], true), async |installation| {
        let world = installation.world;
        let refusal = world.order(1, Order::Recover).await;
        ensure!(refusal.is_err(), "`recover` accepts a working installation");
        world.lose(&[0, 2]);
        let recovered = timeout(secs(60), world.recover(1)).await;
        recovered.context("the recovery does not end")??;
        installation.expect_home("eu").await?;
        world.start(&[0, 2]);
        installation.expect_home("eu").await
    })
}

#[test]
fn last_machine_of_a_site_recovers_and_its_siblings_join_it() -> Result<()> {
    run(Shape(&[3], false), async |installation| {
        let world = installation.world;
        world.lose(&[0, 1]);
        world.recover(2).await?;
        installation.settle().await?;
        world.start(&[0, 1]);
        Ok(())
    })
}

#[test]
fn standby_that_is_lost_is_removed_and_replaced() -> Result<()> {
    run(Shape(&[1, 1], true), async |installation| {
        let world = installation.world;
        world.lose(&[1]);
        installation.expect_home("us").await?;
        world.remove(0, 1).await?;
        installation.add("ap", Role::Site).await?;
        world.lose(&[0]);
        installation.expect_home("ap").await
    })
}
