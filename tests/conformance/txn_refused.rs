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
        .map(|n| ask::op_put(ctx.key(&n.to_string()), ""))
        .collect()
}

async fn too_many_operations_are_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    invalid(&client, ask::txn(puts(&ctx, 129)), TOO_MANY).await?;
    invalid(
        &client,
        ask::txn_if(vec![], vec![], puts(&ctx, 129)),
        TOO_MANY,
    )
    .await?;
    let reads = (0..129).map(|_| ask::op_range(ask::get("k"))).collect();
    invalid(&client, ask::txn(reads), TOO_MANY).await
}

async fn too_many_conditions_are_refused(ctx: CaseContext) -> Result<()> {
    let condition = ask::unchanged_since(ctx.key("k"), 0);
    invalid(
        &ctx.client()?,
        ask::txn_if(vec![condition; 129], vec![], vec![]),
        TOO_MANY,
    )
    .await
}

async fn nesting_is_counted_along_the_path(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // 64 outer operations leave a budget of 64 for the nested transaction.
    let outer = |inner: usize| {
        let mut ops = vec![ask::op_txn(ask::txn(puts(&ctx, inner)))];
        ops.extend((0..63).map(|_| ask::op_range(ask::get("k"))));
        ask::txn(ops)
    };
    client.txn(outer(64)).await?;
    invalid(&client, outer(65), TOO_MANY).await
}

async fn empty_operation_is_refused(ctx: CaseContext) -> Result<()> {
    let txn = ask::txn(vec![RequestOp { request: None }]);
    let client = ctx.client()?;
    invalid(&client, txn, "etcdserver: key not found").await?;
    // This request crashes `etcd grpc-proxy`, so check that the server still runs.
    client
        .range(ask::get(ctx.key("k")))
        .await?;
    Ok(())
}

async fn empty_keys_are_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for op in [
        ask::op_put("", "v"),
        ask::op_range(ask::get("")),
        ask::op_delete(ask::delete("")),
    ] {
        invalid(&client, ask::txn(vec![op.clone()]), NO_KEY).await?;
        invalid(&client, ask::txn_if(vec![], vec![], vec![op.clone()]), NO_KEY).await?;
        invalid(
            &client,
            ask::txn(vec![ask::op_txn(ask::txn(vec![op]))]),
            NO_KEY,
        )
        .await?;
    }
    let condition = ask::compare("", CompareResult::Equal, TargetUnion::Version(0));
    invalid(&client, ask::txn_if(vec![condition], vec![], vec![]), NO_KEY).await
}

async fn one_key_put_twice_is_refused(ctx: CaseContext) -> Result<()> {
    let put = ask::op_put(ctx.key("k"), "");
    invalid(
        &ctx.client()?,
        ask::txn(vec![put.clone(), put]),
        DUPLICATE,
    )
    .await
}

async fn put_inside_a_deleted_range_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = || ask::op_put(ctx.key("k"), "");
    let range = DeleteRangeRequest {
        range_end: ctx.key("l"),
        ..ask::delete(ctx.key("a"))
    };
    for delete in [ask::delete(ctx.key("k")), range] {
        let delete = ask::op_delete(delete);
        invalid(&client, ask::txn(vec![put(), delete.clone()]), DUPLICATE).await?;
        invalid(&client, ask::txn(vec![delete, put()]), DUPLICATE).await?;
    }
    // The range end is exclusive.
    let adjacent = DeleteRangeRequest {
        range_end: ctx.key("k"),
        ..ask::delete(ctx.key("a"))
    };
    client
        .txn(ask::txn(vec![ask::op_delete(adjacent), put()]))
        .await?;
    Ok(())
}

async fn one_key_put_in_nested_txns_is_refused(ctx: CaseContext) -> Result<()> {
    let inner = || ask::op_txn(ask::txn(vec![ask::op_put(ctx.key("k"), "")]));
    invalid(
        &ctx.client()?,
        ask::txn(vec![inner(), inner()]),
        DUPLICATE,
    )
    .await
}

async fn conflict_with_a_nested_put_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = || ask::op_put(ctx.key("k"), "");
    for inner in [
        ask::txn(vec![put()]),
        ask::txn_if(vec![], vec![], vec![put()]),
    ] {
        invalid(
            &client,
            ask::txn(vec![put(), ask::op_txn(inner.clone())]),
            DUPLICATE,
        )
        .await?;
        let delete = ask::op_delete(ask::delete(ctx.key("k")));
        invalid(
            &client,
            ask::txn(vec![delete, ask::op_txn(inner)]),
            DUPLICATE,
        )
        .await?;
    }
    Ok(())
}

async fn deleting_twice_is_allowed(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let delete = ask::op_delete(ask::delete(ctx.key("a")));
    let response = client
        .txn(ask::txn(vec![delete.clone(), delete]))
        .await?;
    expect::same("responses", response.responses.len(), 2)
}

async fn other_branch_is_checked_too(ctx: CaseContext) -> Result<()> {
    let put = ask::op_put(ctx.key("k"), "");
    invalid(
        &ctx.client()?,
        ask::txn_if(vec![], vec![], vec![put.clone(), put]),
        DUPLICATE,
    )
    .await
}

async fn unknown_lease_is_refused(ctx: CaseContext) -> Result<()> {
    let put = PutRequest {
        lease: 0x7777_0002,
        ..ask::put(ctx.key("k"), "v")
    };
    let txn = ask::txn(vec![
        ask::op_put(ctx.key("other"), ""),
        ask::op_put_request(put),
    ]);
    let client = ctx.client()?;
    expect::refused(
        client.txn(txn).await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    )?;
    expect::same(
        "written",
        client.range(ask::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn put_flags_are_checked(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = PutRequest {
        ignore_value: true,
        ..ask::put(ctx.key("k"), "v")
    };
    invalid(
        &client,
        ask::txn(vec![ask::op_put_request(put)]),
        "etcdserver: value is provided",
    )
    .await?;
    let put = PutRequest {
        ignore_lease: true,
        lease: 7,
        ..ask::put(ctx.key("k"), "v")
    };
    invalid(
        &client,
        ask::txn(vec![ask::op_put_request(put)]),
        "etcdserver: lease is provided",
    )
    .await
}

async fn missing_key_for_ignore_value_is_refused(ctx: CaseContext) -> Result<()> {
    let put = PutRequest {
        ignore_value: true,
        ..ask::put(ctx.key("missing"), "")
    };
    invalid(
        &ctx.client()?,
        ask::txn(vec![ask::op_put_request(put)]),
        "etcdserver: key not found",
    )
    .await
}

fn with_and_without_a_write(ctx: &CaseContext, read: RangeRequest) -> [TxnRequest; 2] {
    let read = ask::op_range(read);
    [
        ask::txn(vec![read.clone()]),
        ask::txn(vec![ask::op_put(ctx.key("k"), ""), read]),
    ]
}

async fn future_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let read = RangeRequest {
        revision: i64::MAX,
        ..ask::get(ctx.key("k"))
    };
    let text = "etcdserver: mvcc: required revision is a future revision";
    for txn in with_and_without_a_write(&ctx, read) {
        expect::refused(client.txn(txn).await, Code::OutOfRange, text)?;
    }
    expect::same(
        "written",
        client.range(ask::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn compacted_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = client.write(ctx.key("x"), "").await?;
    client
        .compact_at(at)
        .await?;
    let read = RangeRequest {
        revision: at - 1,
        ..ask::get(ctx.key("x"))
    };
    let text = "etcdserver: mvcc: required revision has been compacted";
    for txn in with_and_without_a_write(&ctx, read) {
        expect::refused(client.txn(txn).await, Code::OutOfRange, text)?;
    }
    expect::same(
        "written",
        client.range(ask::get(ctx.key("k"))).await?.count,
        0,
    )
}

async fn refused_txn_changes_nothing(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let (first, second) = (
        ask::op_put(ctx.key("a"), ""),
        ask::op_put(ctx.key("b"), ""),
    );
    invalid(
        &client,
        ask::txn(vec![first, second.clone(), second]),
        DUPLICATE,
    )
    .await?;
    let response = client.range(ask::list(&ctx.prefix())).await?;
    expect::same(
        "keys and revision",
        (response.count, expect::revision(response.header.as_ref())?),
        (0, before),
    )
}
