//! Archives what the log lacks: the users, the leases without keys, and the installation's state.
//!
//! All are polled. A change counts from the first revision after the previous poll.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use meridian_home::cluster::{AuthVersion, Users};
use meridian_keyspace::LeaseId;
use meridian_standby::users::UsersError;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    format::{Body, Ttls, UsersObject, data_name, digest_of, to_json},
    session::{FLUSH_INTERVAL, LISTED_BYTES, QUEUE_BYTES_MAX, Session},
    source::{HOME_TIMEOUT, within},
    store::ArchiveError,
};

/// Added to the time between two lists for each lease in them, so that they take about 100 kB per second.
const PAUSE_PER_LEASE: Duration = Duration::from_micros(100);

impl Session<'_> {
    pub(crate) async fn follow_installation(&self) -> Infallible {
        let mut stored = self.head.borrow().header.installation;
        let mut known = None;
        loop {
            sleep(FLUSH_INTERVAL).await;
            let state = (self.cx.source.installation)();
            let is_same = state
                .as_ref()
                .zip(known.as_ref())
                .is_some_and(|(new, old)| Arc::ptr_eq(new, old));
            if is_same && !stored.is_some_and(|stored| self.cx.is_damaged(stored.id)) {
                continue;
            }
            let result = self.cx.store_installation(state.as_deref(), stored).await;
            self.cx
                .tracker
                .lock()
                .record("store the settings and CAs", &result);
            if let Ok(object) = result {
                if object != stored {
                    self.enqueue(|queue| queue.installation = object);
                }
                stored = object;
                known = state;
            }
        }
    }

    pub(crate) async fn follow_leases(&self) -> Infallible {
        let source = &self.cx.source;
        let mut is_first = true;
        let mut unchanged_at = self.head.borrow().header.last;
        loop {
            let mut known = self.leases.lock().await;
            let check = async {
                if self.queue.lock().listed.len() > QUEUE_BYTES_MAX / LISTED_BYTES {
                    return Ok(());
                }
                let (header, ids) = within(source.home.leases()).await??;
                let markers = [LeaseId::PARITY_MARKER, LeaseId::LOGICAL_MARKER].map(LeaseId::get);
                let mut ids: BTreeSet<_> = ids.into_iter().map(LeaseId::get).collect();
                ids.retain(|id| !markers.contains(id));
                let mut changes = Ttls::new();
                let seen = header.revision.get().max(unchanged_at);
                let new: Vec<_> = ids
                    .iter()
                    .copied()
                    .filter(|id| !known.contains_key(id))
                    .collect();
                source.add_ttls(new, &mut changes).await?;
                changes.extend(
                    known
                        .extract_if(.., |id, _| !ids.contains(id))
                        .map(|(id, _)| (id, 0)),
                );
                known.extend(changes.iter().filter(|(_, ttl)| **ttl > 0));
                let revision = seen.min(unchanged_at + 1);
                let was_first = std::mem::take(&mut is_first);
                let first_entry = was_first.then_some((0, 0));
                let entries = first_entry.into_iter().chain(changes);
                self.enqueue(|queue| {
                    queue
                        .listed
                        .extend(entries.map(|(id, ttl)| (seen, (revision, id, ttl))))
                });
                unchanged_at = seen;
                Ok(())
            };
            let result = check.await;
            self.cx.tracker.lock().record("store the leases", &result);
            let pause = FLUSH_INTERVAL + PAUSE_PER_LEASE * known.len() as u32;
            drop(known);
            sleep(pause).await;
        }
    }

    /// Takes the users from the node's site if it follows them, and otherwise from a snapshot of etcd.
    async fn read_users(&self) -> Result<(AuthVersion, Arc<Users>), UsersError> {
        let source = &self.cx.source;
        let known = self.cx.users.observe().await?;
        let wanted = match known.users {
            Some(users) => return Ok((known.version, users)),
            None => known.version,
        };
        let from_hub = async {
            loop {
                match (source.hub_users)().await? {
                    (version, Some(users))
                        if (version.revision, version.enabled)
                            >= (wanted.revision, wanted.enabled) =>
                    {
                        return Some((version, users));
                    }
                    _ => sleep(FLUSH_INTERVAL / 5).await,
                }
            }
        };
        let Ok(Some((version, users))) = timeout(HOME_TIMEOUT, from_hub).await else {
            return self.cx.users.read().await;
        };
        (source.home.users().insert(version.revision, users.clone())).await;
        Ok((version, Arc::new(users)))
    }

    pub(crate) async fn follow_users(&self) -> Infallible {
        let head = self.head.borrow().header.clone();
        let mut stored = head.users.clone();
        let mut unchanged_at = head.last;
        let mut version = None;

        loop {
            let archived = self.head.borrow().header.last;
            let revision = archived.max((self.cx.source.position)().revision.get());
            let check = async {
                let (found, users) = match self.read_users().await {
                    Ok((found, users)) => (Some(found), Some((found.revision, users))),
                    Err(UsersError::Unsupported) => {
                        let is_enabled =
                            within(self.cx.source.home.home().auth_enabled()).await??;
                        if is_enabled {
                            (None, None)
                        } else {
                            (None, Some((1, Arc::default())))
                        }
                    }
                    Err(error @ UsersError::Denied(_)) => {
                        return Err(ArchiveError::Invalid(error.to_string()));
                    }
                    Err(error) => return Err(ArchiveError::Home(error.to_string())),
                };
                let is_known = users.is_some();
                let time_ms = self.cx.now_ms();
                let uptime_ms = self.head.borrow().header.uptime_ms;
                // A new copy for each snapshot limits what one damaged object affects.
                let is_old = stored.as_ref().is_some_and(|stored| {
                    Duration::from_millis(uptime_ms.saturating_sub(stored.uptime_ms))
                        > self.cx.snapshot_interval()
                        || self.cx.is_damaged(stored.id)
                        // A failover has lost the revision from which they count.
                        || stored.after > revision
                });
                if found.is_none() || found != version || is_old {
                    let users = users.map(|(at, users)| (at, Arc::unwrap_or_clone(users)));
                    let digest = digest_of(&to_json(&users));
                    if is_old || stored.as_ref().is_none_or(|stored| stored.digest != digest) {
                        let object = UsersObject {
                            id: fastrand::u64(..),
                            digest,
                            after: unchanged_at.min(revision),
                            uptime_ms,
                            time_ms,
                        };
                        let body = Body {
                            users,
                            ..Body::default()
                        };
                        let name = data_name(object.id, 0);
                        let sealed = self.cx.archive.store.seal(&name, &(), body).await;
                        self.put_data(&name, &sealed).await;
                        stored = Some(object);
                        planted!(
                            KeepsOldUsers,
                            stored = self.head.borrow().header.users.clone().or(stored.take())
                        );
                        self.enqueue(|queue| queue.users.clone_from(&stored));
                    }
                }
                (unchanged_at, version) = (revision, found);
                self.queue.lock().users_read = Some(Instant::now());
                if is_known {
                    Ok(())
                } else {
                    Err(ArchiveError::Invalid(UsersError::Unsupported.to_string()))
                }
            };
            let result = check.await;
            self.cx.tracker.lock().record("store the users", &result);
            sleep(FLUSH_INTERVAL).await;
        }
    }
}
