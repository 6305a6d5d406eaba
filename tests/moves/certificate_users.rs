//! Clients with a certificate, a password or neither get etcd's verdicts: directly, behind a hub and after a move.

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    authpb::Permission, etcdserverpb as pb, v3electionpb as election, v3lockpb as lock,
};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig, EtcdTls},
    expect,
    gateway::{Gateway, GatewayPlan},
    installation::{Installation, Plan, TOLERANT},
    pki::Authority,
    ports,
    release::Release,
    request::{self, op_delete, op_put, op_put_request, op_range, op_txn, txn},
    users::{self, PASSWORD},
    watching::{self, WatchStream},
};
use prost::Message;
use tonic::Status;

use crate::all_permits;

/// A lease that holds a key which `app` may read but not write, and one whose key it may only write.
const READABLE_LEASE: i64 = 1;
const WRITABLE_LEASE: i64 = 2;

#[tokio::test]
async fn certificate_users_get_the_verdicts_of_etcd() -> Result<()> {
    let _permit = all_permits().await;
    let dir = tempfile::tempdir()?;
    let ca = Authority::new(dir.path(), "ca")?;
    let trusted = ca.file();
    let own = ca.issue("no-name")?;
    let mut identities = Vec::new();
    for name in ["app", "stranger", "root"] {
        identities.push(ca.issue_user(name)?);
    }
    let connect = |url: &str| -> Result<Vec<Client>> {
        let url = url.replace("http:", "https:");
        identities
            .iter()
            .map(|identity| Client::connect_tls(&url, &trusted, Some(identity)))
            .collect()
    };
    let mut plan = EtcdConfig::new(Release::newest()?, 1).flag("--bcrypt-cost=4");
    plan.tls = Some(EtcdTls {
        ca: ca.file(),
        server: own.clone(),
        client: own.clone(),
    });
    let home = Cluster::start(&plan).await?;
    users::enable_through(&home.connect(0)?).await?;
    let direct = connect(&home.endpoint(0))?;
    prepare(&direct[2]).await?;
    let expected = verdicts(&direct).await?;
    ensure!(!expected.concat().contains("no response"), "{expected:#?}");
    let check = async |what: &str, clients: &[Client]| compare(what, clients, &expected).await;

    let files = format!("cert = {:?}\nkey = {:?}", own.cert, own.key);
    let tables = format!(
        "[gateway.auth]\nclient_cert_auth = true\n[gateway.etcd.tls]\nclient_ca = {trusted:?}\n{files}"
    );
    let plan = GatewayPlan {
        home_lines: users::login_config(dir.path(), "password", PASSWORD)?,
        tables: format!("[home.tls]\nca = {trusted:?}\n{files}\n{tables}"),
        ..GatewayPlan::new(home.endpoints())
    };
    let gateway = Gateway::start(&plan).await?;
    let clients = connect(&gateway.endpoint())?;
    check("directly at etcd", &clients).await?;
    // A change that bypasses the gateway applies to the very next call.
    users::revoke(&direct[2], "app", "app/", "app0").await?;
    ensure!(
        clients[0].write("app/k", "").await.is_err(),
        "written after a revocation"
    );
    users::grant_role(&direct[2], "app", "root").await?;
    clients[0].range(request::get("secret")).await?;
    drop((gateway, home));

    let plan = Plan::two_sites()?
        .without_gateways()
        .with_users()
        .set(TOLERANT)
        .set("hub.certificate_users = ['eu/trusted=*', 'ap/*=app']");
    let mut sites = Installation::start(&plan).await?;
    prepare(&sites.site("us").connect()?).await?;
    let mut clients = Vec::new();
    for (region, name) in [("eu", "trusted"), ("ap", "limited"), ("eu", "unlisted")] {
        let node = sites.new_gateway(region, Some(name), &[]).await?;
        let [address] = ports::free()?;
        node.set(&tables)?;
        node.set(&format!("gateway.etcd.listen = '{address}'"))?;
        sites.add(node).await?;
        clients.push(connect(&format!("https://{address}"))?);
    }
    sites.ready().await?;
    for home in ["us", "eu"] {
        if home != "us" {
            // The former home's hub forwards some of these writes.
            let writing = async {
                loop {
                    if let Err(error) = clients[1][0].write("app/k", "").await {
                        return error;
                    }
                }
            };

            tokio::select! {
                moved = sites.switch_over("us", home, &[]) => moved?,
                error = writing => return Err(error),
            };
        }
        check(&format!("behind the hub of {home}"), &clients[0]).await?;
        clients[1][0].write("app/k", "").await?;
        for unlisted in [&clients[1][2], &clients[2][0]] {
            let error = unlisted
                .put(request::put("app/k", ""))
                .await
                .err()
                .context("written without the right")?;
            ensure!(error.message().contains("hub.certificate_users"), "{error}");
            unlisted.range(request::get("app/k")).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn password_users_and_anonymous_clients_get_the_verdicts_of_etcd_from_managed_sites()
-> Result<()> {
    let _permit = all_permits().await;
    let log_in = async |client: Client| {
        anyhow::Ok([
            users::login(&client, "app").await?,
            client.clone(),
            users::login(&client, "root").await?,
        ])
    };
    let set_up = async |client: Client| {
        users::enable_through(&client).await?;
        prepare(&users::login(&client, "root").await?).await
    };
    let alone = Cluster::single(Release::newest()?).await?;
    set_up(alone.connect(0)?).await?;
    let expected = verdicts(&log_in(alone.connect(0)?).await?).await?;
    drop(alone);

    let plan = Plan::two_sites()?
        .managed()
        .set(TOLERANT)
        .set("gateway.etcd.tls.client_auth = 'optional'")
        .set("etcd.flags = ['--bcrypt-cost=4']");
    let sites = Installation::start(&plan).await?;
    set_up(sites.site("us").connect()?).await?;
    for home in ["us", "eu"] {
        if home != "us" {
            sites.switch_over("us", home, &[]).await?;
        }
        for machine in [sites.site("us"), &sites.gateways[0]] {
            let url = format!("https://{}", machine.client_address());
            let without = Client::connect_tls(&url, &sites.credentials().0, None)?;
            for (kind, client) in [("with", machine.connect()?), ("without", without)] {
                let what = format!("at {url} {kind} a certificate, while {home} is the home");
                compare(&what, &log_in(client).await?, &expected).await?;
            }
        }
    }
    Ok(())
}

async fn compare(what: &str, clients: &[Client], expected: &[String]) -> Result<()> {
    let found = verdicts(clients).await.context(what.to_owned())?;
    let different: Vec<_> = found
        .iter()
        .zip(expected)
        .filter(|(ours, etcd)| ours != etcd)
        .collect();
    ensure!(
        different.is_empty(),
        "{what}, with etcd's verdict second: {different:#?}"
    );
    Ok(())
}

async fn prepare(root: &Client) -> Result<()> {
    users::add_reader(root, "app", &[]).await?;
    for (perm_type, prefix) in [(0, "ro/"), (1, "wo/"), (2, "app/")] {
        let key = prefix.into();
        let range_end = request::prefix_end(prefix.as_bytes());
        let perm = Some(Permission {
            perm_type,
            key,
            range_end,
        });
        root.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
            name: "app".into(),
            perm,
        })
        .await?;
    }
    for (id, key) in [(READABLE_LEASE, "ro/leased"), (WRITABLE_LEASE, "wo/leased")] {
        root.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 })
            .await?;
        root.put(pb::PutRequest {
            lease: id,
            ..request::put(key, "")
        })
        .await?;
    }
    Ok(())
}

/// Makes every kind of call as `app` and as a user that etcd does not have, and some as root.
async fn verdicts(clients: &[Client]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    let mut note = |what: String, error: Option<Status>| {
        // The status of an unknown user's administrative call differs, but both are refusals.
        let text = error.map(|error| {
            let text = error
                .message()
                .replace("user name not found", "permission denied");
            text.replace("FailedPrecondition", "PermissionDenied")
        });
        all.push(format!("{what}: {text:?}"));
    };
    for (user, client) in ["app", "stranger"].into_iter().zip(clients) {
        macro_rules! call {
            ($method:ident, $request:expr) => {{
                let request = $request;
                let what = format!("{user} {} {request:?}", stringify!($method));
                let result = client.$method(request).await;
                note(what, result.as_ref().err().cloned());
                result.ok()
            }};
        }
        call!(lease_grant, pb::LeaseGrantRequest { id: 10, ttl: 600 });
        for key in ["app/k", "ro/k", "wo/k", "secret", ""] {
            for prev_kv in [false, true] {
                let put = pb::PutRequest {
                    prev_kv,
                    ..request::put(key, "v")
                };
                let delete = pb::DeleteRangeRequest {
                    prev_kv,
                    ..request::delete(key)
                };
                call!(put, put.clone());
                call!(delete, delete.clone());
                call!(txn, txn(vec![op_txn(txn(vec![op_put_request(put)]))]));
                call!(
                    txn,
                    pb::TxnRequest {
                        failure: vec![op_delete(delete)],
                        ..txn(Vec::new())
                    }
                );
            }
            let write = || op_put("app/k", "v");
            call!(txn, txn(vec![write(), op_range(request::get(key))]));
            call!(
                txn,
                pb::TxnRequest {
                    compare: vec![request::unchanged_since(key, 1)],
                    ..txn(vec![write()])
                }
            );
        }
        call!(
            delete,
            pb::DeleteRangeRequest {
                range_end: "b".into(),
                ..request::delete("app/")
            }
        );
        for id in [10, READABLE_LEASE, WRITABLE_LEASE, 99] {
            let put = pb::PutRequest {
                lease: id,
                ..request::put("app/leased", "")
            };
            call!(txn, txn(vec![op_put_request(put.clone())]));
            call!(put, put);
            call!(
                lease_time_to_live,
                pb::LeaseTimeToLiveRequest { id, keys: true }
            );
            call!(
                lease_time_to_live,
                pb::LeaseTimeToLiveRequest { id, keys: false }
            );
            let renewal = first(
                client,
                "/etcdserverpb.Lease/LeaseKeepAlive",
                pb::LeaseKeepAliveRequest { id },
            );
            note(format!("{user} renews {id}"), renewal.await?);
        }
        for name in ["app/lock", "wo/lock", "ro/lock", "secret"] {
            if let Some(held) = call!(
                lock,
                lock::LockRequest {
                    name: name.into(),
                    lease: 10
                }
            ) {
                client.unlock(lock::UnlockRequest { key: held.key }).await?;
            }
            let won = call!(
                campaign,
                election::CampaignRequest {
                    name: name.into(),
                    lease: 10,
                    value: "a".into()
                }
            );
            let leader = election::LeaderRequest { name: name.into() };
            call!(election_leader, leader.clone());
            if let Some(election::CampaignResponse { leader: key, .. }) = won {
                ensure!(
                    first(client, "/v3electionpb.Election/Observe", leader)
                        .await?
                        .is_none(),
                    "observe"
                );
                client
                    .proclaim(election::ProclaimRequest {
                        leader: key.clone(),
                        value: "b".into(),
                    })
                    .await?;
                client
                    .resign(election::ResignRequest { leader: key })
                    .await?;
            }
        }
        let leader = Some(election::LeaderKey {
            name: "app/lock".into(),
            key: "ro/leased".into(),
            rev: 1,
            lease: 10,
        });
        call!(
            proclaim,
            election::ProclaimRequest {
                leader: leader.clone(),
                value: "b".into()
            }
        );
        call!(resign, election::ResignRequest { leader });
        call!(
            unlock,
            lock::UnlockRequest {
                key: "ro/leased".into()
            }
        );
        call!(lease_leases, pb::LeaseLeasesRequest {});
        for id in [READABLE_LEASE, 10] {
            call!(lease_revoke, pb::LeaseRevokeRequest { id });
        }
        for name in ["app", "root"] {
            call!(user_get, pb::AuthUserGetRequest { name: name.into() });
            call!(role_get, pb::AuthRoleGetRequest { role: name.into() });
        }
        call!(
            user_grant_role,
            pb::AuthUserGrantRoleRequest {
                user: "app".into(),
                role: "root".into()
            }
        );
        call!(
            user_change_password,
            pb::AuthUserChangePasswordRequest {
                name: "app".into(),
                ..Default::default()
            }
        );
        call!(user_list, pb::AuthUserListRequest {});
        call!(auth_status, pb::AuthStatusRequest {});
        call!(auth_disable, pb::AuthDisableRequest {});
        call!(member_list, pb::MemberListRequest::default());
        call!(status, pb::StatusRequest {});
        call!(hash_kv, pb::HashKvRequest::default());
        call!(
            compact,
            pb::CompactionRequest {
                revision: 2,
                physical: false
            }
        );
        for action in [0, 2] {
            call!(
                alarm,
                pb::AlarmRequest {
                    action,
                    // A managed cluster refuses the other kinds to every user.
                    alarm: pb::AlarmType::Nospace.into(),
                    ..Default::default()
                }
            );
        }
        note(
            format!("{user} snapshot"),
            first(client, "/etcdserverpb.Maintenance/Snapshot", ()).await?,
        );
    }
    let app = &clients[0];
    let root = &clients[2];
    let mut watch = WatchStream::open(app);
    watch.create(watching::of_key("app/k"));
    ensure!(!watch.next().await?.canceled, "the watch was refused");
    app.write("app/k", "watched").await?;
    expect::same("events", watch.next().await?.events.len(), 1)?;
    root.write("secret", "").await?;
    users::add(root, "added", "app").await?;
    users::delete(root, "added").await?;
    note(
        "root snapshot".into(),
        first(root, "/etcdserverpb.Maintenance/Snapshot", ()).await?,
    );
    Ok(all)
}

/// Sends one request on a stream. Returns the error if that ends the stream before any response.
async fn first(
    client: &Client,
    path: &'static str,
    request: impl Message + 'static,
) -> Result<Option<Status>> {
    let mut stream = client.server_stream::<_, ()>(path, request);
    Ok(stream
        .next()
        .await
        .err()
        .map(|error| Status::unknown(error.to_string())))
}
