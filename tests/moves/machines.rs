//! Single machines are stopped, upgraded and replaced, with nothing but the start command and `/readyz`.

use std::{fs, net::Ipv4Addr, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::MemberListRequest;
use meridian_tests::{
    installation::{Group, Installation, Machine, Plan, Role, TOLERANT},
    plain_http,
    release::Release,
    wait::poll,
    write_probe::write_during,
};

use crate::all_permits;

const HOME: [&str; 3] = ["us/us-1", "us/us-2", "us/us-3"];
const STANDBY: &str = "eu/eu-1";
const WITNESS: &str = "ap/ap-1";
const GATEWAY: &str = "sa/sa-1";

/// Runs `test` on `groups`, once every machine has its start command and is ready.
async fn with_machines(
    groups: &[Group],
    test: impl AsyncFnOnce(&mut Installation) -> Result<()>,
) -> Result<()> {
    let _permits = all_permits().await;
    let mut plan = Plan::new(groups).set(TOLERANT);
    plan.has_reusable_tokens = true;
    let mut sites = Installation::launch(&plan, Vec::new()).await?;
    let run = async {
        sites.use_start_commands().await?;
        sites.fully_ready().await?;
        test(&mut sites).await
    };
    let result = run.await;
    sites.explain(result)
}

const COMPLETE: [Group; 4] = [
    Group::site("us", 3),
    Group::site("eu", 1),
    Group::witness("ap"),
    Group::gateways("sa", 1),
];

async fn stop(sites: &mut Installation, ids: &[&str]) -> Result<()> {
    for id in ids {
        sites.machine_mut(id).process.terminate()?;
    }
    for id in ids {
        sites.machine_mut(id).process.wait_stopped().await?;
    }
    Ok(())
}

async fn start(sites: &mut Installation, ids: &[&str]) -> Result<()> {
    for id in ids {
        sites.machine_mut(id).start()?;
    }
    for id in ids {
        sites.machine_mut(id).process.fully_ready().await?;
    }
    Ok(())
}

async fn wait_for_readyz(machine: &Machine, status: u16, text: &str) -> Result<()> {
    poll(
        &format!("/readyz of {} is {status}", machine.id),
        || async {
            let response = plain_http::get(machine.admin(), "/readyz").await?;
            let body = String::from_utf8_lossy(&response.body);
            let is_expected = response.status == status && body.contains(text);
            ensure!(is_expected, "{response:?}");
            Ok(())
        },
    )
    .await
}

async fn wait_for_members(machine: &Machine, count: usize) -> Result<()> {
    poll(&format!("the site has {count} members"), || async {
        let list = MemberListRequest::default();
        let members = machine.site_etcd()?.member_list(list).await?.members;
        let listed = machine.listed_machines().await?;
        let site = listed
            .iter()
            .filter(|entry| entry["region"] == *machine.region);
        ensure!(
            members.len() == count && site.count() == count,
            "{members:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_of_a_machine_or_a_whole_site_fails_no_write() -> Result<()> {
    with_machines(&COMPLETE, async |sites| {
        sites.wait_for_protection(GATEWAY).await?;
        let client = sites.client(GATEWAY)?;
        let singles = [HOME[0], HOME[1], HOME[2], STANDBY, WITNESS];
        let rounds = singles.iter().map(|id| (vec![*id], "us"));
        for (ids, home) in rounds.chain([(HOME.to_vec(), "eu"), (vec![STANDBY], "us")]) {
            let restart = async {
                stop(sites, &ids).await?;
                sites.machine(GATEWAY).write("without", "").await?;
                start(sites, &ids).await
            };
            let ((), writes) = write_during(&client, "probe", restart).await?;
            println!("{ids:?}: {writes:?}");
            ensure!(writes.errors.is_empty(), "{ids:?}: {writes:?}");
            let status = sites.machine(STANDBY).site_status().await?;
            let epochs = status["record"]["succession"].as_array().into_iter();
            let has_failed_over = epochs.flatten().any(|epoch| epoch["lossy"] == true);
            ensure!(
                status["home"] == home && !has_failed_over,
                "{ids:?}: {status}"
            );
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_with_an_empty_disk_joins_again_and_restarts_no_other_member() -> Result<()> {
    with_machines(&COMPLETE, async |sites| {
        sites.wait_for_protection(GATEWAY).await?;
        let revision = sites.machine(GATEWAY).write("kept", "1").await?;
        for id in [HOME[0], STANDBY, WITNESS, GATEWAY] {
            let others = |sites: &Installation| {
                let machines = sites
                    .machines()
                    .into_iter()
                    .filter(|machine| machine.id != id);
                // A seat at the arbiter may move meanwhile.
                let is_start =
                    |line: &&str| line.contains("etcd started") && !line.contains("arbiter");
                machines
                    .map(|machine| machine.log().lines().filter(is_start).count())
                    .collect::<Vec<_>>()
            };
            let before = others(sites);
            sites.machine_mut(id).wipe().await?;
            start(sites, &[id]).await?;
            sites.wait_for_protection(GATEWAY).await?;
            ensure!(others(sites) == before, "a member has restarted for {id}");
        }
        for id in [HOME[0], STANDBY] {
            let new = sites.machine(id);
            let old = sites.machine(HOME[1]);
            crate::assert_equal(&new.site_etcd()?, &old.site_etcd()?, revision).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_above_the_size_leave_when_they_stop_and_can_return() -> Result<()> {
    with_machines(&[Group::site("us", 3)], async |sites| {
        wait_for_members(sites.machine(HOME[0]), 3).await?;
        let set_size = async |sites: &Installation, size: &str| {
            let setting = format!("site.size={size}");
            let command = ["config", "set", "--region", "us", &setting];
            sites.machine(HOME[0]).run(&command).await
        };
        set_size(sites, "3").await?;
        stop(sites, &HOME[2..]).await?;
        wait_for_members(sites.machine(HOME[0]), 3).await?;
        start(sites, &HOME[2..]).await?;

        set_size(sites, "1").await?;
        stop(sites, &HOME[1..]).await?;
        wait_for_members(sites.machine(HOME[0]), 1).await?;
        sites.machine(HOME[0]).write("alone", "").await?;

        set_size(sites, "3").await?;
        start(sites, &HOME[1..]).await?;
        wait_for_members(sites.machine(HOME[0]), 3).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_and_removal_at_the_standby_fail_no_write() -> Result<()> {
    let groups = [
        Group::site("us", 1),
        Group::site("eu", 1),
        Group::witness("ap"),
        Group::gateways("sa", 1),
    ];
    with_machines(&groups, async |sites| {
        sites.wait_for_protection(GATEWAY).await?;
        let client = sites.client(GATEWAY)?;
        let change = async {
            for _ in 0..2 {
                let id = sites.join(HOME[0], Role::Site, "eu").await?;
                sites.machine_mut(&id).process.fully_ready().await?;
            }
            wait_for_members(sites.machine(STANDBY), 3).await?;
            sites.machine_mut("eu/eu-3").kill().await?;
            sites.machine(HOME[0]).run(&["remove", "eu/eu-3"]).await?;
            sites.wait_for_protection(GATEWAY).await
        };
        let ((), writes) = write_during(&client, "probe", change).await?;
        println!("{writes:?}");
        ensure!(writes.errors.is_empty(), "{writes:?}");
        ensure!(sites.machine(STANDBY).site_status().await?["home"] == "us");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_warns_if_the_home_does_not_return() -> Result<()> {
    let groups = [Group::site("us", 1), Group::site("eu", 1)];
    with_machines(&groups, async |sites| {
        let [home, standby] = [HOME[0], STANDBY].map(|id| sites.machine(id));
        let set = async |setting| {
            let command = ["config", "set", "--region", "us", setting];
            standby.attempt(&command).await?.expect_success()
        };
        let repeat_meanwhile = async |setting| {
            standby.wait_for_stage("leading").await?;
            set(setting).await
        };
        let setting = "etcd.flags=--bcrypt-cost=5";
        standby.wait_for_stage("following").await?;
        let outputs = tokio::try_join!(set(setting), repeat_meanwhile(setting))?;
        for output in <[_; 2]>::from(outputs) {
            ensure!(!output.contains("the home has moved"), "{output}");
        }

        // A home whose etcd gets direct writes refuses a switchover.
        let prevent_return = async {
            standby.wait_for_stage("leading").await?;
            standby.site_etcd()?.write("direct", "").await
        };
        standby.wait_for_stage("following").await?;
        let (output, _) = tokio::try_join!(set("etcd.flags=--bcrypt-cost=6"), prevent_return)?;
        ensure!(
            output.contains("the home has moved from us to eu"),
            "{output}"
        );
        home.wait_for_stage("following").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_with_another_address_joins_again() -> Result<()> {
    let groups = [Group::site("us", 1), Group::gateways("sa", 1)];
    with_machines(&groups, async |sites| {
        stop(sites, &[GATEWAY]).await?;
        let gateway = sites.machine_mut(GATEWAY);
        let [first, second, third, last] = gateway.address.octets();
        let address = Ipv4Addr::new(first, second, third, last ^ 0x80).to_string();
        let options = &mut gateway.process.options;
        options.retain(|option| !option.starts_with("--address="));
        options.push(format!("--address={address}"));
        start(sites, &[GATEWAY]).await?;
        let listed = sites.machine(GATEWAY).listed_machines().await?;
        ensure!(
            listed.len() == 2 && listed[1]["host"] == address,
            "{listed:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_standby_that_writes_wait_for_joins_again() -> Result<()> {
    let groups = [
        Group::site("us", 1),
        Group::site("eu", 1),
        Group::witness("ap"),
    ];
    with_machines(&groups, async |sites| {
        let command = ["config", "set", "move.on_standby_loss=wait"];
        sites.machine(HOME[0]).run(&command).await?;
        sites.fully_ready().await?;
        sites.machine(STANDBY).wait_for_stage("following").await?;
        sites.machine(STANDBY).write("kept", "").await?;
        sites.machine_mut(STANDBY).wipe().await?;
        // Like a write that was in flight, this one holds up every read until a standby has it.
        sites
            .machine(HOME[0])
            .site_etcd()?
            .write("unconfirmed", "")
            .await?;
        start(sites, &[STANDBY]).await?;
        let revision = sites.machine(STANDBY).write("again", "").await?;
        let [home, standby] = [HOME[0], STANDBY].map(|id| sites.machine(id).site_etcd());
        crate::assert_equal(&standby?, &home?, revision).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_machine_of_the_home_waits_for_its_successor_and_steps_down_before_it_leaves()
-> Result<()> {
    let groups = [
        Group::site("us", 1),
        Group::site("eu", 1),
        Group::gateways("sa", 1),
    ];
    with_machines(&groups, async |sites| {
        let command = [
            "config",
            "set",
            "--region",
            "us",
            "site.size=1",
            "node.drain_timeout=30s",
        ];
        sites.machine(HOME[0]).run(&command).await?;
        sites.fully_ready().await?;
        let client = sites.client(GATEWAY)?;
        let replace = async {
            let successor = sites.join(HOME[0], Role::Site, "us").await?;
            stop(sites, &HOME[..1]).await?;
            sites.machine_mut(&successor).process.fully_ready().await?;
            wait_for_members(sites.machine(&successor), 1).await
        };
        let ((), writes) = write_during(&client, "probe", replace).await?;
        println!("{writes:?}");
        ensure!(writes.errors.is_empty(), "{writes:?}");
        let log = sites.machine(HOME[0]).log();
        let (_, after) = log
            .rsplit_once("hub resigned")
            .context("it has not resigned")?;
        ensure!(after.contains("left the installation"));
        ensure!(sites.machine(STANDBY).site_status().await?["home"] == "us");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elected_hub_hands_its_roles_over_before_it_leaves() -> Result<()> {
    let groups = [
        Group::site("us", 3),
        Group::site("eu", 3),
        Group::gateways("sa", 1),
    ];
    with_machines(&groups, async |sites| {
        let client = sites.client(GATEWAY)?;
        for region in ["eu", "us"] {
            let mut staying: Vec<_> = (1..=3).map(|n| format!("{region}/{region}-{n}")).collect();
            while staying.len() > 1 {
                let leaving = poll("a hub is elected", || async {
                    let status = sites.machine(&staying[0]).site_status().await?;
                    let name = status["election"]["elected"].as_str();
                    Ok(format!("{region}/{}", name.context("none is")?))
                })
                .await?;
                staying.retain(|id| *id != leaving);
                let leave = async {
                    sites.machine(&leaving).run(&["leave"]).await?;
                    wait_for_members(sites.machine(&staying[0]), staying.len()).await
                };
                let ((), writes) = write_during(&client, "probe", leave).await?;
                println!("{leaving}: {writes:?}");
                ensure!(writes.errors.is_empty(), "{leaving}: {writes:?}");
                let log = sites.machine(&leaving).log();
                let (before, _) = log
                    .split_once("this machine was removed")
                    .context("it has not noticed its removal")?;
                ensure!(
                    before.rfind("hub resigned") > before.rfind("hub elected"),
                    "{leaving} was removed while it was elected"
                );
            }
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_cannot_take_the_arbiters_majority_with_it() -> Result<()> {
    with_machines(&COMPLETE, async |sites| {
        sites.wait_for_protection(HOME[0]).await?;
        sites.machine_mut(WITNESS).kill().await?;
        for (machine, command) in [
            (HOME[0], &["leave"][..]),
            (STANDBY, &["leave"]),
            (HOME[1], &["remove", HOME[0]]),
        ] {
            let refused = sites.machine(machine).attempt(command).await?;
            ensure!(
                !refused.success
                    && refused
                        .output
                        .contains("run `meridian remove ap/ap-1` first"),
                "{command:?} on {machine}: {}",
                refused.output
            );
        }
        sites.machine(HOME[1]).run(&["remove", WITNESS]).await?;
        sites.machine(HOME[0]).run(&["leave"]).await?;
        poll("the home renews its lease at the arbiter", || async {
            let status = sites.machine(HOME[1]).site_status().await?;
            ensure!(status["failover"]["arbiter_reachable"] == true, "{status}");
            Ok(())
        })
        .await
    })
    .await
}

/// Makes `path` an etcd that runs, or one that only reports its version.
fn install_etcd(path: &Path, is_broken: bool) -> Result<()> {
    let fails = if is_broken {
        "case \"$*\" in *--data-dir*) exit 1; esac"
    } else {
        ""
    };
    let etcd = &Release::newest()?.etcd;
    let next = path.with_extension("next");
    fs::write(&next, format!("#!/bin/sh\n{fails}\nexec {etcd:?} \"$@\"\n"))?;
    fs::set_permissions(&next, fs::Permissions::from_mode(0o755))?;
    Ok(fs::rename(next, path)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readyz_stops_a_bad_upgrade_and_lets_the_repair_of_an_outage_through() -> Result<()> {
    with_machines(&[Group::site("us", 3)], async |sites| {
        wait_for_members(sites.machine(HOME[0]), 3).await?;
        let upgrade = async |sites: &mut Installation, id, is_broken| {
            stop(sites, &[id]).await?;
            let machine = sites.machine_mut(id);
            let program = machine.dir.with_extension("etcd");
            install_etcd(&program, is_broken)?;
            machine.set(&format!("etcd.binary = {program:?}"))?;
            machine.start()
        };
        upgrade(sites, HOME[2], true).await?;
        sites.machine_mut(HOME[2]).process.ready().await?;
        wait_for_readyz(sites.machine(HOME[2]), 503, "its etcd member").await?;

        // The operator goes on all the same.
        upgrade(sites, HOME[1], true).await?;
        wait_for_readyz(sites.machine(HOME[0]), 503, "its etcd member").await?;
        upgrade(sites, HOME[0], true).await?;

        upgrade(sites, HOME[2], false).await?;
        wait_for_readyz(sites.machine(HOME[2]), 200, "ready").await?;
        for id in &HOME[..2] {
            wait_for_readyz(sites.machine(id), 503, "its etcd member").await?;
        }
        for id in &HOME[..2] {
            upgrade(sites, id, false).await?;
            wait_for_readyz(sites.machine(id), 200, "ready").await?;
        }
        sites.machine(HOME[0]).write("repaired", "").await.map(drop)
    })
    .await
}
