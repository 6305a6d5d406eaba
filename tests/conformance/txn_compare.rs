//! `KV.Txn`: conditions on existing keys, missing keys and ranges.

use crate::prelude::*;

cases!("txn_compare";
    Exclusive: every_target_with_every_relation, missing_key_is_all_zeroes,
        value_comparison_fails_on_a_missing_key, condition_must_hold_for_the_whole_range,
        empty_range_is_a_missing_key, values_compare_as_bytes, all_conditions_must_hold,
        condition_without_a_value_means_zero, unknown_relation_holds, unknown_target_is_equal;
);

const RELATIONS: [CompareResult; 4] = [
    CompareResult::Equal,
    CompareResult::Greater,
    CompareResult::Less,
    CompareResult::NotEqual,
];

async fn holds(client: &Client, condition: Compare) -> Result<bool> {
    Ok(client
        .txn(request::txn_if(vec![condition], vec![], vec![]))
        .await?
        .succeeded)
}

/// Checks all four relations against operands that are equal to, below and above the actual value.
async fn check(
    client: &Client,
    key: &bytes::Bytes,
    union: impl Fn(i64) -> TargetUnion,
) -> Result<()> {
    for (offset, expected) in [
        (0, [true, false, false, false]),
        (-1, [false, true, false, true]),
        (1, [false, false, true, true]),
    ] {
        for (relation, expected) in RELATIONS.into_iter().zip(expected) {
            let condition = request::compare(key.clone(), relation, union(offset));
            let what = format!("{relation:?} at {offset}: {condition:?}");
            expect::same(&what, holds(client, condition).await?, expected)?;
        }
    }
    Ok(())
}

async fn every_target_with_every_relation(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    let key = ctx.key("k");
    client.write(key.clone(), "m").await?;
    client
        .put(PutRequest {
            lease,
            ..request::put(key.clone(), "m")
        })
        .await?;
    let kv = client.range(request::get(key.clone())).await?.kvs.remove(0);
    check(&client, &key, |by| TargetUnion::Version(kv.version + by)).await?;
    check(&client, &key, |by| {
        TargetUnion::CreateRevision(kv.create_revision + by)
    })
    .await?;
    check(&client, &key, |by| {
        TargetUnion::ModRevision(kv.mod_revision + by)
    })
    .await?;
    check(&client, &key, |by| TargetUnion::Lease(kv.lease + by)).await?;
    check(&client, &key, |by| {
        TargetUnion::Value(["l", "m", "n"][usize::try_from(by + 1).unwrap_or(0)].into())
    })
    .await
}

async fn missing_key_is_all_zeroes(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = ctx.key("missing");
    check(&client, &key, TargetUnion::Version).await?;
    check(&client, &key, TargetUnion::CreateRevision).await?;
    check(&client, &key, TargetUnion::ModRevision).await?;
    check(&client, &key, TargetUnion::Lease).await
}

async fn value_comparison_fails_on_a_missing_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for relation in RELATIONS {
        for value in ["", "v"] {
            let condition = request::compare(
                ctx.key("missing"),
                relation,
                TargetUnion::Value(value.into()),
            );
            expect::same(
                &format!("{relation:?} {value:?}"),
                holds(&client, condition).await?,
                false,
            )?;
        }
    }
    Ok(())
}

fn over_all(ctx: &CaseContext, condition: Compare) -> Compare {
    let prefix = ctx.prefix();
    Compare {
        range_end: watching::prefix_end(&prefix),
        key: prefix,
        ..condition
    }
}

async fn condition_must_hold_for_the_whole_range(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let once = || {
        over_all(
            &ctx,
            request::compare("", CompareResult::Equal, TargetUnion::Version(1)),
        )
    };
    expect::same("all once", holds(&client, once()).await?, true)?;
    client.write(ctx.key("b"), "").await?;
    expect::same("one twice", holds(&client, once()).await?, false)?;
    let below = over_all(
        &ctx,
        request::compare("", CompareResult::Less, TargetUnion::Version(3)),
    );
    expect::same("all below three", holds(&client, below).await?, true)
}

async fn empty_range_is_a_missing_key(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let never = over_all(
        &ctx,
        request::compare("", CompareResult::Equal, TargetUnion::Version(0)),
    );
    expect::same("version 0", holds(&client, never).await?, true)?;
    let once = over_all(
        &ctx,
        request::compare("", CompareResult::Greater, TargetUnion::Version(0)),
    );
    expect::same("above 0", holds(&client, once).await?, false)?;
    let value = over_all(
        &ctx,
        request::compare("", CompareResult::NotEqual, TargetUnion::Value("v".into())),
    );
    expect::same("value", holds(&client, value).await?, false)
}

async fn values_compare_as_bytes(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "ab").await?;
    for (other, relation) in [
        ("a", CompareResult::Greater),
        ("abc", CompareResult::Less),
        ("\u{ff}", CompareResult::Less),
    ] {
        let condition = request::compare(ctx.key("k"), relation, TargetUnion::Value(other.into()));
        expect::same(other, holds(&client, condition).await?, true)?;
    }
    Ok(())
}

async fn all_conditions_must_hold(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let version =
        |key, n| request::compare(ctx.key(key), CompareResult::Equal, TargetUnion::Version(n));
    let both = request::txn_if(vec![version("a", 1), version("b", 1)], vec![], vec![]);
    expect::same("both", client.txn(both).await?.succeeded, true)?;
    let one = request::txn_if(vec![version("a", 1), version("b", 2)], vec![], vec![]);
    expect::same("one", client.txn(one).await?.succeeded, false)
}

async fn condition_without_a_value_means_zero(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let mut condition = request::compare(
        ctx.key("missing"),
        CompareResult::Equal,
        TargetUnion::Version(9),
    );
    condition.target_union = None;
    expect::same(
        "nothing given",
        holds(&client, condition.clone()).await?,
        true,
    )?;
    condition.target_union = Some(TargetUnion::ModRevision(9));
    expect::same(
        "another target's value given",
        holds(&client, condition).await?,
        true,
    )
}

async fn unknown_relation_holds(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let mut condition =
        request::compare(ctx.key("a"), CompareResult::Equal, TargetUnion::Version(9));
    condition.result = 9;
    expect::same("holds", holds(&client, condition).await?, true)
}

async fn unknown_target_is_equal(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let mut condition =
        request::compare(ctx.key("a"), CompareResult::Equal, TargetUnion::Version(9));
    condition.target = 9;
    expect::same("equal", holds(&client, condition.clone()).await?, true)?;
    condition.result = CompareResult::Less.into();
    expect::same("less", holds(&client, condition).await?, false)
}
