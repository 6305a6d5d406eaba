//! Scripted simulations of switchovers (planned moves of the home), failovers (unplanned moves) and restarts.
//!
//! They cover the cases that the random faults are unlikely to produce, or whose result needs closer checks than the invariants
//! that apply to every run.

use std::{cell::Cell, sync::Arc};

use meridian_engine::{Level, Reader};
use meridian_home::{EtcdError, Method, ReadIndex, cluster::WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_problems::Problem;
use meridian_revlog::{
    Epoch,
    topology::{KEY, Phase},
};
use meridian_standby::status::State;
use tokio::time::{sleep, timeout};

use super::{
    Checked, SMALL,
    etcd::{Interference, is_write},
    faults::{EtcdFault, Fault, Rollback, recover},
    invariants::History,
    ms,
    network::{Heal, region_of},
    scenario, simulate,
    world::{AP, ARBITER, EU, Mode, REGIONS, SA, Setup, US, World, assert_refused, switchover},
};
use crate::{AcceptedLoss, Blob, LostTailError, MoveProgress, MoveRequest, Stage};

/// Writes to a cluster without its hub.
pub(super) async fn write_directly(world: &World, site: usize, op: WriteOp) {
    world.excuses.lock().wrote_directly = true;
    world.etcd[site]
        .direct()
        .unwrap()
        .transact(&[], &[op])
        .await
        .unwrap();
}

fn put(key: &'static str, value: &'static str, lease: LeaseId) -> WriteOp {
    let key = key.into();
    let value = value.into();
    WriteOp::Put { key, value, lease }
}

async fn catches_up(world: &World, site: usize, home: usize) -> Checked {
    world
        .until_site(site, "catches up", |status| {
            status.position == History::of(world, home).last().get()
        })
        .await
}

/// Runs `work`, and fails if a hub of `site` serves meanwhile.
pub(super) async fn never_serves(
    world: &World,
    site: usize,
    work: impl Future<Output = Checked>,
) -> Checked {
    let serves = || {
        world
            .hub(site)
            .site()
            .is_some_and(|site| site.authority().epoch().is_some())
    };
    tokio::select! {
        result = work => result,
        Ok(()) = world.until("", serves) => Err("the former home serves".to_owned()),
    }
}

/// Makes the home's etcd lose a write, and create later revisions before its hub reaches it again. Also delays the hub before it
/// serves them.
pub(super) async fn restore_home_past_its_copies(world: &World) -> Checked {
    let etcd = &world.etcd[US];
    let disk = etcd.disk.lock().clone();
    let index = disk.index();
    world.excuses.lock().disk_rolled_back = true;
    world.excuses.lock().lost_by_disk = Some(History::of(world, US).last().next());
    world.client(world.gateway(SA)).put("lost").await.unwrap();
    catches_up(world, EU, US).await?;

    let address = etcd.address;
    let unreachable = world.network.cut(move |_, to| to == address);
    let down = etcd.crash();
    disk.roll_back(index);
    drop(down);
    for _ in 0..3 {
        write_directly(world, US, put("direct", "x", LeaseId::NONE)).await;
    }
    let _slow = etcd.intercept(|call| {
        let key = crate::LocalReads::KEY;
        let precedes_serving = call.message.windows(key.len()).any(|word| word == key);
        precedes_serving.then_some(Interference::Delay(ms(2_000)))
    });
    drop(unreachable);
    let has_dropped = || {
        let replica = world.gateway(SA).engine().unwrap().replica();
        replica.is_some_and(|replica| replica.read(|keys| keys.get(b"lost").is_none()))
    };
    world.until("sa drops the lost write", has_dropped).await
}

/// Switches over to `EU`, whose hub crashes when the hand-over is about to be written.
async fn hand_over_to_a_crashed_site(world: &World) -> Result<Heal, String> {
    let _slow = world.etcd[US].intercept(|call| {
        let is_hand_over = call.message.windows(6).any(|word| word == b"handed");
        is_hand_over.then_some(Interference::Delay(ms(100)))
    });
    let is_ready = |status: crate::SiteStatus| {
        status.stage == Stage::Writing
            && status
                .record
                .is_some_and(|record| record.phase != Phase::Open)
    };
    tokio::select! {
        outcome = world.switch_over(US, EU) => return Err(format!("the switchover has ended: {outcome:?}")),
        result = world.until_site(US, "hands over", is_ready) => result?,
    }
    Ok(world.hub(EU).crash())
}

#[test]
fn switchover_back_is_accepted_as_soon_as_the_new_home_leads() {
    scenario(SMALL, async |world| {
        let back = async {
            let leads = |status: crate::SiteStatus| status.stage == Stage::Leading;
            world.until_site(EU, "leads", leads).await?;
            world.command(EU, switchover(US, None), true).await
        };
        tokio::try_join!(world.switch_over(US, EU), back).map(drop)
    });
}

#[test]
fn switchovers_keep_replicas_leases_and_the_cluster_id() {
    scenario(Setup { sites: 3, ..SMALL }, async |world| {
        let client = world.client(world.gateway(SA));
        let lease = client.put_with_lease("leased", 900).await.unwrap();
        let replicas = || {
            world
                .nodes
                .iter()
                .map(|node| node.engine().unwrap().replica().unwrap())
                .collect::<Vec<_>>()
        };
        let header = async || {
            client
                .engine()
                .home()
                .read_index(ReadIndex::Anonymous)
                .await
                .unwrap()
        };
        let before = replicas();
        let mut last = header().await;
        for (epoch, (from, to)) in (2..).zip([(US, EU), (EU, AP), (AP, US)]) {
            world.switch_over(from, to).await?;
            world.settle().await?;
            assert_eq!(client.put("after").await.unwrap().epoch.get(), epoch);
            let state = client
                .engine()
                .cluster()
                .lease_time_to_live(lease, true)
                .await
                .unwrap()
                .unwrap();
            assert_eq!((state.granted_ttl, state.keys.len()), (900, 1));
            let previous = std::mem::replace(&mut last, header().await);
            assert!(last.cluster_id == previous.cluster_id && last.raft_term > previous.raft_term);
        }
        assert!(
            before
                .iter()
                .zip(replicas())
                .all(|(old, new)| Arc::ptr_eq(old, &new))
        );
        Ok(())
    });
}

#[test]
fn target_that_restarts_during_a_switchover_has_every_lease_without_the_former_home() {
    scenario(SMALL, async |world| {
        // No revision shows a lease without keys.
        let lease = LeaseId::new(7);
        let client = world.client(world.gateway(US));
        let cluster = client.engine().cluster();
        cluster.lease_grant(lease, 900).await.unwrap();
        let down = hand_over_to_a_crashed_site(world).await?;
        let _no_list = world.etcd[US].intercept(|call| {
            let is_listing = call.method == Method::LeaseLeases;
            is_listing.then_some(Interference::Delay(ms(60_000)))
        });
        drop(down);
        let leads = |status: crate::SiteStatus| status.stage == Stage::Leading;
        world.until_site(EU, "leads", leads).await?;
        let new_home = world.etcd[EU].direct().unwrap();
        let state = new_home.lease_time_to_live(lease, false).await.unwrap();
        assert!(state.is_some());
        Ok(())
    });
}

#[test]
fn clients_can_free_space_although_the_home_cannot_store_a_rollback() {
    scenario(SMALL, async |world| {
        let _stalled = world.stall_at_fence(EU);
        let fill = async {
            let is_draining = |status: crate::SiteStatus| status.stage == Stage::Draining;
            world.until_site(US, "pauses", is_draining).await.unwrap();
            let _full = world.etcd[US].intercept(|call| {
                let is_record = call.message.windows(KEY.len()).any(|word| word == KEY);
                let no_space = Interference::Respond(Err(EtcdError::NO_SPACE.into()));
                let writes_record = is_record && is_write(call);
                writes_record.then_some(no_space)
            });
            world.client(world.gateway(SA)).put("small").await.unwrap();
            assert_ne!(world.status(US).unwrap().stage, Stage::Leading);
        };
        let moving = world.command(US, switchover(EU, Some(ms(700))), false);
        assert!(tokio::join!(moving, fill).0.is_err());
        Ok(())
    });
}

#[test]
fn crash_at_any_step_of_a_switchover_loses_nothing_and_needs_no_operator() {
    scenario(
        Setup {
            mode: Mode::Wait,
            has_arbiter: true,
            ..SMALL
        },
        async |world| {
            let client = world.client(world.gateway(SA));
            // A switchover writes three records: the fence, the hand-over and the first record of the next epoch. Crash before and
            // after each of them is stored.
            for (step, is_target) in (0..6).flat_map(|step| [(step, false), (step, true)]) {
                let from = world.home().unwrap();
                let to = 1 - from;
                let (sent, mut records) = tokio::sync::mpsc::unbounded_channel();
                let _hooks: Heal = world
                    .etcd
                    .iter()
                    .map(|etcd| {
                        let sent = sent.clone();
                        etcd.before_sending.add(Arc::new(move |call| {
                            let is_record =
                                call.message.windows(10).any(|word| word == b"succession");
                            let process = meridian_runtime::simulation::Process::current()?;

                            if is_record {
                                let _ = sent.send(process.ip);
                            }
                            None
                        }))
                    })
                    .collect();
                let reached = async {
                    // The target's mirror writes the hand-over too.
                    for writer in [from, from, to, to].into_iter().take([1, 2, 4][step / 2]) {
                        while records.recv().await != Some(world.hub(writer).ip) {}
                    }
                    if step % 2 == 1 {
                        sleep(ms(1)).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = reached => {}
                    outcome = async { tokio::join!(world.switch_over(from, to), client.put("during")).0 } => {
                        return Err(format!("the switchover has ended before step {step}: {outcome:?}"));
                    }
                }
                drop(
                    Fault::CrashHub
                        .inject(world, if is_target { to } else { from })
                        .await,
                );
                let crashed = tokio::time::Instant::now();
                world.settle().await?;
                // The recovery may take an election and a lease period, but not the 10 s after which a link to the crashed hub
                // times out.
                assert!(
                    crashed.elapsed() < ms(8_000),
                    "step {step}: {:?}",
                    crashed.elapsed()
                );
            }
            Ok(())
        },
    );
}

#[test]
fn switchover_is_rolled_back_if_the_target_does_not_catch_up() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(SA));
        let stalled = world.stall_at_fence(EU);
        let write = async {
            world
                .until_site(US, "pauses", |status| status.stage == Stage::Draining)
                .await
                .unwrap();
            client.put("waiting").await
        };
        let (outcome, written) = tokio::join!(
            world.command(US, switchover(EU, Some(ms(700))), false),
            write
        );
        assert_refused(outcome, "eu reached only");
        assert_eq!(written.unwrap().epoch.get(), 1);
        drop(stalled);
        world.settle().await?;
        world.switch_over(US, EU).await
    });
}

#[test]
fn refused_moves_and_dry_runs_change_nothing() {
    scenario(SMALL, async |world| {
        let before = History::of(world, US).last();
        assert_refused(world.switch_over(US, US).await, "already the home");
        assert_refused(world.switch_over(US, AP).await, "not a configured site");
        assert_refused(world.switch_over(EU, US).await, "eu is not the home");
        assert_refused(world.fail_over(EU).await, "has a quorum");
        world.command(US, switchover(EU, None), true).await?;
        let _cut = Fault::Isolate.inject(world, EU).await;
        let failover = |accept_loss| MoveRequest::Failover { accept_loss };
        world
            .command(EU, failover(Some(AcceptedLoss::Any)), true)
            .await?;
        for accepted in [None, Some(AcceptedLoss::Age(ms(0)))] {
            assert_refused(
                world.command(EU, failover(accepted), false).await,
                "may be lost",
            );
        }
        let _down = world.hub(EU).crash();
        sleep(ms(3_100)).await;
        assert_refused(world.switch_over(US, EU).await, "eu has not reported");
        assert_eq!(History::of(world, US).last(), before);
        Ok(())
    });
}

#[test]
fn deleted_record_is_rewritten_whether_or_not_the_hub_is_running() {
    scenario(SMALL, async |world| {
        for restarts in [false, true] {
            let before = History::of(world, US).records().next_back().unwrap();
            let down = if restarts {
                Some(world.hub(US).crash())
            } else {
                None
            };
            write_directly(world, US, WriteOp::Delete { key: KEY.into() }).await;
            drop(down);
            world
                .until("us rewrites its record", || {
                    let last = History::of(world, US).records().next_back();
                    last.is_some_and(|record| record.signature != before.signature)
                })
                .await?;
            world.settle().await?;
            let after = History::of(world, US).records().next_back().unwrap();
            assert_eq!((after.epoch, after.base), (before.epoch, before.base));
        }
        world.switch_over(US, EU).await
    });
}

#[test]
fn former_home_keeps_a_direct_lease_until_its_successor_has_restarted() {
    scenario(SMALL, async |world| {
        let lease = LeaseId::new(7);
        let direct = world.etcd[US].direct().unwrap();
        direct.lease_grant(lease, 3).await.unwrap();
        world
            .client(world.gateway(SA))
            .attach("leased", lease)
            .await
            .unwrap();
        let down = hand_over_to_a_crashed_site(world).await?;
        sleep(ms(8_000)).await;
        assert!(
            world.etcd[US]
                .direct()
                .unwrap()
                .get(b"leased")
                .await
                .unwrap()
                .1
                .is_some()
        );
        drop(down);
        world
            .until_site(EU, "leads", |status| {
                (status.stage, status.epoch) == (Stage::Leading, Epoch::new(2))
            })
            .await
    });
}

#[test]
fn site_list_follows_the_configuration_of_the_home() {
    scenario(SMALL, async |world| {
        let lists_ap = |status: crate::SiteStatus| {
            status
                .record
                .is_some_and(|record| record.sites.contains(&"ap".to_owned()))
        };
        *world.configure.lock() = Some(Box::new(|config| {
            drop(
                config
                    .sites
                    .insert("ap".into(), vec!["10.2.0.1:7700".into()]),
            )
        }));
        drop(world.hub(US).crash());
        world.until_site(EU, "lists the new site", lists_ap).await?;
        world.resumes(|_| true).await?;
        assert_refused(world.switch_over(US, AP).await, "ap has not reported");
        world.switch_over(US, EU).await?;
        assert!(!lists_ap(world.status(EU).unwrap()));
        Ok(())
    });
}

#[test]
fn hub_that_starts_while_its_etcd_is_down_forwards_to_the_home() {
    scenario(SMALL, async |world| {
        let _down = world.etcd[EU].crash();
        drop(world.hub(EU).crash());
        world.resumes(|_| true).await
    });
}

#[test]
fn asynchronous_home_restarts_without_its_standby_even_if_single_writes_would_wait_for_it() {
    scenario(
        Setup {
            has_arbiter: true,
            ..SMALL
        },
        async |world| {
            *world.configure.lock() = Some(Box::new(|config| {
                config.failover.continue_without_standby = false
            }));
            let _down = world.hub(EU).crash();
            drop(world.hub(US).crash());
            world.resumes(|node| node.region != EU).await
        },
    );
}

/// Returns each key that `site` has lost in a failover, with its old and new value and whether the home has overwritten it.
async fn lost_keys(world: &World, site: usize) -> Vec<String> {
    world
        .until_site(site, "has diverged", |status| status.divergence.is_some())
        .await
        .unwrap();
    let mut tail = world.hub(site).driver().unwrap().lost_tail().await.unwrap();
    let mut lines = Vec::new();
    let text =
        |blob: Option<Blob>| blob.map_or("-".to_owned(), |blob| String::from_utf8(blob.0).unwrap());
    while let Some(page) = tail.next().await.unwrap() {
        let keys = page.into_iter().flat_map(|revision| revision.keys);
        lines.extend(keys.map(|lost| {
            format!(
                "{} {} {} {:?}",
                text(Some(lost.key)),
                text(lost.old),
                text(lost.new),
                lost.overwritten
            )
        }));
    }
    lines
}

#[test]
fn former_home_lists_its_lost_writes_and_never_serves_again() {
    scenario(SMALL, async |world| {
        let lease = world
            .client(world.gateway(SA))
            .put_with_lease("idle", 900)
            .await
            .unwrap();
        for key in ["idle", "busy", "deleted"] {
            write_directly(world, US, put(key, "old", lease)).await;
        }
        catches_up(world, EU, US).await?;
        let isolated = Fault::Isolate.inject(world, US).await;
        let base = History::of(world, US).last().next();
        for op in [
            put("idle", "lost", lease),
            put("busy", "lost", lease),
            WriteOp::Delete {
                key: "deleted".into(),
            },
        ] {
            write_directly(world, US, op).await;
        }
        world.fail_over(EU).await?;
        write_directly(world, EU, put("busy", "new", lease)).await;
        drop(isolated);
        let expected = [
            "idle old lost Some(false)",
            "busy old lost Some(true)",
            "deleted old - Some(false)",
        ];
        assert_eq!(lost_keys(world, US).await, expected);
        assert!(matches!(
            world.hub(EU).driver().unwrap().lost_tail().await,
            Err(LostTailError::NotDiverged)
        ));
        assert_refused(world.fail_over(US).await, "diverged");

        // The list survives a compaction, and the other site's answer replaces a lost state file.
        let dir = world.hub(US).state_dir();
        let last = History::of(world, US).last();
        let is_saved = || {
            std::fs::read_to_string(dir.join(format!("lost-tail-{base}.jsonl")))
                .is_ok_and(|text| text.lines().count() == 3)
        };
        world.until("the list is saved", is_saved).await?;
        world.etcd[US]
            .direct()
            .unwrap()
            .compact(last, true)
            .await
            .unwrap();
        let down = world.hub(US).crash();
        std::fs::remove_file(dir.join(crate::role::state::FILE)).unwrap();
        drop(down);
        never_serves(world, US, async {
            assert_eq!(lost_keys(world, US).await, expected);
            Ok(())
        })
        .await?;
        assert_eq!(History::of(world, US).last(), last);
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

/// Without an arbiter, both sites lead until they reach each other. The site that had more of the former home's writes stays the
/// home.
#[test]
fn one_of_two_concurrent_failovers_wins() {
    scenario(Setup { sites: 3, ..SMALL }, async |world| {
        let behind = Fault::Isolate.inject(world, AP).await;
        for _ in 0..10 {
            world.client(world.gateway(SA)).put("more").await.unwrap();
        }
        catches_up(world, EU, US).await?;
        let former = Fault::CrashSite.inject(world, US).await;
        let ahead = Fault::Isolate.inject(world, EU).await;
        tokio::try_join!(world.fail_over(EU), world.fail_over(AP))?;
        let [at_eu, at_ap] = [EU, AP].map(|site| world.client(world.hub(site)));
        at_eu.put("kept").await.unwrap();
        at_ap.put("lost").await.unwrap();
        // The final checks ask this gateway which positions were lost, and it has no contact with `AP`.
        let judge = world.gateway(SA).engine().unwrap();
        judge.observe_topology(&History::of(world, AP).records().next_back().unwrap());

        drop((behind, ahead));
        let lost = lost_keys(world, AP).await;
        assert!(
            lost.iter().any(|line| line.starts_with("lost ")),
            "{lost:?}"
        );
        let serves_the_winners_keys = || {
            at_ap.engine().replica().is_some_and(|replica| {
                replica.read(|keys| keys.get(b"kept").is_some() && keys.get(b"lost").is_none())
            })
        };
        world
            .until("ap serves what eu has", serves_the_winners_keys)
            .await?;
        let [eu, ap] = [EU, AP].map(|site| world.status(site).unwrap());
        assert_eq!((eu.stage, ap.stage), (Stage::Leading, Stage::Following));
        assert_eq!(eu.epoch, ap.epoch);
        drop(former);
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

/// The simulation checks throughout that at most one site may acknowledge a write.
#[test]
fn concurrent_failovers_with_an_arbiter_end_with_one_home() {
    scenario(AUTOMATIC, async |world| {
        world.hub(EU).site().unwrap().set_paused(true).await;
        let former = Fault::CrashSite.inject(world, US).await;
        let _apart = Fault::Partition(AP).inject(world, EU).await;
        let (eu, ap) = tokio::join!(world.fail_over(EU), world.fail_over(AP));
        assert!(eu.is_ok() != ap.is_ok(), "{eu:?}, {ap:?}");
        let winner = if eu.is_ok() { EU } else { AP };
        world
            .until("the winner leads", || world.home() == Some(winner))
            .await?;
        drop(former);
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

#[test]
fn former_home_steps_down_while_the_etcd_of_its_successor_is_down() {
    scenario(SMALL, async |world| {
        let former = Fault::CrashSite.inject(world, US).await;
        let _gateways = [US, SA].map(|region| world.gateway(region).crash());
        world.fail_over(EU).await?;
        let _etcd = world.etcd[EU].crash();
        drop((world.hub(EU).crash(), former));
        never_serves(
            world,
            US,
            world.until_site(US, "follows", |status| status.stage == Stage::Following),
        )
        .await
    });
}

#[test]
fn standby_with_a_foreign_write_cannot_become_the_home() {
    scenario(SMALL, async |world| {
        let down = world.hub(EU).crash();
        write_directly(world, EU, put("foreign", "write", LeaseId::NONE)).await;
        for key in ["a", "b"] {
            world.client(world.gateway(SA)).put(key).await.unwrap();
        }
        drop(down);
        world
            .until_site(EU, "stops its mirror", |status| {
                status
                    .mirror
                    .is_some_and(|mirror| mirror.state == State::Diverged)
            })
            .await?;
        assert!(world.switch_over(US, EU).await.is_err());
        sleep(ms(200)).await;
        // After a restart without a home, the cluster cannot be compared again.
        let _home = Fault::CrashSite.inject(world, US).await;
        for _ in ["before a restart", "after"] {
            world
                .until_site(EU, "follows", |status| status.stage == Stage::Following)
                .await?;
            assert_refused(world.fail_over(EU).await, "not a copy of the home");
            drop(world.hub(EU).crash());
        }
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

#[test]
fn standby_behind_the_compaction_can_take_over() {
    scenario(SMALL, async |world| {
        catches_up(world, EU, US).await?;
        let down = world.hub(EU).crash();
        let had = History::of(world, EU).last();
        let mut last = Revision::ZERO;
        for key in ["a", "b", "c"] {
            last = world
                .client(world.gateway(SA))
                .put(key)
                .await
                .unwrap()
                .revision;
        }
        world.etcd[US]
            .direct()
            .unwrap()
            .compact(last, true)
            .await
            .unwrap();
        // Restart the hub, because its log would still have the compacted revisions.
        drop((world.hub(US).crash(), down));
        world
            .until_site(EU, "is too far behind", |status| {
                status
                    .mirror
                    .is_some_and(|mirror| mirror.state == State::NeedsBootstrap)
            })
            .await?;
        let _home = Fault::CrashSite.inject(world, US).await;
        drop(world.hub(EU).crash());
        world
            .until_site(EU, "follows", |status| status.stage == Stage::Following)
            .await?;
        world.fail_over(EU).await?;
        assert_eq!(
            world.status(EU).unwrap().record.unwrap().base,
            had.next().get()
        );
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

#[test]
fn mirror_does_not_continue_after_an_unreleased_revision_that_the_home_has_lost() {
    scenario(
        Setup {
            mode: Mode::Continue,
            ..SMALL
        },
        async |world| {
            let client = world.client(world.gateway(US));
            let disk = world.etcd[US].disk.lock().clone();
            let index = disk.index();
            let unconfirmed = Fault::PartitionOneWay(US).inject(world, EU).await;
            // The standby stores the write only after its subscription has ended, so it cannot release it either.
            let stalled = world.etcd[EU].stall();
            assert!(timeout(ms(100), client.put("lost")).await.is_err());
            let isolated = Fault::Isolate.inject(world, EU).await;
            let down = (world.hub(US).crash(), world.etcd[US].crash());
            disk.roll_back(index);
            drop(down);
            sleep(ms(1_200)).await;
            drop(stalled);
            // Write more revisions than a standby's position has checksums for.
            for _ in 0..10 {
                world.resumes(|node| node.region == US).await?;
            }
            drop((isolated, unconfirmed));
            world
                .until_site(EU, "stops its mirror", |status| {
                    status
                        .mirror
                        .is_some_and(|mirror| mirror.state == State::Diverged)
                })
                .await?;
            *world.rebuilds.lock() = true;
            Ok(())
        },
    );
}

#[test]
fn home_that_has_continued_without_lost_revisions_does_not_stop_again() {
    for sites in [2, 3] {
        let setup = Setup {
            sites,
            mode: Mode::Continue,
            ..SMALL
        };
        scenario(setup, async |world| {
            // Only eu stores the revisions that the home loses.
            let mut others = Vec::new();
            for site in AP..sites {
                others.push(Fault::Isolate.inject(world, site).await);
            }
            let disk = world.etcd[US].disk.lock().clone();
            let index = disk.index();
            world.excuses.lock().disk_rolled_back = true;
            world.excuses.lock().lost_by_disk = Some(History::of(world, US).last().next());
            world.client(world.gateway(US)).put("lost").await.unwrap();
            let isolated = Fault::Isolate.inject(world, EU).await;
            let down = (world.hub(US).crash(), world.etcd[US].crash());
            disk.roll_back(index);
            drop((down, others));
            let serves = || world.resumes(|node| node.region == US);
            serves().await?;

            drop(isolated);
            let lost = Problem::RevisionsLost {
                standby: REGIONS[EU].to_owned(),
            };
            let reports_loss = || {
                let driver = world.hub(US).driver();
                driver.is_some_and(|driver| driver.status().problems.contains(&lost))
            };
            world.until("us reports the loss", reports_loss).await?;
            world
                .until_site(EU, "stops its mirror", |status| {
                    status
                        .mirror
                        .is_some_and(|mirror| mirror.state == State::Diverged)
                })
                .await?;
            serves().await?;

            let is_saved = || {
                let driver = world.hub(EU).driver();
                driver.is_some_and(|driver| driver.cx.state.mismatch().is_some())
            };
            world.until("eu saves the mismatch", is_saved).await?;
            drop([US, EU].map(|site| world.hub(site).crash()));
            world.until("us reports it again", reports_loss).await?;
            serves().await?;
            *world.rebuilds.lock() = true;
            Ok(())
        });
    }
}

#[test]
fn home_that_waits_does_not_serve_without_a_write_that_any_standby_has_confirmed() {
    let run = simulate(
        Setup {
            mode: Mode::Wait,
            has_arbiter: true,
            ..SMALL
        },
        1,
        async |world| {
            // The arbiter fails before it has recorded a standby as in sync.
            let standby = world.hub(EU).crash();
            world
                .until_site(US, "has a lease", |status| {
                    status.failover.lease_seconds > Some(0.0)
                })
                .await?;
            let arbiter = world.arbiter.crash();
            drop(standby);
            world.resumes(|_| true).await?;
            drop(
                Fault::RollBackDisk(Rollback {
                    restarts_hubs: false,
                    reuse: None,
                })
                .inject(world, US)
                .await,
            );
            world
                .until("us refuses to serve", || {
                    world.hub(US).driver().is_some_and(|driver| {
                        meridian_problems::Problem::join(&driver.status().problems)
                            .contains("so it does not serve")
                    })
                })
                .await?;
            drop(arbiter);
            recover(world).await
        },
    );
    assert_eq!(run.result, Ok(()), "{}", run.log);
}

#[test]
fn failover_can_skip_an_epoch_only_with_any_loss_accepted() {
    scenario(SMALL, async |world| {
        // The former home stores nothing of the new epoch.
        let full = world.etcd[US].intercept(|call| {
            let has_epoch = call.message.windows(9).any(|word| word == br#""epoch":2"#);
            has_epoch.then(|| Interference::Respond(Err(EtcdError::NO_SPACE.into())))
        });
        world.switch_over(US, EU).await?;
        write_directly(world, EU, put("key", "lost", LeaseId::NONE)).await;
        let down = Fault::CrashSite.inject(world, EU).await;
        sleep(ms(1_000)).await;
        drop(full);
        let accept_loss = Some(AcceptedLoss::Revisions(u64::MAX));
        assert_refused(
            world
                .command(US, MoveRequest::Failover { accept_loss }, false)
                .await,
            "epoch 2",
        );
        world.fail_over(US).await?;
        drop(down);
        assert!(
            lost_keys(world, EU)
                .await
                .contains(&"key - lost Some(false)".to_owned())
        );
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

const AUTOMATIC: Setup = Setup {
    sites: 3,
    mode: Mode::Continue,
    has_arbiter: true,

    ..SMALL
};

#[test]
fn clients_of_every_node_wait_for_an_automatic_failover() {
    for (fault, mode) in [
        (Fault::CrashSite, Mode::Continue),
        (Fault::Etcd(EtcdFault::Down), Mode::Asynchronous),
    ] {
        scenario(
            // The failover takes longer than any timeout of a single attempt.
            Setup {
                mode,
                home_lease: ms(10_000),
                ..AUTOMATIC
            },
            async |world| {
                let client = world.client(world.gateway(SA));
                let lease = client.put_with_lease("leased", 900).await.unwrap();
                sleep(ms(4_000)).await;
                let down = fault.inject(world, US).await;
                // A write that is sent before the nodes have noticed has an unknown outcome.
                sleep(ms(1_500)).await;
                let running = world.nodes.iter().filter(|node| node.engine().is_some());
                let waits = running.map(|node| async move {
                let client = world.client(node);
                let engine = client.engine();
                let calls = async {
                    tokio::try_join!(
                        client.put_as("key", LeaseId::NONE, |_| {}),
                        engine.cluster().get(b"key"),
                        engine.keepalives().renew(lease, Default::default()),
                    )
                };
                let read = engine.admit_for(Reader::Anonymous, Level::Linearizable, Revision::ZERO, None);
                tokio::select! {
                    (calls, read) = async { tokio::join!(calls, read) } => match (calls, read) {
                        (Ok((_, _, renewal)), Ok(_)) if renewal.ttl > 0 => Ok(()),
                        (calls, read) => Err(format!("{}: {:?}, {:?}", client.node, calls.err(), read.err())),
                    },
                    () = engine.leader_lost() => Err(format!("{} reports no leader", client.node)),
                }
            });
                futures_util::future::try_join_all(waits).await?;
                let record = client.engine().topology().borrow().clone().unwrap();
                let entry = record.succession.last().unwrap();
                assert_eq!(
                    (entry.lossy, entry.synchronous),
                    (true, mode == Mode::Continue)
                );
                drop(down);
                *world.rebuilds.lock() = true;
                Ok(())
            },
        );
    }
}

#[test]
fn node_reports_no_leader_when_no_failover_can_help_it() {
    // Whether there is an arbiter, the regions that are cut off, and the time within which `SA` reports it.
    for (has_arbiter, isolated, limit) in [
        (false, &[US][..], 4_000),
        (true, &[SA], 6_000),
        (true, &[US, ARBITER], 16_000),
    ] {
        let mode = Mode::Asynchronous;
        scenario(
            Setup {
                has_arbiter,
                mode,
                ..AUTOMATIC
            },
            async |world| {
                let engine = world.gateway(SA).engine().unwrap();
                let mut cuts = Vec::new();
                for &region in isolated {
                    let cut = move |from, to| from != to && (from == region || to == region);
                    cuts.push(
                        world
                            .network
                            .cut(move |from, to| cut(region_of(from), region_of(to))),
                    );
                }
                let lost = timeout(ms(limit), engine.leader_lost()).await;
                drop(cuts);
                *world.rebuilds.lock() = true;
                lost.map_err(|_| format!("a leader is reported with {isolated:?} cut off"))
            },
        );
    }
}

#[test]
fn home_replaces_a_standby_in_sync_that_cannot_take_over() {
    scenario(AUTOMATIC, async |world| {
        let in_sync = || world.status(US).and_then(|status| status.failover.in_sync);
        let (unable, able) = match in_sync().as_deref() {
            Some("eu") => (EU, AP),
            _ => (AP, EU),
        };
        let dir = world.hub(unable).state_dir();
        std::fs::rename(dir, dir.with_extension("gone")).unwrap();
        let is_replaced = || in_sync().as_deref() == Some(REGIONS[able]);
        world
            .until("the other standby is in sync", is_replaced)
            .await?;
        let down = Fault::CrashSite.inject(world, US).await;
        world
            .until("it takes over", || world.home() == Some(able))
            .await?;
        std::fs::rename(dir.with_extension("gone"), dir).unwrap();
        drop(down);
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

#[test]
fn a_pause_works_without_the_home_and_outlasts_restarts() {
    let setup = Setup {
        sites: 3,
        hubs: 2,
        mode: Mode::Continue,
        has_arbiter: true,
        ..SMALL
    };
    scenario(setup, async |world| {
        let set_paused = async |site, is_paused| {
            let outcome = world.hub(site).site().unwrap().set_paused(is_paused).await;
            assert!(matches!(outcome, MoveProgress::Done { .. }), "{outcome:?}");
        };
        // The hubs that get the command are not elected, and have no link to another site.
        let _etcd = world.etcd[US].crash();
        drop(world.hubs_of(US).map(|hub| hub.crash()).collect::<Vec<_>>());
        let has_started = || world.hub(US).site().is_some();
        world.until("the hub starts", has_started).await?;
        set_paused(US, true).await;
        let _hubs: Vec<_> = world.hubs_of(US).map(|hub| hub.crash()).collect();
        sleep(ms(15_000)).await;
        assert_eq!(world.home(), None);

        let standbys = || world.hubs_of(EU).chain(world.hubs_of(AP));
        let arbiter = world.arbiter.crash();
        drop(standbys().map(|hub| hub.crash()).collect::<Vec<_>>());
        sleep(ms(3_000)).await;
        assert!(standbys().all(|hub| hub.site().unwrap().is_paused()));
        drop(arbiter);
        sleep(ms(15_000)).await;
        assert_eq!(world.home(), None);

        set_paused(AP, false).await;
        let has_home = || world.home().is_some();
        world.until("a standby takes over", has_home).await?;
        *world.rebuilds.lock() = true;
        Ok(())
    });
}

#[test]
fn switchover_keeps_the_compacted_revision() {
    scenario(SMALL, async |world| {
        let client = world.client(world.gateway(SA));
        for (from, to) in [(US, EU), (EU, US)] {
            let compact_newest = async || {
                let revision = client.put("secret").await.unwrap().revision;
                let compacted = client.engine().cluster().compact(revision, false).await;
                compacted.map(|_| revision)
            };
            let mut compacted = compact_newest().await.unwrap();
            // Some of these compactions come after the switchover's preparation, and before its pause.
            let is_done = Cell::new(false);
            let compacting = async {
                while !is_done.get() && world.home() == Some(from) {
                    let old_home = world.etcd[from].direct().unwrap();
                    let revision = History::of(world, from).last().previous();
                    if world
                        .status(from)
                        .is_some_and(|status| status.stage == Stage::Leading)
                        && old_home.compact(revision, false).await.is_ok()
                    {
                        compacted = revision;
                    }
                    let _ = world.client(world.hub(from)).put("secret").await;
                }
            };
            let moving = async {
                let result = world.switch_over(from, to).await;
                is_done.set(true);
                result
            };
            tokio::join!(moving, compacting).0?;
            let new_home = world.etcd[to].direct().unwrap();
            assert_eq!(new_home.compacted_revision().await.unwrap(), compacted);
            world.settle().await?;
        }
        Ok(())
    });
}
