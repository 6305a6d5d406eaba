//! Runs `etcdctl check perf --load l` against an installation from `init` and `join`, and against one etcd cluster.
//!
//! Both have TLS and their default settings. The load goes to the machine that orders the writes: the home's elected
//! hub, or etcd's leader.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    installation::{Group, Installation, Plan, SITES},
    pki::Identity,
};
use serde_json::json;

use crate::{
    measure::{CpuTimer, resident_mib},
    report::{BenchReport, Goal},
    servers::{Launcher, installation_processes},
    tls_cluster::{TlsCluster, file_flag},
};

/// How long `check perf` writes. It has no option for that.
const LOAD_SECONDS: f64 = 60.0;

/// The system under test.
struct Target {
    address: SocketAddr,
    ca: PathBuf,
    identity: Identity,
    /// The name and id of each process.
    processes: Vec<(String, u32)>,
}

/// The result of one `check perf`.
struct Sample {
    writes_per_second: f64,
    /// The sum over all processes.
    cpu_micros_per_write: f64,
}

pub(crate) async fn run(launcher: &Launcher, report: &BenchReport) -> Result<()> {
    launcher.check_installation_binary()?;
    let theirs = measure_etcd(launcher, report).await?;
    for (section, machines) in [("one-machine", 1), ("three-machines", 3)] {
        let compare = async {
            let ours = measure_installation(machines, launcher, report).await?;
            let both =
                |value: fn(&Sample) -> f64| [("meridian", value(&ours)), ("etcd", value(&theirs))];
            report.compare(
                format!("{section}: writes"),
                "/s",
                both(|sample| sample.writes_per_second),
                Goal::AtLeastTimes(0.85, "etcd"),
            );
            report.compare(
                format!("{section}: CPU of all processes per write"),
                "µs",
                both(|sample| sample.cpu_micros_per_write),
                Goal::None,
            );
            Ok(())
        };
        report.section(section, compare).await;
    }
    Ok(())
}

/// Measures two sites of this many machines each, and a witness.
async fn measure_installation(
    machines: usize,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<Sample> {
    let sites = SITES.map(|region| Group::site(region, machines));
    let installation = Installation::start(&Plan::new(&sites).with(Group::witness("ap"))).await?;
    let first = &installation.hubs[0];
    installation.wait_for_protection(&first.id).await?;
    let status = first.site_status().await?;
    let elected = status["election"]["elected"].as_str();
    let hub = format!("{}/{}", first.region, elected.context("no hub is elected")?);
    report.progress(format_args!("the load goes to {hub}"));
    let (ca, identity) = installation.credentials();
    let target = Target {
        address: installation.machine(&hub).client_address(),
        ca,
        identity,
        processes: installation_processes(&installation)?,
    };
    let sample = installation.explain(check_perf(&target, launcher, report).await)?;
    let epoch = first.overview().await?["epoch"].clone();
    ensure!(epoch == status["epoch"], "the home has moved");
    Ok(sample)
}

async fn measure_etcd(launcher: &Launcher, report: &BenchReport) -> Result<Sample> {
    let cluster = TlsCluster::start(launcher).await?;
    let target = Target {
        address: cluster.leader,
        ca: cluster.ca.clone(),
        identity: cluster.identity.clone(),
        processes: cluster.processes.clone(),
    };
    check_perf(&target, launcher, report).await
}

async fn check_perf(target: &Target, launcher: &Launcher, report: &BenchReport) -> Result<Sample> {
    let mut command = launcher.etcd_tool("etcdctl", "check perf --load l");
    command
        .arg(format!("--endpoints=https://{}", target.address))
        .arg(file_flag("cacert", &target.ca))
        .arg(file_flag("cert", &target.identity.cert))
        .arg(file_flag("key", &target.identity.key));
    let timers = target
        .processes
        .iter()
        .map(|(_, pid)| CpuTimer::start([*pid]));
    let timers = timers.collect::<Result<Vec<_>>>()?;
    let output = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .output()
        .await?;
    // The exit code says only whether the rate is near 8,000 writes per second, which two cores do not reach.
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let writes_per_second = parse_rate(&text)?;
    let writes = (writes_per_second * LOAD_SECONDS) as u64;
    let mut cpu_micros_per_write = 0.0;
    for ((name, pid), timer) in target.processes.iter().zip(timers) {
        let cpu_micros = timer.micros_per(writes)?;
        cpu_micros_per_write += cpu_micros;
        report.detail(
            name,
            json!({"cpu_micros_per_write": cpu_micros, "resident_mib": resident_mib(*pid)?}),
        );
    }
    Ok(Sample {
        writes_per_second,
        cpu_micros_per_write,
    })
}

/// Returns the writes per second in the output of `check perf`. Fails if it reports failed requests.
fn parse_rate(output: &str) -> Result<f64> {
    let verdicts = output.find("PASS").into_iter().chain(output.find("FAIL"));
    // A progress bar precedes the verdicts.
    let output = &output[verdicts.min().unwrap_or(0)..];
    ensure!(!output.contains("too many errors"), "{output}");
    let (before, _) = output
        .split_once(" writes/s")
        .with_context(|| format!("check perf has printed no rate: {output}"))?;
    Ok(before.rsplit(' ').next().unwrap_or_default().parse()?)
}

#[cfg(test)]
mod tests {
    use super::parse_rate;

    #[test]
    fn rate_counts_whatever_the_verdict_unless_requests_failed() {
        let rate = |output| parse_rate(output).ok();
        assert_eq!(
            rate("60 / 60\nPASS: Throughput is 7990 writes/s"),
            Some(7990.0)
        );
        assert_eq!(
            rate("FAIL: Throughput too low: 1345 writes/s"),
            Some(1345.0)
        );
        let failed = "FAIL: too many errors\nFAIL: Throughput too low: 9 writes/s";
        assert_eq!(rate(failed), None);
        assert_eq!(rate("Error: context deadline exceeded"), None);
    }
}
