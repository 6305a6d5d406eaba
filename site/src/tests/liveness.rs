//! Simulated runs that require writes to succeed while faults last, without an operator (decision 0034).
//!
//! The other runs check only that nothing is lost, and that the installation recovers after its faults end. Here the faults stay.
//! Each run keeps one of the sets of machines that must be enough ([`Survivors`]), and takes everything else away.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::join_all;
use meridian_home::cluster::RangeRead;
use meridian_keyspace::KeyRange;
use meridian_problems::Problem;
use meridian_revlog::Epoch;
use tokio::time::{sleep, timeout};

use super::{
    BUCKET, CLUSTER, Checked, SMALL, Store,
    etcd::Etcd,
    faults::{self, Fault, Lasting},
    invariants::History,
    ms,
    network::Heal,
    node::Node,
    run_seeds, scenario, simulate,
    world::{ARBITER, EU, Mode, REGIONS, Setup, US, World},
};
use crate::{SiteStatus, config::ARBITER_PREFIX};

/// The recommended installation.
pub(super) const THREE_MACHINES: Setup = Setup {
    hubs: 3,
    mode: Mode::Continue,
    has_arbiter: true,
    ..SMALL
};

/// Three rounds of a leader election in etcd.
pub(super) const ELECTION_MAX: Duration = Duration::from_secs(6);

/// A set of machines with which an installation must keep accepting writes. If writes wait for a standby, the set also includes a
/// standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survivors {
    /// A majority of the home's machines, and the arbiter.
    HomeAndArbiter,
    /// A majority of every site's machines.
    AllSites,
    /// A majority of the machines of the standby in sync, and the arbiter.
    StandbyAndArbiter,
}

impl Survivors {
    /// The regions that must work and reach each other, if the writes go to `home`. The site `lost` is not among them.
    fn regions(self, setup: Setup, home: usize, lost: Option<usize>) -> Vec<usize> {
        let standby = (0..setup.sites)
            .find(|site| setup.mode == Mode::Wait && *site != home && Some(*site) != lost);
        match self {
            Self::AllSites => (0..setup.sites).collect(),
            Self::HomeAndArbiter | Self::StandbyAndArbiter => {
                [home, ARBITER].into_iter().chain(standby).collect()
            }
        }
    }
}

#[test]
fn seeded_losses_have_the_promised_result() {
    check_losses(CLUSTER);
}

#[test]
fn seeded_losses_have_the_promised_result_with_a_bucket() {
    check_losses(BUCKET);
}

fn check_losses(store: Store) {
    let all = [
        Survivors::HomeAndArbiter,
        Survivors::AllSites,
        Survivors::StandbyAndArbiter,
    ];
    run_seeds(3, |seed| {
        let mut random = Rng::with_seed(seed);
        let survivors = all[seed as usize % all.len()];
        let mut setup = store(random_setup(&mut random));
        if survivors == Survivors::StandbyAndArbiter && setup.mode == Mode::Wait {
            setup.sites = 3;
        }
        simulate(setup, seed, async |world| {
            world.settle().await?;
            let result = lose_all_but(survivors, world, &mut random).await;
            result.map_err(|error| format!("with {survivors:?}, {error}"))
        })
    });
}

#[test]
fn seeded_lasting_faults_do_not_stop_the_survivors() {
    check_lasting_faults(CLUSTER);
}

#[test]
fn seeded_lasting_faults_do_not_stop_the_survivors_with_a_bucket() {
    check_lasting_faults(BUCKET);
}

fn check_lasting_faults(store: Store) {
    let all = [Survivors::HomeAndArbiter, Survivors::AllSites];
    run_seeds(2, |seed| {
        let mut random = Rng::with_seed(seed);
        let survivors = all[seed as usize % all.len()];
        simulate(store(random_setup(&mut random)), seed, async |world| {
            world.settle().await?;
            let arbiter_lives = ms(random.u64(..8_000));
            let lose_arbiter = async {
                sleep(arbiter_lives).await;
                if survivors == Survivors::AllSites {
                    Some(world.arbiter.crash())
                } else {
                    None
                }
            };
            let storm = faults::storm(world, &mut random, fault_without_data_loss, 0.7);
            let (lasting, _no_arbiter) = tokio::join!(storm, lose_arbiter);
            let result = heal_only(survivors, world, lasting).await;
            result.map_err(|error| format!("with {survivors:?}, {error}"))
        })
    });
}

#[test]
fn seeded_slowness_of_etcd_leaves_no_trace() {
    check_slowness(CLUSTER);
}

#[test]
fn seeded_slowness_of_etcd_leaves_no_trace_with_a_bucket() {
    check_slowness(BUCKET);
}

fn check_slowness(store: Store) {
    run_seeds(1, |seed| {
        let mut random = Rng::with_seed(seed);
        simulate(store(Setup::random(&mut random)), seed, async |world| {
            world.settle().await?;
            let longest = ms([1_000, 5_000, 5_000][random.usize(..3)]);
            let clusters = world.etcd.iter().chain([&world.arbiter]);
            let phases = clusters.map(|etcd| {
                let length = ms(random.u64(5_000..40_000));
                async move {
                    let _slow = etcd.slow_down(longest);
                    sleep(length).await;
                }
            });
            join_all(phases).await;
            Ok(())
        })
    });
}

#[test]
fn last_site_serves_without_the_arbiter_once_the_others_have_left() {
    let setup = Setup {
        has_arbiter: true,
        ..SMALL
    };
    scenario(setup, async |world| {
        let _down = Fault::CrashSite.inject(world, EU).await;
        let _removed = remove_site(world, EU);
        let has_left = || {
            let record = History::of(world, US).records().next_back();
            record.is_some_and(|record| record.possible_homes().count() == 1)
        };
        world.until("eu has left", has_left).await?;
        let _no_arbiter = world.arbiter.crash();
        drop(world.hub(US).crash());
        stays_home(world, US).await
    });
}

fn random_setup(random: &mut Rng) -> Setup {
    Setup {
        hubs: [1, 3, 3][random.usize(..3)],
        has_arbiter: true,
        pace: Some(ms(1_000)),
        ..Setup::random(random)
    }
}

/// Returns a random fault that loses no data. A site that has lost data counts as a lost site, and may need an operator.
fn fault_without_data_loss(random: &mut Rng) -> Fault {
    loop {
        match Fault::random(random) {
            Fault::RollBackDisk(_) => {}
            fault => return fault,
        }
    }
}

/// Takes everything but the `survivors` from a healthy installation, within a few seconds.
async fn lose_all_but(survivors: Survivors, world: &World, random: &mut Rng) -> Checked {
    let setup = world.setup;
    let in_sync = world.status(US).and_then(|status| status.failover.in_sync);
    let in_sync = site_named(&in_sync.ok_or("no standby is in sync")?);
    let (home, lost) = match survivors {
        Survivors::HomeAndArbiter | Survivors::AllSites => (US, None),
        Survivors::StandbyAndArbiter => (in_sync, Some(US)),
    };
    let needed = survivors.regions(setup, home, lost);
    let losses = (0..setup.sites).chain([ARBITER]).map(|region| {
        // A home that outlives its standby's machine could record that no standby is in sync.
        let start = if Some(region) == lost {
            0
        } else {
            [0, random.u64(..3_000)][random.usize(..2)]
        };
        let mut random = random.fork();
        let is_needed = needed.contains(&region);
        async move {
            sleep(ms(start)).await;
            if is_needed {
                lose_minority(world, region, &mut random).await
            } else {
                lose_majority(world, region, &mut random).await
            }
        }
    });
    let _lost = join_all(losses).await;
    if lost.is_some() {
        let has_moved = || world.home() == Some(home);
        world.until("the standby takes over", has_moved).await?;
    }
    let result = stays_home(world, home).await;
    // A site that is not needed may have become the standby in sync just before its loss.
    if result.is_err() && waits_for_lost_standby(world, home, |site| !needed.contains(&site)) {
        return names_the_way_out(world, home).await;
    }
    result
}

/// Whether writes wait for a standby, and the standby in sync is lost. A new hub at `home` then cannot use another standby.
fn waits_for_lost_standby(world: &World, home: usize, is_lost: impl Fn(usize) -> bool) -> bool {
    let in_sync = world
        .status(home)
        .and_then(|status| status.failover.in_sync);
    world.setup.mode == Mode::Wait && in_sync.is_some_and(|site| is_lost(site_named(&site)))
}

/// Checks the status of a home whose new hub must wait for a lost standby (decision 0018).
async fn names_the_way_out(world: &World, home: usize) -> Checked {
    let advises = |problem: &Problem| problem.to_string().contains("on_standby_loss=continue");
    let has_advice = |status: SiteStatus| status.problems.iter().any(advises);
    world
        .until_site(home, "names the way out", has_advice)
        .await
}

#[test]
fn new_hub_that_waits_for_the_lost_standby_in_sync_names_the_way_out() {
    let setup = Setup {
        sites: 3,
        mode: Mode::Wait,
        has_arbiter: true,
        ..SMALL
    };
    scenario(setup, async |world| {
        let in_sync = world.status(US).and_then(|status| status.failover.in_sync);
        let lost = site_named(&in_sync.ok_or("no standby is in sync")?);
        let _down = Fault::CrashSite.inject(world, lost).await;
        drop(world.hub(US).crash());
        names_the_way_out(world, US).await
    });
}

async fn lose_minority(world: &World, region: usize, random: &mut Rng) -> Heal {
    let election = ELECTION_MAX.mul_f64([0.0, random.f64(), random.f64()][random.usize(..3)]);
    if region == ARBITER {
        elect_leader(&world.arbiter, election).await;
    } else if world.setup.hubs >= 3 {
        return lose_machine(world, region, election).await;
    }
    Heal::default()
}

async fn lose_majority(world: &World, region: usize, random: &mut Rng) -> Heal {
    if region == ARBITER {
        return world.arbiter.crash();
    }
    match random.u8(..3) {
        0 => Fault::CrashSite.inject(world, region).await,
        1 => Fault::Isolate.inject(world, region).await,
        _ => {
            let remaining = usize::from(world.setup.hubs / 2);
            let hubs = world.hubs_of(region).skip(remaining).map(Node::crash);
            hubs.chain([world.etcd[region].crash()]).collect()
        }
    }
}

/// Ends the faults that affect the `survivors`, and requires writes while the others last.
async fn heal_only(survivors: Survivors, world: &World, mut lasting: Vec<Lasting>) -> Checked {
    loop {
        let home = newest_home(world).await;
        let needed = survivors.regions(world.setup, home, None);
        let mut weakened = Vec::new();
        lasting.retain(|fault| spares(fault, world.setup, &needed, &mut weakened));
        let kept: Vec<_> = lasting
            .iter()
            .map(|kept| (kept.fault, REGIONS[kept.site]))
            .collect();
        tracing::info!(
            "the home is {}, and these faults last: {kept:?}",
            REGIONS[home]
        );
        // A move may have been in progress. What the new home needs then decides which faults must end.
        let moves = async {
            while newest_home(world).await == home {
                sleep(ms(500)).await;
            }
        };
        let writes = async {
            // Wait for a lease period, because an earlier lease could hide that the home no longer renews it.
            sleep(world.setup.home_lease).await;
            let serves = || world.hub(home).site().is_some_and(|site| site.is_home());
            world.until("the home serves", serves).await?;
            let result = world
                .resumes(|node| is_unharmed_hub(node, home, &lasting))
                .await;
            let is_lost =
                |site| !needed.contains(&site) && lasting.iter().any(|kept| affects(kept, site));
            if result.is_err() && waits_for_lost_standby(world, home, is_lost) {
                return names_the_way_out(world, home).await;
            }
            result
        };
        tokio::select! {
            result = writes => return result.map_err(|error| format!("during {kept:?}, {error}")),
            () = moves => {}
        }
    }
}

/// Whether `lasting` leaves the `needed` regions a majority, and their connections. `weakened` collects the sites that
/// have lost a machine.
fn spares(lasting: &Lasting, setup: Setup, needed: &[usize], weakened: &mut Vec<usize>) -> bool {
    let is_needed = needed.contains(&lasting.site);
    match lasting.fault {
        fault if fault.hits_one_hub() => {
            let is_first = !weakened.contains(&lasting.site);
            weakened.push(lasting.site);
            !is_needed || setup.hubs >= 3 && is_first
        }
        Fault::CrashSite | Fault::Isolate | Fault::Etcd(_) => !is_needed,
        Fault::Partition(other) | Fault::PartitionOneWay(other) => {
            !is_needed || !needed.contains(&other)
        }
        Fault::Arbiter(_) | Fault::LockBucket(_) => !needed.contains(&ARBITER),
        _ => false,
    }
}

fn affects(lasting: &Lasting, site: usize) -> bool {
    match lasting.fault {
        Fault::Partition(other) | Fault::PartitionOneWay(other) => {
            [lasting.site, other].contains(&site)
        }
        Fault::Arbiter(_) | Fault::LockBucket(_) => false,
        _ => lasting.site == site,
    }
}

fn is_unharmed_hub(node: &Node, site: usize, lasting: &[Lasting]) -> bool {
    let is_harmed = |kept: &Lasting| kept.fault.hits_one_hub() && kept.hub == node.ip;
    node.is_hub && node.region == site && !lasting.iter().any(is_harmed)
}

/// Returns the home of the highest epoch that a site has stored, or that a working arbiter has recorded.
async fn newest_home(world: &World) -> usize {
    let records = (0..world.setup.sites)
        .filter_map(|site| History::of(world, site).records().next_back())
        .max_by_key(|record| record.order());
    let record = records.expect("the installation has started");
    match arbiter_home(world).await {
        Some((epoch, home)) if epoch > record.epoch => home,
        _ => site_named(record.next_home()),
    }
}

async fn arbiter_home(world: &World) -> Option<(Epoch, usize)> {
    let arbiter = world.arbiter.direct()?;
    let read = RangeRead::of(KeyRange::prefix(ARBITER_PREFIX.as_bytes()));
    let page = timeout(ms(10), arbiter.range(read)).await.ok()?.ok()?;
    let stored: serde_json::Value =
        serde_json::from_slice(page.records.first()?.fields().value).ok()?;
    let record = if world.setup.has_bucket {
        &stored["value"]
    } else {
        &stored
    };
    let epoch = Epoch::new(record["epoch"].as_u64()?);
    Some((epoch, site_named(record["home"].as_str()?)))
}

fn site_named(name: &str) -> usize {
    let site = REGIONS.iter().position(|region| *region == name);
    site.expect("the name is that of a region")
}

/// Leaves a cluster without a leader for `length`. The new leader restarts all TTLs, as a restarted cluster does.
pub(super) async fn elect_leader(etcd: &Arc<Etcd>, length: Duration) {
    if !length.is_zero() {
        let _down = etcd.crash();
        sleep(length).await;
    }
}

/// Stops the machine with the elected hub of `site`. Returns when the site's etcd has a leader again.
pub(super) async fn lose_machine(world: &World, site: usize, election: Duration) -> Heal {
    let lost = Fault::CrashHub.inject(world, site).await;
    elect_leader(&world.etcd[site], election).await;
    lost
}

/// Checks that every running hub of `home` serves its clients, and that the home is not about to move.
pub(super) async fn stays_home(world: &World, home: usize) -> Checked {
    let is_running = |node: &Node| node.is_hub && node.region == home && node.site().is_some();
    // Long enough for a lease to run out, and for a restarted hub to appear.
    sleep(world.setup.home_lease).await;
    let result = world.resumes(is_running).await;
    if newest_home(world).await == home {
        result
    } else {
        Err("the home has moved".to_owned())
    }
}

/// Restarts the hub of `US` with a configuration that lacks `site`.
pub(super) fn remove_site(world: &Arc<World>, site: usize) -> Heal {
    *world.configure.lock() = Some(Box::new(move |config| {
        config.sites.remove(REGIONS[site]);
    }));
    drop(world.hub(US).crash());
    let world = world.clone();
    Heal::by(move || {
        *world.configure.lock() = None;
        drop(world.hub(US).crash());
    })
}
