//! Leases: grant, time to live, revoke and expiry.

use crate::prelude::*;

cases!("lease";
    Exclusive: server_chooses_an_id, chosen_id_is_kept, id_is_granted_once, short_ttl_is_raised,
        longest_ttl_is_nine_billion_seconds, longer_ttl_is_refused, time_to_live_of_a_lease,
        time_to_live_lists_keys_on_request, time_to_live_of_an_unknown_lease_is_minus_one,
        revoking_deletes_the_keys_in_one_revision, revoking_without_keys_uses_no_revision,
        revoking_an_unknown_lease_is_refused, leases_are_listed, key_belongs_to_its_latest_lease,
        negative_id_is_accepted;
    Shared: expiry_deletes_the_keys_in_one_revision;
);

const NOT_FOUND: &str = "etcdserver: requested lease not found";

async fn attach(client: &Client, ctx: &CaseContext, name: &str, lease: i64) -> Result<()> {
    client
        .put(PutRequest {
            lease,
            ..request::put(ctx.key(name), "")
        })
        .await?;
    Ok(())
}

async fn server_chooses_an_id(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.grant(3600).await?;
    let second = client.grant(3600).await?;
    ensure!(
        first > 0 && second > 0 && first != second,
        "ids {first} and {second}"
    );
    let response = client.lease_grant(request::lease(3600)).await?;
    expect::same(
        "ttl and error",
        (response.ttl, response.error.as_str()),
        (3600, ""),
    )
}

async fn chosen_id_is_kept(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = 0x1234_5601;
    let response = client
        .lease_grant(LeaseGrantRequest { ttl: 3600, id })
        .await?;
    expect::same("id", response.id, id)
}

async fn id_is_granted_once(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = LeaseGrantRequest {
        ttl: 3600,
        id: 0x1234_5602,
    };
    client.lease_grant(request).await?;
    let again = client.lease_grant(request).await;
    expect::refused(
        again,
        Code::FailedPrecondition,
        "etcdserver: lease already exists",
    )?;
    client.revoke(request.id).await?;
    client.lease_grant(request).await?;
    Ok(())
}

async fn short_ttl_is_raised(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let least = client.lease_grant(request::lease(0)).await?.ttl;
    ensure!((1..=5).contains(&least), "the shortest lease is {least} s");
    for ttl in [-7, i64::MIN] {
        expect::same(
            "raised",
            client.lease_grant(request::lease(ttl)).await?.ttl,
            least,
        )?;
    }
    expect::same(
        "kept",
        client.lease_grant(request::lease(least + 1)).await?.ttl,
        least + 1,
    )
}

async fn longest_ttl_is_nine_billion_seconds(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let response = client.lease_grant(request::lease(9_000_000_000)).await?;
    expect::same("ttl", response.ttl, 9_000_000_000)?;
    client.revoke(response.id).await?;
    Ok(())
}

async fn longer_ttl_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    for ttl in [9_000_000_001, i64::MAX] {
        let response = client.lease_grant(request::lease(ttl)).await;
        expect::refused(
            response,
            Code::OutOfRange,
            "etcdserver: too large lease TTL",
        )?;
    }
    Ok(())
}

async fn time_to_live_of_a_lease(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    attach(&client, &ctx, "k", id).await?;
    let response = client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
        .await?;
    expect::same(
        "lease",
        (response.id, response.granted_ttl, response.keys.len()),
        (id, 3600, 0),
    )?;
    ensure!(
        (3570..=3600).contains(&response.ttl),
        "{} s are left of 3600",
        response.ttl
    );
    Ok(())
}

async fn time_to_live_lists_keys_on_request(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    for name in ["b", "a", "c"] {
        attach(&client, &ctx, name, id).await?;
    }
    client.delete(request::delete(ctx.key("c"))).await?;
    let mut keys = client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
        .await?
        .keys;
    // etcd returns the keys in hash map order.
    keys.sort();
    expect::same("keys", keys, ctx.keys(&["a", "b"]))
}

async fn time_to_live_of_an_unknown_lease_is_minus_one(ctx: CaseContext) -> Result<()> {
    let id = 0x1234_5603;
    let response = ctx
        .client()?
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
        .await?;
    expect::same(
        "lease",
        (
            response.id,
            response.ttl,
            response.granted_ttl,
            response.keys.len(),
        ),
        (id, -1, 0, 0),
    )
}

async fn revoking_deletes_the_keys_in_one_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    for name in ["b", "a", "c"] {
        attach(&client, &ctx, name, id).await?;
    }
    let before = client.revision().await?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&ctx.prefix())).await?;
    let response = client.revoke(id).await?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before + 1,
    )?;
    let events = watch.batch().await?.events;
    let keys: Vec<_> = events
        .iter()
        .filter_map(|event| Some(event.kv.as_ref()?.key.clone()))
        .collect();
    expect::same(
        "keys, sorted, in one response",
        keys,
        ctx.keys(&["a", "b", "c"]),
    )?;
    expect::same(
        "left",
        client.range(request::list(&ctx.prefix())).await?.count,
        0,
    )
}

async fn revoking_without_keys_uses_no_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    let before = client.revision().await?;
    let response = client.revoke(id).await?;
    expect::same(
        "revision",
        expect::revision(response.header.as_ref())?,
        before,
    )
}

async fn revoking_an_unknown_lease_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let response = client.revoke(0x1234_5604).await;
    expect::refused(response, Code::NotFound, NOT_FOUND)?;
    let response = client.revoke(0).await;
    expect::refused(response, Code::NotFound, NOT_FOUND)
}

async fn leases_are_listed(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.grant(3600).await?;
    let second = client.grant(3600).await?;
    client.revoke(second).await?;
    let listed: Vec<i64> = client
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .leases
        .iter()
        .map(|lease| lease.id)
        .collect();
    expect::same(
        "listed",
        (listed.contains(&first), listed.contains(&second)),
        (true, false),
    )
}

async fn key_belongs_to_its_latest_lease(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.grant(3600).await?;
    let second = client.grant(3600).await?;
    attach(&client, &ctx, "k", first).await?;
    attach(&client, &ctx, "k", second).await?;
    client.revoke(first).await?;
    expect::same(
        "after the first",
        client.range(request::get(ctx.key("k"))).await?.count,
        1,
    )?;
    client.revoke(second).await?;
    expect::same(
        "after the second",
        client.range(request::get(ctx.key("k"))).await?.count,
        0,
    )
}

async fn negative_id_is_accepted(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = -0x1234_5605;
    expect::same(
        "id",
        client
            .lease_grant(LeaseGrantRequest { ttl: 3600, id })
            .await?
            .id,
        id,
    )?;
    attach(&client, &ctx, "k", id).await?;
    expect::same(
        "lease",
        client.range(request::get(ctx.key("k"))).await?.kvs[0].lease,
        id,
    )?;
    client.revoke(id).await?;
    Ok(())
}

async fn expiry_deletes_the_keys_in_one_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    // Long enough to attach the keys and create the watch.
    let id = client.grant(5).await?;
    for name in ["b", "a"] {
        attach(&client, &ctx, name, id).await?;
    }
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&ctx.prefix())).await?;
    let response = watch.stream.next_within(TIMEOUT).await?;
    let found: Vec<_> = response
        .events
        .iter()
        .map(|event| (event.r#type(), event.kv.clone()))
        .collect();
    expect::same("events", found.len(), 2)?;
    let revisions: Vec<i64> = found
        .iter()
        .filter_map(|(_, kv)| Some(kv.as_ref()?.mod_revision))
        .collect();
    expect::same("one revision", revisions[0], revisions[1])?;
    let keys: Vec<_> = found
        .iter()
        .filter_map(|(_, kv)| Some(kv.as_ref()?.key.clone()))
        .collect();
    expect::same("keys, sorted", keys, ctx.keys(&["a", "b"]))?;
    expect::same(
        "deleted",
        found.iter().all(|(kind, _)| *kind == EventType::Delete),
        true,
    )?;
    let gone = client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
        .await?;
    expect::same("time to live", gone.ttl, -1)?;
    let late = PutRequest {
        lease: id,
        ..request::put(ctx.key("late"), "")
    };
    expect::refused(client.put(late).await, Code::NotFound, NOT_FOUND)?;
    expect::same(
        "keys",
        client.range(request::list(&ctx.prefix())).await?.count,
        0,
    )
}
