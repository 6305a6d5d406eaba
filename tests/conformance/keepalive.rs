//! `Lease.LeaseKeepAlive`: one response per request, in order. An unknown lease gets TTL 0.

use crate::prelude::*;

cases!("keepalive";
    Exclusive: responses_follow_request_order, unknown_lease_gets_zero_and_the_stream_stays_open,
        revoked_lease_gets_zero, half_close_delivers_pending_responses, responses_are_immediate,
        many_leases_on_one_stream, header_is_filled, member_id_matches_writes, half_close_without_requests;
    Shared: renewed_lease_outlives_its_ttl, lease_expires_without_renewals, renewal_resets_the_ttl;
);

const SHORT_TTL: i64 = 2;

type KeepAlive = GrpcStream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>;

fn keep_alive(client: &Client) -> KeepAlive {
    client.stream("/etcdserverpb.Lease/LeaseKeepAlive")
}

async fn responses_follow_request_order(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let first = client.grant(3600).await?;
    let second = client.grant(200).await?;
    let mut stream = keep_alive(&client);
    let order = [
        (first, 3600),
        (second, 200),
        (first, 3600),
        (first, 3600),
        (second, 200),
    ];
    order
        .iter()
        .for_each(|(id, _)| stream.send(LeaseKeepAliveRequest { id: *id }));
    for expected in order {
        let response = stream.next().await?;
        expect::same("id and ttl", (response.id, response.ttl), expected)?;
    }
    Ok(())
}

async fn unknown_lease_gets_zero_and_the_stream_stays_open(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let known = client.grant(3600).await?;
    let mut stream = keep_alive(&client);
    for (id, ttl) in [(0x2345_6701, 0), (known, 3600), (0, 0)] {
        stream.send(LeaseKeepAliveRequest { id });
        let response = stream.next().await?;
        expect::same("id and ttl", (response.id, response.ttl), (id, ttl))?;
    }
    Ok(())
}

async fn revoked_lease_gets_zero(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    let mut stream = keep_alive(&client);
    stream.send(LeaseKeepAliveRequest { id });
    expect::same("ttl", stream.next().await?.ttl, 3600)?;
    client.revoke(id).await?;
    stream.send(LeaseKeepAliveRequest { id });
    expect::same("ttl", stream.next().await?.ttl, 0)
}

async fn half_close_delivers_pending_responses(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    let mut stream = keep_alive(&client);
    (0..3).for_each(|_| stream.send(LeaseKeepAliveRequest { id }));
    stream.half_close();
    for _ in 0..3 {
        expect::same("ttl", stream.next().await?.ttl, 3600)?;
    }
    expect::same(
        "end",
        stream.wait_for_end(TIMEOUT).await?,
        (Code::Ok, String::new()),
    )
}

async fn half_close_without_requests(ctx: CaseContext) -> Result<()> {
    let mut stream = keep_alive(&ctx.client()?);
    stream.half_close();
    expect::same(
        "end",
        stream.wait_for_end(TIMEOUT).await?,
        (Code::Ok, String::new()),
    )
}

async fn responses_are_immediate(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    let mut stream = keep_alive(&client);
    // A proxy that sends keepalives on a timer takes half a second for each.
    let mut shortest = Duration::MAX;
    for _ in 0..5 {
        let started = Instant::now();
        for _ in 0..3 {
            stream.send(LeaseKeepAliveRequest { id });
            stream.next().await?;
        }
        shortest = shortest.min(started.elapsed());
    }
    ensure!(
        shortest < Duration::from_millis(750),
        "three took {shortest:?}"
    );
    Ok(())
}

async fn many_leases_on_one_stream(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut leases = Vec::new();
    for n in 0..50 {
        leases.push((client.grant(3600 + n).await?, 3600 + n));
    }
    let mut stream = keep_alive(&client);
    leases
        .iter()
        .for_each(|(id, _)| stream.send(LeaseKeepAliveRequest { id: *id }));
    for expected in leases {
        let response = stream.next().await?;
        expect::same("id and ttl", (response.id, response.ttl), expected)?;
    }
    Ok(())
}

/// Returns the headers of a put and of a keepalive that follows it.
async fn written_and_renewed(ctx: &CaseContext) -> Result<(ResponseHeader, ResponseHeader)> {
    let client = ctx.client()?;
    let id = client.grant(3600).await?;
    let put = client.put(request::put(ctx.key("k"), "")).await?;
    let mut stream = keep_alive(&client);
    stream.send(LeaseKeepAliveRequest { id });
    let response = stream.next().await?;
    Ok((
        *expect::header(put.header.as_ref())?,
        *expect::header(response.header.as_ref())?,
    ))
}

async fn header_is_filled(ctx: CaseContext) -> Result<()> {
    let (written, renewed) = written_and_renewed(&ctx).await?;
    ensure!(renewed.member_id != 0, "no member id");
    expect::same("cluster", renewed.cluster_id, written.cluster_id)?;
    expect::same("term", renewed.raft_term, written.raft_term)?;
    expect::same("revision", renewed.revision, written.revision)
}

async fn member_id_matches_writes(ctx: CaseContext) -> Result<()> {
    let (written, renewed) = written_and_renewed(&ctx).await?;
    ensure!(
        renewed.member_id == written.member_id,
        "keepalives and writes have different member ids"
    );
    Ok(())
}

async fn remaining_ttl(client: &Client, id: i64) -> Result<i64> {
    Ok(client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
        .await?
        .ttl)
}

async fn renewed_lease_outlives_its_ttl(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut renewed = Instant::now();
    let mut id = client.grant(SHORT_TTL).await?;
    let mut stream = keep_alive(&client);
    let mut started = Instant::now();
    // Renew for three times the TTL.
    while started.elapsed() < Duration::from_secs(6) {
        let sent = Instant::now();
        stream.send(LeaseKeepAliveRequest { id });
        let ttl = stream.next().await?.ttl;
        if ttl == 0 {
            // Expiry is correct only if the test machine stalled for a whole TTL.
            ensure!(
                renewed.elapsed() >= Duration::from_secs(SHORT_TTL.unsigned_abs()),
                "the lease expired {:?} after a renewal",
                renewed.elapsed()
            );
            id = client.grant(SHORT_TTL).await?;
            started = Instant::now();
        }
        renewed = sent;
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    Ok(())
}

async fn lease_expires_without_renewals(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(3).await?;
    let started = Instant::now();
    let mut stream = keep_alive(&client);
    stream.send(LeaseKeepAliveRequest { id });
    stream.next().await?;
    // The stream stays open but idle. A gateway must not renew the lease on its own.
    eventually(TIMEOUT, "the lease expires", || async {
        match remaining_ttl(&client, id).await {
            Ok(-1) => Ok(()),
            other => Err(format!("{other:?} s are left")),
        }
    })
    .await?;
    let taken = started.elapsed();
    ensure!(
        taken > Duration::from_secs(2),
        "the lease expired after {taken:?}"
    );
    Ok(())
}

async fn renewal_resets_the_ttl(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let id = client.grant(30).await?;
    eventually(TIMEOUT, "time passes", || async {
        match remaining_ttl(&client, id).await {
            Ok(ttl) if ttl <= 27 => Ok(()),
            other => Err(format!("{other:?} s are left")),
        }
    })
    .await?;
    let mut stream = keep_alive(&client);
    let sent = Instant::now();
    stream.send(LeaseKeepAliveRequest { id });
    expect::same("ttl", stream.next().await?.ttl, 30)?;
    let now = remaining_ttl(&client, id).await?;
    // etcd rounds the remaining TTL down.
    let passed = i64::try_from(sent.elapsed().as_secs())? + 2;
    ensure!(now + passed >= 30, "{now} s are left after renewing 30");
    Ok(())
}
