//! A region keeps working when its way to the log or to the home is slow or broken.

use std::{sync::Arc, time::Duration};

use super::{
    Checked, SMALL,
    faults::Fault,
    ms,
    network::region_of,
    scenario,
    world::{AP, EU, Mode, SA, Setup, US, World},
};

const THREE_SITES: Setup = Setup {
    sites: 3,
    mode: Mode::Wait,
    has_arbiter: true,
    pace: Some(ms(400)),
    ..SMALL
};

#[test]
fn standby_reaches_the_home_through_another_site_until_its_own_link_is_back() {
    for (fault, site, round_trip) in [
        (Fault::Partition(EU), US, ms(220)),
        (Fault::PartitionOneWay(EU), US, ms(20)),
        (Fault::PartitionOneWay(US), EU, ms(20)),
    ] {
        scenario(
            Setup {
                round_trip,
                ..THREE_SITES
            },
            async |world| {
                let cut = fault.inject(world, site).await;
                world
                    .until("eu uses ap", || {
                        via(world, EU).as_deref() == Some("ap/ap-hub1")
                    })
                    .await?;
                world.settle().await?;
                drop(cut);
                world
                    .until("eu has a direct link", || via(world, EU).is_none())
                    .await?;
                world.settle().await?;
                assert_eq!(world.home(), Some(US));
                Ok(())
            },
        );
    }
}

#[test]
fn region_follows_a_switchover_to_a_site_that_it_cannot_reach() {
    scenario(SMALL, async |world| {
        let _cut = Fault::Partition(SA).inject(world, EU).await;
        for (from, to) in [(US, EU), (EU, US)] {
            world.switch_over(from, to).await?;
            world.settle().await?;
        }
        Ok(())
    });
}

#[test]
fn tunnel_does_not_carry_another_tunnel() {
    scenario(THREE_SITES, async |world| {
        let _cuts = [
            Fault::Partition(EU).inject(world, US).await,
            Fault::Partition(SA).inject(world, US).await,
        ];
        let cut = Fault::Partition(SA).inject(world, AP).await;
        world
            .until("eu uses ap", || via(world, EU).is_some())
            .await?;
        assert!(
            world
                .client(world.gateway(SA))
                .put("two hops")
                .await
                .is_err()
        );
        drop(cut);
        world.settle().await
    });
}

/// The node that carries the link of `site` to the home.
fn via(world: &World, site: usize) -> Option<String> {
    world.hub(site).site()?.node().status().via
}

/// Fails if the site that hands the home back receives what was written while it was the home.
pub(super) async fn switch_over_and_back(world: &World) -> Checked {
    let received = || world.hub(EU).site().unwrap().node().status().raw_bytes;
    world.switch_over(US, EU).await?;
    world.settle().await?;
    let client = world.client(world.hub(EU));
    let key = "k".repeat(1_000);
    for number in 0..50 {
        client.put(&format!("{number}{key}")).await.unwrap();
    }
    world.settle().await?;
    let before = received();
    world.switch_over(EU, US).await?;
    world.settle().await?;
    match received() - before {
        ..20_000 => Ok(()),
        bytes => Err(format!("eu fetched its own writes again: {bytes} bytes")),
    }
}

/// Makes a gateway need revisions that only etcd has, and which etcd starts to send after `delay`.
pub(super) async fn catch_up_from_slow_history(world: &World, delay: Duration) -> Checked {
    let cut = (world.network).cut(|from, to| (region_of(from) == SA) != (region_of(to) == SA));
    let client = world.client(world.gateway(US));
    let missed = client.put("missed").await.unwrap().revision;
    // A restarted hub compares the last commits with its standby's.
    for _ in 0..=crate::serve::trail::TAIL_COMMITS * 2 {
        client.put("later").await.unwrap();
    }
    drop(world.hub(US).stop().await);
    world.resumes(|node| node.region != SA).await?;
    let _slow = world.etcd[US].slow_history.add(Arc::new((missed, delay)));
    drop(cut);
    let replica = || world.gateway(SA).engine().unwrap().replica();
    let has_caught_up = || replica().is_some_and(|replica| replica.revision() >= missed);
    world.until("sa catches up", has_caught_up).await
}
