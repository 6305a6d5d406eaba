//! A gateway behaves like a member of the home cluster: its writes, limits, history and identity.

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb as pb;
use meridian_tests::{
    cluster::{Cluster, EtcdConfig},
    expect,
    gateway::{Gateway, GatewayPlan},
    installation::{Installation, Plan},
    plain_http,
    release::Release,
    request,
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};
use tonic::Code;

use crate::region::{Region, local};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

fn watch_from(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        start_revision,
        ..watching::of_key("k")
    }
}

#[tokio::test]
async fn acknowledged_write_is_visible_on_every_connection() -> Result<()> {
    let region = Region::start("").await?;
    let writer = region.gateway.connect()?;
    let reader = region.gateway.connect()?;
    for n in 0..300 {
        let written = match n % 3 {
            0 => writer.put(request::put("k", "v")).await?.header,
            1 => {
                writer
                    .txn(request::txn(vec![request::op_put("k", "w")]))
                    .await?
                    .header
            }
            _ => writer.delete(request::delete("k")).await?.header,
        };
        expect::same("header", reader.range(local("k")).await?.header, written)?;
    }
    Ok(())
}

#[tokio::test]
async fn limits_of_the_home_apply_and_its_http_paths_exist() -> Result<()> {
    let plan = EtcdConfig::new(Release::newest()?, 1)
        .flag("--max-request-bytes=4000000")
        .flag("--max-txn-ops=300");
    let cluster = Cluster::start(&plan).await?;
    let gateway = Gateway::start(&GatewayPlan::new(cluster.endpoints())).await?;
    let client = gateway.connect()?;
    client.write("large", vec![0; 3_000_000]).await?;
    let too_large = client.put(request::put("large", vec![0; 4_100_000])).await;
    expect::refused(
        too_large,
        Code::InvalidArgument,
        "etcdserver: request is too large",
    )?;
    let reads = |n| client.txn(request::txn(vec![request::op_range(local("k")); n]));
    reads(300).await?;
    expect::refused(
        reads(301).await,
        Code::InvalidArgument,
        "etcdserver: too many operations in txn request",
    )?;
    for path in ["/metrics", "/health", "/version"] {
        expect::same(
            path,
            plain_http::get(gateway.client, path).await?.status,
            200,
        )?;
    }
    Ok(())
}

/// A write just below the home's limit would block standbys with the same limit, because of the mirror's guard.
#[tokio::test]
async fn own_size_limit_applies_to_writes_that_the_home_would_accept() -> Result<()> {
    const LIMIT: usize = 1_572_864;
    let plan = EtcdConfig::new(Release::newest()?, 1).flag("--max-request-bytes=1577000");
    let cluster = Cluster::start(&plan).await?;
    let gateway = Gateway::start(&GatewayPlan {
        etcd: format!("max_request_bytes = {LIMIT}"),
        ..GatewayPlan::new(cluster.endpoints())
    })
    .await?;
    let client = gateway.connect()?;
    let large = vec![1; LIMIT];
    let txn = |op| client.txn(request::txn(vec![op]));
    for result in [
        client.put(request::put("k", large.clone())).await.map(drop),
        txn(request::op_put("k", large.clone())).await.map(drop),
    ] {
        expect::refused(
            result,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        )?;
    }
    txn(request::op_range(request::get(large))).await?;
    client.write("k", vec![1; LIMIT - 100]).await.map(drop)
}

#[tokio::test]
async fn compaction_at_the_home_is_followed() -> Result<()> {
    let region = Region::start("").await?;
    let home = region.home()?;
    let client = region.gateway.connect()?;
    for _ in 0..5 {
        client.write("k", "v").await?;
    }
    let compact = |revision| {
        home.compact(pb::CompactionRequest {
            revision,
            physical: false,
        })
    };
    let at = |revision, serializable| pb::RangeRequest {
        revision,
        serializable,
        ..request::get("k")
    };
    compact(3).await?;
    expect::refused(
        client.range(at(2, false)).await,
        Code::OutOfRange,
        COMPACTED,
    )?;
    compact(4).await?;
    let txn = client
        .txn(request::txn(vec![request::op_range(at(3, false))]))
        .await;
    expect::refused(txn, Code::OutOfRange, COMPACTED)?;
    compact(5).await?;
    let refused =
        || async { expect::refused(client.range(at(4, true)).await, Code::OutOfRange, COMPACTED) };
    eventually(TIMEOUT, "the compaction is noticed", refused).await?;
    client.range(at(5, true)).await?;
    let (mut watch, _) = WatchStream::start(&client, watch_from(4)).await?;
    expect::same("compacted", watch.next().await?.compact_revision, 5)
}

#[tokio::test]
async fn history_is_watched_without_a_leader() -> Result<()> {
    let mut cluster = Cluster::start(&EtcdConfig::new(Release::newest()?, 2)).await?;
    let plan = GatewayPlan::new(vec![cluster.endpoint(0)]);
    let early = Gateway::start(&plan).await?;
    early.connect()?.put(request::put("k", "v")).await?;
    let late = Gateway::start(&plan).await?;
    cluster.kill(1);
    let client = late.connect()?;
    let leaderless = || async {
        expect::same(
            "leader",
            client.status(pb::StatusRequest {}).await?.leader,
            0,
        )
    };
    eventually(TIMEOUT, "the home has no leader", leaderless).await?;
    // The late gateway needs the remaining member's history; the early one has its own.
    WatchStream::start(&client, watch_from(1))
        .await?
        .0
        .events(1)
        .await?;
    cluster.kill(0);
    WatchStream::start(&early.connect()?, watch_from(1))
        .await?
        .0
        .events(1)
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_the_gateways_of_the_region() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[("eu", 2), ("ap", 1)])?).await?;
    let revision = regions.revision("us").await?;
    let eu = regions.gateways_in("eu");
    let clients = [
        regions.gateways[eu[0]].connect()?,
        regions.gateways[eu[1]].connect()?,
    ];
    let mut expected = Vec::new();
    for (client, n) in clients.iter().zip(&eu) {
        let header = client
            .status(pb::StatusRequest {})
            .await?
            .header
            .unwrap_or_default();
        expected.push((
            header.member_id,
            vec![format!("https://{}", regions.gateways[*n].client_address())],
        ));
    }
    let lists = async |n: usize, expected: &[(u64, Vec<String>)]| {
        let members = clients[n].member_list(Default::default()).await?.members;
        let listed: Vec<_> = members
            .into_iter()
            .map(|member| (member.id, member.client_ur_ls))
            .collect();
        ensure!(
            listed.len() == expected.len() && expected.iter().all(|member| listed.contains(member)),
            "{listed:?}"
        );
        Ok(())
    };
    for n in 0..2 {
        eventually(TIMEOUT, "both are listed", || lists(n, &expected)).await?;
    }
    expect::same("revision", regions.revision("us").await?, revision)?;
    for &(target_id, _) in &expected {
        clients[0]
            .move_leader(pb::MoveLeaderRequest { target_id })
            .await?;
        for client in &clients {
            let moved = || async {
                expect::same(
                    "leader",
                    client.status(pb::StatusRequest {}).await?.leader,
                    target_id,
                )
            };
            eventually(TIMEOUT, "the leader has moved", moved).await?;
        }
    }
    regions.gateways[eu[1]].process.kill();
    eventually(3 * TIMEOUT, "the dead gateway is removed", || {
        lists(0, &expected[..1])
    })
    .await
}

#[tokio::test]
async fn configured_peers_are_members_unless_their_scheme_differs() -> Result<()> {
    let peers = "gw-1=http://127.0.0.1:1,gw-2=http://127.0.0.1:2,gw-3=https://127.0.0.1:3";
    let region = Region::start_with("", &[("MERIDIAN__GATEWAY__ETCD__PEERS", peers)]).await?;
    let mut members = region
        .gateway
        .connect()?
        .member_list(Default::default())
        .await?
        .members;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let urls: Vec<_> = members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect();
    expect::same(
        "URLs",
        urls,
        [region.gateway.endpoint().as_str(), "http://127.0.0.1:2"],
    )
}

#[tokio::test]
async fn defragmenting_a_gateway_defragments_every_member() -> Result<()> {
    let cluster = Cluster::start(&EtcdConfig::new(Release::newest()?, 2)).await?;
    let gateway = Gateway::start(&GatewayPlan::new(cluster.endpoints())).await?;
    let client = gateway.connect()?;
    let defragment = || async { anyhow::Ok(client.defragment(pb::DefragmentRequest {}).await?) };
    eventually(TIMEOUT, "all members are connected", defragment).await?;
    for n in 0..2 {
        let metrics = plain_http::get(cluster.address(n), "/metrics").await?;
        let once = "etcd_disk_backend_defrag_duration_seconds_count 1";
        ensure!(
            format!("{:?}", metrics.body).contains(once),
            "member {n} was not defragmented"
        );
    }
    Ok(())
}
