//! The runner of all campaigns on real processes.
//!
//! A campaign is a [`Preset`]: it starts the clients, chooses the faults of each [`Round`], and states what must hold
//! during and after them. The [`Runner`] does the rest. It injects the faults into the [`World`], lets them last, undoes
//! them, saves the evidence of each violation, and prints a [`Summary`].
//!
//! `MERIDIAN_SEED` sets the seed. `MERIDIAN_MINUTES` or `MERIDIAN_ROUNDS` sets the length, and a campaign without either
//! runs briefly. `cargo xtask campaign NAME` sets these variables.

mod cases;
pub mod disk;
mod fault;
mod report;
mod world;

use std::{
    fs,
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

pub use self::{
    cases::{run_cases, select_cases},
    fault::{Action, Deck, Direction, Fault, Target},
    report::{Counts, Journal, Summary},
    world::World,
};
use crate::campaign::{Campaign, env_number};

/// What distinguishes one campaign from another. The runner calls the methods in the order in which they are declared.
///
/// `W` is the [`World`], or a type that adds to it. An error ends the campaign. To continue after a violation, a preset
/// passes it to [`Runner::check`].
#[allow(async_fn_in_trait, reason = "a campaign runs in the task of its test")]
pub trait Preset<W = World>: Sized {
    /// What the preset decides together with the faults of a round, and needs again for its checks.
    type Plan;

    /// Chooses the next round. Returns `None` when the campaign is over.
    async fn next_round(&mut self, runner: &mut Runner<W>) -> Result<Option<Round<Self::Plan>>>;

    /// Starts what the faults are to interrupt.
    async fn before_faults(&mut self, _: &mut Runner<W>, _: &Round<Self::Plan>) -> Result<()> {
        Ok(())
    }

    /// Runs right after each fault has been injected.
    async fn after_fault(&mut self, _: &mut Runner<W>, _: &Fault) -> Result<()> {
        Ok(())
    }

    /// Checks what must work while all faults of the round last.
    async fn during_faults(&mut self, _: &mut Runner<W>, _: &Round<Self::Plan>) -> Result<()> {
        Ok(())
    }

    /// Checks what must work again once the faults have been undone.
    async fn after_healing(&mut self, _: &mut Runner<W>, _: &Round<Self::Plan>) -> Result<()> {
        Ok(())
    }

    /// Stops the clients after the last round, and checks what they have observed.
    async fn finish(self, _: &mut Runner<W>) -> Result<()> {
        Ok(())
    }
}

/// Some faults that overlap, and end together.
#[derive(Debug)]
pub struct Round<P = ()> {
    /// Describes the round in the log and in errors.
    pub name: String,
    /// The faults, in the order in which they are injected and undone.
    pub faults: Vec<Fault>,
    /// The clients run for a random time from this range after each fault. An empty range means no pause.
    pub hold_ms: Range<u64>,
    /// What becomes of the faults.
    pub end: End,
    /// See [`Preset::Plan`].
    pub plan: P,
}

/// How the faults of a round end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// All faults are undone at once.
    Heal,
    /// A process that starts again must become ready before the next fault is undone.
    HealAndWait,
    /// The machines are lost, and stay dead.
    Never,
}

impl<P> Round<P> {
    /// Returns a round whose faults begin together, and are undone as soon as [`Preset::during_faults`] returns.
    pub fn new(name: impl Into<String>, faults: impl Into<Vec<Fault>>, plan: P) -> Self {
        Self {
            name: name.into(),
            faults: faults.into(),
            hold_ms: 0..0,
            end: End::Heal,
            plan,
        }
    }

    /// Sets [`Self::hold_ms`].
    pub fn holding(self, hold_ms: Range<u64>) -> Self {
        Self { hold_ms, ..self }
    }

    /// Sets [`Self::end`].
    pub fn ending(self, end: End) -> Self {
        Self { end, ..self }
    }
}

/// One run of a campaign.
pub struct Runner<W = World> {
    /// The processes and the network.
    pub world: W,
    /// The seed and the time limit.
    pub campaign: Campaign,
    /// Makes all random choices, so that a seed repeats them.
    pub rng: fastrand::Rng,
    /// The log of the run.
    pub journal: Journal,
    /// What has happened so far.
    pub summary: Summary,
    /// When the first round began.
    started: Instant,
}

impl<W: AsMut<World>> Runner<W> {
    /// Returns a runner that takes its seed and length from the environment, and prints its log at once.
    pub fn new(world: W) -> Self {
        Self::with_journal(world, Journal::printed())
    }

    /// Like [`Self::new`], with the journal of a case from [`run_cases`].
    pub fn with_journal(world: W, journal: Journal) -> Self {
        let campaign = Campaign::from_env();
        Self {
            world,
            campaign,
            rng: fastrand::Rng::with_seed(campaign.seed),
            journal,
            summary: Summary::default(),
            started: Instant::now(),
        }
    }

    /// Runs the preset that `start` returns. Fails after any violation, and then keeps the logs.
    pub async fn run<P: Preset<W>>(
        mut self,
        start: impl AsyncFnOnce(&mut Self) -> Result<P>,
    ) -> Result<()> {
        let seed = self.campaign.seed;
        let logs = self.world.as_mut().installation.dir().join("*.log");
        self.note(format!("seed {seed}, logs in {}", logs.display()));
        let result = match start(&mut self).await {
            Ok(preset) => self.run_rounds(preset).await,
            Err(error) => Err(error.context("the set-up failed")),
        };
        if let Err(error) = &result {
            self.report(format!("the campaign cannot continue: {error:#}"))
                .await?;
        }
        if self.journal.is_printed() {
            println!("\n{}", self.summary);
        }
        let Some(first) = self.summary.violations.first() else {
            return Ok(());
        };
        let world = self.world.as_mut();
        world.save_logs()?;
        if result.is_err() {
            self.journal.note(world.log_tails());
        }
        anyhow::bail!(
            "seed {seed} found {} violations. The logs, the histories and the status at each violation are in {}\n{first}",
            self.summary.violations.len(),
            world.dir.path().display()
        )
    }

    /// Returns whether another round is due. A campaign without a set length has `short_rounds` rounds.
    pub fn has_rounds_left(&self, short_rounds: usize) -> bool {
        let default = if self.campaign.is_timed() {
            usize::MAX
        } else {
            short_rounds
        };
        let rounds = env_number("MERIDIAN_ROUNDS").unwrap_or(default);
        self.summary.rounds < rounds && !self.campaign.is_over(self.started)
    }

    /// Returns the time since the first round began.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Logs, counts and injects a fault. A preset calls this itself if checks lie between its faults.
    pub async fn inject(&mut self, fault: &Fault) -> Result<()> {
        let world = self.world.as_mut();
        self.journal.note(format!("  {}", world.describe(fault)));
        self.summary.faults.add(fault.label(), 1);
        world.inject(fault, &mut self.rng).await
    }

    /// Logs and undoes a fault before the end of its round.
    pub async fn undo(&mut self, fault: &Fault) -> Result<()> {
        let world = self.world.as_mut();
        self.journal
            .note(format!("  undoing {}", world.describe(fault)));
        world.undo(fault).await
    }

    /// Lets the clients run for a random time.
    pub async fn hold(&mut self, millis: Range<u64>) {
        if !millis.is_empty() {
            sleep(Duration::from_millis(self.rng.u64(millis))).await;
        }
    }

    /// Adds a line to the log.
    pub fn note(&self, text: impl Into<String>) {
        self.journal.note(text);
    }

    /// Reports an error as a violation, after which the campaign continues.
    pub async fn check(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Ok(()) => Ok(()),
            Err(error) => self.report(format!("{error:#}")).await,
        }
    }

    /// Records a violation, and saves what each machine reports at this moment.
    pub async fn report(&mut self, violation: impl Into<String>) -> Result<()> {
        let load = load();
        let name = self.world.as_mut().save_evidence().await?;
        let round = self.summary.rounds;
        let text = format!("{name} in round {round}, {load}: {}", violation.into());
        self.note(format!("  {text}"));
        self.summary.violations.push(text);
        Ok(())
    }

    /// Fails unless each of these operations has succeeded, because the campaign shows nothing about it otherwise.
    pub fn require_operations(&self, labels: &[&str]) -> Result<()> {
        for label in labels {
            ensure!(
                self.summary.operations.get(label) > 0,
                "inconclusive: no {label}"
            );
        }
        Ok(())
    }

    async fn run_rounds<P: Preset<W>>(&mut self, mut preset: P) -> Result<()> {
        self.started = Instant::now();
        while let Some(round) = preset.next_round(self).await? {
            self.summary.rounds += 1;
            let number = self.summary.rounds;
            self.note(format!("round {number}: {}, {}", round.name, load()));
            let result = self.run_round(&mut preset, &round).await;
            result.with_context(|| round.name.clone())?;
        }
        self.note(format!("the rounds took {:.0?}", self.elapsed()));
        preset.finish(self).await
    }

    async fn run_round<P: Preset<W>>(
        &mut self,
        preset: &mut P,
        round: &Round<P::Plan>,
    ) -> Result<()> {
        preset.before_faults(self, round).await?;
        for (index, fault) in round.faults.iter().enumerate() {
            if index > 0 {
                self.hold(round.hold_ms.clone()).await;
            }
            self.inject(fault).await?;
            if round.end == End::Never {
                self.world.as_mut().lose(fault)?;
            }
            preset.after_fault(self, fault).await?;
        }
        preset.during_faults(self, round).await?;
        self.hold(round.hold_ms.clone()).await;
        self.note("  healing");
        let world = self.world.as_mut();
        match round.end {
            End::Heal | End::Never => world.heal().await?,
            End::HealAndWait => world.heal_and_wait().await?,
        }
        preset.after_healing(self, round).await
    }
}

/// Describes the machine's load, which helps to tell an overloaded machine from a fault.
pub fn load() -> String {
    let averages = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    format!("load {}", averages.split(' ').next().unwrap_or_default())
}
