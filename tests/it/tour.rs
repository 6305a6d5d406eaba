//! `meridian dev --tour` plays to its end, and each scene shows what it came to.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_tests::{gateway, wait::within};

/// Under a minute is promised on a machine of its own.
const TOUR_TIMEOUT: Duration = Duration::from_secs(180);

/// Its scenes have bounds for a person who looks on: a machine that stands still for seconds may break one.
const ATTEMPTS: usize = 3;

#[tokio::test]
async fn the_tour_ends_well_and_shows_every_scene() -> Result<()> {
    for _ in 1..ATTEMPTS {
        match run_tour().await {
            Err(refusal) => println!("again: {refusal:#}"),
            Ok(()) => return Ok(()),
        }
    }
    run_tour().await
}

async fn run_tour() -> Result<()> {
    let mut command = tokio::process::Command::new(gateway::binary());
    command
        .args(["dev", "--tour", "--rtt", "20ms"])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let out = within(TOUR_TIMEOUT, "the tour ends", command.output()).await?;
    let out = out.context("start the tour")?;
    let output = [out.stdout, out.stderr].map(|output| String::from_utf8_lossy(&output).into_owned());
    let output = output.concat();
    ensure!(out.status.success(), "{}: {output}", out.status);
    for scene in [
        "its watch saw hello",
        "eu is home since revision",
        "in a row, without a gap",
        "ap is home since revision",
        "writes go on",
        "get orphan through its gateway: not there",
        "2 revisions are lost, with 2 keys",
        "has all of it again",
        "all three clusters hold the same",
    ] {
        ensure!(output.contains(scene), "nothing of {scene:?} in:\n{output}");
    }
    Ok(())
}
