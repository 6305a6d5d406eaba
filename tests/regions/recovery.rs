//! After any fault of a delegate, the other nodes continue and no watcher misses a revision.
//!
//! Recovery times depend on the machine, so they are only printed. The simulation enforces the 2 s target.

use std::{
    future::Future,
    pin::Pin,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use meridian_tests::{
    installation::{Installation, Plan},
    wan::{Conditions, Gate, Port},
    watcher::Watcher,
    writers::Writers,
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

type Fault = for<'a> fn(&'a mut Installation) -> Injection<'a>;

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
    regions: Installation,
    watchers: Vec<Watcher>,
    from: i64,
    load: Writers,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let far = Conditions::half_of(Duration::from_millis(220));
        let plan = Plan::one_site(&[("eu", 3), ("ap", 1)])?.with_wan(far);
        let regions = Installation::start(&plan).await?;
        for region in ["eu", "ap"] {
            regions.wait_for_delegate(region).await?;
        }
        let (watchers, from) = watch_all(&regions).await?;
        let load = Writers::start(&regions.clusters[0].endpoints(), WRITES_PER_SECOND, 5)?;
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
async fn run_faults(faults: &[(&'static str, Fault, Fault)]) -> Result<()> {
    let mut fixture = Fixture::start().await?;
    let mut times = Vec::new();
    for (what, fault, repair) in faults {
        times.push((*what, fixture.after(what, *fault).await?));
        fixture.after("  repaired", *repair).await?;
        for region in ["eu", "ap"] {
            fixture.regions.wait_for_delegate(region).await?;
        }
    }
    fixture.end().await?;
    report_slow(&times);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_recovers_from_delegate_faults() -> Result<()> {
    run_faults(&[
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
    ])
    .await
}

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident($regions:ident) $body:block)*) => {$(
        $(#[$doc])*
        fn $name($regions: &mut Installation) -> Injection<'_> {
            Box::pin(async move { $body })
        }
    )*};
}

faults! {
    kill_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.gateways[delegate].process.kill();
        all_continue_except(delegate)
    }

    stop_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.gateways[delegate].process.terminate()?;
        all_continue_except(delegate)
    }

    freeze_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.gateways[delegate].process.freeze()?;
        all_continue_except(delegate)
    }

    /// A third of the bandwidth that the load needs.
    slow_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        let node = &regions.gateways[delegate];
        let slow = Conditions { bytes_per_second: Some(3_000), ..node.wan().conditions };
        node.wan().set_uplink_directions(node.wan().conditions, slow);
        all_continue_except(delegate)
    }

    cut_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.gateways[delegate].wan().gate_uplink(Gate::Cut);
        all_continue_except(delegate)
    }

    partition_members(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.gateways[delegate].wan().gate(Port::Relay, Gate::Cut);
        all_continue()
    }

    partition_member(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.partition(delegate, regions.member("eu").await?);
        all_continue()
    }

    rejoin(regions) {
        for one in 0..regions.gateways.len() {
            (0..one).for_each(|other| regions.rejoin(one, other));
        }
        all_continue()
    }

    restart_stopped(regions) {
        for n in 0..regions.gateways.len() {
            regions.gateways[n].process.wait_stopped().await?;
            regions.gateways[n].process.launch()?;
        }
        regions.ready().await?;
        from_now_on()
    }

    thaw(regions) {
        for node in &regions.gateways {
            node.process.thaw()?;
        }
        all_continue()
    }

    restore_bandwidth(regions) {
        for node in &regions.gateways {
            node.wan().restore_uplink();
        }
        all_continue()
    }

    heal(regions) {
        for node in &regions.gateways {
            node.wan().gate_uplink(Gate::Open);
            node.wan().gate(Port::Relay, Gate::Open);
        }
        all_continue()
    }
}
