//! Runs real archivers and restores on virtual time, and compares each restore with a model of the home.
//!
//! `cargo xtask sim archive` runs more seeds, and the retention over weeks.

mod bucket;
mod etcd;
mod world;

use std::{cell::Cell, panic::catch_unwind, sync::Arc, time::Duration};

use meridian_problems::Problem;
use meridian_runtime::simulation::{Process, setting};
use tokio::time::{Instant, sleep};

use self::{bucket::Bucket, world::World};
use crate::{Archive, ArchiveError, Store, Target};

const MACHINES: [&str; 4] = ["a", "bucket", "hub", "operator"];

thread_local! {
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The machine whose clock is wrong, and by how many seconds.
    static WRONG_CLOCK: Cell<(&'static str, i64)> = const { Cell::new(("", 0)) };
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Bug {
    AgesByTheWallClock,
    AgesOnlyWithNewObjects,
    CompleteUpToEveryObject,
    DropsLeases,
    FollowsTheWallClock,
    IgnoresTheBucketsClock,
    IgnoresTheOwner,
    InheritsFromTheLiving,
    KeepsLostRevisions,
    KeepsOldUsers,
    NeverAudits,
    TrustsTheReadersClock,
}

impl Bug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

/// The wall clock of the machine whose code is running.
pub(crate) fn unix_time() -> Duration {
    time_of(
        Process::current()
            .as_ref()
            .map_or("operator", |process| &process.name),
    )
}

fn time_of(machine: &str) -> Duration {
    let (wrong, seconds) = WRONG_CLOCK.get();
    let error_ms = if machine == wrong { seconds * 1000 } else { 0 };
    Duration::from_millis(true_ms().saturating_add_signed(error_ms))
}

fn true_ms() -> u64 {
    1_800_000_000_000 + STARTED.get().unwrap().elapsed().as_millis() as u64
}

fn set_clock(machine: &'static str, seconds: i64) {
    WRONG_CLOCK.set((machine, seconds));
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn simulate<T>(seed: u64, script: impl AsyncFnOnce(&mut World) -> T) -> T {
    meridian_runtime::simulation::run(seed, async {
        STARTED.set(Some(Instant::now()));
        set_clock("", 0);
        script(&mut World::new(Bucket::default(), None).await).await
    })
}

/// Returns the names in the bucket.
fn run_faults(seed: u64) -> Vec<String> {
    let machine = MACHINES[seed as usize % MACHINES.len()];
    println!("seed {seed}, with the clock of {machine}");
    simulate(seed, async |world| {
        world.owner.take_if(|_| seed.is_multiple_of(3));
        world.start("a");
        world.start("b");
        world.check().await;
        for _ in 0..10 {
            world.work(3).await;
            world.disturb(machine).await;
            world.work(3).await;
            world.check().await;
            for _ in 0..4 {
                let time_ms = true_ms() - fastrand::u64(50_000..250_000);
                world.restores_time(Target::Time(time_ms), time_ms).await;
            }
        }
        world.bucket.names()
    })
}

#[test]
fn seeded_faults_heal_and_never_cause_a_wrong_restore() {
    let first = setting("SEED").unwrap_or(1);
    let seeds = first..first + setting("SEEDS").unwrap_or(12);
    let failed: Vec<_> = seeds
        .filter(|seed| catch_unwind(|| run_faults(*seed)).is_err())
        .collect();
    assert!(failed.is_empty(), "seeds {failed:?} have failed");
}

#[test]
fn a_seed_always_gives_the_same_run() {
    assert_eq!(run_faults(0), run_faults(0));
}

#[test]
fn retention_keeps_its_window_and_no_more_while_clocks_step() {
    simulate(1, async |world| {
        world.retention = secs(setting("RETENTION_S").unwrap_or(400));
        world.start("a");
        world.check().await;
        let mut marks = Vec::new();
        for round in 0..24_usize {
            marks.push((
                true_ms(),
                world.etcd.revision(),
                world.etcd.model.lock().users.clone(),
            ));
            set_clock(MACHINES[round % 2], [90_000_000, -90_000_000, 0][round % 3]);
            world.work(2).await;
            world.etcd.change_all_but_keys().await;
            sleep(world.retention / 8).await;
            marks.retain(|(time_ms, ..)| {
                Duration::from_millis(true_ms() - time_ms) < world.retention
            });
            let (_, revision, _) = marks[0];
            world
                .restore(Target::Revision(revision))
                .await
                .expect("it has expired early");
        }
        world.check().await;
        let (time_ms, _, users) = marks.swap_remove(marks.len() - 3);
        let (_, image) = world.restore(Target::Time(time_ms - 5_000)).await.unwrap();
        assert_eq!(image.users, users);
        let status = world.status();
        assert!(status.problems.is_empty(), "{status:?}");
        assert!(
            Duration::from_millis(true_ms() - status.windows[0].from_ms) < world.retention * 8 / 5
        );
        let data = world
            .bucket
            .names()
            .iter()
            .filter(|name| name.starts_with("data/"))
            .count();
        assert!(data < 50, "{data} objects are left");
    });
}

#[test]
fn only_a_restore_of_the_end_inherits_from_a_dead_owner() {
    simulate(1, async |world| {
        world.start("a");
        world.check().await;
        let mut drill = world.successor().await;
        drill.start("a");
        sleep(secs(5)).await;
        assert!(!drill.status().is_restorable, "a drill has the archive");
        world.etcd.lose(world.work(3)).await;
        world.check().await;

        world.nodes.clear();
        let mut heir = world.successor().await;
        set_clock("operator", 3_600);
        let early = heir.archive.check(heir.owner.as_ref()).await;
        std::assert_matches!(early, Err(ArchiveError::OwnerMayBeAlive(_)));
        sleep(secs(60)).await;
        for claimant in [drill.owner.as_ref(), None] {
            std::assert_matches!(
                drill.archive.check(claimant).await,
                Err(ArchiveError::Owned(_))
            );
        }
        world.archive.check(heir.owner.as_ref()).await.unwrap();
        heir.start("a");
        heir.etcd
            .model
            .lock()
            .revisions
            .extend(world.etcd.model.lock().revisions.clone());
        heir.check().await;
        world
            .restore(Target::Revision(world.etcd.revision()))
            .await
            .unwrap();

        world.start("a");
        heir.check().await;
        let status = world.status();
        assert!(
            !status.is_restorable
                && Problem::join(&status.problems).contains("Choose another archive.url")
        );
    });
}

#[test]
fn an_installation_continues_an_archive_without_an_owner() {
    simulate(1, async |world| {
        let owner = world.owner.take();
        world.start("a");
        world.work(5).await;
        world.nodes.clear();
        let (before, _) = world.restore(Target::Latest).await.unwrap();
        assert_eq!(before.owner, None);
        world.owner = owner;
        world.start("b");
        world.work(5).await;
        world.check().await;
        assert_eq!(
            world.status().windows.last().unwrap().first,
            before.windows[0].first
        );
    });
}

#[test]
fn a_short_step_of_any_clock_spoils_no_time() {
    for (machine, seconds) in MACHINES
        .into_iter()
        .flat_map(|machine| [(machine, 3_600), (machine, -3_600)])
    {
        simulate(1, async |world| {
            world.start("a");
            let mut times = Vec::new();
            for error in [0, seconds, 0] {
                set_clock(machine, error);
                for _ in 0..5 {
                    world.work(1).await;
                    times.push(true_ms() - 20);
                }
            }
            sleep(secs(20)).await;
            for time_ms in times {
                assert!(
                    world.restores_time(Target::Time(time_ms), time_ms).await,
                    "{machine} {seconds}"
                );
            }
        });
    }
}

#[test]
fn a_clock_that_was_always_wrong_gives_the_right_revision_or_none() {
    for machine in MACHINES {
        simulate(1, async |world| {
            set_clock(machine, 40);
            world.start("a");
            world.work(20).await;
            sleep(secs(5)).await;
            let time_ms = true_ms();
            sleep(secs(5)).await;
            world.work(20).await;
            for target in [
                Target::Ago(Duration::from_millis(true_ms() - time_ms)),
                Target::Time(time_ms),
            ] {
                assert_eq!(
                    world.restores_time(target, time_ms).await,
                    matches!(machine, "hub" | "operator")
                );
            }
        });
    }
}

#[test]
fn lost_revisions_are_only_in_their_branch() {
    simulate(1, async |world| {
        world.start("a");
        world.check().await;
        world.etcd.lose(world.work(8)).await;
        world.check().await;
        let lost = Target::Revision(world.etcd.revision() + 1);
        assert!(
            world
                .restore(lost)
                .await
                .is_err_and(|error| error.to_string().contains("--branch"))
        );
        let unknown = world
            .archive
            .restore(Target::Latest, Some(999_999), &|_, _| ())
            .await;
        assert!(unknown.is_err_and(|error| error.to_string().contains("--branch 999999 is not")));
    });
}

#[test]
fn what_follows_a_branch_leads_through_later_branches_to_the_end() {
    simulate(1, async |world| {
        world.start("a");
        world.check().await;
        let start = world.etcd.revision();
        for _ in 0..2 {
            world.etcd.lose(world.work(4)).await;
            world.work(2).await;
            world.check().await;
        }
        let branches = world.archive.catalog([].into()).await.unwrap().branches();
        assert_eq!(branches.len(), 2);
        let (mut last, mut resumed, mut commits) = (start, 0, 0);
        let visit = |step| match step {
            crate::LaterStep::Commit(commit) => {
                assert_eq!(commit.revision.get(), last + 1);
                (last, commits) = (last + 1, commits + 1);
            }
            crate::LaterStep::Keys {
                revision,
                follows_gap,
                ..
            } => {
                assert!(!follows_gap);
                (last, resumed) = (revision.get(), resumed + 1);
            }
        };
        let all = meridian_keyspace::KeyRange::all();
        let visited = (world.archive).visit_after(start, branches.first().copied(), &all, visit);
        visited.await.unwrap();
        assert_eq!((last, resumed), (world.etcd.revision(), 2));
        assert!(commits > last - start, "the lost revisions are missing");
    });
}

#[test]
fn a_time_that_only_a_branch_has_is_not_restored_without_it() {
    simulate(1, async |world| {
        world.start("a");
        world.check().await;
        world.work(2).await;
        let kept_ms = true_ms();
        let mut lost_ms = 0;
        let lost = async {
            sleep(secs(1)).await;
            world.work(3).await;
            lost_ms = true_ms();
            // Until their objects are merged with those before them.
            sleep(secs(150)).await;
        };
        world.etcd.lose(lost).await;
        world.nodes.clear();
        world.burst().await;
        let revision = world.etcd.model.lock().position.revision;
        world.etcd.cluster().compact(revision, false).await.unwrap();
        world.start("a");
        world.check().await;
        assert!(world.restores_time(Target::Time(kept_ms), kept_ms).await);
        let error = world
            .restore(Target::Time(lost_ms))
            .await
            .map(drop)
            .unwrap_err();
        assert!(error.to_string().contains("--branch"), "{error}");
    });
}

#[test]
fn a_plan_says_that_the_newest_users_or_settings_are_lost() {
    simulate(1, async |world| {
        world.start("a");
        world.check().await;
        let early = Target::Revision(world.etcd.revision());
        world.work(2).await;
        world.etcd.change_all_but_keys().await;
        world.check().await;
        world.nodes.clear();
        let losses = async || {
            let (plan, _) = world.restore(early).await.unwrap();
            (
                plan.has_lost_newest_users,
                plan.has_lost_newest_installation,
            )
        };
        assert_eq!(losses().await, (false, false));
        let catalog = world.archive.catalog([].into()).await.unwrap();
        world.bucket.remove(&catalog.installation().unwrap()).await;
        assert_eq!(losses().await, (false, true));
        let users = catalog.chain.last().unwrap().header.users.as_ref().unwrap();
        world
            .bucket
            .remove(&crate::format::data_name(users.id, 0))
            .await;
        assert_eq!(losses().await, (true, true));
    });
}

#[test]
fn an_unreadable_merged_object_shows_that_the_archive_goes_on() {
    simulate(1, async |world| {
        world.start("a");
        world.work(10).await;
        sleep(secs(20)).await;
        world.nodes.clear();
        let early = Target::Revision(world.restore(Target::Latest).await.unwrap().0.revision);
        let end = world.archive.catalog([].into()).await.unwrap().end;
        let merged = crate::format::log_name(end + 1, end + 2);
        world.bucket.overwrite(&merged, "another key").await;
        assert!(world.restore(Target::Latest).await.is_err());
        assert_eq!(world.restore(early).await.unwrap().0.unreadable_end, 2);
    });
}

#[test]
fn an_emptied_bucket_is_reported_and_filled_again() {
    for prefix in ["", "log/", "data/"] {
        simulate(1, async |world| {
            world.retention = Duration::from_hours(168);
            world.start("a");
            world.work(5).await;
            for name in world
                .bucket
                .names()
                .iter()
                .filter(|name| name.starts_with(prefix))
            {
                world.bucket.remove(name).await;
            }
            sleep(secs(16)).await;
            assert!(world.status().is_damaged);
            world.check().await;
            assert!(Problem::join(&world.status().problems).contains("vanished"));
            world.bucket.faults.lock().percent = 100;
            sleep(secs(36)).await;
            assert!(!world.status().is_restorable);
        });
    }
}

#[test]
fn a_full_bucket_is_named_and_frees_itself() {
    for restarts in [false, true] {
        simulate(1, async |world| {
            world.start("a");
            world.check().await;
            for _ in 0..10 {
                world.burst().await;
            }
            sleep(world.retention / 2).await;
            world.bucket.leave_free(0);
            world.work(8).await;
            if restarts {
                world.start("a");
            }
            sleep(secs(30)).await;
            let problems = Problem::join(&world.status().problems);
            assert!(problems.contains("the archive is full"), "{problems}");
            sleep(world.retention * 2).await;
            world.check().await;
        });
    }
}

#[test]
fn a_full_bucket_keeps_its_last_state() {
    simulate(1, async |world| {
        world.start("a");
        world.start("b");
        world.work(40).await;
        world.check().await;
        let archived = world.etcd.revision();
        world.bucket.faults.lock().capacity = Some(0);
        for _ in 0..12 {
            world.work(2).await;
            sleep(world.retention / 4).await;
            let (plan, _) = world.restore(Target::Latest).await.unwrap();
            assert_eq!(plan.revision, archived);
            assert!(!world.status().is_damaged, "{:?}", world.status());
        }
        world.bucket.faults.lock().capacity = None;
        world.check().await;
    });
}

#[test]
fn a_restart_does_not_hide_that_the_archive_lacks_writes() {
    simulate(1, async |world| {
        world.retention = Duration::from_hours(168);
        world.start("a");
        world.check().await;
        world.bucket.leave_free(4_000);
        world.burst().await;
        sleep(secs(5)).await;
        let time_ms = true_ms();
        sleep(secs(5)).await;
        world.start("a");
        sleep(secs(20)).await;
        let (plan, _) = world.restore(Target::Time(time_ms)).await.unwrap();
        assert!(plan.revision < world.etcd.revision());
        assert!(
            plan.warnings.concat().contains("the archive ends at"),
            "{plan:?}"
        );
        for windows in [plan.windows, world.status().windows] {
            assert!(windows.last().unwrap().until_ms < time_ms);
        }
    });
}

#[test]
fn the_test_restore_finds_wrong_users_and_leases() {
    for (bug, expected) in [
        (Bug::DropsLeases, "leases differ"),
        (Bug::KeepsOldUsers, "users differ"),
    ] {
        simulate(1, async |world| {
            world.start("a");
            world.check().await;
            PLANTED.set(Some(bug));
            world.etcd.change_all_but_keys().await;
            sleep(secs(135)).await;
            PLANTED.set(None);
            let problems = Problem::join(&world.status().problems);
            assert!(problems.contains(expected), "{problems}");
        });
    }
}

#[test]
fn an_archive_without_a_key_gets_no_secret() {
    simulate(1, async |world| {
        let plain = Archive::new(Store::new("bucket", Arc::new(world.bucket.clone()), None));
        let keyed = std::mem::replace(&mut world.archive, plain);
        world.start("a");
        world.work(5).await;
        assert_eq!(
            world.restore(Target::Latest).await.unwrap().0.installation,
            None
        );
        assert!(keyed.check(world.owner.as_ref()).await.is_err());
    });
}

#[test]
fn a_check_names_the_step_that_fails() {
    simulate(1, async |world| {
        let check = async || {
            world
                .archive
                .check(None)
                .await
                .map_err(|error| error.to_string())
        };
        let faults = &world.bucket.faults;
        assert_eq!(tokio::join!(check(), check()), (Ok(()), Ok(())));
        assert!(world.bucket.names().is_empty());
        faults.lock().refuses_deletions = Some("RetentionPolicyNotMet");
        assert_eq!(check().await, Ok(()));
        faults.lock().refuses_deletions = Some("AccessDenied");
        assert!(check().await.unwrap_err().contains("delete"));
        faults.lock().ignores_conditions = true;
        assert!(check().await.unwrap_err().contains("conditional put"));
        faults.lock().percent = 100;
        assert!(check().await.unwrap_err().contains("list"));
    });
}

#[test]
fn planted_bugs_are_found() {
    let cases: [(Bug, fn()); 10] = [
        (
            Bug::AgesOnlyWithNewObjects,
            a_full_bucket_is_named_and_frees_itself,
        ),
        (
            Bug::CompleteUpToEveryObject,
            a_restart_does_not_hide_that_the_archive_lacks_writes,
        ),
        (
            Bug::AgesByTheWallClock,
            retention_keeps_its_window_and_no_more_while_clocks_step,
        ),
        (
            Bug::FollowsTheWallClock,
            a_short_step_of_any_clock_spoils_no_time,
        ),
        (
            Bug::IgnoresTheBucketsClock,
            a_clock_that_was_always_wrong_gives_the_right_revision_or_none,
        ),
        (
            Bug::TrustsTheReadersClock,
            a_clock_that_was_always_wrong_gives_the_right_revision_or_none,
        ),
        (
            Bug::IgnoresTheOwner,
            only_a_restore_of_the_end_inherits_from_a_dead_owner,
        ),
        (
            Bug::InheritsFromTheLiving,
            only_a_restore_of_the_end_inherits_from_a_dead_owner,
        ),
        (
            Bug::KeepsLostRevisions,
            lost_revisions_are_only_in_their_branch,
        ),
        (
            Bug::NeverAudits,
            an_emptied_bucket_is_reported_and_filled_again,
        ),
    ];
    for (bug, test) in cases {
        PLANTED.set(Some(bug));
        let result = catch_unwind(test);
        PLANTED.set(None);
        assert!(result.is_err(), "{bug:?} was not found");
    }
}
