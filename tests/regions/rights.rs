//! The rights of nodes: removal, and restriction to key prefixes.

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::{etcdserverpb as pb, v3electionpb::LeaderRequest};
use meridian_tests::{
    expect::{refused, revision, same},
    gateway::run_cli,
    installation::{Installation, Plan, Role},
    request::{self, get, list, op_put, op_range, op_txn, put, txn},
    wait::{TIMEOUT, eventually, poll},
    wan::Gate,
    watching::{WatchStream, of_prefix},
};
use tonic::{Code, Status};

use crate::STALL_TIMEOUT;

async fn start() -> Result<Installation> {
    Installation::start(&Plan::one_site(&[])?).await
}

/// Adds a gateway in `eu`, with these options of `meridian token`.
async fn add(regions: &mut Installation, options: &[&str]) -> Result<usize> {
    let gateway = regions.new_gateway("eu", None, options).await?;
    let node = regions.add(gateway).await?;
    regions.ready().await?;
    Ok(node)
}

fn denied<T: std::fmt::Debug>(response: Result<T, Status>) -> Result<()> {
    refused(
        response,
        Code::PermissionDenied,
        "etcdserver: permission denied",
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_closes_open_links_and_rejects_new_ones() -> Result<()> {
    let mut regions = start().await?;
    let kept = add(&mut regions, &[]).await?;
    // A thief keeps a machine from following the installation, which would stop it.
    let stolen = add(&mut regions, &[]).await?;
    let _detour = regions.gateways[stolen]
        .stop_following(&regions.hubs[0])
        .await?;
    regions.ready().await?;
    // A later removal keeps the earlier one.
    regions.new_gateway("eu", None, &[]).await?;
    for id in ["eu/eu-2", "eu/eu-3"] {
        regions.hubs[0].run(&["remove", id]).await?;
    }
    for event in [
        "link closed: certificate revoked",
        "not part of this installation",
    ] {
        eventually(TIMEOUT, event, || async {
            let log = regions.hubs[0].process.log();
            ensure!(
                log.lines()
                    .any(|line| line.contains(event) && line.contains("eu/eu-2")),
                "{log}"
            );
            Ok(())
        })
        .await?;
    }
    regions.gateways[kept]
        .connect()?
        .put(put("key", "value"))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_hub_certificate_becomes_the_delegate() -> Result<()> {
    let mut regions = start().await?;
    add(&mut regions, &[]).await?;
    let hub = regions.join("us/us-1", Role::Site, "eu").await?;
    poll("the gateway reads from the hub of its region", || async {
        let link = regions.gateways[0].process.link().await?;
        same(
            "the delegate",
            (link.delegate()?, link.source()?),
            (&*hub, "delegate"),
        )
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restricted_gateway_receives_and_serves_only_its_prefixes() -> Result<()> {
    let mut regions = start().await?;
    let home = regions.home()?;
    let lease = home.lease_grant(request::lease(600)).await?.id;
    for key in ["eu/old", "us/old"] {
        home.put(pb::PutRequest {
            lease,
            ..put(key, "1")
        })
        .await?;
    }
    let delegate = add(&mut regions, &["--prefix=eu/"]).await?;
    let member = add(&mut regions, &["--prefix=eu/"]).await?;
    let admin = regions.gateways[member].process.admin.to_string();
    for (prefix, code) in [("eu/", 0), ("us/", 1), ("", 1)] {
        let (status, output) = run_cli(&["history", "--prefix", prefix, "--admin", &admin], &[])?;
        ensure!(
            status == Some(code) && !output.contains("us/old"),
            "{output}"
        );
        ensure!(
            output.contains(if code == 0 { "eu/old" } else { "restricted" }),
            "{output}"
        );
    }
    home.txn(txn(vec![op_put("eu/new", "2"), op_put("us/new", "2")]))
        .await?;
    let last = revision(home.put(put("us/last", "3")).await?.header.as_ref())?;

    let eu = Bytes::from("eu/");
    let us = Bytes::from("us/");
    for node in [delegate, member] {
        regions.wait_for_replica(node, last, STALL_TIMEOUT).await?;
        let status = regions.gateways[node].process.status().await?;
        // The third is the topology record, which every node needs.
        same("keys in the replica", &status["keys"], 3)?;
        let client = regions.gateways[node].connect()?;
        same(
            "keys",
            client.range(list(&eu)).await?.kvs,
            home.range(list(&eu)).await?.kvs,
        )?;
        let mut watch = WatchStream::open(&client);
        watch
            .create_and_confirm(pb::WatchCreateRequest {
                start_revision: 2,
                ..of_prefix(&eu)
            })
            .await?;
        watch.events(2).await?;
        watch.create(of_prefix(&us));
        ensure!(
            watch
                .next()
                .await?
                .cancel_reason
                .contains("permission denied")
        );

        denied(client.range(get("us/old")).await)?;
        denied(
            client
                .range(pb::RangeRequest {
                    serializable: true,
                    ..get("us/old")
                })
                .await,
        )?;
        denied(client.range(list(&"e".into())).await)?;
        denied(client.put(put("us/old", "4")).await)?;
        denied(client.delete(request::delete_all(&us)).await)?;
        let nested = op_txn(txn(vec![op_range(get("us/old"))]));
        denied(client.txn(txn(vec![nested.clone()])).await)?;
        denied(client.txn(txn(vec![op_put("eu/x", ""), nested])).await)?;
        denied(
            client
                .txn(request::txn_if(
                    vec![request::unchanged_since("us/old", 3)],
                    vec![],
                    vec![],
                ))
                .await,
        )?;
        denied(
            client
                .election_leader(LeaderRequest { name: "us".into() })
                .await,
        )?;
        denied(
            client
                .role_add(pb::AuthRoleAddRequest {
                    name: "role".into(),
                })
                .await,
        )?;
        denied(
            client
                .lease_revoke(pb::LeaseRevokeRequest { id: lease })
                .await,
        )?;
        let attached = pb::LeaseTimeToLiveRequest {
            id: lease,
            keys: true,
        };
        same(
            "keys of the lease",
            client.lease_time_to_live(attached).await?.keys,
            ["eu/old"],
        )?;
    }
    regions.gateways[member]
        .connect()?
        .put(put("eu/own", "5"))
        .await?;

    // An unrestricted gateway must not copy the restricted delegate's partial replica.
    let unrestricted = add(&mut regions, &[]).await?;
    let client = regions.gateways[unrestricted].connect()?;
    same(
        "keys outside the prefix",
        client.range(list(&us)).await?.count,
        3,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reaches_the_hub_through_a_neighbour_with_its_own_rights() -> Result<()> {
    let mut regions = start().await?;
    regions.home()?.write("us/old", "1").await?;
    add(&mut regions, &["--prefix=eu/"]).await?;
    let node = add(&mut regions, &[]).await?;
    crate::neighbours::wait_for_link(&regions).await?;
    let client = regions.gateways[node].connect()?;
    let mut watch = WatchStream::open(&client);
    watch.create_and_confirm(of_prefix(&"us/".into())).await?;
    let wait_for_path = async |via: Option<&str>| {
        eventually(TIMEOUT, "the node changes its path", || async {
            let link = regions.gateways[node].process.link().await?;
            link.hub()?;
            same("via", link.at("via").and_then(|via| via.as_str()), via)
        })
        .await
    };
    for (gate, via) in [(Gate::Cut, Some("eu/eu-1")), (Gate::Open, None)] {
        regions.gateways[node].wan().gate_uplink(gate);
        let started = std::time::Instant::now();
        wait_for_path(via).await?;
        println!("via {via:?} after {:?}", started.elapsed());
        // The neighbour may neither write nor read these keys.
        let written = client.write("us/new", vec![7; 500_000]).await?;
        let event = watch.events(1).await?.remove(0);
        same("event", event.kv.map(|kv| kv.mod_revision), Some(written))?;
        same("keys", client.range(list(&"us/".into())).await?.count, 2)?;
    }

    // It also starts through the tunnel, and does not copy the neighbour's partial replica.
    regions.gateways[node].wan().gate_uplink(Gate::Cut);
    regions.gateways[node].process.kill();
    regions.gateways[node].process.launch()?;
    regions.gateways[node].process.ready().await?;
    let client = regions.gateways[node].connect()?;
    same("keys", client.range(list(&"us/".into())).await?.count, 2)
}
