//! Goal: whatever happens to a delegate or a hub, the log goes on for all that it does not silence, and
//! nobody misses a revision, at a round trip of 220 ms. How soon, against the two seconds that are
//! promised, is printed: the simulation holds to them in virtual time, `xtask faults` measures them.
//!
//! Method: one fault at a time; from its very moment on until each watcher that it does not silence has seen
//! a revision that the home committed after it. All watchers must have seen all at the end.

use std::{
    future::Future,
    pin::Pin,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use meridian_tests::{
    regions::{Watcher, Regions, RegionsPlan, Writers},
    wait::{TIMEOUT, eventually},
    wan::{Conditions, Gate, Network},
};

use crate::{STALL_TIMEOUT, exclusive, watch_all, verify_watchers, write_marker};

/// What is promised; a machine that is shared may be later, and this test judges no machine.
const RECOVERY_TARGET: Duration = Duration::from_secs(2);

const WRITES_PER_SECOND: u32 = 50;

/// What a fault did.
struct Effect {
    /// Nodes that it silences itself.
    disabled: Vec<usize>,
    /// From when on the time counts, if not from its beginning.
    since: Option<Instant>,
}

type Making<'a> = Pin<Box<dyn Future<Output = Result<Effect>> + 'a>>;

type Fault = for<'a> fn(&'a mut Regions) -> Making<'a>;

/// All nodes must go on.
fn all_continue() -> Result<Effect> {
    Ok(Effect {
        disabled: Vec::new(),
        since: None,
    })
}

/// All but this one must go on.
fn all_continue_except(node: usize) -> Result<Effect> {
    Ok(Effect {
        disabled: vec![node],
        since: None,
    })
}

/// All must go on from now on: before, none could.
fn from_now_on() -> Result<Effect> {
    Ok(Effect {
        disabled: Vec::new(),
        since: Some(Instant::now()),
    })
}

struct World {
    regions: Regions,
    followers: Vec<Watcher>,
    from: i64,
    load: Writers,
}

impl World {
    async fn start(hubs: usize) -> Result<Self> {
        let far = Conditions::half_of(Duration::from_millis(220));
        let plan = RegionsPlan::new(&[("eu", 3), ("ap", 1)])?
            .hubs(hubs)
            .with_wan(far);
        let regions = Regions::start(&plan).await?;
        for region in ["eu", "ap"] {
            regions.wait_settled(region).await?;
        }
        let (followers, from) = watch_all(&regions).await?;
        let load = Writers::start(&regions.cluster.endpoints(), WRITES_PER_SECOND, 5)?;
        Ok(Self {
            regions,
            followers,
            from,
            load,
        })
    }

    /// Makes a fault, and waits for a revision after it at every node that is not silenced; how long that
    /// took at the slowest.
    async fn after(&mut self, what: &str, fault: Fault) -> Result<Duration> {
        let started = Instant::now();
        let Effect { disabled, since } = fault(&mut self.regions).await?;
        let since = since.unwrap_or(started);
        let revision = write_marker(&self.regions).await?;
        let mut slowest = Duration::ZERO;
        for (n, follower) in self.followers.iter().enumerate() {
            if !disabled.contains(&n) {
                let seen = follower.wait_for(revision, STALL_TIMEOUT).await;
                let seen = seen.with_context(|| format!("{what}\n{}", self.regions.log_tails()))?;
                slowest = slowest.max(seen - since);
            }
        }
        println!("{what}: {} ms", slowest.as_millis());
        Ok(slowest)
    }

    async fn end(self) -> Result<()> {
        self.load.stop().await?;
        verify_watchers(&self.regions, self.followers, self.from).await?;
        Ok(())
    }
}

fn report_slow(times: &[(&str, Duration)]) {
    let late = times.iter().filter(|(_, time)| *time > RECOVERY_TARGET);
    late.for_each(|(what, time)| println!("later than {RECOVERY_TARGET:?}: {what}, {time:?}"));
}

/// Runs faults of one world one after the other, each followed by its remedy.
async fn run_faults(hubs: usize, faults: &[(&'static str, Fault, Fault)]) -> Result<()> {
    let _exclusive = exclusive().await;
    let (mut world, mut times) = (World::start(hubs).await?, Vec::new());
    for (what, fault, repair) in faults {
        times.push((*what, world.after(what, *fault).await?));
        world.after("  and it is over", *repair).await?;
        for region in ["eu", "ap"] {
            world.regions.wait_settled(region).await?;
        }
    }
    world.end().await?;
    report_slow(&times);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_recovers_from_delegate_faults() -> Result<()> {
    run_faults(
        1,
        &[
            ("the delegate is killed", kill_delegate, revive),
            ("the delegate is frozen", freeze_delegate, thaw),
            ("the delegate is told to stop", stop_delegate, revive),
            ("the delegate's way is slow", slow_delegate, quick),
            ("the delegate is cut off the WAN", cut_delegate, mend),
            ("its members do not hear the delegate", deafen, mend),
            ("one member does not hear the delegate", part, rejoin),
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_recover_from_hub_faults() -> Result<()> {
    run_faults(
        2,
        &[
            ("the first hub is killed", kill_hub, revive),
            ("the hub in use is frozen", freeze_hub, thaw),
            ("every way to the first hub is cut", cut_hub, mend),
        ],
    )
    .await
}

/// The only hub is away; what counts is how soon all goes on once it is there again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_resume_when_the_only_hub_returns() -> Result<()> {
    run_faults(
        1,
        &[
            ("the hub was restarted", restart_hub, nothing),
            ("the hub was frozen for a second", hold_hub, nothing),
            ("the hub was frozen for six seconds", hold_hub_long, nothing),
            ("the WAN was cut for six seconds", cut_all, nothing),
        ],
    )
    .await
}

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident($regions:ident) $body:block)*) => {$(
        $(#[$doc])*
        fn $name($regions: &mut Regions) -> Making<'_> {
            Box::pin(async move { $body })
        }
    )*};
}

faults! {
    nothing(_regions) { all_continue() }

    kill_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].machine.kill();
        all_continue_except(delegate)
    }

    stop_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].machine.terminate()?;
        all_continue_except(delegate)
    }

    freeze_delegate(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].machine.freeze()?;
        all_continue_except(delegate)
    }

    /// Its own way brings 3 kB/s; what the load needs is three times that.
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

    deafen(regions) {
        let delegate = regions.delegate("eu").await?;
        regions.nodes[delegate].lan.gate(Gate::Cut);
        all_continue()
    }

    part(regions) {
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

    /// Whoever was killed is back.
    revive(regions) {
        for n in 0..regions.nodes.len() {
            regions.nodes[n].machine.stopped().await?;
            regions.nodes[n].machine.launch()?;
        }
        for n in 0..regions.hubs.len() {
            regions.hubs[n].machine.launch()?;
            regions.hubs[n].machine.ready().await?;
        }
        regions.ready().await?;
        from_now_on()
    }

    thaw(regions) {
        for node in &regions.nodes {
            node.machine.thaw()?;
        }
        for hub in &regions.hubs {
            hub.machine.thaw()?;
        }
        all_continue()
    }

    quick(regions) {
        for node in &regions.nodes {
            node.wans.iter().for_each(|wan| wan.set(node.conditions()));
        }
        all_continue()
    }

    mend(regions) {
        for node in &regions.nodes {
            node.gate_wan(Gate::Open);
            node.lan.set(Network::Normal);
        }
        all_continue()
    }

    kill_hub(regions) {
        let hub = in_use(regions).await?;
        regions.hubs[hub].machine.kill();
        all_continue()
    }

    freeze_hub(regions) {
        let hub = in_use(regions).await?;
        regions.hubs[hub].machine.freeze()?;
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
        regions.hubs[0].machine.kill();
        regions.hubs[0].machine.launch()?;
        regions.hubs[0].machine.ready().await?;
        from_now_on()
    }

    hold_hub(regions) {
        regions.hubs[0].machine.freeze()?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        regions.hubs[0].machine.thaw()?;
        from_now_on()
    }

    hold_hub_long(regions) {
        regions.hubs[0].machine.freeze()?;
        tokio::time::sleep(Duration::from_secs(6)).await;
        regions.hubs[0].machine.thaw()?;
        from_now_on()
    }

    cut_all(regions) {
        regions.nodes.iter().for_each(|node| node.gate_wan(Gate::Cut));
        tokio::time::sleep(Duration::from_secs(6)).await;
        regions.nodes.iter().for_each(|node| node.gate_wan(Gate::Open));
        from_now_on()
    }
}

/// The hub that `ap` is linked to.
async fn in_use(regions: &Regions) -> Result<usize> {
    let lone = *regions.nodes_in("ap").first().context("a node of ap")?;
    eventually(TIMEOUT, "ap is linked to a hub", || async {
        let link = regions.nodes[lone].machine.link().await?;
        let hub = link.hub()?;
        let found = regions.hubs.iter().position(|h| h.machine.name == hub);
        found.with_context(|| format!("{hub} is no hub"))
    })
    .await
}
