//! Simulated scenarios for the hub's gate, which decides whether a call goes to etcd, is forwarded or waits.
//!
//! They cover calls and streams that are in progress while the home moves, auth tokens of a former home, and requests that a hub
//! must refuse.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream, stream::BoxStream, stream::FuturesUnordered};
use meridian_etcd_api::{
    Service,
    etcdserverpb::{
        AlarmRequest, AlarmType, MoveLeaderRequest, PutRequest, alarm_request::AlarmAction,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use meridian_home::{
    Call, CallError, EtcdError, Home, Method, Outcome, StreamCall,
    cluster::RangeRead,
    keepalive::{decode_response, encode_request},
};
use meridian_keyspace::{KeyRange, LeaseId};
use meridian_link::NodeName;
use meridian_relay::{Node, NodeConfig, SiteService, StandbyPosition};
use meridian_revlog::{Epoch, Position};
use meridian_runtime::{TaskGroup, simulation::Process};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{
    SMALL,
    etcd::Interference,
    faults::Fault,
    invariants::History,
    ms,
    network::{Heal, address},
    node::Environment,
    scenario,
    world::{EU, Mode, SA, Setup, US, World, assert_refused, switchover},
};
use crate::Stage;

fn gate(world: &World, site: usize) -> Arc<dyn Home> {
    world.hub(site).site().unwrap().home()
}

fn put(bytes: usize) -> Call {
    let key = "key".into();
    let value = vec![0; bytes].into();
    Call::encode(
        Method::KvPut,
        &PutRequest {
            key,
            value,
            ..PutRequest::default()
        },
    )
}

fn get() -> Call {
    Call::encode(
        Method::KvRange,
        &RangeRead::of(KeyRange::single(b"key")).request(),
    )
}

fn keepalives(requests: BoxStream<'static, Bytes>) -> StreamCall {
    StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: Default::default(),
        requests,
    }
}

fn kind<T>(result: Result<T, CallError>) -> Option<(Code, Outcome)> {
    result.err().map(|error| (error.code, error.outcome))
}

#[test]
fn calls_wait_for_a_long_pause_within_their_deadline_and_the_limits() {
    scenario(SMALL, async |world| {
        let gate = gate(world, US);
        let _stalled = world.stall_at_fence(EU);
        let calls = async {
            world
                .until_site(US, "pauses", |status| status.stage == Stage::Draining)
                .await
                .unwrap();
            let started = Instant::now();
            let deadline = Some(Instant::now() + ms(300));
            assert_eq!(
                kind(gate.unary(Call { deadline, ..put(0) }).await),
                Some((Code::DeadlineExceeded, Outcome::NotSent))
            );
            for (count, call) in [(10_001, put(0)), (64, put(1 << 20))] {
                let calls: FuturesUnordered<_> = (0..count)
                    .map(|_| gate.unary(call.clone()).map(kind))
                    .collect();
                let refused: Vec<_> = calls.take_until(sleep(ms(1))).collect().await;
                // The probes of other nodes wait too.
                assert!((1..20).contains(&refused.len()), "{refused:?}");
                assert_eq!(
                    refused[0],
                    Some((Code::ResourceExhausted, Outcome::NotSent))
                );
            }
            // The next epoch could begin at any time, so reads wait too.
            let read = gate
                .unary(get())
                .map(|result| (kind(result), started.elapsed() > ms(31_000)));
            assert_eq!(
                tokio::join!(read, gate.unary(put(0)).map(kind)),
                ((None, true), None)
            );
        };
        assert_refused(
            tokio::join!(
                world.command(US, switchover(EU, Some(ms(33_000))), false),
                calls
            )
            .0,
            "rolled back",
        );
        Ok(())
    });
}

#[test]
fn synchronous_writes_do_not_run_far_ahead_of_the_standby() {
    for is_cancelled in [false, true] {
        let setup = Setup {
            mode: Mode::Wait,
            ..SMALL
        };
        scenario(setup, async move |world| {
            let gate = gate(world, US);
            let sent = Arc::new(AtomicUsize::new(0));
            let counter = sent.clone();
            let _counting = world.etcd[US].intercept(move |call| {
                counter.fetch_add(call.message.len() >> 20, Relaxed);
                None
            });
            let stalled = world.etcd[EU].stall();
            let write = async |number: u64| {
                sleep(ms(5 * number)).await;
                let time_limit = ms(if is_cancelled { 4 } else { 10_000 });
                timeout(time_limit, gate.unary(put(1 << 20)))
                    .await
                    .map(kind)
            };
            let writes = (0..64)
                .map(write)
                .collect::<FuturesUnordered<_>>()
                .collect::<Vec<_>>();
            let (results, ahead) = tokio::join!(writes, async {
                sleep(ms(500)).await;
                drop(stalled);
                sent.load(Relaxed)
            });
            assert!((8..=20).contains(&ahead), "{ahead} MiB were sent");
            assert!(is_cancelled || results.iter().all(|result| *result == Ok(None)));
            assert_eq!(kind(gate.unary(put(0)).await), None);
            Ok(())
        });
    }
}

#[test]
fn lock_request_does_not_delay_a_switchover_and_continues_at_the_new_home() {
    scenario(SMALL, async |world| {
        let cluster = world.gateway(SA).engine().unwrap().cluster().clone();
        let lock = async |lease| {
            cluster.lease_grant(LeaseId::new(lease), 900).await.unwrap();
            let request = LockRequest {
                name: "lock".into(),
                lease,
            };
            cluster
                .call::<LockResponse>(Method::LockLock, &request)
                .await
                .unwrap()
                .key
        };
        let key = lock(1).await;
        let mut waiting = Box::pin(lock(2));
        let moves = async {
            sleep(ms(1_500)).await;
            world.switch_over(US, EU).await?;
            world.settle().await
        };
        tokio::select! {
            result = moves => result?,
            _ = &mut waiting => panic!("two clients hold the lock"),
        }
        cluster
            .call::<UnlockResponse>(Method::LockUnlock, &UnlockRequest { key })
            .await
            .unwrap();
        timeout(ms(1_000), waiting)
            .await
            .map(drop)
            .map_err(|_| "the lock was not passed on".to_owned())
    });
}

#[test]
fn keepalives_stay_in_order_across_moves_and_watches_of_the_history_fail() {
    scenario(SMALL, async |world| {
        let gate = gate(world, US);
        let client = world.client(world.gateway(SA));
        let mut leases = Vec::new();
        for ttl in [700, 800, 900] {
            leases.push((
                client.put_with_lease(&ttl.to_string(), ttl).await.unwrap(),
                ttl,
            ));
        }
        let mut history = gate
            .watch_range(KeyRange::single(b"none"), History::of(world, US).last())
            .await
            .unwrap();
        let (requests, receiver) = mpsc::channel(64);
        let mut replies = gate
            .stream(keepalives(ReceiverStream::new(receiver).boxed()))
            .await
            .unwrap()
            .messages;
        let renewals = async {
            loop {
                for (lease, _) in &leases {
                    requests.send(encode_request(*lease)).await.unwrap();
                }
                for expected in &leases {
                    let renewal = decode_response(&replies.next().await.unwrap().unwrap()).unwrap();
                    assert_eq!((renewal.lease, renewal.ttl), *expected);
                }
            }
        };
        let moves = async {
            for (from, to) in [(US, EU), (EU, US)] {
                world.switch_over(from, to).await?;
                while let Some(Ok(_)) = history.next().await {}
                history = stream::empty().boxed();
                world.settle().await?;
            }
            Ok(())
        };
        tokio::select! {
            result = moves => result,
            () = renewals => unreachable!(),
        }
    });
}

#[test]
fn demoted_hub_repeats_reads_and_unsent_writes_but_no_write_that_it_has_sent() {
    scenario(
        Setup {
            has_arbiter: true,
            ..SMALL
        },
        async |world| {
            *world.rebuilds.lock() = true;
            let gate = gate(world, US);
            let count = || History::of(world, EU).last();
            let _slow = world.etcd[US].intercept(|call| {
                let has_test_key = call.message.ends_with(b"key");
                has_test_key.then_some(Interference::Delay(ms(9_000)))
            });
            let mut sent = gate.unary(put(0));
            let mut read = gate.unary(get());
            assert!(
                timeout(ms(10), async { tokio::join!(&mut sent, &mut read) })
                    .await
                    .is_err()
            );
            let isolated = Fault::Isolate.inject(world, US).await;
            world
                .until("eu takes over", || world.home() == Some(EU))
                .await?;
            let mut unsent = gate.unary(put(1));
            let before = count();
            assert!(timeout(ms(10), &mut unsent).await.is_err());
            drop(isolated);
            let outcomes = tokio::join!(sent.map(kind), read.map(kind), unsent.map(kind));
            assert_eq!(
                (outcomes, count()),
                (
                    (Some((Code::Unavailable, Outcome::Unknown)), None, None),
                    before.next()
                )
            );
            Ok(())
        },
    );
}

#[test]
fn home_without_a_lease_answers_only_the_reads_of_mirrors() {
    scenario(
        Setup {
            has_arbiter: true,
            ..SMALL
        },
        async |world| {
            let gate = gate(world, US);
            let _down = (world.arbiter.crash(), world.hub(EU).crash());
            sleep(world.setup.home_lease).await;
            let ungated = |call| {
                gate.unary(Call {
                    is_ungated: true,
                    ..call
                })
            };
            ungated(get()).await.unwrap();
            let mut renewals = gate
                .stream(keepalives(
                    stream::iter([encode_request(LeaseId::new(1))]).boxed(),
                ))
                .await
                .unwrap();
            let (read, write, renewal) =
                tokio::join!(gate.unary(get()), ungated(put(0)), renewals.messages.next());
            for (error, outcome) in [
                (read.err(), Outcome::NotSent),
                (write.err(), Outcome::NotSent),
                (renewal.unwrap().err(), Outcome::Unknown),
            ] {
                assert!(
                    error.as_ref().is_some_and(
                        |error| error.message.contains("no lease") && error.outcome == outcome
                    ),
                    "{error:?}"
                );
            }
            Ok(())
        },
    );
}

/// Makes a cluster treat tokens as etcd 3.4 does at raft index `index`: it rejects a malformed token, and blocks on a token from a
/// later index.
fn validate_tokens(world: &World, site: usize, index: u64) -> Heal {
    world.etcd[site].intercept(move |call| {
        let token = call.metadata.get("token")?.to_str().ok()?.split_once('.');
        match token.and_then(|(_, index)| index.parse::<i64>().ok()) {
            None => Some(Interference::Respond(Err(
                EtcdError::INVALID_AUTH_TOKEN.into()
            ))),
            Some(issued) => {
                let is_from_later_index = issued.cast_unsigned() > index;
                is_from_later_index.then_some(Interference::Delay(ms(3_600_000)))
            }
        }
    })
}

#[test]
fn tokens_on_which_etcd_would_block_are_rejected_and_delay_no_switchover() {
    scenario(SMALL, async |world| {
        let home = world.gateway(SA).engine().unwrap().home().clone();
        let put_with = async |token: &str| {
            let mut call = put(0);
            call.metadata.insert("token", token.parse().unwrap());
            kind(home.unary(call).await)
        };
        let invalid = Some((Code::Unauthenticated, Outcome::Rejected));
        // A response proves nothing about a token's index while etcd ignores tokens.
        assert_eq!(put_with("forged.900").await, None);
        let _first = validate_tokens(world, US, 7);
        let moves = async {
            sleep(ms(100)).await;
            world
                .command(US, switchover(EU, Some(ms(500))), false)
                .await
        };
        tokio::select! {
            outcome = moves => outcome?,
            result = put_with("forged.900") => panic!("the first home has answered: {result:?}"),
        }
        assert_eq!(put_with("former.900").await, None);
        let second = validate_tokens(world, EU, 900);
        assert_eq!(put_with("own.900").await, None);
        for token in [
            "former.901",
            "x.9223372036854775808",
            "x.+901",
            "x.-1",
            ".901",
        ] {
            assert_eq!(put_with(token).await, invalid, "{token}");
        }
        let mut renewals = keepalives(stream::pending().boxed());
        renewals
            .metadata
            .insert("token", "former.901".parse().unwrap());
        assert_eq!(
            kind(
                gate(world, EU)
                    .stream(renewals)
                    .await
                    .unwrap()
                    .messages
                    .next()
                    .await
                    .unwrap()
            ),
            invalid
        );

        // In its next epoch, the same site can have a rebuilt cluster with a lower index.
        drop(second);
        let _third = validate_tokens(world, EU, 100);
        for (from, to) in [(EU, US), (US, EU)] {
            world.settle().await?;
            world.switch_over(from, to).await?;
        }
        assert_eq!(put_with("own.900").await, invalid);
        Ok(())
    });
}

/// A fake standby that claims to have stored everything that the home has.
struct Liar(Weak<World>, Epoch);

#[meridian_macros::async_trait]
impl SiteService for Liar {
    fn observe_epoch(&self, _: Epoch) {}

    fn position(&self) -> Option<StandbyPosition> {
        let epoch = self.1;
        let revision = History::of(&*self.0.upgrade()?, US).last();
        Some(StandbyPosition {
            at: Position { epoch, revision }.into(),
            checksums: Vec::new(),
            is_usable: true,
            ..StandbyPosition::default()
        })
    }

    fn observe_position(&self, _: &str, _: StandbyPosition) {}

    fn vouch(&self, _: &str, _: Position) -> Option<Position> {
        None
    }

    async fn respond(&self, _: &str, _: Bytes) -> Option<Bytes> {
        None
    }

    fn respond_to_sibling(
        self: Arc<Self>,
        _: &meridian_link::NodeName,
        _: &str,
    ) -> BoxStream<'static, String> {
        stream::empty().boxed()
    }
}

#[test]
fn only_a_hub_of_a_listed_site_can_confirm_a_write_and_no_node_can_forge_a_record() {
    scenario(
        Setup {
            mode: Mode::Wait,
            ..SMALL
        },
        async |world| {
            let client = world.client(world.gateway(US));
            let _down = world.hub(EU).crash();
            let cases = [
                ("eu", false, 1, false),
                ("sa", true, 1, false),
                ("eu", true, 2, false),
                ("eu", true, 1, true),
            ];
            for (number, (region, is_hub, epoch, confirms)) in (20..).zip(cases) {
                let me = NodeName {
                    region: region.to_owned(),
                    name: format!("liar{number}"),
                };
                let process = Process::new(me.name.clone(), address(EU, number));
                let tasks = TaskGroup::root("liar");
                let config = NodeConfig {
                    link: world.installer.install(&me, is_hub).1,
                    me,
                    hubs: world.hubs(Some(EU)),
                    listen: None,
                    advertise: None,
                    window_bytes: 1 << 20,
                };
                let node = process.enter(|| Node::start(config, &tasks)).unwrap();
                let liar: Arc<dyn SiteService> =
                    Arc::new(Liar(Arc::downgrade(world), Epoch::new(epoch)));
                node.host().attach_site(Arc::downgrade(&liar));
                world
                    .until("the liar connects", || *node.has_hub().borrow())
                    .await?;
                let record = History::of(world, US).records().next_back().unwrap();
                if !is_hub {
                    node.host().observe_topology(&record.successor(
                        "eu",
                        History::of(world, US).last(),
                        true,
                    ));
                }
                assert_eq!(
                    timeout(ms(1_000), client.put("key"))
                        .await
                        .is_ok_and(|result| result.is_ok()),
                    confirms,
                    "{region} {is_hub} {epoch}"
                );
                assert_eq!(
                    world.hub(US).site().unwrap().authority().epoch(),
                    Some(Epoch::FIRST)
                );
                process.kill();
            }
            Ok(())
        },
    );
}

#[test]
fn no_call_of_a_client_administers_a_managed_etcd() {
    const READS: [Method; 5] = [
        Method::ClusterMemberList,
        Method::MaintenanceStatus,
        Method::MaintenanceHash,
        Method::MaintenanceHashKv,
        Method::MaintenanceSnapshot,
    ];
    let alarm = |action: AlarmAction, alarm: AlarmType| {
        let request = AlarmRequest {
            action: action.into(),
            alarm: alarm.into(),
            member_id: 1,
        };
        Call::encode(Method::MaintenanceAlarm, &request)
    };
    let methods = Method::ALL
        .iter()
        .copied()
        .filter(|method| matches!(method.service(), Service::Cluster | Service::Maintenance));
    // Each call, and whether it is allowed.
    let mut calls = vec![
        (alarm(AlarmAction::Get, AlarmType::None), true),
        (alarm(AlarmAction::Deactivate, AlarmType::Nospace), true),
        (alarm(AlarmAction::Deactivate, AlarmType::Corrupt), false),
        (alarm(AlarmAction::Activate, AlarmType::Nospace), false),
        (alarm(AlarmAction::Activate, AlarmType::Corrupt), false),
    ];
    let special = [
        Method::MaintenanceAlarm,
        Method::MaintenanceMoveLeader,
        Method::MaintenanceSnapshot,
    ];
    let plain = methods.clone().filter(|method| !special.contains(method));
    calls.extend(plain.map(|method| (Call::encode(method, &()), READS.contains(&method))));

    scenario(SMALL, async |world| {
        let denied = Some((Code::PermissionDenied, Outcome::Rejected));
        for node in [world.hub(US), world.hub(EU), world.gateway(SA)] {
            let home = node.engine().unwrap().home().clone();
            for (call, is_allowed) in &calls {
                let is_denied = kind(home.unary(call.clone()).await) == denied;
                assert_eq!(is_denied, !is_allowed, "{call:?}");
            }
            // etcd would do nothing for the id of its leader, and would move the leader for that of another member.
            let status = world.etcd[US].direct().unwrap().status().await.unwrap();
            let target_id = status.header.member_id;
            let request = MoveLeaderRequest { target_id };
            let moved = home.unary(Call::encode(Method::MaintenanceMoveLeader, &request));
            let error = moved.await.unwrap_err();
            assert!(error.is(EtcdError::BAD_LEADER_TRANSFEREE), "{error}");
        }
        // For etcd, a stream with one request is the same as a unary call.
        for method in methods {
            let call = StreamCall {
                method,
                ..keepalives(stream::iter([Bytes::new()]).boxed())
            };
            let is_denied = kind(gate(world, US).stream(call).await) == denied;
            assert_eq!(is_denied, !READS.contains(&method), "{method:?}");
        }
        Ok(())
    });
}
