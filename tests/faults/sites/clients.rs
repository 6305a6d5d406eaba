//! The clients of one round, and the checks of what they observed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use meridian_tests::{
    client::{Client, as_root},
    consul::Consul,
    linearize::{self, Histories, Operation},
    registers::{self, Registers},
    request,
    wait::{TIMEOUT, poll},
    watcher::{Watcher, compare, home_events},
};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{
    expiry, nacos, requests,
    world::{USERS, World},
};

const REGISTERS: u64 = 2;
const INTERVAL: Duration = Duration::from_secs(1);

/// A client that gives up early continues during a fault. One that waits receives the responses of a process
/// that was frozen for a whole failover. Rounds alternate between them.
const CALL_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(20)];

pub(super) const CONSUL_PREFIX: &str = "meridian/v1/consul/kv/";

/// Counters for the summary, by label.
pub(super) type Counts = BTreeMap<String, usize>;

pub(super) fn count(counts: &mut Counts, label: impl ToString, n: usize) {
    *counts.entry(label.to_string()).or_default() += n;
}

/// An acknowledged write of a new key: its name in etcd, and its revision if the protocol reports one.
type Insert = (String, Option<i64>);

struct Protocol {
    name: &'static str,
    registers: Arc<Registers>,
    clients: JoinSet<Result<Vec<(u64, Operation)>>>,
}

pub(super) struct Clients {
    round: usize,
    prefix: String,
    /// The round's first revision, and the keyspace at that revision.
    start: (i64, Vec<KeyValue>),
    protocols: [Protocol; 3],
    inserts: JoinSet<Result<Vec<Insert>>>,
    /// Clients that check their own results, and count them under a label.
    others: Vec<(&'static str, JoinHandle<Result<usize>>)>,
    /// With the machine that each one uses.
    watchers: Vec<(usize, Watcher)>,
}

impl Clients {
    /// Starts etcd clients at every machine, and the others at one machine of each region. Each round has its own keys.
    pub(super) async fn start(
        world: &World,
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
            let clients = (0..registers.urls.len() as u64)
                .map(|n| registers::run_client(registers.clone(), n))
                .collect();
            Protocol {
                name,
                registers,
                clients,
            }
        });
        let mut inserts = JoinSet::new();
        let mut others = Vec::new();
        let mut gateways = Vec::new();
        let registers = || protocols[0].registers.clone();
        for (n, ports) in regional.iter().enumerate() {
            let user = rng.usize(..USERS);
            let etcd = Client::connect(&ports.users[user])?;
            let own = format!("{prefix}inserts/{n}/");
            inserts.spawn(insert(etcd.clone(), ports.consul, own, registers()));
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
        world: &World,
        hub: usize,
        counts: &mut Counts,
    ) -> Result<Vec<String>> {
        let mut violations = Vec::new();
        self.protocols
            .iter()
            .for_each(|protocol| protocol.registers.stop());
        for Protocol { name, clients, .. } in self.protocols {
            let mut histories = Histories::new();
            let results = clients.join_all().await.into_iter();
            let operations = match results.collect::<Result<Vec<_>>>() {
                Ok(operations) => operations.concat(),
                Err(error) => {
                    violations.push(format!("a client of {name}: {error:#}"));
                    continue;
                }
            };
            for (register, operation) in operations {
                let outcome = operation
                    .returned
                    .map_or("unknown outcome", |_| "completed");
                count(counts, format!("{name} registers, {outcome}"), 1);
                histories.entry(register).or_default().push(operation);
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
                Ok(n) => count(counts, label, n),
                Err(error) => violations.push(format!("{error:#}")),
            }
        }
        let inserts = self
            .inserts
            .join_all()
            .await
            .into_iter()
            .collect::<Result<Vec<_>>>()?
            .concat();
        count(counts, "acknowledged inserts", inserts.len());

        let until = world.write(hub, &format!("{}mark", self.prefix)).await?;
        let stored = keyspace(world, hub, until).await?;
        let is_lost = |(key, revision): &&Insert| {
            let found = stored.iter().find(|kv| kv.key == *key);
            !found.is_some_and(|kv| {
                kv.version == 1 && revision.is_none_or(|revision| revision == kv.mod_revision)
            })
        };
        let lost: Vec<_> = inserts.iter().filter(is_lost).collect();
        if let Some(first) = lost.first() {
            violations.push(format!(
                "{} acknowledged writes were lost or repeated, such as {first:?}",
                lost.len()
            ));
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
        count(counts, "watch events", events.len() * self.watchers.len());
        let checks = self.watchers.into_iter().map(async |(machine, watcher)| {
            let name = watcher.name.clone();
            let is_lost = world.lost.contains(&machine);
            let until = if is_lost { watcher.revision() } else { until };
            let reached = watcher.wait_for(until, TIMEOUT).await;
            let received = watcher.stop().await?;
            let expected = events.partition_point(|event| event.revision <= until);
            reached.and(compare(&name, &received, &events[..expected]))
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

/// Writes new keys with both protocols until `registers` stops. Unlike a register, such a key reveals a lost
/// write even if no client reads it in time.
async fn insert(
    etcd: Client,
    consul: Consul,
    prefix: String,
    registers: Arc<Registers>,
) -> Result<Vec<Insert>> {
    let mut acknowledged = Vec::new();
    for n in (0..).take_while(|_| !registers.is_stopped()) {
        let key = format!("{prefix}{n}");
        let write = async {
            if n % 2 == 0 {
                return anyhow::Ok((key.clone(), Some(etcd.write(key.clone(), "x").await?)));
            }
            consul.put(&format!("/v1/kv/{key}"), "x").await?;
            Ok((format!("{CONSUL_PREFIX}{key}"), None))
        };
        if let Ok(Ok(insert)) = timeout(registers.timeout, write).await {
            acknowledged.push(insert);
        }
        sleep(INTERVAL).await;
    }
    Ok(acknowledged)
}

/// Waits until a machine's etcd has `revision`, and returns the clients' keys at that revision.
async fn keyspace(world: &World, member: usize, revision: i64) -> Result<Vec<KeyValue>> {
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
