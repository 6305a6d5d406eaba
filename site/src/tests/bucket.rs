//! A model of a bucket as the arbiter, which records the site that is the home, and the scenarios that only a bucket has (decision
//! 0055).
//!
//! The model keeps its objects in the arbiter's simulated etcd cluster, so it has all faults of that cluster: outages, slow
//! requests, lost responses and late writes. It adds what real buckets do: a version depends only on the contents, and an object
//! accepts one write per second.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_bucket::{ConditionalStore, Object, ObjectVersion, WRITE_INTERVAL};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    Checked, SMALL,
    etcd::Etcd,
    faults::Fault,
    liveness, ms,
    network::Heal,
    scenario,
    world::{AP, ARBITER, EU, Mode, SA, Setup, US, World},
};
use crate::{
    Arbiter, ArbiterKind, Bucket, CloseError, FailoverConfig, SiteConfig, SiteStatus,
    config::ARBITER_PREFIX,
};

const OBJECT: &str = "object";
const URL: &str = "s3://arbiter";

/// The bucket's generation as an arbiter. It differs from the generation of the simulated cluster, which is zero.
const GENERATION: i64 = 1;

const TWO_SITES: Setup = Setup {
    mode: Mode::Continue,
    ..SMALL
}
.with_bucket();

/// What the bucket's server keeps besides the objects.
#[derive(Default)]
pub(super) struct Server {
    /// Whether an object accepts any number of writes per second, as in S3.
    pub(super) is_unthrottled: bool,
    /// Whether every write conflicts, as in an immutable container of Azure.
    pub(super) is_locked: bool,
    last_writes: BTreeMap<String, Instant>,
    reads: u32,
    writes: u32,
}

/// A hub's client.
struct Client {
    connection: Cluster,
    etcd: Arc<Etcd>,
    server: Arc<Mutex<Server>>,
}

fn key_of(name: &str) -> Bytes {
    format!("{ARBITER_PREFIX}{name}").into()
}

fn version_of(contents: &[u8]) -> ObjectVersion {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, contents);
    ObjectVersion {
        e_tag: Some(format!("{:02x?}", hash.as_ref())),
        version: None,
    }
}

#[async_trait]
impl ConditionalStore for Client {
    async fn get(&self, name: &str) -> Result<Option<Object>, String> {
        self.server.lock().reads += 1;
        let read = self.connection.get(&key_of(name)).await;
        let (_, stored) = read.map_err(|error| error.to_string())?;
        Ok(stored.map(|stored| Object {
            version: version_of(stored.fields().value),
            contents: Some(Bytes::copy_from_slice(stored.fields().value)),
        }))
    }

    async fn put(
        &self,
        name: &str,
        contents: Bytes,
        expected: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        let key = key_of(name);
        let direct = self.etcd.direct().ok_or("the connection was refused")?;
        let (_, stored) = direct.get(&key).await.map_err(|error| error.to_string())?;
        let is_throttled = {
            let mut server = self.server.lock();
            server.writes += 1;
            let last = server.last_writes.get(name);
            !server.is_unthrottled && last.is_some_and(|time| time.elapsed() < WRITE_INTERVAL)
        };
        let current = stored
            .as_ref()
            .map(|stored| version_of(stored.fields().value));
        // A request that is refused must cross the network too.
        let revision = if is_throttled || current != expected || self.server.lock().is_locked {
            Revision::new(i64::MAX)
        } else {
            stored.map_or(Revision::ZERO, |stored| stored.mod_revision())
        };
        let version = version_of(&contents);
        let put = WriteOp::Put {
            key: key.clone(),
            value: contents,
            lease: LeaseId::NONE,
        };
        let guard = Guard::ModifiedAt { key, revision };
        let result = self.connection.transact(&[guard], &[put]).await;
        if result.map_err(|error| error.to_string())?.succeeded {
            let mut server = self.server.lock();
            server.last_writes.insert(name.to_owned(), Instant::now());
            Ok(Some(version))
        } else if is_throttled {
            Err("429 Too Many Requests".to_owned())
        } else {
            Ok(None)
        }
    }

    async fn delete(&self, name: &str) -> Result<(), String> {
        let delete = WriteOp::Delete { key: key_of(name) };
        let result = self.connection.transact(&[], &[delete]).await;
        result.map(drop).map_err(|error| error.to_string())
    }
}

impl World {
    /// Connects the current process to the bucket.
    pub(super) fn connect_bucket(&self, tasks: &TaskGroup) -> Arbiter {
        let client = Client {
            connection: Cluster::new(self.arbiter.connect(tasks), None),
            etcd: self.arbiter.clone(),
            server: self.bucket.clone(),
        };
        Arbiter::in_bucket(GENERATION, Bucket::new(URL, OBJECT, Ok(Arc::new(client))))
    }

    /// Creates the object that an installation has before it uses the bucket.
    pub(super) async fn prepare_bucket(&self) {
        let unused = serde_json::json!({ "object": OBJECT, "nonce": 1, "value": null });
        self.replace_object(Some(unused.to_string().into())).await;
    }

    async fn object(&self) -> Option<Bytes> {
        let direct = self.arbiter.direct().unwrap();
        let (_, stored) = direct.get(&key_of(OBJECT)).await.unwrap();
        stored.map(|stored| Bytes::copy_from_slice(stored.fields().value))
    }

    /// Replaces or deletes the object, as another program would.
    async fn replace_object(&self, contents: Option<Bytes>) {
        let key = key_of(OBJECT);
        let lease = LeaseId::NONE;
        let op = match contents {
            Some(value) => WriteOp::Put { key, value, lease },
            None => WriteOp::Delete { key },
        };
        let direct = self.arbiter.direct().unwrap();
        direct.transact(&[], &[op]).await.unwrap();
    }

    /// Makes the running hub of `site` use the bucket in place of the cluster.
    fn change_to_bucket(&self, site: usize) {
        let hub = self.hub(site);
        let running = hub.site().unwrap();
        let config = SiteConfig {
            failover: FailoverConfig {
                arbiter: ArbiterKind::Bucket,
                ..running.config().failover
            },
            ..running.config().clone()
        };
        hub.enter(|tasks| running.reconfigure(config, self.connect_bucket(tasks)));
    }

    fn has_lease(&self, site: usize) -> bool {
        self.status(site)
            .is_some_and(|status| status.failover.lease_seconds > Some(0.0))
    }

    /// Waits until the standby has read that it is in sync.
    async fn until_in_sync(&self) -> Checked {
        let is_in_sync = |status: SiteStatus| status.failover.in_sync.as_deref() == Some("eu");
        self.until_site(EU, "is in sync", is_in_sync).await
    }

    /// Fails if `site` has a lease at any time during the next three leases.
    async fn gets_no_lease(&self, site: usize) -> Checked {
        let end = Instant::now() + self.setup.home_lease * 3;
        while Instant::now() < end {
            if self.has_lease(site) {
                return Err("a site has a lease that it must not get".to_owned());
            }
            sleep(ms(50)).await;
        }
        Ok(())
    }
}

/// Cuts an idle home off from its standby. Both still reach the bucket, so the home must stay.
pub(super) async fn partition_idle_sites(world: &World) -> Checked {
    world.bucket.lock().is_unthrottled = true;
    world.until_in_sync().await?;
    let _cut = cut_from_other_regions(world).await;
    sleep(world.setup.home_lease).await;
    let end = Instant::now() + world.setup.home_lease * 5;
    while Instant::now() < end {
        if world
            .status(EU)
            .is_some_and(|status| !status.failover.home_renews)
        {
            // Cut the home off from the bucket too. It would otherwise read the standby's claim, which ends its lease early.
            let _no_bucket = Fault::Partition(ARBITER).inject(world, US).await;
            sleep(world.setup.home_lease).await;
            return Err("the standby has missed the home's renewals".to_owned());
        }
        sleep(ms(20)).await;
    }
    Ok(())
}

/// Locks the bucket for a while. The home must say that no site could take over.
pub(super) async fn lock_objects(world: &World) -> Checked {
    world.until_in_sync().await?;
    for is_locked in [true, false] {
        world.bucket.lock().is_locked = is_locked;
        let reports = |status: SiteStatus| status.failover.arbiter_reachable != is_locked;
        world
            .until_site(US, "reports the bucket's state", reports)
            .await?;
        liveness::stays_home(world, US).await?;
        assert!(world.status(US).is_some_and(reports));
    }
    Ok(())
}

/// Cuts `US` off from everything but the bucket. The gateway in `SA` would otherwise pass on the record of a failover.
async fn cut_from_other_regions(world: &World) -> [Heal; 2] {
    [
        Fault::Partition(EU).inject(world, US).await,
        Fault::Partition(SA).inject(world, US).await,
    ]
}

/// Restores the object from before a failover, at a moment when only the former home reaches the bucket.
pub(super) async fn restore_older_object(world: &World) -> Checked {
    world.until_in_sync().await?;
    let _cut = cut_from_other_regions(world).await;
    let former_is_away = Fault::Partition(ARBITER).inject(world, US).await;
    sleep(ms(500)).await;
    let older = world.object().await;
    world.until("eu takes over", || world.has_lease(EU)).await?;
    sleep(world.setup.home_lease * 2).await;
    let home_is_away = Fault::Partition(ARBITER).inject(world, EU).await;
    world.replace_object(older).await;
    drop(former_is_away);
    sleep(world.setup.home_lease * 3 / 4).await;
    drop(home_is_away);
    world.gets_no_lease(US).await?;
    world
        .until("eu renews its lease", || world.has_lease(EU))
        .await
}

/// Changes the arbiter from the cluster to the bucket. The standby misses that change, and is then cut off from the home.
pub(super) async fn change_past_the_standby(world: &World) -> Checked {
    world.until_in_sync().await?;
    world.prepare_bucket().await;
    let home = world.hub(US).site().unwrap();
    home.close_arbiter(0)
        .await
        .map_err(|error| error.to_string())?;
    world.change_to_bucket(US);
    sleep(world.setup.home_lease).await;
    let cut = cut_from_other_regions(world).await;
    // If the standby took over, the invariants would find two homes.
    sleep(world.setup.home_lease * 5).await;
    drop(cut);
    world.change_to_bucket(EU);
    Ok(())
}

#[test]
fn standby_takes_over_within_seven_seconds() {
    // The worst moment is just after a write of the home, which comes every ten seconds.
    for delay in [0, 2_500, 5_000, 7_500] {
        let setup = Setup {
            round_trip: ms(80),
            ..TWO_SITES
        };
        scenario(setup, async |world| {
            world.until_in_sync().await?;
            let writes = world.bucket.lock().writes;
            world
                .until("the home writes", || world.bucket.lock().writes > writes)
                .await?;
            sleep(ms(100 + delay)).await;
            let lost = Instant::now();
            let _down = Fault::CrashSite.inject(world, US).await;
            world.until("eu takes over", || world.has_lease(EU)).await?;
            let time = lost.elapsed();
            assert!(time < ms(7_000), "{time:?} after a delay of {delay} ms");
            world.resumes(|node| node.region == EU).await
        });
    }
}

#[test]
fn month_of_requests_costs_less_than_five_dollars() {
    /// Azure's list prices in US dollars, which are higher than those of S3 and Google. A read includes 1 KB of traffic.
    const READ: f64 = 0.005 / 10_000.0 + 0.09 / 1e6;
    const WRITE: f64 = 0.065 / 10_000.0;
    const MONTH: Duration = Duration::from_secs(30 * 86_400);
    const SAMPLE: Duration = Duration::from_secs(120);
    scenario(liveness::THREE_MACHINES.with_bucket(), async |world| {
        world.until_in_sync().await?;
        let count = || {
            let server = world.bucket.lock();
            [server.reads, server.writes].map(f64::from)
        };
        let before = count();
        sleep(SAMPLE).await;
        let after = count();
        let [reads, writes] =
            [0, 1].map(|kind| (after[kind] - before[kind]) * MONTH.div_duration_f64(SAMPLE));
        let dollars = reads * READ + writes * WRITE;
        println!("{reads:.0} reads and {writes:.0} writes: {dollars:.2} dollars");
        assert!(dollars < 5.0 && writes > 0.0);
        Ok(())
    });
}

#[test]
fn outage_of_the_bucket_stops_nothing_and_is_reported() {
    scenario(TWO_SITES, async |world| {
        let _down = world.arbiter.crash();
        for site in [US, EU] {
            let is_about_bucket =
                |problem: &Problem| matches!(problem, Problem::ArbiterBucketUnavailable { .. });
            let reports = |status: SiteStatus| status.problems.iter().any(is_about_bucket);
            world
                .until_site(site, "reports the outage", reports)
                .await?;
        }
        drop(world.hub(US).crash());
        liveness::stays_home(world, US).await?;
        world.switch_over(US, EU).await?;
        liveness::stays_home(world, EU).await
    });
}

/// What other programs can leave in place of the object.
fn lost_objects() -> [Option<Bytes>; 3] {
    let of_another_installation = serde_json::json!({
        "object": "another", "nonce": 1,
        "value": {
            "home": "us", "epoch": 1, "lease_ms": 4_000, "in_sync": "eu", "revision": 0,
            "claimed": false, "auth": false, "writer": 0,
        },
    });
    [
        None,
        Some("<html>".into()),
        Some(of_another_installation.to_string().into()),
    ]
}

#[test]
fn home_with_a_lease_replaces_a_lost_object() {
    scenario(TWO_SITES, async |world| {
        let _down = Fault::CrashSite.inject(world, EU).await;
        for lost in lost_objects() {
            world.replace_object(lost.clone()).await;
            liveness::stays_home(world, US).await?;
            assert_ne!(world.object().await, lost);
        }
        Ok(())
    });
}

#[test]
fn former_home_gets_no_lease_from_a_lost_object() {
    scenario(TWO_SITES, async |world| {
        world.until_in_sync().await?;
        let former = Fault::CrashSite.inject(world, US).await;
        world.until("eu takes over", || world.has_lease(EU)).await?;
        let _home = Fault::CrashSite.inject(world, EU).await;
        world.replace_object(None).await;
        drop(former);
        for lost in lost_objects() {
            world.replace_object(lost).await;
            world.gets_no_lease(US).await?;
        }
        let is_about_object =
            |problem: &Problem| matches!(problem, Problem::ArbiterObjectLost { .. });
        let reports = |status: SiteStatus| status.problems.iter().any(is_about_object);
        world.until_site(US, "reports the object", reports).await
    });
}

#[test]
fn switchover_waits_for_no_lease_while_a_third_site_is_down() {
    scenario(
        Setup {
            sites: 3,
            ..TWO_SITES
        },
        async |world| {
            let _down = Fault::CrashSite.inject(world, AP).await;
            world.until_in_sync().await?;
            world.bucket.lock().is_unthrottled = true;
            world.switch_over(US, EU).await?;
            let moved = Instant::now();
            world
                .until("eu has a lease", || world.has_lease(EU))
                .await?;
            assert!(moved.elapsed() < ms(1_000), "{:?}", moved.elapsed());
            Ok(())
        },
    );
}

#[test]
fn home_does_not_close_an_arbiter_that_it_needs_or_cannot_reach() {
    scenario(TWO_SITES, async |world| {
        let home = world.hub(US).site().unwrap();
        let standby = Fault::CrashSite.inject(world, EU).await;
        sleep(world.setup.home_lease).await;
        let refusal = home.close_arbiter(GENERATION).await;
        std::assert_matches!(refusal, Err(CloseError::SitesSilent(_)));
        drop(standby);
        let _outage = world.arbiter.crash();
        let refusal = home.close_arbiter(GENERATION).await;
        std::assert_matches!(refusal, Err(CloseError::Unavailable(_)));
        assert_eq!(home.closed_arbiter(), None);
        Ok(())
    });
}
