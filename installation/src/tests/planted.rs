//! Switches deliberate bugs on in the real code, and requires the simulation to find each bug.
//!
//! The `planted!` macro marks the places. A simulation that misses a planted bug would also miss a real bug of that kind.

use std::cell::Cell;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::{
    Shape, access,
    crashes::{self, Crash, Operation},
    losses::lose,
    secs, simulate, theft,
};
use crate::Role;

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A dead machine keeps its seat at the arbiter.
    SeatStaysEmpty,
    /// The last site cannot become the home, because it still needs the lost arbiter.
    RecoversWithTheOldArbiter,
    /// The last machine cannot become the home, because it still needs its lost peers.
    RecoversWithoutANewCluster,
    /// A repair lets the site's other members continue with the old data.
    LeavesTheOldCluster,
    RepairsWithoutSaving,
    /// A machine stores the record of a restore before another site has it. If the machine then crashes and returns later, the
    /// restore undoes the writes that the other sites have accepted meanwhile.
    StoresARestoreFirst,
    /// A machine is removed while its cluster of two still needs its vote.
    RevokesADecidingMember,
    KeepsConnectionsOfARemovedMachine,
    RestartsAllMembersAtOnce,
    DiscardsDataThatWasLeftOut,
    /// A copy of the data that a recovery did not choose has a higher revision than the recovered cluster. It then counts as newer
    /// than the writes after that recovery.
    OverratesDataThatWasLeftOut,
    /// A machine adopts the record of a listed hub, whoever has made it.
    AdoptsAnyNewerRecord,
    /// A hub that has missed a removal passes on the settings and epochs of the removed hub.
    TrustsAHubThatWasOff,
    /// A hub that has missed a removal can make the other machines stop as removed.
    BelievesAnyHub,
    /// A gateway keeps a record that only a stolen hub has given it.
    GatewayKeepsAForgedRecord,
    /// The home's hub is locked out as stolen, but still renews the home's lease. A recovery takes that for a working home, and
    /// refuses to run.
    TakesALockedOutHomeForWorking,
    AcceptsAnyVersion,
    AdoptsAnySecret,
    /// An unsigned value in etcd stops all changes of the record.
    StopsAtAForgedRecord,
    CertifiesAnyAddress,
    GatewayChangesSettings,
    ReplacesARunningMachine,
    LetsATokenFillTheRecord,
    ForgetsADroppedGateway,
}

impl Bug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

/// Recovers from the last machine, although it has missed some writes. Then the other machines return.
fn recover_from_an_old_copy(shape: Shape) -> Result<()> {
    let last = shape.machines() - 1;
    let others: Vec<_> = (0..last).collect();
    simulate(shape, 1, async |world| {
        world.lose(&[last]);
        sleep(secs(5)).await;
        world.lose(&others);
        world.start(&[last]);
        sleep(secs(5)).await;
        world.recover(last).await?;
        world.start(&others);
        world.settle().await
    })
}

#[track_caller]
pub(super) fn assert_found(bug: Bug, symptom: &str, run: impl Fn() -> Result<()>) {
    run().unwrap();
    PLANTED.set(Some(bug));
    let result = run().map_err(|error| format!("{error:#}"));
    PLANTED.set(None);
    assert!(
        result.as_ref().is_err_and(|error| error.contains(symptom)),
        "{bug:?}: {result:?}"
    );
}

#[test]
fn dead_ends_are_found() {
    // `Shape` gives the number of machines at each site, and whether there is a witness. The list names the lost machines by index.
    assert_found(Bug::SeatStaysEmpty, "the arbiter lacks a member", || {
        lose(Shape(&[3, 1], true), &[0])
    });
    assert_found(
        Bug::RecoversWithTheOldArbiter,
        "still starting the new epoch",
        || lose(Shape(&[1, 1], true), &[0, 2]),
    );
    assert_found(
        Bug::RecoversWithoutANewCluster,
        "still starting etcd",
        || lose(Shape(&[3], false), &[0, 1]),
    );
}

#[test]
fn dependence_on_a_removed_machine_is_found() {
    for operation in [Operation::LeaveSiteOfTwo, Operation::LeaveArbiterOfTwo] {
        assert_found(Bug::RevokesADecidingMember, "no write succeeds", || {
            // `Crash` gives the step after which a machine crashes, and whether the machine is lost for good. No run reaches step
            // `usize::MAX`, so the first run only counts the steps.
            let steps = crashes::run(operation, Crash(usize::MAX, false))?;
            (0..steps).try_for_each(|step| crashes::run(operation, Crash(step, false)).map(drop))
        });
    }
}

#[test]
fn restore_that_strikes_later_is_found() {
    assert_found(Bug::StoresARestoreFirst, "undone later writes", || {
        (0..16).try_for_each(crashes::return_late_from_a_restore)
    });
}

#[test]
fn unsafe_repairs_are_found() {
    assert_found(Bug::LeavesTheOldCluster, "has two clusters", || {
        crashes::run(Operation::RepairFormerHome, Crash(usize::MAX, false)).map(drop)
    });
    assert_found(Bug::RepairsWithoutSaving, "was discarded", || {
        recover_from_an_old_copy(Shape(&[1, 1], false))
    });
    assert_found(Bug::DiscardsDataThatWasLeftOut, "was discarded", || {
        recover_from_an_old_copy(Shape(&[3], false))
    });
}

#[test]
fn recovery_from_the_wrong_copy_is_found() {
    assert_found(Bug::OverratesDataThatWasLeftOut, "was left out", || {
        simulate(Shape(&[3, 1], false), 1, async |world| {
            world.lose(&[2, 3]);
            sleep(secs(100)).await;
            world.lose(&[0, 1]);
            world.start(&[2, 3]);
            sleep(secs(5)).await;
            world.recover(2).await?;
            world.settle().await?;
            world.lose(&[2]);
            world.start(&[0]);
            sleep(secs(10)).await;
            ensure!(
                world.recover(0).await? == 3,
                "the copy that was left out has won"
            );
            Ok(())
        })
    });
}

#[test]
fn missing_and_hasty_restarts_are_found() {
    for (bug, symptom) in [
        (
            Bug::KeepsConnectionsOfARemovedMachine,
            "keeps its connections",
        ),
        (Bug::RestartsAllMembersAtOnce, "down together"),
    ] {
        assert_found(bug, symptom, access::remove_and_watch_the_restarts);
    }
}

#[test]
fn replacement_of_a_running_machine_is_found() {
    assert_found(
        Bug::ReplacesARunningMachine,
        "a running machine was replaced",
        super::replacement::start_namesakes_of_running_machines,
    );
}

/// Searches for a seed that shows `bug`, and checks that the same seed passes without the bug. The search starts at `first`, a seed
/// that showed the bug before.
#[track_caller]
fn assert_thief_finds(bug: Bug, role: Role, first: u64, symptom: &str) {
    PLANTED.set(Some(bug));
    let shows_it = |seed: &u64| {
        theft::run(role, *seed).is_err_and(|error| format!("{error:#}").contains(symptom))
    };
    let found = (first..first + 40).find(shows_it);
    PLANTED.set(None);
    let seed = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
    println!("{bug:?} is found with seed {seed}");
    theft::run(role, seed).unwrap();
}

#[test]
fn thief_finds_the_ways_through_a_hub_that_was_off() {
    assert_thief_finds(
        Bug::AdoptsAnyNewerRecord,
        Role::Site,
        7,
        "has the thief's record",
    );
    assert_thief_finds(
        Bug::TrustsAHubThatWasOff,
        Role::Site,
        2,
        "has the thief's settings",
    );
    assert_thief_finds(Bug::BelievesAnyHub, Role::Site, 12, "the thief has stopped");
}

#[test]
fn thief_finds_the_ways_to_outlast_its_removal() {
    assert_thief_finds(
        Bug::GatewayKeepsAForgedRecord,
        Role::Site,
        3,
        "lacks the removal",
    );
    assert_thief_finds(
        Bug::AcceptsAnyVersion,
        Role::Site,
        10,
        "prevents the removal",
    );
    assert_thief_finds(Bug::AdoptsAnySecret, Role::Site, 2, "the thief has secret");
    assert_thief_finds(Bug::StopsAtAForgedRecord, Role::Gateway, 2, "removal");
}

#[test]
fn thief_finds_what_a_gateway_must_not_get() {
    assert_thief_finds(
        Bug::CertifiesAnyAddress,
        Role::Gateway,
        1,
        "has a certificate",
    );
    assert_thief_finds(
        Bug::GatewayChangesSettings,
        Role::Gateway,
        1,
        "has the thief's settings",
    );
}

#[test]
fn thief_finds_what_a_reusable_token_must_not_do() {
    assert_thief_finds(
        Bug::LetsATokenFillTheRecord,
        Role::Witness,
        1,
        "fills the record",
    );
}

#[test]
fn stolen_home_that_prevents_a_recovery_is_found() {
    assert_found(
        Bug::TakesALockedOutHomeForWorking,
        "is the home, and works",
        theft::remove_the_running_home,
    );
}
