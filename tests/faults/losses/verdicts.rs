//! Waits until the machines that run agree on the expected verdict, and have the expected members.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use meridian_etcd_api::etcdserverpb::MemberListRequest;
use meridian_tests::{
    client::Client,
    installation::{Installation, Machine, Role},
    wait::{TIMEOUT, eventually, within},
};
use serde_json::Value;
use tokio::time::sleep;

pub(super) const RECOVER: &str = "meridian recover --dry-run";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Verdicts<'a> {
    installation: &'a Installation,
    /// The region that must be the home.
    home: String,
}

impl<'a> Verdicts<'a> {
    pub(super) fn new(installation: &'a Installation, home: &str) -> Self {
        Self {
            installation,
            home: home.to_owned(),
        }
    }

    /// Waits until the installation is complete, with the home in its first region. Returns an overview.
    pub(super) async fn wait_for_start(&self) -> Result<Value> {
        self.wait_for_members().await?;
        let is_ready = |overview: &Value| self.check_protection(overview);
        let overview = self.wait_for("the start", is_ready).await?;
        if overview["home"] == *self.home {
            return Ok(overview);
        }
        // The standby has started so much sooner that it has taken over.
        self.switch_over(text(&overview["home_hub"])?).await
    }

    /// Moves the home from the machine `from` to where it must be.
    pub(super) async fn switch_over(&self, from: &str) -> Result<Value> {
        let command = ["move", "switchover", "--to", &self.home];
        self.installation.machine(from).run(&command).await?;
        self.wait_for_protection().await
    }

    /// Waits until the installation is as safe as its remaining machines allow.
    pub(super) async fn wait_for_protection(&self) -> Result<Value> {
        if count_regions(self.running()) == 3 {
            poll("the arbiter is complete", async || {
                self.check_arbiter().await
            })
            .await?;
        }
        let is_protected = |overview: &Value| {
            self.check_home(overview)?;
            self.check_protection(overview)
        };
        self.wait_for("all possible protection", is_protected).await
    }

    pub(super) fn check_home(&self, overview: &Value) -> Result<()> {
        let answer = text(&overview["verdict"]["answer"])?;
        ensure!(
            overview["home"] == *self.home,
            "the home is {}",
            overview["home"]
        );
        ensure!(
            ["automatic", "manual", "no"].contains(&answer),
            "wrong answer"
        );
        Ok(())
    }

    fn check_protection(&self, overview: &Value) -> Result<()> {
        let verdict = &overview["verdict"];
        let has_standby = count_regions(self.hubs()) > 1;
        let is_right = match (has_standby, count_regions(self.running())) {
            (false, _) => verdict["answer"] == "no",
            (true, 3) => verdict["answer"] == "automatic" && verdict["lossless"] == true,
            // An arbiter of two members would fail with a region. After a recovery, none is in use.
            (true, _) => verdict["answer"] == "no" || verdict["answer"] == "manual",
        };
        ensure!(is_right, "wrong answer");
        ensure!(
            verdict["successor"].is_string() == has_standby,
            "wrong successor"
        );
        ensure!(advised_machines(overview).is_empty(), "wrong advice");
        Ok(())
    }

    /// Waits until all hubs have a lasting verdict that passes `check`, with the same advice. Returns one's overview.
    pub(super) async fn wait_for(
        &self,
        what: &str,
        check: impl Fn(&Value) -> Result<()>,
    ) -> Result<Value> {
        let agree = async || {
            // An overview connects to every hub, so the others are not asked before the first agrees.
            let first = self
                .hubs()
                .next()
                .context("no hub runs")?
                .overview()
                .await?;
            check(&first).with_context(|| describe(&first))?;
            let all = try_join_all(self.hubs().map(Machine::overview)).await?;
            for overview in &all {
                check(overview).with_context(|| describe(overview))?;
                let is_settled = overview["verdict"]["transient"] == false
                    && advised_machines(overview) == advised_machines(&first);
                ensure!(is_settled, "{}", describe(overview));
            }
            Ok(first)
        };
        poll(&format!("the verdict shows {what}"), agree).await
    }

    /// Waits until every cluster consists of the machines that run.
    pub(super) async fn wait_for_members(&self) -> Result<()> {
        let are_complete = async || {
            for hub in self.hubs() {
                let expected = self.running_in(&hub.region).count();
                check_voters(&hub.site_etcd()?, expected)
                    .await
                    .context(hub.id.clone())?;
            }
            self.check_arbiter().await
        };
        poll("the clusters have the right members", are_complete).await
    }

    async fn check_arbiter(&self) -> Result<()> {
        let seats = self.seats().await?;
        for id in &seats {
            let member = self.installation.machine(id).arbiter()?;
            let checked = check_voters(&member, seats.len()).await;
            checked.with_context(|| format!("the seat of {id}"))?;
        }
        Ok(())
    }

    /// Returns the machines that have a seat at the arbiter.
    pub(super) async fn seats(&self) -> Result<Vec<String>> {
        let hub = self.hubs().next().context("no hub runs")?;
        let listed = hub.listed_machines().await?;
        let holders = listed
            .iter()
            .filter(|machine| machine["state"]["in_arbiter"] == true);
        let id = |machine: &Value| {
            Ok(format!(
                "{}/{}",
                text(&machine["region"])?,
                text(&machine["name"])?
            ))
        };
        holders.map(id).collect()
    }

    fn running(&self) -> impl Iterator<Item = &Machine> {
        let all = self.installation.machines().into_iter();
        all.filter(|machine| machine.is_started())
    }

    pub(super) fn running_in(&self, region: &str) -> impl Iterator<Item = &Machine> {
        self.running()
            .filter(move |machine| machine.region == region)
    }

    pub(super) fn hubs(&self) -> impl Iterator<Item = &Machine> {
        self.running().filter(|machine| machine.role == Role::Site)
    }
}

pub(super) async fn poll<T>(what: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let attempt = async || {
        let result = within(ATTEMPT_TIMEOUT, "a response", check()).await?;
        if result.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        result
    };
    eventually(TIMEOUT, what, attempt).await
}

async fn check_voters(member: &Client, expected: usize) -> Result<()> {
    let request = MemberListRequest { linearizable: true };
    let members = member.member_list(request).await?.members;
    let is_right = members.len() == expected && members.iter().all(|member| !member.is_learner);
    ensure!(is_right, "{members:?}");
    Ok(())
}

fn count_regions<'a>(machines: impl Iterator<Item = &'a Machine>) -> usize {
    machines
        .map(|machine| &machine.region)
        .collect::<BTreeSet<_>>()
        .len()
}

fn findings(overview: &Value) -> impl Iterator<Item = &Value> {
    overview["attention"].as_array().into_iter().flatten()
}

/// Returns the machines on which the overview advises to recover.
pub(super) fn advised_machines(overview: &Value) -> Vec<&str> {
    let advice = findings(overview).filter(|found| {
        found["command"]
            .as_str()
            .is_some_and(|command| command.starts_with(RECOVER))
    });
    advice
        .filter_map(|found| found["run_on"].as_str())
        .collect()
}

fn describe(overview: &Value) -> String {
    let critical = findings(overview).filter(|found| found["level"] == "critical");
    let lines = critical.map(|found| format!("{} {}", found["nodes"], found["text"]));
    let lines = lines.collect::<Vec<_>>().join("\n  ");
    format!(
        "{} says {}\n  {lines}",
        overview["node"], overview["verdict"]
    )
}

fn text(value: &Value) -> Result<&str> {
    value
        .as_str()
        .with_context(|| format!("{value} is no string"))
}
