//! One subscription to the log.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_keyspace::{Fingerprint, KeyScope, Revision, SharedKeyspace};
use meridian_revlog::{BatchError, Epoch, FeedError, GroupId, Position, SeekError};
use tokio::{sync::watch, time::timeout};

use super::{
    BEHIND_PATIENCE, Gate, REQUEST_DEADLINE, Station, Subscription, chase::Chase, history::History,
    redact::Redactor,
};
use crate::{
    link::{
        Recv, Send, StreamError,
        wire::{LogReply, Refused, Subscribe, Subscribed, Why},
    },
    machine::Term,
    metrics,
    relay::{Filling, Gone, Lineage, Place},
    replica,
};

/// Coded bytes handed to the transport at a time; it holds the next of them while the first are on
/// their way, so this is also what a batch that arrives now may wait behind, beyond flow control.
const STEP_BYTES: usize = 256 << 10;

/// How long the home may take to open its history: less than a subscriber waits for the answer (3 s).
const HISTORY_PATIENCE: Duration = Duration::from_millis(2500);

/// Why a subscription ended here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    /// The stream or its link.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// It was told to go elsewhere.
    #[error("refused: {0:?}")]
    Refused(Why),
    /// The subscriber's assignment is no longer held here.
    #[error("this node is not the region's delegate any more")]
    GateClosed,
    /// What it needs next is gone.
    #[error("the reader has fallen behind all history: {0}")]
    Lost(FeedError),
    /// What it needs next is not of the log that it was accepted for.
    #[error("the log here has begun anew")]
    Anew,
    /// A batch could not be decoded for a restricted subscriber.
    #[error(transparent)]
    Corrupt(#[from] BatchError),
}

/// What is asked for.
struct Wanted {
    from: Revision,
    have: Option<(GroupId, u32)>,
    term: Term,
    /// What was judged; another is judged anew.
    filling: Filling,
}

/// Serves one subscription until either side ends it. Only keys in `scope` are sent.
pub(crate) async fn log(
    station: &Station,
    mut send: Send,
    mut recv: Recv,
    distance: &'static str,
    scope: &KeyScope,
) -> Result<(), Ended> {
    let mut subscribe: Subscribe = recv.message_within(REQUEST_DEADLINE).await?;
    if scope.is_restricted() {
        // The redactor has to decode from the start of a compression group.
        subscribe.have = None;
        // The reply would confirm a guess about a key that the subscriber may not read.
        subscribe
            .last_write
            .take_if(|write| !scope.contains(&write.key));
    }
    let judged = tokio::select! {
        judged = judge(station, &subscribe) => judged,
        stopped = send.stopped() => return Err(Ended::Stream(stopped)),
    };
    let wanted = match judged {
        Ok(wanted) => wanted,
        Err(refused) => {
            let why = refused.why();
            metrics::subscription_refused(why.as_str_name());
            send.message(&LogReply::refused(refused)).await?;
            send.finish();
            return Err(Ended::Refused(why));
        }
    };
    let _open = Subscription::opened(&station.served, distance, subscribe.bypass);
    send.message(&LogReply::subscribed(subscribed(station)))
        .await?;
    let mut gate = station.gate.clone();
    let stopped = send.stopped();
    let ended = tokio::select! {
        ended = deliver(station, &mut send, &wanted, scope) => ended,
        stopped = stopped => Err(Ended::Stream(stopped)),
        () = shut(&mut gate, wanted.term) => Err(Ended::GateClosed),
    };
    if let Err(Ended::Lost(_) | Ended::Anew) = &ended {
        // What was sent is whole, and is to arrive: the reader comes again for what is behind it.
        send.finish();
    }
    ended
}

/// Waits until whoever holds `term` may not be served any more.
async fn shut(gate: &mut watch::Receiver<Gate>, term: Term) {
    if gate.wait_for(|gate| !gate.admits(term)).await.is_err() {
        // Nobody is left who could shut it: a hub's stays open.
        std::future::pending().await
    }
}

/// Whether it can be served from here.
async fn judge(station: &Station, subscribe: &Subscribe) -> Result<Wanted, Refused> {
    let relay = &station.relay;
    let mut wanted = Wanted {
        from: Revision::new(subscribe.from),
        have: subscribe
            .have
            .map(|have| (GroupId::new(have.group), have.batches)),
        term: Term::new(subscribe.term),
        filling: relay.filling(),
    };
    let gate: Gate = *station.gate.borrow();
    if !gate.admits(wanted.term) {
        return Err(Refused::new(Why::NotHeld));
    }
    if wanted.from <= Revision::ZERO {
        // No revision at all: to a home it would mean "from now on".
        return Err(Refused::compacted(Revision::ZERO));
    }
    let mut changes = relay.changes();
    let arrives = async {
        loop {
            let ahead = matches!(
                relay.seek(wanted.from, wanted.have),
                Err(SeekError::Ahead { .. } | SeekError::Unpositioned)
            );
            if !ahead || changes.changed().await.is_err() {
                return;
            }
        }
    };
    let behind = timeout(BEHIND_PATIENCE, arrives).await.is_err();
    wanted.filling = relay.filling();
    if !relay.lineage().agrees(Lineage(subscribe.lineage)) {
        return Err(Refused::new(Why::OtherLineage));
    }
    if let Some(at) = relay.at() {
        let held = Position {
            epoch: Epoch::new(subscribe.epoch),
            revision: wanted.from.previous(),
        };
        // The older log is ours: the subscriber's is to stay as it is.
        if held.epoch > at.epoch {
            return Err(Refused::new(Why::Behind));
        }
        if relay.parted(held, at.epoch).is_some() {
            return Err(Refused::of_epoch(at.epoch));
        }
    }
    if behind {
        return Err(Refused::new(Why::Behind));
    }
    // A subscriber that continues a group coded here has this history.
    if relay.resume(wanted.from, wanted.have).is_none() {
        check_history(station, subscribe).await?;
    }
    if let Err(SeekError::Before { first }) = relay.seek(wanted.from, wanted.have) {
        // Whether the history before the window reaches back so far is found out now, so that the
        // subscriber hears it as a refusal.
        let mut history = History::new(station, wanted.from);
        match timeout(HISTORY_PATIENCE, history.next()).await {
            Ok(Ok(_)) => {}
            Ok(Err(FeedError::Compacted { compacted })) => {
                return Err(Refused::compacted(compacted.max(first.previous())));
            }
            Ok(Err(
                FeedError::Parted { .. } | FeedError::Denied(_) | FeedError::Unavailable(_),
            ))
            | Err(_) => {
                return Err(Refused::new(Why::Behind));
            }
        }
    }
    Ok(wanted)
}

/// Refuses a subscriber whose latest write is not in this log, as after a restore of the home.
async fn check_history(station: &Station, subscribe: &Subscribe) -> Result<(), Refused> {
    let epoch = station.relay.epoch();
    let write = subscribe.last_write.clone().map(Fingerprint::from);
    // Logs of different epochs are compared by the topology record.
    let Some(write) = write.filter(|_| subscribe.epoch == epoch.get()) else {
        return Ok(());
    };
    let replica = station.replica.of_epoch(epoch);
    let local = replica.and_then(|replica| replica.read(|keyspace| write.is_in(keyspace)));
    let is_lost = match (local, &station.home) {
        (Some(true), _) | (None, None) => false,
        // Either side may be the outdated one. The subscriber turns to a hub, which can decide.
        (Some(false), None) => return Err(Refused::new(Why::Behind)),
        (Some(false), Some(_)) => true,
        (None, Some(home)) => match timeout(HISTORY_PATIENCE, home.has_lost(&write)).await {
            Ok(Ok(is_lost)) => is_lost,
            Ok(Err(_)) | Err(_) => return Err(Refused::new(Why::Behind)),
        },
    };
    match is_lost {
        true => Err(Refused::new(Why::OtherLineage)),
        false => Ok(()),
    }
}

fn subscribed(station: &Station) -> Subscribed {
    let held = station.relay.held();
    Subscribed {
        lineage: station.relay.lineage().0,
        epoch: station.relay.epoch().get(),
        head: held.at.map_or(0, |at| at.revision.get()),
    }
}

/// Where the next batches come from.
enum Tier<'s> {
    Window(Place),
    /// The window's end, by a reader that can begin to decode only where a group begins.
    Join(Place),
    History(Chase<'s>),
}

/// Sends the log from what is wanted on; ends only with an error.
async fn deliver(
    station: &Station,
    send: &mut Send,
    wanted: &Wanted,
    scope: &KeyScope,
) -> Result<(), Ended> {
    let relay = &station.relay;
    let mut changes = relay.changes();
    let mut due = wanted.from;
    let mut tier = place(station, wanted, due, wanted.have)?;
    let mut batches = Vec::new();
    let mut redactor =
        (scope.is_restricted()).then(|| Redactor::new(scope.clone(), due, station.encoder()));
    loop {
        changes.mark_unchanged();
        match &mut tier {
            Tier::Window(place) | Tier::Join(place) => {
                match relay.read(place, STEP_BYTES, &mut batches) {
                    Ok(()) if batches.is_empty() => {
                        if changes.changed().await.is_err() {
                            return Ok(());
                        }
                        continue;
                    }
                    Ok(()) => {}
                    Err(Gone::Evicted) => {
                        tier = self::place(station, wanted, due, None)?;
                        continue;
                    }
                    Err(Gone::Refilled) => return Err(Ended::Anew),
                }
            }
            Tier::History(chase) => {
                batches = chase.next(&mut changes).await.map_err(Ended::Lost)?;
            }
        }
        if relay.filling() != wanted.filling {
            return Err(Ended::Anew);
        }
        if let Tier::Join(joined) = &tier {
            let begins = batches.first().is_some_and(|first| first.start().is_some());
            let joined = joined.clone();
            if !begins {
                // It was being coded while the wish was made: send the group from its start.
                batches.clear();
                tier = place_behind(station, wanted, due, None)?;
                continue;
            }
            tier = Tier::Window(joined);
        }
        if let Some(last) = batches.last() {
            due = due.max(last.last().next());
        }
        if let Some(redactor) = &mut redactor {
            let redacted = batches
                .iter()
                .filter_map(|batch| redactor.redact(batch).transpose());
            batches = redacted.collect::<Result<_, _>>()?;
        }
        let mut chunks: Vec<Bytes> = batches
            .drain(..)
            .map(|batch| batch.frame().clone())
            .collect();
        send.chunks(&mut chunks).await?;
        if let Tier::History(chase) = &mut tier {
            if let Some(place) = behind_history(station, wanted, due) {
                tier = place?;
            } else if chase.is_vain(due) {
                tier = place_behind(station, wanted, due, None)?;
            }
        }
    }
}

/// Where a reader that holds all before `due`, and of no group here, goes on; history if nothing
/// else.
fn place<'s>(
    station: &'s Station,
    wanted: &Wanted,
    due: Revision,
    have: Option<(GroupId, u32)>,
) -> Result<Tier<'s>, Ended> {
    let relay = &station.relay;
    if let Some(place) = relay.resume(due, have)
        && place.filling() == wanted.filling
    {
        return Ok(Tier::Window(place));
    }
    if let Some(place) = behind_history(station, wanted, due) {
        return place;
    }
    // A group that is under way may be megabytes, which a bad way carries in minutes. What is
    // missing from it to its end is coded anew for this reader, from where it stands.
    let reaches = |replica: &Arc<SharedKeyspace>| replica::history(replica, due).is_some();
    match relay.at().is_some() && station.replica.replica().as_ref().is_some_and(reaches) {
        true => Ok(Tier::History(Chase::new(station, due))),
        false => place_behind(station, wanted, due, have),
    }
}

/// The way from history into the window, if it is open: where the log is coded, at its very end,
/// for there a group can be made to begin; elsewhere wherever the window holds what is due.
fn behind_history<'s>(
    station: &'s Station,
    wanted: &Wanted,
    due: Revision,
) -> Option<Result<Tier<'s>, Ended>> {
    if station.home.is_none() {
        let holds = station.relay.seek(due, None).is_ok();
        return holds.then(|| place_behind(station, wanted, due, None));
    }
    let place = station.relay.join(due)?;
    Some(match place.filling() == wanted.filling {
        true => Ok(Tier::Join(place)),
        false => Err(Ended::Anew),
    })
}

fn place_behind<'s>(
    station: &'s Station,
    wanted: &Wanted,
    due: Revision,
    have: Option<(GroupId, u32)>,
) -> Result<Tier<'s>, Ended> {
    match station.relay.seek(due, have) {
        Ok(place) if place.filling() == wanted.filling => Ok(Tier::Window(place)),
        Ok(_) | Err(SeekError::Unpositioned | SeekError::Ahead { .. }) => Err(Ended::Anew),
        Err(SeekError::Before { .. }) => Ok(Tier::History(Chase::new(station, due))),
    }
}
