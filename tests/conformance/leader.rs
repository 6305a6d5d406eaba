//! Behaviour when the home has lost its quorum.

use meridian_tests::{target::Kind, users::wait_for_local_reads};

use crate::prelude::*;

cases!("leader";
    Dedicated: require_leader_fails_watches_and_calls, plain_watch_survives_the_outage,
        serializable_reads_continue, linearizable_calls_fail_in_time;
    Shared: require_leader_has_no_effect_with_a_leader;
);

const NO_LEADER: &str = "etcdserver: no leader";

/// Longer than three elections, and than a gateway's timeouts.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(30);

const LOCAL_READS_TIMEOUT: Duration = Duration::from_secs(30);

async fn three_members(ctx: &CaseContext) -> Result<Target> {
    ensure!(
        ctx.target.kind.release().is_some(),
        Skipped("the embedded home has no quorum to lose")
    );
    let target = Target::with_members(ctx.target.kind, 3).await?;
    // A gateway forwards the reads of a token until the home has confirmed it, which takes a quorum.
    if matches!(target.kind, Kind::Moved(_)) {
        wait_for_local_reads(&target.connect()?, "k").await?;
    }
    Ok(target)
}

fn lose_quorum(target: &mut Target) -> Result<()> {
    let cluster = target.cluster()?;
    cluster.kill(1);
    cluster.kill(2);
    Ok(())
}

async fn restore_quorum(target: &mut Target) -> Result<()> {
    let cluster = target.cluster()?;
    cluster.restart(1)?;
    cluster.restart(2)?;
    cluster.wait_healthy(0).await
}

async fn require_leader_has_no_effect_with_a_leader(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?.requiring_leader()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    client.write(ctx.key("k"), "").await?;
    watch.events(1).await?;
    expect::same(
        "count",
        client.range(request::get(ctx.key("k"))).await?.count,
        1,
    )
}

async fn require_leader_fails_watches_and_calls(ctx: CaseContext) -> Result<()> {
    let mut target = three_members(&ctx).await?;
    let client = target.connect()?.requiring_leader()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key("k")).await?;
    lose_quorum(&mut target)?;
    expect::same(
        "end",
        watch.wait_for_end(NO_LEADER_TIMEOUT).await?,
        (Code::Unavailable, NO_LEADER.to_owned()),
    )?;
    let mut late = WatchStream::open(&client);
    late.create(watching::of_key("k"));
    expect::same(
        "a new one",
        late.wait_for_end(NO_LEADER_TIMEOUT).await?,
        (Code::Unavailable, NO_LEADER.to_owned()),
    )?;
    for serializable in [false, true] {
        let call = client.range(RangeRequest {
            serializable,
            ..request::get("k")
        });
        expect::refused(call.await, Code::Unavailable, NO_LEADER)?;
    }
    let call = client.put(request::put("k", ""));
    expect::refused(call.await, Code::Unavailable, NO_LEADER)
}

async fn plain_watch_survives_the_outage(ctx: CaseContext) -> Result<()> {
    let mut target = three_members(&ctx).await?;
    let client = target.connect()?;
    let strict = target.connect()?.requiring_leader()?;
    let (mut plain, _) = WatchStream::start(
        &client,
        WatchCreateRequest {
            prev_kv: true,
            ..watching::of_key("k")
        },
    )
    .await?;
    let (mut requiring, _) = WatchStream::start(&strict, watching::of_key("k")).await?;
    lose_quorum(&mut target)?;
    requiring.wait_for_end(NO_LEADER_TIMEOUT).await?;
    restore_quorum(&mut target).await?;
    eventually(TIMEOUT, "writes are accepted again", || {
        client.put(request::put("k", "after"))
    })
    .await?;
    let event = plain.batch().await?.events.remove(0);
    expect::same("value", event.kv.map(|kv| kv.value), Some("after".into()))
}

async fn serializable_reads_continue(ctx: CaseContext) -> Result<()> {
    let mut target = three_members(&ctx).await?;
    let client = target.connect()?;
    let at = client.write("k", "1").await.context("with a quorum")?;
    let local = || RangeRequest {
        serializable: true,
        ..request::get("k")
    };
    eventually(TIMEOUT, "the write is seen", || async {
        let response = client.range(local()).await?;
        ensure!(expect::revision(response.header.as_ref())? >= at, "not yet");
        Ok(())
    })
    .await?;
    lose_quorum(&mut target)?;
    // These would take minutes if each waited for a leader.
    let reads = async {
        for _ in 0..50 {
            let response = client.range(local()).await.context("without a quorum")?;
            expect::same("value", &response.kvs[0].value[..], &b"1"[..])?;
        }
        Ok(())
    };
    within(LOCAL_READS_TIMEOUT, "local reads", reads).await?
}

async fn linearizable_calls_fail_in_time(ctx: CaseContext) -> Result<()> {
    let mut target = three_members(&ctx).await?;
    let client = target.connect()?;
    client.write("k", "1").await?;
    lose_quorum(&mut target)?;
    // etcd's own timeout is 5 s plus two election timeouts.
    let (read, write) = tokio::join!(
        client.range(request::get("k")),
        client.put(request::put("k", "2"))
    );
    expect::refused_with(read, Code::Unavailable, |_| true)?;
    expect::refused_with(write, Code::Unavailable, |_| true)
}
