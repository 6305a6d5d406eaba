//! Cases that `etcd grpc-proxy` fails, because it caches reads and renumbers watches. A gateway must pass
//! them.

use crate::prelude::*;

cases!("grpc_proxy";
    Exclusive: serializable_read_sees_a_write_made_elsewhere, serializable_read_is_fresh_after_a_compaction,
        open_range_read_sees_the_clients_put, watch_is_cancelled_by_its_chosen_id, empty_result_is_not_cached;
);

fn local(request: RangeRequest) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..request
    }
}

/// Repeats a serializable read until it returns `want` at revision `at` or later.
async fn wait_for_value(
    client: &Client,
    request: &RangeRequest,
    want: &str,
    at: i64,
) -> Result<()> {
    eventually(TIMEOUT, "the local read shows the write", || async {
        let response = client.range(local(request.clone())).await?;
        let value = response
            .kvs
            .last()
            .map(|kv| kv.value.clone())
            .unwrap_or_default();
        ensure!(value == want.as_bytes(), "still {value:?}");
        ensure!(
            expect::revision(response.header.as_ref())? >= at,
            "the header lags behind the value"
        );
        Ok(())
    })
    .await
}

async fn write_at_home(ctx: &CaseContext, key: &Bytes, value: &'static str) -> Result<i64> {
    let home = ctx.target.connect_home()?;
    home.write(key.clone(), value).await
}

async fn serializable_read_sees_a_write_made_elsewhere(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("k");
    client.write(key.clone(), "old").await?;
    // Repeat the read, so that any cache stores it.
    for _ in 0..3 {
        client.range(local(request::get(key.clone()))).await?;
    }
    let at = write_at_home(&ctx, &key, "new").await?;
    wait_for_value(&client, &request::get(key), "new", at).await
}

async fn serializable_read_is_fresh_after_a_compaction(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("k");
    let at = client.write(key.clone(), "old").await?;
    client.range(local(request::get(key.clone()))).await?;
    client.compact_at(at).await?;
    client.range(local(request::get(key.clone()))).await?;
    let at = write_at_home(&ctx, &key, "new").await?;
    wait_for_value(&client, &request::get(key), "new", at).await
}

async fn open_range_read_sees_the_clients_put(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let from = RangeRequest {
        range_end: Bytes::from_static(b"\0"),
        ..request::get("\u{7f}from")
    };
    client.write("\u{7f}from 1", "old").await?;
    client.range(local(from.clone())).await?;
    let at = client.write("\u{7f}from 2", "new").await?;
    // This connection has seen revision `at`, so it must not see an older state.
    let response = client.range(local(from)).await?;
    ensure!(
        expect::revision(response.header.as_ref())? >= at,
        "the revision decreased"
    );
    expect::same(
        "newest",
        response.kvs.iter().any(|kv| kv.key == "\u{7f}from 2"),
        true,
    )?;
    client
        .delete(request::delete_all(&"\u{7f}from".into()))
        .await?;
    Ok(())
}

async fn watch_is_cancelled_by_its_chosen_id(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = WatchCreateRequest {
        watch_id: 42,
        ..watching::of_key(ctx.key("k"))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    watch.cancel(42);
    let response = watch.next().await?;
    expect::same(
        "response",
        (response.canceled, response.watch_id),
        (true, 42),
    )
}

async fn empty_result_is_not_cached(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("k");
    for _ in 0..3 {
        expect::same(
            "count",
            client.range(local(request::get(key.clone()))).await?.count,
            0,
        )?;
    }
    let at = write_at_home(&ctx, &key, "new").await?;
    wait_for_value(&client, &request::get(key), "new", at).await
}
