//! `KV.Txn`: branches, order of operations, nesting, revisions and responses.

use crate::prelude::*;

cases!("txn";
    Exclusive: branch_follows_the_conditions, all_changes_share_one_revision,
        txn_without_change_uses_no_revision, empty_txn_succeeds, operations_see_those_before_them,
        responses_follow_operation_order, inner_responses_have_headers, nested_conditions_see_the_initial_state,
        both_branches_may_put_one_key, up_to_128_operations_are_allowed, nesting_lifts_the_limit,
        delete_that_finds_nothing_uses_no_revision, read_may_use_a_past_revision,
        read_only_txn_can_be_serializable, operations_return_prev_kv;
);

fn revision(response: &TxnResponse) -> Result<i64> {
    expect::revision(response.header.as_ref())
}

async fn branch_follows_the_conditions(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let txn = |mod_revision| {
        let yes = request::op_put(ctx.key("yes"), "");
        let no = request::op_put(ctx.key("no"), "");
        request::txn_if(
            vec![request::unchanged_since(ctx.key("k"), mod_revision)],
            vec![yes],
            vec![no],
        )
    };
    expect::same("succeeded", client.txn(txn(0)).await?.succeeded, true)?;
    let found = |key| client.range(request::get(ctx.key(key)));
    expect::same(
        "written",
        (found("yes").await?.count, found("no").await?.count),
        (1, 0),
    )?;
    expect::same("succeeded", client.txn(txn(1)).await?.succeeded, false)?;
    expect::same("written", found("no").await?.count, 1)
}

async fn all_changes_share_one_revision(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.revision().await?;
    let txn = request::txn(vec![
        request::op_put(ctx.key("x"), "1"),
        request::op_delete(request::delete(ctx.key("a"))),
        request::op_put(ctx.key("y"), "2"),
    ]);
    let response = client.txn(txn).await?;
    expect::same("revision", revision(&response)?, before + 1)?;
    let kvs = client.range(request::list(&ctx.key(""))).await?.kvs;
    let changed: Vec<_> = kvs
        .iter()
        .filter(|kv| kv.mod_revision == before + 1)
        .map(|kv| kv.key.clone())
        .collect();
    expect::same("changed", changed, ctx.keys(&["x", "y"]))
}

async fn txn_without_change_uses_no_revision(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.revision().await?;
    let reading = request::txn(vec![request::op_range(request::get(ctx.key("a")))]);
    expect::same(
        "revision of a read",
        revision(&client.txn(reading).await?)?,
        before,
    )?;
    let put = request::op_put(ctx.key("a"), "");
    let failing = request::txn_if(
        vec![request::unchanged_since(ctx.key("a"), 1)],
        vec![put],
        vec![],
    );
    let response = client.txn(failing).await?;
    expect::same(
        "refused",
        (response.succeeded, revision(&response)?),
        (false, before),
    )?;
    expect::same("revision after", client.revision().await?, before)
}

async fn empty_txn_succeeds(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let response = client.txn(TxnRequest::default()).await?;
    expect::same(
        "response",
        (
            response.succeeded,
            response.responses.len(),
            revision(&response)?,
        ),
        (true, 0, before),
    )
}

async fn operations_see_those_before_them(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "old").await?;
    let txn = request::txn(vec![
        request::op_range(request::get(ctx.key("k"))),
        request::op_put(ctx.key("k"), "new"),
        request::op_range(request::get(ctx.key("k"))),
    ]);
    let response = client.txn(txn).await?;
    expect::same(
        "first read",
        &range(&response.responses[0])?.kvs[0].value[..],
        &b"old"[..],
    )?;
    let second = &range(&response.responses[2])?.kvs[0];
    expect::same(
        "second read",
        (&second.value[..], second.mod_revision),
        (&b"new"[..], revision(&response)?),
    )
}

fn range(op: &ResponseOp) -> Result<&RangeResponse> {
    match op.response.as_ref().context("an empty response")? {
        Response::ResponseRange(range) => Ok(range),
        other => anyhow::bail!("not a range: {other:?}"),
    }
}

async fn responses_follow_operation_order(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let txn = request::txn(vec![
        request::op_delete(request::delete(ctx.key("a"))),
        request::op_txn(TxnRequest::default()),
        request::op_range(request::get(ctx.key("b"))),
        request::op_put(ctx.key("z"), ""),
    ]);
    let kinds = client
        .txn(txn)
        .await?
        .responses
        .into_iter()
        .map(|op| match op.response {
            Some(Response::ResponseRange(_)) => "range",
            Some(Response::ResponsePut(_)) => "put",
            Some(Response::ResponseDeleteRange(_)) => "delete",
            Some(Response::ResponseTxn(_)) => "txn",
            None => "nothing",
        });
    expect::same(
        "responses",
        kinds.collect::<Vec<_>>(),
        ["delete", "txn", "range", "put"],
    )
}

async fn inner_responses_have_headers(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let txn = request::txn(vec![
        request::op_range(request::get(ctx.key("b"))),
        request::op_put(ctx.key("z"), ""),
        request::op_delete(request::delete(ctx.key("a"))),
        request::op_range(request::get(ctx.key("b"))),
        request::op_txn(request::txn(vec![request::op_put(ctx.key("y"), "")])),
    ]);
    let response = client.txn(txn).await?;
    let at = revision(&response)?;
    let inside = response.responses.iter().map(|op| {
        let header = match op.response.as_ref()? {
            Response::ResponseRange(range) => range.header.as_ref(),
            Response::ResponsePut(put) => put.header.as_ref(),
            Response::ResponseDeleteRange(delete) => delete.header.as_ref(),
            Response::ResponseTxn(txn) => txn.header.as_ref(),
        }?;
        // Inner headers contain only a revision.
        Some((header.cluster_id, header.revision - at))
    });
    let expected = [
        Some((0, -1)),
        Some((0, 0)),
        Some((0, 0)),
        Some((0, 0)),
        Some((0, -at)),
    ];
    expect::same(
        "cluster and revision, counted from the Txn's",
        inside.collect::<Vec<_>>(),
        expected,
    )
}

async fn nested_conditions_see_the_initial_state(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let inner = request::txn_if(
        vec![request::unchanged_since(ctx.key("k"), 0)],
        vec![request::op_put(ctx.key("inner yes"), "")],
        vec![request::op_put(ctx.key("inner no"), "")],
    );
    let outer = request::txn(vec![
        request::op_put(ctx.key("k"), ""),
        request::op_txn(inner),
    ]);
    let response = client.txn(outer).await?;
    expect::same("outer", response.succeeded, true)?;
    // etcd evaluates all conditions, including nested ones, before it applies any operation.
    match &response.responses[1].response {
        Some(Response::ResponseTxn(inner)) => expect::same("inner", inner.succeeded, true)?,
        other => anyhow::bail!("not a txn: {other:?}"),
    }
    expect::same(
        "inner yes",
        client
            .range(request::get(ctx.key("inner yes")))
            .await?
            .count,
        1,
    )
}

async fn both_branches_may_put_one_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let put = || vec![request::op_put(ctx.key("k"), "")];
    let inner = request::txn_if(vec![], put(), put());
    expect::same(
        "outer",
        client
            .txn(request::txn_if(vec![], put(), put()))
            .await?
            .succeeded,
        true,
    )?;
    expect::same(
        "inner",
        client
            .txn(request::txn(vec![request::op_txn(inner)]))
            .await?
            .succeeded,
        true,
    )
}

fn puts(ctx: &CaseContext, from: usize, n: usize) -> Vec<RequestOp> {
    (from..from + n)
        .map(|n| request::op_put(ctx.key(&format!("{n:05}")), ""))
        .collect()
}

async fn up_to_128_operations_are_allowed(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let response = client.txn(request::txn(puts(&ctx, 0, 128))).await?;
    expect::same("responses", response.responses.len(), 128)
}

async fn nesting_lifts_the_limit(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let inner = (0..64)
        .map(|n| request::op_txn(request::txn(puts(&ctx, n * 64, 64))))
        .collect();
    let response = client.txn(request::txn(inner)).await?;
    expect::same("revision", revision(&response)?, before + 1)?;
    let count = RangeRequest {
        count_only: true,
        min_mod_revision: 0,
        ..request::list(&ctx.prefix())
    };
    expect::same("keys", client.range(count).await?.count, 64 * 64)
}

async fn delete_that_finds_nothing_uses_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.revision().await?;
    let response = client
        .txn(request::txn(vec![request::op_delete(request::delete(
            ctx.key("missing"),
        ))]))
        .await?;
    expect::same("revision", revision(&response)?, before)
}

async fn read_may_use_a_past_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "old").await?;
    let then = client.revision().await?;
    client.write(ctx.key("k"), "new").await?;
    let back = RangeRequest {
        revision: then,
        ..request::get(ctx.key("k"))
    };
    let reading = client
        .txn(request::txn(vec![request::op_range(back.clone())]))
        .await?;
    expect::same(
        "in a read",
        &range(&reading.responses[0])?.kvs[0].value[..],
        &b"old"[..],
    )?;
    let writing = request::txn(vec![
        request::op_put(ctx.key("other"), ""),
        request::op_range(back),
    ]);
    expect::same(
        "with a write",
        &range(&client.txn(writing).await?.responses[1])?.kvs[0].value[..],
        &b"old"[..],
    )
}

async fn read_only_txn_can_be_serializable(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    client.range(request::get(ctx.key("a"))).await?;
    let reads = ["a", "b"].map(|key| {
        request::op_range(RangeRequest {
            serializable: true,
            ..request::get(ctx.key(key))
        })
    });
    let response = client.txn(request::txn(reads.to_vec())).await?;
    expect::same("count", range(&response.responses[1])?.count, 1)
}

async fn operations_return_prev_kv(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.range(request::list(&ctx.prefix())).await?.kvs;
    let put = PutRequest {
        prev_kv: true,
        ..request::put(ctx.key("a"), "new")
    };
    let delete = DeleteRangeRequest {
        prev_kv: true,
        ..request::delete(ctx.key("b"))
    };
    let response = client
        .txn(request::txn(vec![
            request::op_put_request(put),
            request::op_delete(delete),
        ]))
        .await?;
    match (
        &response.responses[0].response,
        &response.responses[1].response,
    ) {
        (Some(Response::ResponsePut(put)), Some(Response::ResponseDeleteRange(delete))) => {
            expect::same("put's", put.prev_kv.as_ref(), Some(&before[0]))?;
            expect::same("delete's", &delete.prev_kvs[..], &before[1..2])
        }
        other => anyhow::bail!("not a put and a delete: {other:?}"),
    }
}
