//! Measures what an archive costs, and how long a restore from it takes.

use std::{
    cell::RefCell,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_testkit::{
    ports,
    process::{clean_command, stdout_of},
    wait::eventually,
};
use meridian_tests::plain_http;

use crate::{
    load::Schedule,
    measure::CpuTimer,
    relay::objects::Objects,
    report::{BenchReport, Goal},
    servers::{Launcher, endpoints},
};

const VALUE_BYTES: usize = 4096;
const IN_FLIGHT: usize = 64;
const ARCHIVE_TIMEOUT: Duration = Duration::from_mins(20);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Size of the values before the log starts, in MiB [default: 1024, or 16 with --quick].
    #[arg(long)]
    mib: Option<usize>,
    /// Revisions in the log [default: 1000000, or 10000 with --quick].
    #[arg(long)]
    revisions: Option<u64>,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let (mib, revisions) = if quick {
        (16, 10_000)
    } else {
        (1024, 1_000_000)
    };
    let size = (
        options.mib.unwrap_or(mib),
        options.revisions.unwrap_or(revisions),
    );
    report
        .section("archive", measure(size, launcher, report))
        .await;
    Ok(())
}

async fn measure(
    (mib, revisions): (usize, u64),
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let home = launcher.cluster(1, false).await?;
    let dir = launcher.new_dir("archive")?;
    let fill = async |n| {
        let mut value = vec![0; VALUE_BYTES];
        fastrand::fill(&mut value);
        home.client
            .put(format!("/data/{n:08}"), value)
            .await
            .map(drop)
    };
    Schedule::Count(((mib << 20) / VALUE_BYTES) as u64)
        .run(IN_FLIGHT, fill)
        .await?;
    report.progress(format_args!("stored {mib} MiB of random values"));

    let url = format!("file://{}/archive", dir.display());
    let key = dir.join("key");
    fs::write(&key, "0123456789abcdef".repeat(4))?;
    let node = |name, archive: &str| {
        let [listen] = ports::free()?;
        let home = endpoints(home.addresses());
        launcher.configure(
            "us",
            name,
            &format!("[gateway.etcd]\nlisten = '{listen}'\n[home]\n{home}{archive}"),
        )
    };
    let file = node(
        "archiver",
        &format!("[archive]\nurl = {url:?}\nkey_file = {key:?}"),
    )?;
    let archiver = launcher.node(&file).await?;
    let plain = launcher.node(&node("plain", "")?).await?;
    let archived = async || {
        let revision = home.client.revision().await?;
        let check = || async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let status = plain_http::admin_json(file.admin, "/status.json").await?;
            ensure!(
                status["archive"]["windows"][0]["last"] == revision,
                "{}",
                status["archive"]
            );
            anyhow::Ok(())
        };
        eventually(ARCHIVE_TIMEOUT, "the archive is current", check).await
    };
    archived().await?;

    let objects = RefCell::new(Objects::new(5_000, 1));
    let timers = [
        CpuTimer::start([archiver.id()])?,
        CpuTimer::start([plain.id()])?,
    ];
    let update = async |_| {
        let (key, value) = objects.borrow_mut().write();
        home.client.put(key, value).await.map(drop)
    };
    report.detail(
        "updates",
        Schedule::Count(revisions).run(IN_FLIGHT, update).await?,
    );
    archived().await?;
    let cpu = [
        ("meridian", timers[0].micros_per(revisions)?),
        ("no archive", timers[1].micros_per(revisions)?),
    ];
    report.compare("a gateway's CPU per revision", "µs", cpu, Goal::None);
    drop((archiver, plain));
    let log = size(&dir.join("archive/log"))? / revisions as f64;
    report.value(
        "log per revision of about 700 bytes",
        "bytes",
        log,
        Goal::None,
    );
    report.value(
        "snapshots",
        "MiB",
        size(&dir.join("archive/data"))? / f64::from(1 << 20),
        Goal::None,
    );

    // etcd's own snapshot is at its smallest, without the history.
    let etcdctl = format!("--endpoints {} --command-timeout 10m", home.leader());
    let revision = home.client.revision().await?;
    for step in [
        &*format!("compact --physical {revision}"),
        "defrag",
        "snapshot save backup.db",
    ] {
        stdout_of(
            launcher
                .etcd_tool("etcdctl", &format!("{etcdctl} {step}"))
                .current_dir(&dir),
        )?;
    }
    drop(home);
    let seconds = |command: &mut Command| {
        let started = Instant::now();
        stdout_of(command.current_dir(&dir)).map(|_| started.elapsed().as_secs_f64())
    };
    let theirs = seconds(
        &mut launcher.etcd_tool("etcdutl", "snapshot restore backup.db --data-dir theirs"),
    )?;
    fs::remove_dir_all(dir.join("theirs"))?;
    fs::remove_file(dir.join("backup.db"))?;
    let mut restore = clean_command(&launcher.meridian);
    restore.args([
        "restore",
        "--from",
        &url,
        "--key-file=key",
        "--data-dir=ours",
        "--member=a=http://127.0.0.1:2380",
    ]);
    let ours = seconds(
        restore
            .arg("--tool")
            .arg(launcher.etcd.with_file_name("etcdutl")),
    )?;
    let name = format!("restore of {mib} MiB and {revisions} revisions");
    report.compare(
        name,
        "s",
        [("meridian", ours), ("etcdutl", theirs)],
        Goal::None,
    );
    Ok(())
}

fn size(dir: &Path) -> Result<f64> {
    fs::read_dir(dir)?
        .map(|file| Ok(file?.metadata()?.len() as f64))
        .sum()
}
