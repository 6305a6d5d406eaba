//! Local authorization over time: revocation, expiry and an unreachable home. The verdicts themselves
//! are compared with etcd's in `tests/differential/auth.rs`.

use anyhow::{Context, Result, ensure};
use http::{Method, header::AUTHORIZATION};
use meridian_etcd_api::etcdserverpb::{AuthUserRevokeRoleRequest, WatchCreateRequest};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    gateway::{Gateway, GatewayPlan},
    plain_http,
    release::Release,
    request,
    users::{self, PASSWORD},
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};
use tonic::Code;

use crate::region::local;

const DENIED: &str = "etcdserver: permission denied";

/// A home on which `ann` may read `a`, `b` and `c`, and root's client.
async fn home(release: &'static Release, flags: &[&str]) -> Result<(Cluster, Client)> {
    let plan = EtcdConfig::new(release, 1);
    let home = Cluster::start(&flags.iter().fold(plan, |plan, flag| plan.flag(flag))).await?;
    users::add_reader(&home.connect(0)?, "ann", &["a", "b", "c"]).await?;
    let root = users::enable(&home).await?;
    Ok((home, root))
}

async fn gateway(home: &Cluster, tables: &str) -> Result<Gateway> {
    let plan = GatewayPlan {
        home_lines: users::login_config(home.dir(), "password", PASSWORD)?,
        tables: tables.to_owned(),
        ..GatewayPlan::new(home.endpoints())
    };
    Gateway::start(&plan).await
}

async fn ann(gateway: &Gateway) -> Result<Client> {
    let ann = users::login(&gateway.connect()?, "ann").await?;
    users::wait_for_local_reads(&ann, "a").await?;
    Ok(ann)
}

async fn is_revoked(stream: &mut WatchStream, id: i64) -> Result<()> {
    let next = stream.next().await?;
    let is_denied = next.canceled && next.cancel_reason.ends_with(DENIED);
    ensure!(is_denied && next.watch_id == id, "{next:?}");
    Ok(())
}

#[tokio::test]
async fn revocation_ends_exactly_the_watches_that_needed_the_permission() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for tokens in [&users::jwt_flag(dir.path(), "1h")?, "--auth-token=simple"] {
        let (home, root) = home(Release::newest()?, &[tokens]).await?;
        let gateway = gateway(&home, "").await?;
        let mut stream = WatchStream::open(&ann(&gateway).await?);
        for key in ["a", "b", "c"] {
            stream.create_and_confirm(watching::of_key(key)).await?;
        }
        // Through the gateway: no later write is delivered.
        let admin = users::login(&gateway.connect()?, "root").await?;
        users::revoke(&admin, "ann", "b", "").await?;
        root.write("b", "secret").await?;
        is_revoked(&mut stream, 1).await?;
        // Directly at the home, and without any event.
        users::revoke(&root, "ann", "c", "").await?;
        is_revoked(&mut stream, 2).await?;
        root.write("a", "1").await?;
        expect::same("the remaining watch", stream.batch().await?.watch_id, 0)?;
    }
    Ok(())
}

#[tokio::test]
async fn losing_the_operator_or_root_role_ends_access_to_reserved_keys() -> Result<()> {
    const KEY: &str = "meridian/test";
    let (home, root) = home(Release::newest()?, &[]).await?;
    users::add_reader(&root, "bob", &[KEY]).await?;
    users::add_reader(&root, "meridian-operator", &[]).await?;
    let gateway = gateway(&home, "").await?;
    let admin = users::login(&gateway.connect()?, "root").await?;
    for role in ["meridian-operator", "root"] {
        users::grant_role(&admin, "bob", role).await?;
        let token = users::token(&home.connect(0)?, "bob").await?;
        let bob = gateway.connect()?.with("token", &token)?;
        bob.range(local(KEY)).await.context("with a new token")?;
        users::wait_for_local_reads(&bob, KEY).await?;
        let (mut stream, _) = WatchStream::start(&bob, watching::of_key(KEY)).await?;
        root.write(KEY, "1").await?;
        stream.events(1).await?;
        let revoke = AuthUserRevokeRoleRequest {
            name: "bob".to_owned(),
            role: role.to_owned(),
        };
        admin.user_revoke_role(revoke).await?;
        expect::refused(bob.range(local(KEY)).await, Code::PermissionDenied, DENIED)?;
        match role {
            // The gateway cannot distinguish the tokens of two root users that logged in elsewhere.
            "root" => expect::same(
                "end",
                stream.wait_for_end(TIMEOUT).await?.0,
                Code::Unavailable,
            )?,
            _ => is_revoked(&mut stream, 0).await?,
        }
    }
    Ok(())
}

#[tokio::test]
async fn changes_made_directly_at_the_home_reach_the_gateway() -> Result<()> {
    for release in Release::tested()? {
        let (home, root) = home(release, &[]).await?;
        let gateway = gateway(&home, "").await?;
        let ann = ann(&gateway).await?;
        users::revoke(&root, "ann", "b", "").await?;
        // At once for a linearizable read.
        expect::refused(
            ann.range(request::get("b")).await,
            Code::PermissionDenied,
            DENIED,
        )?;
        eventually(TIMEOUT, "the revocation applies", || async {
            expect::refused(ann.range(local("b")).await, Code::PermissionDenied, DENIED)
        })
        .await?;
        // A grant applies at once, and the older local policy does not cancel the watch.
        users::grant_role(&root, "ann", "root").await?;
        let (mut stream, _) = WatchStream::start(&ann, watching::of_key("d")).await?;
        root.write("d", "1").await?;
        stream.events(1).await?;
        users::wait_for_local_reads(&ann, "d").await?;
        users::reset_password(&root, "ann").await?;
        eventually(TIMEOUT, "the token is invalid", || async {
            expect::refused_with(ann.range(local("a")).await, Code::Unauthenticated, |_| true)
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn expired_token_is_refused_on_its_first_use() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for tokens in [&users::jwt_flag(dir.path(), "4s")?, "--auth-token-ttl=2"] {
        let (home, _) = home(Release::newest()?, &[tokens]).await?;
        let gateway = gateway(&home, "").await?;
        let busy = ann(&gateway).await?;
        let idle = ann(&gateway).await?;
        // Asking etcd whether a simple token has expired would renew it, so time has to pass.
        let start = std::time::Instant::now();
        eventually(TIMEOUT, "the TTL has passed", || async {
            let _ = busy.range(local("a")).await;
            ensure!(start.elapsed().as_secs() >= 4);
            Ok(())
        })
        .await?;
        expect::refused_with(idle.range(local("a")).await, Code::Unauthenticated, |_| {
            true
        })?;
        // Local reads renew a simple token, as reads at etcd do. Nothing renews a JWT.
        let is_valid = busy.range(request::get("a")).await.is_ok();
        expect::same(tokens, is_valid, !tokens.contains("jwt"))?;
    }
    Ok(())
}

#[tokio::test]
async fn local_reads_stop_when_the_permissions_are_too_old() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (home, root) = home(Release::newest()?, &[&users::jwt_flag(dir.path(), "1h")?]).await?;
    let gateway = gateway(&home, "[gateway.auth]\nmax_age = \"3s\"").await?;
    let ann = ann(&gateway).await?;
    let (mut stream, _) = WatchStream::start(&ann, watching::of_key("a")).await?;
    home.pause(0)?;
    ann.range(local("a")).await.context("without the home")?;
    eventually(TIMEOUT, "the gateway is not ready", || async {
        let body = plain_http::get(gateway.admin, "/readyz").await?.body;
        ensure!(
            format!("{body:?}").contains("gateway.auth.max_age"),
            "{body:?}"
        );
        Ok(())
    })
    .await?;
    let read = ann.with("grpc-timeout", "500m")?.range(local("a")).await;
    ensure!(read.is_err(), "served with expired permissions");
    home.resume(0)?;
    users::wait_for_local_reads(&ann, "a").await?;
    root.write("a", "1").await?;
    stream.events(1).await.map(drop)
}

#[tokio::test]
async fn json_reads_are_local_within_the_permissions() -> Result<()> {
    let (home, _) = home(Release::newest()?, &[]).await?;
    let gateway = gateway(&home, "").await?;
    let token = users::token(&home.connect(0)?, "ann").await?;
    let read = async |key: &str| {
        let body = format!(r#"{{"key": "{key}", "serializable": true}}"#);
        let mut request =
            plain_http::request(gateway.client, Method::POST, "/v3/kv/range", body.into())?;
        request.headers_mut().insert(AUTHORIZATION, token.parse()?);
        plain_http::call(gateway.client, request).await
    };
    eventually(TIMEOUT, "a is read locally", || async {
        let headers = read("YQ==").await?.headers;
        let by = headers.get("grpc-metadata-meridian-served-by");
        expect::same("served by", by.context("no header")?, "local")
    })
    .await?;
    expect::same("d", &read("ZA==").await?.json()?["message"], DENIED)
}

#[tokio::test]
async fn enabling_authentication_closes_all_gateways_and_old_revisions_stay_watchable() -> Result<()>
{
    for release in Release::tested()? {
        let home = Cluster::start(&EtcdConfig::new(release, 1)).await?;
        // Older than both replicas.
        home.connect(0)?.put(request::put("a", "1")).await?;
        let with_login = gateway(&home, "").await?;
        let without_login = Gateway::start(&GatewayPlan::new(home.endpoints())).await?;
        users::enable_through(&with_login.connect()?).await?;
        for gateway in [&without_login, &with_login] {
            let client = gateway.connect()?;
            expect::refused_with(
                client.range(local("a")).await,
                Code::InvalidArgument,
                |_| true,
            )?;
            let root = users::login(&client, "root").await?;
            for start_revision in [1, 2] {
                let create = WatchCreateRequest {
                    start_revision,
                    ..watching::of_key("a")
                };
                WatchStream::start(&root, create).await?.0.events(1).await?;
            }
        }
    }
    Ok(())
}
