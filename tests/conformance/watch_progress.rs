//! Watch progress requests and periodic progress notifications.

use crate::prelude::*;

cases!("watch_progress";
    Exclusive: progress_response_covers_the_stream, progress_never_overtakes_events, progress_is_monotonic,
        request_gets_one_response_for_all_watches, idle_watch_gets_notifications;
    Shared: busy_watch_gets_no_notifications, notifications_require_progress_notify;
);

/// How often a stalled test machine may interrupt the flow of events.
const STALLS_MAX: usize = 10;

async fn progress_response_covers_the_stream(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let now = client.write(ctx.key("other"), "").await?;
    // A gateway may briefly lag behind the write.
    let mut reached = 0;
    while reached < now {
        watch.request_progress();
        let response = watch.next().await?;
        let shape = (
            response.watch_id,
            response.created,
            response.canceled,
            response.events.len(),
        );
        expect::same("shape", shape, (-1, false, false, 0))?;
        let header = expect::header(response.header.as_ref())?;
        ensure!(header.cluster_id != 0, "no cluster id");
        ensure!(
            header.revision >= reached,
            "progress to {} after {reached}",
            header.revision
        );
        reached = header.revision;
    }
    Ok(())
}

async fn progress_never_overtakes_events(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, created) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let mut delivered = expect::revision(created.header.as_ref())?;
    let mut last = delivered;
    for round in 0..60 {
        last = client.write(ctx.key("k"), round.to_string()).await?;
        watch.request_progress();
    }
    let mut responses = 0;
    while delivered < last || responses == 0 {
        let response = watch.next().await?;
        if response.watch_id == -1 {
            responses += 1;
            let promised = expect::revision(response.header.as_ref())?.min(last);
            ensure!(
                delivered >= promised,
                "progress to {promised}, but events only to {delivered}"
            );
        }
        for event in response.events {
            delivered = event.kv.map_or(0, |kv| kv.mod_revision);
        }
        if delivered == last && responses == 0 {
            watch.request_progress();
        }
    }
    Ok(())
}

async fn progress_is_monotonic(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let mut latest = 0;
    for _ in 0..10 {
        client.write(ctx.key("other"), "").await?;
        watch.request_progress();
        let revision = expect::revision(watch.next().await?.header.as_ref())?;
        ensure!(revision >= latest, "progress to {revision} after {latest}");
        latest = revision;
    }
    Ok(())
}

async fn request_gets_one_response_for_all_watches(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut watch = WatchStream::open(&client);
    for name in ["a", "b", "c"] {
        watch
            .create_and_confirm(watching::of_key(ctx.key(name)))
            .await?;
    }
    watch.request_progress();
    expect::same("progress", watch.next().await?.watch_id, -1)?;
    // The next response is the event, so there was no second progress response.
    client.write(ctx.key("b"), "").await?;
    expect::same("event", watch.next().await?.watch_id, 1)
}

fn notified(key: Bytes) -> WatchCreateRequest {
    WatchCreateRequest {
        progress_notify: true,
        ..watching::of_key(key)
    }
}

async fn idle_watch_gets_notifications(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let mut watch = WatchStream::open(&client);
    // A notification carries the id of the watch that requested it.
    watch
        .create_and_confirm(watching::of_key(ctx.key("silent")))
        .await?;
    let created = watch.create_and_confirm(notified(ctx.key("k"))).await?;
    expect::same("id", created.watch_id, 1)?;
    let mut latest = expect::revision(created.header.as_ref())?;
    for _ in 0..2 {
        let put = client.put(request::put(ctx.key("other"), "")).await?;
        let now = expect::revision(put.header.as_ref())?;
        // An older notification may already be in flight.
        while latest < now {
            let response = watch.next().await?;
            let shape = (
                response.watch_id,
                response.events.len(),
                response.created,
                response.canceled,
            );
            expect::same("shape", shape, (1, 0, false, false))?;
            let header = expect::header(response.header.as_ref())?;
            ensure!(
                (latest..=now).contains(&header.revision),
                "progress to {} after {latest}, and {now} is the newest",
                header.revision
            );
            latest = header.revision;
        }
    }
    Ok(())
}

async fn busy_watch_gets_no_notifications(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut watch, created) = WatchStream::start(&client, notified(ctx.key("k"))).await?;
    let mut started = Instant::now();
    let mut seen = expect::revision(created.header.as_ref())?;
    let mut gaps = 0;
    let mut pace = tokio::time::interval(PROGRESS_INTERVAL / 8);
    while started.elapsed() < PROGRESS_INTERVAL * 4 {
        pace.tick().await;
        let put = client.put(request::put(ctx.key("k"), "")).await?;
        let now = expect::revision(put.header.as_ref())?;
        while seen < now {
            let response = watch.next().await?;
            if response.events.is_empty() {
                // A stall can cause one idle interval, so start again. A server that always sends
                // notifications fails every attempt.
                gaps += 1;
                ensure!(gaps < STALLS_MAX, "progress between events: {response:?}");
                started = Instant::now();
                continue;
            }
            seen = expect::revision(response.header.as_ref())?;
        }
    }
    // A notification follows when the events stop.
    let response = watch.next().await?;
    expect::same("shape", (response.watch_id, response.events.len()), (0, 0))?;
    // Other cases write concurrently.
    let progress = expect::revision(response.header.as_ref())?;
    ensure!(progress >= seen, "progress to {progress} after {seen}");
    Ok(())
}

async fn notifications_require_progress_notify(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let (mut silent, _) = WatchStream::start(&client, watching::of_key(ctx.key("k"))).await?;
    let (mut progress, _) = WatchStream::start(&client, notified(ctx.key("k"))).await?;
    for _ in 0..3 {
        progress.next().await?;
    }
    client.write(ctx.key("k"), "").await?;
    // The first response is the event, so there was no notification.
    expect::same("events", silent.next().await?.events.len(), 1)
}
