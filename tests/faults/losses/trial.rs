//! Runs one case on a running installation.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use meridian_etcd_api::etcdserverpb::MemberListRequest;
use meridian_tests::{
    client::Client,
    installation::{Installation, Machine, Role},
    request,
    wait::{TIMEOUT, eventually, within},
};
use serde_json::Value;
use tokio::time::sleep;

use super::cases::{Action, Case, HOME, IN_SYNC, Outcome};

const PREFIX: &str = "key/";
const RECOVER: &str = "meridian recover --dry-run";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Longer than the home's lease. Until then, a home that works proves nothing.
const LEASE_EXPIRY: Duration = Duration::from_secs(3);

pub(super) struct Trial<'a> {
    installation: &'a mut Installation,
    case: &'a Case,
    /// The region that must be the home.
    home: String,
    /// The revision of each key that was written.
    acknowledged: BTreeMap<String, i64>,
    started: Instant,
    steps: Vec<String>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(installation: &'a mut Installation, case: &'a Case) -> Self {
        Self {
            installation,
            case,
            home: case.shape[HOME].region.to_owned(),
            acknowledged: BTreeMap::new(),
            started: Instant::now(),
            steps: Vec::new(),
        }
    }

    /// Waits until the installation is complete, with the home in its first region. Returns an overview.
    pub(super) async fn prepare(&self) -> Result<Value> {
        self.wait_for_members().await?;
        let is_ready = |overview: &Value| self.check_protection(overview);
        let overview = self.wait_for("the start", is_ready).await?;
        if overview["home"] == *self.home {
            return Ok(overview);
        }
        // The standby has started so much sooner that it has taken over.
        self.switch_over(text(&overview["home_hub"])?).await
    }

    /// Returns the steps that were taken.
    pub(super) async fn run(mut self) -> Result<String> {
        let result = self.perform().await;
        let steps = self.steps.join(", ");
        result.with_context(|| format!("after [{steps}]"))?;
        Ok(steps)
    }

    async fn perform(&mut self) -> Result<()> {
        let mut overview = self.prepare().await?;
        let mut regions: Vec<_> = self.case.shape.iter().map(|group| group.region).collect();
        regions[IN_SYNC..].sort_by_key(|region| overview["verdict"]["successor"] != *region);
        let seats = self.seats().await?;
        let ids: Vec<_> = self
            .case
            .places
            .iter()
            .map(|place| {
                let mut all: Vec<_> = self.running_in(regions[place.region]).collect();
                all.sort_by_key(|machine| !seats.contains(&machine.id));
                all[place.machine].id.clone()
            })
            .collect();
        self.check_writes().await?;
        self.note("ready");
        match self.case.action {
            Action::Lose => self.lose(&ids, &regions, &overview).await?,
            Action::Leave => {
                for id in &ids {
                    overview = self.leave(id, overview).await?;
                }
            }
        }
        Ok(())
    }

    /// `regions` has the names of the case's regions.
    async fn lose(&mut self, ids: &[String], regions: &[&str], before: &Value) -> Result<()> {
        let case = self.case;
        let outcome = case.predict().context("no copy is left")?;
        if outcome == Outcome::NeedsRecover {
            // A recovery keeps only what the survivors have.
            self.wait_for_copies().await?;
        }
        self.installation.kill(ids).await?;
        sleep(LEASE_EXPIRY).await;
        let lost = serde_json::json!(ids.iter().collect::<BTreeSet<_>>());
        let names_cause = |overview: &Value| {
            ensure!(
                overview["attention"][0]["nodes"] == lost,
                "another item is first"
            );
            Ok(())
        };
        self.wait_for("the lost machines", names_cause).await?;
        match outcome {
            Outcome::Continues => {}
            Outcome::FailsOver => self.home = regions[IN_SYNC].to_owned(),
            Outcome::NeedsRecover => self.recover_home().await?,
        }
        let is_up = |overview: &Value| self.check_home(overview);
        let after = self.wait_for("a working home", is_up).await?;
        let has_moved = after["epoch"] != before["epoch"];
        ensure!(
            has_moved == (outcome != Outcome::Continues),
            "the epoch is {}",
            after["epoch"]
        );
        self.check_writes().await?;
        self.note(&format!("{} is the home", self.home));

        if outcome == Outcome::Continues && case.loses_arbiter() {
            self.recover_in(regions[HOME]).await?;
        }
        for site in case.minorities() {
            if regions[site] != self.home {
                self.recover_in(regions[site]).await?;
            }
        }
        self.wait_for_protection().await?;
        self.check_writes().await?;
        self.wait_for_copies().await
    }

    /// Takes and returns the last overview.
    async fn leave(&mut self, id: &str, before: Value) -> Result<Value> {
        let machine = self.installation.machine(id);
        if machine.region == self.home && self.running_in(&self.home).count() == 1 {
            let refusal = machine.run(&["leave"]).await.err();
            let refusal = refusal
                .context("the home's last machine has left")?
                .to_string();
            let Some(successor) = before["verdict"]["successor"].as_str() else {
                ensure!(refusal.contains("is the last hub"), "{refusal}");
                self.note(&format!("{id} must stay"));
                return self.check_writes().await.map(|()| before);
            };
            ensure!(refusal.contains("meridian move switchover"), "{refusal}");
            self.home = successor.to_owned();
            self.switch_over(id).await?;
        }
        self.installation.machine(id).run(&["leave"]).await?;
        self.installation.machine_mut(id).wait_exit().await?;
        self.note(&format!("{id} left"));
        let (members, ()) = tokio::join!(self.wait_for_members(), sleep(LEASE_EXPIRY));
        members?;
        let overview = self.wait_for_protection().await?;
        self.check_writes().await?;
        self.wait_for_copies().await?;
        Ok(overview)
    }

    /// Moves the home from the machine `from` to where it must be.
    async fn switch_over(&self, from: &str) -> Result<Value> {
        let command = ["move", "switchover", "--to", &self.home];
        self.installation.machine(from).run(&command).await?;
        self.wait_for_protection().await
    }

    async fn recover_home(&mut self) -> Result<()> {
        let is_down = |overview: &Value| {
            ensure!(overview["verdict"]["answer"] == "home-down", "wrong answer");
            ensure!(advised_machines(overview).len() == 1, "wrong advice");
            Ok(())
        };
        let overview = self.wait_for("the advice to recover", is_down).await?;
        let id = advised_machines(&overview)[0];
        self.home.clone_from(&self.installation.machine(id).region);
        self.recover(id).await
    }

    /// Requires and follows the advice to recover in `region`, while the home works.
    async fn recover_in(&mut self, region: &str) -> Result<()> {
        let advised = |overview: &Value| {
            self.check_home(overview)?;
            let mut all = self.running_in(region).map(|machine| machine.id.clone());
            all.find(|id| advised_machines(overview).contains(&id.as_str()))
                .context("wrong advice")
        };
        let what = format!("the advice to recover in {region}");
        let overview = self.wait_for(&what, |it| advised(it).map(drop)).await?;
        let id = advised(&overview)?;
        self.recover(&id).await
    }

    async fn recover(&mut self, id: &str) -> Result<()> {
        self.note(&format!("recover on {id}"));
        let machine = self.installation.machine(id);
        machine
            .run(&RECOVER.split(' ').skip(1).collect::<Vec<_>>())
            .await?;
        machine.run(&["recover", "--yes"]).await.map(drop)
    }

    /// Waits until the installation is as safe as its remaining machines allow.
    async fn wait_for_protection(&self) -> Result<Value> {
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

    fn check_home(&self, overview: &Value) -> Result<()> {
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
    async fn wait_for(&self, what: &str, check: impl Fn(&Value) -> Result<()>) -> Result<Value> {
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
    async fn wait_for_members(&self) -> Result<()> {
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

    /// Writes through every gateway, and reads all acknowledged writes from it.
    async fn check_writes(&mut self) -> Result<()> {
        for id in self.hubs().map(|hub| hub.id.clone()).collect::<Vec<_>>() {
            let client = self.installation.client(&id)?;
            // An attempt that has failed may still be applied, so each has its own key.
            let write = async || {
                let key = format!("{PREFIX}{}", self.started.elapsed().as_nanos());
                Ok((key.clone(), client.write(key, "").await?))
            };
            let (key, revision) = poll(&format!("{id} accepts a write"), write).await?;
            self.acknowledged.insert(key, revision);
            let stored = poll(&format!("{id} serves a read"), async || read(&client).await).await?;
            self.check_stored(&id, &stored)?;
        }
        Ok(())
    }

    async fn wait_for_copies(&self) -> Result<()> {
        for hub in self.hubs() {
            let member = hub.site_etcd()?;
            let has_all = async || self.check_stored(&hub.id, &read(&member).await?);
            poll(&format!("the etcd of {} has all writes", hub.id), has_all).await?;
        }
        Ok(())
    }

    fn check_stored(&self, id: &str, stored: &BTreeMap<Bytes, i64>) -> Result<()> {
        for (key, revision) in &self.acknowledged {
            let is_stored = stored.get(key.as_bytes()) == Some(revision);
            ensure!(is_stored, "{id} lacks the write of revision {revision}");
        }
        Ok(())
    }

    /// Returns the machines that have a seat at the arbiter.
    async fn seats(&self) -> Result<Vec<String>> {
        let hub = self.hubs().next().context("no hub runs")?;
        let listed = hub.listed_machines().await?;
        let holders = listed
            .iter()
            .filter(|one| one["state"]["in_arbiter"] == true);
        let id = |one: &Value| Ok(format!("{}/{}", text(&one["region"])?, text(&one["name"])?));
        holders.map(id).collect()
    }

    fn running(&self) -> impl Iterator<Item = &Machine> {
        let all = self.installation.machines().into_iter();
        all.filter(|machine| machine.is_started())
    }

    fn running_in(&self, region: &str) -> impl Iterator<Item = &Machine> {
        self.running().filter(move |one| one.region == region)
    }

    fn hubs(&self) -> impl Iterator<Item = &Machine> {
        self.running().filter(|machine| machine.role == Role::Site)
    }

    fn note(&mut self, step: &str) {
        let seconds = self.started.elapsed().as_secs();
        self.steps.push(format!("{seconds}s {step}"));
    }
}

async fn poll<T>(what: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let attempt = async || {
        let result = within(ATTEMPT_TIMEOUT, "a response", check()).await?;
        if result.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        result
    };
    eventually(TIMEOUT, what, attempt).await
}

/// Returns the revision of each key.
async fn read(client: &Client) -> Result<BTreeMap<Bytes, i64>> {
    let all = client.range(request::list(&PREFIX.into())).await?.kvs;
    Ok(all
        .into_iter()
        .map(|one| (one.key, one.mod_revision))
        .collect())
}

async fn check_voters(member: &Client, expected: usize) -> Result<()> {
    let request = MemberListRequest { linearizable: true };
    let members = member.member_list(request).await?.members;
    let is_right = members.len() == expected && members.iter().all(|one| !one.is_learner);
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
fn advised_machines(overview: &Value) -> Vec<&str> {
    let advice = findings(overview).filter(|found| found["command"] == RECOVER);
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
