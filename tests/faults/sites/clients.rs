//! The clients of one round, and the checks of what they observed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use meridian_tests::{
    client::{Client, as_root},
    inserts::{CONSUL_PREFIX, Inserter, Inserts},
    linearize,
    registers::{RegisterClients, Registers},
    request,
    runner::Counts,
    wait::poll,
    watcher::{Watcher, home_events},
};
use tokio::task::JoinHandle;

use super::{
    deployment::{Deployment, USERS},
    expiry, nacos, requests,
};

const REGISTERS: u64 = 2;
const INTERVAL: Duration = Duration::from_secs(1);

/// A client that gives up early continues during a fault. One that waits receives the responses of a process
/// that was frozen for a whole failover. Rounds alternate between them.
const CALL_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(20)];

pub(super) struct Clients {
    round: usize,
    prefix: String,
    /// The round's first revision, and the keyspace at that revision.
    start: (i64, Vec<KeyValue>),
    /// The registers of each protocol, with the protocol's name.
    protocols: [(&'static str, RegisterClients); 3],
    inserts: Inserts,
    /// Clients that check their own results, and count them under a label.
    others: Vec<(&'static str, JoinHandle<Result<usize>>)>,
    /// With the machine that each one uses.
    watchers: Vec<(usize, Watcher)>,
}

impl Clients {
    /// Starts etcd clients at every machine, and the others at one machine of each region. Each round has its own keys.
    pub(super) async fn start(
        world: &Deployment,
        hub: usize,
        round: usize,
        rng: &mut fastrand::Rng,
    ) -> Result<Self> {
        let prefix = format!("round/{round}/");
        let from = world.write(hub, &format!("{prefix}mark")).await?;
        let start = (from, keyspace(world, hub, from).await?);
        let mut etcd = Vec::new();
        let mut watchers = Vec::new();
        for n in world.gateways() {
            let user = rng.usize(..USERS);
            let url = &world.ports[n].users[user];
            let name = format!("the watch of user-{user} at {}", world.machine(n).id);
            let watch = [Watcher::start, Watcher::requiring_leader][(n + round) % 2];
            watchers.push((n, watch(&name, url, &prefix, from)));
            etcd.push(url.clone());
        }
        let mut regional = world.gateways();
        rng.shuffle(&mut regional);
        regional.sort_by_key(|n| &world.machine(*n).region);
        regional.dedup_by_key(|n| &world.machine(*n).region);
        let regional: Vec<_> = regional.iter().map(|n| &world.ports[*n]).collect();
        let consul = regional
            .iter()
            .map(|ports| format!("consul://{}", ports.consul.address));
        let zookeeper = regional
            .iter()
            .map(|ports| format!("zookeeper://{}", ports.zookeeper));
        let protocols = [
            ("etcd", etcd),
            ("Consul", consul.collect()),
            ("ZooKeeper", zookeeper.collect()),
        ];
        let protocols = protocols.map(|(name, urls)| {
            let registers = Registers::paced(
                urls,
                rng.u64(..),
                REGISTERS,
                CALL_TIMEOUTS[round % 2],
                &prefix,
                INTERVAL,
            );
            let count = registers.urls.len();
            (name, RegisterClients::start(registers, count))
        });
        let mut inserts = Inserts::default();
        let mut others = Vec::new();
        let mut gateways = Vec::new();
        let registers = || protocols[0].1.registers.clone();
        for (n, ports) in regional.iter().enumerate() {
            let user = rng.usize(..USERS);
            let etcd = Client::connect(&ports.users[user])?;
            inserts.start(Inserter {
                prefix: format!("{prefix}inserts/{n}/"),
                etcd: etcd.clone(),
                consul: Some(ports.consul),
                reader: None,
                allows_any_error: true,
                interval: INTERVAL,
                timeout: CALL_TIMEOUTS[round % 2],
            });
            let locks = requests::lock(etcd.clone(), prefix.clone(), registers());
            others.push(("locks", tokio::spawn(locks)));
            let lists = requests::list(etcd.clone(), user, world.size, registers());
            others.push(("paged lists", tokio::spawn(lists)));
            let server = ports.hostile.nacos.context("no Nacos port")?;
            let swaps = nacos::run(server, format!("round-{round}-{n}"), registers());
            others.push(("Nacos swaps and registrations", tokio::spawn(swaps)));
            gateways.push(etcd);
        }
        let writer = gateways[rng.usize(..gateways.len())].clone();
        let deletes = requests::delete_many(writer, round, world.size, registers());
        others.push(("large deletes and revocations", tokio::spawn(deletes)));
        let expiries = expiry::run(gateways, format!("local/{round}/"), registers());
        others.push(("expiries", tokio::spawn(expiries)));
        Ok(Self {
            others,
            round,
            prefix,
            start,
            protocols,
            inserts,
            watchers,
        })
    }

    /// The checks need the history after this revision.
    pub(super) fn compactable(&self) -> i64 {
        self.start.0 - 1
    }

    /// Stops the clients and returns the violations. The sites must have settled.
    pub(super) async fn check(
        self,
        world: &Deployment,
        hub: usize,
        counts: &mut Counts,
    ) -> Result<Vec<String>> {
        let mut violations = Vec::new();
        for (_, clients) in &self.protocols {
            clients.registers.stop();
        }
        let ledger = self.inserts.stop().await?;
        counts.add("acknowledged inserts", ledger.acknowledged());
        for (name, clients) in self.protocols {
            let histories = match clients.stop().await {
                Ok(histories) => histories,
                Err(error) => {
                    violations.push(format!("a client of {name}: {error:#}"));
                    continue;
                }
            };
            for operation in histories.values().flatten() {
                let outcome = operation
                    .returned
                    .map_or("unknown outcome", |_| "completed");
                counts.add(format!("{name} registers, {outcome}"), 1);
            }
            let file = world
                .dir
                .path()
                .join(format!("round-{}-{name}.json", self.round));
            let found =
                tokio::task::spawn_blocking(move || linearize::violations(&histories, &file))
                    .await??;
            violations.extend(
                found
                    .iter()
                    .map(|line| format!("the {name} history is not linearizable: {line}")),
            );
        }
        for (label, client) in self.others {
            match client.await? {
                Ok(n) => counts.add(label, n),
                Err(error) => violations.push(format!("{error:#}")),
            }
        }

        let until = world.write(hub, &format!("{}mark", self.prefix)).await?;
        let stored = keyspace(world, hub, until).await?;
        if let Err(error) = ledger.check(&stored) {
            violations.push(format!("{error:#}"));
        }
        let (from, initial) = self.start;
        for member in world.members() {
            let name = &world.machine(member).id;
            if keyspace(world, member, from).await? != initial
                || keyspace(world, member, until).await? != stored
            {
                violations.push(format!(
                    "the etcd of {name} has other keys at revision {from} or {until}"
                ));
            }
        }

        let home = Client::connect(&as_root(&world.ports[hub].member))?;
        let events = home_events(&home, &self.prefix, from, until).await;
        let events = events.context("cannot read the home's history")?;
        counts.add("watch events", events.len() * self.watchers.len());
        let checks = self.watchers.into_iter().map(async |(machine, watcher)| {
            let is_lost = world.lost.contains(&machine);
            let until = if is_lost { watcher.revision() } else { until };
            watcher.check(&events, until).await
        });
        let results = futures_util::future::join_all(checks).await;
        violations.extend(
            results
                .into_iter()
                .filter_map(Result::err)
                .map(|error| format!("{error:#}")),
        );

        // Keeps the cost of a round constant.
        let etcd = world.ports[hub].root()?;
        let consul = world.ports[hub].consul;
        let old = format!("round/{}/", self.round.wrapping_sub(1));
        poll("old keys are deleted", || async {
            etcd.delete(request::delete_all(&old.clone().into()))
                .await?;
            let response = consul
                .request(http::Method::DELETE, &format!("/v1/kv/{old}?recurse"), "")
                .await?;
            ensure!(response.status.is_success(), "{response:?}");
            Ok(())
        })
        .await?;
        Ok(violations)
    }
}

/// Waits until a machine's etcd has `revision`, and returns the clients' keys at that revision.
async fn keyspace(world: &Deployment, member: usize, revision: i64) -> Result<Vec<KeyValue>> {
    poll(
        &format!("{} reaches revision {revision}", world.machine(member).id),
        || async {
            // A repair may replace the data meanwhile, and etcd then blocks on a token from before it.
            let client = Client::connect(&as_root(&world.ports[member].member))?;
            let mut keys = Vec::new();
            for prefix in [CONSUL_PREFIX, "round/"] {
                keys.extend(
                    client
                        .range(RangeRequest {
                            revision,
                            ..request::list(&prefix.into())
                        })
                        .await?
                        .kvs,
                );
            }
            Ok(keys)
        },
    )
    .await
}
