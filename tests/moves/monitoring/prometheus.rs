//! A Prometheus server that evaluates the rules and the dashboard in `deploy/`.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    plain_http, ports,
    process::{Process, stdout_of},
    wait::eventually,
};
use serde_json::{Value, json};
use tempfile::TempDir;

const RULES: &str = "../deploy/prometheus/alerts.yml";
const DASHBOARD: &str = "../deploy/grafana/meridian.json";

/// Covers the largest threshold (30 s), a rate window and a slow machine.
const ALERT_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Prometheus {
    address: SocketAddr,
    targets: Vec<SocketAddr>,
    _process: Process,
    dir: TempDir,
}

impl Prometheus {
    /// Starts scraping `targets`, and waits until no alert is active.
    pub(super) async fn start(targets: Vec<SocketAddr>) -> Result<Self> {
        stdout_of(Command::new("promtool").args(["check", "rules", RULES]))?;
        let mut dir = TempDir::with_prefix("meridian-prometheus-")?;
        let [address] = ports::free()?;
        dir.disable_cleanup(env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        fs::write(
            dir.path().join("rules.yml"),
            fs::read_to_string(RULES)?
                .lines()
                .map(shorten)
                .collect::<String>(),
        )?;
        let config = json!({
            "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "meridian", "static_configs": [{"targets": targets}]}],
        });
        fs::write(dir.path().join("prometheus.yml"), config.to_string())?;
        let mut command = Command::new("prometheus");
        command
            .current_dir(&dir)
            .arg(format!("--web.listen-address={address}"));
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        let _process = Process::spawn(
            "prometheus",
            &mut command,
            &dir.path().join("prometheus.log"),
        )?;
        let this = Self {
            address,
            targets,
            _process,
            dir,
        };
        wait("all nodes are scraped repeatedly", async || {
            let scraped = this
                .query("count_over_time(meridian_build_info[1m]) > 2")
                .await?;
            ensure!(scraped.len() == this.targets.len(), "{scraped:?}");
            Ok(())
        })
        .await?;
        this.expect_no_alerts().await?;
        Ok(this)
    }

    async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response =
            plain_http::admin_json(self.address, &format!("/api/v1/query?query={query}")).await?;
        response["data"]["result"]
            .as_array()
            .cloned()
            .context("no result")
    }

    /// Waits until each alert fires. An entry is a name without `Meridian`, followed by values of its labels.
    pub(super) async fn expect(&self, alerts: &[&str]) -> Result<()> {
        let started = Instant::now();
        for alert in alerts {
            let expected = format!("Meridian{alert}");
            let summary = wait(&expected, async || {
                let response = plain_http::admin_json(self.address, "/api/v1/alerts").await?;
                let active = response["data"]["alerts"].as_array().context("no alerts")?;
                let found = active.iter().find(|alert| {
                    let labels = alert["labels"].to_string();
                    alert["state"] == "firing"
                        && expected
                            .split(' ')
                            .all(|value| labels.contains(&format!(":{value:?}")))
                });
                Ok(
                    found.with_context(|| response.to_string())?["annotations"]["summary"]
                        .to_string(),
                )
            })
            .await?;
            println!(
                "{expected} fired within {} s: {summary}",
                started.elapsed().as_secs()
            );
            ensure!(
                !summary.contains("<error") && !summary.contains("  "),
                "the summary is incomplete"
            );
        }
        self.check_series().await
    }

    /// Waits until no alert is firing or pending.
    pub(super) async fn expect_no_alerts(&self) -> Result<()> {
        self.expect_only("none").await
    }

    /// Waits until no alert is firing or pending, apart from the one whose name continues with `name`.
    pub(super) async fn expect_only(&self, name: &str) -> Result<()> {
        wait("the alerts resolve", async || {
            let active = Value::from(
                self.query(&format!("ALERTS{{alertname!='Meridian{name}'}}"))
                    .await?,
            );
            ensure!(active == json!([]), "{active}");
            Ok(())
        })
        .await
    }

    /// Checks that each node that was not restarted still has every series that it ever had.
    async fn check_series(&self) -> Result<()> {
        let series = |samples: Vec<Value>| {
            samples
                .iter()
                .map(|sample| sample["metric"].to_string())
                .collect::<BTreeSet<_>>()
        };
        let running = "and on (instance) changes(process_start_time_seconds[1h]) == 0 and on (instance) up == 1";
        wait("no series is missing", async || {
            let ever = series(
                self.query(&format!(
                    "last_over_time({{__name__=~'meridian_.*'}}[1h]) {running}"
                ))
                .await?,
            );
            let now = series(self.query("{__name__=~'meridian_.*'}").await?);
            ensure!(
                !ever.is_empty() && ever.is_subset(&now),
                "{:?}",
                &ever - &now
            );
            Ok(())
        })
        .await
    }

    /// Runs `promtool check metrics` on every node.
    pub(super) async fn check_conventions(&self) -> Result<()> {
        let file = self.dir.path().join("metrics.txt");
        for target in &self.targets {
            let page = plain_http::get(*target, "/metrics").await?.body;
            // etcd's metrics come last, and keep etcd's names.
            let own = str::from_utf8(&page)?.split("# HELP etcd_").next();
            fs::write(&file, own.unwrap_or_default())?;
            stdout_of(
                Command::new("promtool")
                    .args(["check", "metrics"])
                    .stdin(File::open(&file)?),
            )?;
        }
        Ok(())
    }

    /// Checks that each query of the dashboard has returned a number since the start.
    pub(super) async fn check_dashboard(&self) -> Result<()> {
        let dashboard: Value = serde_json::from_slice(&fs::read(DASHBOARD)?)?;
        let panels = dashboard["panels"].as_array().context("no panels")?;
        let targets: Vec<_> = panels
            .iter()
            .filter_map(|panel| panel["targets"].as_array())
            .flatten()
            .collect();
        ensure!(!targets.is_empty(), "the dashboard has no queries");
        for target in &targets {
            let mut query = target["expr"]
                .as_str()
                .context("no query")?
                .replace("$__rate_interval", "16s");
            for variable in ["$installation", "$region", "$protocol"] {
                query = query.replace(variable, ".*");
            }
            let series = self
                .query(&format!("max_over_time(({query})[20m:2s]) >= 0"))
                .await?;
            ensure!(!series.is_empty(), "no data for {query}");
        }
        println!(
            "all {} queries of the dashboard returned data",
            targets.len()
        );
        Ok(())
    }
}

/// Shortens the waiting time or the rate window in a line of the rules.
fn shorten(line: &str) -> String {
    if let Some((indent, _)) = line.split_once(" for: ") {
        return format!("{indent} for: 4s\n");
    }
    if line.contains("last_over_time") {
        return format!("{line}\n");
    }
    match line.split_once('[').zip(line.split_once(']')) {
        Some(((before, _), (_, after))) => format!("{before}[16s]{after}\n"),
        None => format!("{line}\n"),
    }
}

async fn wait<T>(what: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    eventually(ALERT_TIMEOUT, what, || async {
        let result = check().await;
        if result.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        result
    })
    .await
}
