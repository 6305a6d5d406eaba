//! The gRPC layer: malformed and oversized messages, and unknown fields, methods and services.

use crate::prelude::*;

cases!("wire";
    Exclusive: broken_message_is_refused, broken_message_on_a_stream_ends_it, unknown_fields_are_skipped,
        unknown_method_is_unimplemented, unknown_service_is_unimplemented, empty_message_is_all_defaults,
        unknown_metadata_is_accepted, client_api_version_is_accepted, health_is_served,
        value_near_the_limit_is_stored, request_above_the_limit_is_refused, txn_above_the_limit_is_refused,
        message_above_the_transport_limit_is_refused, large_read_request_is_allowed,
        connection_survives_an_oversized_message;
);

const RANGE: &str = "/etcdserverpb.KV/Range";

async fn broken_message_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // A truncated length, an end-group tag, and field number 0.
    for broken in [&b"\x0a\xff"[..], b"\x0c", b"\x02\x00"] {
        for path in [
            RANGE,
            "/etcdserverpb.KV/Put",
            "/etcdserverpb.KV/Txn",
            "/etcdserverpb.Lease/LeaseGrant",
        ] {
            let response = client
                .unary_bytes(path, Bytes::copy_from_slice(broken))
                .await;
            expect::refused_with(response, Code::Internal, |_| true)?;
        }
    }
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn broken_message_on_a_stream_ends_it(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for path in [
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
    ] {
        let mut stream = client.stream_bytes(path);
        stream.send(Bytes::from_static(b"\x0a\xff"));
        let (code, _) = stream.wait_for_end(TIMEOUT).await?;
        expect::same(path, code, Code::Internal)?;
    }
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn unknown_fields_are_skipped(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "v").await?;
    let mut message = request::get(ctx.key("k")).encode_to_vec();
    // Field 999, a varint, and field 1000, three bytes.
    message.extend(b"\xb8\x3e\x05\xc2\x3e\x03abc");
    let response = client.unary_bytes(RANGE, message.into()).await?;
    expect::same("count", RangeResponse::decode(response)?.count, 1)
}

async fn unknown_method_is_unimplemented(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .unary_bytes("/etcdserverpb.KV/Nothing", Bytes::new())
        .await;
    expect::refused(
        response,
        Code::Unimplemented,
        "unknown method Nothing for service etcdserverpb.KV",
    )
}

async fn unknown_service_is_unimplemented(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .unary_bytes("/nobody.Nothing/Call", Bytes::new())
        .await;
    expect::refused(
        response,
        Code::Unimplemented,
        "unknown service nobody.Nothing",
    )
}

async fn empty_message_is_all_defaults(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let response = client.unary_bytes(RANGE, Bytes::new()).await;
    expect::refused(
        response,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    )?;
    client
        .unary_bytes("/etcdserverpb.KV/Txn", Bytes::new())
        .await?;
    Ok(())
}

async fn unknown_metadata_is_accepted(ctx: CaseContext) -> Result<()> {
    let client = ctx
        .client()?
        .with("x-nobody-knows", "some text; \"quoted\"")?;
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn client_api_version_is_accepted(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?.with("client-api-version", "3.5.0")?;
    client.write(ctx.key("k"), "").await?;
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn health_is_served(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // Status SERVING is 1 in field 1.
    let response = client
        .unary_bytes("/grpc.health.v1.Health/Check", Bytes::new())
        .await?;
    expect::same("response", response, Bytes::from_static(b"\x08\x01"))?;
    // Field 1, the name of a service that is not registered.
    let response = client
        .unary_bytes(
            "/grpc.health.v1.Health/Check",
            Bytes::from_static(b"\x0a\x01x"),
        )
        .await;
    expect::refused(response, Code::NotFound, "unknown service")
}

/// etcd's `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 1_572_864;

const TOO_LARGE: &str = "etcdserver: request is too large";

async fn value_near_the_limit_is_stored(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let value = vec![b'v'; REQUEST_BYTES_MAX - 1_000];
    client.write(ctx.key("k"), value.clone()).await?;
    for serializable in [false, true] {
        let response = client
            .range(RangeRequest {
                serializable,
                ..request::get(ctx.key("k"))
            })
            .await?;
        expect::same("bytes", response.kvs[0].value.len(), value.len())?;
    }
    client.delete(request::delete(ctx.key("k"))).await?;
    Ok(())
}

async fn request_above_the_limit_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for bytes in [REQUEST_BYTES_MAX + 1, 1_600_000, 2_000_000] {
        let response = client
            .put(request::put(ctx.key("k"), vec![b'v'; bytes]))
            .await;
        expect::refused(response, Code::InvalidArgument, TOO_LARGE)?;
    }
    expect::same(
        "stored",
        client.range(request::get(ctx.key("k"))).await?.count,
        0,
    )
}

async fn txn_above_the_limit_is_refused(ctx: CaseContext) -> Result<()> {
    let puts = (0..2)
        .map(|n| request::op_put(ctx.key(&n.to_string()), vec![b'v'; 800_000]))
        .collect();
    let response = ctx.client()?.txn(request::txn(puts)).await;
    expect::refused(response, Code::InvalidArgument, TOO_LARGE)
}

async fn message_above_the_transport_limit_is_refused(ctx: CaseContext) -> Result<()> {
    // gRPC rejects a message that exceeds the request limit by more than 512 KiB, without decoding it.
    let request = request::put(ctx.key("k"), vec![b'v'; 3 << 20]);
    let size = prost::Message::encoded_len(&request);
    let text = format!("grpc: received message larger than max ({size} vs. 2097152)");
    expect::refused(
        ctx.client()?.put(request).await,
        Code::ResourceExhausted,
        &text,
    )
}

async fn large_read_request_is_allowed(ctx: CaseContext) -> Result<()> {
    // Reads bypass raft, so only the gRPC limit applies.
    let key = vec![b'k'; 1_900_000];
    expect::same(
        "count",
        ctx.client()?.range(request::get(key)).await?.count,
        0,
    )
}

async fn connection_survives_an_oversized_message(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for _ in 0..3 {
        let response = client
            .put(request::put(ctx.key("k"), vec![b'v'; 3 << 20]))
            .await;
        expect::refused_with(response, Code::ResourceExhausted, |_| true)?;
        client.write(ctx.key("small"), "v").await?;
    }
    Ok(())
}
