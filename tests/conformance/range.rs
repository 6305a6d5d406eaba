//! `KV.Range`: key selection, limits, counts and invalid requests.

use crate::prelude::*;

cases!("range";
    Exclusive: key_comes_with_its_metadata, missing_key_returns_nothing, interval_is_half_open,
        prefix_selects_matching_keys, end_of_zero_byte_means_to_the_last_key,
        zero_byte_to_zero_byte_is_everything, end_at_or_below_the_key_is_empty, limit_sets_more,
        unreached_limit_does_not_set_more, negative_limit_is_ignored, keys_only_keeps_the_metadata,
        count_only_returns_no_keys, count_only_ignores_the_limit, limit_does_not_affect_the_count,
        keys_are_bytes_in_byte_order, response_may_exceed_grpc_default_limits,
        serializable_read_matches_an_earlier_linearizable_one, pages_at_one_revision_are_consistent,
        empty_key_is_refused, future_revision_is_refused, unknown_sort_order_is_refused;
    Dedicated: unknown_sort_target_is_refused, unknown_sort_target_inside_a_txn_is_refused;
);

async fn keys_of(client: &Client, request: RangeRequest) -> Result<Vec<Bytes>> {
    Ok(client
        .range(request)
        .await?
        .kvs
        .into_iter()
        .map(|kv| kv.key)
        .collect())
}

async fn key_comes_with_its_metadata(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.write(ctx.key("k"), "1").await?;
    let second = client.write(ctx.key("k"), "2").await?;
    let response = client.range(request::get(ctx.key("k"))).await?;
    expect::same("keys", response.kvs.len(), 1)?;
    let kv = &response.kvs[0];
    expect::same("key", &kv.key, &ctx.key("k"))?;
    expect::same("value", &kv.value[..], &b"2"[..])?;
    let metadata = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
    expect::same("metadata", metadata, (first, second, 2, 0))?;
    expect::same(
        "count and more",
        (response.count, response.more),
        (1, false),
    )
}

async fn missing_key_returns_nothing(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .range(request::get(ctx.key("missing")))
        .await?;
    expect::same(
        "response",
        (response.kvs.len(), response.count, response.more),
        (0, 0, false),
    )?;
    expect::header(response.header.as_ref()).map(drop)
}

async fn interval_is_half_open(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let request = RangeRequest {
        range_end: ctx.key("c"),
        ..request::get(ctx.key("a"))
    };
    expect::same(
        "keys",
        keys_of(&client, request).await?,
        ctx.keys(&["a", "b"]),
    )
}

async fn prefix_selects_matching_keys(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let response = keys_of(&client, request::list(&ctx.prefix())).await?;
    expect::same("keys", response, ctx.keys(&["a", "b", "c"]))
}

async fn end_of_zero_byte_means_to_the_last_key(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    client.write("\u{7f}the last key", "").await?;
    let request = RangeRequest {
        range_end: Bytes::from_static(b"\0"),
        ..request::get(ctx.key("b"))
    };
    let response = client.range(request).await?;
    let found: Vec<Bytes> = response.kvs.iter().map(|kv| kv.key.clone()).collect();
    expect::same("first keys", found[..2].to_vec(), ctx.keys(&["b", "c"]))?;
    expect::same("sorted", found.is_sorted(), true)?;
    expect::same(
        "last",
        found.last(),
        Some(&Bytes::from_static(b"\x7fthe last key")),
    )?;
    expect::same("count", response.count, i64::try_from(found.len())?)
}

async fn zero_byte_to_zero_byte_is_everything(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let zero = Bytes::from_static(b"\0");
    let response = client
        .range(RangeRequest {
            range_end: zero.clone(),
            ..request::get(zero)
        })
        .await?;
    let found: Vec<Bytes> = response.kvs.iter().map(|kv| kv.key.clone()).collect();
    expect::same("sorted", found.is_sorted(), true)?;
    for key in ctx.keys(&["a", "b", "c"]) {
        expect::same("contains the test's keys", found.contains(&key), true)?;
    }
    expect::same("count", response.count, i64::try_from(found.len())?)
}

async fn end_at_or_below_the_key_is_empty(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    for end in ["b", "a"] {
        let request = RangeRequest {
            range_end: ctx.key(end),
            ..request::get(ctx.key("b"))
        };
        let response = client.range(request).await?;
        expect::same(
            "response",
            (response.kvs.len(), response.count, response.more),
            (0, 0, false),
        )?;
    }
    Ok(())
}

async fn limit_sets_more(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let response = client
        .range(RangeRequest {
            limit: 2,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same("response", (response.kvs.len(), response.more), (2, true))
}

async fn unreached_limit_does_not_set_more(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    for limit in [3, 4, 0, i64::MAX] {
        let response = client
            .range(RangeRequest {
                limit,
                ..request::list(&ctx.prefix())
            })
            .await?;
        expect::same(
            "response",
            (response.kvs.len(), response.more, response.count),
            (3, false, 3),
        )?;
    }
    Ok(())
}

async fn negative_limit_is_ignored(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let response = client
        .range(RangeRequest {
            limit: -1,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same(
        "response",
        (response.kvs.len(), response.more, response.count),
        (3, false, 3),
    )
}

async fn limit_does_not_affect_the_count(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let response = client
        .range(RangeRequest {
            limit: 1,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same("response", (response.kvs.len(), response.count), (1, 3))
}

async fn keys_only_keeps_the_metadata(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let full = client.range(request::list(&ctx.prefix())).await?.kvs;
    let bare = client
        .range(RangeRequest {
            keys_only: true,
            ..request::list(&ctx.prefix())
        })
        .await?
        .kvs;
    let mut expected = full;
    expected.iter_mut().for_each(|kv| kv.value.clear());
    expect::same("keys", bare, expected)
}

async fn count_only_returns_no_keys(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let response = client
        .range(RangeRequest {
            count_only: true,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same(
        "response",
        (response.kvs.len(), response.count, response.more),
        (0, 3, false),
    )
}

async fn count_only_ignores_the_limit(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let request = RangeRequest {
        count_only: true,
        limit: 1,
        ..request::list(&ctx.prefix())
    };
    let response = client.range(request).await?;
    expect::same(
        "response",
        (response.kvs.len(), response.count, response.more),
        (0, 3, false),
    )
}

async fn keys_are_bytes_in_byte_order(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let suffixes: [&[u8]; 6] = [b"\0", b"\x01\xff", b" ", b"\x7f", b"\x80", b"\xff\xff"];
    for tail in suffixes.iter().rev() {
        let key = [&ctx.prefix()[..], tail].concat();
        client.write(key, tail.to_vec()).await?;
    }
    let found = client.range(request::list(&ctx.prefix())).await?.kvs;
    let values: Vec<Bytes> = found.into_iter().map(|kv| kv.value).collect();
    expect::same(
        "values in key order",
        values,
        suffixes.map(Bytes::from_static).to_vec(),
    )
}

async fn response_may_exceed_grpc_default_limits(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for n in 0..6 {
        client
            .write(ctx.key(&n.to_string()), vec![n; 1 << 20])
            .await?;
    }
    for serializable in [false, true] {
        let response = client
            .range(RangeRequest {
                serializable,
                ..request::list(&ctx.prefix())
            })
            .await?;
        expect::same(
            "bytes",
            response.kvs.iter().map(|kv| kv.value.len()).sum::<usize>(),
            6 << 20,
        )?;
    }
    client.delete(request::delete_all(&ctx.prefix())).await?;
    Ok(())
}

async fn serializable_read_matches_an_earlier_linearizable_one(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    // After a linearizable read, the connection must not see an older state.
    let fresh = client.range(request::list(&ctx.prefix())).await?;
    let local = client
        .range(RangeRequest {
            serializable: true,
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same("keys", local.kvs, fresh.kvs)
}

async fn pages_at_one_revision_are_consistent(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let unpaged = client.range(request::list(&ctx.prefix())).await?;
    let revision = expect::revision(unpaged.header.as_ref())?;
    let mut request = RangeRequest {
        limit: 1,
        revision,
        ..request::list(&ctx.prefix())
    };
    let mut found = Vec::new();
    loop {
        let page = client.range(request.clone()).await?;
        // Writes between pages must not appear.
        client.write(ctx.key("b"), "later").await?;
        client
            .write(ctx.key(&format!("new{}", found.len())), "later")
            .await?;
        found.extend(page.kvs);
        if !page.more {
            break;
        }
        request.key = [&found[found.len() - 1].key[..], b"\0"].concat().into();
    }
    expect::same("keys", found, unpaged.kvs)
}

async fn empty_key_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let text = "etcdserver: key is not provided";
    for serializable in [false, true] {
        let request = RangeRequest {
            serializable,
            ..request::get("")
        };
        expect::refused(client.range(request).await, Code::InvalidArgument, text)?;
        let request = RangeRequest {
            serializable,
            range_end: "z".into(),
            ..request::get("")
        };
        expect::refused(client.range(request).await, Code::InvalidArgument, text)?;
    }
    Ok(())
}

async fn future_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "").await?;
    let text = "etcdserver: mvcc: required revision is a future revision";
    for revision in [now + 1, i64::MAX] {
        for serializable in [false, true] {
            let request = RangeRequest {
                revision,
                serializable,
                ..request::get(ctx.key("k"))
            };
            expect::refused(client.range(request).await, Code::OutOfRange, text)?;
            let request = RangeRequest {
                revision,
                serializable,
                count_only: true,
                ..request::get(ctx.key("k"))
            };
            expect::refused(client.range(request).await, Code::OutOfRange, text)?;
        }
    }
    Ok(())
}

async fn unknown_sort_order_is_refused(ctx: CaseContext) -> Result<()> {
    let request = RangeRequest {
        sort_order: 9,
        ..request::list(&ctx.prefix())
    };
    let text = "etcdserver: invalid sort option";
    expect::refused(
        ctx.client()?.range(request).await,
        Code::InvalidArgument,
        text,
    )
}

// These two cases need a dedicated target, because they crash etcd 3.4.23.

async fn unknown_sort_target_is_refused(ctx: CaseContext) -> Result<()> {
    let target = ctx.start_target().await?;
    let request = RangeRequest {
        sort_target: 9,
        ..request::list(&ctx.prefix())
    };
    let text = "etcdserver: invalid sort option";
    expect::refused(
        target.connect()?.range(request).await,
        Code::InvalidArgument,
        text,
    )
}

async fn unknown_sort_target_inside_a_txn_is_refused(ctx: CaseContext) -> Result<()> {
    let target = ctx.start_target().await?;
    let read = request::op_range(RangeRequest {
        sort_target: 9,
        ..request::list(&ctx.prefix())
    });
    let text = "etcdserver: invalid sort option";
    for txn in [
        vec![read.clone()],
        vec![request::op_put(ctx.key("k"), ""), read],
    ] {
        expect::refused(
            target.connect()?.txn(request::txn(txn)).await,
            Code::InvalidArgument,
            text,
        )?;
    }
    Ok(())
}
