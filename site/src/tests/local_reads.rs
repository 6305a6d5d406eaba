//! Simulated scenarios for two optimizations that each save a round trip to the home.
//!
//! - With *local reads*, gateways serve linearizable reads of a prefix themselves, and writes to that prefix wait instead.
//! - In synchronous mode, the region of the standby in sync confirms its own clients' writes as soon as it has stored them.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, future::join_all, stream};
use meridian_etcd_api::etcdserverpb::LeaseRevokeRequest;
use meridian_home::{Call, CallError, Method, cluster::WriteOp};
use meridian_keyspace::LeaseId;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Bug, Checked, SMALL,
    clients::{Kind, LOCAL_PREFIX},
    ms,
    network::{Heal, region_of},
    scenario,
    world::{EU, Mode, SA, Setup, US, World},
};

pub(super) const FAR: Setup = Setup {
    round_trip: ms(80),
    ..SMALL
};

fn cut_off_readers(world: &World) -> Heal {
    (world.network).cut(|from, to| (region_of(from) == SA) != (region_of(to) == SA))
}

/// Enables local reads, and runs `script` while clients in three regions keep reading the prefix.
async fn while_reading(
    world: &World,
    wait_ms: u32,
    script: impl Future<Output = Checked>,
) -> Checked {
    world.set_local_reads(wait_ms).await?;
    let nodes = [world.gateway(US), world.gateway(SA), world.hub(EU)];
    let readers = nodes.map(async |node| {
        let times = stream::repeat(()).then(|()| sleep(ms(7)));
        let client = world.client(node);
        times
            .for_each_concurrent(None, |()| client.get(LOCAL_PREFIX).map(drop))
            .await
    });
    let reads_locally = || {
        let all = world.observations.all.lock();
        let mut local = all.iter().filter(|seen| seen.kind == Kind::LocalRead);
        local.any(|seen| *seen.node == world.gateway(SA).name.name && seen.started == seen.ended)
    };
    let run = async {
        world.until("a remote read is local", reads_locally).await?;
        script.await?;
        sleep(ms(500)).await;
        Ok(())
    };
    tokio::select! {
        result = run => result,
        _ = join_all(readers) => unreachable!(),
    }
}

/// Injects the faults that reveal `bug`, an unsafe shortcut in local reads.
pub(super) async fn provoke(bug: Bug, world: &World) -> Checked {
    let client = world.client(world.gateway(US));
    let wait_ms = match bug {
        Bug::NewHubReleasesAtOnce | Bug::NewWaitAppliesAtOnce | Bug::VouchIgnoresHolds => 400,
        _ => 100,
    };
    let script = async {
        match bug {
            Bug::HoldsOnlyRequests => {
                client.put_with_lease(LOCAL_PREFIX, 2).await.unwrap();
                sleep(ms(3_000)).await;
            }
            Bug::NewHubReleasesAtOnce => {
                let _cut = cut_off_readers(world);
                let _ = timeout(ms(20), client.put(LOCAL_PREFIX)).await;
                world.switch_over(US, EU).await?;
                sleep(ms(400)).await;
            }
            Bug::NewWaitAppliesAtOnce => {
                let _cut = cut_off_readers(world);
                world.set_local_reads(10).await?;
                client.put(LOCAL_PREFIX).await.unwrap();
                sleep(ms(400)).await;
            }
            Bug::OffersFloorsToBypassedHome => {
                world.excuses.lock().wrote_directly = true;
                for key in ["noticed", LOCAL_PREFIX] {
                    let started = Instant::now();
                    let value = "direct".into();
                    let lease = LeaseId::NONE;
                    let put = [WriteOp::Put {
                        key: key.into(),
                        value,
                        lease,
                    }];
                    let direct = world.etcd[US].direct().unwrap();
                    let revision = direct.transact(&[], &put).await.unwrap().header.revision;
                    client.record_write(started, revision, key, "direct");
                    sleep(ms(3_000)).await;
                }
            }
            _ => {
                for key in [LOCAL_PREFIX, "key0/other"].repeat(3) {
                    client.put(key).await.unwrap();
                    sleep(ms(213)).await;
                }
            }
        }
        Ok(())
    };
    while_reading(world, wait_ms, script).await
}

async fn duration_of<T, E: std::fmt::Debug>(call: impl Future<Output = Result<T, E>>) -> Duration {
    let started = Instant::now();
    call.await.unwrap();
    started.elapsed()
}

#[test]
fn only_the_wait_delays_writes_even_if_a_reading_region_is_lost() {
    scenario(FAR, async |world| {
        let client = world.client(world.gateway(US));
        let writes = async || {
            [
                duration_of(client.put(LOCAL_PREFIX)).await,
                duration_of(client.put("other")).await,
            ]
        };
        let script = async {
            let before = writes().await;
            assert!(
                (ms(125)..ms(135)).contains(&before[0]) && before[1] < ms(10),
                "{before:?}"
            );
            let _lost = cut_off_readers(world);
            assert!(
                writes()
                    .await
                    .iter()
                    .zip(before)
                    .all(|(after, before)| *after <= before + ms(2))
            );
            Ok(())
        };
        while_reading(world, 125, script).await?;
        world.set_local_reads(0).await?;
        sleep(ms(200)).await;
        assert!(writes().await.iter().all(|time| *time < ms(10)));
        Ok(())
    });
}

#[test]
fn hub_revokes_a_lease_in_one_round_trip_unless_it_has_reserved_keys() {
    scenario(FAR, async |world| {
        let client = world.client(world.gateway(SA));
        let revoke = |lease: LeaseId| {
            let request = LeaseRevokeRequest { id: lease.get() };
            client.engine().home().unary(Call {
                spares_reserved_keys: true,
                ..Call::encode(Method::LeaseRevoke, &request)
            })
        };
        let lease = client.put_with_lease("key1", 60).await.unwrap();
        assert!(duration_of(revoke(lease)).await < ms(90));
        let lease = client
            .put_with_lease("meridian/v1/session", 60)
            .await
            .unwrap();
        assert_eq!(
            revoke(lease).await.unwrap_err().message,
            CallError::not_checked().message
        );
        client.attach("key1", lease).await.unwrap();
        Ok(())
    });
}

#[test]
fn region_of_the_standby_in_sync_needs_one_round_trip_for_a_write() {
    let setup = Setup {
        mode: Mode::Wait,
        has_arbiter: true,
        hubs: 2,
        ..FAR
    };
    scenario(setup, async |world| {
        // After this move, the standby's region is `US`. It has a gateway, which gets the log through the region's hub.
        world.switch_over(US, EU).await?;
        world.settle().await?;
        sleep(ms(2_000)).await;
        let seen_at_gateway = async {
            let revision = world.client(world.hub(EU)).put("watched").await?.revision;
            Ok::<_, CallError>(world.gateway(US).engine().unwrap().revision() >= revision)
        };
        assert!(
            seen_at_gateway.await.unwrap(),
            "the standby's region waits for the home"
        );
        for node in world.hubs_of(US).chain([world.gateway(US)]) {
            let time = duration_of(world.client(node).put("key1")).await;
            let limit = if node.is_hub && node.driver().is_none() {
                95
            } else {
                90
            };
            assert!(time <= ms(limit), "{time:?} at {}", node.name);
        }
        let _stalled = world.etcd[US].stall();
        let put = timeout(ms(1_000), world.client(world.gateway(US)).put("key1")).await;
        assert!(put.is_err(), "{put:?}");
        Ok(())
    });
}
