//! The load of a campaign: the data, the sessions and the compactions that last, and the clients of one round.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use anyhow::{Context, Result};
use meridian_tests::{hostile::Protocol, leased::LeasedKeys, runner::load, wait::poll};
use tokio::task::JoinSet;

use super::{
    Runner,
    clients::Clients,
    deployment::Roles,
    requests::{self, Compactor},
    users::Administrator,
};

/// The hostile client has less data than in the benchmark, because 17 servers share the machine.
const KEYS_PER_HOSTILE_KEY: usize = 100;

pub(super) struct Workload {
    /// The roles when the sites last settled.
    pub(super) roles: Roles,
    /// These end with the campaign.
    pub(super) tasks: JoinSet<()>,
    leased: LeasedKeys,
    compactor: Arc<Compactor>,
    clients: Option<Clients>,
    administrator: Option<Administrator>,
}

impl Workload {
    /// Lets all machines join, and writes the data.
    pub(super) async fn start(runner: &mut Runner) -> Result<Self> {
        runner.world.grow().await?;
        runner.note("all machines have joined");
        let world = &runner.world;
        let hub = world.settle().await?.hub;
        let size = world.size;
        runner.note(format!("writing {size:?}, {}", load()));
        let keys = size.keys / KEYS_PER_HOSTILE_KEY;
        for protocol in [
            Protocol::Etcd,
            Protocol::Consul,
            Protocol::ZooKeeper,
            Protocol::Nacos,
        ] {
            let filled = world.ports[hub].hostile.fill(protocol, keys).await;
            filled.with_context(|| format!("cannot write with {protocol:?}"))?;
        }
        requests::fill(&world.ports[hub].root()?, size).await?;
        let remote = [world.ports.last().context("no gateway")?.root()?];
        let leased = LeasedKeys::start(&remote, size.keys / 2, size.sessions).await?;
        let compactor = Arc::<Compactor>::default();
        Ok(Self {
            roles: world.settle().await?,
            tasks: JoinSet::from_iter([compactor.clone().run(remote[0].clone())]),
            leased,
            compactor,
            clients: None,
            administrator: None,
        })
    }

    /// Starts clients whose keys and users contain `round`. The users are changed through `admin_machine`.
    pub(super) async fn start_clients(
        &mut self,
        runner: &mut Runner,
        round: usize,
        admin_machine: usize,
    ) -> Result<()> {
        self.start_data_clients(runner, round).await?;
        let administrator = Administrator::start(&runner.world, &self.roles, admin_machine, round);
        self.administrator = Some(administrator.await?);
        Ok(())
    }

    /// Like [`Self::start_clients`], but nobody changes users. etcd refuses a write that is in flight during such a change.
    pub(super) async fn start_data_clients(
        &mut self,
        runner: &mut Runner,
        round: usize,
    ) -> Result<()> {
        let world = &runner.world;
        let clients = Clients::start(world, self.roles.hub, round, &mut runner.rng).await?;
        self.compactor
            .revision
            .store(clients.compactable(), Relaxed);
        self.clients = Some(clients);
        Ok(())
    }

    /// Waits until the sites have settled after a fault.
    pub(super) async fn settle(&mut self, runner: &mut Runner) -> Result<()> {
        let started = runner.elapsed();
        let roles = runner.world.settle().await?;
        let has_moved = roles.epoch != self.roles.epoch;
        let time = runner.elapsed() - started;
        let summary = &mut runner.summary;
        summary.results.add("moves during faults", has_moved.into());
        summary.add_time("from healing to protection", time);
        runner.note(format!("  settled after {time:.1?}, home {}", roles.home));
        self.roles = roles;
        Ok(())
    }

    /// Stops the clients of [`Self::start_clients`], and reports the violations that they have observed.
    pub(super) async fn check_clients(&mut self, runner: &mut Runner) -> Result<()> {
        runner.note("  checking");
        let clients = self.clients.take().context("no clients run")?;
        let administrator = self.administrator.take();
        let check_users = async {
            match administrator {
                Some(administrator) => administrator.check(&runner.world, &self.roles).await,
                None => Ok(0),
            }
        };
        let operations = &mut runner.summary.operations;
        operations.add("compactions", self.compactor.compactions.swap(0, Relaxed));
        let (violations, users) = tokio::join!(
            clients.check(&runner.world, self.roles.hub, operations),
            check_users
        );
        let users = users.map(|count| operations.add("changed users", count));
        for violation in violations? {
            runner.report(violation).await?;
        }
        runner.check(users).await?;
        let root = runner.world.ports[self.roles.hub].root()?;
        let expired = poll("the leased keys are intact", || self.leased.check(&root)).await?;
        runner.note(format!("  {expired} sessions have expired so far"));
        let results = &mut runner.summary.results;
        results.set("sessions that were not renewed in time", expired);
        let sessions = runner.world.size.sessions;
        let opened = self.leased.open_sessions(&root, sessions).await;
        opened.context("cannot replace the expired sessions")
    }
}
