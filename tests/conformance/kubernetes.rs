//! The requests that kube-apiserver sends.

use crate::prelude::*;

cases!("kubernetes";
    Exclusive: create_fails_on_an_existing_object, conflicting_update_returns_the_object,
        conflicting_delete_returns_the_object, lists_are_paginated_at_one_revision,
        current_revision_is_a_cheap_read, watch_continues_from_a_list,
        progress_reaches_a_write_elsewhere, compactor_is_elected_by_a_txn, health_check_reads_a_missing_key,
        event_objects_use_leases;
);

/// The transaction that kube-apiserver uses for every write.
fn optimistic(
    key: &Bytes,
    seen: i64,
    op: RequestOp,
    get_on_failure: Option<RequestOp>,
) -> TxnRequest {
    request::txn_if(
        vec![request::unchanged_since(key.clone(), seen)],
        vec![op],
        get_on_failure.into_iter().collect(),
    )
}

async fn create(client: &Client, key: &Bytes, value: &'static str) -> Result<i64> {
    let response = client
        .txn(optimistic(
            key,
            0,
            request::op_put(key.clone(), value),
            None,
        ))
        .await?;
    ensure!(response.succeeded, "it exists");
    expect::revision(response.header.as_ref())
}

fn conflicting_values(response: TxnResponse) -> Result<Vec<Bytes>> {
    ensure!(
        !response.succeeded,
        "the transaction succeeded despite the conflict"
    );
    match response
        .responses
        .into_iter()
        .next()
        .and_then(|op| op.response)
        .context("a response")?
    {
        Response::ResponseRange(range) => Ok(range.kvs.into_iter().map(|kv| kv.value).collect()),
        other => anyhow::bail!("not a range: {other:?}"),
    }
}

async fn create_fails_on_an_existing_object(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("pod");
    let at = create(&client, &key, "1").await?;
    let again = client
        .txn(optimistic(&key, 0, request::op_put(key.clone(), "2"), None))
        .await?;
    expect::same(
        "again",
        (again.succeeded, again.responses.len()),
        (false, 0),
    )?;
    expect::same("revision", expect::revision(again.header.as_ref())?, at)
}

async fn conflicting_update_returns_the_object(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("pod");
    let seen = create(&client, &key, "1").await?;
    let get = || Some(request::op_range(request::get(key.clone())));
    let won = client
        .txn(optimistic(
            &key,
            seen,
            request::op_put(key.clone(), "2"),
            get(),
        ))
        .await?;
    expect::same(
        "won",
        (won.succeeded, expect::revision(won.header.as_ref())?),
        (true, seen + 1),
    )?;
    let lost = client
        .txn(optimistic(
            &key,
            seen,
            request::op_put(key.clone(), "3"),
            get(),
        ))
        .await?;
    expect::same(
        "the object",
        conflicting_values(lost)?,
        vec![Bytes::from_static(b"2")],
    )
}

async fn conflicting_delete_returns_the_object(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("pod");
    let seen = create(&client, &key, "1").await?;
    let get = || Some(request::op_range(request::get(key.clone())));
    let delete = || request::op_delete(request::delete(key.clone()));
    let lost = client
        .txn(optimistic(&key, seen - 1, delete(), get()))
        .await?;
    expect::same(
        "the object",
        conflicting_values(lost)?,
        vec![Bytes::from_static(b"1")],
    )?;
    let won = client.txn(optimistic(&key, seen, delete(), get())).await?;
    expect::same(
        "won",
        (won.succeeded, expect::revision(won.header.as_ref())?),
        (true, seen + 1),
    )
}

async fn lists_are_paginated_at_one_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for n in 0..25 {
        create(&client, &ctx.key(&format!("pod{n:02}")), "v").await?;
    }
    let mut request = RangeRequest {
        limit: 10,
        ..request::list(&ctx.prefix())
    };
    let mut sizes = Vec::new();
    let mut revision = 0;
    loop {
        let page = client.range(request.clone()).await?;
        if revision == 0 {
            revision = expect::revision(page.header.as_ref())?;
        }
        sizes.push((page.kvs.len(), page.count, page.more));
        if !page.more {
            break;
        }
        let Some(last) = page.kvs.last() else {
            break;
        };
        request.key = [&last.key[..], b"\0"].concat().into();
        request.revision = revision;
        // Writes between pages must not appear.
        client.write(ctx.key("pod99"), "later").await?;
    }
    expect::same(
        "pages, what remains, more",
        sizes,
        vec![(10, 25, true), (10, 15, true), (5, 5, false)],
    )
}

async fn current_revision_is_a_cheap_read(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = create(&client, &ctx.key("pod"), "v").await?;
    let response = client
        .range(RangeRequest {
            limit: 1,
            keys_only: true,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same("revision", expect::revision(response.header.as_ref())?, at)
}

async fn watch_continues_from_a_list(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let listed = expect::revision(
        client
            .range(request::list(&ctx.prefix()))
            .await?
            .header
            .as_ref(),
    )?;
    client.write(ctx.key("a"), "2").await?;
    client.delete(request::delete(ctx.key("b"))).await?;
    let request = WatchCreateRequest {
        start_revision: listed + 1,
        prev_kv: true,
        progress_notify: true,
        ..watching::of_prefix(&ctx.prefix())
    };
    let (mut watch, _) = WatchStream::start(&client.requiring_leader()?, request).await?;
    for event in watch.events(2).await? {
        // kube-apiserver treats an update or deletion without `prev_kv` as a server error.
        ensure!(event.prev_kv.is_some(), "no prev_kv: {event:?}");
    }
    Ok(())
}

async fn progress_reaches_a_write_elsewhere(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = WatchCreateRequest {
        progress_notify: true,
        prev_kv: true,
        ..watching::of_prefix(&ctx.prefix())
    };
    let (mut watch, _) = WatchStream::start(&client.requiring_leader()?, request).await?;
    let fresh = client.write("/registry-of-others/pod", "v").await?;
    // kube-apiserver requests progress until the stream has reached the revision.
    loop {
        watch.request_progress();
        let response = watch.next().await?;
        expect::same("events", response.events.len(), 0)?;
        if expect::revision(response.header.as_ref())? >= fresh {
            return Ok(());
        }
    }
}

async fn compactor_is_elected_by_a_txn(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("compact_rev_key");
    let turn = |version: i64| {
        let condition = request::compare(
            key.clone(),
            CompareResult::Equal,
            TargetUnion::Version(version),
        );
        let put = request::op_put(key.clone(), version.to_string());
        let get = request::op_range(request::get(key.clone()));
        request::txn_if(vec![condition], vec![put], vec![get])
    };
    let first = client.txn(turn(0)).await?;
    expect::same("the first", first.succeeded, true)?;
    expect::same(
        "the other",
        conflicting_values(client.txn(turn(0)).await?)?,
        vec![Bytes::from_static(b"0")],
    )?;
    expect::same("its next turn", client.txn(turn(1)).await?.succeeded, true)?;
    let revision = expect::revision(first.header.as_ref())?;
    client.compact_at(revision).await?;
    Ok(())
}

async fn health_check_reads_a_missing_key(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .range(RangeRequest {
            limit: 1,
            ..request::get("/registry/health")
        })
        .await?;
    expect::same("count", response.count, 0)
}

async fn event_objects_use_leases(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client
        .lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 })
        .await?
        .id;
    let put = request::op_put_request(PutRequest {
        lease,
        ..request::put(ctx.key("event"), "v")
    });
    client
        .txn(optimistic(&ctx.key("event"), 0, put, None))
        .await?;
    expect::same(
        "lease",
        client.range(request::get(ctx.key("event"))).await?.kvs[0].lease,
        lease,
    )
}
