//! The preset that runs one case. A loss is one round, and each machine that leaves has a round of its own.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::mvccpb::KeyValue;
use meridian_tests::{
    client::Client,
    inserts::Ledger,
    request,
    runner::{Action, End, Fault, Preset, Round, Target, World},
};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    cases::{Case, HOME, IN_SYNC, Outcome},
    verdicts::{RECOVER, Verdicts, advised_machines, poll},
};

type Runner<'a> = meridian_tests::runner::Runner<&'a mut World>;

const PREFIX: &str = "key/";

/// Longer than the home's lease. Until then, a home that works proves nothing.
const LEASE_EXPIRY: Duration = Duration::from_secs(3);

pub(super) struct Trial<'a> {
    case: &'a Case,
    /// The names of the case's regions.
    regions: Vec<&'static str>,
    /// The machines that have yet to be lost, or to leave.
    machines: VecDeque<usize>,
    /// The region that must be the home.
    home: String,
    /// The last overview in which the installation was protected.
    overview: Value,
    writes: Ledger,
    started: Instant,
}

impl<'w> Preset<&'w mut World> for Trial<'_> {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner<'w>) -> Result<Option<Round>> {
        let action = self.case.action;
        let mut machines = Vec::new();
        if action == Action::Leave {
            while machines.is_empty()
                && let Some(machine) = self.machines.pop_front()
            {
                if self.prepare_departure(runner, machine).await? {
                    machines.push(machine);
                }
            }
        } else {
            machines.extend(self.machines.drain(..));
        }
        if machines.is_empty() {
            return Ok(None);
        }
        let name = format!("{action:?} {}", runner.world.ids(&machines).join(" "));
        let fault = Fault::new(action, Target::Machine, machines);
        Ok(Some(Round::new(name, [fault], ()).ending(End::Never)))
    }

    async fn before_faults(&mut self, runner: &mut Runner<'w>, _: &Round) -> Result<()> {
        if self.case.action == Action::Kill && self.case.predict() == Some(Outcome::NeedsRecover) {
            // A recovery keeps only what the survivors have.
            self.wait_for_copies(runner).await?;
        }
        Ok(())
    }

    async fn during_faults(&mut self, runner: &mut Runner<'w>, round: &Round) -> Result<()> {
        if self.case.action == Action::Leave {
            let verdicts = self.verdicts(runner);
            let (members, ()) = tokio::join!(verdicts.wait_for_members(), sleep(LEASE_EXPIRY));
            members?;
        } else {
            sleep(LEASE_EXPIRY).await;
            self.follow_loss(runner, &round.faults[0].indexes).await?;
        }
        self.overview = self.verdicts(runner).wait_for_protection().await?;
        self.check_writes(runner).await?;
        self.wait_for_copies(runner).await
    }
}

impl<'a> Trial<'a> {
    pub(super) async fn start(runner: &Runner<'_>, case: &'a Case) -> Result<Self> {
        let home = case.shape[HOME].region;
        let verdicts = Verdicts::new(&runner.world.installation, home);
        let overview = verdicts.wait_for_start().await?;
        let mut regions: Vec<_> = case.shape.iter().map(|group| group.region).collect();
        regions[IN_SYNC..].sort_by_key(|region| overview["verdict"]["successor"] != *region);
        let seats = verdicts.seats().await?;
        let machines = case.places.iter().map(|place| {
            let mut all: Vec<_> = verdicts.running_in(regions[place.region]).collect();
            all.sort_by_key(|machine| !seats.contains(&machine.id));
            all[place.machine].number
        });
        let mut trial = Self {
            case,
            machines: machines.collect(),
            regions,
            home: home.to_owned(),
            overview,
            writes: Ledger::default(),
            started: Instant::now(),
        };
        trial.check_writes(runner).await?;
        Ok(trial)
    }

    /// Checks that the verdict names the `lost` machines and leads to the predicted home, and follows its advice.
    async fn follow_loss(&mut self, runner: &Runner<'_>, lost: &[usize]) -> Result<()> {
        let case = self.case;
        let outcome = case.predict().context("no copy is left")?;
        let lost = serde_json::json!(BTreeSet::from_iter(runner.world.ids(lost)));
        let names_cause = |overview: &Value| {
            ensure!(
                overview["attention"][0]["nodes"] == lost,
                "another item is first"
            );
            Ok(())
        };
        let verdicts = self.verdicts(runner);
        verdicts.wait_for("the lost machines", names_cause).await?;
        match outcome {
            Outcome::Continues => {}
            Outcome::FailsOver => self.home = self.regions[IN_SYNC].to_owned(),
            Outcome::NeedsRecover => self.recover_home(runner).await?,
        }
        let verdicts = self.verdicts(runner);
        let is_up = |overview: &Value| verdicts.check_home(overview);
        let after = verdicts.wait_for("a working home", is_up).await?;
        let has_moved = after["epoch"] != self.overview["epoch"];
        ensure!(
            has_moved == (outcome != Outcome::Continues),
            "the epoch is {}",
            after["epoch"]
        );
        self.check_writes(runner).await?;
        runner.note(format!("  {} is the home", self.home));

        if outcome == Outcome::Continues && case.loses_arbiter() {
            self.recover_in(runner, self.regions[HOME]).await?;
        }
        for site in case.minorities() {
            if self.regions[site] != self.home {
                self.recover_in(runner, self.regions[site]).await?;
            }
        }
        Ok(())
    }

    /// Checks that the home's last machine is refused when it leaves, and moves the home away from that machine.
    /// Returns whether the machine may leave now.
    async fn prepare_departure(&mut self, runner: &Runner<'_>, number: usize) -> Result<bool> {
        let machine = runner.world.machine(number);
        if machine.region != self.home || runner.world.region(&self.home).len() > 1 {
            return Ok(true);
        }
        let refusal = machine.run(&["leave"]).await.err();
        let refusal = refusal
            .context("the home's last machine has left")?
            .to_string();
        let Some(successor) = self.overview["verdict"]["successor"].as_str() else {
            ensure!(refusal.contains("is the last hub"), "{refusal}");
            runner.note(format!("{} must stay", machine.id));
            self.check_writes(runner).await?;
            return Ok(false);
        };
        ensure!(refusal.contains("meridian move switchover"), "{refusal}");
        self.home = successor.to_owned();
        self.verdicts(runner).switch_over(&machine.id).await?;
        Ok(true)
    }

    async fn recover_home(&mut self, runner: &Runner<'_>) -> Result<()> {
        let is_down = |overview: &Value| {
            ensure!(overview["verdict"]["answer"] == "home-down", "wrong answer");
            ensure!(advised_machines(overview).len() == 1, "wrong advice");
            Ok(())
        };
        let verdicts = self.verdicts(runner);
        let overview = verdicts.wait_for("the advice to recover", is_down).await?;
        let id = advised_machines(&overview)[0];
        let machine = runner.world.installation.machine(id);
        self.home.clone_from(&machine.region);
        recover(runner, id).await
    }

    /// Requires and follows the advice to recover in `region`, while the home works.
    async fn recover_in(&self, runner: &Runner<'_>, region: &str) -> Result<()> {
        let verdicts = self.verdicts(runner);
        let advised = |overview: &Value| {
            verdicts.check_home(overview)?;
            let mut all = verdicts.running_in(region).map(|machine| &machine.id);
            all.find(|id| advised_machines(overview).contains(&id.as_str()))
                .context("wrong advice")
        };
        let what = format!("the advice to recover in {region}");
        let is_advised = |overview: &Value| advised(overview).map(drop);
        let overview = verdicts.wait_for(&what, is_advised).await?;
        recover(runner, advised(&overview)?).await
    }

    /// Writes through every gateway, and reads all acknowledged writes from it.
    async fn check_writes(&mut self, runner: &Runner<'_>) -> Result<()> {
        let verdicts = self.verdicts(runner);
        for hub in verdicts.hubs() {
            let (id, client) = (&hub.id, hub.connect()?);
            // An attempt that has failed may still be applied, so each has its own key.
            let write = async || {
                let key = format!("{PREFIX}{}", self.started.elapsed().as_nanos());
                Ok((key.clone(), client.write(key, "").await?))
            };
            let (key, revision) = poll(&format!("{id} accepts a write"), write).await?;
            self.writes.acknowledge(key, revision);
            let stored = poll(&format!("{id} serves a read"), async || read(&client).await).await?;
            self.writes.check(&stored).with_context(|| id.clone())?;
        }
        Ok(())
    }

    async fn wait_for_copies(&self, runner: &Runner<'_>) -> Result<()> {
        let verdicts = self.verdicts(runner);
        for hub in verdicts.hubs() {
            let member = hub.site_etcd()?;
            let has_all = async || self.writes.check(&read(&member).await?);
            poll(&format!("the etcd of {} has all writes", hub.id), has_all).await?;
        }
        Ok(())
    }

    fn verdicts<'r>(&self, runner: &'r Runner<'_>) -> Verdicts<'r> {
        Verdicts::new(&runner.world.installation, &self.home)
    }
}

async fn recover(runner: &Runner<'_>, id: &str) -> Result<()> {
    runner.note(format!("  recover on {id}"));
    let machine = runner.world.installation.machine(id);
    let dry_run: Vec<_> = RECOVER.split(' ').skip(1).collect();
    machine.run(&dry_run).await?;
    machine.run(&["recover", "--yes"]).await.map(drop)
}

async fn read(client: &Client) -> Result<Vec<KeyValue>> {
    Ok(client.range(request::list(&PREFIX.into())).await?.kvs)
}
