//! Compares the crash of one machine of a site with that of the leader of an etcd cluster in one region.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use meridian_tests::{
    installation::{Group, Installation, Plan},
    wait::poll,
    write_probe::write_during,
};

use super::{Benchmark, first_write, milliseconds};
use crate::{grpc::Client, measure::median, report::Goal};

const ETCD: &str = "etcd";
const GATEWAY: &str = "sa/sa-1";

/// The name of each row, the site that loses its elected hub, and whether that machine also has etcd's leader.
const CASES: [(&str, &str, bool); 3] = [
    ("the home's hub and etcd's leader", "us", true),
    ("the home's hub", "us", false),
    ("the standby's hub and etcd's leader", "eu", true),
];

impl Benchmark<'_> {
    pub(super) async fn kill_machine(&self, count: usize) -> Result<()> {
        let mut theirs = Vec::new();
        for _ in 0..count {
            let mut cluster = self.launcher.default_cluster().await?;
            let client = Client::connect(cluster.members[1].address).await?;
            let killed = Instant::now();
            cluster.members[0].process.kill();
            theirs.push(first_write(&client, killed).await?);
        }
        let theirs = median(theirs);
        let plan = Plan::new(&Group::STANDARD);
        let mut sites = Installation::launch(&plan, Vec::new()).await?;
        for (name, region, with_leader) in CASES {
            let mut ours = Vec::new();
            for _ in 0..count {
                let pause = kill_elected(&mut sites, region, with_leader).await;
                ours.push(sites.explain(pause)?);
            }
            self.report.detail(format!("kill of {name}"), &ours);
            self.report.compare(
                format!("kill of {name}, longest pause, median"),
                "ms",
                [("meridian", median(ours)), (ETCD, theirs)],
                Goal::AtMostTimes(1.5, ETCD),
            );
        }
        Ok(())
    }
}

/// Returns the milliseconds for which a client in another region could not write.
async fn kill_elected(sites: &mut Installation, region: &str, with_leader: bool) -> Result<f64> {
    sites.fully_ready().await?;
    sites.wait_for_protection(GATEWAY).await?;
    let status = sites.site(region).site_status().await?;
    let elected = status["election"]["elected"].as_str();
    let id = format!("{region}/{}", elected.context("no hub is elected")?);
    poll("etcd's leader moves", || {
        place_leader(sites, &id, with_leader)
    })
    .await?;
    let client = sites.client(GATEWAY)?;
    let (_, writes) = write_during(&client, "bench/probe", sites.kill(&[&id])).await?;
    let epoch = sites.machine(GATEWAY).overview().await?["epoch"].clone();
    ensure!(epoch == status["epoch"], "the home has moved");
    sites.machine_mut(&id).start()?;
    Ok(milliseconds(writes.longest_pause))
}

/// Fails until the leader of the cluster of machine `id` is on that machine, or elsewhere.
async fn place_leader(sites: &Installation, id: &str, is_there: bool) -> Result<()> {
    let region = &sites.machine(id).region;
    let mut leader = None;
    let mut target_id = 0;
    for machine in sites.hubs.iter().filter(|hub| hub.region == *region) {
        let member = machine.site_etcd()?;
        let status = member.status(StatusRequest {}).await?;
        let member_id = status.header.context("no header")?.member_id;
        let is_wanted = (machine.id == id) == is_there;
        match (status.leader == member_id, is_wanted) {
            (true, true) => return Ok(()),
            (true, false) => leader = Some(member),
            (false, true) => target_id = member_id,
            (false, false) => {}
        }
    }
    let leader = leader.context("there is no leader")?;
    leader.move_leader(MoveLeaderRequest { target_id }).await?;
    anyhow::bail!("it has just moved")
}
