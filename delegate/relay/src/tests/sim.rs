//! Simulates the distribution of the log: runs the real state machines, windows and codecs in a network with seeded faults.
//!
//! Every node must receive the log without gaps or duplicates, and must recover from any single fault within 2 s. Each
//! region must settle on one copy of the log over the WAN, and subscriptions must never form a cycle.

#![allow(clippy::print_stdout, reason = "prints the steps of a failing seed")]

mod hub;
mod net;
mod node;
mod relay;
mod scenario;
mod simulator;

use self::simulator::Bug;

/// The default number of seeds. Set `MERIDIAN_SEEDS` for a longer run.
const SEEDS: u64 = 60;

fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().expect("a number"),
        Err(_) => default,
    }
}

/// Describes a failed seed. `traced` repeats its run with a trace.
fn explain(
    seed: u64,
    outcome: &scenario::Outcome,
    traced: impl FnOnce() -> scenario::Outcome,
) -> String {
    if std::env::var_os("MERIDIAN_TRACE").is_some() {
        for line in &traced().trace {
            println!("{line}");
        }
    }
    format!(
        "seed {seed}: {}\n  {}\nrun it again: MERIDIAN_SEED={seed} MERIDIAN_SEEDS=1 MERIDIAN_TRACE=1 \
         cargo test --workspace --lib every_seed -- --nocapture",
        outcome.violations.join("; "),
        outcome.steps.join("\n  "),
    )
}

#[test]
fn every_seed_recovers_without_a_gap() {
    let first = number("MERIDIAN_SEED", 1);
    let count = number("MERIDIAN_SEEDS", SEEDS);
    let mut failed = Vec::new();
    let mut slowest = (std::time::Duration::ZERO, 0);
    for seed in first..first.saturating_add(count) {
        let outcome = scenario::run_faults(seed, |_| {});
        slowest = slowest.max((outcome.slowest, seed));
        if !outcome.violations.is_empty() {
            let traced = || scenario::run_faults(seed, |layout| layout.is_traced = true);
            println!("{}", explain(seed, &outcome, traced));
            failed.push(seed);
            if failed.len() >= 10 {
                break;
            }
        }
    }
    println!(
        "{count} seeds from {first}; the slowest recovery took {:?} (seed {})",
        slowest.0, slowest.1
    );
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn every_seed_follows_moves() {
    let first = number("MERIDIAN_SEED", 1);
    let count = number("MERIDIAN_SEEDS", SEEDS);
    let mut failed = Vec::new();
    for seed in first..first.saturating_add(count) {
        let outcome = scenario::run_moves(seed, |_| {});
        if !outcome.violations.is_empty() {
            let traced = || scenario::run_moves(seed, |layout| layout.is_traced = true);
            println!("{}", explain(seed, &outcome, traced));
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 1..5 {
        let run = || scenario::run_faults(seed, |layout| layout.is_traced = true);
        let first = run();
        let second = run();
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(first.hash, second.hash, "seed {seed}");
    }
    let hash = |seed| scenario::run_faults(seed, |layout| layout.is_traced = true).hash;
    assert_ne!(hash(1), hash(2));
}

#[test]
fn simulation_detects_a_dropped_batch() {
    for seed in 1..8 {
        let outcome = scenario::run_faults(seed, |layout| layout.bug = Bug::DropBatch(40));
        let is_found = outcome
            .violations
            .iter()
            .any(|violation| violation.contains(node::INVALID_BATCH));
        assert!(is_found, "seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn simulation_detects_an_older_epoch() {
    for seed in 1..8 {
        let outcome = scenario::run_faults(seed, |layout| {
            layout.bug = Bug::OlderEpoch;
            layout.hubs = 1;
        });
        let is_found = outcome
            .violations
            .iter()
            .any(|violation| violation.contains("older epoch"));
        assert!(is_found, "seed {seed}: {:?}", outcome.violations);
    }
}
