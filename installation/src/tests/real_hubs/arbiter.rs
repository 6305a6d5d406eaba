//! Changes the arbiter between an etcd cluster with a witness and a bucket, with real hubs and while a client writes
//! (decision 0055).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_bucket::ConditionalStore;
use tokio::time::{Instant, sleep};

use super::{Installation, bucket::Condition, run};
use crate::{
    Edit, Role,
    settings::progress::{MachineReport, RolloutProgress},
    tests::{Shape, secs, world::SETTLE_TIMEOUT},
};

const FIRST: &str = "s3://first";
const SECOND: &str = "s3://second";

#[derive(Clone, Copy, Debug, PartialEq)]
enum InUse {
    None,
    Cluster,
    Bucket(&'static str),
}

impl Installation<'_> {
    /// Sets or unsets `arbiter.url` at the hub on `host`.
    fn set_bucket(&self, host: usize, url: Option<&str>) -> Result<()> {
        let driver = self.world.lock().driver(host).context("it does not run")?;
        let edit = Edit {
            set: url
                .iter()
                .map(|url| ("arbiter.url".to_owned(), (*url).into()))
                .collect(),
            unset: vec!["arbiter".to_owned()],
            ..Edit::default()
        };
        let mut settings = (*driver.exchange.current()).clone();
        settings.edit(&edit, &driver.record(), false, driver.local.now())?;
        driver.exchange.merge(&settings)
    }

    /// Makes each machine accept its settings. The rollout duty normally does that, but this simulation does not run that duty.
    fn accept_settings(&self) {
        let present = self.world.lock().present();
        for host in present {
            let Some(driver) = self.world.lock().driver(host) else {
                continue;
            };
            driver.exchange.publish(MachineReport {
                digest: driver.exchange.current().digest_for(&driver.local.me),
                progress: RolloutProgress::Applied,
                ..MachineReport::default()
            });
        }
    }

    fn check_arbiter(&self, expected: InUse) -> Result<()> {
        let present = self.world.lock().present();
        for host in present {
            if self.world.lock().hosts[host].machine.role != Role::Site {
                continue;
            }
            let status = self
                .site(host)
                .context("a hub is starting")?
                .status()
                .failover;
            let is_expected = match (expected, status.arbiter_bucket.as_deref()) {
                (InUse::None, _) => !status.automatic,
                (InUse::Cluster, found) => status.automatic && found.is_none(),
                (InUse::Bucket(url), found) => found == Some(url),
            };
            let protects = status.arbiter_reachable && status.in_sync.is_some();
            ensure!(
                is_expected && (protects || expected == InUse::None),
                "expected {expected:?}: {status:?}, {:?}",
                self.world.lock().driver(0).map(|driver| driver.problems())
            );
        }
        Ok(())
    }

    /// Waits until all running hubs use the `expected` arbiter, and that arbiter records a standby as in sync.
    async fn expect_arbiter(&self, expected: InUse) -> Result<()> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            self.accept_settings();
            sleep(Duration::from_millis(100)).await;
            let result = self.check_arbiter(expected);
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
        }
    }

    /// Waits until the hub on `host` has closed the arbiter in use.
    async fn until_closed(&self, host: usize) -> Result<()> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while self
            .site(host)
            .and_then(|site| site.closed_arbiter())
            .is_none()
        {
            ensure!(Instant::now() < deadline, "the arbiter is not closed");
            self.accept_settings();
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

#[test]
fn two_sites_fail_over_with_a_bucket_and_can_do_without_it_again() -> Result<()> {
    run(Shape(&[1, 1], false), async |installation| {
        let world = installation.world;
        installation.set_bucket(0, Some(FIRST))?;
        installation.expect_arbiter(InUse::Bucket(FIRST)).await?;
        world.lose(&[0]);
        installation.expect_home("eu").await?;
        world.start(&[0]);
        installation.expect_home("eu").await?;
        installation.set_bucket(1, None)?;
        installation.expect_arbiter(InUse::None).await
    })
}

#[test]
fn arbiter_changes_between_a_witness_and_buckets() -> Result<()> {
    run(Shape(&[1, 1], false), async |installation| {
        installation.set_bucket(0, Some(FIRST))?;
        installation.expect_arbiter(InUse::Bucket(FIRST)).await?;
        installation.add("sa", Role::Witness).await?;
        for (url, expected) in [
            (None, InUse::Cluster),
            (Some(FIRST), InUse::Bucket(FIRST)),
            (Some(SECOND), InUse::Bucket(SECOND)),
            (None, InUse::Cluster),
        ] {
            installation.set_bucket(0, url)?;
            installation.expect_arbiter(expected).await?;
            installation.expect_home("us").await?;
        }
        installation.world.lose(&[0]);
        installation.expect_home("eu").await
    })
}

#[test]
fn change_that_is_interrupted_after_the_close_is_finished_or_taken_back() -> Result<()> {
    run(Shape(&[1, 1], true), async |installation| {
        let world = installation.world;
        for (before, wanted, is_taken_back, expected) in [
            (None, Some(FIRST), true, InUse::Cluster),
            (None, Some(FIRST), false, InUse::Bucket(FIRST)),
            (Some(FIRST), None, true, InUse::Bucket(FIRST)),
            (Some(FIRST), None, false, InUse::Cluster),
        ] {
            installation.set_bucket(0, wanted)?;
            installation.until_closed(0).await?;
            world.lose(&[0]);
            if is_taken_back {
                installation.set_bucket(1, before)?;
            }
            sleep(secs(10)).await;
            world.start(&[0]);
            installation.expect_arbiter(expected).await?;
            installation.expect_home("us").await?;
        }
        Ok(())
    })
}

#[test]
fn former_home_that_a_recovery_has_left_out_gets_no_lease_from_its_bucket() -> Result<()> {
    run(Shape(&[1, 1], false), async |installation| {
        let world = installation.world;
        installation.set_bucket(0, Some(FIRST))?;
        installation.expect_arbiter(InUse::Bucket(FIRST)).await?;
        // Pause failover. The standby would otherwise take over, and record that in the bucket.
        let home = installation.site(0).context("it does not run")?;
        let paused = world
            .lock()
            .run(0)
            .spawn(async move { home.set_paused(true).await });
        paused.await?;
        world.lose(&[0]);
        sleep(secs(10)).await;
        world.recover(1).await?;
        installation.expect_home("eu").await?;

        world.lock().hosts[0].side = 1;
        world.start(&[0]);
        installation.until_closed(0).await?;
        let former = installation.site(0).context("it does not run")?.status();
        ensure!(
            former
                .failover
                .lease_seconds
                .is_none_or(|seconds| seconds == 0.0),
            "{former:?}"
        );
        world.lose(&[0]);
        Ok(())
    })
}

/// The former home may still run, and would get its lease back 4.4 s after the bucket has returned.
#[test]
fn bucket_that_was_down_during_a_recovery_is_closed_before_it_can_grant_a_lease() -> Result<()> {
    for outage in [secs(5), secs(20), secs(200)] {
        run(Shape(&[1, 1], false), async move |installation| {
            let world = installation.world;
            installation.set_bucket(0, Some(FIRST))?;
            installation.expect_arbiter(InUse::Bucket(FIRST)).await?;
            let record = world.lock().driver(1).context("it does not run")?.record();
            let object = &record.bucket.as_ref().context("no bucket")?.object;
            let bucket = world.lock().data().bucket.clone();
            bucket.set(Condition::Down);
            world.lose(&[0]);
            sleep(secs(10)).await;
            world.recover(1).await?;
            installation.expect_home("eu").await?;
            sleep(outage).await;

            bucket.set(Condition::Healthy);
            sleep(secs(2)).await;
            let stored = bucket.get(object).await.map_err(anyhow::Error::msg)?;
            let contents = stored.and_then(|stored| stored.contents);
            let text = String::from_utf8(contents.context("no object")?.to_vec())?;
            ensure!(text.contains(r#""closed""#), "after {outage:?}: {text}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn change_that_is_taken_back_during_the_probe_leaves_the_arbiter_alone() -> Result<()> {
    run(Shape(&[1, 1], true), async |installation| {
        let world = installation.world;
        installation.expect_arbiter(InUse::Cluster).await?;
        let driver = world.lock().driver(0).context("it does not run")?;
        let before = driver.record().arbiter_in_use();
        let bucket = world.lock().data().bucket.clone();
        bucket.set(Condition::Slow(secs(2)));
        for (url, seconds) in [(Some(FIRST), 5), (None, 60)] {
            installation.set_bucket(0, url)?;
            for _ in 0..seconds {
                installation.accept_settings();
                sleep(secs(1)).await;
            }
        }
        ensure!(
            driver.record().arbiter_in_use() == before,
            "it was replaced"
        );
        Ok(())
    })
}
