//! HTTP/1.1 on the gRPC port: streaming responses, `/version`, `/health`, locks and elections.

use crate::prelude::*;

cases!("http";
    Exclusive: version_names_server_and_cluster, health_reports_true, other_methods_are_not_allowed_on_version,
        unknown_path_is_not_found, watch_streams_json_lines, refused_watch_returns_a_json_line, keepalive_returns_a_json_line,
        locks_and_elections, one_connection_serves_many_calls;
    Shared: readiness_probes_are_served;
);

async fn version_names_server_and_cluster(ctx: CaseContext) -> Result<()> {
    let response = plain_http::get(ctx.target.address(), "/version").await?;
    expect::same("status", response.status, StatusCode::OK)?;
    let json = response.json()?;
    let status = ctx.client()?.status(Default::default()).await?;
    expect::same("server", &json["etcdserver"], &json!(status.version))?;
    ensure!(
        json["etcdcluster"]
            .as_str()
            .is_some_and(|version| version.ends_with(".0")),
        "{json}"
    );
    Ok(())
}

async fn health_reports_true(ctx: CaseContext) -> Result<()> {
    for path in [
        "/health",
        "/health?serializable=true",
        "/health?exclude=NOSPACE",
    ] {
        let response = plain_http::get(ctx.target.address(), path).await?;
        expect::same(
            path,
            (response.status, &response.json()?["health"]),
            (StatusCode::OK, &json!("true")),
        )?;
    }
    Ok(())
}

async fn other_methods_are_not_allowed_on_version(ctx: CaseContext) -> Result<()> {
    let address = ctx.target.address();
    let request = plain_http::request(address, Method::PUT, "/version", Default::default())?;
    expect::same(
        "status",
        plain_http::call(address, request).await?.status,
        StatusCode::METHOD_NOT_ALLOWED,
    )
}

async fn unknown_path_is_not_found(ctx: CaseContext) -> Result<()> {
    let response = plain_http::get(ctx.target.address(), "/nothing").await?;
    expect::same("status", response.status, StatusCode::NOT_FOUND)
}

async fn readiness_probes_are_served(ctx: CaseContext) -> Result<()> {
    for path in ["/livez", "/readyz"] {
        let response = plain_http::get(ctx.target.address(), path).await?;
        expect::same(
            path,
            (response.status, &response.body[..]),
            (StatusCode::OK, &b"ok\n"[..]),
        )?;
    }
    Ok(())
}

async fn watch(ctx: &CaseContext, create: Value) -> Result<JsonLines> {
    let body = json!({ "create_request": create }).to_string();
    ctx.target.post_for_lines("/v3/watch", body).await
}

async fn watch_streams_json_lines(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let start = client.write(ctx.key("k"), "1").await?;
    let create =
        json!({"key": b64(ctx.key("k")), "start_revision": start.to_string(), "prev_kv": true});
    let mut lines = watch(&ctx, create).await?;
    expect::same("status", lines.status, StatusCode::OK)?;
    let created = lines.next().await?;
    expect::same("created", &created["result"]["created"], &json!(true))?;
    ensure!(
        created["result"].get("watch_id").is_none(),
        "default values must be omitted: {created}"
    );
    expect::same(
        "past",
        &lines.next().await?["result"]["events"][0]["kv"]["value"],
        &json!(b64("1")),
    )?;
    client.write(ctx.key("k"), "2").await?;
    let event = &lines.next().await?["result"]["events"][0];
    expect::same("prev_kv", &event["prev_kv"]["value"], &json!(b64("1")))?;
    ensure!(
        event.get("type").is_none(),
        "the default type PUT must be omitted: {event}"
    );
    client.delete(request::delete(ctx.key("k"))).await?;
    let event = &lines.next().await?["result"]["events"][0];
    expect::same("type", &event["type"], &json!("DELETE"))
}

async fn refused_watch_returns_a_json_line(ctx: CaseContext) -> Result<()> {
    let create = json!({"key": b64(ctx.key("b")), "range_end": b64(ctx.key("a"))});
    let line = watch(&ctx, create).await?.next().await?;
    let result = &line["result"];
    let shape = (
        &result["watch_id"],
        &result["created"],
        &result["canceled"],
        &result["cancel_reason"],
    );
    let reason = json!("mvcc: watcher range is empty");
    expect::same(
        "line",
        shape,
        (&json!("-1"), &json!(true), &json!(true), &reason),
    )
}

async fn keepalive_returns_a_json_line(ctx: CaseContext) -> Result<()> {
    let id = ctx.client()?.grant(3600).await?;
    let body = json!({"ID": id.to_string()}).to_string();
    let mut lines = ctx
        .target
        .post_for_lines("/v3/lease/keepalive", body)
        .await?;
    let line = lines.next().await?;
    let found = (&line["result"]["ID"], &line["result"]["TTL"]);
    expect::same("line", found, (&json!(id.to_string()), &json!("3600")))?;
    // The end of the request body half-closes the stream, so the response ends.
    let end = lines.next().await.err().map(|error| error.to_string());
    expect::same("end", end.as_deref(), Some("the response ended"))
}

async fn locks_and_elections(ctx: CaseContext) -> Result<()> {
    let target = &ctx.target;
    let lease = ctx.client()?.grant(3600).await?.to_string();
    let call = |path: &'static str, body: Value| async move {
        let response = target.post(path, body.to_string()).await?;
        ensure!(
            response.status == StatusCode::OK,
            "{path}: {} {:?}",
            response.status,
            response.body
        );
        response.json()
    };
    let lock = call(
        "/v3/lock/lock",
        json!({"name": b64(ctx.key("lock")), "lease": lease}),
    )
    .await?;
    call("/v3/lock/unlock", json!({"key": lock["key"]})).await?;
    let election = b64(ctx.key("election"));
    let elected = call(
        "/v3/election/campaign",
        json!({"name": election, "lease": lease, "value": b64("me")}),
    )
    .await?;
    let leader = call("/v3/election/leader", json!({"name": election})).await?;
    expect::same("leader", &leader["kv"]["value"], &json!(b64("me")))?;
    call(
        "/v3/election/proclaim",
        json!({"leader": elected["leader"], "value": b64("still me")}),
    )
    .await?;
    call("/v3/election/resign", json!({"leader": elected["leader"]}))
        .await
        .map(drop)
}

async fn one_connection_serves_many_calls(ctx: CaseContext) -> Result<()> {
    let address = ctx.target.address();
    let mut client = plain_http::connect(address).await?;
    for path in ["/version", "/health", "/nothing", "/version"] {
        let request = plain_http::request(address, Method::GET, path, Default::default())?;
        plain_http::send(&mut client, request).await?;
    }
    Ok(())
}
