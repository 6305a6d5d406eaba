//! The leased keys of a busy installation: many events on few leases, and sessions whose leases are being renewed.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_etcd_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest,
};
use tokio::{task::JoinSet, time::sleep};

use crate::{client::Client, request};

const PREFIX: &str = "leased/";
const EVENTS_PER_LEASE: usize = 1000;
const EVENTS_PER_TXN: usize = 125;
const EVENT_TTL_S: i64 = 86_400;
const SESSION_TTL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Sessions {
    /// When the last successful grant or renewal of each lease was sent.
    renewed: BTreeMap<i64, Instant>,
    expired: usize,
    violation: Option<String>,
}

/// The keys, and the tasks that renew their leases until this is dropped.
pub struct LeasedKeys {
    events: usize,
    /// The revision at which all keys were written.
    revision: i64,
    sessions: Arc<Mutex<Sessions>>,
    _renewals: JoinSet<()>,
}

impl LeasedKeys {
    /// Writes through the first of `clients`. All of them renew every session, so that these outlive the loss of one.
    pub async fn start(clients: &[Client], events: usize, sessions: usize) -> Result<Self> {
        let writer = &clients[0];
        let state = Arc::<Mutex<Sessions>>::default();
        let write_events = |first: usize| async move {
            let lease = writer.grant(EVENT_TTL_S).await?;
            let numbers: Vec<_> = (first..events.min(first + EVENTS_PER_LEASE)).collect();
            for numbers in numbers.chunks(EVENTS_PER_TXN) {
                let puts = numbers.iter().map(|n| put(format!("events/{n}"), lease));
                let puts = puts.map(request::op_put_request).collect();
                writer.txn(request::txn(puts)).await?;
            }
            anyhow::Ok(())
        };
        stream::iter((0..events).step_by(EVENTS_PER_LEASE).map(Ok))
            .try_for_each_concurrent(4, write_events)
            .await?;

        let mut renewals = JoinSet::new();
        for client in clients {
            renewals.spawn(renew(client.clone(), state.clone()));
        }
        let mut keys = Self {
            events,
            revision: 0,
            sessions: state,
            _renewals: renewals,
        };
        keys.open_sessions(writer, sessions).await?;
        Ok(keys)
    }

    /// Opens sessions until there are `total`. [`Self::check`] then ignores earlier changes of keys.
    pub async fn open_sessions(&mut self, writer: &Client, total: usize) -> Result<()> {
        let state = &self.sessions;
        let open_session = async |_| {
            let sent = Instant::now();
            let lease = writer.grant(SESSION_TTL.as_secs().cast_signed()).await?;
            lock(state).renewed.insert(lease, sent);
            writer
                .put(put(format!("sessions/{lease:x}"), lease))
                .await?;
            anyhow::Ok(())
        };
        let open = lock(state).renewed.len();
        let opened = stream::iter(open..total).map(open_session);
        opened.buffer_unordered(64).try_collect::<()>().await?;
        self.revision = writer.revision().await?;
        Ok(())
    }

    /// Checks that no key has changed and that no lease has ended early. Returns how many sessions have expired
    /// because their client could not renew them in time.
    pub async fn check(&self, client: &Client) -> Result<usize> {
        let changed = |prefix: &str| {
            client.range(RangeRequest {
                keys_only: true,
                min_mod_revision: self.revision + 1,
                ..request::list(&format!("{PREFIX}{prefix}").into())
            })
        };
        let events = changed("events/").await?;
        let sessions = changed("sessions/").await?;
        let first = events.kvs.iter().chain(&sessions.kvs).next();
        ensure!(
            first.is_none(),
            "a key has changed without a client: {first:?}"
        );
        ensure!(
            events.count == self.events as i64,
            "{} of {} leased keys are left",
            events.count,
            self.events
        );
        let state = lock(&self.sessions);
        ensure!(state.violation.is_none(), "{:?}", state.violation);
        Ok(state.expired)
    }
}

fn put(key: String, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..request::put(format!("{PREFIX}{key}"), vec![b'x'; 200])
    }
}

/// Renews the leases as etcd's clients do.
async fn renew(client: Client, sessions: Arc<Mutex<Sessions>>) {
    let round = async || {
        let ids: Vec<_> = lock(&sessions).renewed.keys().copied().collect();
        let sent = Instant::now();
        let mut stream = client.stream("/etcdserverpb.Lease/LeaseKeepAlive");
        for &id in &ids {
            stream.send(LeaseKeepAliveRequest { id });
        }
        for _ in &ids {
            let LeaseKeepAliveResponse { id, ttl, .. } =
                stream.next_within(SESSION_TTL / 3).await?;
            let mut state = lock(&sessions);
            if ttl == SESSION_TTL.as_secs().cast_signed() {
                state
                    .renewed
                    .entry(id)
                    .and_modify(|last| *last = sent.max(*last));
            } else if let Some(idle) = state.renewed.remove(&id).map(|last| last.elapsed()) {
                state.expired += 1;
                if ttl != 0 || idle < SESSION_TTL {
                    state.violation = Some(format!(
                        "lease {id:x} has TTL {ttl}, {idle:?} after a renewal"
                    ));
                }
            }
        }
        anyhow::Ok(sent)
    };
    loop {
        let sent = round().await;
        sleep(sent.map_or(RETRY_DELAY, |sent| {
            (SESSION_TTL / 3).saturating_sub(sent.elapsed())
        }))
        .await;
    }
}

fn lock(sessions: &Mutex<Sessions>) -> MutexGuard<'_, Sessions> {
    sessions.lock().expect("no holder panics")
}
