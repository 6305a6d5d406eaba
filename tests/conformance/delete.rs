//! `KV.DeleteRange`.

use crate::prelude::*;

cases!("delete";
    Exclusive: deletes_a_single_key, missing_key_uses_no_revision, deletes_a_range_in_one_revision,
        prev_kvs_are_the_deleted_values, interval_is_half_open, end_below_the_key_deletes_nothing,
        end_of_zero_byte_deletes_to_the_last_key, empty_key_is_refused;
);

async fn deletes_a_single_key(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.revision().await?;
    let response = client.delete(request::delete(ctx.key("a"))).await?;
    expect::same(
        "deleted",
        (response.deleted, response.prev_kvs.len()),
        (1, 0),
    )?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before + 1,
    )?;
    expect::same(
        "left",
        client.range(request::list(&ctx.prefix())).await?.count,
        2,
    )
}

async fn missing_key_uses_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let response = client.delete(request::delete(ctx.key("missing"))).await?;
    expect::same("deleted", response.deleted, 0)?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before,
    )
}

async fn deletes_a_range_in_one_revision(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.revision().await?;
    let response = client.delete(request::delete_all(&ctx.prefix())).await?;
    expect::same("deleted", response.deleted, 3)?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before + 1,
    )?;
    expect::same(
        "left",
        client.range(request::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn prev_kvs_are_the_deleted_values(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.range(request::list(&ctx.prefix())).await?.kvs;
    let request = DeleteRangeRequest {
        prev_kv: true,
        ..request::delete_all(&ctx.prefix())
    };
    expect::same("prev_kvs", client.delete(request).await?.prev_kvs, before)
}

async fn interval_is_half_open(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let request = DeleteRangeRequest {
        range_end: ctx.key("c"),
        ..request::delete(ctx.key("a"))
    };
    expect::same("deleted", client.delete(request).await?.deleted, 2)?;
    expect::same(
        "left",
        client.range(request::get(ctx.key("c"))).await?.count,
        1,
    )
}

async fn end_below_the_key_deletes_nothing(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let request = DeleteRangeRequest {
        range_end: ctx.key("a"),
        ..request::delete(ctx.key("c"))
    };
    expect::same("deleted", client.delete(request).await?.deleted, 0)?;
    expect::same(
        "left",
        client.range(request::list(&ctx.prefix())).await?.count,
        3,
    )
}

async fn end_of_zero_byte_deletes_to_the_last_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // These keys sort after those of all other cases.
    for key in ["\u{7f}z1", "\u{7f}z2", "\u{7f}z3"] {
        client.write(key, "").await?;
    }
    let request = DeleteRangeRequest {
        range_end: Bytes::from_static(b"\0"),
        ..request::delete("\u{7f}z2")
    };
    expect::same("deleted", client.delete(request).await?.deleted, 2)?;
    expect::same(
        "left",
        client.range(request::list(&"\u{7f}z".into())).await?.count,
        1,
    )
}

async fn empty_key_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx.client()?.delete(request::delete("")).await;
    expect::refused(
        response,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    )
}
