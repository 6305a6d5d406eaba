//! Writes nodes, services, checks and coordinates. Those of the gateway's own region need no home.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::{Level, View, quota::Reservation};
use meridian_home::{Durability, cluster::GuardedWrite};
use meridian_keyspace::Revision;
use meridian_runtime::limits;
use tokio::time::timeout;

use super::{CATCH_UP_TIMEOUT, Caller, IDLE_POLL_INTERVAL, Internal, Store, WRITE_TIMEOUT};
use crate::{
    catalog::{CatalogIndex, RecordChange, Topic},
    draft::Draft,
    error::{Error, Result, ensure},
    registration::delete_orphans,
    stamp::WriteKind,
};

/// How long a registration waits for the home to store it, unless the home is known to be unreachable.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The memory of pending changes beyond which clients can register nothing more. One client may use a quarter.
pub(crate) const PENDING_BYTES_MAX: usize = 256 << 20;

/// Pending changes that their writer has not waited for yet.
pub(crate) struct Staged {
    keys: Vec<String>,
    reservation: Option<Reservation>,
}

impl Store {
    /// Runs `plan` on a draft of a region's nodes, services, checks and coordinates.
    ///
    /// In this gateway's own region, the call returns when the home has stored the writes, or when it is silent and this
    /// gateway shows them as pending changes. Other writes need the home.
    pub async fn write_catalog<T, C: Caller>(
        &self,
        caller: &C,
        region: &str,
        mut plan: impl FnMut(&mut Draft) -> Result<T, C::Error>,
    ) -> Result<T, C::Error> {
        if region != self.region || caller.durability() == Durability::Standby {
            return self.write(caller, plan).await;
        }
        if let Some(output) = self.register_directly(caller, &mut plan).await {
            return Ok(output);
        }
        // A pending change cannot be taken back, so its plan needs a current replica.
        let mut is_current = self.try_catch_up(Level::Linearizable).await;
        if !is_current && self.is_linked {
            self.wait_for_region_changes().await?;
        }
        let mut removed = Vec::new();
        let output = loop {
            let plan = |draft: &mut Draft| {
                draft.is_outdated = !is_current;
                let output = plan(draft);
                removed = draft.deleted().cloned().collect();
                output
            };
            match self
                .commit_pending(caller, WriteKind::Registration, plan)
                .await
            {
                // The plan may have failed only because the replica is behind.
                Err(_) if !std::mem::replace(&mut is_current, true) => {
                    self.unless_cut_off(self.admit(Level::Linearizable)).await;
                }
                result => break result?,
            }
        };
        // A direct registration at any gateway can have reached the home between the plan and the removal. Later ones fail.
        if !removed.is_empty() {
            let plan = |draft: &mut Draft| {
                delete_orphans(draft, &self.catalog, &removed);
                Ok(())
            };
            self.commit_pending(&Internal, WriteKind::Registration, plan)
                .await?;
        }
        Ok(output)
    }

    /// Commits a plan in one round trip, with guards in place of a current replica. Returns `None` if the plan must run again.
    ///
    /// A plan that removes nothing can run again even if this write takes effect later: the stamps order both.
    async fn register_directly<T, C: Caller>(
        &self,
        caller: &C,
        plan: &mut impl FnMut(&mut Draft) -> Result<T, C::Error>,
    ) -> Option<T> {
        let started = Instant::now();
        if self.is_home_silent() {
            return None;
        }
        let keyspace = self.admit(Level::Serializable).await.ok()?.keyspace;
        let mut draft = Draft::regional(keyspace, Arc::clone(&self.catalog));
        let output = plan(&mut draft).ok()?;
        let client = limits::current_origin().address;
        let (mut changes, _) = draft.changes(WriteKind::Registration, client).ok()?;
        let removes = changes.iter().any(|change| change.value.is_none());
        if changes.is_empty() || removes || draft.lacks_guards || !caller.is_authorized() {
            return None;
        }
        draft.write_directly(&changes);
        let (guards, ops) = draft.into_transaction(&self.catalog).ok()?;
        let write = Arc::new(GuardedWrite { guards, ops });
        let sending = self.transact(&write, Durability::default(), false);
        let Ok(response) = timeout(CATCH_UP_TIMEOUT, sending).await else {
            *self.last_timeout.lock() = Some(started);
            return None;
        };
        let response = response.ok().filter(|response| response.succeeded)?;
        let revision = response.header.revision;
        let applied = timeout(CATCH_UP_TIMEOUT, self.admit(Level::Session(revision))).await;
        if !matches!(applied, Ok(Ok(_))) {
            for change in &mut changes {
                change.stored_at = Some(revision.get() as u64);
            }
            self.catalog
                .update(|index| index.add_pending(changes, None, true));
        }
        Some(output)
    }

    /// Waits until this gateway has its region's catalog, although perhaps not the last changes. That needs no home.
    pub async fn admit_regional(&self) -> Result<View> {
        if self.is_linked
            && !self.has_region_changes.initialized()
            && !self.try_catch_up(Level::Linearizable).await
        {
            self.wait_for_region_changes().await?;
        }
        self.admit(Level::Serializable).await
    }

    /// After a start during a cut, waits for what only the neighbours know. A removal of such a record would otherwise
    /// succeed and do nothing.
    pub(super) async fn wait_for_region_changes(&self) -> Result<()> {
        self.admit(Level::Serializable).await?;
        let waited = timeout(WRITE_TIMEOUT, self.has_region_changes.wait()).await;
        ensure!(waited.is_ok(), Error::RegionLoading);
        Ok(())
    }

    /// Makes the writes of `plan` pending changes, and waits until this gateway's clients see them.
    pub(crate) async fn commit_pending<T, C: Caller>(
        &self,
        caller: &C,
        kind: WriteKind,
        plan: impl FnOnce(&mut Draft) -> Result<T, C::Error>,
    ) -> Result<T, C::Error> {
        let view = self.admit(Level::Serializable).await?;
        let (output, staged) = self.stage(&view, caller, kind, plan)?;
        self.settle(staged, kind == WriteKind::Registration).await;
        Ok(output)
    }

    /// Makes the writes of `plan` pending changes.
    pub(crate) fn stage<T, C: Caller>(
        &self,
        view: &View,
        caller: &C,
        kind: WriteKind,
        plan: impl FnOnce(&mut Draft) -> Result<T, C::Error>,
    ) -> Result<(T, Staged), C::Error> {
        let client = limits::current_origin();
        let _planning = self.planning.lock();
        let mut draft = Draft::regional(Arc::clone(&view.keyspace), Arc::clone(&self.catalog));
        let output = plan(&mut draft)?;
        ensure!(caller.is_authorized(), Error::Unauthorized);
        let (changes, growth) = draft.changes(kind, client.address)?;
        let mut reservation = None;
        if client.connection != 0 && kind == WriteKind::Registration && !changes.is_empty() {
            self.check_room(&changes, client.address)?;
            let admitted = self.engine.quotas().admit(&growth);
            reservation = Some(admitted.map_err(|exceeded| Error::Call(exceeded.into()))?);
        }
        let keys = changes.iter().map(|change| change.key.clone()).collect();
        let show = self.is_home_silent();
        self.catalog
            .update(|index| index.add_pending(changes, None, show));
        Ok((output, Staged { keys, reservation }))
    }

    /// Waits until this gateway's clients see the changes. With `is_durable`, also until the home has them or is silent.
    pub(crate) async fn settle(
        &self,
        Staged {
            mut keys,
            reservation,
        }: Staged,
        is_durable: bool,
    ) {
        let deadline = Instant::now() + STORE_TIMEOUT;
        let is_waiting = |key: &[u8]| {
            let waits_for_home = is_durable && !self.is_home_silent();
            self.catalog.read(|CatalogIndex { pending, .. }| {
                pending.is_hidden(key) || (waits_for_home && pending.is_shown(key))
            })
        };
        while let Some(key) = keys.pop() {
            let waiter = self.catalog.waiter(Topic::Settled(key.clone().into()));
            while is_waiting(key.as_bytes()) && Instant::now() < deadline {
                let _ = timeout(IDLE_POLL_INTERVAL, waiter.changed()).await;
            }
        }
        if let Some(reservation) = reservation {
            reservation.settle(Revision::ZERO);
        }
    }

    fn check_room(&self, changes: &[RecordChange], client: u32) -> Result<()> {
        let has_room = self.catalog.read(|index| {
            index.pending.bytes < PENDING_BYTES_MAX
                && index.pending.bytes_of(client) < PENDING_BYTES_MAX / 4
        });
        ensure!(
            has_room || changes.iter().all(|change| change.value.is_none()),
            Error::TooManyPending
        );
        Ok(())
    }
}
