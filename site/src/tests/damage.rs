//! Simulated scenarios in which a site's state file, topology record or data is damaged.
//!
//! The state file and the record both say which epoch is current. A site that has lost them must recover from the other sites or
//! through `meridian recover`, and a former home must not serve again.

use meridian_etcd_api::etcdserverpb::{RangeRequest, RangeResponse};
use meridian_home::{Method, authority, cluster::WriteOp};
use meridian_keyspace::LeaseId;
use meridian_revlog::{Epoch, topology::KEY};
use prost::Message;
use tokio::time::sleep;

use super::{
    Checked, SMALL,
    etcd::Interference,
    faults::Fault,
    invariants::History,
    moves::{never_serves, write_directly},
    ms,
    network::Heal,
    scenario, simulate,
    world::{EU, Mode, REGIONS, Setup, US, World},
};
use crate::{Recovery, maintenance::verification::verify_if_due, role::state};

/// Stops the hub of `site` and damages its state file. The hub starts again when the result is dropped.
fn damage_state_file(world: &World, site: usize) -> Heal {
    let hub = world.hub(site);
    let down = hub.crash();
    std::fs::write(hub.state_dir().join(state::FILE), "{").unwrap();
    down
}

/// Stops every node that could send a record to the hub of `site`.
fn crash_others(world: &World, site: usize) -> Heal {
    let others = world
        .nodes
        .iter()
        .filter(|node| !node.is_hub || node.region != site);
    others.map(|node| node.crash()).collect()
}

async fn waits_for_an_operator(world: &World, site: usize) -> Checked {
    never_serves(world, site, async {
        sleep(ms(10_000)).await;
        world
            .until_site(site, "advises a recovery", |status| {
                status
                    .problem
                    .is_some_and(|text| text.contains("meridian recover"))
            })
            .await
    })
    .await
}

/// Does what `meridian recover` does on the hub of `site`.
async fn recover(world: &World, site: usize, epoch: u64) -> Checked {
    world.excuses.lock().operator_failed_over = true;
    let recovery = Some(Recovery {
        home: REGIONS[site].to_owned(),
        epoch: Epoch::new(epoch),
    });
    let hub = world.hub(site).site().unwrap();
    let mut config = hub.config().clone();
    config.recovery.clone_from(&recovery);
    hub.reconfigure(config, crate::Arbiter::default());
    *world.configure.lock() = Some(Box::new(move |config| {
        config.recovery.clone_from(&recovery)
    }));
    serves(world, site).await
}

async fn serves(world: &World, site: usize) -> Checked {
    world
        .resumes(|node| node.is_hub && node.region == site)
        .await
}

#[test]
fn damaged_state_files_are_restored_from_the_other_sites() {
    scenario(SMALL, async |world| {
        world.switch_over(US, EU).await?;
        world.settle().await?;
        drop([US, EU].map(|site| damage_state_file(world, site)));
        world.settle().await?;
        let _alone = crash_others(world, EU);
        drop(world.hub(EU).crash());
        serves(world, EU).await
    });
}

#[test]
fn home_with_a_damaged_state_file_needs_only_the_arbiter() {
    let setup = Setup {
        has_arbiter: true,
        ..SMALL
    };
    scenario(setup, async |world| {
        let _alone = crash_others(world, US);
        drop(damage_state_file(world, US));
        serves(world, US).await
    });
}

#[test]
fn former_home_with_a_damaged_state_file_does_not_serve_again() {
    scenario(SMALL, async |world| {
        let down = damage_state_file(world, US);
        world.fail_over(EU).await?;
        let _isolated = Fault::Isolate.inject(world, US).await;
        drop(down);
        waits_for_an_operator(world, US).await?;
        drop(world.hub(US).crash());
        waits_for_an_operator(world, US).await
    });
}

#[test]
fn last_site_recovers_without_its_state_file_and_its_record() {
    scenario(SMALL, async |world| {
        world.switch_over(US, EU).await?;
        world.settle().await?;
        let _alone = crash_others(world, EU);
        let delete = WriteOp::Delete { key: KEY.into() };
        let overwrite = WriteOp::Put {
            key: KEY.into(),
            value: "{".into(),
            lease: LeaseId::NONE,
        };
        // Each round also shows that the previous recovery is not carried out again.
        for (epoch, damage) in [
            (100_000, None),
            (200_000, Some(delete)),
            (300_000, Some(overwrite)),
        ] {
            let down = damage_state_file(world, EU);
            if let Some(damage) = damage {
                write_directly(world, EU, damage).await;
            }
            drop(down);
            waits_for_an_operator(world, EU).await?;
            recover(world, EU, epoch).await?;
            drop(world.hub(EU).crash());
            serves(world, EU).await?;
        }
        Ok(())
    });
}

#[test]
fn recovery_from_an_unsigned_record_keeps_the_cluster_id() {
    // The script ends with a deliberate error, so that `simulate` skips its final wait for the installation to settle. That wait
    // would fail: the script compacts the home, and the simulation rebuilds a standby only from a home that has all its history.
    let ended = Err("the script has ended".to_owned());
    let run = simulate(SMALL, 1, async |world| {
        world.settle().await?;
        world.switch_over(US, EU).await?;
        world.settle().await?;
        let _alone = crash_others(world, EU);
        let newest = || History::of(world, EU).records().next_back().unwrap();
        let unsigned = newest().unsigned();
        let down = damage_state_file(world, EU);
        let overwrite = WriteOp::Put {
            key: KEY.into(),
            value: unsigned.to_bytes().into(),
            lease: LeaseId::NONE,
        };
        write_directly(world, EU, overwrite).await;
        let last = History::of(world, EU).last();
        world.etcd[EU]
            .direct()
            .unwrap()
            .compact(last, true)
            .await
            .unwrap();
        drop(down);
        waits_for_an_operator(world, EU).await?;
        recover(world, EU, 100_000).await?;
        assert_eq!(newest().cluster_id, unsigned.cluster_id);
        ended.clone()
    });
    assert_eq!(run.result, ended, "{}", run.log);
}

#[test]
fn home_needs_no_standby_after_a_change_of_the_sites_unless_its_etcd_has_restarted() {
    let setup = Setup {
        mode: Mode::Wait,
        ..SMALL
    };
    for has_restarted in [false, true] {
        scenario(setup, async |world| {
            let _down = Fault::CrashSite.inject(world, EU).await;
            let site = world.hub(US).site().unwrap();
            site.reconfigure(site.config().clone(), crate::Arbiter::default());
            let has_driver = || world.hub(US).driver().is_some();
            world.until("the driver stops", || !has_driver()).await?;
            if has_restarted {
                drop(world.etcd[US].crash());
            }
            world.until("the next one starts", has_driver).await?;
            sleep(ms(10_000)).await;
            assert!(site.authority().epoch().is_some());
            let history = site.authority().validity().history;
            assert_eq!(history == authority::History::Unchecked, has_restarted);
            Ok(())
        });
    }
}

#[test]
fn scheduled_verification_keeps_a_damaged_standby_from_taking_over() {
    scenario(SMALL, async |world| {
        let cx = world.hub(EU).driver().unwrap().cx;
        let verify_a_day_later = async || {
            let mut last = cx.verification.last().unwrap();
            last.at_unix -= crate::VERIFICATION_INTERVAL.as_secs();
            cx.verification.tracker.set_last_verification(last);
            verify_if_due(&cx).await
        };
        let obstacle = || world.status(EU)?.takeover?.obstacle;
        verify_if_due(&cx).await?;
        let lost_keys = world.etcd[EU].intercept(|call| {
            let range = RangeRequest::decode(call.message.clone()).ok()?;
            let empty = RangeResponse {
                header: Some(Default::default()),
                ..Default::default()
            };
            let is_scan =
                call.method == Method::KvRange && !range.range_end.is_empty() && range.revision > 0;
            is_scan.then(|| Interference::Respond(Ok(empty.encode_to_vec().into())))
        });
        verify_if_due(&cx).await?;
        assert!(!cx.verification.last().unwrap().is_different(), "not due");
        verify_a_day_later().await?;
        assert!(obstacle().unwrap().contains("differed from the home"));
        drop(lost_keys);
        verify_a_day_later().await?;
        world
            .until("eu can take over", || obstacle().is_none())
            .await
    });
}
