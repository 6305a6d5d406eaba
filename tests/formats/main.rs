//! What earlier releases have stored opens whole, and this release stores nothing else than its newest sample.
//!
//! `samples/N` was written by a release with format N. `CONTRIBUTING.md` says when to add a sample.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod data;
mod dump;
mod machines;
mod migration;
mod sample;
mod shape;

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::{Client, PASSWORD},
    expect::same,
};
use rustix::process::Signal;

use crate::{
    data::Ports,
    machines::{Machines, NAMES},
    migration::PlainGateway,
    sample::Sample,
    shape::Shapes,
};

/// Declares the tests of each sample, from the oldest to the newest.
macro_rules! samples {
    ($($module:ident = $format:literal),*) => {
        const FORMATS: &[u8] = &[$($format),*];

        $(mod $module {
            #[tokio::test]
            async fn directories_open() -> anyhow::Result<()> {
                super::directories_open($format).await
            }

            #[tokio::test]
            async fn archive_restores() -> anyhow::Result<()> {
                super::archive_restores($format).await
            }

            #[tokio::test]
            async fn keys_open_at_a_plain_gateway() -> anyhow::Result<()> {
                super::keys_open_at_a_plain_gateway($format).await
            }
        })*
    };
}

samples!(format_1 = 1, format_2 = 2, format_3 = 3);

const NEWEST: u8 = FORMATS[FORMATS.len() - 1];

async fn directories_open(format: u8) -> Result<()> {
    let sample = Sample::stored(format);
    let mut machines = sample.unpack(Machines::of_sample(format)?)?;
    let result = async {
        for name in NAMES {
            machines.start(name)?;
        }
        let ports = machines.ports("sa");
        data::check(&ports, &sample.answers()?).await?;
        machines.wait_for_protection().await?;
        check_settings(&machines, "eu").await?;
        check_quota(&ports).await?;
        let certified = |client: &str| {
            let path = machines.dir().join(client).join("client");
            let url = format!("https://root:{PASSWORD}@{}:2379", machines.address("us"));
            Client::connect(&format!("{url}#{}", path.display()))
        };
        certified("app")?.write("sample/later", "1").await?;
        let revoked = certified("revoked")?.write("sample/later", "2").await;
        ensure!(revoked.is_err(), "a revoked certificate works again");
        let lost = machines.run("us", "lost-writes").await?;
        ensure!(lost.contains(sample::LOST_KEY), "{lost}");
        // A token that the old release has handed out admits a new machine.
        let token = fs::read_to_string(machines.dir().join(sample::TOKEN_FILE))?;
        machines.join("af", &token).await?;
        machines.start("af")?;
        machines.wait_until_ready("af").await?;
        machines.run("eu", "move switchover --to us").await?;
        data::check(&ports, &sample.answers()?).await
    }
    .await;
    machines.explain(result)
}

async fn archive_restores(format: u8) -> Result<()> {
    let sample = Sample::stored(format);
    let old = sample.unpack(Machines::new()?)?;
    let mut machines = Machines::new()?;
    let result = async {
        let old = old.dir().display();
        let restore =
            format!("--restore-from file://{old}/archive --archive-key-file {old}/us/archive.key");
        // The sample's services are those of this region.
        machines.init("sa", &restore).await?;
        machines.start("sa")?;
        let ports = machines.ports("sa");
        data::check(&ports, &sample.answers()?).await?;
        check_settings(&machines, "sa").await?;
        check_quota(&ports).await
    }
    .await;
    machines.explain(result)
}

/// Follows the advice of the errors, on a machine that no other hub can help.
#[tokio::test]
async fn lost_settings_are_replaced_only_as_a_whole() -> Result<()> {
    let mut machines = Machines::new()?;
    machines.init("us", "").await?;
    machines
        .run(
            "us",
            "config set quotas.team.prefix=team/ quotas.team.keys=7 audit.file=audit.log",
        )
        .await?;
    machines.start("us")?;
    machines.wait_until_ready("us").await?;
    machines.stop("us", Signal::TERM).await?;
    fs::remove_file(machines.dir().join("us/settings.json"))?;
    for command in ["run", "config show", "config set log.level=warn"] {
        let error = machines.run("us", command).await.err().context(command)?;
        ensure!(error.to_string().contains("config apply FILE"), "{error}");
    }
    let settings = "[quotas.team]\nprefix = 'team/'\nkeys = 8";
    fs::write(machines.dir().join("all.toml"), settings)?;
    let applied = machines.run("us", "config apply all.toml").await;
    let error = applied.err().context("the audit log has ended")?;
    ensure!(error.to_string().contains("omit audit.file"), "{error}");
    let settings = format!("unset = ['audit']\n{settings}");
    fs::write(machines.dir().join("all.toml"), settings)?;
    machines.run("us", "config apply all.toml").await?;
    machines.start("us")?;
    machines.wait_until_ready("us").await?;
    let shown = machines.run("us", "config show").await?;
    ensure!(shown.contains("quotas.team.keys"), "{shown}");
    Ok(())
}

/// The gateway's file says nothing about ACLs, so only the stored keys protect the data.
async fn keys_open_at_a_plain_gateway(format: u8) -> Result<()> {
    let sample = Sample::stored(format);
    let mut plain = PlainGateway::with_keys(&sample.keys()?).await?;
    plain.launch()?;
    data::check_frontends(&plain.ports, &sample.answers()?).await?;
    let coordinates = plain
        .ports
        .consul("GET coordinate/nodes", data::ADMIN, "")
        .await?
        .json()?;
    same("the node", &coordinates[0]["Node"], "db-1")?;
    same("the internal stamp", coordinates[0].get("Stamp"), None)
}

async fn check_settings(machines: &Machines, name: &str) -> Result<()> {
    let settings = machines.run(name, "config show").await?;
    for expected in [
        "default_policy",
        "meridian/v1/catalog/query/",
        "meridian/v1/catalog/acl/",
    ] {
        ensure!(settings.contains(expected), "no {expected} in {settings}");
    }
    Ok(())
}

/// The sample has as many prepared queries as its quota allows.
async fn check_quota(ports: &Ports) -> Result<()> {
    let query = r#"{"Name": "excess", "Service": {"Service": "web"}}"#;
    let response = ports.consul("POST query", data::ADMIN, query).await?;
    let body = String::from_utf8_lossy(&response.body);
    ensure!(body.contains("quota"), "{} {body}", response.status);
    Ok(())
}

#[tokio::test]
async fn this_release_stores_what_the_newest_sample_has() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let written = Sample::write(Machines::new()?, NEWEST, dir.path()).await?;
    let differences = Shapes::of(&written)?.differences(&Shapes::of(&Sample::stored(NEWEST))?);
    ensure!(
        differences.is_empty(),
        "a stored format has changed; see \"Change a stored format\" in CONTRIBUTING.md:\n{}",
        differences.join("\n")
    );
    Ok(())
}

/// Shows that the comparison above can fail, for a file and for a key.
#[test]
fn comparison_notices_the_changes_from_format_1_to_2() -> Result<()> {
    let [first, second] = [1, 2].map(|format| Shapes::of(&Sample::stored(format)));
    let differences = second?.differences(&first?).join("\n");
    for expected in [
        "has_arbiter",
        "uses_arbiter_cluster",
        "meridian/v1/catalog/service",
    ] {
        ensure!(
            differences.contains(expected),
            "no {expected} in {differences}"
        );
    }
    Ok(())
}

#[test]
fn every_sample_has_tests() -> Result<()> {
    let names = fs::read_dir(sample::directory())?
        .map(|entry| Ok(entry?.file_name().display().to_string().parse()?));
    let mut formats = names.collect::<Result<Vec<u8>>>()?;
    formats.sort_unstable();
    same("the samples", formats, FORMATS)
}

#[tokio::test]
#[ignore = "writes a sample: cargo xtask suite sample"]
async fn write_sample() -> Result<()> {
    let format = env::var("MERIDIAN_FORMAT")
        .context("MERIDIAN_FORMAT")?
        .parse()?;
    let dir = sample::directory().join(format!("{format}"));
    ensure!(
        !dir.exists(),
        "{} exists, and a released sample never changes",
        dir.display()
    );
    Sample::write(Machines::of_sample(format)?, format, &dir).await?;
    Ok(())
}
