//! Counts the instructions per operation of a gateway and of hubs with callgrind, and compares them with `instructions.json`.
//!
//! The counts must not depend on the machine's speed. So the server has one worker thread and one operation in
//! flight, and its clock runs slower, as callgrind makes its code do. Otherwise it would take its CPU for contended.

use std::{collections::BTreeMap, fs, path::Path, process::Command, slice, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use meridian_etcd_api::Method;
use meridian_testkit::process::stdout_of;
use meridian_tests::installation::{Installation, Machine, Plan};
use tokio::time::{sleep, timeout};

use crate::{
    grpc::{Client, frame},
    load::Schedule,
    report::{BenchReport, Goal},
    servers::{Launcher, NodeFile, Server},
    workload::{Dataset, Operation, Workload},
};

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json");

/// Callgrind translates code when it first runs. After that, the CPU counts as contended for 3.2 s.
const SETTLE_DELAY: Duration = Duration::from_secs(4);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Write the counts to bench/instructions.json.
    #[arg(long)]
    record: bool,
}

pub(crate) async fn run(
    options: &Options,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    launcher.check_installation_binary()?;
    let dir = launcher.new_dir("callgrind")?;
    fs::write(dir.join("clock.c"), include_str!("slow_clock.c"))?;
    let flags = "-std=gnu23 -O2 -shared -fPIC -o clock.so clock.c".split(' ');
    stdout_of(Command::new("cc").current_dir(&dir).args(flags))?;
    stdout_of(Command::new("valgrind").arg("--version")).context("install valgrind")?;
    let mut counted = launcher.with_binary(&launcher.meridian)?;
    counted.wrapper = "LD_PRELOAD=@/clock.so TOKIO_WORKER_THREADS=1 valgrind --tool=callgrind --callgrind-out-file=@/%p --vgdb-prefix=@/vgdb --vgdb-poll=1000"
        .split(' ')
        .map(|word| word.replace('@', &dir.to_string_lossy()))
        .collect();

    let home = launcher.cluster(1, false).await?;
    let data = Dataset::new(10_000);
    data.fill(&home.client).await?;
    let get = frame(&data.range(0, 1, true));
    let mut bytes = 0;
    (home
        .client
        .send(Method::KvRange, get, |chunk| bytes += chunk.len()))
    .await?;
    let echo = counted.echo(bytes).await?;
    let gateway = counted.direct_gateway(home.leader()).await?;

    let mut counts = BTreeMap::new();
    for (name, server, operation, width, repeats) in [
        ("fixed response", &echo, Operation::GetSerializable, 1, 1000),
        (
            "serializable get",
            &gateway,
            Operation::GetSerializable,
            1,
            1000,
        ),
        (
            "linearizable get",
            &gateway,
            Operation::GetLinearizable,
            1,
            200,
        ),
        ("put", &gateway, Operation::Put, 1, 300),
        ("watch event", &gateway, Operation::Watch, 200, 100),
    ] {
        let clients = Client::connect_many(server.address, width.min(8)).await?;
        let mut workload = Workload::new(operation, data, &clients, width, &home.client).await?;
        let mut repeat = async |times| {
            for _ in 0..times {
                workload.run(Schedule::Count(1)).await?;
            }
            anyhow::Ok(times * width)
        };
        repeat(50).await?;
        sleep(SETTLE_DELAY).await;
        take_profile(&dir, server, &clients[0], "before").await?;
        let operations = repeat(repeats).await?;
        let profile = take_profile(&dir, server, &clients[0], name).await?;
        counts.insert(name, total(name, &profile)? / operations);
    }
    drop((echo, gateway));
    counts.extend(count_hubs(&counted, &dir).await?);

    let recorded: BTreeMap<String, f64> = serde_json::from_slice(&fs::read(RECORDED)?)?;
    for (&name, &count) in &counts {
        let before = recorded.get(name).map(|count| ("recorded", *count));
        let values = before.into_iter().chain([("meridian", count as f64)]);
        report.compare(
            name,
            "instructions",
            values,
            Goal::AtMostTimes(1.03, "recorded"),
        );
    }
    if options.record {
        fs::write(RECORDED, serde_json::to_string_pretty(&counts)? + "\n")?;
    }
    Ok(())
}

/// Counts a synchronous put at the home's hub, which also serves its client, and at the standby's hub.
async fn count_hubs(counted: &Launcher, dir: &Path) -> Result<BTreeMap<&'static str, usize>> {
    const PUTS: usize = 300;
    const NAMES: [&str; 2] = ["put at the home's hub", "put at a standby's hub"];
    let plan = Plan {
        wan: None,
        ..Plan::two_sites()?.without_gateways()
    };
    let mut sites = Installation::start(&plan.without_tls()).await?;
    sites.kill_all().await?;
    // With these settings, the first site could not have admitted the second.
    for hub in &sites.hubs {
        hub.set("move = { durability = 'standby', on_standby_loss = 'wait' }")?;
    }
    let start = async |hub: &Machine| {
        let file = NodeFile {
            path: hub.process.file().to_owned(),
            admin: hub.admin(),
        };
        let process = counted.node(&file).await?;
        let address = hub.client_address();
        anyhow::Ok((Server { process, address }, Client::connect(address).await?))
    };
    let hubs = try_join_all(sites.hubs.iter().map(start)).await?;
    let (_, writer) = &hubs[0];
    let data = Dataset::new(1_000);
    let mut puts = Workload::new(Operation::Put, data, slice::from_ref(writer), 1, writer).await?;
    puts.run(Schedule::Count(50)).await?;
    sleep(SETTLE_DELAY).await;
    for (server, client) in &hubs {
        take_profile(dir, server, client, "before").await?;
    }
    puts.run(Schedule::Count(PUTS as u64)).await?;
    let mut counts = BTreeMap::new();
    for (name, (server, client)) in NAMES.into_iter().zip(&hubs) {
        let profile = take_profile(dir, server, client, name).await?;
        counts.insert(name, total(name, &profile)? / PUTS);
    }
    Ok(counts)
}

fn total(name: &str, profile: &str) -> Result<usize> {
    ensure!(
        !profile.contains("Turn::add_cost"),
        "{name}: the CPU counted as contended; use a faster machine"
    );
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("summary: "));
    Ok(total.context("the profile has no summary")?.parse()?)
}

/// Returns what the server has executed since the last call, and keeps it in the file `name` for `--keep`.
async fn take_profile(dir: &Path, server: &Server, client: &Client, name: &str) -> Result<String> {
    let pid = server.process.id();
    let mut vgdb = tokio::process::Command::new("vgdb");
    vgdb.arg(format!("--vgdb-prefix={}/vgdb", dir.display()));
    // Interrupting the server with ptrace can crash it. Without that, it notices the command only while it works.
    vgdb.args([&format!("--pid={pid}"), "--max-invoke-ms=0", "dump"]);
    let mut dumping = Box::pin(vgdb.kill_on_drop(true).output());
    while timeout(Duration::from_millis(200), &mut dumping)
        .await
        .is_err()
    {
        let _ = client.revision().await;
    }
    let mut files = fs::read_dir(dir)?.flatten();
    let dump = files.find(|file| {
        file.file_name()
            .to_string_lossy()
            .starts_with(&format!("{pid}."))
    });
    fs::rename(
        dump.context("vgdb did not make callgrind write a profile")?
            .path(),
        dir.join(name),
    )?;
    Ok(fs::read_to_string(dir.join(name))?)
}
