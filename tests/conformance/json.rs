//! The JSON API: bytes are base64, 64-bit numbers are strings, and errors are objects.

use crate::prelude::*;

cases!("json";
    Exclusive: put_and_range, default_values_are_omitted, integers_may_be_numbers_or_strings,
        camel_case_fields_are_accepted, txn_supports_all_operations, leases, enums_may_be_names_or_numbers,
        unknown_fields_are_skipped, v3beta_prefix_is_served, cluster_and_status, header_fields_are_nonzero,
        errors_are_objects, empty_body_is_an_empty_message, broken_json_is_refused, broken_base64_is_refused,
        malformed_scalar_is_refused, compaction_and_its_error, bad_txn_is_refused_with_a_body;
    Shared: url_safe_base64_is_accepted, unpadded_base64_is_accepted, unknown_enum_name_is_ignored,
        get_is_not_allowed, failed_precondition_is_bad_request, unknown_route_is_not_found;
);

async fn post(ctx: &CaseContext, path: &str, body: Value) -> Result<(StatusCode, Value)> {
    let response = ctx.target.post(path, body.to_string()).await?;
    Ok((response.status, response.json()?))
}

async fn ok(ctx: &CaseContext, path: &str, body: Value) -> Result<Value> {
    let (status, response) = post(ctx, path, body).await?;
    ensure!(status == StatusCode::OK, "{path}: {status} {response}");
    Ok(response)
}

async fn put_and_range(ctx: CaseContext) -> Result<()> {
    let key = b64(ctx.key("k"));
    let put = ok(&ctx, "/v3/kv/put", json!({"key": key, "value": b64("bar")})).await?;
    let revision = put["header"]["revision"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    ensure!(
        revision.parse::<i64>().is_ok(),
        "a revision is a string of digits: {put}"
    );
    let range = ok(&ctx, "/v3/kv/range", json!({"key": key})).await?;
    let kv = json!({"key": key, "create_revision": revision, "mod_revision": revision, "version": "1",
        "value": b64("bar")});
    expect::same("kvs", &range["kvs"], &json!([kv]))?;
    expect::same("count", &range["count"], &json!("1"))?;
    let deleted = ok(
        &ctx,
        "/v3/kv/deleterange",
        json!({"key": key, "prev_kv": true}),
    )
    .await?;
    expect::same("deleted", &deleted["deleted"], &json!("1"))?;
    expect::same("prev_kvs", &deleted["prev_kvs"], &json!([kv]))
}

async fn default_values_are_omitted(ctx: CaseContext) -> Result<()> {
    let response = ok(
        &ctx,
        "/v3/kv/range",
        json!({"key": b64(ctx.key("missing"))}),
    )
    .await?;
    let fields: Vec<&String> = response
        .as_object()
        .into_iter()
        .flat_map(|object| object.keys())
        .collect();
    expect::same("fields", fields, ["header"])
}

async fn header_fields_are_nonzero(ctx: CaseContext) -> Result<()> {
    let response = ok(&ctx, "/v3/kv/range", json!({"key": b64("k")})).await?;
    for field in ["cluster_id", "member_id", "revision", "raft_term"] {
        let text = response["header"][field].as_str().unwrap_or_default();
        ensure!(
            text.parse::<u64>().is_ok_and(|number| number > 0),
            "{field}: {response}"
        );
    }
    Ok(())
}

async fn integers_may_be_numbers_or_strings(ctx: CaseContext) -> Result<()> {
    let key = b64(ctx.key("k"));
    ok(&ctx, "/v3/kv/put", json!({"key": key})).await?;
    for limit in [json!(1), json!("1")] {
        let body = json!({"key": key, "limit": limit});
        expect::same(
            "count",
            &ok(&ctx, "/v3/kv/range", body).await?["count"],
            &json!("1"),
        )?;
    }
    Ok(())
}

async fn camel_case_fields_are_accepted(ctx: CaseContext) -> Result<()> {
    let key = b64(ctx.key("a"));
    let end = b64(ctx.key("z"));
    ok(&ctx, "/v3/kv/put", json!({"key": key})).await?;
    let snake = ok(
        &ctx,
        "/v3/kv/range",
        json!({"key": key, "range_end": end, "count_only": true}),
    )
    .await?;
    let camel = ok(
        &ctx,
        "/v3/kv/range",
        json!({"key": key, "rangeEnd": end, "countOnly": true}),
    )
    .await?;
    expect::same("response", camel, snake)
}

async fn txn_supports_all_operations(ctx: CaseContext) -> Result<()> {
    let key = |name: &str| b64(ctx.key(name));
    ok(
        &ctx,
        "/v3/kv/put",
        json!({"key": key("old"), "value": b64("1")}),
    )
    .await?;
    let body = json!({
        "compare": [{"key": key("old"), "target": "VERSION", "result": "GREATER", "version": "0"},
            {"key": key("old"), "target": "VALUE", "result": "EQUAL", "value": b64("1")}],
        "success": [{"request_put": {"key": key("new"), "value": b64("2")}},
            {"request_delete_range": {"key": key("old")}},
            {"request_range": {"key": key("new")}},
            {"request_txn": {"success": [{"requestRange": {"key": key("old")}}]}}],
        "failure": [],
    });
    let response = ok(&ctx, "/v3/kv/txn", body).await?;
    expect::same("succeeded", &response["succeeded"], &json!(true))?;
    let responses = &response["responses"];
    expect::same(
        "deleted",
        &responses[1]["response_delete_range"]["deleted"],
        &json!("1"),
    )?;
    expect::same(
        "read",
        &responses[2]["response_range"]["kvs"][0]["value"],
        &json!(b64("2")),
    )?;
    expect::same(
        "nested",
        &responses[3]["response_txn"]["succeeded"],
        &json!(true),
    )
}

async fn leases(ctx: CaseContext) -> Result<()> {
    let granted = ok(
        &ctx,
        "/v3/lease/grant",
        json!({"TTL": "3600", "ID": 7_654_321}),
    )
    .await?;
    expect::same(
        "granted",
        (&granted["ID"], &granted["TTL"]),
        (&json!("7654321"), &json!("3600")),
    )?;
    let key = b64(ctx.key("k"));
    ok(&ctx, "/v3/kv/put", json!({"key": key, "lease": "7654321"})).await?;
    for path in ["/v3/lease/timetolive", "/v3/kv/lease/timetolive"] {
        let found = ok(&ctx, path, json!({"ID": "7654321", "keys": true})).await?;
        let shape = (&found["ID"], &found["grantedTTL"], &found["keys"]);
        expect::same(
            "found",
            shape,
            (&json!("7654321"), &json!("3600"), &json!([key])),
        )?;
    }
    for path in ["/v3/lease/leases", "/v3/kv/lease/leases"] {
        let listed = ok(&ctx, path, json!({})).await?;
        let has = listed["leases"]
            .as_array()
            .is_some_and(|leases| leases.contains(&json!({"ID": "7654321"})));
        ensure!(has, "{listed}");
    }
    ok(&ctx, "/v3/lease/revoke", json!({"ID": "7654321"})).await?;
    let again = post(&ctx, "/v3/kv/lease/revoke", json!({"ID": "7654321"})).await?;
    is_error(
        again,
        StatusCode::NOT_FOUND,
        5,
        "etcdserver: requested lease not found",
    )
}

async fn enums_may_be_names_or_numbers(ctx: CaseContext) -> Result<()> {
    for name in ["a", "b"] {
        ok(
            &ctx,
            "/v3/kv/put",
            json!({"key": b64(ctx.key(name)), "value": b64(name)}),
        )
        .await?;
    }
    for (order, target) in [(json!("DESCEND"), json!("KEY")), (json!(2), json!(0))] {
        let body = json!({"key": b64(ctx.key("a")), "range_end": b64(ctx.key("c")), "sort_order": order,
            "sort_target": target});
        let response = ok(&ctx, "/v3/kv/range", body).await?;
        expect::same("first", &response["kvs"][0]["value"], &json!(b64("b")))?;
    }
    Ok(())
}

async fn unknown_fields_are_skipped(ctx: CaseContext) -> Result<()> {
    let body = json!({"key": b64(ctx.key("k")), "nobody": {"knows": ["this", 1, null]}});
    ok(&ctx, "/v3/kv/put", body).await.map(drop)
}

async fn url_safe_base64_is_accepted(ctx: CaseContext) -> Result<()> {
    let mut key = ctx.prefix().to_vec();
    key.resize(key.len().next_multiple_of(3), b'/');
    key.extend(b"\xfb\xff\xfe");
    let safe = b64(&key).replace('+', "-").replace('/', "_");
    ensure!(
        safe.contains('-') || safe.contains('_'),
        "no URL-safe characters: {safe}"
    );
    ok(&ctx, "/v3/kv/put", json!({"key": safe})).await?;
    expect::same(
        "count",
        &ok(&ctx, "/v3/kv/range", json!({"key": b64(&key)})).await?["count"],
        &json!("1"),
    )
}

async fn unpadded_base64_is_accepted(ctx: CaseContext) -> Result<()> {
    ok(&ctx, "/v3/kv/range", json!({"key": "Zm8"}))
        .await
        .map(drop)
}

async fn unknown_enum_name_is_ignored(ctx: CaseContext) -> Result<()> {
    let body = json!({"key": b64(ctx.key("k")), "sort_order": "SIDEWAYS"});
    ok(&ctx, "/v3/kv/range", body).await.map(drop)
}

async fn v3beta_prefix_is_served(ctx: CaseContext) -> Result<()> {
    ok(&ctx, "/v3beta/kv/range", json!({"key": b64("k")}))
        .await
        .map(drop)
}

async fn cluster_and_status(ctx: CaseContext) -> Result<()> {
    let members = ok(&ctx, "/v3/cluster/member/list", json!({})).await?;
    ensure!(
        members["members"][0]["clientURLs"][0].is_string(),
        "{members}"
    );
    ensure!(
        members["header"].get("revision").is_none(),
        "a revision of a member list: {members}"
    );
    let status = ok(&ctx, "/v3/maintenance/status", json!({})).await?;
    ensure!(
        status["version"].is_string() && status["dbSize"].is_string(),
        "{status}"
    );
    Ok(())
}

fn is_error(
    response: (StatusCode, Value),
    status: StatusCode,
    code: i64,
    message: &str,
) -> Result<()> {
    expect::same("status", response.0, status)?;
    expect::same("code", &response.1["code"], &json!(code))?;
    expect::same("message", &response.1["message"], &json!(message))
}

async fn errors_are_objects(ctx: CaseContext) -> Result<()> {
    let bad = StatusCode::BAD_REQUEST;
    let empty = post(&ctx, "/v3/kv/range", json!({})).await?;
    is_error(empty, bad, 3, "etcdserver: key is not provided")?;
    let future = post(
        &ctx,
        "/v3/kv/range",
        json!({"key": b64("k"), "revision": "999999999"}),
    )
    .await?;
    is_error(
        future,
        bad,
        11,
        "etcdserver: mvcc: required revision is a future revision",
    )?;
    let lease = post(&ctx, "/v3/kv/put", json!({"key": b64("k"), "lease": "99"})).await?;
    is_error(
        lease,
        StatusCode::NOT_FOUND,
        5,
        "etcdserver: requested lease not found",
    )
}

async fn bad_txn_is_refused_with_a_body(ctx: CaseContext) -> Result<()> {
    let put = json!({"request_put": {"key": b64(ctx.key("k"))}});
    let response = post(&ctx, "/v3/kv/txn", json!({"success": [put, put]})).await?;
    is_error(
        response,
        StatusCode::BAD_REQUEST,
        3,
        "etcdserver: duplicate key given in txn request",
    )
}

async fn failed_precondition_is_bad_request(ctx: CaseContext) -> Result<()> {
    ok(
        &ctx,
        "/v3/lease/grant",
        json!({"TTL": "3600", "ID": "7654322"}),
    )
    .await?;
    let again = post(
        &ctx,
        "/v3/lease/grant",
        json!({"TTL": "3600", "ID": "7654322"}),
    )
    .await?;
    is_error(
        again,
        StatusCode::BAD_REQUEST,
        9,
        "etcdserver: lease already exists",
    )
}

async fn compaction_and_its_error(ctx: CaseContext) -> Result<()> {
    let put = ok(&ctx, "/v3/kv/put", json!({"key": b64(ctx.key("k"))})).await?;
    let revision = &put["header"]["revision"];
    ok(&ctx, "/v3/kv/compaction", json!({"revision": revision})).await?;
    let again = post(&ctx, "/v3/kv/compaction", json!({"revision": revision})).await?;
    is_error(
        again,
        StatusCode::BAD_REQUEST,
        11,
        "etcdserver: mvcc: required revision has been compacted",
    )
}

async fn empty_body_is_an_empty_message(ctx: CaseContext) -> Result<()> {
    let response = ctx.target.post("/v3/kv/range", "").await?;
    is_error(
        (response.status, response.json()?),
        StatusCode::BAD_REQUEST,
        3,
        "etcdserver: key is not provided",
    )
}

/// Checks only the status and the code. The message depends on the JSON library.
async fn is_bad_request(ctx: &CaseContext, body: &'static str) -> Result<()> {
    let response = ctx.target.post("/v3/kv/range", body).await?;
    let json = response.json()?;
    expect::same(
        body,
        (response.status, &json["code"]),
        (StatusCode::BAD_REQUEST, &json!(3)),
    )?;
    ensure!(
        json["message"]
            .as_str()
            .is_some_and(|message| !message.is_empty()),
        "no message: {json}"
    );
    Ok(())
}

async fn broken_json_is_refused(ctx: CaseContext) -> Result<()> {
    for body in [
        "{\"key\":",
        "[]",
        "{\"key\" \"Zm9v\"}",
        "nonsense",
        "{\"key\":\"Zm9v\"",
        "5",
    ] {
        is_bad_request(&ctx, body).await?;
    }
    ok(&ctx, "/v3/kv/range", json!({"key": b64("k")}))
        .await
        .map(drop)
}

async fn broken_base64_is_refused(ctx: CaseContext) -> Result<()> {
    for body in [
        r#"{"key":"!!"}"#,
        r#"{"key":5}"#,
        r#"{"key":{}}"#,
        r#"{"key":true}"#,
    ] {
        is_bad_request(&ctx, body).await?;
    }
    Ok(())
}

async fn malformed_scalar_is_refused(ctx: CaseContext) -> Result<()> {
    for body in [
        r#"{"key":"Zm9v","limit":"x"}"#,
        r#"{"key":"Zm9v","limit":1.5}"#,
        r#"{"key":"Zm9v","limit":"99999999999999999999"}"#,
        r#"{"key":"Zm9v","serializable":"maybe"}"#,
    ] {
        is_bad_request(&ctx, body).await?;
    }
    Ok(())
}

async fn get_is_not_allowed(ctx: CaseContext) -> Result<()> {
    let response = plain_http::get(ctx.target.address(), "/v3/kv/range").await?;
    is_error(
        (response.status, response.json()?),
        StatusCode::NOT_IMPLEMENTED,
        12,
        "Method Not Allowed",
    )
}

async fn unknown_route_is_not_found(ctx: CaseContext) -> Result<()> {
    let response = post(&ctx, "/v3/nothing", json!({})).await?;
    is_error(response, StatusCode::NOT_FOUND, 5, "Not Found")
}
