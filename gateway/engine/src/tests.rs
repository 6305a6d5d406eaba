//! Tests of the engine against a fake home (`scripted`), in which the tests write revisions and switch on faults.
//! This file has the functions that the test modules share.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use meridian_keyspace::{HistoryLimits, KeyRange, LeaseId, Revision};
use meridian_revlog::{Epoch, Position};
use tokio::time::Instant;

use self::scripted::{ScriptedHome, eventually, ready_engine, start_engine};
use crate::{
    Admission, AdmitError, Engine, EpochBase, Level, Mode, Reader,
    watch::{Cancellation, Delivery, DeliveryKind::*, WatchId, WatchSpec, WatchStream},
};

mod auth;
mod failover;
mod reads;
mod scripted;
mod watches;

pub(crate) fn rev(n: i64) -> Revision {
    Revision::new(n)
}

pub(crate) fn prefix(start: i64) -> WatchSpec {
    WatchSpec {
        id: None,
        range: KeyRange::from_wire(b"a", b"b"),
        start: rev(start),
        excluded: None,
        puts: true,
        deletes: true,
        progress: false,
        prev_kv: false,
        fragment: false,
    }
}

pub(crate) fn at(epoch: u64, revision: Revision) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        revision,
    }
}

/// Collects events as `key@revision` until there are `count`.
async fn events(stream: &WatchStream, count: usize) -> Vec<String> {
    let mut received = Vec::new();
    let mut out = Vec::new();
    while received.len() < count {
        out.clear();
        let next = tokio::time::timeout(Duration::from_secs(10), stream.next(&mut out)).await;
        assert!(
            next.is_ok(),
            "only {} of {count} events: {received:?}",
            received.len()
        );
        for delivery in &out {
            let Delivery {
                kind: Events(_, filter, changes),
                ..
            } = delivery
            else {
                continue;
            };
            for change in changes {
                for event in change.events.iter().filter(|event| filter.matches(event)) {
                    let key = String::from_utf8_lossy(event.record.key()).into_owned();
                    received.push(format!("{key}@{}", change.revision));
                }
            }
        }
    }
    received
}

async fn next_delivery(stream: &WatchStream) -> Vec<Delivery> {
    let mut out = Vec::new();
    let next = tokio::time::timeout(Duration::from_secs(10), stream.next(&mut out)).await;
    assert!(next.is_ok(), "no delivery came");
    out
}

async fn read(engine: &Arc<Engine>, level: Level) -> Result<Revision, AdmitError> {
    match engine
        .admit_for(Reader::Anonymous, level, Revision::ZERO, None)
        .await?
    {
        Admission::Local(view) => Ok(view.header.revision),
        Admission::Forward => panic!("forwarded"),
    }
}

pub(crate) fn epoch_start(epoch: u64, base: Revision) -> EpochBase {
    let epoch = Epoch::new(epoch);
    EpochBase { epoch, base }
}

async fn watch_from(engine: &Engine, start: i64) -> WatchStream {
    let stream = engine.open_watch_stream(None);
    stream.create(prefix(start), Position::default()).await;
    stream
}
