//! [`World`]: a whole simulated installation, and the actions of its operator.
//!
//! Tests use it to add machines, inject faults, run commands, and wait until the installation has *settled*, which means
//! that all remaining machines work and protect each other.

use std::{collections::BTreeSet, fmt::Write, sync::Arc, time::Duration};

use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use meridian_revlog::Epoch;
use meridian_runtime::{TaskGroup, simulation::Process, unix_ms};
use meridian_site::MoveProgress;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{
    Shape,
    etcd::DATABASES,
    hubs::Elected,
    node::ip_address,
    real_hubs::Data,
    secs,
    state::{Env, Host, Run, State},
};
use crate::{
    Driver, HubRequest, Key, OpenError, Order, PublicKey, Record, Refusal, Reply, Role, Token,
    directory::CERTIFICATE, etcd::Kind, keys::check_fresh, record::tests::machine,
};

/// The simulated regions. The last region is the witness's.
pub(super) const REGIONS: [&str; 4] = ["us", "eu", "ap", "sa"];

const ACKNOWLEDGE: &str = "wait for `meridian lost-writes --acknowledge`";

const TICK: Duration = Duration::from_millis(500);

/// How long the installation may take to settle. This is longer than anything that needs no operator, including a few retries.
pub(super) const SETTLE_TIMEOUT: Duration = secs(200);

/// How long the operator waits before following the advice.
const OPERATOR_DELAY: Duration = secs(40);

#[derive(Default)]
pub(super) struct World(Arc<Mutex<State>>);

impl Drop for World {
    fn drop(&mut self) {
        // Stop the nodes explicitly. Their drivers refer to the state, so the state would otherwise never be freed.
        self.lock()
            .hosts
            .iter_mut()
            .for_each(|host| host.run = None);
    }
}

impl World {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Lets the machines that are added from now on run real hubs.
    pub(super) fn use_real_hubs(&self) -> Result<()> {
        self.lock().data = Some(Data::new()?);
        let state = Arc::downgrade(&self.0);
        meridian_link::simulation::install(Box::new(move |from, to| {
            let state = state.upgrade()?;
            let hosts = &state.lock().hosts;
            let host = |ip| Some(&hosts[(0..hosts.len()).find(|host| ip_address(*host) == ip)?]);
            let (from, to) = host(from.ip()).zip(host(to.ip()))?;
            let delay_ms = if from.region == to.region { 1 } else { 10 };
            let is_connected = from.side == to.side;
            is_connected.then(|| Duration::from_millis(delay_ms))
        }));
        Ok(())
    }

    /// Runs the machines until an invariant is violated.
    pub(super) async fn run(&self) -> Error {
        let boot = (Instant::now(), unix_ms());
        loop {
            if let Err(violation) = self.tick(boot) {
                return violation;
            }
            sleep(TICK).await;
        }
    }

    pub(super) async fn set_up(&self, Shape(sites, has_witness): Shape) -> Result<()> {
        let machines = sites
            .iter()
            .zip(REGIONS)
            .flat_map(|(count, region)| vec![(region, Role::Site); *count]);
        let witness = has_witness.then_some(("sa", Role::Witness));
        for (region, role) in machines.chain(witness) {
            let host = self.add(region, role).await?;
            let has_started = |state: &State| {
                ensure!(state.driver(host).is_some(), "the machine has not started");
                state.writing_home().map(drop)
            };
            self.until(SETTLE_TIMEOUT, has_started).await?;
        }
        if sites.is_empty() {
            Ok(())
        } else {
            self.settle().await
        }
    }

    /// Adds a machine that runs `init` or `join` until that succeeds. Returns its index.
    pub(super) async fn add(&self, region: &'static str, role: Role) -> Result<usize> {
        let is_first = self.lock().hosts.is_empty();
        let home = if is_first {
            None
        } else {
            Some(self.lock().writing_home()?)
        };
        self.add_via(home.map(|home| home.host), region, role).await
    }

    /// Like [`Self::add`], with a token from `inviter`.
    pub(super) async fn add_via(
        &self,
        inviter: Option<usize>,
        region: &'static str,
        role: Role,
    ) -> Result<usize> {
        let key = Key::generate()?;
        let mut secret = None;
        if let Some(inviter) = inviter {
            let (token, mut invitation) = Token::new(
                &Record::default(),
                &key.public(),
                key.public(),
                (role, region),
                Duration::ZERO,
            )?;
            invitation.expires = i64::MAX;
            self.request(inviter, HubRequest::Invite(vec![invitation]))
                .await?;
            secret = Some(token.secret);
        }
        self.add_with(secret, region, role)
    }

    /// Like [`Self::add`], with the secret of an existing token.
    pub(super) fn add_with(
        &self,
        secret: Option<Vec<u8>>,
        region: &'static str,
        role: Role,
    ) -> Result<usize> {
        let key = Key::generate()?;
        let index = self.lock().hosts.len();
        let mut machine = machine(region, &format!("{region}-{index}"), role);
        machine.key = key.public();
        // Use an IP address, because real links would ask DNS for a name.
        if self.lock().data.is_some() {
            machine.host = ip_address(index).into();
        }
        self.lock().hosts.push(Host {
            machine,
            region,
            secret,
            files: [("/node/node.key".to_owned(), key.to_pem().into())].into(),
            run: None,
            starts_at: Some(Instant::now()),
            side: 0,
            clock_error_ms: 0,
            topology: None,
        });
        Ok(index)
    }

    pub(super) fn lose(&self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.lock().kill(*host, None));
    }

    pub(super) fn start(&self, hosts: &[usize]) {
        hosts
            .iter()
            .for_each(|host| self.lock().kill(*host, Some(Duration::ZERO)));
    }

    /// Deletes the data of a machine's members, or only damages it. The machine restarts.
    pub(super) fn destroy_data(&self, host: usize, deletes: bool) {
        let state = &mut *self.lock();
        state.kill(host, Some(secs(6)));
        let host = &mut state.hosts[host];
        tracing::info!(deletes, "{} loses its data", host.machine.name);
        state.excused.extend(host.copies(&["etcd/site/"]));
        host.files.retain(|path, contents| {
            if DATABASES.contains(&path.as_str()) {
                contents.clear();
            }
            !(deletes && path.starts_with("/node/etcd/"))
        });
    }

    pub(super) async fn until<T>(
        &self,
        limit: Duration,
        check: impl Fn(&State) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + limit;
        loop {
            sleep(secs(1)).await;
            let result = check(&self.lock());
            if result.is_ok() || Instant::now() >= deadline {
                return result.with_context(|| format!("after {limit:?}"));
            }
        }
    }

    /// Waits until all remaining machines work, and protect each other as far as they can.
    pub(super) async fn settle(&self) -> Result<()> {
        self.until(SETTLE_TIMEOUT, State::check_settled).await
    }

    /// Like [`Self::settle`], with an operator who removes lost machines and runs `meridian recover` on advice.
    pub(super) async fn settle_with_operator(&self) -> Result<()> {
        for _ in 0..8 {
            if self
                .until(OPERATOR_DELAY, State::check_settled)
                .await
                .is_ok()
            {
                return Ok(());
            }
            self.follow_advice().await;
        }
        self.settle().await.context("with an operator")
    }

    /// Runs `meridian recover` on the machine `first`, and again on the machine that a refusal names. Returns the machine
    /// on which the command succeeded.
    pub(super) async fn recover(&self, first: usize) -> Result<usize> {
        let Err(refusal) = self.order(first, Order::Recover).await else {
            return Ok(first);
        };
        let is_named = |host: &Host| {
            refusal
                .to_string()
                .contains(&format!("{} has the better", host.machine.id()))
        };
        let better = self.lock().hosts.iter().position(is_named).ok_or(refusal)?;
        self.order(better, Order::Recover).await.map(|()| better)
    }

    pub(super) async fn order(&self, host: usize, order: Order) -> Result<()> {
        let (output, mut lines) = mpsc::channel(1);
        let driver = self.lock().driver(host).context("the node does not run")?;
        drop(
            self.lock()
                .run(host)
                .spawn(async move { driver.execute(order, output).await }),
        );
        while let Some(line) = lines.recv().await {
            match line.progress {
                MoveProgress::Step(step) => tracing::info!("order on {host}: {}", step.text),
                MoveProgress::Done { .. } => return Ok(()),
                MoveProgress::Failed { why, .. } => bail!(why),
            }
        }
        bail!("the node has crashed")
    }

    /// Removes `host` with `meridian remove` on `via`, or with `meridian leave` if `via` is `host`.
    pub(super) async fn remove(&self, via: usize, host: usize) -> Result<()> {
        let id = self.lock().hosts[host].machine.id().to_string();
        tracing::info!("removing {id}");
        let request = if via == host {
            HubRequest::Leave
        } else {
            HubRequest::Remove {
                id,
                is_stolen: false,
                is_former: false,
            }
        };
        let result = self.request(via, request).await;
        let has_left = self.lock().hosts[host].files.contains_key("/node/removed");
        result.or_else(|error| if has_left { Ok(()) } else { Err(error) })
    }

    pub(super) fn describe(&self) -> String {
        let state = self.lock();
        let mut text = String::new();
        for (index, host) in state.hosts.iter().enumerate() {
            let clusters = [Kind::Site, Kind::Arbiter].map(|kind| state.voting(index, kind));
            let problems = state.driver(index).map(|driver| driver.problems());
            let name = &host.machine.name;
            writeln!(
                text,
                "{name}: {:?}, votes in {clusters:?}, {problems:?}",
                host.topology
            )
            .unwrap();
        }
        text
    }

    /// Sends a request to one hub, from the address of `from` and signed with `key`.
    pub(super) async fn request_as(
        &self,
        from: usize,
        key: &PublicKey,
        hub: usize,
        request: HubRequest,
    ) -> Result<Reply, Refusal> {
        let response = self.lock().serve(from, key.clone(), hub, request);
        let unavailable = || Refusal::Unavailable("the hub does not respond".to_owned());
        response
            .ok_or_else(unavailable)?
            .await
            .map_err(|_| unavailable())?
    }

    pub(super) async fn request(&self, host: usize, request: HubRequest) -> Result<()> {
        let driver = self.lock().driver(host).context("the node does not run")?;
        let local = driver.local.clone();
        let reply = self
            .lock()
            .run(host)
            .spawn(async move { local.call_any(&request, secs(30)).await });
        reply.await??;
        Ok(())
    }

    /// Does what the status advises. The status's verdict advises a recovery if the home or the arbiter is lost. All other
    /// advice comes from the nodes' own problems.
    async fn follow_advice(&self) {
        let present = self.lock().present();
        let home = self.lock().writing_home();
        let advised = |text: &str| {
            let state = self.lock();
            let has_advice = |driver: Arc<Driver>| {
                driver
                    .problems()
                    .iter()
                    .any(|problem| problem.to_string().contains(text))
            };
            present
                .iter()
                .copied()
                .filter(|host| state.driver(*host).is_some_and(has_advice))
                .collect::<Vec<_>>()
        };
        for host in advised(ACKNOWLEDGE) {
            self.acknowledge(host);
        }
        if let Ok(home) = &home
            && !advised("`meridian remove`").is_empty()
        {
            let count = self.lock().hosts.len();
            for lost in (0..count).filter(|host| !present.contains(host)) {
                let _ = self.remove(home.host, lost).await;
            }
        }
        let targets = match home {
            Err(_) => present.clone(),
            Ok(home) if self.lock().lacks_arbiter(home) => vec![home.host],
            Ok(_) => advised("`meridian recover` here"),
        };
        for host in targets {
            match self.recover(host).await {
                Ok(_) => return,
                Err(error) if error.to_string().contains(ACKNOWLEDGE) => {
                    present.iter().for_each(|host| self.acknowledge(*host))
                }
                Err(error) => tracing::info!("order on {host}: {error}"),
            }
        }
    }

    fn acknowledge(&self, host: usize) {
        let reviewed = self.lock().hosts[host].copies(&["kept-", "lost-writes"]);
        self.lock().excused.extend(reviewed);
        let driver = self.lock().driver(host);
        let _ = driver.map(|driver| driver.acknowledge());
    }

    fn tick(&self, boot: (Instant, i64)) -> Result<()> {
        let state = &mut *self.lock();
        for host in 0..state.hosts.len() {
            if let Some(failure) = state.hosts[host]
                .run
                .as_ref()
                .and_then(|run| run.tasks.failure())
            {
                bail!("{failure}");
            }
            if state.hosts[host]
                .starts_at
                .take_if(|at| *at <= Instant::now())
                .is_some()
            {
                self.boot(state, host, boot);
            }
        }
        state.update_clusters();
        state.check_one_cluster()?;
        if state.data.is_some() {
            state.store_data();
            return Ok(());
        }
        state.update_hubs()
    }

    fn boot(&self, state: &mut State, host: usize, boot: (Instant, i64)) {
        let run = Run {
            id: state.new_id(),
            process: Process::new(state.hosts[host].machine.name.clone(), ip_address(host)),
            tasks: TaskGroup::root("node"),
            driver: None,
            members: [None, None],
            hub: None,
            site: None,
            epoch_min: Epoch::ZERO,
            promised: Instant::now(),
        };
        let env = Env {
            state: self.0.clone(),
            host,
            run: run.id,
        };
        let node = env.clone().run_node(boot, run.tasks.clone());
        drop(run.spawn(async move {
            let result = node.await;
            if let Ok(mut state) = env.lock() {
                let is_refusal = |error: &Error| {
                    let open = error.downcast_ref();
                    error.is::<Refusal>()
                        || matches!(open, Some(OpenError::Departed(_) | OpenError::Refused(_)))
                };
                assert!(result.as_ref().err().is_none_or(is_refusal), "{result:?}");
                tracing::info!("the node exits: {result:?}");
                state.kill(host, None);
            }
        }));
        state.hosts[host].run = Some(run);
    }
}

impl State {
    pub(super) fn driver(&self, host: usize) -> Option<Arc<Driver>> {
        self.hosts[host].run.as_ref()?.driver.clone()
    }

    /// The machines that are neither gone nor cut off.
    pub(super) fn present(&self) -> Vec<usize> {
        let all = 0..self.hosts.len();
        all.filter(|host| !self.hosts[*host].is_gone() && self.hosts[*host].side == 0)
            .collect()
    }

    /// The home of the present machines, if it has acknowledged a write.
    pub(super) fn writing_home(&self) -> Result<Elected> {
        let home = self.present().first().and_then(|host| self.home(*host));
        let has_written = |home: &Elected| {
            let last = &self.writes[home.head];
            self.acknowledged
                .get(&last.recovery)
                .is_some_and(|write| self.writes[*write].epoch == last.epoch)
        };
        home.filter(has_written).context("no write succeeds")
    }

    /// Whether a present machine has any of the data.
    pub(super) fn has_copy(&self) -> bool {
        let places = [
            "site/data/",
            "site/kept-",
            "site/previous/",
            "site/before-recovery/",
        ];
        let mut copies = self
            .present()
            .into_iter()
            .flat_map(|host| self.hosts[host].copies(&places));
        copies.any(|head| self.writes[head].revision > 1)
    }

    fn lacks_arbiter(&self, home: Elected) -> bool {
        self.config(home.host).unwrap().uses_arbiter_cluster && self.arbiter(home.host).is_none()
    }

    pub(super) fn check_settled(&self) -> Result<()> {
        let home = self.writing_home()?;
        let record = self.config(home.host).unwrap();
        let standbys = self.standbys(home);
        let present = self.present();
        for index in present.iter().copied() {
            let Host {
                machine, region, ..
            } = &self.hosts[index];
            let name = &machine.name;
            let own = self.driver(index).map(|driver| driver.record());
            ensure!(
                own.is_some_and(|own| own.version == record.version),
                "{name} lacks the record"
            );
            let listed = record
                .machine(&machine.key)
                .with_context(|| format!("{name} still runs"))?;
            ensure!(listed.state.suspended_in.is_none(), "{name} is suspended");
            if machine.role == Role::Site {
                let site = standbys
                    .iter()
                    .chain([&home])
                    .find(|site| site.region == *region);
                let site = site.ok_or_else(|| anyhow!("{region} is no standby"))?;
                let generation = self
                    .member(index, Kind::Site)
                    .map(|member| member.launch.generation);
                ensure!(
                    self.voting(index, Kind::Site) == Some(site.cluster)
                        && generation == Some(record.generation(Kind::Site, region)),
                    "{name} is not in its site's cluster"
                );
                let members = self.clusters[site.cluster].members.len();
                ensure!(
                    members <= record.site(region).count(),
                    "{region} has a removed member"
                );
            }
        }
        ensure!(!self.lacks_arbiter(home), "the arbiter has no quorum");
        let regions: BTreeSet<_> = present
            .iter()
            .map(|host| self.hosts[*host].region)
            .collect();
        if regions.len() >= 3 {
            let arbiter = &self.clusters[self.arbiter(home.host).context("failover is manual")?];
            let seats: BTreeSet<_> = arbiter
                .quorum
                .iter()
                .map(|host| self.hosts[*host].region)
                .collect();
            ensure!(
                seats.len() == 3 && arbiter.members.len() == 3,
                "the arbiter lacks a member"
            );
            let in_sync = arbiter.lease.and_then(|lease| lease.in_sync);
            let (region, _) = in_sync.context("no standby is in sync")?;
            ensure!(
                standbys.first().is_some_and(|site| site.region == region),
                "the next renewal will name another standby than {region}"
            );
        }
        present
            .iter()
            .map(|host| &self.hosts[*host])
            .try_for_each(|host| {
                let certificate = str::from_utf8(&host.files[&format!("/node/{CERTIFICATE}")])?;
                check_fresh(
                    certificate,
                    &host.machine.host,
                    unix_ms() + host.clock_error_ms,
                )
            })
    }
}
