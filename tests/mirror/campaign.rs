//! Injects faults in a seeded order, and measures how long the standby takes to catch up.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::CompactionRequest;
use meridian_tests::{campaign::Campaign as Options, wait::eventually};

use crate::{
    FAULTS, REVISIONS_MIN, STALL_TIMEOUT, WRITES_PER_SECOND, compare,
    fault::{ALL, Fault},
    fixture::Fixture,
    workload::Workload,
};

/// The clusters are compared after this many faults.
const FAULTS_PER_COMPARISON: u64 = 7;

/// Maximum duration of a fault. Long ones exceed the mirror's request timeout.
const FAULT_MAX_MS: u64 = 1_500;
const LONG_FAULT_MAX_MS: u64 = 6_000;

#[derive(Debug)]
pub(crate) struct Campaign {
    pub(crate) fixture: Fixture,
    workload: Workload,
    rng: fastrand::Rng,
    /// The faults remaining in this round.
    due: Vec<Fault>,
    catch_ups: BTreeMap<String, Vec<Duration>>,
    /// The last revision compared.
    compared: i64,
}

#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) faults: u64,
    pub(crate) revisions: i64,
    writes: u64,
    took: Duration,
    catch_ups: BTreeMap<String, Vec<Duration>>,
}

impl Campaign {
    pub(crate) fn new(fixture: Fixture, options: Options) -> Result<Self> {
        let seed = options.seed;
        let rate = if options.is_timed() {
            WRITES_PER_SECOND
        } else {
            WRITES_PER_SECOND / 4
        };
        let workload = Workload::start(&fixture.home.endpoints(), rate, seed)?;
        Ok(Self {
            fixture,
            workload,
            rng: fastrand::Rng::with_seed(seed),
            due: Vec::new(),
            catch_ups: BTreeMap::new(),
            compared: 0,
        })
    }

    /// Injects faults until the time or count limit is reached, then compares everything.
    pub(crate) async fn run(&mut self, options: Options, limit: u64) -> Result<Summary> {
        let started = Instant::now();
        let first = self.fixture.write_marker().await?;
        self.compared = first;
        let mut faults = 0;
        while faults < limit && !options.is_over(started) {
            let fault = self.next_fault();
            self.inject(faults, fault, options.is_timed())
                .await
                .with_context(|| format!("{faults}: {fault:?}"))?;
            faults += 1;
            if faults % FAULTS_PER_COMPARISON == 0 {
                self.compare().await?;
                self.compact().await?;
            }
        }
        if limit >= FAULTS {
            eventually(STALL_TIMEOUT, "enough revisions exist", || async {
                let written = self.fixture.write_marker().await? - first;
                ensure!(written > REVISIONS_MIN, "{written} revisions");
                anyhow::Ok(())
            })
            .await?;
        }
        let writes = self.workload.end().await?;
        self.compare().await?;
        self.final_checks().await?;
        Ok(Summary {
            faults,
            revisions: self.compared - first,
            writes,
            took: started.elapsed(),
            catch_ups: std::mem::take(&mut self.catch_ups),
        })
    }

    /// Returns the next fault. Each round has every kind once, in random order.
    fn next_fault(&mut self) -> Fault {
        if self.due.is_empty() {
            let members = self.fixture.home.size();
            self.due = ALL
                .into_iter()
                .filter(|fault| fault.is_tolerable(members))
                .collect();
            self.rng.shuffle(&mut self.due);
        }
        self.due.pop().expect("a round is never empty")
    }

    async fn inject(&mut self, number: u64, fault: Fault, is_long: bool) -> Result<()> {
        let limit = if is_long && self.rng.u8(..4) == 0 {
            LONG_FAULT_MAX_MS
        } else {
            FAULT_MAX_MS
        };
        let time = Duration::from_millis(self.rng.u64(100..limit));
        println!("{number}: {fault:?} for {time:?}");
        fault.inject(&mut self.fixture, time, &mut self.rng).await?;
        let reverted = Instant::now();
        let revision = self.fixture.write_marker().await?;
        let caught_up = self
            .fixture
            .wait_for_revision(revision, STALL_TIMEOUT)
            .await;
        if caught_up.is_err() {
            caught_up.with_context(|| self.fixture.log_tails())?;
        }
        self.catch_ups
            .entry(format!("{fault:?}"))
            .or_default()
            .push(reverted.elapsed());
        Ok(())
    }

    /// Compares the revisions since the last comparison.
    async fn compare(&mut self) -> Result<()> {
        let until = self.fixture.write_marker().await?;
        self.fixture.wait_for_revision(until, STALL_TIMEOUT).await?;
        let between = self.rng.i64(self.compared..=until);
        let output = compare::equal(&self.fixture, self.compared, between, until).await?;
        println!("   {output}");
        self.compared = until;
        for mirror in &mut self.fixture.mirrors {
            ensure!(!mirror.process.has_exited(), "a mirror exited");
            let log = mirror.process.log();
            let error = log
                .lines()
                .find(|line| line.contains("ERROR") || line.contains("panicked"));
            ensure!(error.is_none(), "the mirror logged: {error:?}");
        }
        Ok(())
    }

    /// Occasionally compacts the revisions that have been compared.
    async fn compact(&mut self) -> Result<()> {
        if self.rng.bool() {
            let client = self
                .fixture
                .home
                .connect(self.fixture.home.leader().await?)?;
            let request = CompactionRequest {
                revision: self.compared,
                physical: false,
            };
            client.compact(request).await?;
        }
        Ok(())
    }

    /// Compares the hashes and the leases.
    async fn final_checks(&mut self) -> Result<()> {
        let mirror = &self.fixture.mirrors[0];
        mirror.wait_for_state("following", STALL_TIMEOUT).await?;
        mirror.verify(&[]).await?;
        println!(
            "   {} leases equal",
            compare::equal_leases(&self.fixture).await?
        );
        let status = mirror.status().await?;
        println!("   transactions out of order: {}", status["refused"]);
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "catch-up time after a fault in ms: n, median, max")?;
        for (kind, times) in &self.catch_ups {
            let mut times = times.clone();
            times.sort_unstable();
            let at = |index: usize| times[index].as_millis();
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
