//! `cargo xtask campaign mirror-faults`: a standby ends up with every event, key, hash and lease of its home.
//!
//! Writers produce every kind of revision at the home, while the mirror and both clusters are killed, frozen and
//! disconnected. `MERIDIAN_ETCD` selects an etcd release by a prefix of its version.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::CompactionRequest;
use meridian_tests::{
    campaign::{Campaign, etcd_release},
    client::Client,
    cluster::{Cluster, EtcdConfig},
    installation::{Installation, Plan},
    mirror::{self, Mirror, STANDBY_LIMIT_FLAG},
    prerequisite::require,
    release::Release,
    request,
    runner::{
        Action::{self, *},
        Deck,
        Direction::Both,
        End, Fault, Preset, Round, Runner, Target, World,
    },
    standby,
    wait::{TIMEOUT, eventually},
    writers::Writers,
};

const HOME: usize = 0;
const STANDBY: usize = 1;

/// Each fault, and which member of a cluster it strikes: 0 is the leader, and 1 is a follower.
const FAULTS: [(Action, Target, usize); 15] = [
    (Kill, Target::Mirror, 0),
    (CrashLoop, Target::Mirror, 0),
    (Freeze, Target::Mirror, 0),
    (Duplicate, Target::Mirror, 0),
    (Cut, Target::MirrorToHome, 0),
    (Blackhole(Both), Target::MirrorToHome, 0),
    (Cut, Target::MirrorToStandby, 0),
    (Blackhole(Both), Target::MirrorToStandby, 0),
    (Kill, Target::Member(STANDBY), 0),
    (Freeze, Target::Member(STANDBY), 0),
    (Freeze, Target::Member(STANDBY), 1),
    (MoveLeader, Target::Member(STANDBY), 0),
    (Kill, Target::Member(HOME), 0),
    (Freeze, Target::Member(HOME), 0),
    (MoveLeader, Target::Member(HOME), 0),
];

const ROUNDS_PER_COMPARISON: usize = 7;

/// Maximum duration of a fault. Long faults exceed the mirror's request timeout.
const HOLD_MS_MAX: u64 = 1_500;
const LONG_HOLD_MS_MAX: u64 = 6_000;

/// The rate of each writer. Runs without a time limit use a quarter of it, to suit CI's two cores.
const WRITES_PER_SECOND: u32 = 60;

/// A run that has every fault continues until it has more revisions than this.
const REVISIONS_MIN: i64 = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_matches_the_home_after_all_faults() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let etcd = EtcdConfig::new(etcd_release()?, 3);
    run(etcd, has_even_seed(), FAULTS.len()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_release_is_mirrored_too() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let older = Release::installed()?[1..].last();
    let older = older.context("only one is installed");
    let Some(oldest) = require("two releases of etcd", older)? else {
        return Ok(());
    };
    run(EtcdConfig::new(oldest, 1), !has_even_seed(), 3).await
}

/// The seed decides whether the mirror sends raft proposals or pipelined transactions.
fn has_even_seed() -> bool {
    Campaign::from_env().seed.is_multiple_of(2)
}

async fn run(etcd: EtcdConfig, raft_proposals: bool, short_rounds: usize) -> Result<()> {
    let home = Cluster::start(&etcd).await?;
    write_history(&home.connect(0)?).await?;
    let standby = standby::start_from_snapshot(&home, &etcd.flag(STANDBY_LIMIT_FLAG)).await?;
    let clusters = Installation::without_machines(&Plan::default(), vec![home, standby])?;
    let mut world = World::new(clusters)?;
    let [home, standby] = clusters_of(&world);
    let mirrors = Mirror::prepare_two(home, standby, raft_proposals, world.installation.dir());
    world.mirrors = mirrors.await?.into();
    let start = async |runner: &mut Runner| Parity::start(runner, short_rounds).await;
    Runner::new(world).run(start).await
}

struct Parity {
    short_rounds: usize,
    deck: Deck<(Action, Target, usize)>,
    writers: Writers,
    /// The revision at the start.
    first: i64,
    /// The last revision that has been compared.
    compared: i64,
}

impl Parity {
    async fn start(runner: &mut Runner, short_rounds: usize) -> Result<Self> {
        let mirror = &mut runner.world.mirrors[0].process;
        mirror.launch()?;
        mirror.ready().await?;
        let [home, _] = clusters_of(&runner.world);
        let mut faults = FAULTS.to_vec();
        faults.retain(|(action, ..)| *action != MoveLeader || home.size() > 1);
        let rate = if runner.campaign.is_timed() {
            WRITES_PER_SECOND
        } else {
            WRITES_PER_SECOND / 4
        };
        let writers = Writers::start_varied(&home.endpoints(), rate, runner.campaign.seed)?;
        let first = Writers::write_marker(&home.endpoints()).await?;
        Ok(Self {
            short_rounds,
            deck: Deck::new(faults),
            writers,
            first,
            compared: first,
        })
    }
}

impl Preset for Parity {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round>> {
        if !runner.has_rounds_left(self.short_rounds) {
            return Ok(None);
        }
        let (action, target, offset) = self.deck.draw(&mut runner.rng);
        let faults = match (action, target) {
            (_, Target::Member(site)) => {
                let cluster = &runner.world.installation.clusters[site];
                let member = (cluster.leader().await? + offset) % cluster.size();
                vec![Fault::new(action, target, [member])]
            }
            // The spare runs beside the first mirror, and then alone.
            (Duplicate, _) => vec![
                Fault::new(Duplicate, target, [1]),
                Fault::new(Kill, target, [0]),
            ],
            _ => vec![Fault::new(action, target, [0])],
        };
        let hold_ms = match action {
            CrashLoop | MoveLeader => 0..0,
            _ if runner.campaign.is_timed() && runner.rng.u8(..4) == 0 => 100..LONG_HOLD_MS_MAX,
            _ => 100..HOLD_MS_MAX,
        };
        let role = if offset > 0 { ", a follower" } else { "" };
        let round = Round::new(format!("{action:?} {target:?}{role}"), faults, ());
        Ok(Some(round.holding(hold_ms).ending(End::HealAndWait)))
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round) -> Result<()> {
        let healed = Instant::now();
        catch_up(&runner.world).await?;
        let label = format!("catching up after {}", round.name);
        runner.summary.add_time(label, healed.elapsed());
        if runner.summary.rounds.is_multiple_of(ROUNDS_PER_COMPARISON) {
            self.compared = compare(runner, self.compared).await?;
            if runner.rng.bool() {
                let [home, _] = clusters_of(&runner.world);
                let request = CompactionRequest {
                    revision: self.compared,
                    physical: false,
                };
                home.connect(home.leader().await?)?.compact(request).await?;
            }
        }
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        if runner.campaign.is_timed() || runner.summary.rounds >= FAULTS.len() {
            let members = clusters_of(&runner.world)[HOME].endpoints();
            eventually(TIMEOUT, "enough revisions exist", || async {
                let written = Writers::write_marker(&members).await? - self.first;
                ensure!(written > REVISIONS_MIN, "{written} revisions");
                anyhow::Ok(())
            })
            .await?;
        }
        let writes = self.writers.stop().await?;
        let revisions = compare(runner, self.compared).await? - self.first;
        let mirror = &runner.world.mirrors[0];
        mirror.wait_for_state("following", TIMEOUT).await?;
        mirror.verify(&[]).await?;
        let [home, standby] = clusters_of(&runner.world);
        let leases = mirror::compare::equal_leases(home, standby).await?;
        let refused = &mirror.status().await?["refused"];
        runner.note(format!("transactions out of order: {refused}"));
        let operations = &mut runner.summary.operations;
        operations.add("writes at the home", writes.try_into()?);
        operations.add("revisions compared", revisions.try_into()?);
        operations.add("leases compared", leases);
        Ok(())
    }
}

fn clusters_of(world: &World) -> [&Cluster; 2] {
    [HOME, STANDBY].map(|site| &world.installation.clusters[site])
}

/// Commits a revision, waits until the standby has it, and returns it.
async fn catch_up(world: &World) -> Result<i64> {
    let [home, standby] = clusters_of(world);
    let revision = Writers::write_marker(&home.endpoints()).await?;
    standby.wait_for_revision(revision, TIMEOUT).await?;
    Ok(revision)
}

/// Compares the revisions since `from`, and checks that no mirror has failed. Returns the last of these revisions.
async fn compare(runner: &mut Runner, from: i64) -> Result<i64> {
    let until = catch_up(&runner.world).await?;
    let between = runner.rng.i64(from..=until);
    let [home, standby] = clusters_of(&runner.world);
    let output = mirror::compare::equal(home, standby, from, between, until).await?;
    runner.note(format!("  {output}"));
    for mirror in &mut runner.world.mirrors {
        ensure!(!mirror.process.has_exited(), "a mirror exited");
        let log = mirror.process.log();
        let error = log
            .lines()
            .find(|line| line.contains("ERROR") || line.contains("panicked"));
        ensure!(error.is_none(), "the mirror logged: {error:?}");
    }
    Ok(until)
}

/// Writes the home's history before the bootstrap: versions, deletes, unusual keys and leases.
async fn write_history(home: &Client) -> Result<()> {
    for n in 0..200 {
        home.put(request::put(format!("old/{n:03}"), format!("value {n}")))
            .await?;
    }
    for n in (0..200).step_by(3) {
        home.put(request::put(format!("old/{n:03}"), "")).await?;
    }
    home.delete(request::delete_all(&"old/05".into())).await?;
    home.put(request::put(&b"\0"[..], &b"\xff\0"[..])).await?;
    home.put(request::put(&b"\xff\xff"[..], "")).await?;
    for ttl in [15, 3_600] {
        let lease = home.lease_grant(request::lease(ttl)).await?.id;
        let mut put = request::put(format!("old/lease/{ttl}"), "leased");
        put.lease = lease;
        home.put(put).await?;
    }
    Ok(())
}
