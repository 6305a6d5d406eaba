//! One fault after the other, drawn from the seed, with the time each costs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::Campaign as Told,
    regions::{Watcher, Regions, Writers},
};

use crate::{
    RECOVERY_TIMEOUT,
    fault::{Fault, Recovery},
    figures::RecoveryTimes,
};

/// One fault in so many begins while another lasts; neither is timed then.
const OVERLAP_ONE_IN: u8 = 5;

/// After so many faults it is looked whether every region is back to its copy over the WAN.
const FAULTS_PER_COPY_CHECK: u64 = 10;

/// How many faults there were.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Totals {
    pub(crate) faults: u64,
    /// Of these, those that may have made the home choose another leader.
    pub(crate) elections: u64,
}

/// The trouble-maker.
#[derive(Debug)]
pub(crate) struct Campaign<'a> {
    regions: &'a mut Regions,
    watchers: Arc<Vec<Watcher>>,
    rng: fastrand::Rng,
    recovery: RecoveryTimes,
    elections: u64,
}

impl<'a> Campaign<'a> {
    pub(crate) fn new(regions: &'a mut Regions, watchers: &Arc<Vec<Watcher>>, seed: u64) -> Self {
        Self {
            regions,
            watchers: watchers.clone(),
            rng: fastrand::Rng::with_seed(seed),
            recovery: RecoveryTimes::default(),
            elections: 0,
        }
    }

    pub(crate) fn into_recovery_times(self) -> RecoveryTimes {
        self.recovery
    }

    /// Makes trouble until the time or the number is over; all are well again at the end.
    pub(crate) async fn run(&mut self, started: Instant, campaign: Told, faults_max: u64) -> Result<Totals> {
        let mut faults = 0;
        while faults < faults_max && !campaign.is_over(started) {
            faults += self.round(faults).await?;
            if faults % FAULTS_PER_COPY_CHECK == 0 {
                self.check_wan_copies().await?;
            }
        }
        self.check_wan_copies().await?;
        Ok(Totals {
            faults,
            elections: self.elections,
        })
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
        let fault = self.draw(&delegates).await?;
        let kind = fault.kind(&delegates);
        self.elections += u64::from(fault.may_elect());
        if self.rng.u8(..OVERLAP_ONE_IN) == 0 {
            let other = self.draw(&delegates).await?;
            if fault.can_overlap(&other) {
                println!("{number}: {kind} {fault:?} and {other:?}");
                self.elections += u64::from(other.may_elect());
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

    async fn draw(&mut self, delegates: &[usize]) -> Result<Fault> {
        let node = self.rng.usize(..self.regions.nodes.len());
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
            14 => Fault::KillEtcd(self.regions.cluster.leader().await?),
            _ => Fault::FreezeEtcd(self.regions.cluster.leader().await?),
        })
    }

    fn partition(&mut self, delegate: usize) -> Result<Fault> {
        let region = self.regions.nodes[delegate].region.clone();
        let mut members = self.regions.nodes_in(&region);
        members.retain(|n| *n != delegate);
        let member = self.rng.choice(members).context("a member")?;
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
        let kind = format!("{kind}, over");
        self.measure_recovery(since, &kind, |_| true).await
    }

    async fn inject_two(&mut self, fault: Fault, other: Fault) -> Result<()> {
        fault.inject(self.regions)?;
        self.hold_fault().await;
        other.inject(self.regions)?;
        self.hold_fault().await;
        fault.undo(self.regions).await?;
        other.undo(self.regions).await?;
        let revision = Writers::mark(&self.regions.cluster.endpoints()).await?;
        for watcher in self.watchers.iter() {
            watcher.wait_for(revision, RECOVERY_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Lets a fault last for a while.
    async fn hold_fault(&mut self) {
        let millis = self.rng.u64(100..1_200);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    /// The home commits a revision; when it has reached these nodes is noted, counted from `since`, or from
    /// when the home had it: how long the home is away itself is not for the link to answer.
    async fn measure_recovery(
        &mut self,
        since: Instant,
        kind: &str,
        includes: impl Fn(usize) -> bool,
    ) -> Result<()> {
        let revision = Writers::mark(&self.regions.cluster.endpoints()).await?;
        let home_was_away = kind.starts_with("etcd");
        let since = if home_was_away { Instant::now() } else { since };
        let awaited = self.watchers.iter().enumerate().filter(|(n, _)| includes(*n));
        let awaited = awaited.map(|(_, watcher)| async {
            let seen = watcher.wait_for(revision, RECOVERY_TIMEOUT).await?;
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
