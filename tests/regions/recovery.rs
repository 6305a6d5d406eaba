//! After any fault of a delegate or hub, the other nodes continue and no watcher misses a revision.
//!
//! Recovery times depend on the machine, so they are only printed. The simulation enforces the 2 s target.

use std::{
    future::Future,
    pin::Pin,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    regions::{Regions, RegionsPlan, Watcher, Writers},
    wait::{TIMEOUT, eventually},
    wan::{Conditions, Gate, Network},
};

use crate::{STALL_TIMEOUT, verify_watchers, watch_all, write_marker};

const RECOVERY_TARGET: Duration = Duration::from_secs(2);

const WRITES_PER_SECOND: u32 = 50;

struct Effect {
    /// Nodes that are not expected to recover during the fault.
    disabled: Vec<usize>,
    /// When recovery became possible, if that is later than the start of the fault.
    since: Option<Instant>,
}

type Injection<'a> = Pin<Box<dyn Future<Output = Result<Effect>> + 'a>>;

type Fault = for<'a> fn(&'a mut Regions) -> Injection<'a>;

fn all_continue() -> Result<Effect> {
    Ok(Effect {
        disabled: Vec::new(),
        since: None,
    })
}

fn all_continue_except(node: usize) -> Result<Effect> {
    Ok(Effect {
        disabled: vec![node],
        since: None,
    })
}

fn from_now_on() -> Result<Effect> {
    Ok(Effect {
        disabled: Vec::new(),
        since: Some(Instant::now()),
    })
}

struct Fixture {
    regions: Regions,
    watchers: Vec<Watcher>,
    from: i64,
    load: Writers,
}

impl Fixture {
    async fn start(hubs: usize) -> Result<Self> {
        let far = Conditions::half_of(Duration::from_millis(220));
        let plan = RegionsPlan::new(&[("eu", 3), ("ap", 1)])?
            .hubs(hubs)
            .with_wan(far);
        let regions = Regions::start(&plan).await?;
        for region in ["eu", "ap"] {
            regions.wait_settled(region).await?;
        }
        let (watchers, from) = watch_all(&regions).await?;
        let load = Writers::start(&regions.cluster.endpoints(), WRITES_PER_SECOND, 5)?;
        Ok(Self {
            regions,
            watchers,
            from,
            load,
        })
    }

    /// Injects a fault. Returns the time until the slowest unaffected node sees a newer revision.
    async fn after(&mut self, what: &str, fault: Fault) -> Result<Duration> {
        let started = Instant::now();
        let Effect { disabled, since } = fault(&mut self.regions).await?;
        let since = since.unwrap_or(started);
        let revision = write_marker(&self.regions).await?;
        let mut slowest = Duration::ZERO;
        for (n, watcher) in self.watchers.iter().enumerate() {
            if !disabled.contains(&n) {
                let seen = watcher.wait_for(revision, STALL_TIMEOUT).await;
                let seen = seen.with_context(|| format!("{what}\n{}", self.regions.log_tails()))?;
                slowest = slowest.max(seen - since);
            }
        }
        println!("{what}: {} ms", slowest.as_millis());
        Ok(slowest)
    }

    async fn end(self) -> Result<()> {
        self.load.stop().await?;
        verify_watchers(&self.regions, self.watchers, self.from).await?;
        Ok(())
    }
}

fn report_slow(times: &[(&str, Duration)]) {
    let late = times.iter().filter(|(_, time)| *time > RECOVERY_TARGET);
    late.for_each(|(what, time)| println!("later than {RECOVERY_TARGET:?}: {what}, {time:?}"));
}

/// Injects and repairs each fault in turn.
async fn run_faults(hubs: usize, faults: &[(&'static str, Fault, Fault)]) -> Result<()> {
    let (mut fixture, mut times) = (Fixture::start(hubs).await?, Vec::new());
    for (what, fault, repair) in faults {
        times.push((*what, fixture.after(what, *fault).await?));
        fixture.after("  repaired", *repair).await?;
        for region in ["eu", "ap"] {
            fixture.regions.wait_settled(region).await?;
        }
    }
    fixture.end().await?;
    report_slow(&times);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_recovers_from_delegate_faults() -> Result<()> {
    run_faults(
        1,
        &[
            ("the delegate is killed", kill_delegate, restart_stopped),
            ("the delegate is frozen", freeze_delegate, thaw),
            ("the delegate shuts down", stop_delegate, restart_stopped),
            (
                "the delegate's WAN is slow",
                slow_delegate,
                restore_bandwidth,
            ),
            ("the delegate loses the WAN", cut_delegate, heal),
            ("all members lose the delegate", partition_members, heal),
            ("one member loses the delegate", partition_member, rejoin),
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_recover_from_hub_faults() -> Result<()> {
    run_faults(
        2,
        &[
            ("the first hub is killed", kill_hub, restart_stopped),
            ("the hub in use is frozen", freeze_hub, thaw),
            ("the first hub is unreachable", cut_hub, heal),
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_resume_when_the_only_hub_returns() -> Result<()> {
    run_faults(
        1,
        &[
            ("the hub was restarted", restart_hub, nothing),
            ("the hub was frozen for a second", pause_hub, nothing),
            (
                "the hub was frozen for six seconds",
                pause_hub_long,
                nothing,
            ),
            ("the WAN was cut for six seconds", cut_all, nothing),
        ],
    )
    .await
}

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident($regions:ident) $body:block)*) => {$(
        $(#[$doc])*
        fn $name($regions: &mut Regions) -> Injection<'_> {
            Box::pin(async move { $body })
        }
    )*};
}

faults! {
    nothing(_regions) { all_continue() }

    kill_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].process.kill();
        all_continue_except(delegate)
    }

    stop_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].process.terminate()?;
        all_continue_except(delegate)
    }

    freeze_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].process.freeze()?;
        all_continue_except(delegate)
    }

    /// A third of the bandwidth that the load needs.
    slow_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        let node = &regions.nodes[delegate];
        let slow = Conditions { bytes_per_second: Some(3_000), ..node.conditions() };
        node.wans.iter().for_each(|wan| wan.set_directions(node.conditions(), slow));
        all_continue_except(delegate)
    }

    cut_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].gate_wan(Gate::Cut);
        all_continue_except(delegate)
    }

    partition_members(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].lan.gate(Gate::Cut);
        all_continue()
    }

    partition_member(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.partition(delegate, regions.member("eu").await?);
        all_continue()
    }

    rejoin(regions) {
        for one in 0..regions.nodes.len() {
            (0..one).for_each(|other| regions.rejoin(one, other));
        }
        all_continue()
    }

    restart_stopped(regions) {
        for n in 0..regions.nodes.len() {
            regions.nodes[n].process.wait_stopped().await?;
            regions.nodes[n].process.launch()?;
        }
        for n in 0..regions.hubs.len() {
            regions.hubs[n].process.launch()?;
            regions.hubs[n].process.ready().await?;
        }
        regions.ready().await?;
        from_now_on()
    }

    thaw(regions) {
        for node in &regions.nodes {
            node.process.thaw()?;
        }
        for hub in &regions.hubs {
            hub.process.thaw()?;
        }
        all_continue()
    }

    restore_bandwidth(regions) {
        for node in &regions.nodes {
            node.wans.iter().for_each(|wan| wan.set(node.conditions()));
        }
        all_continue()
    }

    heal(regions) {
        for node in &regions.nodes {
            node.gate_wan(Gate::Open);
            node.lan.set(Network::Normal);
        }
        all_continue()
    }

    kill_hub(regions) {
        let hub = in_use(regions).await?;
        regions.hubs[hub].process.kill();
        all_continue()
    }

    freeze_hub(regions) {
        let hub = in_use(regions).await?;
        regions.hubs[hub].process.freeze()?;
        all_continue()
    }

    cut_hub(regions) {
        let hub = in_use(regions).await?;
        for node in &regions.nodes {
            node.wans[hub].gate(Gate::Cut);
        }
        all_continue()
    }

    restart_hub(regions) {
        regions.hubs[0].process.kill();
        regions.hubs[0].process.launch()?;
        regions.hubs[0].process.ready().await?;
        from_now_on()
    }

    pause_hub(regions) {
        regions.hubs[0].process.freeze()?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        regions.hubs[0].process.thaw()?;
        from_now_on()
    }

    pause_hub_long(regions) {
        regions.hubs[0].process.freeze()?;
        tokio::time::sleep(Duration::from_secs(6)).await;
        regions.hubs[0].process.thaw()?;
        from_now_on()
    }

    cut_all(regions) {
        regions.nodes.iter().for_each(|node| node.gate_wan(Gate::Cut));
        tokio::time::sleep(Duration::from_secs(6)).await;
        regions.nodes.iter().for_each(|node| node.gate_wan(Gate::Open));
        from_now_on()
    }
}

/// The hub that `ap` uses.
async fn in_use(regions: &Regions) -> Result<usize> {
    let lone = *regions.nodes_in("ap").first().context("a node of ap")?;
    eventually(TIMEOUT, "ap is linked to a hub", || async {
        let link = regions.nodes[lone].process.link().await?;
        let hub = link.hub()?;
        let found = regions.hubs.iter().position(|h| h.process.name == hub);
        found.with_context(|| format!("{hub} is not a hub"))
    })
    .await
}

/// Waits until every node uses the hub `expected`.
async fn all_at(regions: &Regions, expected: usize) -> Result<()> {
    let name = &regions.hubs[expected].process.name;
    eventually(
        TIMEOUT,
        &format!("all nodes are linked to {name}"),
        || async {
            for node in &regions.nodes {
                let link = node.process.link().await?;
                ensure!(
                    link.hub()? == name,
                    "{}: {}",
                    node.process.name,
                    link.hub()?
                );
            }
            anyhow::Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_use_the_first_reachable_hub() -> Result<()> {
    let plan = RegionsPlan::new(&[("eu", 2), ("ap", 1)])?.hubs(2);
    let mut regions = Regions::start(&plan).await?;
    all_at(&regions, 0).await?;
    regions.hubs[0].process.kill();
    all_at(&regions, 1).await?;
    // A node that starts while the first hub is down also uses the second.
    let late = regions.add("ap")?;
    regions.nodes[late].process.ready().await?;
    all_at(&regions, 1).await?;
    regions.hubs[0].process.launch()?;
    regions.hubs[0].process.ready().await?;
    regions
        .nodes
        .iter()
        .for_each(|node| node.wans[1].gate(Gate::Cut));
    all_at(&regions, 0).await?;
    for region in ["eu", "ap"] {
        regions.wait_settled(region).await?;
    }
    Ok(())
}
