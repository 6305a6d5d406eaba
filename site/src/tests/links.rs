//! Simulated scenarios in which a region's connection to the home is slow or broken.
//!
//! The region must keep working: over TCP if UDP is blocked, through another site or a witness if there is no direct path, and
//! without a new snapshot if it only lags.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use meridian_keyspace::Revision;
use meridian_link::simulation::is_tcp;
use meridian_relay::{PeerStatus, Transport};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{
    Checked, SMALL,
    faults::Fault,
    ms,
    network::region_of,
    node::{HUB_PORT, Node},
    routes::balancer,
    scenario,
    world::{AP, EU, Mode, SA, Setup, US, World},
};

const THREE_SITES: Setup = Setup {
    sites: 3,
    mode: Mode::Wait,
    has_arbiter: true,
    pace: Some(ms(400)),
    ..SMALL
};

#[test]
fn standby_reaches_the_home_through_another_site_until_its_own_link_is_back() {
    for (fault, site, round_trip) in [
        (Fault::Partition(EU), US, ms(220)),
        (Fault::PartitionOneWay(EU), US, ms(20)),
        (Fault::PartitionOneWay(US), EU, ms(20)),
    ] {
        scenario(
            Setup {
                round_trip,
                ..THREE_SITES
            },
            async |world| {
                let cut = fault.inject(world, site).await;
                world
                    .until("eu uses ap", || {
                        via(world, EU).as_deref() == Some("ap/ap-hub1")
                    })
                    .await?;
                world.settle().await?;
                drop(cut);
                world
                    .until("eu has a direct link", || via(world, EU).is_none())
                    .await?;
                world.settle().await?;
                assert_eq!(world.home(), Some(US));
                Ok(())
            },
        );
    }
}

#[test]
fn region_follows_a_switchover_to_a_site_that_it_cannot_reach() {
    scenario(SMALL, async |world| {
        let _cut = Fault::Partition(SA).inject(world, EU).await;
        for (from, to) in [(US, EU), (EU, US)] {
            world.switch_over(from, to).await?;
            world.settle().await?;
        }
        Ok(())
    });
}

#[test]
fn detour_has_only_one_region_in_between() {
    scenario(THREE_SITES, async |world| {
        let _cuts = [
            Fault::Partition(EU).inject(world, US).await,
            Fault::Partition(SA).inject(world, US).await,
        ];
        let cut = Fault::Partition(SA).inject(world, AP).await;
        world
            .until("eu uses ap", || via(world, EU).is_some())
            .await?;
        assert!(
            world
                .client(world.gateway(SA))
                .put("two hops")
                .await
                .is_err()
        );
        drop(cut);
        world.settle().await
    });
}

#[test]
fn link_uses_tcp_while_udp_is_blocked_and_returns_without_an_interruption() {
    for round_trip in [ms(20), ms(220)] {
        scenario(
            Setup {
                round_trip,
                ..THREE_SITES
            },
            async |world| {
                let blocked = Fault::BlockUdp.inject(world, EU).await;
                world
                    .until("eu uses TCP", || uses(world, Transport::Tcp))
                    .await?;
                world.settle().await?;
                assert_eq!(via(world, EU), None);
                let hub = world.hub(EU).site().unwrap().node().has_hub();
                drop(blocked);
                world
                    .until("eu uses UDP", || uses(world, Transport::Udp))
                    .await?;
                sleep(ms(15_000)).await;
                assert!(!hub.has_changed().unwrap(), "the session has ended");
                assert_eq!(world.home(), Some(US));
                Ok(())
            },
        );
    }
}

#[test]
fn dead_flows_are_replaced() {
    scenario(SMALL, async |world| {
        let flows = Arc::new(Mutex::new(BTreeSet::new()));
        let seen = flows.clone();
        let recording = world.network.cut(move |from, to| {
            seen.lock().insert((from, to));
            false
        });
        sleep(ms(5_000)).await;
        drop(recording);
        let _dead = world.network.cut(move |from, to| {
            region_of(from) != region_of(to)
                && (is_tcp(from, to) || flows.lock().contains(&(from, to)))
        });
        world.resumes(|_| true).await?;
        world.settle().await
    });
}

const BEHIND_BALANCERS: Setup = Setup {
    sites: 2,
    hubs: 3,
    has_balancers: true,
    round_trip: ms(80),
    ..THREE_SITES
};

#[test]
fn standby_reaches_the_home_through_the_witness() {
    scenario(BEHIND_BALANCERS, async |world| {
        let cut = Fault::Partition(EU).inject(world, US).await;
        let uses_witness = || via(world, EU).as_deref() == Some("arbiter/witness");
        world.until("eu uses the witness", uses_witness).await?;
        world.settle().await?;
        drop(cut);
        world
            .until("eu has a direct link", || via(world, EU).is_none())
            .await?;
        assert_eq!(world.home(), Some(US));
        Ok(())
    });
}

#[test]
fn loss_of_the_machine_in_the_middle_does_not_move_the_home() {
    for is_silent in [false, true] {
        scenario(BEHIND_BALANCERS, async |world| {
            let elected = world.hub(US).ip;
            let middle = world.hubs_of(US).find(|hub| hub.ip != elected).unwrap();
            let only = middle.ip;
            let forced = world.network.cut(move |from, to| {
                from.ip() == balancer(US).ip() && region_of(to) == US && to.ip() != only
            });
            world.resumes(|_| true).await?;
            world.settle().await?;
            assert_eq!(world.hub(US).ip, elected);
            drop(forced);
            let session = world.hub(EU).site().unwrap().node().has_hub();
            let _lost = if is_silent {
                middle.freeze()
            } else {
                middle.crash()
            };
            world.resumes(|node| node.ip != only).await?;
            sleep(ms(10_000)).await;
            assert!(
                is_silent || !session.has_changed().unwrap(),
                "the link has not migrated"
            );
            assert_eq!(world.home(), Some(US));
            Ok(())
        });
    }
}

#[test]
fn load_balancer_that_accepts_does_not_hide_the_loss_of_its_site() {
    let setup = Setup {
        mode: Mode::Continue,
        ..BEHIND_BALANCERS
    };
    scenario(setup, async |world| {
        // A write in flight may reach only the etcd of the frozen site, which then needs a rebuild.
        *world.rebuilds.lock() = true;
        let lost = tokio::time::Instant::now();
        let _frozen: Vec<_> = world.hubs_of(US).map(Node::freeze).collect();
        world
            .until("eu takes over", || world.home() == Some(EU))
            .await?;
        assert!(lost.elapsed() < ms(3_500), "{:?}", lost.elapsed());
        world.resumes(|node| node.region != US).await
    });
}

/// Whether the link from `EU` to the home uses `transport`.
fn uses(world: &World, transport: Transport) -> bool {
    let status = world.hub(EU).site().unwrap().node().status();
    let is_hub = |peer: &&PeerStatus| Some(&peer.peer) == status.hub.as_ref();
    status
        .peers
        .iter()
        .find(is_hub)
        .is_some_and(|peer| peer.transport == transport)
}

/// The node that carries the link of `site` to the home.
fn via(world: &World, site: usize) -> Option<String> {
    world.hub(site).site()?.node().status().via
}

/// Drops each UDP flow from `EU` to a hub after its first packets. The first two rounds drop both directions, and the last round
/// lets the hub's replies through.
pub(super) async fn drop_flows_after_their_start(world: &World) -> Checked {
    for (passed, drops_replies) in [(30, true), (8, true), (30, false)] {
        let counts = Mutex::new(BTreeMap::<_, u32>::new());
        let firewall = world.network.cut(move |from, to| {
            let client = match (from.port(), to.port()) {
                (_, HUB_PORT) => from,
                (HUB_PORT, _) if drops_replies => to,
                _ => return false,
            };
            let mut counts = counts.lock();
            let count = counts.entry(client).or_default();
            *count += 1;
            region_of(client) == EU && !is_tcp(from, to) && *count > passed
        });
        let uses_tcp = || uses(world, Transport::Tcp);
        world.until("eu uses TCP", uses_tcp).await?;
        world.settle().await?;
        drop(firewall);
        // Wait until the link tries UDP again, and no longer counts the earlier losses.
        sleep(ms(125_000)).await;
        let uses_udp = || uses(world, Transport::Udp);
        world.until("eu uses UDP", uses_udp).await?;
    }
    Ok(())
}

/// Moves the home away and back. Fails if the site that hands the home back is sent the revisions that it wrote as the home.
pub(super) async fn switch_over_and_back(world: &World) -> Checked {
    let received = || world.hub(EU).site().unwrap().node().status().raw_bytes;
    world.switch_over(US, EU).await?;
    world.settle().await?;
    let client = world.client(world.hub(EU));
    let key = "k".repeat(1_000);
    for number in 0..50 {
        client.put(&format!("{number}{key}")).await.unwrap();
    }
    world.settle().await?;
    let before = received();
    world.switch_over(EU, US).await?;
    world.settle().await?;
    match received() - before {
        ..20_000 => Ok(()),
        bytes => Err(format!("eu fetched its own writes again: {bytes} bytes")),
    }
}

/// Makes a gateway need revisions that only etcd has, and which etcd starts to send after `delay`.
pub(super) async fn catch_up_from_slow_history(world: &World, delay: Duration) -> Checked {
    let cut = (world.network).cut(|from, to| (region_of(from) == SA) != (region_of(to) == SA));
    let client = world.client(world.gateway(US));
    let missed = client.put("missed").await.unwrap().revision;
    // A restarted hub reads etcd's last commits, to compare them with its standby's. Write enough further revisions that `missed`
    // is not among those commits.
    for _ in 0..=crate::serve::trail::TAIL_COMMITS * 2 {
        client.put("later").await.unwrap();
    }
    drop(world.hub(US).stop().await);
    world.resumes(|node| node.region != SA).await?;
    let _slow = world.etcd[US].slow_history.add(Arc::new((missed, delay)));
    drop(cut);
    let replica = || world.gateway(SA).engine().unwrap().replica();
    let has_caught_up = || replica().is_some_and(|replica| replica.revision() >= missed);
    world.until("sa catches up", has_caught_up).await
}

#[test]
fn only_the_hub_of_the_home_reads_its_cluster() {
    scenario(Setup { hubs: 3, ..SMALL }, async |world| {
        for (from, to) in [(US, EU), (EU, US)] {
            world.switch_over(from, to).await?;
            world.settle().await?;
            let has_stopped = || {
                let mut former = world.hubs_of(from).filter_map(|hub| hub.site());
                former.all(|site| site.hub().log_end() == Revision::ZERO)
            };
            world
                .until("the former home frees its log", has_stopped)
                .await?;
            world.client(world.gateway(SA)).put("key").await.unwrap();
            let sites = world.nodes.iter().filter_map(|node| node.site());
            for site in sites {
                let has_log = site.hub().log_end() > Revision::ZERO;
                assert_eq!(has_log, site.is_home());
            }
        }
        Ok(())
    });
}

#[test]
fn node_that_lags_during_a_move_needs_no_snapshot_after_a_compaction() {
    #[derive(Clone, Copy, Debug)]
    enum Move {
        Switchover,
        /// A switchover back to the process that was the home at the start.
        SwitchBack,
        Failover,
        Sibling,
    }
    let modes = [Mode::Asynchronous, Mode::Wait];
    let moves = [
        Move::Switchover,
        Move::SwitchBack,
        Move::Failover,
        Move::Sibling,
    ];
    for (mode, kind) in modes
        .into_iter()
        .flat_map(|mode| moves.map(|kind| (mode, kind)))
    {
        let setup = Setup {
            sites: 3,
            hubs: 2,
            mode,
            ..SMALL
        };
        scenario(setup, async |world| {
            if matches!(kind, Move::SwitchBack) {
                world.switch_over(US, EU).await?;
                world.settle().await?;
            }
            let replica = || world.gateway(SA).engine().unwrap().replica();
            let before = replica().unwrap();
            let cut =
                (world.network).cut(|from, to| (region_of(from) == SA) != (region_of(to) == SA));
            let client = world.client(world.gateway(US));
            for _ in 0..20 {
                client.put("missed").await.unwrap();
            }
            let is_connected = |node: &Node| node.region != SA;
            world.resumes(is_connected).await?;
            let _stopped: Vec<_> = match kind {
                Move::Switchover => world.switch_over(US, EU).await.map(|()| Vec::new())?,
                Move::SwitchBack => world.switch_over(EU, US).await.map(|()| Vec::new())?,
                Move::Failover => {
                    let crashed = world.hubs_of(US).map(Node::crash).collect();
                    world.fail_over(EU).await?;
                    crashed
                }
                Move::Sibling => vec![world.hub(US).crash()],
            };
            let is_at_ap = |node: &Node| node.region == AP;
            world.resumes(is_at_ap).await?;
            let home = world.client(world.hub(world.home().unwrap()));
            let last = home.put("later").await.unwrap().revision;
            world.resumes(is_at_ap).await?;
            let engine = home.engine();
            engine.cluster().compact(last, true).await.unwrap();
            // The etcd frontend does this after it has forwarded a compaction.
            engine.note_compaction(last);
            let is_compacted = || {
                let replica = engine.replica();
                replica.is_some_and(|replica| replica.read(|keys| keys.compacted()) == last)
            };
            world
                .until("the replica is compacted", is_compacted)
                .await?;
            drop(cut);
            let has_caught_up = || replica().is_some_and(|replica| replica.revision() >= last);
            world.until("sa catches up", has_caught_up).await?;
            if !Arc::ptr_eq(&before, &replica().unwrap()) {
                return Err(format!("sa took a snapshot: {kind:?}, {mode:?}"));
            }
            Ok(())
        });
    }
}
