//! `cargo xtask campaign archive`: two sites archive to a real S3 server, while archivers are killed, the bucket fails
//! or hangs, and failovers lose writes. A timed campaign has a hostile client too, and restores 50 revisions.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::LeaseGrantRequest;
use meridian_testkit::{Release, prerequisite::require, release};
use meridian_tests::{
    campaign::Campaign,
    gateway::run_cli,
    hostile::{self, Attacker, Protocol},
    installation::{Installation, Machine, Plan, SITES},
    plain_http,
    runner::{Action::*, Direction::Both, Fault, Preset, Round, Runner, Target, World},
    s3, users,
    wait::poll,
    wan::TcpWan,
};

use super::{KEY, Restored, archived, leases, status, write};
use crate::{Fields, contents, permit};

/// The rounds of one cycle. A short campaign has one cycle.
const CYCLE: [Outage; 3] = [Outage::Archiver, Outage::Bucket, Outage::Home];

type Keys = BTreeMap<Vec<u8>, Fields>;

// The commands block their thread, and reach the bucket through a proxy in this process.
#[tokio::test(flavor = "multi_thread")]
async fn random_revisions_equal_the_home_after_faults() -> Result<()> {
    let Some(program) = require("SeaweedFS", release::seaweedfs())? else {
        return Ok(());
    };
    let _permit = permit().await;
    let dir = tempfile::tempdir()?;
    // The short run shares its machine, so it has users but no logins.
    let start = async {
        if Campaign::from_env().is_timed() {
            return Installation::start(&Plan::two_sites()?.with_users()).await;
        }
        let sites = Installation::start(&Plan::two_sites()?).await?;
        let home = sites.site("us").connect()?;
        for user in ["root", "node"] {
            users::add(&home, user, "root").await?;
        }
        Ok(sites)
    };
    let (server, sites) = tokio::try_join!(
        s3::Server::start(&program, Ipv4Addr::LOCALHOST, dir.path()),
        start
    )?;
    let mut world = World::new(sites)?;
    world.proxies.push(TcpWan::start(server.address).await?);
    Runner::new(world).run(Archiving::start).await
}

/// What fails in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// The hub that writes the archive is killed or frozen.
    Archiver,
    /// The bucket hangs, and then refuses connections.
    Bucket,
    /// The home dies after its standby, so the archive has revisions that the failover loses.
    Home,
}

/// A revision to restore at the end. The home compacts its history, so the keys are noted at once.
struct Sample {
    cycle: usize,
    revision: i64,
    keys: Keys,
}

struct Archiving {
    url: String,
    key: PathBuf,
    /// The address of each site's gateway without TLS.
    plaintext: Vec<SocketAddr>,
    /// The index of the home's site.
    home: usize,
    /// The number of cycles that have ended.
    cycle: usize,
    /// The id of the last lease that the writes have used.
    lease: i64,
    attacker: Option<Attacker>,
    /// The first revision of the archive.
    first: i64,
    /// The last revision that the current failover loses, and its keys.
    lost: (i64, Keys),
    samples: Vec<Sample>,
    /// The last revision from which samples have been taken.
    sampled: i64,
}

impl Preset for Archiving {
    type Plan = Outage;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Outage>>> {
        let outage = CYCLE[runner.summary.rounds % CYCLE.len()];
        let node = |action, hub: &Machine| Fault::new(action, Target::Node, [hub.number]);
        let faults = match outage {
            Outage::Archiver if !runner.has_rounds_left(CYCLE.len()) => return Ok(None),
            Outage::Archiver => {
                let writer = status(self.hub(runner).admin()).await?.writer;
                let mut hubs = runner.world.installation.hubs.iter();
                let writer = hubs.find(|hub| writer.starts_with(&hub.region));
                let action = [Kill, Freeze][self.cycle % 2];
                vec![node(action, writer.context("no writer")?)]
            }
            Outage::Bucket => [Blackhole(Both), Cut]
                .map(|action| Fault::new(action, Target::Proxy, [0]))
                .into(),
            Outage::Home => {
                let sites = &mut runner.world.installation;
                let standby = sites.settle().await?.in_sync;
                [standby, self.home]
                    .map(|site| node(Kill, &sites.hubs[site]))
                    .into()
            }
        };
        let name = format!("{outage:?} fails, the home is {}", SITES[self.home]);
        Ok(Some(Round::new(name, faults, outage)))
    }

    async fn before_faults(&mut self, runner: &mut Runner, round: &Round<Outage>) -> Result<()> {
        if round.plan == Outage::Archiver {
            if runner.campaign.is_timed() {
                self.attacker = Some(self.attack(runner)?);
            }
            self.write(runner).await?;
        }
        Ok(())
    }

    async fn after_fault(&mut self, runner: &mut Runner, fault: &Fault) -> Result<()> {
        let strikes_home = fault.indexes == [self.hub(runner).number];
        match CYCLE[(runner.summary.rounds - 1) % CYCLE.len()] {
            Outage::Archiver => {
                // Another hub takes over from a killed or a frozen hub, unless that is the home's.
                if strikes_home {
                    runner.undo(fault).await?;
                }
                let revision = self.write(runner).await?;
                archived(self.hub(runner).admin(), revision).await?;
            }
            Outage::Bucket => {
                self.write(runner).await?;
                // In every other cycle, the outage outlasts the timeout of a request.
                let is_long = self.cycle % 2 == 1;
                poll("the lag is reported", || async {
                    let status = status(self.hub(runner).admin()).await?;
                    ensure!(
                        status.lag_seconds > 0.0 && (!is_long || status.problems.len() > 1),
                        "{status:?}"
                    );
                    Ok(())
                })
                .await?;
            }
            Outage::Home if strikes_home => {}
            Outage::Home => {
                let revision = self.write(runner).await?;
                let hub = self.hub(runner);
                archived(hub.admin(), revision).await?;
                self.lost = (revision, contents(&hub.site_etcd()?, revision).await?);
            }
        }
        Ok(())
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round<Outage>) -> Result<()> {
        match round.plan {
            Outage::Archiver => {}
            Outage::Bucket => {
                let client = self.hub(runner).site_etcd()?;
                client.compact_at(self.sampled.max(1)).await?;
                self.attacker = None;
            }
            Outage::Home => {
                let standby = &round.faults[0];
                runner.undo(standby).await?;
                let hub = runner.world.machine(standby.indexes[0]);
                let to = &hub.region;
                let failover = ["move", "failover", "--to", to, "--accept-loss", "any"];
                poll("the failover succeeds", || hub.run(&failover)).await?;
            }
        }
        Ok(())
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round<Outage>) -> Result<()> {
        if round.plan == Outage::Home {
            self.home = runner.world.installation.settle().await?.home;
            self.check_both_branches(runner).await?;
            self.take_samples(runner).await?;
            self.add_user_and_lease(runner).await?;
            self.sampled = self.hub(runner).site_etcd()?.revision().await?;
            self.cycle += 1;
        }
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        let client = self.hub(runner).site_etcd()?;
        let gateway = self.gateway(runner).connect()?;
        for Sample {
            cycle,
            revision,
            keys,
        } in &self.samples
        {
            let restored = self
                .restore(&[&format!("--to-revision={revision}")])
                .await?;
            restored.has(&client, *revision, keys).await?;
            let users = users::describe(&restored.client).await?.concat();
            let leases = restored.leases().await?;
            // What followed the revision's own cycle may count from an earlier poll.
            for other in (0..cycle + 2).filter(|other| other != cycle) {
                let found = [
                    users.contains(&format!("user-{other}:")),
                    leases.contains(&keyless(other)),
                ];
                ensure!(
                    found == [other < *cycle; 2],
                    "revision {revision}, cycle {other}: {found:?}"
                );
            }
        }
        // The last change of users was to grant a role.
        let what = "the newest revision has the home's users and leases";
        poll(what, || async {
            let restored = self.restore(&[]).await?;
            ensure!(users::describe(&restored.client).await? == users::describe(&client).await?);
            ensure!(restored.leases().await? == leases(&gateway).await?);
            ensure!(
                !runner.campaign.is_timed()
                    || users::accepts(&restored.client, "user-0", users::PASSWORD).await?
            );
            Ok(())
        })
        .await?;
        let revisions: Vec<_> = self.samples.iter().map(|sample| sample.revision).collect();
        runner.note(format!(
            "restored these of the revisions {} to {}: {revisions:?}",
            self.first, self.sampled
        ));
        Ok(())
    }
}

impl Archiving {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let world = &mut runner.world;
        let key = world.dir.path().join("key");
        fs::write(&key, KEY)?;
        let url = format!(
            "s3://archive/sites?endpoint={}",
            world.proxies[0].endpoint()
        );
        let sites = &mut world.installation;
        let mut plaintext = Vec::new();
        for site in 0..SITES.len() {
            let settings = format!("[archive]\nurl = {url:?}\nkey_file = {key:?}");
            sites.hubs[site].restart_with(&settings).await?;
            let address = sites.gateways[site].client_address();
            plaintext.push(sites.plaintext(address).await?);
        }
        let home = sites.settle().await?.home;
        let first = archived(sites.hubs[home].admin(), 1).await?.windows[0].first;
        if runner.campaign.is_timed() {
            // This is the attacks' lease, with its id as its TTL like the others.
            let lease = LeaseGrantRequest {
                id: 0x4057,
                ttl: 0x4057,
            };
            sites.gateways[home].connect()?.lease_grant(lease).await?;
            hostile_target(plaintext[home])
                .fill(Protocol::Etcd, 500)
                .await?;
        }
        Ok(Self {
            url,
            key,
            plaintext,
            home,
            cycle: 0,
            lease: 1_000,
            attacker: None,
            first,
            lost: Default::default(),
            samples: Vec::new(),
            sampled: first - 1,
        })
    }

    fn hub<'a>(&self, runner: &'a Runner) -> &'a Machine {
        &runner.world.installation.hubs[self.home]
    }

    fn gateway<'a>(&self, runner: &'a Runner) -> &'a Machine {
        &runner.world.installation.gateways[self.home]
    }

    /// Makes random writes in the home's region, and returns the last revision.
    async fn write(&mut self, runner: &mut Runner) -> Result<i64> {
        self.lease += 1;
        let gateway = self.gateway(runner);
        gateway.write("ready", "x").await?;
        write(&gateway.connect()?, self.lease, &mut runner.rng).await
    }

    fn attack(&self, runner: &mut Runner) -> Result<Attacker> {
        let mut attacks = hostile::attacks();
        attacks.retain(|attack| attack.protocol == Protocol::Etcd);
        // Floods of large writes would fill etcd.
        attacks.retain(|attack| !["large-writes", "watches"].contains(&attack.name));
        // Half of the attacks write.
        let writes = self.cycle.is_multiple_of(2);
        attacks.retain(|attack| ["small-writes", "locks"].contains(&attack.name) == writes);
        let mut attack = runner.rng.choice(attacks).context("no attack")?;
        runner.note(format!("  attacking with {}", attack.name));
        attack.connections = attack.connections.div_ceil(8);
        attack.in_flight = attack.in_flight.div_ceil(4);
        attack.start(hostile_target(self.plaintext[self.home]))
    }

    /// Checks that the archive has no gap after the failover, and restores the lost revision of both homes.
    async fn check_both_branches(&mut self, runner: &mut Runner) -> Result<()> {
        let (lost, lost_keys) = std::mem::take(&mut self.lost);
        self.write(runner).await?;
        let last = self.write(runner).await?.max(lost + 1);
        let status = archived(self.hub(runner).admin(), last).await?;
        ensure!(
            status.windows.len() == 1 && status.windows[0].first == self.first,
            "{status:?}"
        );

        let client = self.hub(runner).site_etcd()?;
        let to = format!("--to-revision={lost}");
        ensure!(
            contents(&client, lost).await? != lost_keys,
            "the failover has lost nothing"
        );
        self.restore(&[&to]).await?.equals(&client, lost).await?;
        let output = self.dry_run()?;
        let branch = output
            .split_once("--branch ")
            .and_then(|(_, rest)| rest.split_once(')'));
        let branch = format!("--branch={}", branch.with_context(|| output.clone())?.0);
        let restored = self.restore(&[&to, &branch]).await?;
        ensure!(
            contents(&restored.client, 0).await? == lost_keys,
            "the lost revision differs"
        );
        Ok(())
    }

    /// Replaces samples with revisions of this cycle, so that each cycle has the same share of them.
    async fn take_samples(&mut self, runner: &mut Runner) -> Result<()> {
        let count = if runner.campaign.is_timed() { 50 } else { 2 };
        let client = self.hub(runner).site_etcd()?;
        let last = client.revision().await?;
        for index in 0..count {
            if runner.rng.usize(..=self.cycle) == 0 {
                let revision = runner.rng.i64(self.sampled + 1..=last);
                let sample = Sample {
                    cycle: self.cycle,
                    revision,
                    keys: contents(&client, revision).await?,
                };
                let replaced = index..self.samples.len().min(index + 1);
                self.samples.splice(replaced, [sample]);
            }
        }
        Ok(())
    }

    /// Checks that the archiver gets a new user and lease from its hub, without a snapshot.
    async fn add_user_and_lease(&self, runner: &Runner) -> Result<()> {
        let sites = &runner.world.installation;
        let gateway = self.gateway(runner).connect()?;
        let before = snapshots(sites, self.home).await?;
        let (id, ttl) = keyless(self.cycle);
        gateway.lease_grant(LeaseGrantRequest { id, ttl }).await?;
        users::add(&gateway, &format!("user-{}", self.cycle), "root").await?;
        // Without a login, the hubs have their own user.
        let users = self.cycle + 3 + usize::from(!runner.campaign.is_timed());
        poll("the user and the lease are archived", || async {
            let leases = leases(&gateway).await?.len();
            let expected = format!("{leases} leases and {users} users");
            let output = self.dry_run()?;
            ensure!(output.contains(&expected), "{expected}: {output}");
            Ok(())
        })
        .await?;
        ensure!(
            snapshots(sites, self.home).await? == before,
            "a change of users has caused a snapshot"
        );
        Ok(())
    }

    async fn restore(&self, options: &[&str]) -> Result<Restored> {
        Restored::start(Release::newest()?, (&self.url, &self.key), options).await
    }

    fn dry_run(&self) -> Result<String> {
        let key = format!("--key-file={}", self.key.display());
        let arguments = ["restore", "--dry-run", "--from", &self.url, &key];
        Ok(run_cli(&arguments, &s3::CREDENTIALS)?.1)
    }
}

fn hostile_target(etcd: SocketAddr) -> hostile::Target {
    hostile::Target {
        etcd,
        logs_in: true,
        consul: None,
        dns: None,
        zookeeper: None,
        nacos: None,
        join: None,
    }
}

/// The id and the TTL of the lease that is granted after a cycle, and never gets a key.
fn keyless(cycle: usize) -> (i64, i64) {
    (100_000 + cycle as i64, 100_000)
}

/// How many snapshots a region's etcd has sent.
async fn snapshots(sites: &Installation, region: usize) -> Result<String> {
    let page = plain_http::get(sites.clusters[region].address(0), "/metrics")
        .await?
        .body;
    let mut lines = str::from_utf8(&page)?.lines();
    let line =
        lines.find(|line| line.starts_with("grpc_server_started_total{grpc_method=\"Snapshot\""));
    Ok(line.context("etcd counts no snapshots")?.to_owned())
}
