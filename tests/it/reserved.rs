//! etcd clients cannot reach the keys under `meridian/`, whether the replica or the home serves them.

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    Method, authpb, etcdserverpb as pb, v3electionpb as election, v3lockpb as lock,
};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    expect,
    gateway::{Gateway, GatewayPlan},
    plain_http,
    release::Release,
    request, users,
    watching::{self, WatchStream},
};
use prost::Message;
use tonic::Code;

const KEY: &str = "meridian/test";
const LEASE: i64 = 7;
const DENIED: &str = "etcdserver: permission denied";
const ALL: Bytes = Bytes::from_static(&[0]);

#[tokio::test]
async fn anonymous_clients_cannot_reach_reserved_keys() -> Result<()> {
    for release in Release::tested()? {
        let cluster = Cluster::single(release).await?;
        let home = cluster.connect(0)?;
        home.lease_grant(pb::LeaseGrantRequest {
            id: LEASE,
            ttl: 600,
        })
        .await?;
        // Written before the gateway starts, so that only the home has this history.
        let old = seed(&home).await?;
        seed(&home).await?;
        let gateway = Gateway::start(&GatewayPlan::new(cluster.endpoints())).await?;
        let client = gateway.connect()?;
        is_denied(&client).await?;
        crafted_encoding_reads_nothing(&client).await?;
        is_hidden(&client, &home, old).await?;
        for path in ["/v3/kv/range", "/v3/kv/put", "/v3/kv/deleterange"] {
            let response =
                plain_http::post(gateway.client, path, r#"{"key":"bWVyaWRpYW4vdGVzdA=="}"#).await?;
            expect::same(path, response.json()?["message"].as_str(), Some(DENIED))?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn only_operators_reach_reserved_keys() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let home = cluster.connect(0)?;
    home.lease_grant(pb::LeaseGrantRequest {
        id: LEASE,
        ttl: 600,
    })
    .await?;
    for name in ["app", "meridian-operator"] {
        add_user_of_all_keys(&home, name).await?;
    }
    // Without a login a gateway loses the log and forwards everything, watches included.
    let root = users::enable(&cluster).await?;
    for home_lines in [
        String::new(),
        users::login_config(cluster.dir(), "password", users::PASSWORD)?,
    ] {
        let old = seed(&root).await?;
        let gateway = Gateway::start(&GatewayPlan {
            home_lines,
            ..GatewayPlan::new(cluster.endpoints())
        })
        .await?;
        let user = |name| {
            Client::connect(&format!(
                "http://{name}:{}@{}",
                users::PASSWORD,
                gateway.client
            ))
        };
        // Raw calls do not log in by themselves.
        let login = pb::AuthenticateRequest {
            name: "app".to_owned(),
            password: users::PASSWORD.to_owned(),
        };
        let anonymous = gateway.connect()?;
        let app = anonymous.with("token", &anonymous.authenticate(login).await?.token)?;
        is_denied(&app).await?;
        is_hidden(&app, &root, old).await?;
        for name in ["root", "meridian-operator"] {
            let operator = user(name)?;
            let (mut watch, _) = WatchStream::start(&operator, watching::of_key(KEY)).await?;
            operator.write(KEY, name).await?;
            watch.events(1).await?;
            expect::same(
                name,
                operator.range(request::list(&"m".into())).await?.count,
                1,
            )?;
        }
    }
    Ok(())
}

async fn add_user_of_all_keys(home: &Client, name: &str) -> Result<()> {
    let name = || name.to_owned();
    let password = users::PASSWORD.to_owned();
    home.user_add(pb::AuthUserAddRequest {
        name: name(),
        password,
        ..Default::default()
    })
    .await?;
    home.role_add(pb::AuthRoleAddRequest { name: name() })
        .await?;
    let perm = Some(authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: ALL,
        range_end: ALL,
    });
    home.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: name(), perm })
        .await?;
    home.user_grant_role(pb::AuthUserGrantRoleRequest {
        user: name(),
        role: name(),
    })
    .await?;
    Ok(())
}

/// Writes a reserved key and a key on either side of it, in one revision.
async fn seed(home: &Client) -> Result<i64> {
    let put = |key| {
        request::op_put_request(pb::PutRequest {
            lease: LEASE,
            ..request::put(key, "v")
        })
    };
    let written = home
        .txn(request::txn(["a", KEY, "z"].map(put).into()))
        .await?;
    expect::revision(written.header.as_ref())
}

async fn is_denied(client: &Client) -> Result<()> {
    let name = || Bytes::from("meridian");
    let leader = || {
        Some(election::LeaderKey {
            key: KEY.into(),
            ..Default::default()
        })
    };
    let nested = |op| {
        request::txn_if(
            vec![],
            vec![],
            vec![request::op_txn(request::txn(vec![op]))],
        )
        .encode_to_vec()
    };
    let compare = request::txn_if(vec![request::unchanged_since(KEY, 1)], vec![], vec![]);
    for (method, message) in [
        (Method::KvRange, crate::region::local(KEY).encode_to_vec()),
        (
            Method::KvRange,
            request::list(&"meridian/".into()).encode_to_vec(),
        ),
        (Method::KvRangeStream, request::get(KEY).encode_to_vec()),
        (Method::KvPut, request::put(KEY, "").encode_to_vec()),
        (Method::KvDeleteRange, request::delete(KEY).encode_to_vec()),
        (Method::KvTxn, nested(request::op_put(KEY, ""))),
        (Method::KvTxn, nested(request::op_range(request::get(KEY)))),
        (
            Method::KvTxn,
            nested(request::op_delete(request::delete(KEY))),
        ),
        (Method::KvTxn, nested(request::op_txn(compare))),
        (
            Method::LeaseRevoke,
            pb::LeaseRevokeRequest { id: LEASE }.encode_to_vec(),
        ),
        (
            Method::LeaseGrant,
            pb::LeaseGrantRequest {
                id: 0x6d69_7272_6f72_6564,
                ttl: 9,
            }
            .encode_to_vec(),
        ),
        (
            Method::LockLock,
            lock::LockRequest {
                name: name(),
                lease: 0,
            }
            .encode_to_vec(),
        ),
        (
            Method::LockUnlock,
            lock::UnlockRequest { key: KEY.into() }.encode_to_vec(),
        ),
        (
            Method::ElectionCampaign,
            election::CampaignRequest {
                name: KEY.into(),
                ..Default::default()
            }
            .encode_to_vec(),
        ),
        (
            Method::ElectionLeader,
            election::LeaderRequest { name: name() }.encode_to_vec(),
        ),
        (
            Method::ElectionObserve,
            election::LeaderRequest { name: name() }.encode_to_vec(),
        ),
        (
            Method::ElectionProclaim,
            election::ProclaimRequest {
                leader: leader(),
                value: ALL,
            }
            .encode_to_vec(),
        ),
        (
            Method::ElectionResign,
            election::ResignRequest { leader: leader() }.encode_to_vec(),
        ),
    ] {
        let response = client.unary_bytes(method.path(), message.into()).await;
        expect::refused(response, Code::PermissionDenied, DENIED)
            .map_err(|error| error.context(method.path()))?;
    }
    let mut watch = WatchStream::open(client);
    watch.create(watching::of_key(KEY));
    let created = watch.next().await?;
    ensure!(
        created.canceled && created.cancel_reason.ends_with(DENIED),
        "{created:?}"
    );
    Ok(())
}

/// etcd reads all keys from `m` on for these bytes, which are as long as their canonical form.
async fn crafted_encoding_reads_nothing(client: &Client) -> Result<()> {
    // A compare whose result is -1 in five bytes; a range with its key twice and an empty end.
    let compare = b"\x0a\x09\x08\xff\xff\xff\xff\x0f\x1a\x01a".as_slice();
    let range = b"\x12\x0a\x0a\x08\x0a\x01m\x0a\x01m\x12\x00".as_slice();
    let message = [compare, range].concat();
    let response = client
        .unary_bytes(Method::KvTxn.path(), message.into())
        .await?;
    let response = format!("{:?}", pb::TxnResponse::decode(response)?);
    ensure!(response.contains("kvs: []"), "{response}");
    Ok(())
}

async fn is_hidden(client: &Client, home: &Client, old: i64) -> Result<()> {
    let all = pb::RangeRequest {
        range_end: ALL,
        ..request::get(ALL)
    };
    for revision in [0, old] {
        let read = pb::RangeRequest {
            revision,
            limit: 2,
            ..all.clone()
        };
        let mut pieces = client.server_stream::<_, pb::RangeStreamResponse>(
            Method::KvRangeStream.path(),
            read.clone(),
        );
        let streamed = pieces.next().await?.range_response.unwrap_or_default();
        let found = client.range(read).await?;
        let keys: Vec<_> = found.kvs.iter().map(|kv| kv.key.clone()).collect();
        expect::same("keys", keys, ["a", "z"])?;
        expect::same("count and more", (found.count, found.more), (2, false))?;
        expect::same("streamed", streamed.kvs, found.kvs)?;
    }
    let mut lease = client
        .lease_time_to_live(pb::LeaseTimeToLiveRequest {
            id: LEASE,
            keys: true,
        })
        .await?;
    lease.keys.sort();
    expect::same("keys of the lease", lease.keys, ["a", "z"])?;

    for start_revision in [0, old] {
        let create = pb::WatchCreateRequest {
            range_end: ALL,
            start_revision,
            ..watching::of_key(ALL)
        };
        let (mut watch, _) = WatchStream::start(client, create).await?;
        home.write(KEY, "alone in its revision").await?;
        let last = seed(home).await?;
        let mut seen = 0;
        while seen < last {
            let events = watch.next().await?.events;
            ensure!(!events.is_empty(), "a watch response without events");
            for kv in events.into_iter().filter_map(|event| event.kv) {
                ensure!(kv.key != KEY, "a watch delivered {kv:?}");
                seen = kv.mod_revision;
            }
        }
    }

    let delete = pb::DeleteRangeRequest {
        range_end: ALL,
        ..request::delete(ALL)
    };
    expect::same("deleted", client.delete(delete).await?.deleted, 2)?;
    expect::same("left at the home", home.range(all).await?.count, 1)
}
