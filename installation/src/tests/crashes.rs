//! Crashes a simulated machine after each step of each operation. A step is any change of a file, a process, a cluster or
//! the record.
//!
//! If the machine restarts, the operation must end without further help. If the machine is lost for good, an operator may
//! follow the advice in the status.

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

use super::{
    Shape, check_all, hubs::RESTORE_GAP, sample, secs, simulate, state::State, world::World,
};
use crate::{HubRequest, Order, Role};

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Init,
    JoinSite,
    AddSite,
    FoundArbiter,
    Leave,
    LeaveSiteOfTwo,
    LeaveArbiterOfTwo,
    Remove,
    RemoveStandby,
    RotateRoot,
    MoveSeat,
    RepairFormerHome,
    ReplaceLostDisk,
    ReplaceDamagedData,
    /// This machine loses its whole disk, and joins again.
    JoinAgain(usize),
    RenewCertificates,
    RecoverLastSite,
    RecoverLastMachine,
    RecoverStandby,
    RecoverArbiter,
    Restore,
}

/// The step after which a machine crashes, and whether it is lost for good.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash(pub(super) usize, pub(super) bool);

impl Operation {
    fn shape(self) -> Shape {
        match self {
            Self::Init => Shape(&[], false),
            Self::AddSite => Shape(&[1], false),
            Self::JoinSite | Self::LeaveSiteOfTwo => Shape(&[2], false),
            Self::FoundArbiter => Shape(&[2, 1], false),
            Self::RecoverLastMachine => Shape(&[3], false),
            Self::RecoverStandby => Shape(&[1, 3], false),
            Self::LeaveArbiterOfTwo
            | Self::ReplaceDamagedData
            | Self::RenewCertificates
            | Self::RemoveStandby
            | Self::RotateRoot
            | Self::RecoverLastSite => Shape(&[1, 1], true),
            Self::Leave
            | Self::Remove
            | Self::MoveSeat
            | Self::RepairFormerHome
            | Self::ReplaceLostDisk
            | Self::JoinAgain(_)
            | Self::RecoverArbiter
            | Self::Restore => Shape(&[3, 1], true),
        }
    }

    /// Starts the operation. Calls `arm` at the point from which steps count towards the crash.
    async fn start(self, world: &World, arm: impl Fn()) -> Result<()> {
        let recover = async |lost: &[usize], survivor| {
            world.lose(lost);
            sleep(secs(5)).await;
            arm();
            repeat(world, async || world.recover(survivor).await.map(drop)).await?;
            world.start(lost);
            anyhow::Ok(())
        };
        match self {
            Self::Init | Self::JoinSite => _ = world.add("us", Role::Site).await?,
            Self::AddSite => _ = world.add("eu", Role::Site).await?,
            Self::FoundArbiter => _ = world.add("sa", Role::Witness).await?,
            Self::MoveSeat => world.lose(&[0]),
            Self::RepairFormerHome => {
                world.lose(&[0, 1, 2]);
                world.settle().await?;
                world.start(&[0, 1, 2]);
            }
            Self::ReplaceLostDisk => world.destroy_data(0, true),
            Self::JoinAgain(host) => world.wipe(host, world.reusable_token(host).await?)?,
            Self::ReplaceDamagedData => world.destroy_data(0, false),
            Self::RenewCertificates => world
                .lock()
                .hosts
                .iter_mut()
                .for_each(|host| host.clock_error_ms = 100 * 86_400_000),
            Self::LeaveArbiterOfTwo => {
                world.remove(2, 2).await?;
                world.settle().await?;
                arm();
                return repeat(world, async || world.remove(1, 1).await).await;
            }
            Self::Leave | Self::LeaveSiteOfTwo => {
                arm();
                return repeat(world, async || world.remove(0, 0).await).await;
            }
            Self::Remove | Self::RemoveStandby => {
                arm();
                return repeat(world, async || world.remove(0, 1).await).await;
            }
            Self::RotateRoot => {
                arm();
                return repeat(world, async || {
                    world.request(0, HubRequest::RotateRoot).await
                })
                .await;
            }
            Self::RecoverLastSite => return recover(&[0, 2], 1).await,
            Self::RecoverLastMachine => return recover(&[0, 1], 2).await,
            Self::RecoverStandby => return recover(&[1, 2], 3).await,
            Self::RecoverArbiter => return recover(&[0, 4], 1).await,
            Self::Restore => {
                arm();
                return repeat(world, async || restore(world).await).await;
            }
        }
        arm();
        Ok(())
    }
}

/// Repeats a command that the crash has interrupted.
async fn repeat(world: &World, command: impl AsyncFn() -> Result<()>) -> Result<()> {
    let result = command().await;
    if result.is_ok() || world.lock().fuse.is_some() {
        return result;
    }
    sleep(secs(10)).await;
    match command().await {
        // The node has finished by itself.
        Err(error) if error.to_string().contains("is the home, and works") => Ok(()),
        Err(_) if world.lock().is_fuse_fatal => Ok(()),
        result => result,
    }
}

async fn restore(world: &World) -> Result<()> {
    let backup = {
        let mut state = world.lock();
        let old = state
            .history(*state.acknowledged.values().next().unwrap())
            .nth(10);
        let backup = state.append(old, |write| write.revision += RESTORE_GAP);
        state.hosts[1].files.insert(
            "/node/etcd/site/offered.db".to_owned(),
            backup.to_string().into(),
        );
        backup
    };
    world.order(1, Order::Restore).await?;
    let home = world.until(secs(20), State::writing_home).await?;
    ensure!(
        world.lock().contains(home.head, backup),
        "the home does not have the restored data"
    );
    Ok(())
}

/// A machine crashes during a restore, and returns much later. If writes have continued meanwhile, they must stay.
pub(super) fn return_late_from_a_restore(step: usize) -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        world.lock().is_fuse_fatal = true;
        world.lock().fuse = Some(step);
        let _ = restore(world).await;
        sleep(secs(60)).await;
        let meanwhile = world.lock().writing_home();
        world.lock().fuse = None;
        world.start(&[0, 1, 2]);
        world.settle().await?;
        let state = world.lock();
        if let Ok(meanwhile) = meanwhile {
            let is_kept = state.contains(state.writing_home()?.head, meanwhile.head);
            ensure!(is_kept, "the restore has undone later writes");
        }
        Ok(())
    })
    .with_context(|| format!("step {step}"))
}

/// Returns the number of steps that were performed, up to the crash.
pub(super) fn run(operation: Operation, crash: Crash) -> Result<usize> {
    let Crash(step, is_fatal) = crash;
    let script = async |world: &World| {
        world.lock().is_fuse_fatal = is_fatal;
        operation
            .start(world, || world.lock().fuse = Some(step))
            .await?;
        // Removing a standby may need an operator too. If the home crashes just then, the standby takes over before it
        // learns of its removal, and that removal then stops the new home.
        let settled = if is_fatal || matches!(operation, Operation::RemoveStandby) {
            world.settle_with_operator().await
        } else {
            world.settle().await
        };
        let state = world.lock();
        if !is_fatal || state.has_copy() {
            settled?;
        }
        Ok(step - state.fuse.unwrap_or(0))
    };
    simulate(operation.shape(), 1, script).with_context(|| format!("{operation:?}, {crash:?}"))
}

fn crash_at_every_step(operations: &[Operation]) {
    let cases = operations.iter().flat_map(|operation| {
        let steps = run(*operation, Crash(usize::MAX, false)).unwrap();
        assert!(steps > 0, "{operation:?} does nothing");
        (0..steps)
            .flat_map(|step| [false, true].map(|is_fatal| (*operation, Crash(step, is_fatal))))
    });
    check_all(
        cases
            .step_by(sample(23))
            .map(|(operation, crash)| run(operation, crash).map(drop)),
    );
}

#[test]
fn changes_of_the_machines_survive_a_crash_at_every_step() {
    use Operation::*;
    crash_at_every_step(&[
        Init,
        JoinSite,
        AddSite,
        FoundArbiter,
        Leave,
        LeaveSiteOfTwo,
        LeaveArbiterOfTwo,
    ]);
}

#[test]
fn repairs_survive_a_crash_at_every_step() {
    use Operation::*;
    crash_at_every_step(&[
        MoveSeat,
        RepairFormerHome,
        ReplaceLostDisk,
        ReplaceDamagedData,
        RenewCertificates,
    ]);
}

#[test]
fn join_with_an_empty_disk_survives_a_crash_at_every_step() {
    // A machine of the home with a seat at the arbiter, the standby's only machine, and the witness.
    crash_at_every_step(&[0, 3, 4].map(Operation::JoinAgain));
}

#[test]
fn recoveries_survive_a_crash_at_every_step() {
    use Operation::*;
    crash_at_every_step(&[
        RecoverLastSite,
        RecoverLastMachine,
        RecoverStandby,
        RecoverArbiter,
        Restore,
    ]);
}

#[test]
fn changes_of_the_roots_survive_a_crash_at_every_step() {
    crash_at_every_step(&[Operation::Remove, Operation::RotateRoot]);
}

/// No machine is lost for good in this test. Otherwise only the removed hub might remain, and the witness must not follow that hub.
#[test]
fn crash_during_the_removal_of_the_only_standby_has_a_way_out() {
    let steps = run(Operation::RemoveStandby, Crash(usize::MAX, false)).unwrap();
    let crashes = (0..steps).step_by(sample(23));
    check_all(crashes.map(|step| run(Operation::RemoveStandby, Crash(step, false)).map(drop)));
}
