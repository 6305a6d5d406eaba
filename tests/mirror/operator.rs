//! What needs an operator: said in full, with nothing written meanwhile, and over when it is mended.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    ask,
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    release::Release,
    standby,
    wait::eventually,
};
use tonic::Code;

use crate::{
    STUCK,
    world::{RAISED, World, at},
};

/// For how long a mirror that has stopped is looked at.
const WATCHED: Duration = Duration::from_secs(8);

/// A home and a standby of one member each, the mirror not started.
async fn pair(flags: &[&str]) -> Result<World> {
    let plan = EtcdConfig::new(Release::newest()?, 1);
    let home = Cluster::start(&plan).await?;
    write(&home.connect(0)?, "before", 50).await?;
    let plan = flags.iter().fold(plan, |plan, flag| plan.flag(flag));
    let standby = standby::restored(&home, &plan).await?;
    World::between(home, standby, true).await
}

/// The last revision.
async fn write(client: &Client, prefix: &str, keys: u32) -> Result<i64> {
    let mut revision = 0;
    for n in 0..keys {
        let put = client.put(ask::put(format!("{prefix}/{n}"), "v")).await?;
        revision = expect::revision(put.header.as_ref())?;
    }
    Ok(revision)
}

/// The standby stays where it is, whatever happens at the home, and the state stays what it is.
async fn stands(world: &World, state: &str) -> Result<()> {
    let before = at(&world.standby).await?;
    write(&world.home.connect(0)?, "later", 20).await?;
    tokio::time::sleep(WATCHED).await;
    expect::same("the standby's revision", at(&world.standby).await?, before)?;
    let status = world.mirrors[0].status().await?;
    ensure!(status["state"] == state, "{status}");
    Ok(())
}

fn tells(status: &serde_json::Value, words: &[&str]) -> Result<()> {
    let reason = status["reason"].as_str().context("a reason")?;
    for word in words {
        ensure!(reason.contains(word), "no {word:?} in: {reason}");
    }
    println!("{reason}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_write_stops_the_mirror_for_good() -> Result<()> {
    let mut world = pair(&[RAISED]).await?;
    world.mirrors[0].machine.launch()?;
    world.mirrors[0].machine.ready().await?;
    let (home, standby) = (world.home.connect(0)?, world.standby.connect(0)?);
    let level = write(&home, "a", 100).await?;
    world.reaches(level, STUCK).await?;
    let foreign = write(&standby, "foreign", 1).await?;
    expect::same("the foreign revision", foreign, level + 1)?;
    write(&home, "b", 100).await?;
    let status = world.mirrors[0].wait_for_state("diverged", STUCK).await?;
    let first = format!("the first foreign revision is {foreign}, of put \"foreign/0\"");
    let written = at(&world.standby).await?;
    // Both numbers: of the one revision that was under way, or, if it was the first of a row, whose own answer
    // nobody gets, of where the two were one and where they are not.
    let alone = format!("the home's revision {foreign} became the standby's revision {written}");
    let in_a_row = format!("at revision {level} as the home, and at {written} it is not");
    tells(&status, &[&first])?;
    ensure!(
        written == foreign
            || tells(&status, &[&alone])
                .or(tells(&status, &[&in_a_row]))
                .is_ok(),
        "no both numbers: {status}"
    );
    ensure!(written <= foreign + 1, "{written} after {foreign}");
    stands(&world, "diverged").await?;
    world.mirrors[0].machine.kill();
    world.mirrors[0].machine.launch()?;
    let status = world.mirrors[0].wait_for_state("diverged", STUCK).await?;
    tells(&status, &[&first, "meridian mirror bootstrap"])?;
    stands(&world, "diverged").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_is_no_restore_is_refused() -> Result<()> {
    let mut world = pair(&[RAISED]).await?;
    let (home, standby) = (world.home.connect(0)?, world.standby.connect(0)?);
    // Ahead.
    let ahead = write(&standby, "theirs", 3).await?;
    world.mirrors[0].machine.launch()?;
    let status = world.mirrors[0].wait_for_state("needs-bootstrap", STUCK).await?;
    tells(
        &status,
        &["ahead", &ahead.to_string(), &(ahead - 3).to_string()],
    )?;
    expect::same("the standby's revision", at(&world.standby).await?, ahead)?;
    // As many keys and revisions, but other ones: it looks again by itself.
    write(&home, "ours", 5).await?;
    let told = eventually(STUCK, "the difference is told", || async {
        let status = world.mirrors[0].status().await?;
        tells(&status, &["theirs/0"]).map(|()| status)
    });
    ensure!(told.await?["state"] == "needs-bootstrap", "it is refused");
    stands(&world, "needs-bootstrap").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_judge_sees_one_byte_one_version_and_one_place() -> Result<()> {
    let world = pair(&[]).await?;
    let (home, standby) = (world.home.connect(0)?, world.standby.connect(0)?);
    let mut judged = at(&world.home).await?;
    for (ours, theirs) in PLANTED {
        for (key, value) in ours {
            home.put(ask::put(*key, *value)).await?;
        }
        for (key, value) in theirs {
            standby.put(ask::put(*key, *value)).await?;
        }
        let until = at(&world.home).await?;
        expect::same("revisions", at(&world.standby).await?, until)?;
        let said = crate::judge::equal(&world, judged + 1, until, until).await;
        ensure!(
            said.is_err(),
            "{ours:?} and {theirs:?} are not the same: {said:?}"
        );
        println!("{:#}", said.unwrap_err());
        judged = until;
    }
    Ok(())
}

/// What is put, key by key.
type Puts = &'static [(&'static str, &'static str)];

/// What is written at the home, and on the standby, in as many revisions.
const PLANTED: [(Puts, Puts); 3] = [
    (&[("x", "one byte")], &[("x", "ono byte")]),
    (&[("y", "v"), ("z", "v")], &[("z", "v"), ("y", "v")]),
    (
        &[("p", "v"), ("p", "v"), ("q", "v")],
        &[("p", "v"), ("q", "v"), ("q", "v")],
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_beyond_the_standbys_limit_waits_until_it_is_raised() -> Result<()> {
    let mut world = pair(&[]).await?;
    world.mirrors[0].machine.launch()?;
    world.mirrors[0].machine.ready().await?;
    let home = world.home.connect(0)?;
    let before = write(&home, "a", 10).await?;
    let largest = largest(&home).await?;
    ensure!(largest == before + 1, "one revision");
    write(&home, "b", 10).await?;
    let status = world.mirrors[0].wait_for_state("blocked", STUCK).await?;
    tells(&status, &["--max-request-bytes=", &largest.to_string()])?;
    expect::same("the standby's revision", at(&world.standby).await?, before)?;
    let needed = status["reason"].as_str().unwrap_or_default();
    let needed = needed
        .split("--max-request-bytes=")
        .nth(1)
        .context("a value")?;
    let needed: String = needed.chars().take_while(char::is_ascii_digit).collect();
    world.standby.stop(0).await?;
    world
        .standby
        .add_flag(&format!("--max-request-bytes={needed}"));
    world.standby.restart(0)?;
    world.standby.wait_healthy(0).await?;
    let level = write(&home, "c", 10).await?;
    world.reaches(level, STUCK).await?;
    world.mirrors[0].wait_for_state("following", STUCK).await?;
    println!("{}", crate::judge::equal(&world, 2, before, level).await?);
    Ok(())
}

/// Puts the largest value that the home takes; its revision.
async fn largest(home: &Client) -> Result<i64> {
    // etcd's default limit, less what a put takes beside its value.
    for beside in 8..200 {
        let value = vec![b'v'; 1_572_864 - beside];
        match home.put(ask::put("largest", value)).await {
            Ok(answer) => return expect::revision(answer.header.as_ref()),
            Err(status) => expect::same("the refusal", status.code(), Code::InvalidArgument)?,
        }
    }
    anyhow::bail!("it takes none")
}
