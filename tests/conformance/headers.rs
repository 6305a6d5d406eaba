//! Response headers: cluster id, member id, raft term and revision.

use crate::prelude::*;

cases!("headers";
    Exclusive: cluster_id_is_constant_and_nonzero, member_id_is_constant_per_connection,
        term_is_nonzero_and_monotonic, lease_calls_carry_the_current_revision,
        cluster_calls_carry_no_revision, defragment_has_no_header, revision_is_monotonic_per_connection,
        calls_without_changes_create_no_revision;
);

/// Makes one call of every kind and returns the headers.
async fn collect_headers(
    ctx: &CaseContext,
    client: &Client,
) -> Result<Vec<(&'static str, ResponseHeader)>> {
    let lease = client.lease_grant(request::lease(3600)).await?;
    let lookup = LeaseTimeToLiveRequest {
        id: lease.id,
        keys: false,
    };
    let (_watching, created) = WatchStream::start(client, watching::of_key(ctx.key("k"))).await?;
    let range = |serializable| {
        client.range(RangeRequest {
            serializable,
            ..request::get(ctx.key("k"))
        })
    };
    let headers = [
        (
            "put",
            client.put(request::put(ctx.key("k"), "")).await?.header,
        ),
        ("range", range(false).await?.header),
        ("serializable range", range(true).await?.header),
        (
            "delete",
            client.delete(request::delete(ctx.key("k"))).await?.header,
        ),
        (
            "txn",
            client
                .txn(request::txn(vec![request::op_put(ctx.key("k"), "")]))
                .await?
                .header,
        ),
        (
            "read-only txn",
            client
                .txn(request::txn(vec![request::op_range(request::get("k"))]))
                .await?
                .header,
        ),
        ("lease grant", lease.header),
        (
            "time to live",
            client.lease_time_to_live(lookup).await?.header,
        ),
        (
            "leases",
            client.lease_leases(LeaseLeasesRequest {}).await?.header,
        ),
        ("watch", created.header),
        (
            "member list",
            client
                .member_list(MemberListRequest::default())
                .await?
                .header,
        ),
        ("status", client.status(StatusRequest {}).await?.header),
    ];
    headers
        .into_iter()
        .map(|(call, header)| Ok((call, *expect::header(header.as_ref())?)))
        .collect()
}

async fn cluster_id_is_constant_and_nonzero(ctx: CaseContext) -> Result<()> {
    let mut clusters = BTreeSet::new();
    for _ in 0..2 {
        for (call, header) in collect_headers(&ctx, &ctx.client()?).await? {
            ensure!(header.cluster_id != 0, "{call} has no cluster id");
            clusters.insert(header.cluster_id);
        }
    }
    expect::same("cluster ids", clusters.len(), 1)
}

async fn member_id_is_constant_per_connection(ctx: CaseContext) -> Result<()> {
    let headers = collect_headers(&ctx, &ctx.client()?).await?;
    let members: BTreeSet<u64> = headers.iter().map(|(_, header)| header.member_id).collect();
    ensure!(!members.contains(&0), "a member id of zero: {headers:?}");
    expect::same("members that answered", members.len(), 1)
}

async fn term_is_nonzero_and_monotonic(ctx: CaseContext) -> Result<()> {
    let mut term = 1;
    for (call, header) in collect_headers(&ctx, &ctx.client()?).await? {
        ensure!(
            header.raft_term >= term,
            "{call}: term {} after {term}",
            header.raft_term
        );
        term = header.raft_term;
    }
    Ok(())
}

async fn lease_calls_carry_the_current_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "1").await?;
    let lease = client.lease_grant(request::lease(3600)).await?;
    expect::same("grant", expect::revision(lease.header.as_ref())?, now)?;
    let lookup = LeaseTimeToLiveRequest {
        id: lease.id,
        keys: false,
    };
    let found = client.lease_time_to_live(lookup).await?;
    expect::same(
        "time to live",
        expect::revision(found.header.as_ref())?,
        now,
    )
}

async fn cluster_calls_carry_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for linearizable in [false, true] {
        let response = client
            .member_list(MemberListRequest { linearizable })
            .await?;
        expect::same("revision", expect::revision(response.header.as_ref())?, 0)?;
    }
    Ok(())
}

async fn defragment_has_no_header(ctx: CaseContext) -> Result<()> {
    expect::same(
        "header",
        ctx.client()?.defragment(DefragmentRequest {}).await?.header,
        None,
    )
}

async fn revision_is_monotonic_per_connection(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let writer = ctx.client()?;
    let mut latest = 0;
    for n in 0..60 {
        let response = if n % 3 == 0 {
            client.put(request::put(ctx.key("k"), "")).await?.header
        } else {
            // Mix in writes of another client, and both kinds of read.
            writer.write(ctx.key("k"), "").await?;
            client
                .range(RangeRequest {
                    serializable: n % 3 == 1,
                    ..request::get(ctx.key("k"))
                })
                .await?
                .header
        };
        let revision = expect::revision(response.as_ref())?;
        ensure!(
            revision >= latest,
            "revision {revision} after {latest} on one connection"
        );
        latest = revision;
    }
    Ok(())
}

async fn calls_without_changes_create_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let before = client.write(ctx.key("k"), "1").await?;
    let lease = client.grant(3600).await?;
    client.delete(request::delete(ctx.key("missing"))).await?;
    client.revoke(lease).await?;
    let put = request::op_put(ctx.key("k"), "");
    client
        .txn(request::txn_if(
            vec![request::unchanged_since(ctx.key("k"), 1)],
            vec![put],
            vec![],
        ))
        .await?;
    let compaction = CompactionRequest {
        revision: before,
        physical: false,
    };
    client.compact(compaction).await?;
    let after = client.write(ctx.key("k"), "2").await?;
    expect::same("revision of the next change", after, before + 1)
}
