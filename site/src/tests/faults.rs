//! The faults that the simulation injects into an installation, and the random runs that a seed makes of them.
//!
//! A run first injects one fault that the installation must tolerate without an operator, and checks that the other regions keep
//! working while it lasts. It then injects several overlapping faults, and requires a recovery after they end. The *contract* is
//! the set of guarantees that Meridian documents, which `invariants` checks.

use std::{net::IpAddr, sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::join_all;
use meridian_home::{CallError, Method, cluster::WriteOp};
use meridian_keyspace::LeaseId;
use meridian_link::simulation::is_tcp;
use meridian_runtime::simulation::Process;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Checked,
    clients::{KEYS, key},
    etcd::{Etcd, Interference, is_write},
    invariants::History,
    ms,
    network::{Heal, region_of},
    node::{HUB_PORT, Node},
    world::{ARBITER, Mode, REGIONS, SA, Setup, World},
};
use crate::Stage;

/// A fault of a site. A fault of a hub affects the site's elected hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    CrashHub,
    RestartHub,
    FreezeHub,
    /// The hub freezes while a client's write is in its queues. An operator moves the home to the given site as soon as possible,
    /// and the hub resumes right after that move.
    FreezeWithWrite(usize),
    /// Nothing reaches the port on which the hub accepts nodes.
    BlockPort,
    /// Only TCP passes to and from the region.
    BlockUdp,
    CutHubFromEtcd,
    /// All hubs of the site and its cluster crash.
    CrashSite,
    /// The site is cut off from all other regions and from the arbiter.
    Isolate,
    /// The site is cut off from one region, or from the arbiter.
    Partition(usize),
    /// Only the packets from the site to the given region are lost.
    PartitionOneWay(usize),
    /// Between all regions, this percentage of packets is lost, and the rest is delayed by up to this many milliseconds.
    LoseAndDelay(u8, u64),
    Etcd(EtcdFault),
    Arbiter(EtcdFault),
    /// Every write to the arbiter's bucket conflicts. An arbiter that is no bucket has the given fault.
    LockBucket(EtcdFault),
    RollBackDisk(Rollback),
    SwitchOver(usize),
    FailOver,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdFault {
    Down,
    Stalled,
    /// Each call takes up to this many milliseconds longer.
    Slow(u64),
    /// Some writes time out, and are executed at once, much later or never.
    Unreliable,
}

/// The home's cluster restarts without its last changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rollback {
    pub(super) restarts_hubs: bool,
    /// What creates another revision with the lost revision's number before a hub has reconnected.
    pub(super) reuse: Option<Reuse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    LeaseExpiry,
    Delete,
}

impl Setup {
    pub(super) fn random(random: &mut Rng) -> Self {
        Self {
            sites: random.usize(2..=3),
            hubs: random.u8(1..=3),
            mode: [Mode::Asynchronous, Mode::Wait, Mode::Wait, Mode::Continue][random.usize(..4)],
            has_arbiter: random.u8(..4) > 0,
            has_bucket: false,
            home_lease: ms([2_000, 2_000, 5_000][random.usize(..3)]),
            round_trip: ms([4, 20, 80, 160][random.usize(..4)]),
            pace: Some(ms(400)),
            has_balancers: random.u8(..4) == 0,
        }
    }
}

impl Fault {
    /// Returns a random fault. The caller sets the target of a switchover.
    pub(super) fn random(random: &mut Rng) -> Self {
        let region = random.usize(..=ARBITER);
        let slow = EtcdFault::Slow(random.u64(20..1_500));
        let etcd = [
            EtcdFault::Down,
            EtcdFault::Stalled,
            slow,
            EtcdFault::Unreliable,
        ][random.usize(..4)];
        match random.u8(..26) {
            0 | 1 => Self::CrashHub,
            2 => Self::RestartHub,
            3 | 4 => Self::FreezeHub,
            5 => Self::FreezeWithWrite(0),
            6 => Self::BlockPort,
            7 => Self::CutHubFromEtcd,
            8 => Self::CrashSite,
            9 | 10 => Self::Isolate,
            11 => Self::Partition(region),
            12 => Self::PartitionOneWay(region),
            13 => Self::LoseAndDelay(random.u8(..30), random.u64(..400)),
            14..17 => Self::Etcd(etcd),
            17 => Self::Arbiter(etcd),
            18 => Self::LockBucket(etcd),
            19 => Self::RollBackDisk(Rollback {
                restarts_hubs: random.bool(),
                reuse: [None, Some(Reuse::LeaseExpiry), Some(Reuse::Delete)][random.usize(..3)],
            }),
            20..24 => Self::SwitchOver(0),
            24 => Self::BlockUdp,
            _ => Self::FailOver,
        }
    }

    /// Whether the other regions must recover without an operator while this fault lasts, if there is no other fault.
    fn is_tolerated(self, setup: Setup, is_home: bool) -> bool {
        let tolerates_site =
            (setup.mode != Mode::Wait || setup.sites > 2) && (setup.has_arbiter || !is_home);
        match self {
            Self::CrashHub | Self::RestartHub | Self::FreezeHub | Self::CutHubFromEtcd => {
                setup.hubs > 1 || tolerates_site
            }
            Self::BlockUdp | Self::LockBucket(_) => true,
            Self::BlockPort => setup.hubs > 1 || !is_home,
            Self::CrashSite | Self::Isolate | Self::Etcd(EtcdFault::Down | EtcdFault::Stalled) => {
                tolerates_site
            }
            Self::Arbiter(_) | Self::Partition(ARBITER) | Self::PartitionOneWay(ARBITER) => true,
            // The region reaches the home through a standby. A standby needs a third site for that.
            Self::Partition(other) | Self::PartitionOneWay(other) => other == SA || setup.sites > 2,
            _ => false,
        }
    }

    pub(super) fn hits_one_hub(self) -> bool {
        matches!(
            self,
            Self::CrashHub
                | Self::RestartHub
                | Self::FreezeHub
                | Self::BlockPort
                | Self::CutHubFromEtcd
        )
    }

    /// Injects the fault, and returns once it is in effect. If the fault is an operator's command, that command has then ended.
    pub(super) async fn inject(self, world: &World, site: usize) -> Heal {
        let hub = world.hub(site);
        let etcd = &world.etcd[site];
        let network = &world.network;
        let ip = hub.ip;
        let etcd_address = etcd.address;
        let name = hub.name.name.clone();
        tracing::info!("{self:?} at {name}");
        let log_outcome = |outcome: Checked| {
            tracing::info!("{self:?} at {name}: {outcome:?}");
            Heal::default()
        };
        let heal = match self {
            Self::CrashHub => hub.crash(),
            Self::RestartHub => hub.stop().await,
            Self::FreezeHub => hub.freeze(),
            Self::FreezeWithWrite(to) => {
                return log_outcome(freeze_with_write(world, hub, to).await);
            }
            Self::BlockPort => network.cut(move |_, to| (to.ip(), to.port()) == (ip, HUB_PORT)),
            Self::BlockUdp => network.cut(move |from, to| {
                let crosses = (region_of(from) == site) != (region_of(to) == site);
                crosses && !is_tcp(from, to) && [from.port(), to.port()].contains(&HUB_PORT)
            }),
            Self::CutHubFromEtcd => {
                network.cut(move |from, to| (from.ip(), to) == (ip, etcd_address))
            }
            Self::CrashSite => world
                .hubs_of(site)
                .map(Node::crash)
                .chain([etcd.crash()])
                .collect(),
            Self::Isolate => {
                network.cut(move |from, to| (region_of(from) == site) != (region_of(to) == site))
            }
            Self::Partition(other) | Self::PartitionOneWay(other) => {
                network.cut(move |from, to| {
                    let regions = (region_of(from), region_of(to));
                    other != site
                        && (regions == (site, other)
                            || regions == (other, site) && self == Self::Partition(other))
                })
            }
            Self::LoseAndDelay(percent, delay) => {
                network.add_noise(f64::from(percent) / 100.0, ms(delay))
            }
            Self::Etcd(fault) => fault.inject(etcd),
            Self::Arbiter(fault) => fault.inject(&world.arbiter),
            Self::LockBucket(fault) if !world.setup.has_bucket => fault.inject(&world.arbiter),
            Self::LockBucket(_) => {
                let bucket = world.bucket.clone();
                bucket.lock().is_locked = true;
                Heal::by(move || bucket.lock().is_locked = false)
            }
            Self::RollBackDisk(rollback) => return log_outcome(rollback.inject(world, site).await),
            Self::SwitchOver(to) => return log_outcome(world.switch_over(site, to).await),
            Self::FailOver => return log_outcome(world.fail_over(site).await),
        };
        Heal::from_iter([
            Heal::by(move || tracing::info!("{self:?} at {name} ends")),
            heal,
        ])
    }
}

impl EtcdFault {
    fn inject(self, etcd: &Arc<Etcd>) -> Heal {
        match self {
            Self::Down => etcd.crash(),
            Self::Stalled => etcd.stall(),
            Self::Slow(delay) => etcd.slow_down(ms(delay)),
            Self::Unreliable => etcd.intercept(|call| match fastrand::u8(..8) {
                _ if !is_write(call) => None,
                0 => Some(Interference::Respond(Err(CallError::connection_lost()))),
                1 => Some(Interference::ExecuteLater(Duration::ZERO)),
                2 => Some(Interference::ExecuteLater(ms(fastrand::u64(..7_000)))),
                _ => None,
            }),
        }
    }
}

async fn freeze_with_write(world: &World, hub: &Arc<Node>, to: usize) -> Checked {
    let frozen = Arc::new(Mutex::new(None));
    let slot = frozen.clone();
    let target = hub.clone();
    let trap = world.etcd[hub.region]
        .before_sending
        .add(Arc::new(move |call| {
            if call.method == Method::KvPut && Process::current()?.ip == target.ip {
                slot.lock().get_or_insert_with(|| target.freeze());
            }
            None
        }));
    let is_frozen = timeout(ms(2_000), world.until("", || frozen.lock().is_some()))
        .await
        .is_ok();
    drop(trap);
    let _frozen = frozen.lock().take();
    let end = Instant::now() + ms(6_000);
    while is_frozen && Instant::now() < end {
        let handed_over = || {
            History::of(world, hub.region)
                .records()
                .next_back()
                .is_some_and(|record| record.next_home() != hub.name.region)
        };
        tokio::select! {
            _ = world.switch_over(hub.region, to) => sleep(ms(20)).await,
            _ = world.until("", handed_over) => return Ok(()),
        }
    }
    Err("the home has not moved".to_owned())
}

impl Rollback {
    async fn inject(self, world: &World, site: usize) -> Checked {
        let etcd = &world.etcd[site];
        let client = world.client(world.gateway(SA));
        // The contract assumes that only one copy is lost.
        if std::mem::replace(&mut world.excuses.lock().disk_rolled_back, true) {
            return Err("a disk has been rolled back before".to_owned());
        }
        // Grant the lease directly at etcd, because etcd expires only the leases that did not pass through the hub.
        if let (Some(Reuse::LeaseExpiry), Some(direct)) = (self.reuse, etcd.direct()) {
            let lease = LeaseId::new(1 << 41);
            let _ = timeout(ms(100), direct.lease_grant(lease, 2)).await;
            let _ = timeout(ms(1_000), client.attach("expiring", lease)).await;
        }
        let kept = History::of(world, site).last();
        let disk = etcd.disk.lock().clone();
        let index = disk.index();
        let _ = timeout(ms(1_000), client.put(&key(0))).await;
        if world.home() != Some(site) {
            return Err("the site is not the home".to_owned());
        }
        let hubs: Heal = if self.restarts_hubs {
            world.hubs_of(site).map(Node::crash).collect()
        } else {
            Heal::default()
        };
        let down = etcd.crash();
        let lost = History::of(world, site).last().get() - kept.get();
        disk.roll_back(index);
        if world.setup.mode != Mode::Wait {
            world.excuses.lock().lost_by_disk = Some(kept.next());
        }
        tracing::info!(
            "the disk of {} has lost {lost} revisions after {kept}",
            REGIONS[site]
        );
        sleep(ms(600)).await;
        let address = etcd.address;
        let unreachable = world.network.cut(move |_, to| to == address);
        drop(down);
        match (self.reuse, etcd.direct()) {
            (Some(Reuse::LeaseExpiry), _) => sleep(ms(2_010)).await,
            (Some(Reuse::Delete), Some(direct)) => {
                world.excuses.lock().wrote_directly = true;
                // Use the lost revision numbers again. Deleting each key and then putting it again gives up to two revisions per
                // key.
                for number in (0..KEYS * 2).take(lost as usize) {
                    let key = key(number % KEYS).into();
                    let value = "direct".into();
                    let lease = LeaseId::NONE;
                    let op = if number < KEYS {
                        WriteOp::Delete { key }
                    } else {
                        WriteOp::Put { key, value, lease }
                    };
                    let _ = timeout(ms(10), direct.transact(&[], &[op])).await;
                }
            }
            _ => {}
        }
        drop((unreachable, hubs));
        Ok(())
    }
}

/// Injects one fault into a healthy installation, and checks that the others recover while it lasts.
pub(super) async fn tolerate(world: &World, fault: Fault, site: usize) -> Checked {
    let hub = world.hub(site).ip;
    let started = Instant::now();
    let _heal = fault.inject(world, site).await;
    let is_site_lost = matches!(fault, Fault::Isolate);
    // Long enough for a lease to run out.
    sleep(world.setup.home_lease.saturating_sub(started.elapsed())).await;
    let unaffected = |node: &Node| {
        if node.region == site {
            !is_site_lost && !node.is_hub && node.ip != hub
        } else {
            true
        }
    };
    world
        .resumes(unaffected)
        .await
        .map_err(|error| format!("during {fault:?} at {}, {error}", REGIONS[site]))
}

/// Waits for the installation to recover. If the contract does not promise that, an operator helps.
pub(super) async fn recover(world: &World) -> Checked {
    let needs_operator = || {
        let has_lost_data = |site| {
            world.hub(site).driver().is_some_and(|driver| {
                let problems = meridian_problems::Problem::join(&driver.status().problems);
                problems.contains("so it does not serve")
                    || problems.contains("older than its last move")
            })
        };
        (0..world.setup.sites).any(has_lost_data)
    };
    let has_successor = || {
        let mut statuses = (0..world.setup.sites).filter_map(|site| world.status(site));
        statuses.any(|status| status.failover.in_sync.is_some() || status.stage == Stage::Promoting)
    };
    let help = async {
        // Until then, the sites may not have read the arbiter's record.
        sleep(world.setup.home_lease * 2).await;
        while !world.excuses.lock().disk_rolled_back || has_successor() || !needs_operator() {
            sleep(ms(1_000)).await;
        }
        // The operator picks the most advanced standby, so nothing may be lost.
        let excuses = world.excuses.lock().clone();
        let standbys = (0..world.setup.sites).filter(|site| Some(*site) != world.home());
        let best = standbys.max_by_key(|site| {
            let history = History::of(world, *site);
            (
                history.records().next_back().map(|record| record.epoch),
                history.last(),
            )
        });
        let _ = Fault::FailOver.inject(world, best.unwrap()).await;
        *world.excuses.lock() = excuses;
    };
    tokio::select! {
        result = world.settle() => result,
        () = help => world.settle().await,
    }
}

/// Chooses the site for a fault. `None` stands for the home, which gets most faults.
fn choose_site(setup: Setup, random: &mut Rng) -> Option<usize> {
    if random.u8(..3) == 0 {
        Some(random.usize(..setup.sites))
    } else {
        None
    }
}

/// Injects one fault that must be tolerated, and then several faults that overlap.
pub(super) async fn run(world: &World, random: &mut Rng) -> Checked {
    let setup = world.setup;
    world.settle().await?;
    let site = choose_site(setup, random).unwrap_or(0);
    let mut faults = std::iter::repeat_with(|| Fault::random(random));
    let fault = faults
        .find(|fault| fault.is_tolerated(setup, site == 0))
        .unwrap();
    tolerate(world, fault, site).await?;
    recover(world).await?;

    drop(storm(world, random, Fault::random, 0.0).await);
    recover(world).await
}

/// A fault that has not ended.
pub(super) struct Lasting {
    pub(super) fault: Fault,
    pub(super) site: usize,
    /// The site's elected hub when the fault began.
    pub(super) hub: IpAddr,
    _heal: Heal,
}

/// Injects several faults that overlap. About the fraction `lasting` of them does not end, and those faults are returned.
pub(super) async fn storm(
    world: &World,
    random: &mut Rng,
    choose_fault: impl Fn(&mut Rng) -> Fault,
    lasting: f64,
) -> Vec<Lasting> {
    let setup = world.setup;
    let mut storm = Vec::new();
    let mut start = 0;
    for _ in 0..random.usize(3..10) {
        // Some faults start together, or in the middle of a move.
        start += [random.u64(..50), random.u64(..500), random.u64(..6_000)][random.usize(..3)];
        let fault = choose_fault(random);
        let length = [random.u64(..2_000), random.u64(..10_000)][random.usize(..2)];
        let lasts = random.f64() < lasting;
        let site = match fault {
            Fault::RollBackDisk(_) => None,
            _ => choose_site(setup, random),
        };
        let distance = random.usize(1..setup.sites);
        storm.push(async move {
            sleep(ms(start)).await;
            let home = world.home().unwrap_or(0);
            let standby = (home + distance) % setup.sites;
            let (fault, site) = match fault {
                Fault::SwitchOver(_) => (Fault::SwitchOver(standby), home),
                Fault::FreezeWithWrite(_) => (Fault::FreezeWithWrite(standby), home),
                Fault::FailOver => (fault, standby),
                _ => (fault, site.unwrap_or(home)),
            };
            let hub = world.hub(site).ip;
            // A command can take a minute to give up, and continues without its caller.
            let heal = timeout(ms(12_000), fault.inject(world, site)).await;
            sleep(ms(length)).await;
            let _heal = heal.ok()?;
            if !lasts {
                return None;
            }
            Some(Lasting {
                fault,
                site,
                hub,
                _heal,
            })
        });
    }
    join_all(storm).await.into_iter().flatten().collect()
}
