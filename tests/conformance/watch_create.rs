//! Creating and cancelling watches, watch ids, and invalid requests.

use crate::prelude::*;

cases!("watch_create";
    Exclusive: created_comes_first_with_the_current_revision, ids_count_up_from_zero, chosen_id_is_kept,
        assigned_ids_skip_chosen_ones, duplicate_id_is_refused, empty_range_is_refused,
        cancelling_is_acknowledged, nothing_comes_after_the_acknowledgement, cancelling_an_unknown_id_is_silent,
        cancelling_a_refused_watch_is_silent, cancelled_id_may_be_used_again, negative_start_is_refused,
        message_without_a_request_is_ignored, unknown_filter_is_ignored, half_closed_stream_still_delivers,
        ids_are_per_stream, refusal_leaves_the_others_alone;
);

fn is_refused(response: &WatchResponse, reason: &str) -> Result<()> {
    let shape = (
        response.created,
        response.canceled,
        response.watch_id,
        response.events.len(),
    );
    expect::same("shape", shape, (true, true, -1, 0))?;
    expect::same("reason", response.cancel_reason.as_str(), reason)?;
    ensure!(
        expect::header(response.header.as_ref())?.cluster_id != 0,
        "no cluster id: {response:?}"
    );
    Ok(())
}

const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY: &str = "mvcc: watcher range is empty";

async fn created_comes_first_with_the_current_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "").await?;
    // The confirmation also precedes events that are available immediately.
    for start_revision in [0, now] {
        let request = WatchCreateRequest {
            start_revision,
            ..watching::of_key(ctx.key("k"))
        };
        let (_watching, created) = WatchStream::start(&client, request).await?;
        expect::same("revision", expect::revision(created.header.as_ref())?, now)?;
        let rest = (
            created.watch_id,
            created.compact_revision,
            created.events.len(),
            created.fragment,
        );
        expect::same("the rest", rest, (0, 0, 0, false))?;
    }
    Ok(())
}

async fn ids_count_up_from_zero(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    for expected in 0..5 {
        let created = watch
            .create_and_confirm(watching::of_key(ctx.key("k")))
            .await?;
        expect::same("id", created.watch_id, expected)?;
    }
    Ok(())
}

async fn chosen_id_is_kept(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut watch = WatchStream::open(&client);
    for watch_id in [42, -5, i64::MAX] {
        let request = WatchCreateRequest {
            watch_id,
            ..watching::of_key(ctx.key(&watch_id.to_string()))
        };
        expect::same(
            "id",
            watch.create_and_confirm(request).await?.watch_id,
            watch_id,
        )?;
        client.write(ctx.key(&watch_id.to_string()), "").await?;
        expect::same("id of an event", watch.batch().await?.watch_id, watch_id)?;
    }
    Ok(())
}

async fn assigned_ids_skip_chosen_ones(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    for (watch_id, expected) in [(1, 1), (0, 0), (0, 2), (3, 3), (0, 4)] {
        let request = WatchCreateRequest {
            watch_id,
            ..watching::of_key(ctx.key("k"))
        };
        expect::same(
            "id",
            watch.create_and_confirm(request).await?.watch_id,
            expected,
        )?;
    }
    Ok(())
}

async fn duplicate_id_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = |name: &str| WatchCreateRequest {
        watch_id: 42,
        ..watching::of_key(ctx.key(name))
    };
    let (mut watch, _) = WatchStream::start(&client, request("first")).await?;
    watch.create(request("second"));
    is_refused(&watch.next().await?, DUPLICATE)?;
    client.write(ctx.key("second"), "").await?;
    client.write(ctx.key("first"), "").await?;
    let response = watch.batch().await?;
    expect::same(
        "event of the first watch",
        response.events[0].kv.as_ref().map(|kv| kv.key.clone()),
        Some(ctx.key("first")),
    )
}

async fn empty_range_is_refused(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    for end in ["b", "a"] {
        watch.create(WatchCreateRequest {
            range_end: ctx.key(end),
            ..watching::of_key(ctx.key("b"))
        });
        is_refused(&watch.next().await?, EMPTY)?;
    }
    Ok(())
}

async fn cancelling_is_acknowledged(ctx: CaseContext) -> Result<()> {
    let (mut watch, created) =
        WatchStream::start(&ctx.client()?, watching::of_key(ctx.key("k"))).await?;
    watch.cancel(created.watch_id);
    let response = watch.next().await?;
    let shape = (
        response.canceled,
        response.created,
        response.watch_id,
        response.compact_revision,
    );
    expect::same("shape", shape, (true, false, created.watch_id, 0))?;
    expect::same("reason", response.cancel_reason.as_str(), "")?;
    ensure!(
        expect::header(response.header.as_ref())?.cluster_id != 0,
        "no cluster id: {response:?}"
    );
    Ok(())
}

async fn nothing_comes_after_the_acknowledgement(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut watch = WatchStream::open(&client);
    let gone = watch
        .create_and_confirm(watching::of_key(ctx.key("k")))
        .await?
        .watch_id;
    let stays = watch
        .create_and_confirm(watching::of_key(ctx.key("k")))
        .await?
        .watch_id;
    watch.cancel(gone);
    expect::same("acknowledged", watch.next().await?.watch_id, gone)?;
    for n in 0..5 {
        client.write(ctx.key("k"), n.to_string()).await?;
        expect::same("id", watch.batch().await?.watch_id, stays)?;
    }
    Ok(())
}

/// Creates another watch and checks that no response precedes its confirmation.
async fn is_silent(ctx: &CaseContext, watch: &mut WatchStream) -> Result<()> {
    watch
        .create_and_confirm(watching::of_key(ctx.key("marker")))
        .await
        .map(drop)
}

async fn cancelling_an_unknown_id_is_silent(ctx: CaseContext) -> Result<()> {
    let (mut watch, _) = WatchStream::start(&ctx.client()?, watching::of_key(ctx.key("k"))).await?;
    for watch_id in [99, -1, -7, i64::MIN] {
        watch.cancel(watch_id);
    }
    is_silent(&ctx, &mut watch).await
}

async fn cancelling_a_refused_watch_is_silent(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    watch.create(WatchCreateRequest {
        range_end: ctx.key("a"),
        ..watching::of_key(ctx.key("b"))
    });
    is_refused(&watch.next().await?, EMPTY)?;
    watch.cancel(-1);
    is_silent(&ctx, &mut watch).await
}

async fn cancelled_id_may_be_used_again(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    for _ in 0..3 {
        let request = WatchCreateRequest {
            watch_id: 7,
            ..watching::of_key(ctx.key("k"))
        };
        watch.create_and_confirm(request).await?;
        watch.cancel(7);
        expect::same("acknowledged", watch.next().await?.canceled, true)?;
    }
    Ok(())
}

async fn negative_start_is_refused(ctx: CaseContext) -> Result<()> {
    let mut watch = WatchStream::open(&ctx.client()?);
    for start_revision in [-1, i64::MIN] {
        watch.create(WatchCreateRequest {
            start_revision,
            ..watching::of_key(ctx.key("k"))
        });
        is_refused(
            &watch.next().await?,
            "etcdserver: mvcc: required revision has been compacted",
        )?;
    }
    Ok(())
}

async fn message_without_a_request_is_ignored(ctx: CaseContext) -> Result<()> {
    let (mut watch, _) = WatchStream::start(&ctx.client()?, watching::of_key(ctx.key("k"))).await?;
    watch.stream.send(WatchRequest {
        request_union: None,
    });
    is_silent(&ctx, &mut watch).await
}

async fn unknown_filter_is_ignored(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = WatchCreateRequest {
        filters: vec![9],
        ..watching::of_key(ctx.key("k"))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    client.write(ctx.key("k"), "").await?;
    client.delete(request::delete(ctx.key("k"))).await?;
    watch.events(2).await.map(drop)
}

async fn half_closed_stream_still_delivers(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    watch.stream.half_close();
    for _ in 0..3 {
        client.write(ctx.key("k"), "").await?;
        watch.events(1).await?;
    }
    Ok(())
}

async fn ids_are_per_stream(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (_first, one) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let (_second, two) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    expect::same("ids", (one.watch_id, two.watch_id), (0, 0))
}

async fn refusal_leaves_the_others_alone(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, created) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    watch.create(WatchCreateRequest {
        range_end: Bytes::from_static(b"a"),
        ..watching::of_key("b")
    });
    is_refused(&watch.next().await?, EMPTY)?;
    client.write(ctx.key("k"), "").await?;
    expect::same("id", watch.batch().await?.watch_id, created.watch_id)?;
    // The rejected watch did not consume an id.
    expect::same(
        "next id",
        watch
            .create_and_confirm(watching::of_key(ctx.key("k")))
            .await?
            .watch_id,
        created.watch_id + 1,
    )
}
