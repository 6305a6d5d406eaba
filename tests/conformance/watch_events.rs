//! Watch events: contents, order, batching, key ranges and filters.

use crate::prelude::*;

cases!("watch_events";
    Exclusive: put_event_has_the_full_key_value, delete_event_has_only_key_and_revision,
        prev_kv_is_the_value_before, prev_kv_is_sent_only_on_request, every_change_comes_once_in_order,
        revision_arrives_in_one_response, large_revision_arrives_in_one_response,
        direct_writes_to_the_home_are_delivered, each_watch_gets_its_own_events,
        recreated_key_starts_at_version_one, large_revisions_are_fragmented_only_on_request, header_is_never_behind,
        single_key_watch_ignores_other_keys, prefix_watch_selects_matching_keys,
        end_of_zero_byte_is_to_the_last_key, empty_key_to_zero_byte_is_everything, puts_can_be_filtered_out,
        deletions_can_be_filtered_out, all_can_be_filtered_out;
);

fn kv(event: &Event) -> Result<&KeyValue> {
    event.kv.as_ref().context("an event has a key-value")
}

async fn put_event_has_the_full_key_value(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    let (mut watch, created) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    client.write(ctx.key("k"), "1").await?;
    client
        .put(PutRequest {
            lease,
            ..request::put(ctx.key("k"), "2")
        })
        .await?;
    let stored = client
        .range(request::get(ctx.key("k")))
        .await?
        .kvs
        .remove(0);
    let events = watch.events(2).await?;
    expect::same("type", events[1].r#type(), EventType::Put)?;
    expect::same("key-value", kv(&events[1])?, &stored)?;
    expect::same("lease", stored.lease, lease)?;
    expect::same("id", created.watch_id, 0)
}

async fn delete_event_has_only_key_and_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let gone = client.remove(ctx.key("k")).await?;
    let event = watch.events(1).await?.remove(0);
    let expected = KeyValue {
        key: ctx.key("k"),
        mod_revision: gone,
        ..Default::default()
    };
    expect::same(
        "event",
        (event.r#type(), event.kv, event.prev_kv),
        (EventType::Delete, Some(expected), None),
    )
}

async fn prev_kv_is_the_value_before(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = WatchCreateRequest {
        prev_kv: true,
        ..watching::of_key(ctx.key("k"))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    let mut states = vec![None];
    for value in ["1", "2"] {
        client.write(ctx.key("k"), value).await?;
        states.push(client.range(request::get(ctx.key("k"))).await?.kvs.pop());
    }
    client.delete(request::delete(ctx.key("k"))).await?;
    states.push(None);
    client.write(ctx.key("k"), "3").await?;
    let found: Vec<_> = watch
        .events(4)
        .await?
        .into_iter()
        .map(|event| event.prev_kv)
        .collect();
    expect::same("prev_kv", found, states)
}

async fn prev_kv_is_sent_only_on_request(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    let mut watch = WatchStream::open(&client);
    watch
        .create_and_confirm(watching::of_key(ctx.key("k")))
        .await?;
    watch
        .create_and_confirm(WatchCreateRequest {
            prev_kv: true,
            ..watching::of_key(ctx.key("k"))
        })
        .await?;
    client.write(ctx.key("k"), "2").await?;
    for _ in 0..2 {
        let response = watch.batch().await?;
        expect::same(
            "has prev_kv",
            response.events[0].prev_kv.is_some(),
            response.watch_id == 1,
        )?;
    }
    Ok(())
}

async fn every_change_comes_once_in_order(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, created) =
        WatchStream::start(&client, watching::of_prefix(&ctx.prefix())).await?;
    let first = expect::revision(created.header.as_ref())? + 1;
    let writers = (0..8).map(|writer| {
        let client = client.clone();
        let ctx = ctx.clone();
        tokio::spawn(async move {
            for n in 0..40 {
                client
                    .write(ctx.key(&format!("{writer}")), n.to_string())
                    .await?;
            }
            anyhow::Ok(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await??;
    }
    let events = watch.events(320).await?;
    let found: Vec<i64> = events
        .iter()
        .map(|event| kv(event).map(|kv| kv.mod_revision))
        .collect::<Result<_>>()?;
    expect::same("revisions", found, (first..first + 320).collect::<Vec<_>>())
}

async fn revision_arrives_in_one_response(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&ctx.prefix())).await?;
    for round in 0..20 {
        let txn = request::txn(vec![
            request::op_put(ctx.key("z"), round.to_string()),
            request::op_delete(request::delete(ctx.key("a"))),
            request::op_txn(request::txn(vec![request::op_put(
                ctx.key("b"),
                round.to_string(),
            )])),
        ]);
        client.txn(txn).await?;
        let events = watch.batch().await?.events;
        // One response contains all events, in the order of the operations.
        let keys: Vec<Bytes> = events
            .iter()
            .map(|event| kv(event).map(|kv| kv.key.clone()))
            .collect::<Result<_>>()?;
        expect::same("keys", keys, ctx.keys(&["z", "a", "b"]))?;
        client.write(ctx.key("a"), "").await?;
        watch.events(1).await?;
    }
    Ok(())
}

async fn large_revision_arrives_in_one_response(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&ctx.prefix())).await?;
    let puts = |from: usize, n: usize| -> Vec<_> {
        (from..from + n)
            .map(|n| request::op_put(ctx.key(&format!("{n:05}")), "v"))
            .collect()
    };
    let middle = |m: usize| {
        request::txn(
            (0..20)
                .map(|n| request::op_txn(request::txn(puts(m * 1000 + n * 50, 50))))
                .collect(),
        )
    };
    client
        .txn(request::txn(
            (0..5).map(|m| request::op_txn(middle(m))).collect(),
        ))
        .await?;
    let response = watch.batch().await?;
    expect::same("events", response.events.len(), 5000)?;
    let keys: Vec<&Bytes> = response
        .events
        .iter()
        .filter_map(|event| Some(&event.kv.as_ref()?.key))
        .collect();
    expect::same("in the order of operations", keys.is_sorted(), true)
}

async fn direct_writes_to_the_home_are_delivered(ctx: CaseContext) -> Result<()> {
    let home = ctx.target.connect_home()?;
    let (mut watch, _) = WatchStream::start(&ctx.client()?, watching::of_key(ctx.key("k"))).await?;
    let at = home.write(ctx.key("k"), "").await?;
    expect::same("revision", kv(&watch.events(1).await?[0])?.mod_revision, at)
}

async fn each_watch_gets_its_own_events(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut watch = WatchStream::open(&client);
    for name in ["a", "b", "c"] {
        watch
            .create_and_confirm(watching::of_key(ctx.key(name)))
            .await?;
    }
    for (id, name) in ["a", "b", "c"].into_iter().enumerate() {
        client.write(ctx.key(name), "").await?;
        let response = watch.batch().await?;
        expect::same("id", response.watch_id, i64::try_from(id)?)?;
        expect::same("key", &kv(&response.events[0])?.key, &ctx.key(name))?;
    }
    Ok(())
}

async fn recreated_key_starts_at_version_one(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    client.write(ctx.key("k"), "").await?;
    client.delete(request::delete(ctx.key("k"))).await?;
    client.write(ctx.key("k"), "").await?;
    let events = watch.events(3).await?;
    let last = kv(&events[2])?;
    expect::same(
        "version and creation",
        (last.version, last.create_revision),
        (1, last.mod_revision),
    )
}

async fn large_revisions_are_fragmented_only_on_request(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // 1.4 MB of new values and 1.4 MB of previous values exceed etcd's fragment size of 2 MiB.
    let puts = |fill: u8| {
        request::txn(
            (0..10)
                .map(|n| request::op_put(ctx.key(&n.to_string()), vec![fill; 140_000]))
                .collect(),
        )
    };
    client.txn(puts(b'a')).await?;
    let request = WatchCreateRequest {
        prev_kv: true,
        ..watching::of_prefix(&ctx.prefix())
    };
    let (mut unsplit, _) = WatchStream::start(&client, request.clone()).await?;
    let (mut split, _) = WatchStream::start(
        &client,
        WatchCreateRequest {
            fragment: true,
            ..request
        },
    )
    .await?;
    let at = expect::revision(client.txn(puts(b'b')).await?.header.as_ref())?;
    let response = unsplit.batch().await?;
    expect::same(
        "unsplit",
        (response.events.len(), response.fragment),
        (10, false),
    )?;
    let mut events = Vec::new();
    let mut parts = 0;
    loop {
        let response = split.batch().await?;
        expect::same(
            "revision of a part",
            expect::revision(response.header.as_ref())?,
            at,
        )?;
        events.extend(response.events);
        parts += 1;
        if !response.fragment {
            break;
        }
    }
    ensure!(parts > 1, "not split");
    expect::same("events", events, response.events)?;
    client.delete(request::delete_all(&ctx.prefix())).await?;
    Ok(())
}

async fn header_is_never_behind(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let mut latest = 0;
    for _ in 0..20 {
        client.write(ctx.key("k"), "").await?;
        let response = watch.batch().await?;
        let revision = expect::revision(response.header.as_ref())?;
        let newest = response
            .events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.mod_revision))
            .max();
        ensure!(
            newest.is_some_and(|newest| revision >= newest),
            "header {revision}, events to {newest:?}"
        );
        ensure!(revision >= latest, "header {revision} after {latest}");
        latest = revision;
    }
    Ok(())
}

/// Puts `writes` and then `last`. Returns the keys of all events up to `last`.
async fn seen(
    client: &Client,
    watch: &mut WatchStream,
    writes: &[Bytes],
    last: &Bytes,
) -> Result<Vec<Bytes>> {
    for key in writes {
        client.write(key.clone(), "").await?;
    }
    client.write(last.clone(), "").await?;
    let mut keys = Vec::new();
    while keys.last() != Some(last) {
        for event in watch.batch().await?.events {
            keys.push(kv(&event)?.key.clone());
        }
    }
    Ok(keys)
}

async fn single_key_watch_ignores_other_keys(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let others = ctx.keys(&["", "j", "k\0", "ka", "l"]);
    expect::same(
        "seen",
        seen(&client, &mut watch, &others, &ctx.key("k")).await?,
        vec![ctx.key("k")],
    )
}

async fn prefix_watch_selects_matching_keys(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&ctx.key("k"))).await?;
    let writes = ctx.keys(&["j", "k", "k\u{7f}", "l", "kz"]);
    let found = seen(&client, &mut watch, &writes, &ctx.key("k last")).await?;
    expect::same("seen", found, ctx.keys(&["k", "k\u{7f}", "kz", "k last"]))
}

async fn end_of_zero_byte_is_to_the_last_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = WatchCreateRequest {
        range_end: Bytes::from_static(b"\0"),
        ..watching::of_key(ctx.key("k"))
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    let writes = [ctx.key("j"), ctx.key("k"), Bytes::from_static(b"~beyond")];
    let found = seen(&client, &mut watch, &writes, &ctx.key("l")).await?;
    expect::same(
        "seen",
        found,
        vec![ctx.key("k"), Bytes::from_static(b"~beyond"), ctx.key("l")],
    )
}

async fn empty_key_to_zero_byte_is_everything(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for key in [Bytes::new(), Bytes::from_static(b"\0")] {
        let request = WatchCreateRequest {
            range_end: Bytes::from_static(b"\0"),
            ..watching::of_key(key)
        };
        let (mut watch, _) = WatchStream::start(&client, request).await?;
        let writes = [
            Bytes::from_static(b"\0first"),
            Bytes::from_static(b"\xff\xff"),
        ];
        let found = seen(&client, &mut watch, &writes, &ctx.key("k")).await?;
        expect::same("seen", found, [&writes[..], &[ctx.key("k")]].concat())?;
    }
    client.delete(request::delete("\0first")).await?;
    client
        .delete(request::delete(Bytes::from_static(b"\xff\xff")))
        .await?;
    Ok(())
}

/// Puts and deletes `k` and `k2`. Returns the events that a watch with `filters` receives.
async fn filtered(ctx: &CaseContext, filters: &[FilterType]) -> Result<Vec<(EventType, Bytes)>> {
    let client = ctx.client()?;
    let filters = filters.iter().map(|filter| i32::from(*filter)).collect();
    let mut watch = WatchStream::open(&client);
    watch
        .create_and_confirm(WatchCreateRequest {
            filters,
            ..watching::of_prefix(&ctx.key("k"))
        })
        .await?;
    // An event for a second watch on the same stream marks the end.
    let marker = watch
        .create_and_confirm(watching::of_key(ctx.key("marker")))
        .await?
        .watch_id;
    client.write(ctx.key("k"), "").await?;
    client.delete(request::delete(ctx.key("k"))).await?;
    client
        .txn(request::txn(vec![request::op_put(ctx.key("k2"), "")]))
        .await?;
    client.delete(request::delete(ctx.key("k2"))).await?;
    client.write(ctx.key("marker"), "").await?;
    let mut found = Vec::new();
    loop {
        let response = watch.next().await?;
        ensure!(
            !response.events.is_empty(),
            "a response without events: {response:?}"
        );
        if response.watch_id == marker {
            return Ok(found);
        }
        for event in response.events {
            found.push((event.r#type(), kv(&event)?.key.clone()));
        }
    }
}

async fn puts_can_be_filtered_out(ctx: CaseContext) -> Result<()> {
    let expected = vec![
        (EventType::Delete, ctx.key("k")),
        (EventType::Delete, ctx.key("k2")),
    ];
    expect::same(
        "events",
        filtered(&ctx, &[FilterType::Noput]).await?,
        expected,
    )
}

async fn deletions_can_be_filtered_out(ctx: CaseContext) -> Result<()> {
    let expected = vec![
        (EventType::Put, ctx.key("k")),
        (EventType::Put, ctx.key("k2")),
    ];
    expect::same(
        "events",
        filtered(&ctx, &[FilterType::Nodelete]).await?,
        expected,
    )
}

async fn all_can_be_filtered_out(ctx: CaseContext) -> Result<()> {
    expect::same(
        "events",
        filtered(&ctx, &[FilterType::Noput, FilterType::Nodelete]).await?,
        vec![],
    )
}
