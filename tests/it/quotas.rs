//! Quotas hold in every protocol, and through any number of gateways.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use http::Method;
use meridian_etcd_api::{
    authpb::Permission,
    etcdserverpb as pb,
    v3electionpb::{CampaignRequest, ProclaimRequest},
    v3lockpb::LockRequest,
};
use meridian_gateway_zookeeper::{
    history::PastTree,
    proto::{Acl, ClientRequest, Error, Identity, NewNode, Operations},
};
use meridian_keyspace::{Record, Revision};
use meridian_tests::{
    campaign::env_number,
    client::Client,
    cluster::Cluster,
    consul::ConsulGateway,
    gateway::GatewayPlan,
    hostile::{Target, create},
    installation::{Installation, Plan},
    plain_http, ports,
    release::Release,
    request, users,
    wait::{TIMEOUT, eventually, within},
    watching::WatchStream,
};
use prost::Message;
use tonic::Code;

const TREE: &str = "meridian/v1/zookeeper/";

async fn start(home: &Cluster, name: &str, quotas: &str) -> Result<(ConsulGateway, Target)> {
    let [zookeeper] = ports::free()?;
    let plan = GatewayPlan {
        node: name.to_owned(),
        tables: format!("[gateway.zookeeper]\nlisten = '{zookeeper}'\n{quotas}"),
        ..GatewayPlan::new(vec![home.endpoint(0)])
    };
    let node = ConsulGateway::start(&plan, "").await?;
    let target = Target {
        etcd: node.gateway.client,
        logs_in: false,
        consul: Some(node.consul),
        dns: None,
        zookeeper: Some(zookeeper),
        nacos: None,
        join: None,
    };
    Ok((node, target))
}

async fn wait_for_keys(node: &ConsulGateway, keys: usize) -> Result<()> {
    let line = format!(",quota=\"a\",resource=\"keys\"}} {keys}");
    eventually(TIMEOUT, &line, || async {
        let metrics = plain_http::get(node.gateway.admin, "/metrics").await?.body;
        let is_usage =
            |text: &str| text.starts_with("meridian_quota_used") && text.ends_with(&line);
        ensure!(String::from_utf8_lossy(&metrics).lines().any(is_usage));
        Ok(())
    })
    .await
}

/// Puts `count` new keys at once, and returns how many were accepted.
async fn put_many(client: &Client, prefix: &str, count: usize) -> Result<usize> {
    let results =
        join_all((0..count).map(|n| client.put(request::put(format!("{prefix}{n}"), "x")))).await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        ensure!(error.code() == Code::ResourceExhausted, "{error}");
    }
    Ok(results.iter().flatten().count())
}

#[tokio::test]
async fn all_protocols_and_gateways_share_the_keys_and_bytes_of_a_prefix() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let quotas = "[quotas.a]\nprefix = '/a/'\nkeys = 30\nbytes = 20000";
    let (first, one) = start(&home, "one", quotas).await?;
    let (second, two) = start(&home, "two", quotas).await?;
    let etcd = one.connect()?;
    let mut zookeeper = two.open_session().await?;
    ensure!(put_many(&etcd, "/a/etcd", 10).await? == 10);
    for n in 0..10 {
        second.consul.put(&format!("/v1/kv/a/{n}"), "x").await?;
    }
    wait_for_keys(&second, 20).await?;
    zookeeper
        .call(create("/a".into()))
        .await?
        .parse::<String>()?;
    let responses = zookeeper
        .pipeline(
            &(0..15)
                .map(|n| create(format!("/a/{n}")))
                .collect::<Vec<_>>(),
        )
        .await?;
    let errors: Vec<_> = responses
        .iter()
        .map(|response| response.header.error)
        .collect();
    ensure!(
        errors == [vec![0; 10], vec![Error::QuotaExceeded as i32; 5]].concat(),
        "{errors:?}"
    );
    // No checkpoint has stored those znodes yet.
    ensure!(put_many(&two.connect()?, "/a/early", 5).await? == 0);

    wait_for_keys(&first, 30).await?;
    let error = etcd.put(request::put("/a/more", "")).await.unwrap_err();
    ensure!(error.message().contains("quotas.a.keys"), "{error}");
    let nested = request::op_txn(request::txn(vec![request::op_put("/a/more", "")]));
    ensure!(etcd.txn(request::txn(vec![nested])).await.is_err());
    ensure!(
        etcd.lock(LockRequest {
            name: "/a/lock".into(),
            lease: etcd.grant(60).await?
        })
        .await
        .is_err()
    );
    ensure!(
        first
            .consul
            .request(Method::PUT, "/v1/kv/a/more", "")
            .await?
            .status
            == 429
    );
    etcd.write("/b/other", vec![0; 30_000]).await?;

    etcd.write("/a/etcd0", vec![0; 15_000]).await?;
    let error = etcd
        .put(request::put("/a/etcd1", vec![0; 15_000]))
        .await
        .unwrap_err();
    ensure!(error.message().contains("quotas.a.bytes"), "{error}");
    zookeeper
        .call(ClientRequest::Sync { path: "/".into() })
        .await?;
    let set = ClientRequest::SetData {
        path: "/a/0".into(),
        data: Some(vec![0; 15_000].into()),
        version: -1,
    };
    ensure!(zookeeper.call(set).await?.header.error == Error::QuotaExceeded as i32);

    etcd.delete(request::delete_all(&"/a/etcd".into())).await?;
    wait_for_keys(&first, 20).await?;
    ensure!(put_many(&etcd, "/a/burst", 100).await? == 10);
    Ok(())
}

#[tokio::test]
async fn candidates_count_whatever_their_lease() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (node, target) = start(&home, "one", "[quotas.a]\nprefix = 'a/'\nkeys = 2").await?;
    let etcd = target.connect()?;
    etcd.lease_grant(pb::LeaseGrantRequest { id: -1, ttl: 600 })
        .await?;
    // These only look like the candidates' keys.
    for key in ["a/0", "a/ffffffffffffffff"] {
        etcd.write(key, "value").await?;
    }
    wait_for_keys(&node, 2).await?;
    for lease in [0, -1] {
        let lock = etcd.lock(LockRequest {
            name: "a".into(),
            lease,
        });
        let campaign = etcd.campaign(CampaignRequest {
            name: "a".into(),
            lease,
            value: "x".into(),
        });
        let refusals = async { [lock.await.unwrap_err(), campaign.await.unwrap_err()] };
        for error in within(TIMEOUT, "the refusals", refusals).await? {
            ensure!(error.message().contains("quotas.a.keys"), "{error}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_user_is_limited_on_all_gateways_and_others_are_not() -> Result<()> {
    const RATE: usize = 10;
    let home = Cluster::single(Release::newest()?).await?;
    let dir = tempfile::tempdir()?;
    let root = users::enable(&home).await?;
    users::add_reader(&root, "alice", &[]).await?;
    let perm = Some(Permission {
        perm_type: 2,
        key: "/a/".into(),
        range_end: "/a0".into(),
    });
    root.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
        name: "alice".into(),
        perm,
    })
    .await?;
    let login = users::login_config(dir.path(), "root", users::PASSWORD)?;
    let tables = format!("[quotas.a]\nuser = 'alice'\nkeys = 3\nwrites_per_second = {RATE}");
    let mut gateways = Vec::new();
    for node in ["one", "two", "three"] {
        let plan = GatewayPlan {
            node: node.into(),
            home_lines: login.clone(),
            tables: tables.clone(),
            ..GatewayPlan::new(vec![home.endpoint(0)])
        };
        let gateway = meridian_tests::gateway::Gateway::start(&plan).await?;
        let client = Client::connect(&format!("http://{}", gateway.client))?;
        let alice = users::login(&client, "alice").await?;
        users::wait_for_local_reads(&alice, "/a/0").await?;
        gateways.push((gateway, client, alice));
    }
    ensure!(put_many(&gateways[0].2, "/a/", 8).await? == 3);
    ensure!(put_many(&users::login(&gateways[0].1, "root").await?, "/a/", 8).await? == 8);

    let started = Instant::now();
    let mut accepted = 0;
    let mut attempts = gateways.iter().cycle();
    while accepted < 4 * RATE
        && let Some((.., alice)) = attempts.next()
    {
        ensure!(
            started.elapsed() < TIMEOUT,
            "only {accepted} writes were accepted"
        );
        accepted += usize::from(alice.write("/a/0", "x").await.is_ok());
    }
    ensure!(
        started.elapsed().as_secs_f64() > 1.5,
        "each gateway accepts the whole rate"
    );
    Ok(())
}

#[tokio::test]
async fn a_hub_applies_its_quotas_to_the_clients_of_all_gateways() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    regions.hubs[0]
        .restart_with("quotas.a = { prefix = 'a/', keys = 10 }")
        .await?;
    let nodes = [
        regions.add_gateway("eu", "").await?,
        regions.add_gateway("ap", "").await?,
    ];
    regions.ready().await?;
    let [eu, ap] = [
        regions.gateways[nodes[0]].connect()?,
        regions.gateways[nodes[1]].connect()?,
    ];
    let (eu, ap) = tokio::try_join!(put_many(&eu, "a/eu", 50), put_many(&ap, "a/ap", 50))?;
    // A write can count twice for a moment, but never not at all.
    ensure!((5..=10).contains(&(eu + ap)), "{eu} + {ap}");
    Ok(())
}

/// Sends random writes under `/a/`, and ignores refusals.
async fn write_at_random(target: &Target, with_znodes: bool, mut rng: fastrand::Rng) -> Result<()> {
    let etcd = target.connect()?;
    let consul = target.consul.expect("the gateway serves Consul");
    let mut zookeeper = target.open_session().await?;
    zookeeper
        .call(ClientRequest::Auth {
            kind: 0,
            scheme: "digest".into(),
            credentials: format!("{:400}:secret", "user").into(),
        })
        .await?;
    // The stored ACL is much longer.
    let mut acl = Acl::world(Acl::ALL);
    acl.push(Acl {
        permissions: Acl::ALL,
        identity: Identity::new("auth", ""),
    });
    for _ in 0..150 {
        let [key, other] = [(); 2].map(|()| format!("/a/{}", rng.u8(..8)));
        // Valid Base64, too.
        let value = "A".repeat([0, 400, 2_000][rng.usize(..3)]);
        let put = request::put(key.clone(), value.clone());
        let set = ClientRequest::SetData {
            path: key.clone(),
            data: Some(value.clone().into()),
            version: -1,
        };
        let delete = ClientRequest::Delete {
            path: key.clone(),
            version: -1,
        };
        match rng.u8(..if with_znodes { 20 } else { 12 }) {
            0..3 => drop(etcd.put(put).await),
            3..5 => drop(etcd.remove(key).await),
            5..7 => drop(tokio::join!(
                etcd.remove(key),
                etcd.put(put),
                etcd.write(other, value)
            )),
            7 => {
                let nested = request::op_txn(request::txn(vec![request::op_put_request(put)]));
                let operations = vec![nested, request::op_delete(request::delete(other))];
                drop(etcd.txn(request::txn(operations)).await);
            }
            8 => {
                let lease = etcd.grant(600).await?;
                let name = format!("/a/election-{}", rng.u64(..));
                drop(etcd.put(pb::PutRequest { lease, ..put }).await);
                drop(
                    etcd.lock(LockRequest {
                        name: format!("{name}-lock").into(),
                        lease,
                    })
                    .await,
                );
                if let Ok(won) = etcd
                    .campaign(CampaignRequest {
                        name: name.into(),
                        lease,
                        value: value.clone().into(),
                    })
                    .await
                {
                    drop(
                        etcd.proclaim(ProclaimRequest {
                            leader: won.leader,
                            value: value.repeat(2).into(),
                        })
                        .await,
                    );
                }
                etcd.lease_revoke(pb::LeaseRevokeRequest { id: lease })
                    .await?;
            }
            9 => drop(
                consul
                    .request(Method::PUT, &format!("/v1/kv{key}"), &value)
                    .await?,
            ),
            10 => drop(
                consul
                    .request(Method::DELETE, "/v1/kv/a/?recurse", "")
                    .await?,
            ),
            11 => {
                let operations =
                    serde_json::json!([{"KV": {"Verb": "set", "Key": &key[1..], "Value": value}}]);
                consul
                    .request(Method::PUT, "/v1/txn", &operations.to_string())
                    .await?;
            }
            12 => drop(zookeeper.pipeline(&[create(key), set]).await?),
            13 => drop(
                zookeeper
                    .call(ClientRequest::Multi {
                        operations: Operations(vec![delete, create(key), set]),
                    })
                    .await?,
            ),
            14 => drop(zookeeper.call(set).await?),
            15 => drop(
                zookeeper
                    .call(ClientRequest::SetAcl {
                        path: key,
                        acl: acl.clone(),
                        version: -1,
                    })
                    .await?,
            ),
            16 => {
                let node = NewNode {
                    path: key,
                    data: Some(value.into()),
                    acl: acl.clone(),
                    flags: 2,
                };
                let sequential = ClientRequest::Create { node };
                for response in zookeeper
                    .pipeline(&[sequential.clone(), sequential])
                    .await?
                {
                    if let Ok(path) = response.parse() {
                        zookeeper
                            .call(ClientRequest::Delete { path, version: -1 })
                            .await?;
                    }
                }
            }
            _ => drop(zookeeper.call(delete).await?),
        }
    }
    Ok(())
}

#[tokio::test]
async fn random_writes_of_etcd_and_consul_clients_never_exceed_a_quota() -> Result<()> {
    check_every_revision(false).await
}

#[tokio::test]
async fn random_writes_of_all_protocols_never_exceed_a_quota() -> Result<()> {
    check_every_revision(true).await
}

async fn check_every_revision(with_znodes: bool) -> Result<()> {
    const KEYS: usize = 8;
    const BYTES: usize = 6_000;
    let seed = env_number("MERIDIAN_SEED").unwrap_or(1);
    let home = Cluster::single(Release::newest()?).await?;
    let (_node, target) = start(
        &home,
        "one",
        &format!("[quotas.a]\nprefix = '/a/'\nkeys = {KEYS}\nbytes = {BYTES}"),
    )
    .await?;
    target
        .open_session()
        .await?
        .call(create("/a".into()))
        .await?;
    let mut rng = fastrand::Rng::with_seed(seed);
    let writers = try_join_all((0..8).map(|_| write_at_random(&target, with_znodes, rng.fork())));
    within(Duration::from_secs(300), "the writes", writers).await??;

    let direct = home.connect(0)?;
    direct.write("end", "").await?;
    let all = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 1,
        ..Default::default()
    };
    let (mut history, _) = WatchStream::start(&direct, all).await?;
    let mut stored = BTreeMap::new();
    let mut most = [0, 0];
    loop {
        let records: Vec<_> = history
            .next()
            .await?
            .events
            .into_iter()
            .filter_map(|event| event.kv)
            .collect();
        for revision in
            records.chunk_by(|previous, next| previous.mod_revision == next.mod_revision)
        {
            if revision[0].key == "end" {
                ensure!(
                    most[0] == KEYS && most[1] > BYTES / 2,
                    "the quota was never full: {most:?}"
                );
                return Ok(());
            }
            for record in revision {
                match record.version {
                    0 => stored.remove(&record.key),
                    _ => stored.insert(
                        record.key.clone(),
                        Record::from_encoded(&record.encode_to_vec())?,
                    ),
                };
            }
            let current = current_keys(&stored, Revision::new(revision[0].mod_revision));
            let node_data = format!("{TREE}data");
            let keys = current
                .keys()
                .filter(|key| !key.starts_with(node_data.as_bytes()))
                .count();
            let bytes = current.iter().map(|(key, value)| key.len() + value).sum();
            most = [most[0].max(keys), most[1].max(bytes)];
            ensure!(
                most[0] <= KEYS && most[1] <= BYTES,
                "seed {seed}: {keys} keys and {bytes} bytes: {current:?}"
            );
        }
    }
}

/// Returns the keys under `/a/` and the lengths of their values. As for a client, a znode changes with its journal entry.
fn current_keys(stored: &BTreeMap<Bytes, Record>, revision: Revision) -> BTreeMap<Bytes, usize> {
    let mut keys =
        PastTree::new(TREE, revision, stored.values().cloned().collect()).checkpointed_keys();
    let others = stored
        .iter()
        .filter(|(key, _)| !key.starts_with(TREE.as_bytes()));
    keys.extend(others.map(|(key, record)| (key.clone(), record.fields().value.len())));
    keys.retain(|key, _| String::from_utf8_lossy(key).contains("/a/"));
    keys
}

#[tokio::test]
async fn a_prefix_can_end_within_the_name_of_a_znode() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (_node, target) = start(&home, "one", "[quotas.a]\nprefix = '/team'\nkeys = 2").await?;
    let creates = ["/team", "/team/a", "/other", "/team-b"].map(|path| create(path.into()));
    let responses = target.open_session().await?.pipeline(&creates).await?;
    let errors: Vec<_> = responses
        .iter()
        .map(|response| response.header.error)
        .collect();
    ensure!(
        errors == [0, 0, 0, Error::QuotaExceeded as i32],
        "{errors:?}"
    );
    Ok(())
}
