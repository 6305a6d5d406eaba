//! Watches that start at a past, future or compacted revision.

use crate::prelude::*;

cases!("watch_history";
    Exclusive: history_precedes_live_events, start_is_inclusive, old_events_carry_old_prev_kv,
        thousands_of_old_revisions_come_in_order, past_revisions_are_not_split,
        future_start_delivers_nothing_below, start_below_the_compaction_is_cancelled,
        start_at_the_compaction_is_allowed, deletion_at_the_compaction_is_seen,
        prev_kv_before_the_compaction_is_absent, compaction_does_not_cancel_a_synced_watch,
        starting_while_others_write_misses_nothing;
);

fn from(start_revision: i64, request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        ..request
    }
}

fn revisions(events: &[Event]) -> Vec<i64> {
    events
        .iter()
        .filter_map(|event| Some(event.kv.as_ref()?.mod_revision))
        .collect()
}

async fn write(client: &Client, ctx: &CaseContext, n: usize) -> Result<Vec<i64>> {
    let mut revisions = Vec::new();
    for n in 0..n {
        let response = client
            .put(request::put(ctx.key("k"), n.to_string()))
            .await?;
        revisions.push(expect::revision(response.header.as_ref())?);
    }
    Ok(revisions)
}

async fn history_precedes_live_events(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut expected = write(&client, &ctx, 5).await?;
    let (mut watch, _) =
        WatchStream::start(&client, from(expected[0], watching::of_key(ctx.key("k")))).await?;
    expected.extend(write(&client, &ctx, 5).await?);
    expect::same("revisions", revisions(&watch.events(10).await?), expected)
}

async fn start_is_inclusive(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = write(&client, &ctx, 4).await?;
    let (mut watch, _) =
        WatchStream::start(&client, from(at[2], watching::of_key(ctx.key("k")))).await?;
    expect::same(
        "revisions",
        revisions(&watch.events(2).await?),
        at[2..].to_vec(),
    )
}

async fn old_events_carry_old_prev_kv(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = write(&client, &ctx, 4).await?;
    client.delete(request::delete(ctx.key("k"))).await?;
    let request = WatchCreateRequest {
        prev_kv: true,
        ..from(at[0], watching::of_key(ctx.key("k")))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    let events = watch.events(5).await?;
    expect::same("first", events[0].prev_kv.is_none(), true)?;
    for pair in events.windows(2) {
        expect::same("prev_kv is the event before", &pair[1].prev_kv, &pair[0].kv)?;
    }
    Ok(())
}

async fn thousands_of_old_revisions_come_in_order(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut writers = Vec::new();
    let first = client.revision().await? + 1;
    for writer in 0..16 {
        let client = client.clone();
        let ctx = ctx.clone();
        writers.push(tokio::spawn(async move {
            for n in 0..160 {
                client
                    .write(ctx.key(&writer.to_string()), n.to_string())
                    .await?;
            }
            anyhow::Ok(())
        }));
    }
    for writer in writers {
        writer.await??;
    }
    let (mut watch, _) =
        WatchStream::start(&client, from(first, watching::of_prefix(&ctx.prefix()))).await?;
    let events = watch.events(2560).await?;
    expect::same(
        "revisions",
        revisions(&events),
        (first..first + 2560).collect::<Vec<_>>(),
    )
}

async fn past_revisions_are_not_split(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut first = None;
    for round in 0..300 {
        let puts = (0..7)
            .map(|n| request::op_put(ctx.key(&n.to_string()), round.to_string()))
            .collect();
        let at = expect::revision(client.txn(request::txn(puts)).await?.header.as_ref())?;
        first.get_or_insert(at);
    }
    let first = first.context("rounds were written")?;
    let (mut watch, _) =
        WatchStream::start(&client, from(first, watching::of_prefix(&ctx.prefix()))).await?;
    let mut next = first;
    while next < first + 300 {
        let found = revisions(&watch.batch().await?.events);
        let count = i64::try_from(found.len())?;
        ensure!(count % 7 == 0, "{count} events: a revision of 7 is split");
        let expected: Vec<i64> = (0..count).map(|n| next + n / 7).collect();
        expect::same("revisions", found, expected)?;
        next += count / 7;
    }
    Ok(())
}

async fn future_start_delivers_nothing_below(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.revision().await?;
    let (mut watch, created) =
        WatchStream::start(&client, from(now + 4, watching::of_key(ctx.key("k")))).await?;
    expect::same("revision", expect::revision(created.header.as_ref())?, now)?;
    write(&client, &ctx, 5).await?;
    expect::same(
        "revisions",
        revisions(&watch.events(2).await?),
        vec![now + 4, now + 5],
    )
}

async fn start_below_the_compaction_is_cancelled(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = write(&client, &ctx, 5).await?;
    client.compact_at(at[3]).await?;
    for start in [at[2], at[0], 1] {
        // Clients expect the confirmation before the cancellation.
        let (mut watch, created) =
            WatchStream::start(&client, from(start, watching::of_key(ctx.key("k")))).await?;
        let response = watch.next().await?;
        let shape = (
            response.canceled,
            response.created,
            response.watch_id,
            response.compact_revision,
            response.events.len(),
        );
        expect::same("shape", shape, (true, false, created.watch_id, at[3], 0))?;
        expect::same("reason", response.cancel_reason.as_str(), "")?;
        ensure!(
            expect::header(response.header.as_ref())?.cluster_id != 0,
            "no cluster id: {response:?}"
        );
        // The stream stays usable.
        watch
            .create_and_confirm(WatchCreateRequest {
                watch_id: 0,
                ..watching::of_key(ctx.key("k"))
            })
            .await?;
        client.write(ctx.key("k"), "").await?;
        watch.events(1).await?;
    }
    Ok(())
}

async fn start_at_the_compaction_is_allowed(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = write(&client, &ctx, 5).await?;
    client.compact_at(at[3]).await?;
    let (mut watch, _) =
        WatchStream::start(&client, from(at[3], watching::of_key(ctx.key("k")))).await?;
    expect::same(
        "revisions",
        revisions(&watch.events(2).await?),
        at[3..].to_vec(),
    )
}

async fn deletion_at_the_compaction_is_seen(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    write(&client, &ctx, 2).await?;
    let gone = client.remove(ctx.key("k")).await?;
    client.write(ctx.key("other"), "").await?;
    client
        .compact(CompactionRequest {
            revision: gone,
            physical: true,
        })
        .await?;
    let (mut watch, _) =
        WatchStream::start(&client, from(gone, watching::of_prefix(&ctx.prefix()))).await?;
    let mut events = Vec::new();
    while !revisions(&events).contains(&(gone + 1)) {
        events.extend(watch.batch().await?.events);
    }
    expect::same("revisions", revisions(&events), vec![gone, gone + 1])?;
    expect::same("type", events[0].r#type(), EventType::Delete)
}

async fn prev_kv_before_the_compaction_is_absent(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let at = write(&client, &ctx, 4).await?;
    client.compact_at(at[2]).await?;
    let request = WatchCreateRequest {
        prev_kv: true,
        ..from(at[2], watching::of_key(ctx.key("k")))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    let events = watch.events(2).await?;
    expect::same("at the compaction", &events[0].prev_kv, &None)?;
    expect::same("after it", &events[1].prev_kv, &events[0].kv)
}

async fn compaction_does_not_cancel_a_synced_watch(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let at = write(&client, &ctx, 3).await?;
    expect::same("before", revisions(&watch.events(3).await?), at.clone())?;
    client.compact_at(at[2]).await?;
    let after = write(&client, &ctx, 2).await?;
    expect::same("after", revisions(&watch.events(2).await?), after)
}

async fn starting_while_others_write_misses_nothing(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = write(&client, &ctx, 1).await?[0];
    let writer = {
        let client = client.clone();
        let ctx = ctx.clone();
        tokio::spawn(async move { write(&client, &ctx, 400).await })
    };
    let mut streams = Vec::new();
    while !writer.is_finished() && streams.len() < 40 {
        let request = from(first, watching::of_key(ctx.key("k")));
        streams.push(WatchStream::start(&client, request).await?.0);
    }
    let last = *writer.await??.last().context("it wrote")?;
    for mut watch in streams {
        let mut next = first;
        while next <= last {
            for revision in revisions(&watch.batch().await?.events) {
                expect::same("revision", revision, next)?;
                next += 1;
            }
        }
    }
    Ok(())
}
