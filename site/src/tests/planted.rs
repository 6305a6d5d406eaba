//! Deliberate bugs that prove that the simulation's checks work.
//!
//! The `planted!` macro puts each [`Bug`] into the real code, where a test can switch it on. For each bug, this file has a scenario
//! with the faults that expose it. The scenario runs twice: without the bug it must pass, and with the bug it must fail with the
//! expected violation.

use std::{cell::Cell, str::FromStr, sync::Arc};

use futures_util::{FutureExt, StreamExt, stream};
use meridian_link::simulation;
use tokio::time::{sleep, timeout};

use super::{
    Checked, Run, SMALL, absences, bucket,
    faults::{Fault, Reuse, Rollback, tolerate},
    links, liveness, local_reads, ms,
    network::Heal,
    simulate,
    world::{AP, ARBITER, EU, Mode, SA, Setup, US, World},
};

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident in $test:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl FromStr for Bug {
            type Err = ();

            fn from_str(name: &str) -> Result<Self, ()> {
                [$(Self::$bug),*].into_iter().find(|bug| format!("{bug:?}") == name).ok_or(())
            }
        }

        $(
            #[test]
            fn $test() {
                Bug::$bug.check_absent();
            }
        )*

        /// Shows that each test above fails with its bug.
        mod fails_with_its_bug {
            $(
                #[test]
                fn $test() {
                    super::Bug::$bug.check_found();
                }
            )*
        }
    };
}

bugs! {
    PositionIsOnlyANumber in home_that_reuses_a_lost_revision_does_not_serve,
    /// The hub does not compare its log with an etcd that has restarted.
    TrustsNewConnection in running_hub_notices_that_its_etcd_has_lost_revisions,
    TrustsReplicaUntilServing in no_copy_continues_in_the_log_of_a_restored_home,
    RenewsAfterDataLoss in standby_takes_over_from_a_home_that_is_behind_it,
    ForgetsAbsences in restarted_home_remembers_that_it_has_continued,
    KeepsUnreachableHub in sibling_replaces_a_hub_whose_port_is_blocked,
    WriteHasNoDeadline in thawed_hub_sends_no_write_after_a_switchover,
    SwitchoverIgnoresLateWrites in switchover_waits_for_the_last_write_of_a_replaced_hub,
    WritesDuringPause in switchover_pauses_writes,
    /// The gate waits for neither the standbys nor the lease.
    RespondsAtOnce in synchronous_write_is_acknowledged_only_once_a_standby_has_it,
    ReleasesLogAtOnce in replica_gets_a_revision_only_once_a_standby_has_it,
    AnyStandbyTakesOver in only_the_standby_in_sync_takes_over,
    IgnoresPromises in standby_waits_for_its_promise_to_expire,
    ElectedWithoutWaiting in hub_waits_for_its_predecessor_to_expire,
    ReplacesElectingHome in standby_waits_while_the_home_elects_a_leader_or_a_hub,
    DeposesCandidate in hubs_elect_one_of_them_after_an_outage_of_etcd,
    ReplacesHomeWithMajority in loss_of_one_machine_does_not_move_the_home,
    NewHubNeedsArbiter in new_hub_serves_without_the_arbiter,
    IgnoresRemovedSite in home_needs_the_arbiter_while_that_may_name_a_removed_site,
    VouchesForEveryStandby in only_the_required_standby_releases_a_revision_by_itself,
    /// A response that waits for its revision leaves when a later commit with that number is released.
    ReleasesAnotherHistory in waiting_write_fails_if_the_home_loses_it,
    /// The writer's response is held, but the log is not.
    HoldsOnlyResponses in replica_gets_a_held_revision_only_after_the_wait,
    HoldsOnlyRequests in expiry_of_a_key_is_held_too,
    HoldsOnlyWrites in forwarded_read_does_not_reveal_a_held_revision,
    AgeCountsFromArrival in age_of_a_probe_counts_from_when_it_was_sent,
    NewHubReleasesAtOnce in new_hub_completes_the_holds_of_its_predecessor,
    NewWaitAppliesAtOnce in shorter_wait_applies_only_after_the_longer_one,
    FloorIsPerKey in local_read_covers_every_write_to_its_prefix,
    OffersFloorsToBypassedHome in direct_writer_ends_local_reads,
    VouchIgnoresHolds in standby_does_not_release_a_held_revision,
    FetchesOwnWritesAgain in former_home_continues_the_log_after_its_own_writes,
    GivesUpBeforeTheHub in subscriber_waits_for_a_hub_with_slow_history,
    RetriesWithSameTimeout in subscriber_waits_longer_after_each_stall,
    NoDetours in region_reaches_the_home_through_another_site,
    /// An idle home's renewals have the same contents, and so the same ETag.
    RenewsWithIdenticalBytes in standby_sees_the_renewals_of_an_idle_home_in_a_bucket,
    TakesRefusalsForConflicts in bucket_that_refuses_every_write_is_reported,
    TrustsAnOlderObject in former_home_gets_no_lease_from_an_older_object,
    ChangesArbiterWithoutClosing in standby_that_has_missed_a_change_of_the_arbiter_does_not_take_over,
    TrustsUdpHandshakes in link_avoids_udp_that_passes_only_the_start_of_each_flow,
}

const SYNCHRONOUS: Setup = Setup {
    mode: Mode::Wait,
    has_arbiter: true,
    ..SMALL
};

const STALE_READ: &str = "not linearizable: LocalRead";

impl Bug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    /// Plants the bug in all simulated processes of this thread.
    pub(super) fn plant(self) -> Heal {
        PLANTED.set(Some(self));
        simulation::plant(Some(format!("{self:?}")));
        Heal::by(|| {
            PLANTED.set(None);
            simulation::plant(None);
        })
    }

    /// Injects the faults that would expose this bug. An installation with an arbiter runs once with each store.
    fn runs(self) -> impl Iterator<Item = Run> {
        let seed = super::setting("SEED").unwrap_or(1);
        let (setup, _) = self.setup();
        let mut setups = vec![setup];
        // `ChangesArbiterWithoutClosing` needs no second run, because it begins with the cluster and ends with the bucket.
        if setup.has_arbiter && !setup.has_bucket && self != Self::ChangesArbiterWithoutClosing {
            setups.push(setup.with_bucket());
        }
        setups.into_iter().map(move |setup| {
            simulate(setup, seed, async |world| {
                world.settle().await?;
                self.provoke(world).await
            })
        })
    }

    /// Checks that the faults do no harm without the bug.
    fn check_absent(self) {
        for correct in self.runs() {
            assert_eq!(correct.result, Ok(()), "{}", correct.log);
        }
    }

    /// Checks that the faults do the expected harm with the bug.
    fn check_found(self) {
        let (_, expected) = self.setup();
        let _bug = self.plant();
        for faulty in self.runs() {
            assert!(
                faulty
                    .result
                    .as_ref()
                    .is_err_and(|violation| violation.contains(expected)),
                "{}{:?}",
                faulty.log,
                faulty.result
            );
        }
    }

    /// Returns the installation for this bug's scenario, and a part of the expected error message.
    fn setup(self) -> (Setup, &'static str) {
        let two_hubs = Setup {
            hubs: 2,
            round_trip: ms(4),
            ..SMALL
        };
        let long_lease = Setup {
            home_lease: ms(5_000),
            ..SYNCHRONOUS
        };
        let pace = Some(ms(400));
        match self {
            Self::PositionIsOnlyANumber => (long_lease, "lost without a move"),
            Self::TrustsNewConnection => (long_lease, "timed out: eu takes over"),
            Self::RenewsAfterDataLoss => (SYNCHRONOUS, "no Write succeeds"),
            Self::ForgetsAbsences => (absences::SETUP, "succeeds at"),
            Self::TakesRefusalsForConflicts => (SYNCHRONOUS.with_bucket(), "timed out: us reports"),
            Self::KeepsUnreachableHub => (two_hubs, "during BlockPort"),
            Self::WriteHasNoDeadline | Self::SwitchoverIgnoresLateWrites => {
                (two_hubs, "diverged after a switchover")
            }
            Self::WritesDuringPause => (SMALL, "diverged after a switchover"),
            Self::RespondsAtOnce => (SYNCHRONOUS, "lost in a move: Write"),
            Self::ReleasesLogAtOnce => (SYNCHRONOUS, "lost in a move: Replicated"),
            Self::AnyStandbyTakesOver => (
                Setup {
                    sites: 3,
                    pace,
                    ..SYNCHRONOUS
                },
                "lost in a move",
            ),
            Self::IgnoresPromises | Self::ChangesArbiterWithoutClosing => {
                (SYNCHRONOUS, "two hubs serve")
            }
            Self::RenewsWithIdenticalBytes | Self::TrustsAnOlderObject => {
                (SYNCHRONOUS.with_bucket(), "two hubs serve")
            }
            Self::ReplacesElectingHome => (
                Setup {
                    hubs: 2,
                    ..SYNCHRONOUS
                },
                "needless failover",
            ),
            Self::DeposesCandidate => (
                Setup {
                    has_arbiter: false,
                    ..liveness::THREE_MACHINES
                },
                "succeeds at",
            ),
            Self::ReplacesHomeWithMajority => (liveness::THREE_MACHINES, "the home has moved"),
            Self::NewHubNeedsArbiter => (liveness::THREE_MACHINES, "succeeds at"),
            Self::IgnoresRemovedSite => (
                Setup {
                    sites: 3,
                    ..SYNCHRONOUS
                },
                "two hubs serve",
            ),
            Self::ElectedWithoutWaiting => (two_hubs, "two hubs serve"),
            Self::VouchesForEveryStandby => (
                Setup {
                    sites: 3,
                    ..SYNCHRONOUS
                },
                "lost in a move",
            ),
            Self::ReleasesAnotherHistory => (
                Setup {
                    mode: Mode::Wait,
                    ..SMALL
                },
                "lost without a move: Write",
            ),
            Self::NewHubReleasesAtOnce => (
                Setup {
                    round_trip: ms(4),
                    ..SMALL
                },
                STALE_READ,
            ),
            Self::NoDetours => (SYNCHRONOUS, "during Partition"),
            Self::TrustsUdpHandshakes => (SMALL, "timed out: eu uses TCP"),
            Self::TrustsReplicaUntilServing => (SMALL, "sa drops the lost write"),
            Self::FetchesOwnWritesAgain => (SMALL, "fetched its own writes"),
            Self::GivesUpBeforeTheHub | Self::RetriesWithSameTimeout => {
                (SMALL, "timed out: sa catches up")
            }
            Self::VouchIgnoresHolds => (SYNCHRONOUS, STALE_READ),
            Self::HoldsOnlyResponses
            | Self::HoldsOnlyRequests
            | Self::HoldsOnlyWrites
            | Self::AgeCountsFromArrival
            | Self::NewWaitAppliesAtOnce
            | Self::FloorIsPerKey
            | Self::OffersFloorsToBypassedHome => (local_reads::FAR, STALE_READ),
        }
    }

    async fn provoke(self, world: &Arc<World>) -> Checked {
        let roll_back = async |restarts_hubs, reuse| {
            drop(
                Fault::RollBackDisk(Rollback {
                    restarts_hubs,
                    reuse,
                })
                .inject(world, US)
                .await,
            );
            Ok(())
        };
        let client = world.client(world.gateway(US));
        let standbys = || match world
            .status(US)
            .and_then(|status| status.failover.in_sync)
            .as_deref()
        {
            Some("eu") => (EU, AP),
            _ => (AP, EU),
        };
        match self {
            Self::PositionIsOnlyANumber => roll_back(true, Some(Reuse::LeaseExpiry)).await,
            Self::TrustsNewConnection => {
                client.put("key0").await.unwrap();
                roll_back(false, Some(Reuse::Delete)).await?;
                // With the bug, the standby compares itself with the wrong history and refuses to take over. A race then decides
                // whether the home stops for good or continues without the write, so the scenario checks the step before that.
                world
                    .until("eu takes over", || world.home() == Some(EU))
                    .await
            }
            Self::RenewsAfterDataLoss => roll_back(false, None).await,
            Self::ForgetsAbsences => absences::restart_before_the_standby_returns(world).await,
            Self::TakesRefusalsForConflicts => bucket::lock_objects(world).await,
            Self::KeepsUnreachableHub => tolerate(world, Fault::BlockPort, US).await,
            Self::WriteHasNoDeadline | Self::SwitchoverIgnoresLateWrites => {
                let write = async {
                    sleep(ms(1)).await;
                    client.put("late").await
                };
                drop(tokio::join!(
                    Fault::FreezeWithWrite(EU).inject(world, US),
                    write
                ));
                world
                    .until("eu is the home", || world.home() == Some(EU))
                    .await
            }
            Self::WritesDuringPause => {
                let writes = async {
                    let times = stream::repeat(()).then(|()| sleep(ms(1)));
                    times
                        .for_each_concurrent(None, |()| client.put("busy").map(drop))
                        .await
                };
                tokio::select! {
                    outcome = world.switch_over(US, EU) => outcome,
                    () = writes => unreachable!(),
                }
            }
            Self::RespondsAtOnce | Self::ReleasesLogAtOnce => {
                let _isolated = Fault::Isolate.inject(world, US).await;
                let _ = timeout(ms(500), client.put("unconfirmed")).await;
                world
                    .until("eu takes over", || world.home() == Some(EU))
                    .await
            }
            Self::VouchesForEveryStandby => {
                let (in_sync, other) = standbys();
                let _cuts = [
                    Fault::Partition(in_sync).inject(world, US).await,
                    Fault::Partition(ARBITER).inject(world, US).await,
                ];
                let _ = timeout(ms(1_500), world.client(world.hub(other)).put("unconfirmed")).await;
                let _down = Fault::CrashSite.inject(world, US).await;
                world
                    .until("the standby in sync takes over", || {
                        world.home() == Some(in_sync)
                    })
                    .await
            }
            Self::ReleasesAnotherHistory => {
                let loss = async {
                    let cut = Fault::Partition(EU).inject(world, US).await;
                    roll_back(false, None).await?;
                    sleep(ms(1_500)).await;
                    drop(cut);
                    world.settle().await
                };
                tokio::join!(loss, sleep(ms(1)).then(|()| client.put("lost"))).0
            }
            Self::AnyStandbyTakesOver => {
                let (in_sync, other) = standbys();
                let _behind = Fault::Partition(US).inject(world, other).await;
                world
                    .client(world.gateway(SA))
                    .put("only in sync")
                    .await
                    .unwrap();
                let _down = [
                    Fault::CrashSite.inject(world, US).await,
                    Fault::Isolate.inject(world, in_sync).await,
                ];
                sleep(world.setup.home_lease * 2).await;
                Ok(())
            }
            Self::IgnoresPromises => {
                // Only promises renew the lease now.
                let _no_arbiter = Fault::Partition(ARBITER).inject(world, US).await;
                sleep(world.setup.home_lease * 3 / 4).await;
                let _isolated = Fault::Isolate.inject(world, US).await;
                world
                    .until("eu takes over", || world.home() == Some(EU))
                    .await?;
                // A bucket can throttle the new home's first renewal.
                sleep(world.setup.home_lease / 2).await;
                Ok(())
            }
            Self::ReplacesElectingHome => {
                let lease_ms = world.setup.home_lease.as_millis() as u64;
                for (etcd_ms, crashes_hub) in
                    [(lease_ms + 2_000, false), (0, true), (lease_ms, true)]
                {
                    let hub = if crashes_hub {
                        Some(world.hub(US).crash())
                    } else {
                        None
                    };
                    let etcd = world.etcd[US].stall();
                    sleep(ms(etcd_ms)).await;
                    drop(etcd);
                    sleep(ms(8_000)).await;
                    if world.home() != Some(US) {
                        return Err(format!("needless failover after {etcd_ms} ms"));
                    }
                    drop(hub);
                    world.settle().await?;
                }
                Ok(())
            }
            Self::DeposesCandidate => {
                let _lost = liveness::lose_machine(world, US, ms(10_000)).await;
                liveness::stays_home(world, US).await
            }
            Self::ReplacesHomeWithMajority => {
                // The standby must have read that it is in sync.
                sleep(world.setup.home_lease).await;
                // A bucket elects no leader, and its longer lease tolerates a longer election at the home.
                let (at_home, at_arbiter) = if world.setup.has_bucket {
                    (liveness::ELECTION_MAX + ms(3_000), ms(0))
                } else {
                    (liveness::ELECTION_MAX, liveness::ELECTION_MAX)
                };
                let (_lost, ()) = tokio::join!(
                    liveness::lose_machine(world, US, at_home),
                    liveness::elect_leader(&world.arbiter, at_arbiter),
                );
                liveness::stays_home(world, US).await
            }
            Self::NewHubNeedsArbiter => {
                let _down = world.arbiter.crash();
                let _lost = liveness::lose_machine(world, US, ms(1_000)).await;
                liveness::stays_home(world, US).await
            }
            Self::IgnoresRemovedSite => {
                let (in_sync, other) = standbys();
                let _cuts = [
                    Fault::Partition(ARBITER).inject(world, US).await,
                    Fault::Partition(in_sync).inject(world, US).await,
                    Fault::Partition(in_sync).inject(world, other).await,
                    Fault::Partition(SA).inject(world, in_sync).await,
                ];
                let no_arbiter = Fault::Partition(ARBITER).inject(world, in_sync).await;
                let _removed = liveness::remove_site(world, in_sync);
                sleep(world.setup.home_lease * 3).await;
                drop(no_arbiter);
                world
                    .until("the removed site takes over", || {
                        world.home() == Some(in_sync)
                    })
                    .await?;
                sleep(world.setup.home_lease).await;
                Ok(())
            }
            // The sibling replaces a hub that still confirms its election.
            Self::ElectedWithoutWaiting => {
                // Hubs that have started together read the lease together, and would see the change together.
                let frozen = world.hub(US).freeze();
                sleep(ms(230)).await;
                drop(frozen);
                tolerate(world, Fault::BlockPort, US).await
            }
            Self::RenewsWithIdenticalBytes => bucket::partition_idle_sites(world).await,
            Self::TrustsAnOlderObject => bucket::restore_older_object(world).await,
            Self::ChangesArbiterWithoutClosing => bucket::change_past_the_standby(world).await,
            Self::NoDetours => tolerate(world, Fault::Partition(SA), US).await,
            Self::TrustsReplicaUntilServing => {
                super::moves::restore_home_past_its_copies(world).await
            }
            Self::TrustsUdpHandshakes => links::drop_flows_after_their_start(world).await,
            Self::FetchesOwnWritesAgain => links::switch_over_and_back(world).await,
            Self::GivesUpBeforeTheHub => links::catch_up_from_slow_history(world, ms(1_500)).await,
            Self::RetriesWithSameTimeout => {
                links::catch_up_from_slow_history(world, ms(12_000)).await
            }
            _ => local_reads::provoke(self, world).await,
        }
    }
}
