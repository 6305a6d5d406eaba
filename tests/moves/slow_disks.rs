//! A disk that has become slow is named, and its work moves to healthy machines.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use meridian_testkit::prerequisite::require;
use meridian_tests::{
    client::Client,
    installation::{Group, Installation, Machine, Plan},
    slowdown::Slowdown,
    wait::{eventually, poll},
};

use crate::all_permits;

const SYNC_DELAY: Duration = Duration::from_millis(300);
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

const STANDBY: &str = "eu/eu-1";
const WITNESS: &str = "ap/ap-1";

async fn with_home_of(
    machines: usize,
    test: impl AsyncFnOnce(&Installation) -> Result<()>,
) -> Result<()> {
    if require("strace", Slowdown::check_support())?.is_none() {
        return Ok(());
    }
    let _permits = all_permits().await;
    let groups = [
        Group::site("us", machines),
        Group::site("eu", 1),
        Group::witness("ap"),
    ];
    let mut sites = Installation::launch(&Plan::new(&groups), Vec::new()).await?;
    let run = async {
        sites.fully_ready().await?;
        sites.wait_for_protection(STANDBY).await?;
        test(&sites).await
    };
    let result = run.await;
    sites.explain(result)
}

/// Waits until the first item of the status is the disk of `slow`.
async fn wait_until_named(sites: &Installation, slow: &str) -> Result<()> {
    poll("the status names the disk", || async {
        let attention = &sites.machine(STANDBY).overview().await?["attention"];
        let text = attention[0]["text"].as_str().unwrap_or_default();
        let is_named = text.contains("disk is slow") && attention[0]["nodes"][0] == slow;
        ensure!(is_named, "{attention}");
        Ok(())
    })
    .await
}

/// Returns the id of a member, and that of its leader.
async fn member_and_leader(member: Client) -> Result<(u64, u64)> {
    let status = member.status(StatusRequest {}).await?;
    Ok((status.header.unwrap_or_default().member_id, status.leader))
}

/// Makes the member of `machine` the leader of the cluster that `connect` leads to.
async fn make_leader(
    sites: &Installation,
    machine: &Machine,
    connect: fn(&Machine) -> Result<Client>,
) -> Result<()> {
    poll("the machine has the leader", || async {
        let (target_id, leader) = member_and_leader(connect(machine)?).await?;
        if leader != target_id {
            for other in sites.machines().into_iter() {
                // Only the leader accepts this.
                if let Ok(member) = connect(other) {
                    let request = member.move_leader(MoveLeaderRequest { target_id });
                    let _ = tokio::time::timeout(Duration::from_secs(1), request).await;
                }
            }
        }
        ensure!(leader == target_id, "the leader is {leader:x}");
        Ok(())
    })
    .await
}

async fn wait_until_follower(
    machine: &Machine,
    connect: fn(&Machine) -> Result<Client>,
) -> Result<()> {
    poll("another member is the leader", || async {
        let (own, leader) = member_and_leader(connect(machine)?).await?;
        ensure!(![0, own].contains(&leader), "the leader is {leader:x}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_with_a_slow_disk_moves_to_the_standby() -> Result<()> {
    with_home_of(1, async |sites| {
        let _slow = Slowdown::of_disk(sites.machine("us/us-1"), SYNC_DELAY).await?;
        wait_until_named(sites, "us/us-1").await?;
        let standby = sites.machine(STANDBY);
        eventually(MOVE_TIMEOUT, "the home has moved", || async {
            let overview = standby.overview().await?;
            // A failover would skip epochs.
            ensure!(
                overview["home"] == "eu" && overview["epoch"] == 2,
                "{overview}"
            );
            Ok(())
        })
        .await?;
        standby.write("after", "the move").await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_with_a_slow_disk_leaves_its_roles_to_others() -> Result<()> {
    with_home_of(3, async |sites| {
        let standby = sites.machine(STANDBY);
        let witness = sites.machine(WITNESS);
        make_leader(sites, witness, Machine::arbiter).await?;
        let slow = Slowdown::of_disk(witness, SYNC_DELAY).await?;
        wait_until_named(sites, WITNESS).await?;
        wait_until_follower(witness, Machine::arbiter).await?;
        drop(slow);

        let overview = standby.overview().await?;
        let hub = sites.machine(overview["home_hub"].as_str().unwrap_or_default());
        make_leader(sites, hub, Machine::site_etcd).await?;
        let _slow = Slowdown::of_disk(hub, SYNC_DELAY).await?;
        wait_until_named(sites, &hub.id).await?;
        wait_until_follower(hub, Machine::site_etcd).await?;
        poll("another hub of the home serves", || async {
            let overview = standby.overview().await?;
            let serving = overview["home_hub"].as_str().unwrap_or(&hub.id);
            ensure!(serving != hub.id && overview["epoch"] == 1, "{overview}");
            Ok(())
        })
        .await?;
        standby.write("after", "the change").await.map(drop)
    })
    .await
}
