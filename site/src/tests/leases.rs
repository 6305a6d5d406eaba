//! Simulated scenarios for clients' etcd leases, which the home's hub expires in place of etcd.
//!
//! Whatever happens to the home, a lease must never end early, must end soon after its TTL, and its keys must stay unchanged.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use meridian_etcd_api::{
    etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest},
    fields::Fields,
};
use meridian_home::{Call, EtcdError, Method, cluster::WriteOp};
use meridian_keyspace::LeaseId;
use meridian_standby::leases::{MARKER, extension, override_id};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Checked, SMALL,
    clients::Client,
    etcd::Interference,
    faults::Fault,
    invariants::History,
    ms, scenario,
    world::{EU, Mode, SA, Setup, US, World, assert_refused, switchover},
};

const TTL: Duration = Duration::from_secs(10);

const AUTOMATIC: Setup = Setup {
    hubs: 2,
    mode: Mode::Continue,
    has_arbiter: true,
    round_trip: ms(40),
    ..SMALL
};

/// Renews `lease` as etcd's clients do, and fails if it has expired.
async fn keep_alive(client: &Client, lease: LeaseId) -> Checked {
    loop {
        let cluster = client.engine().cluster();
        match timeout(ms(1_000), cluster.lease_keep_alive(&[lease])).await {
            Ok(Ok(renewed)) if renewed[0].ttl == 10 => sleep(TTL / 3).await,
            Ok(Ok(renewed)) => return Err(format!("a renewal returned {renewed:?}")),
            _ => sleep(ms(500)).await,
        }
    }
}

/// Waits until the home has deleted `key`, which must happen between `earliest` and `latest`.
async fn expires(world: &World, key: &str, earliest: Instant, latest: Instant) -> Checked {
    let exists = async || {
        let cluster = world.etcd[world.home()?].direct()?;
        Some(cluster.get(key.as_bytes()).await.ok()?.1.is_some())
    };
    while exists().await != Some(false) && Instant::now() < latest {
        sleep(ms(20)).await;
    }
    match Instant::now() {
        now if now < earliest => Err(format!("{key} has expired {:?} early", earliest - now)),
        now if now >= latest => Err(format!("{key} has not expired")),
        _ => Ok(()),
    }
}

#[test]
fn lease_has_its_own_ttl_for_clients_and_ends_on_time() {
    scenario(AUTOMATIC, async |world| {
        let client = world.client(world.gateway(US));
        let granted = Instant::now();
        let lease = client.put_with_lease("left", 10).await.unwrap();
        sleep(ms(4_500)).await;
        let cluster = client.engine().cluster();
        let seen = cluster
            .lease_time_to_live(lease, false)
            .await
            .unwrap()
            .unwrap();
        assert_eq!((seen.granted_ttl, seen.remaining_ttl), (10, 5));
        expires(world, "left", granted + TTL, granted + TTL + ms(500)).await?;

        // A renewal that bypasses the hub counts too.
        let lease = client.put_with_lease("renewed", 10).await.unwrap();
        sleep(ms(6_000)).await;
        let direct = world.etcd[US].direct().unwrap();
        let renewed = Instant::now();
        direct.lease_keep_alive(&[lease]).await.unwrap();
        expires(world, "renewed", renewed + TTL, renewed + TTL + ms(1_500)).await
    });
}

#[test]
fn no_move_or_election_changes_a_key_or_ends_a_lease_early() {
    for fault in [
        Fault::SwitchOver(EU),
        Fault::CrashSite,
        Fault::Isolate,
        Fault::CrashHub,
        Fault::FreezeHub,
    ] {
        scenario(AUTOMATIC, async |world| {
            let client = world.client(world.gateway(SA));
            let kept = client.put_with_lease("kept", 10).await.unwrap();
            client.put_with_lease("left", 10).await.unwrap();
            let granted = Instant::now() - ms(500);
            let before = History::of(world, US).last();
            let checks = async {
                sleep(ms(5_000)).await;
                let heal = fault.inject(world, US).await;
                expires(
                    world,
                    "left",
                    granted + TTL,
                    Instant::now() + TTL + ms(5_000),
                )
                .await?;
                sleep(TTL).await;
                drop(heal);
                // The former home has expired nothing by itself, so it needs no rebuild.
                world.settle().await
            };
            tokio::select! {
                result = keep_alive(&client, kept) => result?,
                result = checks => result?,
            }
            let (_, key) = client.engine().cluster().get(b"kept").await.unwrap();
            assert!(key.unwrap().mod_revision() <= before, "{fault:?}");
            Ok(())
        });
    }
}

#[test]
fn adopted_cluster_has_the_original_ttls_until_the_home_first_moves() {
    scenario(SMALL, async |world| {
        *world.configure.lock() = Some(Box::new(|config| config.is_managed = false));
        drop(world.hub(US).crash());
        world.settle().await?;
        let client = world.client(world.gateway(SA));
        let direct = world.etcd[US].direct().unwrap();
        let ttl_at_etcd = async |lease| direct.lease_keep_alive(&[lease]).await.unwrap()[0].ttl;
        let kept = client.put_with_lease("kept", 10).await.unwrap();
        assert_eq!(ttl_at_etcd(kept).await, 10);

        // The former home must not expire that lease by itself while it is a standby.
        let moves = async {
            world.switch_over(US, EU).await?;
            sleep(TTL * 3).await;
            world.switch_over(EU, US).await
        };
        tokio::select! {
            result = keep_alive(&client, kept) => result?,
            result = moves => result?,
        }
        assert_eq!(ttl_at_etcd(kept).await, 10);
        let later = client.put_with_lease("later", 10).await.unwrap();
        assert_eq!(ttl_at_etcd(later).await, extension::extend(10));
        Ok(())
    });
}

#[test]
fn very_long_ttl_is_not_mistaken_for_an_extended_one() {
    for is_managed in [false, true] {
        scenario(SMALL, async move |world| {
            *world.configure.lock() = Some(Box::new(move |config| config.is_managed = is_managed));
            drop(world.hub(US).crash());
            world.settle().await?;
            let client = world.client(world.gateway(SA));
            let ttl = extension::extend(10);
            client.put_with_lease("kept", ttl).await.unwrap();
            sleep(TTL * 3).await;
            let (_, key) = client.engine().cluster().get(b"kept").await.unwrap();
            assert!(key.is_some(), "is_managed: {is_managed}");
            Ok(())
        });
    }
}

#[test]
fn new_home_applies_an_override_and_then_removes_it() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(SA));
        // The standby still has an earlier lease with the same id.
        let lease = LeaseId::new(7);
        let standby = world.etcd[EU].direct().unwrap();
        standby
            .lease_grant(lease, extension::extend(900))
            .await
            .unwrap();
        client
            .engine()
            .cluster()
            .lease_grant(lease, 20)
            .await
            .unwrap();
        client.attach("reused", lease).await.unwrap();
        let has_override = async || {
            let found = standby.lease_time_to_live(override_id(lease), false).await;
            found.unwrap().is_some()
        };
        sleep(ms(8_000)).await;
        assert!(has_override().await);
        // Clients ask for the TTL before the new home has found the override, the lease that stores the correct TTL.
        let slow = world.etcd[EU].intercept(|call| {
            let is_listing = call.method == Method::LeaseLeases;
            is_listing.then_some(Interference::Delay(ms(1_000)))
        });
        world.switch_over(US, EU).await?;
        let home = world.hub(EU).site().unwrap().home_client();
        let ids = [lease];
        let (found, renewed) = tokio::join!(
            home.lease_time_to_live(lease, false),
            home.lease_keep_alive(&ids)
        );
        assert_eq!(found.unwrap().unwrap().granted_ttl, 20);
        assert_eq!(renewed.unwrap()[0].ttl, 20);
        drop(slow);
        let moved = Instant::now();
        expires(world, "reused", moved + ms(19_000), moved + ms(22_000)).await?;
        // A slow listing of the leases delays the next listing.
        sleep(ms(15_000)).await;
        assert!(!has_override().await);
        Ok(())
    });
}

#[test]
fn reused_id_has_its_new_ttl_after_an_immediate_failover() {
    scenario(AUTOMATIC, async |world| {
        let client = world.client(world.gateway(SA));
        let lease = LeaseId::new(7);
        let cluster = client.engine().cluster();
        cluster.lease_grant(lease, 2).await.unwrap();
        client.attach("first", lease).await.unwrap();
        expires(world, "first", Instant::now(), Instant::now() + TTL).await?;
        let granted = Instant::now();
        cluster.lease_grant(lease, 10).await.unwrap();
        client.attach("second", lease).await.unwrap();
        let _down = Fault::CrashSite.inject(world, US).await;
        expires(world, "second", granted + TTL, granted + TTL * 2).await
    });
}

#[test]
fn silent_region_is_replaced_within_three_seconds() {
    scenario(AUTOMATIC, async |world| {
        // Keys with a lease must not lengthen the pause.
        let writer = world.client(world.gateway(US));
        for batch in 0..50 {
            let lease = writer.put_with_lease("event", 3_600).await.unwrap();
            let put = |n| WriteOp::Put {
                key: format!("event/{batch}/{n}").into(),
                value: "x".into(),
                lease,
            };
            let ops: Vec<_> = (0..100).map(put).collect();
            writer.engine().cluster().transact(&[], &ops).await.unwrap();
        }
        let _down = Fault::CrashSite.inject(world, US).await;
        let killed = Instant::now();
        let client = world.client(world.hub(EU));
        while timeout(ms(200), client.put("after")).await.is_err() || world.home() != Some(EU) {
            sleep(ms(10)).await;
        }
        assert!(killed.elapsed() < ms(3_000), "{:?}", killed.elapsed());
        Ok(())
    });
}

async fn leases_of(world: &World, site: usize) -> BTreeSet<LeaseId> {
    let (_, ids) = world.etcd[site].direct().unwrap().leases().await.unwrap();
    ids.into_iter().filter(|id| *id != MARKER).collect()
}

#[test]
fn pause_of_a_switchover_does_not_depend_on_the_number_of_leases() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(SA));
        let cluster = client.engine().cluster().clone();
        let cluster = &cluster;
        let mut expected = BTreeSet::new();
        for (round, (from, to)) in (0..).zip([(US, EU), (EU, US), (US, EU), (EU, US)]) {
            // Each round replaces all leases just before the move.
            let old = stream::iter(std::mem::take(&mut expected));
            let revoke = |id| async move { assert!(cluster.lease_revoke(id).await.unwrap()) };
            old.for_each_concurrent(500, revoke).await;
            expected.extend((1..=1_000).map(|n| LeaseId::new(round * 10_000 + n)));
            let grant = |id| async move { _ = cluster.lease_grant(id, 900).await.unwrap() };
            let new = stream::iter(expected.clone());
            new.for_each_concurrent(500, grant).await;

            let is_moving = Cell::new(true);
            let moving = async {
                let result = world.switch_over(from, to).await;
                is_moving.set(false);
                result
            };
            let changes = async {
                let mut longest = Duration::ZERO;
                for n in (5_000..).take_while(|_| is_moving.get()) {
                    let id = LeaseId::new(round * 10_000 + n);
                    let started = Instant::now();
                    grant(id).await;
                    expected.insert(id);
                    revoke(expected.pop_first().unwrap()).await;
                    longest = longest.max(started.elapsed());
                }
                longest
            };
            let (moved, longest) = tokio::join!(moving, changes);
            moved?;
            assert_eq!(leases_of(world, to).await, expected, "round {round}");
            assert!(
                longest < 10 * SMALL.round_trip,
                "round {round}: {longest:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn switchover_does_not_happen_unless_the_target_stores_every_lease() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(SA));
        let cluster = client.engine().cluster().clone();
        let reject_grants = || {
            world.etcd[EU].intercept(|call| {
                let timeout = Interference::Respond(Err(EtcdError::TIMEOUT.into()));
                let is_grant = call.method == Method::LeaseGrant;
                is_grant.then_some(timeout)
            })
        };
        let rejecting = reject_grants();
        cluster.lease_grant(LeaseId::new(1), 900).await.unwrap();
        assert_refused(world.switch_over(US, EU).await, "did not copy");
        drop(rejecting);
        while leases_of(world, EU).await.is_empty() {
            sleep(ms(100)).await;
        }

        // This grant is still in flight when the pause begins.
        let rejecting = reject_grants();
        let slow = world.etcd[US].intercept(|call| {
            let is_grant = call.method == Method::LeaseGrant;
            is_grant.then_some(Interference::Delay(ms(2_000)))
        });
        let (granted, moved) = tokio::join!(
            cluster.lease_grant(LeaseId::new(2), 900),
            world.command(US, switchover(EU, Some(ms(4_000))), false)
        );
        granted.unwrap();
        assert_refused(moved, "did not store the newest leases");
        drop((rejecting, slow));

        world.settle().await?;
        world.switch_over(US, EU).await?;
        assert_eq!(leases_of(world, EU).await, [1, 2].map(LeaseId::new).into());
        Ok(())
    });
}

#[test]
fn takeover_does_not_wait_for_the_ttl_of_a_lease_at_the_lost_home() {
    const LEASE: LeaseId = LeaseId::new(77);
    let setup = Setup {
        has_arbiter: true,
        ..SMALL
    };
    scenario(setup, async |world| {
        *world.rebuilds.lock() = true;
        let _slow = world.etcd[US].intercept(|call| {
            let is_lookup = call.method == Method::LeaseTimeToLive
                && Fields(&call.message).varint(1) == Some(LEASE.get().cast_unsigned());
            is_lookup.then_some(Interference::Delay(TTL))
        });
        let client = world.client(world.gateway(US));
        client
            .engine()
            .cluster()
            .lease_grant(LEASE, 600)
            .await
            .unwrap();
        client.attach("key", LEASE).await.unwrap();
        sleep(setup.round_trip * 2).await;

        let _lost = Fault::Isolate.inject(world, US).await;
        sleep(setup.home_lease + ms(1_000)).await;
        assert_eq!(world.home(), Some(EU));
        Ok(())
    });
}

#[test]
fn storm_of_expiries_does_not_delay_another_clients_lease() {
    const STORM: i64 = 2000;
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(US));
        let grant = async |id: i64, ttl: i64, connection: u32| {
            let request = LeaseGrantRequest { id, ttl }.encode_to_vec();
            let mut call = Call::new(Method::LeaseGrant, request.into());
            call.origin.connection = connection;
            client.engine().home().unary(call).await.unwrap();
        };
        let started = Instant::now();
        let storm = stream::iter(1..=STORM);
        storm.for_each_concurrent(256, |id| grant(id, 10, 1)).await;
        sleep(ms(1_000)).await;
        let granted = Instant::now();
        grant(STORM + 1, 10, 2).await;
        client
            .attach("leader", LeaseId::new(STORM + 1))
            .await
            .unwrap();
        // With a slow etcd, revoking all those leases takes several seconds.
        let _slow = world.etcd[US].slow_down(ms(100));
        expires(world, "leader", granted + TTL, granted + TTL + ms(1_000)).await?;
        let (_, left) = world.etcd[US].direct().unwrap().leases().await.unwrap();
        assert!(
            left.len() > 100,
            "the storm was over after {:?}",
            started.elapsed()
        );
        Ok(())
    });
}

#[test]
fn renewal_fails_if_its_lease_was_revoked_while_its_response_waited() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(US));
        let cluster = client.engine().cluster();
        let leases = [1, 2].map(LeaseId::new);
        for lease in leases {
            cluster.lease_grant(lease, 10).await.unwrap();
        }
        // etcd renews both leases. The second response waits behind the first response, which waits for the slower revocation.
        *world.etcd[US].works_ahead.lock() = true;
        let delays = Arc::new(Mutex::new(BTreeMap::from([(1, ms(600)), (2, ms(300))])));
        let unused = delays.clone();
        let _slow = world.etcd[US].intercept(move |call| {
            let revocation = Some(call).filter(|call| call.method == Method::LeaseRevoke)?;
            let LeaseRevokeRequest { id } = Message::decode(&revocation.message[..]).unwrap();
            delays.lock().remove(&id).map(Interference::Delay)
        });
        world
            .until("both are being revoked", || unused.lock().is_empty())
            .await?;
        let renewals = cluster.lease_keep_alive(&leases).await.unwrap();
        assert!(
            renewals.iter().all(|renewal| renewal.ttl == 0),
            "{renewals:?}"
        );

        // A new lease may have the same id.
        sleep(ms(1_000)).await;
        cluster.lease_grant(leases[1], 10).await.unwrap();
        let renewals = cluster.lease_keep_alive(&leases[1..]).await.unwrap();
        assert_eq!(renewals[0].ttl, 10);
        Ok(())
    });
}
