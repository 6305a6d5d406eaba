//! `KV.Txn`: invalid transactions fail with etcd's code and message, and change nothing.

use crate::prelude::*;

cases!("txn_refused";
    Exclusive: too_many_operations_are_refused, too_many_conditions_are_refused,
        nesting_is_counted_along_the_path, empty_operation_is_refused, empty_keys_are_refused,
        one_key_put_twice_is_refused, put_inside_a_deleted_range_is_refused,
        one_key_put_in_nested_txns_is_refused, conflict_with_a_nested_put_is_refused, deleting_twice_is_allowed,
        other_branch_is_checked_too, unknown_lease_is_refused, put_flags_are_checked,
        missing_key_for_ignore_value_is_refused, future_revision_is_refused, compacted_revision_is_refused,
        refused_txn_changes_nothing;
);

async fn invalid(client: &Client, txn: TxnRequest, text: &str) -> Result<()> {
    expect::refused(client.txn(txn).await, Code::InvalidArgument, text)
}

const DUPLICATE: &str = "etcdserver: duplicate key given in txn request";
const TOO_MANY: &str = "etcdserver: too many operations in txn request";
const NO_KEY: &str = "etcdserver: key is not provided";

fn puts(ctx: &CaseContext, n: usize) -> Vec<RequestOp> {
    (0..n)
        .map(|n| request::op_put(ctx.key(&n.to_string()), ""))
        .collect()
}

async fn too_many_operations_are_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    invalid(&client, request::txn(puts(&ctx, 129)), TOO_MANY).await?;
    invalid(
        &client,
        request::txn_if(vec![], vec![], puts(&ctx, 129)),
        TOO_MANY,
    )
    .await?;
    let reads = (0..129)
        .map(|_| request::op_range(request::get("k")))
        .collect();
    invalid(&client, request::txn(reads), TOO_MANY).await
}

async fn too_many_conditions_are_refused(ctx: CaseContext) -> Result<()> {
    let condition = request::unchanged_since(ctx.key("k"), 0);
    invalid(
        &ctx.client()?,
        request::txn_if(vec![condition; 129], vec![], vec![]),
        TOO_MANY,
    )
    .await
}

async fn nesting_is_counted_along_the_path(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // 64 outer operations leave a budget of 64 for the nested transaction.
    let outer = |inner: usize| {
        let mut ops = vec![request::op_txn(request::txn(puts(&ctx, inner)))];
        ops.extend((0..63).map(|_| request::op_range(request::get("k"))));
        request::txn(ops)
    };
    client.txn(outer(64)).await?;
    invalid(&client, outer(65), TOO_MANY).await
}

async fn empty_operation_is_refused(ctx: CaseContext) -> Result<()> {
    let txn = request::txn(vec![RequestOp { request: None }]);
    let client = ctx.client()?;
    invalid(&client, txn, "etcdserver: key not found").await?;
    // This request crashes `etcd grpc-proxy`, so check that the server still runs.
    client.range(request::get(ctx.key("k"))).await?;
    Ok(())
}

async fn empty_keys_are_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for op in [
        request::op_put("", "v"),
        request::op_range(request::get("")),
        request::op_delete(request::delete("")),
    ] {
        invalid(&client, request::txn(vec![op.clone()]), NO_KEY).await?;
        invalid(
            &client,
            request::txn_if(vec![], vec![], vec![op.clone()]),
            NO_KEY,
        )
        .await?;
        invalid(
            &client,
            request::txn(vec![request::op_txn(request::txn(vec![op]))]),
            NO_KEY,
        )
        .await?;
    }
    let condition = request::compare("", CompareResult::Equal, TargetUnion::Version(0));
    invalid(
        &client,
        request::txn_if(vec![condition], vec![], vec![]),
        NO_KEY,
    )
    .await
}

async fn one_key_put_twice_is_refused(ctx: CaseContext) -> Result<()> {
    let put = request::op_put(ctx.key("k"), "");
    invalid(
        &ctx.client()?,
        request::txn(vec![put.clone(), put]),
        DUPLICATE,
    )
    .await
}

async fn put_inside_a_deleted_range_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = || request::op_put(ctx.key("k"), "");
    let range = DeleteRangeRequest {
        range_end: ctx.key("l"),
        ..request::delete(ctx.key("a"))
    };
    for delete in [request::delete(ctx.key("k")), range] {
        let delete = request::op_delete(delete);
        invalid(
            &client,
            request::txn(vec![put(), delete.clone()]),
            DUPLICATE,
        )
        .await?;
        invalid(&client, request::txn(vec![delete, put()]), DUPLICATE).await?;
    }
    // The range end is exclusive.
    let adjacent = DeleteRangeRequest {
        range_end: ctx.key("k"),
        ..request::delete(ctx.key("a"))
    };
    client
        .txn(request::txn(vec![request::op_delete(adjacent), put()]))
        .await?;
    Ok(())
}

async fn one_key_put_in_nested_txns_is_refused(ctx: CaseContext) -> Result<()> {
    let inner = || request::op_txn(request::txn(vec![request::op_put(ctx.key("k"), "")]));
    invalid(
        &ctx.client()?,
        request::txn(vec![inner(), inner()]),
        DUPLICATE,
    )
    .await
}

async fn conflict_with_a_nested_put_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = || request::op_put(ctx.key("k"), "");
    for inner in [
        request::txn(vec![put()]),
        request::txn_if(vec![], vec![], vec![put()]),
    ] {
        invalid(
            &client,
            request::txn(vec![put(), request::op_txn(inner.clone())]),
            DUPLICATE,
        )
        .await?;
        let delete = request::op_delete(request::delete(ctx.key("k")));
        invalid(
            &client,
            request::txn(vec![delete, request::op_txn(inner)]),
            DUPLICATE,
        )
        .await?;
    }
    Ok(())
}

async fn deleting_twice_is_allowed(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let delete = request::op_delete(request::delete(ctx.key("a")));
    let response = client
        .txn(request::txn(vec![delete.clone(), delete]))
        .await?;
    expect::same("responses", response.responses.len(), 2)
}

async fn other_branch_is_checked_too(ctx: CaseContext) -> Result<()> {
    let put = request::op_put(ctx.key("k"), "");
    invalid(
        &ctx.client()?,
        request::txn_if(vec![], vec![], vec![put.clone(), put]),
        DUPLICATE,
    )
    .await
}

async fn unknown_lease_is_refused(ctx: CaseContext) -> Result<()> {
    let put = PutRequest {
        lease: 0x7777_0002,
        ..request::put(ctx.key("k"), "v")
    };
    let txn = request::txn(vec![
        request::op_put(ctx.key("other"), ""),
        request::op_put_request(put),
    ]);
    let client = ctx.client()?;
    expect::refused(
        client.txn(txn).await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    )?;
    expect::same(
        "written",
        client.range(request::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn put_flags_are_checked(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = PutRequest {
        ignore_value: true,
        ..request::put(ctx.key("k"), "v")
    };
    invalid(
        &client,
        request::txn(vec![request::op_put_request(put)]),
        "etcdserver: value is provided",
    )
    .await?;
    let put = PutRequest {
        ignore_lease: true,
        lease: 7,
        ..request::put(ctx.key("k"), "v")
    };
    invalid(
        &client,
        request::txn(vec![request::op_put_request(put)]),
        "etcdserver: lease is provided",
    )
    .await
}

async fn missing_key_for_ignore_value_is_refused(ctx: CaseContext) -> Result<()> {
    let put = PutRequest {
        ignore_value: true,
        ..request::put(ctx.key("missing"), "")
    };
    invalid(
        &ctx.client()?,
        request::txn(vec![request::op_put_request(put)]),
        "etcdserver: key not found",
    )
    .await
}

fn with_and_without_a_write(ctx: &CaseContext, read: RangeRequest) -> [TxnRequest; 2] {
    let read = request::op_range(read);
    [
        request::txn(vec![read.clone()]),
        request::txn(vec![request::op_put(ctx.key("k"), ""), read]),
    ]
}

async fn future_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let read = RangeRequest {
        revision: i64::MAX,
        ..request::get(ctx.key("k"))
    };
    let text = "etcdserver: mvcc: required revision is a future revision";
    for txn in with_and_without_a_write(&ctx, read) {
        expect::refused(client.txn(txn).await, Code::OutOfRange, text)?;
    }
    expect::same(
        "written",
        client.range(request::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn compacted_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = client.write(ctx.key("x"), "").await?;
    client.compact_at(at).await?;
    let read = RangeRequest {
        revision: at - 1,
        ..request::get(ctx.key("x"))
    };
    let text = "etcdserver: mvcc: required revision has been compacted";
    for txn in with_and_without_a_write(&ctx, read) {
        expect::refused(client.txn(txn).await, Code::OutOfRange, text)?;
    }
    expect::same(
        "written",
        client.range(request::get(ctx.key("k"))).await?.count,
        0,
    )
}

async fn refused_txn_changes_nothing(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let first = request::op_put(ctx.key("a"), "");
    let second = request::op_put(ctx.key("b"), "");
    invalid(
        &client,
        request::txn(vec![first, second.clone(), second]),
        DUPLICATE,
    )
    .await?;
    let response = client.range(request::list(&ctx.prefix())).await?;
    expect::same(
        "keys and revision",
        (response.count, expect::revision(response.header.as_ref())?),
        (0, before),
    )
}
