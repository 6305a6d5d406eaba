//! The lock and election services.

use crate::prelude::*;

cases!("locks";
    Exclusive: lock_is_a_key_under_its_name, second_locker_waits_for_the_first,
        revoking_the_lease_releases_the_lock, lock_without_lease_is_given_one, unlock_is_idempotent,
        waiting_lock_can_be_cancelled, campaign_makes_a_leader, leader_call_fails_without_a_leader,
        observers_see_every_leader, proclaiming_changes_the_value, resigning_elects_the_next_candidate,
        proclaiming_after_resigning_is_refused;
);

async fn lock_is_a_key_under_its_name(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let lease = client.grant(3600).await?;
    let response = client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease,
        })
        .await?;
    let expected = [&ctx.key("lock")[..], format!("/{lease:x}").as_bytes()].concat();
    expect::same("key", &response.key[..], &expected[..])?;
    ensure!(
        expect::header(response.header.as_ref())?.cluster_id != 0,
        "no cluster id"
    );
    expect::same(
        "lease",
        client.range(request::get(response.key.clone())).await?.kvs[0].lease,
        lease,
    )?;
    client
        .unlock(UnlockRequest {
            key: response.key.clone(),
        })
        .await?;
    expect::same(
        "after",
        client.range(request::get(response.key)).await?.count,
        0,
    )
}

async fn second_locker_waits_for_the_first(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease: client.grant(3600).await?,
        })
        .await?;
    let second = tokio::spawn({
        let name = ctx.key("lock");
        let lease = client.grant(3600).await?;
        let client = client.clone();
        async move { client.lock(LockRequest { name, lease }).await }
    });
    eventually(TIMEOUT, "the second one queues", || async {
        let queued = client.range(request::list(&ctx.key("lock"))).await?.count;
        ensure!(queued == 2, "{queued} in the queue");
        Ok(())
    })
    .await?;
    ensure!(!second.is_finished(), "both clients hold the lock");
    client.unlock(UnlockRequest { key: first.key }).await?;
    within(TIMEOUT, "the second client gets the lock", second).await???;
    Ok(())
}

async fn revoking_the_lease_releases_the_lock(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease: id,
        })
        .await?;
    client.revoke(id).await?;
    let again = client.lock(LockRequest {
        name: ctx.key("lock"),
        lease: client.grant(3600).await?,
    });
    within(TIMEOUT, "the lock is free", again).await??;
    Ok(())
}

async fn lock_without_lease_is_given_one(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease: 0,
        })
        .await?
        .key;
    ensure!(
        client.range(request::get(key.clone())).await?.kvs[0].lease != 0,
        "no lease"
    );
    client.unlock(UnlockRequest { key }).await?;
    Ok(())
}

async fn unlock_is_idempotent(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease: client.grant(3600).await?,
        })
        .await?
        .key;
    client.unlock(UnlockRequest { key: key.clone() }).await?;
    client.unlock(UnlockRequest { key }).await?;
    Ok(())
}

async fn waiting_lock_can_be_cancelled(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client
        .lock(LockRequest {
            name: ctx.key("lock"),
            lease: client.grant(3600).await?,
        })
        .await?;
    let waiting = tokio::spawn({
        let name = ctx.key("lock");
        let lease = client.grant(3600).await?;
        let client = ctx.client()?;
        async move { client.lock(LockRequest { name, lease }).await }
    });
    let queued = |n: i64| {
        let client = client.clone();
        let ctx = ctx.clone();
        eventually(TIMEOUT, "the length of the queue", move || {
            let client = client.clone();
            let ctx = ctx.clone();
            async move {
                let queued = client.range(request::list(&ctx.key("lock"))).await?.count;
                ensure!(queued == n, "{queued} in the queue, not {n}");
                Ok(())
            }
        })
    };
    queued(2).await?;
    // Cancelling the call removes its key from the queue.
    waiting.abort();
    queued(1).await
}

async fn campaign(client: &Client, ctx: &CaseContext, value: &'static str) -> Result<LeaderKey> {
    let request = CampaignRequest {
        name: ctx.key("election"),
        lease: client.grant(3600).await?,
        value: value.into(),
    };
    client
        .campaign(request)
        .await?
        .leader
        .context("the response has no leader key")
}

async fn campaign_makes_a_leader(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let key = campaign(&client, &ctx, "me").await?;
    expect::same("name", &key.name, &ctx.key("election"))?;
    let response = client
        .election_leader(LeaderRequest {
            name: ctx.key("election"),
        })
        .await?;
    let kv = response.kv.context("a leader has a key-value")?;
    let found = (&kv.key, &kv.value[..], kv.create_revision, kv.lease);
    expect::same("leader", found, (&key.key, &b"me"[..], key.rev, key.lease))
}

async fn leader_call_fails_without_a_leader(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .election_leader(LeaderRequest {
            name: ctx.key("election"),
        })
        .await;
    expect::refused(response, Code::Unknown, "election: no leader")
}

async fn observers_see_every_leader(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let leader = campaign(&client, &ctx, "first").await?;
    let mut stream: GrpcStream<LeaderRequest, LeaderResponse> = client.server_stream(
        "/v3electionpb.Election/Observe",
        LeaderRequest {
            name: ctx.key("election"),
        },
    );
    let seen = |response: LeaderResponse| response.kv.map(|kv| kv.value);
    expect::same("at first", seen(stream.next().await?), Some("first".into()))?;
    let proclaim = ProclaimRequest {
        leader: Some(leader.clone()),
        value: "second".into(),
    };
    client.proclaim(proclaim).await?;
    expect::same(
        "proclaimed",
        seen(stream.next().await?),
        Some("second".into()),
    )?;
    client
        .resign(ResignRequest {
            leader: Some(leader),
        })
        .await?;
    campaign(&client, &ctx, "third").await?;
    expect::same("elected", seen(stream.next().await?), Some("third".into()))
}

async fn proclaiming_changes_the_value(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let leader = campaign(&client, &ctx, "before").await?;
    client
        .proclaim(ProclaimRequest {
            leader: Some(leader.clone()),
            value: "after".into(),
        })
        .await?;
    expect::same(
        "value",
        &client.range(request::get(leader.key)).await?.kvs[0].value[..],
        &b"after"[..],
    )
}

async fn resigning_elects_the_next_candidate(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = campaign(&client, &ctx, "first").await?;
    let second = tokio::spawn({
        let client = client.clone();
        let ctx = ctx.clone();
        async move { campaign(&client, &ctx, "second").await }
    });
    client
        .resign(ResignRequest {
            leader: Some(first),
        })
        .await?;
    within(TIMEOUT, "the second one leads", second).await???;
    let leader = client
        .election_leader(LeaderRequest {
            name: ctx.key("election"),
        })
        .await?;
    expect::same(
        "leader",
        leader.kv.map(|kv| kv.value),
        Some("second".into()),
    )
}

async fn proclaiming_after_resigning_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let leader = campaign(&client, &ctx, "me").await?;
    client
        .resign(ResignRequest {
            leader: Some(leader.clone()),
        })
        .await?;
    let late = ProclaimRequest {
        leader: Some(leader),
        value: "late".into(),
    };
    expect::refused(
        client.proclaim(late).await,
        Code::Unknown,
        "election: not leader",
    )
}
