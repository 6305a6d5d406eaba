//! Goal: a failure can be run again from what is printed.

use std::process::Command;

use super::{FAULTS, MIRROR_FAULTS, MOVES, command, world};
use crate::{process, workspace::Workspace};

#[test]
fn a_failure_prints_the_seed_and_the_command() {
    let mut failing = Command::new("false");
    failing.env("MERIDIAN_SEED", "7");
    let text = format!("{:#}", world(&mut failing, 7).unwrap_err());
    assert!(
        text.contains("seed 7 failed") && text.contains("  MERIDIAN_SEED=7 false\n"),
        "{text}"
    );
}

#[test]
fn seed_and_time_reach_the_test_of_each_campaign() {
    let workspace = Workspace::open().unwrap();
    for campaign in [&FAULTS, &MIRROR_FAULTS, &MOVES] {
        let mut command = command(&workspace, campaign, 12, 3);
        command.envs(campaign.turns[1].iter().copied());
        let typed = process::command_line(&command);
        let (variable, value) = campaign.turns[1][0];
        let turn = format!("{variable}={value} ");
        let test = format!("--test {}", campaign.test);
        for told in ["MERIDIAN_SEED=12 ", "MERIDIAN_MINUTES=3 ", &turn, &test] {
            assert!(typed.contains(told), "{typed}");
        }
    }
}
