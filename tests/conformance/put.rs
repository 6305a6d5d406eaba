//! `KV.Put`.

use crate::prelude::*;

cases!("put";
    Exclusive: every_put_is_one_revision, prev_kv_is_the_previous_value, prev_kv_of_a_new_key_is_absent,
        empty_value_is_stored, ignore_value_keeps_the_value, ignore_lease_keeps_the_lease,
        put_without_lease_detaches, empty_key_is_refused, value_with_ignore_value_is_refused,
        lease_with_ignore_lease_is_refused, ignoring_on_a_missing_key_is_refused, unknown_lease_is_refused,
        put_checks_the_lease_first_but_txn_the_key, refused_put_uses_no_revision;
);

async fn every_put_is_one_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.write(ctx.key("k"), "same").await?;
    // Writing the same value again also creates a revision.
    let second = client.write(ctx.key("k"), "same").await?;
    expect::same("revision", second, first + 1)
}

async fn prev_kv_is_the_previous_value(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    let before = client
        .range(request::get(ctx.key("k")))
        .await?
        .kvs
        .remove(0);
    let response = client
        .put(PutRequest {
            prev_kv: true,
            ..request::put(ctx.key("k"), "2")
        })
        .await?;
    expect::same("prev_kv", response.prev_kv, Some(before))?;
    let response = client.put(request::put(ctx.key("k"), "3")).await?;
    expect::same("prev_kv unasked", response.prev_kv, None)
}

async fn prev_kv_of_a_new_key_is_absent(ctx: CaseContext) -> Result<()> {
    let request = PutRequest {
        prev_kv: true,
        ..request::put(ctx.key("k"), "1")
    };
    expect::same("prev_kv", ctx.client()?.put(request).await?.prev_kv, None)
}

async fn empty_value_is_stored(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "").await?;
    let response = client.range(request::get(ctx.key("k"))).await?;
    expect::same(
        "value",
        (response.count, response.kvs[0].value.len()),
        (1, 0),
    )
}

async fn ignore_value_keeps_the_value(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    client.write(ctx.key("k"), "kept").await?;
    client
        .put(PutRequest {
            ignore_value: true,
            lease,
            ..request::put(ctx.key("k"), "")
        })
        .await?;
    let kv = client
        .range(request::get(ctx.key("k")))
        .await?
        .kvs
        .remove(0);
    expect::same(
        "key-value",
        (&kv.value[..], kv.lease, kv.version),
        (&b"kept"[..], lease, 2),
    )
}

async fn ignore_lease_keeps_the_lease(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    client
        .put(PutRequest {
            lease,
            ..request::put(ctx.key("k"), "1")
        })
        .await?;
    client
        .put(PutRequest {
            ignore_lease: true,
            ..request::put(ctx.key("k"), "2")
        })
        .await?;
    let kv = client
        .range(request::get(ctx.key("k")))
        .await?
        .kvs
        .remove(0);
    expect::same(
        "key-value",
        (&kv.value[..], kv.lease, kv.version),
        (&b"2"[..], lease, 2),
    )
}

async fn put_without_lease_detaches(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    client
        .put(PutRequest {
            lease,
            ..request::put(ctx.key("k"), "1")
        })
        .await?;
    client.write(ctx.key("k"), "2").await?;
    expect::same(
        "lease",
        client.range(request::get(ctx.key("k"))).await?.kvs[0].lease,
        0,
    )?;
    client.revoke(lease).await?;
    expect::same(
        "keys",
        client.range(request::get(ctx.key("k"))).await?.count,
        1,
    )
}

async fn empty_key_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx.client()?.put(request::put("", "v")).await;
    expect::refused(
        response,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    )
}

async fn value_with_ignore_value_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    let request = PutRequest {
        ignore_value: true,
        ..request::put(ctx.key("k"), "2")
    };
    expect::refused(
        client.put(request).await,
        Code::InvalidArgument,
        "etcdserver: value is provided",
    )
}

async fn lease_with_ignore_lease_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    let request = PutRequest {
        ignore_lease: true,
        lease: 7,
        ..request::put(ctx.key("k"), "2")
    };
    expect::refused(
        client.put(request).await,
        Code::InvalidArgument,
        "etcdserver: lease is provided",
    )
}

async fn ignoring_on_a_missing_key_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let text = "etcdserver: key not found";
    let request = PutRequest {
        ignore_value: true,
        ..request::put(ctx.key("missing"), "")
    };
    expect::refused(client.put(request).await, Code::InvalidArgument, text)?;
    let request = PutRequest {
        ignore_lease: true,
        ..request::put(ctx.key("missing"), "v")
    };
    expect::refused(client.put(request).await, Code::InvalidArgument, text)
}

async fn unknown_lease_is_refused(ctx: CaseContext) -> Result<()> {
    let request = PutRequest {
        lease: 0x7777_0001,
        ..request::put(ctx.key("k"), "v")
    };
    let response = ctx.client()?.put(request).await;
    expect::refused(
        response,
        Code::NotFound,
        "etcdserver: requested lease not found",
    )
}

async fn put_checks_the_lease_first_but_txn_the_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = PutRequest {
        lease: 0x7777_0003,
        ignore_value: true,
        ..request::put(ctx.key("missing"), "")
    };
    let no_key = "etcdserver: key not found";
    let no_lease = "etcdserver: requested lease not found";
    expect::refused(client.put(put.clone()).await, Code::NotFound, no_lease).context("a put")?;
    let txn = request::txn(vec![request::op_put_request(put)]);
    expect::refused(client.txn(txn).await, Code::InvalidArgument, no_key).context("a txn")
}

async fn refused_put_uses_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let request = PutRequest {
        lease: 0x7777_0001,
        ..request::put(ctx.key("k"), "v")
    };
    client.put(request).await.err().context("it is refused")?;
    let response = client.range(request::get(ctx.key("k"))).await?;
    expect::same("keys", response.count, 0)?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before,
    )
}
