//! Loses every subset of the simulated machines for good, or lets that subset leave, and checks that the promised service remains.

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

use super::{SHAPES, Shape, check_all, sample, secs, simulate, state::State, world::World};
use crate::{Order, Proposal, Role};

/// What an installation promises for the machines that it still has. The first variant that applies decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    WritesContinue(&'static str),
    Failover(&'static str),
    Recovery,
    /// Only an archive helps.
    Nothing,
}

/// Returns the promise for a settled installation that loses `lost`, and whether protection returns by itself.
pub(super) fn predict(state: &State, lost: &[usize]) -> Result<(Promise, bool)> {
    let home = state.writing_home()?;
    let has_majority = |cluster: usize| {
        let cluster = &state.clusters[cluster];
        cluster
            .quorum
            .iter()
            .filter(|host| !lost.contains(host))
            .count()
            * 2
            > cluster.members.len()
    };
    let is_gone = |cluster: usize| {
        state.clusters[cluster]
            .quorum
            .iter()
            .all(|host| lost.contains(host))
    };
    let standbys = state.standbys(home);
    let sites = || standbys.iter().chain([&home]).map(|site| site.cluster);
    let arbiter = state.arbiter(home.host);
    let has_arbiter = arbiter.is_some_and(has_majority);
    let promise = match standbys.first() {
        _ if has_majority(home.cluster) && has_arbiter => Promise::WritesContinue(home.region),
        _ if sites().all(has_majority) => Promise::WritesContinue(home.region),
        Some(in_sync) if has_majority(in_sync.cluster) && has_arbiter => {
            Promise::Failover(in_sync.region)
        }
        _ if sites().all(is_gone) => Promise::Nothing,
        _ => Promise::Recovery,
    };
    let is_unattended =
        arbiter.is_none_or(has_majority) && sites().all(|site| has_majority(site) || is_gone(site));
    Ok((promise, is_unattended))
}

/// Checks what follows once the machines are lost.
pub(super) async fn check_promise(
    world: &World,
    (promise, is_unattended): (Promise, bool),
) -> Result<()> {
    let mut survivors = world.lock().present();
    survivors.retain(|host| world.lock().hosts[*host].machine.role == Role::Site);
    match promise {
        Promise::Nothing => return Ok(()),
        Promise::WritesContinue(region) | Promise::Failover(region) => {
            world.until(secs(10), State::writing_home).await?;
            if is_unattended {
                world.settle().await?;
                for host in survivors {
                    let is_refused = world.order(host, Order::DryRun).await.is_err();
                    ensure!(is_refused, "`recover` accepts a working installation");
                }
            }
            world.settle_with_operator().await?;
            ensure!(
                world.lock().writing_home()?.region == region,
                "the home is not {region}"
            );
        }
        Promise::Recovery => {
            sleep(secs(10)).await;
            ensure!(
                world.lock().writing_home().is_err(),
                "a home works without a majority"
            );
            let copies = survivors
                .iter()
                .flat_map(|host| world.lock().hosts[*host].copies(&["site/data/"]));
            let newest = copies.max().context("there is no copy")?;
            world
                .recover(survivors[fastrand::usize(..survivors.len())])
                .await?;
            let home = world.until(secs(2), State::writing_home).await?;
            ensure!(
                world.lock().contains(home.head, newest),
                "the recovery has not used the newest copy"
            );
            world.settle_with_operator().await?;
        }
    }
    Ok(())
}

/// Loses the machines, and checks the promise. The machines return in the end, and the protection must return with them.
pub(super) fn lose(shape: Shape, lost: &[usize]) -> Result<()> {
    let script = async |world: &World| {
        let prediction = predict(&world.lock(), lost)?;
        world.lose(lost);
        check_promise(world, prediction)
            .await
            .with_context(|| format!("{prediction:?}"))?;
        world.start(lost);
        world.settle().await.context("with all machines back")
    };
    simulate(shape, 1, script).with_context(|| format!("{shape:?} loses {lost:?}"))
}

fn leave(shape: Shape, leaving: &[usize]) -> Result<()> {
    let script = async |world: &World| {
        for host in leaving.iter().copied() {
            let home = world.lock().writing_home()?;
            let standby = world.lock().standbys(home).pop();
            if world.lock().clusters[home.cluster].quorum == [host] {
                ensure!(
                    world.remove(host, host).await.is_err(),
                    "the home's last machine has left"
                );
                let Some(standby) = standby else { continue };
                world.lock().switch_over(host, standby.region)?;
                world.settle().await?;
            }
            let region = world.lock().writing_home()?.region;
            world.remove(host, host).await?;
            let has_ended = |state: &State| {
                ensure!(state.hosts[host].is_gone(), "the node still runs");
                Ok(())
            };
            world.until(secs(30), has_ended).await?;
            let home = world.until(secs(2), State::writing_home).await?;
            ensure!(home.region == region, "the home has moved");
        }
        world.settle().await
    };
    simulate(shape, 1, script).with_context(|| format!("{leaving:?} leave {shape:?}"))
}

fn subsets() -> impl Iterator<Item = (Shape, Vec<usize>)> {
    SHAPES.into_iter().flat_map(|shape| {
        (1..1 << shape.machines()).map(move |set| {
            let hosts = (0..shape.machines()).filter(|host| set >> host & 1 == 1);
            (shape, hosts.collect())
        })
    })
}

#[test]
fn every_loss_has_the_promised_result() {
    check_all(
        subsets()
            .step_by(sample(7))
            .map(|(shape, lost)| lose(shape, &lost)),
    );
}

#[test]
fn every_subset_can_leave_in_either_order() {
    let orders = subsets().flat_map(|(shape, hosts)| {
        [
            (shape, hosts.iter().rev().copied().collect()),
            (shape, hosts),
        ]
    });
    check_all(
        orders
            .step_by(sample(17))
            .map(|(shape, hosts)| leave(shape, &hosts)),
    );
}

#[test]
fn machine_that_the_majority_needs_cannot_leave() -> Result<()> {
    simulate(Shape(&[3], false), 1, async |world| {
        world.lose(&[0]);
        let refusal = world.remove(1, 1).await.err().context("it has left")?;
        ensure!(
            refusal.to_string().contains("`meridian remove us/us-0`"),
            refusal
        );
        world.remove(1, 0).await?;
        world.remove(1, 1).await?;
        world.settle().await
    })
}

#[test]
fn standby_repairs_itself_once_its_lost_majority_is_removed() -> Result<()> {
    simulate(Shape(&[1, 3], true), 1, async |world| {
        world.lose(&[1, 2]);
        world.remove(0, 1).await?;
        world.remove(0, 2).await?;
        world.settle().await
    })
}

#[test]
fn home_that_has_lost_its_disk_never_starts_empty() -> Result<()> {
    simulate(Shape(&[1], false), 1, async |world| {
        world.destroy_data(0, true);
        sleep(secs(60)).await;
        ensure!(world.recover(0).await.is_err() && world.lock().writing_home().is_err());
        Ok(())
    })
}

#[test]
fn later_of_two_recoveries_wins_although_it_knows_nothing_of_the_earlier_one() {
    check_all([(0, 1), (1, 0)].map(|(earlier, later)| {
        simulate(Shape(&[1, 1], true), 1, async |world| {
            for survivor in [earlier, later] {
                world.lose(&[0, 1, 2]);
                world.start(&[survivor]);
                sleep(secs(15)).await;
                world.recover(survivor).await?;
            }
            world.start(&[earlier, 2]);
            world.settle().await?;
            ensure!(
                world.lock().writing_home()?.host == later,
                "the earlier recovery has won"
            );
            Ok(())
        })
    }));
}

#[test]
fn both_sides_report_a_removed_machine_that_has_recovered() -> Result<()> {
    simulate(Shape(&[1, 1], false), 1, async |world| {
        world.lose(&[1]);
        world.remove(0, 1).await?;
        world.lose(&[0]);
        world.start(&[1]);
        sleep(secs(15)).await;
        world.recover(1).await?;
        world.start(&[0]);
        let is_reported = |state: &State| {
            for host in [0, 1] {
                let local = state
                    .driver(host)
                    .context("it has not started")?
                    .as_hub()?
                    .local;
                ensure!(
                    local.second_home_problem().is_some(),
                    "{host} reports nothing"
                );
            }
            Ok(())
        };
        world.until(secs(30), is_reported).await
    })
}

#[test]
fn confirmed_rebuild_does_not_become_a_takeover() -> Result<()> {
    simulate(Shape(&[1, 3], false), 1, async |world| {
        let confirmed = Order::Confirmed(Proposal::Rebuild)
            .to_string()
            .parse::<Order>()?;
        world.lose(&[0, 1, 2]);
        sleep(secs(5)).await;
        ensure!(
            world.order(3, confirmed.clone()).await.is_err(),
            "eu has taken over"
        );
        world.start(&[0]);
        world.until(secs(10), State::writing_home).await?;
        world.order(3, confirmed).await?;
        world.settle().await
    })
}

#[test]
fn last_voter_of_the_arbiter_leaves_only_when_the_next_one_has_joined() -> Result<()> {
    leave(Shape(&[3, 3], true), &[0, 1, 2, 3, 4, 6])
}

#[test]
fn second_witness_takes_the_seat_of_a_lost_one() -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        world.lose(&[2]);
        let new = world.add("sa", Role::Witness).await?;
        let has_seat = |state: &State| {
            let record = state
                .driver(new)
                .map(|driver| driver.record())
                .context("it has not started")?;
            let key = &state.hosts[new].machine.key;
            ensure!(
                record.arbiter().any(|holder| holder.key == *key),
                "it has no seat"
            );
            Ok(())
        };
        world.until(secs(90), has_seat).await?;
        world.settle().await
    })
}
