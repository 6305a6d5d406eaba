//! Injects random faults into the simulated installation. The installation must work again afterwards, even if some faults
//! last for ever.

use std::time::Duration;

use anyhow::{Context, Result};
use fastrand::Rng;
use meridian_runtime::simulation::{assert_repeats, setting};
use tokio::time::sleep;

use super::{
    SHAPES, check_all,
    losses::{check_promise, predict},
    secs, simulate, simulate_with_log,
    world::World,
};

fn run_seeds(script: impl AsyncFn(&World, &mut Rng) -> Result<()>) {
    let first = setting("SEED").unwrap_or(1);
    check_all(
        (first..first + setting("SEEDS").unwrap_or(5)).map(|seed: u64| {
            let shape = SHAPES[1 + seed as usize % (SHAPES.len() - 1)];
            let result = simulate(shape, seed, async |world| {
                script(world, &mut Rng::with_seed(seed)).await
            });
            result.with_context(|| format!("seed {seed}"))
        }),
    );
}

/// Injects overlapping faults. Only with `is_severe` do they destroy data or need an operator.
async fn storm(world: &World, random: &mut Rng, is_severe: bool) {
    let count = world.lock().hosts.len();
    for _ in 0..random.usize(4..16) {
        let host = random.usize(..count);
        let region = world.lock().hosts[host].region;
        let is_regional = random.bool();
        let hit = (0..count).filter(|candidate| {
            *candidate == host || is_regional && world.lock().hosts[*candidate].region == region
        });
        let length = Some(secs(random.u64(1..40)));
        let fault = random.u8(..if is_severe { 9 } else { 7 });
        tracing::info!(fault, host, is_regional, "next fault");
        match fault {
            0 | 1 => hit.for_each(|victim| world.lock().kill(victim, length)),
            2 => hit.for_each(|victim| world.lock().hosts[victim].side = 1 + host),
            3 => heal(world),
            4 => world.lock().hosts[host].clock_error_ms = random.i64(-200..200) * 86_400_000,
            5 => world.lock().slowness = secs(5),
            6 => _ = world.lock().switch_over(host, region),
            7 => world.destroy_data(host, random.bool()),
            _ => _ = tokio::time::timeout(secs(random.u64(1..40)), world.recover(host)).await,
        }
        sleep(Duration::from_millis(random.u64(..20_000))).await;
    }
}

fn heal(world: &World) {
    let mut state = world.lock();
    state.slowness = Duration::ZERO;
    for host in &mut state.hosts {
        host.side = 0;
        host.clock_error_ms = 0;
    }
}

/// Kills or isolates the machines for ever.
fn remove_for_ever(world: &World, hosts: &[usize], random: &mut Rng) {
    for host in hosts {
        if random.bool() {
            world.lose(&[*host])
        } else {
            world.lock().hosts[*host].side = 1 + host;
        }
    }
}

fn some_hosts(world: &World, random: &mut Rng) -> Vec<usize> {
    let count = world.lock().hosts.len();
    let mut hosts = Vec::new();
    for host in 0..count {
        if random.u8(..3) == 0 {
            hosts.push(host);
        }
    }
    hosts
}

#[test]
fn seeded_faults_and_slowness_leave_no_trace() {
    run_seeds(async |world, random| {
        storm(world, random, false).await;
        heal(world);
        world.settle().await?;
        let lost = some_hosts(world, random);
        let prediction = predict(&world.lock(), &lost)?;
        remove_for_ever(world, &lost, random);
        check_promise(world, prediction)
            .await
            .with_context(|| format!("{prediction:?} without {lost:?}"))
    });
}

#[test]
fn seeded_lasting_faults_leave_a_way_out_while_any_copy_exists() {
    run_seeds(async |world, random| {
        storm(world, random, true).await;
        heal(world);
        remove_for_ever(world, &some_hosts(world, random), random);
        let has_copy = world.lock().has_copy();
        if has_copy {
            world.settle_with_operator().await?;
        }
        Ok(())
    });
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let first: u64 = setting("SEED").unwrap_or(1);
    for seed in first..first + setting("SEEDS").unwrap_or(3) {
        let shape = SHAPES[seed as usize % SHAPES.len()];
        let script = async |world: &World| {
            storm(world, &mut Rng::with_seed(seed), true).await;
            Ok(())
        };
        assert_repeats(|| simulate_with_log(shape, seed, script).1);
    }
}
