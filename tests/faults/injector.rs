//! Injects random faults and measures the recovery from each.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::Campaign, installation::Installation, wait::TIMEOUT, watcher::Watcher,
    writers::Writers,
};

use crate::fault::{Fault, Recovery};

/// The first revision after a fault should reach all nodes within this time.
const RECOVERY_TARGET: Duration = Duration::from_secs(2);

/// One in this many faults overlaps with another. Their recovery is not measured.
const OVERLAP_ONE_IN: u8 = 5;

const FAULTS_PER_COPY_CHECK: u64 = 10;

#[derive(Debug)]
pub(crate) struct Injector<'a> {
    regions: &'a mut Installation,
    watchers: Arc<Vec<Watcher>>,
    rng: fastrand::Rng,
    recovery: RecoveryTimes,
}

impl<'a> Injector<'a> {
    pub(crate) fn new(
        regions: &'a mut Installation,
        watchers: &Arc<Vec<Watcher>>,
        seed: u64,
    ) -> Self {
        Self {
            regions,
            watchers: watchers.clone(),
            rng: fastrand::Rng::with_seed(seed),
            recovery: RecoveryTimes::default(),
        }
    }

    pub(crate) fn into_recovery_times(self) -> RecoveryTimes {
        self.recovery
    }

    /// Injects faults until the time limit or `faults_max` is reached. All faults are undone at the end.
    /// Returns their number.
    pub(crate) async fn run(
        &mut self,
        started: Instant,
        campaign: Campaign,
        faults_max: u64,
    ) -> Result<u64> {
        let mut faults = 0;
        while faults < faults_max && !campaign.is_over(started) {
            faults += self.round(faults).await?;
            if faults % FAULTS_PER_COPY_CHECK == 0 {
                self.check_wan_copies().await?;
            }
        }
        self.check_wan_copies().await?;
        Ok(faults)
    }

    async fn check_wan_copies(&self) -> Result<()> {
        for region in ["eu", "ap", "sa"] {
            self.regions.wait_one_copy_per_hub(region).await?;
        }
        Ok(())
    }

    async fn round(&mut self, number: u64) -> Result<u64> {
        let mut delegates = Vec::new();
        for region in ["eu", "ap", "sa"] {
            delegates.push(self.regions.delegate(region).await?);
        }
        let fault = self.random_fault(&delegates).await?;
        let kind = fault.kind(&delegates);
        if self.rng.u8(..OVERLAP_ONE_IN) == 0 {
            let other = self.random_fault(&delegates).await?;
            if fault.can_overlap(&other) {
                println!("{number}: {kind} {fault:?} and {other:?}");
                self.inject_two(fault, other)
                    .await
                    .with_context(|| format!("{fault:?} and {other:?}"))?;
                return Ok(2);
            }
        }
        println!("{number}: {kind} {fault:?}");
        self.inject_one(fault, &kind)
            .await
            .with_context(|| format!("{kind}: {fault:?}"))?;
        Ok(1)
    }

    async fn random_fault(&mut self, delegates: &[usize]) -> Result<Fault> {
        let node = self.rng.usize(..self.regions.gateways.len());
        let hub = self.rng.usize(..self.regions.hubs.len());
        let delegate = delegates[self.rng.usize(..delegates.len())];
        // The first two regions have members.
        let with_members = delegates[self.rng.usize(..2)];
        Ok(match self.rng.u8(..16) {
            0 => Fault::KillHub(hub),
            1 => Fault::FreezeHub(hub),
            2..4 => Fault::KillNode(delegate),
            4..6 => Fault::FreezeNode(delegate),
            6 => Fault::KillNode(node),
            7 => Fault::FreezeNode(node),
            8 => Fault::CutNode(delegate),
            9 => Fault::CutNode(node),
            10..12 => Fault::CutPair(node, hub),
            12 => self.partition(with_members)?,
            13 => Fault::CutDelegate(with_members),
            14 => Fault::KillEtcd(self.regions.clusters[0].leader().await?),
            _ => Fault::FreezeEtcd(self.regions.clusters[0].leader().await?),
        })
    }

    fn partition(&mut self, delegate: usize) -> Result<Fault> {
        let region = self.regions.gateways[delegate].region.clone();
        let mut members = self.regions.gateways_in(&region);
        members.retain(|n| *n != delegate);
        let member = self
            .rng
            .choice(members)
            .context("the region has no other member")?;
        Ok(Fault::Partition(delegate, member))
    }

    async fn inject_one(&mut self, fault: Fault, kind: &str) -> Result<()> {
        let since = Instant::now();
        fault.inject(self.regions)?;
        if fault.recovery() == Recovery::DuringFault {
            let victim = fault.victim();
            self.measure_recovery(since, kind, |n| Some(n) != victim)
                .await?;
        }
        self.hold_fault().await;
        fault.undo(self.regions).await?;
        let since = Instant::now();
        let kind = format!("{kind}, undone");
        self.measure_recovery(since, &kind, |_| true).await
    }

    async fn inject_two(&mut self, fault: Fault, other: Fault) -> Result<()> {
        fault.inject(self.regions)?;
        self.hold_fault().await;
        other.inject(self.regions)?;
        self.hold_fault().await;
        fault.undo(self.regions).await?;
        other.undo(self.regions).await?;
        let revision = Writers::write_marker(&self.regions.clusters[0].endpoints()).await?;
        for watcher in self.watchers.iter() {
            watcher.wait_for(revision, TIMEOUT).await?;
        }
        Ok(())
    }

    async fn hold_fault(&mut self) {
        let millis = self.rng.u64(100..1_200);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    /// Commits a revision and records how long after `since` it reaches the selected nodes. For etcd faults,
    /// the time starts at the commit, because the home's own downtime does not count.
    async fn measure_recovery(
        &mut self,
        since: Instant,
        kind: &str,
        includes: impl Fn(usize) -> bool,
    ) -> Result<()> {
        let revision = Writers::write_marker(&self.regions.clusters[0].endpoints()).await?;
        let is_etcd_fault = kind.starts_with("etcd");
        let since = if is_etcd_fault { Instant::now() } else { since };
        let awaited = self
            .watchers
            .iter()
            .enumerate()
            .filter(|(n, _)| includes(*n));
        let awaited = awaited.map(|(_, watcher)| async {
            let seen = watcher.wait_for(revision, TIMEOUT).await?;
            anyhow::Ok((watcher.name.as_str(), seen))
        });
        for seen in futures_util::future::join_all(awaited).await {
            let (name, at) = seen?;
            self.recovery
                .record(kind, name, at.saturating_duration_since(since));
        }
        let failed = self.watchers.iter().find(|watcher| watcher.has_failed());
        ensure!(failed.is_none(), "a watcher has ended: {failed:?}");
        Ok(())
    }
}

/// Recovery times by kind of fault.
#[derive(Debug, Default)]
pub(crate) struct RecoveryTimes {
    times: BTreeMap<String, Vec<Duration>>,
    late: Vec<String>,
}

impl RecoveryTimes {
    pub(crate) fn record(&mut self, kind: &str, node: &str, time: Duration) {
        self.times.entry(kind.to_owned()).or_default().push(time);
        if time > RECOVERY_TARGET {
            self.late
                .push(format!("{kind}: {node} after {} ms", time.as_millis()));
        }
    }

    pub(crate) fn verify(&self) -> Result<()> {
        ensure!(
            self.late.is_empty(),
            "{} recoveries took longer than {RECOVERY_TARGET:?}:\n{}",
            self.late.len(),
            self.late.join("\n")
        );
        Ok(())
    }
}

impl fmt::Display for RecoveryTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "first revision after a fault, ms: n, median, p99, max")?;
        for (kind, times) in &self.times {
            let mut times = times.clone();
            times.sort_unstable();
            let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize].as_millis();
            writeln!(
                f,
                "  {kind:<44} {:>5} {:>6} {:>6} {:>6}",
                times.len(),
                at(0.5),
                at(0.99),
                at(1.0)
            )?;
        }
        Ok(())
    }
}
