//! Simulated scenarios with distant regions, slow disks and bursts of work.
//!
//! None of these is an outage, so the home must stay *protected*: a standby must remain able to take over automatically without a
//! loss. Work may move away from a slow machine, but not back and forth.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::join_all;
use meridian_etcd_api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutRequest,
};
use meridian_home::{Call, EtcdError, Method, cluster::Cluster};
use meridian_problems::Problem;
use meridian_revlog::Epoch;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Checked, SMALL,
    etcd::{Interference, is_write},
    faults::{EtcdFault, Fault},
    invariants::History,
    ms,
    network::Heal,
    node::Node,
    run_seeds, scenario, simulate,
    world::{AP, EU, Mode, REGIONS, SA, Setup, US, World},
};
use crate::SiteStatus;

const AUTOMATIC: Setup = Setup {
    mode: Mode::Continue,
    has_arbiter: true,
    ..SMALL
};

/// Returns the standby that would take over without a loss, if both the home's status and that standby's status say so.
fn protector(world: &World) -> Option<usize> {
    let home = world.status(world.home()?)?.failover;
    let region = home.in_sync.as_deref()?;
    let site = REGIONS.iter().position(|name| *name == region)?;
    let standby = world.status(site)?;
    let takeover = standby.takeover?;
    let is_protected = home.lease_seconds > Some(0.0)
        && home.arbiter_reachable
        && standby.failover.arbiter_reachable
        && standby.failover.in_sync == home.in_sync
        && (takeover
            .obstacle
            .or(takeover.needs_operator)
            .or(takeover.stopped))
        .is_none();
    is_protected.then_some(site)
}

/// Waits until the home is protected. Fails unless the same standby protects it all the time during `work`.
async fn stays_protected(world: &World, work: impl Future<Output = Checked>) -> Checked {
    let is_protected = || protector(world).is_some();
    world.until("the home is protected", is_protected).await?;
    let standby = protector(world);
    let changes = async {
        while protector(world) == standby {
            sleep(ms(20)).await;
        }
    };
    tokio::select! {
        result = work => result,
        () = changes => Err(format!("{standby:?} no longer protects the home")),
    }
}

/// Loses the home's region, and requires that a standby takes over without a loss. The region then returns.
async fn expect_failover(world: &World) -> Checked {
    let home = world.home().ok_or("there is no home")?;
    let _lost = Fault::CrashSite.inject(world, home).await;
    let has_moved = || world.home().is_some_and(|new| new != home);
    world.until("a standby takes over", has_moved).await?;
    *world.rebuilds.lock() = true;
    // The invariants check such an epoch against everything that clients have seen.
    let record = History::of(world, world.home().unwrap())
        .records()
        .next_back();
    let start = record.and_then(|mut record| record.succession.pop());
    match start {
        Some(start) if start.synchronous || !start.lossy => Ok(()),
        start => Err(format!("the new epoch may lack writes: {start:?}")),
    }
}

/// Makes the arbiter as slow as a distant etcd follower, which asks its leader and sometimes has to wait for an earlier read.
fn use_far_follower(world: &World) -> Heal {
    let round_trip = world.setup.round_trip;
    world.arbiter.intercept(move |call| {
        let delay = round_trip.mul_f64(1.0 + fastrand::f64() * 1.5);
        let needs_leader = call.method != Method::MaintenanceStatus;
        needs_leader.then_some(Interference::Delay(delay))
    })
}

#[test]
fn far_regions_keep_their_standby_and_fail_over() {
    for sites in [2, 3] {
        let setup = Setup {
            sites,
            round_trip: ms(350),
            pace: Some(ms(1_000)),
            ..AUTOMATIC
        };
        scenario(setup, async |world| {
            let _noise = world.network.add_noise(0.01, ms(20));
            let _follower = use_far_follower(world);
            let pause = async {
                sleep(ms(60_000)).await;
                Ok(())
            };
            stays_protected(world, pause).await?;
            expect_failover(world).await
        });
    }
}

/// Writes keys whose deletion is a revision of 8 MB. Returns the request that deletes them.
async fn prepare_large_delete(client: &Cluster) -> DeleteRangeRequest {
    for number in 0..16 {
        let put = PutRequest {
            key: format!("large/{number}/{}", "x".repeat(500_000)).into(),
            ..PutRequest::default()
        };
        client.call::<()>(Method::KvPut, &put).await.unwrap();
    }
    DeleteRangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..DeleteRangeRequest::default()
    }
}

fn client(world: &World) -> Cluster {
    Cluster::new(world.gateway(SA).engine().unwrap().home().clone(), None)
}

fn delay_writes(world: &World, site: usize, delay: Duration) -> Heal {
    world.etcd[site].intercept(move |call| {
        if is_write(call) {
            Some(Interference::Delay(delay))
        } else {
            None
        }
    })
}

#[test]
fn standby_that_works_on_a_large_revision_stays_in_sync() {
    scenario(AUTOMATIC, async |world| {
        let client = client(world);
        let delete = prepare_large_delete(&client).await;
        let _slow = delay_writes(world, EU, ms(3_500));
        let deleting = async {
            let result = client.call::<()>(Method::KvDeleteRange, &delete).await;
            result.map_err(|error| error.to_string())
        };
        stays_protected(world, deleting).await
    });
}

#[test]
fn standby_that_fails_during_a_large_revision_is_dropped() {
    for fault in [Fault::Isolate, Fault::FreezeHub] {
        scenario(AUTOMATIC, async |world| {
            let client = client(world);
            let delete = prepare_large_delete(&client).await;
            let _failed = fault.inject(world, EU).await;
            let started = Instant::now();
            let result = client.call::<()>(Method::KvDeleteRange, &delete).await;
            assert!(
                result.is_ok() && started.elapsed() < ms(4_500),
                "{result:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn logins_that_are_repeated_after_a_move_take_turns_and_fail_no_write() {
    const LOGIN_TIME: Duration = ms(100);
    let at_once = (std::thread::available_parallelism().unwrap().get() / 2).max(1);
    // With this many users, the last login waits for much longer than a hub's permission to send a write lasts.
    let users = at_once * 150;
    scenario(AUTOMATIC, async |world| {
        world.switch_over(US, EU).await?;
        world.settle().await?;
        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let noted = arrivals.clone();
        let _logins = world.etcd[EU].intercept(move |call| {
            if call.method != Method::AuthAuthenticate {
                return None;
            }
            noted.lock().push(Instant::now());
            let response = AuthenticateResponse {
                token: "new".into(),
                ..AuthenticateResponse::default()
            };
            Some(Interference::RespondAfter(
                LOGIN_TIME,
                response.encode_to_vec().into(),
            ))
        });
        let site = world.hub(EU).site().unwrap();
        let writes = (0..users).map(async |number| {
            let (name, token) = (format!("user-{number}"), format!("old-{number}"));
            let login = AuthenticateRequest {
                name: name.clone(),
                password: "secret".into(),
            };
            let logins = &site.parts.users.logins;
            logins.add(Epoch::FIRST, name, &login.encode_to_vec(), token.as_bytes());
            let put = PutRequest {
                key: "logged-in".into(),
                ..PutRequest::default()
            };
            let mut call = Call::encode(Method::KvPut, &put);
            call.metadata.insert("token", token.parse().unwrap());
            site.home()
                .unary(call)
                .await
                .map_err(|error| error.to_string())
        });
        let writing = async {
            join_all(writes)
                .await
                .into_iter()
                .try_for_each(|result| result.map(drop))
        };
        stays_protected(world, writing).await?;
        let arrivals = arrivals.lock();
        assert_eq!(arrivals.len(), users);
        let mut turns = arrivals.windows(at_once + 1);
        assert!(turns.all(|turn| turn[at_once] - turn[0] >= LOGIN_TIME));
        Ok(())
    });
}

/// The disk of one hub's machine, as that hub sees it.
struct Disk(Arc<AtomicBool>);

impl Disk {
    fn of(hub: &Node) -> Self {
        let is_slow = Arc::<AtomicBool>::default();
        let checked = is_slow.clone();
        let site = hub.site().unwrap();
        site.check_disk_with(Box::new(move || checked.load(Relaxed)));
        Self(is_slow)
    }

    fn set_slow(&self, is_slow: bool) {
        self.0.store(is_slow, Relaxed);
    }
}

/// Waits for several minutes, and fails unless `site` is then the home in `epoch`.
async fn expect_home(world: &World, site: usize, epoch: u64) -> Checked {
    sleep(ms(120_000)).await;
    let found = (world.home(), world.status(site).map(|status| status.epoch));
    if found == (Some(site), Some(Epoch::new(epoch))) {
        Ok(())
    } else {
        Err(format!("the home and its epoch are {found:?}"))
    }
}

#[test]
fn slow_home_moves_once_and_only_to_a_healthy_site() {
    scenario(AUTOMATIC, async |world| {
        let [us, eu] = [US, EU].map(|site| Disk::of(world.hub(site)));
        let _slow = delay_writes(world, US, ms(700));
        us.set_slow(true);
        eu.set_slow(true);
        expect_home(world, US, 1).await?;
        eu.set_slow(false);
        expect_home(world, EU, 2).await?;
        // The disks were slow only because of the home's load.
        us.set_slow(false);
        eu.set_slow(true);
        expect_home(world, EU, 2).await
    });
}

#[test]
fn slow_standby_and_slow_hub_are_replaced_by_healthy_ones() {
    let setup = Setup {
        sites: 3,
        hubs: 3,
        ..AUTOMATIC
    };
    scenario(setup, async |world| {
        let is_protected = || protector(world).is_some();
        world.until("the home is protected", is_protected).await?;
        let standby = protector(world).unwrap();
        // The site needs two of its three machines.
        for hub in world.hubs_of(standby).take(2) {
            Disk::of(hub).set_slow(true);
        }
        let other_standby = EU + AP - standby;
        let is_replaced = || protector(world) == Some(other_standby);
        world
            .until("the other standby is in sync", is_replaced)
            .await?;

        let hub = world.hub(US);
        Disk::of(hub).set_slow(true);
        let client = world.client(world.gateway(SA));
        for _ in 0..30 {
            client.put("key").await.map_err(|error| error.to_string())?;
            sleep(ms(100)).await;
        }
        assert_ne!(world.hub(US).ip, hub.ip);
        assert_eq!(world.home(), Some(US));
        Ok(())
    });
}

#[test]
fn keys_that_nearly_fill_any_machine_of_a_site_stop_puts_until_they_are_deleted() {
    let setup = Setup {
        hubs: 3,
        ..AUTOMATIC
    };
    for site in [US, EU] {
        scenario(setup, async |world| {
            let small = world.hubs_of(site).find(|hub| hub.driver().is_none());
            *world.configure.lock() = Some(Box::new(|config| config.memory_bytes = 4 << 20));
            drop(small.unwrap().crash());
            world.settle().await?;
            let client = client(world);
            let put = async |number: usize, bytes| {
                let put = PutRequest {
                    key: format!("large/{number}").into(),
                    value: vec![0; bytes].into(),
                    ..PutRequest::default()
                };
                let result = client.call::<()>(Method::KvPut, &put).await;
                sleep(ms(1_000)).await;
                result
            };
            for number in 0..3 {
                put(number, 1 << 20).await.unwrap();
            }
            assert!(put(3, 0).await.unwrap_err().is(EtcdError::NO_SPACE));
            let named = format!("memory of a machine in {}", REGIONS[site]);
            let is_named = |status: SiteStatus| Problem::join(&status.problems).contains(&named);
            world.until_site(US, "names the cause", is_named).await?;

            let delete = DeleteRangeRequest {
                key: "large/".into(),
                range_end: "large0".into(),
                ..DeleteRangeRequest::default()
            };
            (client.call::<()>(Method::KvDeleteRange, &delete).await).unwrap();
            // The history of a real node takes at most an eighth of its memory, and would drop the values by itself.
            let replica = small.unwrap().engine().unwrap().replica().unwrap();
            sleep(ms(1_000)).await;
            replica.compact(replica.revision());
            sleep(ms(1_000)).await;
            put(3, 0).await.map_err(|error| error.to_string())
        });
    }
}

/// Makes one part of the installation slow, for as long as the result exists.
async fn slow_down(world: &World, random: &mut Rng) -> Heal {
    let site = random.usize(..world.setup.sites);
    let delay = random.u64(50..800);
    match random.u8(..5) {
        0 => {
            tracing::info!("the disks of {} need {delay} ms", REGIONS[site]);
            world
                .hubs_of(site)
                .for_each(|hub| Disk::of(hub).set_slow(true));
            delay_writes(world, site, ms(delay))
        }
        1 => {
            Fault::Etcd(EtcdFault::Slow(delay))
                .inject(world, site)
                .await
        }
        2 => {
            Fault::Arbiter(EtcdFault::Slow(delay))
                .inject(world, site)
                .await
        }
        3 => use_far_follower(world),
        _ => {
            let noise = Fault::LoseAndDelay(random.u8(..5), random.u64(..100));
            noise.inject(world, site).await
        }
    }
}

/// Restarts the far gateway, and compacts the home again and again until that gateway has a current copy of the keys.
async fn compact_during_copy(world: &World) -> Checked {
    let gateway = world.gateway(SA);
    let client = world.client(world.gateway(US));
    let compact = async || {
        let revision = client.put("compacted").await.ok()?.revision;
        let compaction = client.engine().cluster().compact(revision, false);
        timeout(ms(5_000), compaction).await.ok()?.ok()?;
        Some(revision)
    };
    world.excuses.lock().compacted = true;
    drop(gateway.crash());
    let has_reached = |revision| {
        let replica = gateway.engine().and_then(|engine| engine.replica());
        replica.is_some_and(|replica| replica.revision() >= revision)
    };
    let deadline = Instant::now() + ms(120_000);
    let mut previous = None;
    while !previous.is_some_and(has_reached) {
        if Instant::now() > deadline {
            return Err("the gateway's copy has not ended".to_owned());
        }
        previous = compact().await.or(previous);
        sleep(world.setup.round_trip * 2).await;
    }
    Ok(())
}

/// Returns whether the same standby has protected the home for some seconds, within half a minute.
async fn is_promised(world: &World) -> bool {
    let deadline = Instant::now() + ms(30_000);
    let mut since = (None, Instant::now());
    while Instant::now() < deadline {
        let current = protector(world);
        if current != since.0 {
            since = (current, Instant::now());
        } else if current.is_some() && since.1.elapsed() >= ms(4_000) {
            return true;
        }
        sleep(ms(100)).await;
    }
    false
}

#[test]
fn seeded_slowness_keeps_the_promise_of_a_failover() {
    run_seeds(3, |seed| {
        let mut random = Rng::with_seed(seed);
        let setup = Setup {
            sites: random.usize(2..=3),
            hubs: [1, 1, 3][random.usize(..3)],
            round_trip: ms([40, 160, 340][random.usize(..3)]),
            pace: Some(ms(1_000)),
            ..AUTOMATIC
        };
        simulate(setup, seed, async |world| {
            world.settle().await?;
            if random.bool() {
                let _noise = world.network.add_noise(0.02, ms(20));
                compact_during_copy(world).await?;
            }
            let mut faults = Vec::new();
            for _ in 0..random.usize(1..4) {
                faults.push(slow_down(world, &mut random).await);
            }
            sleep(ms(random.u64(..20_000))).await;
            if is_promised(world).await {
                expect_failover(world).await?;
            }
            Ok(())
        })
    });
}
