//! `cargo xtask faults|mirror-faults|moves`: one world of a seeded test after another, for a time.
//!
//! Invariant: it stops at the first world that goes wrong and prints the seed and the command that runs just
//! that again. What a fault is, and what must hold after it, is known to the test.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use crate::{
    process::{self, OnTimeout},
    test,
    workspace::Workspace,
};

/// A world's longest life: some 250 faults, and few enough events for a comparison of all.
const WORLD_MINUTES: u64 = 10;

/// Beyond its life a world is started, mended and judged; ten times what that takes on a busy machine.
const HANGS_AFTER: Duration = Duration::from_secs((WORLD_MINUTES + 20) * 60);

/// How long, and from where.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Options {
    /// How long; the world under way is finished.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) minutes: u64,
    /// The first seed; each world adds one.
    #[arg(long)]
    pub(crate) seed: u64,
}

/// A seeded test that goes on for a time.
#[derive(Debug)]
pub(crate) struct Campaign {
    /// The subcommand.
    name: &'static str,
    /// The test, which is told by its environment.
    test: &'static str,
    /// Which of that file, if others of it do not go on for a time.
    only: Option<&'static str>,
    /// What worlds are like in turn: more of the environment.
    turns: &'static [&'static [(&'static str, &'static str)]],
}

/// Regions, hubs and delegates; the ways over the WAN by round trip in ms and packets lost in per cent.
pub(crate) const FAULTS: Campaign = Campaign {
    name: "faults",
    test: "faults",
    only: None,
    turns: &[
        &[("MERIDIAN_RTT_MS", "80"), ("MERIDIAN_LOSS", "0")],
        &[("MERIDIAN_RTT_MS", "220"), ("MERIDIAN_LOSS", "0")],
        &[("MERIDIAN_RTT_MS", "80"), ("MERIDIAN_LOSS", "1")],
        &[("MERIDIAN_RTT_MS", "20"), ("MERIDIAN_LOSS", "0")],
    ],
};

/// A mirror, its home and its standby; releases by how their versions begin: the newest, and the oldest.
pub(crate) const MIRROR_FAULTS: Campaign = Campaign {
    name: "mirror-faults",
    test: "mirror",
    only: Some("the_standby_is_the_home_through_all_faults"),
    turns: &[&[("MERIDIAN_ETCD", "3.")], &[("MERIDIAN_ETCD", "3.4.")]],
};

/// Moves of the home, with a participant killed in each; every third world has users.
pub(crate) const MOVES: Campaign = Campaign {
    name: "moves",
    test: "moves",
    only: Some("whoever_is_killed_a_move_is_made_or_undone_and_no_write_is_lost"),
    turns: &[
        &[("MERIDIAN_RTT_MS", "0"), ("MERIDIAN_MEMBERS", "1")],
        &[("MERIDIAN_RTT_MS", "40"), ("MERIDIAN_MEMBERS", "3")],
        &[
            ("MERIDIAN_RTT_MS", "0"),
            ("MERIDIAN_MEMBERS", "1"),
            ("MERIDIAN_USERS", "1"),
        ],
    ],
};

/// One world after another until the time is over.
pub(crate) fn run(workspace: &Workspace, campaign: &Campaign, options: &Options) -> Result<()> {
    test::build(workspace)?;
    let (name, started) = (campaign.name, Instant::now());
    let length = Duration::from_secs(options.minutes * 60);
    let mut seed = options.seed;
    for turn in campaign.turns.iter().cycle() {
        let gone = started.elapsed();
        if gone >= length {
            break;
        }
        let minutes = (length - gone).as_secs().div_ceil(60).min(WORLD_MINUTES);
        println!(
            "{name}: seed {seed}, {turn:?}, {} s of {}",
            gone.as_secs(),
            length.as_secs()
        );
        let mut command = command(workspace, campaign, seed, minutes);
        command.envs(turn.iter().copied());
        world(&mut command, seed)?;
        seed = seed.wrapping_add(1);
    }
    println!(
        "{name}: seeds {} to {} passed in {} s",
        options.seed,
        seed.wrapping_sub(1),
        started.elapsed().as_secs()
    );
    Ok(())
}

/// Runs one world; its failure tells the seed and what runs it again.
fn world(command: &mut Command, seed: u64) -> Result<()> {
    let again = process::command_line(command);
    process::run_within(command, HANGS_AFTER, OnTimeout::LeaveRunning)
        .with_context(|| format!("seed {seed} failed; this runs it again:\n  {again}\n"))
}

fn command(workspace: &Workspace, campaign: &Campaign, seed: u64, minutes: u64) -> Command {
    // The whole workspace, so that the features and with them the build stay the same.
    let words = [
        "test",
        "--workspace",
        "--locked",
        "--test",
        campaign.test,
        "--",
        "--nocapture",
    ];
    let mut command = workspace.cargo(words.into_iter().chain(campaign.only));
    command
        .env("MERIDIAN_SEED", seed.to_string())
        .env("MERIDIAN_MINUTES", minutes.to_string())
        .env(test::BINARY_VARIABLE, workspace.binary("debug", "meridian"));
    command
}

#[cfg(test)]
mod tests;
