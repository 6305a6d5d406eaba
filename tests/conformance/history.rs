//! Reads at past revisions, and `KV.Compact`.

use crate::prelude::*;

cases!("history";
    Exclusive: old_revision_shows_the_old_value, negative_revision_is_the_newest,
        deleted_key_is_readable_at_earlier_revisions, recreated_key_starts_at_version_one,
        count_applies_to_the_requested_revision, old_states_can_be_sorted_and_limited,
        only_reads_below_the_compaction_are_refused, repeated_compaction_is_refused,
        future_compaction_is_refused, compaction_creates_no_revision, compaction_keeps_the_current_state,
        physical_compaction_removes_history, compaction_does_not_revive_a_deleted_key,
        compacting_the_current_revision_removes_all_history;
);

fn at_revision(revision: i64, request: RangeRequest) -> RangeRequest {
    RangeRequest {
        revision,
        ..request
    }
}

async fn old_revision_shows_the_old_value(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut revisions = Vec::new();
    for n in 0..4 {
        let response = client
            .put(request::put(ctx.key("k"), n.to_string()))
            .await?;
        revisions.push(expect::revision(response.header.as_ref())?);
    }
    for serializable in [false, true] {
        for (n, revision) in revisions.iter().enumerate() {
            let request = RangeRequest {
                serializable,
                ..at_revision(*revision, request::get(ctx.key("k")))
            };
            let response = client.range(request).await?;
            expect::same(
                "value",
                &response.kvs[0].value[..],
                n.to_string().as_bytes(),
            )?;
            let metadata = (response.kvs[0].mod_revision, response.kvs[0].version);
            expect::same("metadata", metadata, (*revision, i64::try_from(n)? + 1))?;
            expect::same(
                "revision in the header",
                expect::revision(response.header.as_ref())?,
                revisions[3],
            )?;
        }
    }
    Ok(())
}

async fn negative_revision_is_the_newest(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    for revision in [-1, i64::MIN] {
        let response = client
            .range(at_revision(revision, request::get(ctx.key("k"))))
            .await?;
        expect::same("keys", response.kvs.len(), 1)?;
    }
    Ok(())
}

async fn deleted_key_is_readable_at_earlier_revisions(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let created = client.write(ctx.key("k"), "1").await?;
    let gone = client.remove(ctx.key("k")).await?;
    expect::same(
        "then",
        client
            .range(at_revision(created, request::get(ctx.key("k"))))
            .await?
            .kvs
            .len(),
        1,
    )?;
    expect::same(
        "after",
        client
            .range(at_revision(gone, request::get(ctx.key("k"))))
            .await?
            .kvs
            .len(),
        0,
    )?;
    expect::same(
        "before",
        client
            .range(at_revision(created - 1, request::get(ctx.key("k"))))
            .await?
            .kvs
            .len(),
        0,
    )?;
    expect::same(
        "now",
        client.range(request::get(ctx.key("k"))).await?.kvs.len(),
        0,
    )
}

async fn recreated_key_starts_at_version_one(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "1").await?;
    client.write(ctx.key("k"), "2").await?;
    client.delete(request::delete(ctx.key("k"))).await?;
    let again = client.write(ctx.key("k"), "3").await?;
    let kv = client
        .range(request::get(ctx.key("k")))
        .await?
        .kvs
        .remove(0);
    expect::same(
        "metadata",
        (kv.create_revision, kv.mod_revision, kv.version),
        (again, again, 1),
    )
}

async fn count_applies_to_the_requested_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut revisions = Vec::new();
    for name in ["a", "b", "c"] {
        let response = client.put(request::put(ctx.key(name), "")).await?;
        revisions.push(expect::revision(response.header.as_ref())?);
    }
    client.delete(request::delete(ctx.key("a"))).await?;
    for (n, revision) in revisions.into_iter().enumerate() {
        let request = RangeRequest {
            count_only: true,
            ..at_revision(revision, request::list(&ctx.prefix()))
        };
        expect::same(
            "count",
            client.range(request).await?.count,
            i64::try_from(n)? + 1,
        )?;
    }
    Ok(())
}

async fn old_states_can_be_sorted_and_limited(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let then = expect::revision(
        client
            .range(request::list(&ctx.prefix()))
            .await?
            .header
            .as_ref(),
    )?;
    client.write(ctx.key("d"), "").await?;
    client.delete(request::delete(ctx.key("c"))).await?;
    let request = RangeRequest {
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        ..request::list(&ctx.prefix())
    };
    let response = client.range(at_revision(then, request)).await?;
    let found: Vec<_> = response.kvs.iter().map(|kv| kv.key.clone()).collect();
    expect::same("keys", found, ctx.keys(&["c", "b"]))?;
    expect::same("more and count", (response.more, response.count), (true, 3))
}

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Writes `k` five times and returns the revisions.
async fn put_five_versions(ctx: &CaseContext) -> Result<(Client, Vec<i64>)> {
    let client = ctx.client()?;
    let mut revisions = Vec::new();
    for n in 0..5 {
        let response = client
            .put(request::put(ctx.key("k"), n.to_string()))
            .await?;
        revisions.push(expect::revision(response.header.as_ref())?);
    }
    Ok((client, revisions))
}

async fn only_reads_below_the_compaction_are_refused(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    client.compact_at(at[2]).await?;
    for serializable in [false, true] {
        for count_only in [false, true] {
            let request = |revision| RangeRequest {
                revision,
                serializable,
                count_only,
                ..request::get(ctx.key("k"))
            };
            expect::refused(
                client.range(request(at[1])).await,
                Code::OutOfRange,
                COMPACTED,
            )?;
            expect::refused(client.range(request(1)).await, Code::OutOfRange, COMPACTED)?;
            expect::same("at it", client.range(request(at[2])).await?.count, 1)?;
        }
    }
    let old = client
        .range(RangeRequest {
            revision: at[2],
            ..request::get(ctx.key("k"))
        })
        .await?;
    expect::same("value at it", &old.kvs[0].value[..], &b"2"[..])
}

async fn repeated_compaction_is_refused(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    client.compact_at(at[2]).await?;
    for revision in [at[2], at[1], 1, 0, -1] {
        expect::refused(
            client.compact_at(revision).await,
            Code::OutOfRange,
            COMPACTED,
        )?;
    }
    client.compact_at(at[3]).await?;
    Ok(())
}

async fn future_compaction_is_refused(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    let text = "etcdserver: mvcc: required revision is a future revision";
    expect::refused(client.compact_at(at[4] + 1).await, Code::OutOfRange, text)?;
    let old = client
        .range(RangeRequest {
            revision: at[3],
            ..request::get(ctx.key("k"))
        })
        .await?;
    expect::same("nothing compacted", old.count, 1)
}

async fn compaction_creates_no_revision(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    let response = client.compact_at(at[1]).await?;
    expect::same(
        "revision in the response",
        expect::revision(response.header.as_ref())?,
        at[4],
    )?;
    let after = client.range(request::get(ctx.key("k"))).await?;
    expect::same(
        "revision after",
        expect::revision(after.header.as_ref())?,
        at[4],
    )
}

async fn compaction_keeps_the_current_state(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    let before = client.range(request::list(&ctx.prefix())).await?.kvs;
    client.compact_at(at[4]).await?;
    expect::same(
        "keys",
        client.range(request::list(&ctx.prefix())).await?.kvs,
        before,
    )
}

async fn physical_compaction_removes_history(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    client
        .compact(CompactionRequest {
            revision: at[2],
            physical: true,
        })
        .await?;
    let request = RangeRequest {
        revision: at[1],
        ..request::get(ctx.key("k"))
    };
    expect::refused(client.range(request).await, Code::OutOfRange, COMPACTED)
}

async fn compaction_does_not_revive_a_deleted_key(ctx: CaseContext) -> Result<()> {
    let (client, _) = put_five_versions(&ctx).await?;
    let gone = client.remove(ctx.key("k")).await?;
    client.compact_at(gone).await?;
    for revision in [gone, 0] {
        let response = client
            .range(RangeRequest {
                revision,
                ..request::get(ctx.key("k"))
            })
            .await?;
        expect::same("keys", response.count, 0)?;
    }
    Ok(())
}

async fn compacting_the_current_revision_removes_all_history(ctx: CaseContext) -> Result<()> {
    let (client, at) = put_five_versions(&ctx).await?;
    client.compact_at(at[4]).await?;
    let request = RangeRequest {
        revision: at[3],
        ..request::get(ctx.key("k"))
    };
    expect::refused(client.range(request).await, Code::OutOfRange, COMPACTED)?;
    let next = client.write(ctx.key("k"), "next").await?;
    let old = client
        .range(RangeRequest {
            revision: next - 1,
            ..request::get(ctx.key("k"))
        })
        .await?;
    expect::same("value at it", &old.kvs[0].value[..], &b"4"[..])
}
