//! `KV.Range`: sorting and revision filters, combined with limit and count.

use crate::prelude::*;

cases!("range_sorted";
    Exclusive: every_target_in_every_order, target_without_an_order_ascends, sorting_comes_before_the_limit,
        mod_revision_bounds_are_inclusive, create_revision_bounds_are_inclusive, filters_leave_the_count_alone,
        limit_applies_after_the_filters, filtering_out_everything_does_not_set_more,
        filters_and_sorting_together;
);

/// Keys whose orders by key, version, creation, change and value all differ:
///
/// | key | created | changed | version | value |
/// |---|---|---|---|---|
/// | a | 2nd | 2nd | 2 | z |
/// | b | 3rd | 1st | 1 | x |
/// | c | 1st | 3rd | 3 | y |
async fn different_orders(ctx: &CaseContext) -> Result<(Client, Vec<i64>)> {
    let client = ctx.client()?;
    let mut revisions = Vec::new();
    for (key, value) in [
        ("c", "1"),
        ("a", "1"),
        ("b", "x"),
        ("a", "z"),
        ("c", "2"),
        ("c", "y"),
    ] {
        let response = client.put(request::put(ctx.key(key), value)).await?;
        revisions.push(expect::revision(response.header.as_ref())?);
    }
    Ok((client, revisions))
}

fn names(ctx: &CaseContext, response: &RangeResponse) -> String {
    let start = ctx.prefix().len();
    response
        .kvs
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key[start..]).into_owned())
        .collect()
}

fn sorted(ctx: &CaseContext, target: SortTarget, order: SortOrder) -> RangeRequest {
    RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        ..request::list(&ctx.prefix())
    }
}

const ASCENDING: [(SortTarget, &str); 5] = [
    (SortTarget::Key, "abc"),
    (SortTarget::Version, "bac"),
    (SortTarget::Create, "cab"),
    (SortTarget::Mod, "bac"),
    (SortTarget::Value, "bca"),
];

async fn every_target_in_every_order(ctx: CaseContext) -> Result<()> {
    let (client, _) = different_orders(&ctx).await?;
    for (target, ascending) in ASCENDING {
        let response = client
            .range(sorted(&ctx, target, SortOrder::Ascend))
            .await?;
        expect::same(
            &format!("{target:?} ascending"),
            names(&ctx, &response),
            ascending,
        )?;
        let response = client
            .range(sorted(&ctx, target, SortOrder::Descend))
            .await?;
        let descending: String = ascending.chars().rev().collect();
        expect::same(
            &format!("{target:?} descending"),
            names(&ctx, &response),
            descending,
        )?;
    }
    Ok(())
}

async fn target_without_an_order_ascends(ctx: CaseContext) -> Result<()> {
    let (client, _) = different_orders(&ctx).await?;
    for (target, ascending) in ASCENDING {
        let response = client.range(sorted(&ctx, target, SortOrder::None)).await?;
        expect::same(&format!("{target:?}"), names(&ctx, &response), ascending)?;
    }
    Ok(())
}

async fn sorting_comes_before_the_limit(ctx: CaseContext) -> Result<()> {
    let (client, _) = different_orders(&ctx).await?;
    let request = RangeRequest {
        limit: 1,
        ..sorted(&ctx, SortTarget::Key, SortOrder::Descend)
    };
    let response = client.range(request).await?;
    expect::same(
        "keys",
        (
            names(&ctx, &response).as_str(),
            response.more,
            response.count,
        ),
        ("c", true, 3),
    )?;
    let request = RangeRequest {
        limit: 2,
        ..sorted(&ctx, SortTarget::Value, SortOrder::Ascend)
    };
    let response = client.range(request).await?;
    expect::same(
        "keys",
        (
            names(&ctx, &response).as_str(),
            response.more,
            response.count,
        ),
        ("bc", true, 3),
    )
}

async fn mod_revision_bounds_are_inclusive(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    let all = request::list(&ctx.prefix());
    // b changed at at[2], a at at[3], c at at[5].
    let min = client
        .range(RangeRequest {
            min_mod_revision: at[3],
            ..all.clone()
        })
        .await?;
    expect::same("from a's", names(&ctx, &min), "ac")?;
    let max = client
        .range(RangeRequest {
            max_mod_revision: at[3],
            ..all.clone()
        })
        .await?;
    expect::same("to a's", names(&ctx, &max), "ab")?;
    let both = RangeRequest {
        min_mod_revision: at[3],
        max_mod_revision: at[3],
        ..all
    };
    expect::same("only a's", names(&ctx, &client.range(both).await?), "a")
}

async fn create_revision_bounds_are_inclusive(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    let all = request::list(&ctx.prefix());
    // c was created at at[0], a at at[1], b at at[2].
    let min = client
        .range(RangeRequest {
            min_create_revision: at[1],
            ..all.clone()
        })
        .await?;
    expect::same("from a's", names(&ctx, &min), "ab")?;
    let max = client
        .range(RangeRequest {
            max_create_revision: at[1],
            ..all.clone()
        })
        .await?;
    expect::same("to a's", names(&ctx, &max), "ac")?;
    let both = RangeRequest {
        min_create_revision: at[1],
        max_create_revision: at[1],
        ..all
    };
    expect::same("only a's", names(&ctx, &client.range(both).await?), "a")
}

async fn filters_leave_the_count_alone(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    let response = client
        .range(RangeRequest {
            min_mod_revision: at[5],
            ..request::list(&ctx.prefix())
        })
        .await?;
    expect::same(
        "response",
        (response.kvs.len(), response.count, response.more),
        (1, 3, false),
    )
}

async fn filtering_out_everything_does_not_set_more(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    let request = RangeRequest {
        min_mod_revision: at[5] + 1,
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

async fn limit_applies_after_the_filters(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    // If the limit were applied first, only `a` would reach the filter, and the result would be empty.
    let request = RangeRequest {
        max_mod_revision: at[2],
        limit: 1,
        ..request::list(&ctx.prefix())
    };
    let response = client.range(request).await?;
    expect::same(
        "one left",
        (
            names(&ctx, &response).as_str(),
            response.more,
            response.count,
        ),
        ("b", false, 3),
    )?;
    let request = RangeRequest {
        min_mod_revision: at[3],
        limit: 1,
        ..request::list(&ctx.prefix())
    };
    let response = client.range(request).await?;
    expect::same(
        "two left",
        (
            names(&ctx, &response).as_str(),
            response.more,
            response.count,
        ),
        ("a", true, 3),
    )
}

async fn filters_and_sorting_together(ctx: CaseContext) -> Result<()> {
    let (client, at) = different_orders(&ctx).await?;
    let request = sorted(&ctx, SortTarget::Mod, SortOrder::Descend);
    let request = RangeRequest {
        min_mod_revision: at[3],
        limit: 1,
        ..request
    };
    let response = client.range(request).await?;
    expect::same(
        "response",
        (
            names(&ctx, &response).as_str(),
            response.more,
            response.count,
        ),
        ("c", true, 3),
    )
}
