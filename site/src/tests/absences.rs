//! Scenarios in which a home without an arbiter serves while its standby is away, and its disk goes back.

use meridian_problems::Problem;

use super::{
    Checked, SMALL,
    faults::Fault,
    invariants::History,
    scenario,
    world::{EU, Mode, Setup, US, World},
};
use crate::SiteStatus;

pub(super) const SETUP: Setup = Setup {
    mode: Mode::Continue,
    ..SMALL
};

/// The home continues without revisions that only the absent standby has, and restarts. It must keep its own revisions.
pub(super) async fn restart_before_the_standby_returns(world: &World) -> Checked {
    *world.rebuilds.lock() = false;
    let disk = world.etcd[US].disk.lock().clone();
    let index = disk.index();
    world.excuses.lock().disk_rolled_back = true;
    world.excuses.lock().lost_by_disk = Some(History::of(world, US).last().next());
    world.client(world.gateway(US)).put("lost").await.unwrap();
    let isolated = Fault::Isolate.inject(world, EU).await;
    let down = (world.hub(US).crash(), world.etcd[US].crash());
    disk.roll_back(index);
    drop(down);
    world.resumes(|node| node.region == US).await?;

    let down = world.hub(US).crash();
    drop((isolated, world.hub(EU).crash()));
    world.until_site(EU, "is elected", |_| true).await?;
    drop(down);
    world.resumes(|node| node.region == US).await?;
    *world.rebuilds.lock() = true;
    Ok(())
}

#[test]
fn home_stops_if_its_disk_goes_back_to_an_absence_that_has_ended() {
    scenario(SETUP, async |world| {
        let isolated = Fault::Isolate.inject(world, EU).await;
        drop(world.hub(US).crash());
        world.resumes(|node| node.region == US).await?;
        let disk = world.etcd[US].disk.lock().clone();
        let index = disk.index();
        drop(isolated);
        world.settle().await?;
        world.until_mirrored().await?;

        world.excuses.lock().disk_rolled_back = true;
        let down = (world.hub(US).crash(), world.etcd[US].crash());
        disk.roll_back(index);
        drop(down);
        let is_behind = |problem: &Problem| matches!(problem, Problem::HomeBehindStandby { .. });
        let stops = |status: SiteStatus| status.problems.iter().any(is_behind);
        world.until_site(US, "stops", stops).await?;
        *world.rebuilds.lock() = true;
        world.fail_over(EU).await
    });
}
