//! Authentication and authorization: a target permits exactly what etcd permits.

use meridian_tests::target::Kind;

use crate::prelude::*;

cases!("auth";
    Dedicated: calls_without_a_valid_token_are_refused, token_grants_the_permissions_of_its_roles,
        watches_are_checked_when_created, enabling_directly_at_the_home_takes_effect,
        disabling_restores_anonymous_access, json_calls_carry_tokens, member_list_requires_a_login,
        version_and_health_need_no_login;
    Shared: authentication_is_disabled_by_default, enabling_without_root_is_refused, status_reports_disabled;
);

const NO_USER: &str = "etcdserver: user name is empty";
const DENIED: &str = "etcdserver: permission denied";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";

async fn add_user(client: &Client, name: &str, role: &str) -> Result<()> {
    let password = format!("{name}-secret");
    let name = name.to_owned();
    client
        .user_add(AuthUserAddRequest {
            name: name.clone(),
            password,
            ..Default::default()
        })
        .await?;
    client
        .user_grant_role(AuthUserGrantRoleRequest {
            user: name,
            role: role.to_owned(),
        })
        .await?;
    Ok(())
}

/// Adds root, and `eve`, who can read and write under `open/`.
async fn prepare(client: &Client) -> Result<()> {
    client.write("secret/k", "s3cr3t").await?;
    client.write("open/k", "open").await?;
    for name in ["root", "guest"] {
        client
            .role_add(AuthRoleAddRequest {
                name: name.to_owned(),
            })
            .await?;
    }
    let key = "open/".into();
    let range_end = watching::prefix_end(b"open/");
    let perm = Some(Permission {
        perm_type: permission::Type::Readwrite.into(),
        key,
        range_end,
    });
    let grant = AuthRoleGrantPermissionRequest {
        name: "guest".to_owned(),
        perm,
    };
    client.role_grant_permission(grant).await?;
    add_user(client, "root", "root").await?;
    add_user(client, "eve", "guest").await
}

/// The users after [`prepare`]. An installation adds one for its hubs.
fn all_users(target: &Target) -> &'static [&'static str] {
    match target.kind {
        Kind::Region(release) | Kind::Moved(release)
            if !release.version.to_string().starts_with("3.4") =>
        {
            &["eve", "meridian:hub", "root"]
        }
        _ => &["eve", "root"],
    }
}

/// Starts a dedicated target and enables authentication through it.
async fn enabled(ctx: &CaseContext) -> Result<Target> {
    let mut target = Target::without_users(ctx.target.kind).await?;
    let client = target.connect()?;
    prepare(&client).await?;
    // Read first, so that a cache would contain the secret.
    for serializable in [false, true] {
        client
            .range(RangeRequest {
                serializable,
                ..request::get("secret/k")
            })
            .await?;
    }
    client.auth_enable(AuthEnableRequest {}).await?;
    target.restart_and_move().await?;
    Ok(target)
}

/// Skips a case that needs a shared target without users.
fn require_no_users(ctx: &CaseContext) -> Result<()> {
    ensure!(
        !matches!(ctx.target.kind, Kind::Moved(_)),
        Skipped("this target has authentication on")
    );
    Ok(())
}

async fn login(target: &Target, name: &str) -> Result<Client> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: format!("{name}-secret"),
    };
    let token = target.connect()?.authenticate(request).await?.token;
    target.connect()?.with("token", &token)
}

fn reads(key: &'static str) -> [RangeRequest; 3] {
    let local = RangeRequest {
        serializable: true,
        ..request::get(key)
    };
    [
        request::get(key),
        local.clone(),
        RangeRequest {
            count_only: true,
            ..local
        },
    ]
}

async fn expect_denied(client: &Client, key: &'static str, code: Code, text: &str) -> Result<()> {
    for request in reads(key) {
        expect::refused(client.range(request.clone()).await, code, text)?;
        let txn = request::txn(vec![request::op_range(request)]);
        expect::refused(client.txn(txn).await, code, text)?;
    }
    expect::refused(client.put(request::put(key, "")).await, code, text)?;
    expect::refused(client.delete(request::delete(key)).await, code, text)?;
    expect::refused(
        client
            .txn(request::txn(vec![request::op_put(key, "")]))
            .await,
        code,
        text,
    )
}

async fn calls_without_a_valid_token_are_refused(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    expect_denied(
        &target.connect()?,
        "secret/k",
        Code::InvalidArgument,
        NO_USER,
    )
    .await?;
    let stranger = target.connect()?.with("token", "made-up.7")?;
    for request in reads("secret/k") {
        expect::refused(
            stranger.range(request).await,
            Code::Unauthenticated,
            BAD_TOKEN,
        )?;
    }
    let wrong = AuthenticateRequest {
        name: "root".to_owned(),
        password: "guess".to_owned(),
    };
    let text = "etcdserver: authentication failed, invalid user ID or password";
    expect::refused(
        target.connect()?.authenticate(wrong).await,
        Code::InvalidArgument,
        text,
    )
}

async fn token_grants_the_permissions_of_its_roles(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    let eve = login(&target, "eve").await?;
    expect_denied(&eve, "secret/k", Code::PermissionDenied, DENIED).await?;
    for request in reads("open/k") {
        expect::same("count", eve.range(request).await?.count, 1)?;
    }
    eve.write("open/k2", "").await?;
    // The range starts inside the permitted prefix and ends outside it.
    let wide = RangeRequest {
        range_end: "z".into(),
        serializable: true,
        ..request::get("open/")
    };
    expect::refused(eve.range(wide).await, Code::PermissionDenied, DENIED)?;
    let root = login(&target, "root").await?;
    expect::same(
        "root reads",
        root.range(request::get("secret/k")).await?.count,
        1,
    )?;
    let list = root.user_list(AuthUserListRequest {}).await?;
    expect::same("users", list.users, all_users(&target))?;
    let user_info = root
        .user_get(AuthUserGetRequest {
            name: "eve".to_owned(),
        })
        .await?;
    expect::same("roles", user_info.roles, ["guest"])
}

async fn is_refused(client: &Client, key: &'static str, code: &str) -> Result<()> {
    let mut watch = WatchStream::open(client);
    for start_revision in [0, 1] {
        watch.create(WatchCreateRequest {
            start_revision,
            ..watching::of_key(key)
        });
        let response = watch.next().await?;
        let shape = (
            response.created,
            response.canceled,
            response.watch_id,
            response.events.len(),
        );
        expect::same("shape", shape, (true, true, -1, 0))?;
        ensure!(
            response.cancel_reason.contains(code),
            "reason {:?}",
            response.cancel_reason
        );
    }
    Ok(())
}

async fn watches_are_checked_when_created(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    let eve = login(&target, "eve").await?;
    is_refused(&eve, "secret/k", "permission denied").await?;
    is_refused(&target.connect()?, "secret/k", "user name is empty").await?;
    let (mut watch, _) = WatchStream::start(&eve, watching::of_prefix(&"open/".into())).await?;
    login(&target, "root")
        .await?
        .put(request::put("open/k", "new"))
        .await?;
    expect::same(
        "value",
        watch.events(1).await?[0]
            .kv
            .as_ref()
            .map(|kv| kv.value.clone()),
        Some("new".into()),
    )
}

async fn enabling_directly_at_the_home_takes_effect(ctx: CaseContext) -> Result<()> {
    ensure!(
        !matches!(ctx.target.kind, Kind::Moved(_)),
        Skipped("only nodes can connect to managed etcd")
    );
    let target = ctx.start_target().await?;
    let client = target.connect()?;
    let home = target.connect_home()?;
    prepare(&home).await?;
    client.range(request::get("secret/k")).await?;
    for name in all_users(&target) {
        eventually(TIMEOUT, "each user has a role", || async {
            let request = AuthUserGetRequest {
                name: (*name).to_owned(),
            };
            expect::same(name, home.user_get(request).await?.roles.len(), 1)
        })
        .await?;
    }
    home.auth_enable(AuthEnableRequest {}).await?;
    // A gateway detects the change asynchronously.
    eventually(TIMEOUT, "anonymous local reads are refused", || async {
        let local = RangeRequest {
            serializable: true,
            ..request::get("secret/k")
        };
        expect::refused(client.range(local).await, Code::InvalidArgument, NO_USER)
    })
    .await?;
    expect_denied(&client, "secret/k", Code::InvalidArgument, NO_USER).await
}

async fn disabling_restores_anonymous_access(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    login(&target, "root")
        .await?
        .auth_disable(AuthDisableRequest {})
        .await?;
    let client = target.connect()?;
    for request in reads("secret/k") {
        let open = || client.range(request.clone());
        expect::same(
            "count",
            eventually(TIMEOUT, "anonymous reads succeed", open)
                .await?
                .count,
            1,
        )?;
    }
    Ok(())
}

async fn member_list_requires_a_login(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    let list = || MemberListRequest::default();
    let as_non_root = login(&target, "eve").await?.member_list(list()).await?;
    ensure!(!as_non_root.members.is_empty(), "no member");
    let anonymous = target.connect()?.member_list(list()).await;
    expect::refused(anonymous, Code::InvalidArgument, NO_USER)
}

/// Patroni requests the version before it logs in, and load balancers never log in.
async fn version_and_health_need_no_login(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    let root = login(&target, "root").await?;
    let version = root.status(StatusRequest {}).await?.version;
    let response = plain_http::get(target.address(), "/version").await?;
    expect::same("status", response.status, StatusCode::OK)?;
    expect::same("version", &response.json()?["etcdserver"], &json!(version))?;
    let health = plain_http::get(target.address(), "/health?serializable=true").await?;
    expect::same("health", health.status, StatusCode::OK)
}

async fn json_calls_carry_tokens(ctx: CaseContext) -> Result<()> {
    let target = enabled(&ctx).await?;
    let body = serde_json::json!({"name": "eve", "password": "eve-secret"}).to_string();
    let response = plain_http::post(target.address(), "/v3/auth/authenticate", body)
        .await?
        .json()?;
    let token = response["token"].as_str().unwrap_or_default().to_owned();
    let read = |key: &str, token: Option<String>| {
        let body = serde_json::json!({"key": b64(key), "serializable": true}).to_string();
        let mut request = plain_http::request(
            target.address(),
            http::Method::POST,
            "/v3/kv/range",
            body.into(),
        );
        if let (Ok(request), Some(token)) = (&mut request, token) {
            let value = http::HeaderValue::from_str(&token);
            request
                .headers_mut()
                .extend(value.map(|value| (http::header::AUTHORIZATION, value)));
        }
        let address = target.address();
        async move { plain_http::call(address, request?).await?.json() }
    };
    expect::same(
        "open",
        &read("open/k", Some(token.clone())).await?["count"],
        &serde_json::json!("1"),
    )?;
    expect::same(
        "secret",
        &read("secret/k", Some(token)).await?["message"],
        &serde_json::json!(DENIED),
    )?;
    expect::same(
        "no token",
        &read("secret/k", None).await?["message"],
        &serde_json::json!(NO_USER),
    )
}

async fn authentication_is_disabled_by_default(ctx: CaseContext) -> Result<()> {
    require_no_users(&ctx)?;
    let request = AuthenticateRequest {
        name: "root".to_owned(),
        password: "x".to_owned(),
    };
    let text = "etcdserver: authentication is not enabled";
    expect::refused(
        ctx.client()?.authenticate(request).await,
        Code::FailedPrecondition,
        text,
    )?;
    // Tokens are ignored while authentication is disabled.
    let client = ctx.client()?.with("token", "made-up.7")?;
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn enabling_without_root_is_refused(ctx: CaseContext) -> Result<()> {
    require_no_users(&ctx)?;
    let response = ctx.client()?.auth_enable(AuthEnableRequest {}).await;
    expect::refused(
        response,
        Code::FailedPrecondition,
        "etcdserver: root user does not exist",
    )
}

async fn status_reports_disabled(ctx: CaseContext) -> Result<()> {
    require_no_users(&ctx)?;
    expect::same(
        "enabled",
        ctx.client()?
            .auth_status(AuthStatusRequest {})
            .await?
            .enabled,
        false,
    )
}
