//! One fault after the other, drawn from the seed, with how long it took until the standby was level.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::CompactionRequest;
use meridian_tests::{campaign::Campaign as Told, wait::eventually};

use crate::{
    FAULTS, REVISIONS, STUCK, WRITES_PER_SECOND,
    fault::{ALL, Fault},
    judge,
    workload::Workload,
    world::World,
};

/// After so many faults all that happened since the last time is compared.
const JUDGED_EVERY: u64 = 7;

/// A fault lasts so long at the most; beyond what an etcd waits for a proposal, some of them.
const LASTS_MS: u64 = 1_500;
const LASTS_LONG_MS: u64 = 6_000;

/// The trouble-maker.
#[derive(Debug)]
pub(crate) struct Campaign {
    pub(crate) world: World,
    workload: Workload,
    chances: fastrand::Rng,
    /// Faults of the round under way.
    due: Vec<Fault>,
    figures: BTreeMap<String, Vec<Duration>>,
    /// Compared up to here.
    judged: i64,
}

/// What there was.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) faults: u64,
    pub(crate) revisions: i64,
    writes: u64,
    took: Duration,
    figures: BTreeMap<String, Vec<Duration>>,
}

impl Campaign {
    pub(crate) fn new(world: World, told: Told) -> Result<Self> {
        let seed = told.seed;
        let pace = if told.is_timed() {
            WRITES_PER_SECOND
        } else {
            WRITES_PER_SECOND / 4
        };
        let workload = Workload::start(&world.home.endpoints(), pace, seed)?;
        Ok(Self {
            world,
            workload,
            chances: fastrand::Rng::with_seed(seed),
            due: Vec::new(),
            figures: BTreeMap::new(),
            judged: 0,
        })
    }

    /// Makes trouble until the time or the number is over, then compares everything.
    pub(crate) async fn run(&mut self, told: Told, most: u64) -> Result<Ended> {
        let started = Instant::now();
        let begun = self.world.mark().await?;
        self.judged = begun;
        let mut faults = 0;
        while faults < most && !told.is_over(started) {
            let fault = self.draw();
            self.one(faults, fault, told.is_timed())
                .await
                .with_context(|| format!("{faults}: {fault:?}"))?;
            faults += 1;
            if faults % JUDGED_EVERY == 0 {
                self.judge().await?;
                self.compact().await?;
            }
        }
        if most >= FAULTS {
            eventually(STUCK, "enough is written", || async {
                let written = self.world.mark().await? - begun;
                ensure!(written > REVISIONS, "{written} revisions");
                anyhow::Ok(())
            })
            .await?;
        }
        let writes = self.workload.end().await?;
        self.judge().await?;
        self.finally().await?;
        Ok(Ended {
            faults,
            revisions: self.judged - begun,
            writes,
            took: started.elapsed(),
            figures: std::mem::take(&mut self.figures),
        })
    }

    /// Each kind once, in an order of the seed's, then again in another.
    fn draw(&mut self) -> Fault {
        if self.due.is_empty() {
            let members = self.world.home.size();
            self.due = ALL
                .into_iter()
                .filter(|fault| fault.suits(members))
                .collect();
            self.chances.shuffle(&mut self.due);
        }
        self.due.pop().expect("there are kinds")
    }

    async fn one(&mut self, number: u64, fault: Fault, is_long: bool) -> Result<()> {
        let most = if is_long && self.chances.u8(..4) == 0 {
            LASTS_LONG_MS
        } else {
            LASTS_MS
        };
        let time = Duration::from_millis(self.chances.u64(100..most));
        println!("{number}: {fault:?} for {time:?}");
        fault
            .happen(&mut self.world, time, &mut self.chances)
            .await?;
        let over = Instant::now();
        let revision = self.world.mark().await?;
        let level = self.world.reaches(revision, STUCK).await;
        if level.is_err() {
            level.with_context(|| self.world.log_tails())?;
        }
        self.figures
            .entry(format!("{fault:?}"))
            .or_default()
            .push(over.elapsed());
        Ok(())
    }

    /// All that happened since the last time.
    async fn judge(&mut self) -> Result<()> {
        let until = self.world.mark().await?;
        self.world.reaches(until, STUCK).await?;
        let between = self.chances.i64(self.judged..=until);
        let said = judge::equal(&self.world, self.judged, between, until).await?;
        println!("   {said}");
        self.judged = until;
        for mirror in &mut self.world.mirrors {
            ensure!(!mirror.machine.has_ended(), "a mirror has ended by itself");
            let log = mirror.machine.log();
            let wrong = log
                .lines()
                .find(|line| line.contains("ERROR") || line.contains("panicked"));
            ensure!(wrong.is_none(), "it said: {wrong:?}");
        }
        Ok(())
    }

    /// The home forgets what has been compared; now and then.
    async fn compact(&mut self) -> Result<()> {
        if self.chances.bool() {
            let client = self.world.home.connect(self.world.home.leader().await?)?;
            let request = CompactionRequest {
                revision: self.judged,
                physical: false,
            };
            client.compact(request).await?;
        }
        Ok(())
    }

    /// What is compared once.
    async fn finally(&mut self) -> Result<()> {
        let mirror = &self.world.mirrors[0];
        mirror.wait_for_state("following", STUCK).await?;
        println!("   {}", judge::equal_hashes(&self.world, mirror).await?);
        println!(
            "   {} leases equal",
            judge::equal_leases(&self.world).await?
        );
        let status = mirror.status().await?;
        println!("   refused, as another was first: {}", status["refused"]);
        Ok(())
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "from a fault's end until the standby was level, ms: n, median, max"
        )?;
        for (kind, times) in &self.figures {
            let mut times = times.clone();
            times.sort_unstable();
            let at = |place: usize| times[place].as_millis();
            writeln!(
                f,
                "  {kind:<24} {:>4} {:>6} {:>6}",
                times.len(),
                at((times.len() - 1) / 2),
                at(times.len() - 1)
            )?;
        }
        write!(
            f,
            "{} faults, {} writes, {} revisions in {:.0?}",
            self.faults, self.writes, self.revisions, self.took
        )
    }
}
