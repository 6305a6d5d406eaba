//! The last stage between the hub's gate and etcd. It keeps clients logged in across moves of the home.
//!
//! etcd's users and tokens are not in the revision log, and a token works only in the cluster that issued it. So [`UserLayer`]:
//!
//! - applies each change of users to the hub's copy, which the hub sends to the standbys,
//! - records each login (see `users::logins`),
//! - replaces a token of a former home with a token of this cluster, by repeating the recorded login.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt};
use meridian_home::{
    Call, CallError, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex,
    Replies, Reply, ResponseHeader, StreamCall, WatchError,
    cluster::{AuthPolicy, LOGIN_TIMEOUT, LOGIN_WAIT_MAX, PolicyRequest},
    operations,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::Epoch;
use meridian_runtime::{TaskGroup, limits::Origin};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::{
    load::ClusterLoad,
    role::authority::Publisher,
    users::{
        change,
        logins::{Presented, Replacement, TOKEN_KEYS},
        state::{UserState, changes_users},
    },
};

/// Wraps the site's etcd as a [`Home`] that tracks users and logins.
pub(crate) struct UserLayer {
    pub(crate) etcd: Arc<dyn Home>,
    pub(crate) users: Arc<UserState>,
    pub(crate) load: Arc<ClusterLoad>,
    pub(crate) authority: Arc<Publisher>,
    pub(crate) send_grace: Duration,
    pub(crate) tasks: TaskGroup,
}

impl UserLayer {
    async fn send(&self, call: Call) -> Result<Reply, CallError> {
        if changes_users(call.method) {
            Box::pin(self.change_users(call)).await
        } else {
            self.etcd.unary(call).await
        }
    }

    async fn change_users(&self, call: Call) -> Result<Reply, CallError> {
        let UserState {
            own, store, cache, ..
        } = &*self.users;
        own.admit(&call, &*self.etcd, store).await?;
        let renewals = change::Renewals {
            states: self.authority.subscribe(),
            send_grace: self.send_grace,
        };
        change::forward(
            cache.clone(),
            self.etcd.clone(),
            call,
            renewals,
            &self.tasks,
        )
        .await
    }

    async fn log_in(&self, call: Call) -> Result<Reply, CallError> {
        let epoch = self.authority.state().authority.epoch();
        let reply = self.etcd.unary(call.clone()).await?;
        // The login of a mirror is not recorded, because mirrors log in again by themselves.
        if let Some(epoch) = epoch
            && !call.is_ungated
            && let Some((user, token)) = operations::login(&call, &reply)
        {
            self.users.logins.add(epoch, user, &call.message, token);
        }
        Ok(reply)
    }

    fn is_from_former_home(&self, presented: &Presented) -> bool {
        let epoch = self.authority.state().authority.epoch();
        epoch.is_some_and(|epoch| epoch != presented.epoch)
    }

    /// Returns the token of `call`, if the hub knows it and it was issued in an epoch other than `epoch`.
    pub(super) fn former_token(&self, epoch: Epoch, call: &Call) -> Option<Presented> {
        if epoch <= Epoch::FIRST || call.method == Method::AuthAuthenticate {
            return None;
        }
        let presented = self.users.logins.find(&call.metadata);
        presented.filter(|presented| presented.epoch != epoch)
    }

    /// Waits until the former home's token in `call` has a replacement.
    ///
    /// After a move, all clients need a login at once, and etcd checks only a few passwords per second. The gate lets a call wait
    /// here, before the call occupies a turn at etcd or counts as a write that a switchover must wait for.
    pub(super) async fn prepare(
        &self,
        presented: &Presented,
        call: &Call,
    ) -> Result<(), CallError> {
        let deadline = (call.deadline).unwrap_or_else(|| Instant::now() + LOGIN_TIMEOUT);
        match timeout_at(deadline, self.replace(presented, call.origin, None)).await {
            // The gate repeats a call that could not be sent.
            Ok(Err(error)) if error.is_no_connection() => Ok(()),
            Ok(result) => result.map(drop),
            Err(_) => Err(CallError::deadline_exceeded(Outcome::NotSent)),
        }
    }

    /// Returns a token of this home that replaces a former home's token, and logs in if necessary. The result differs from
    /// `rejected`, a replacement that etcd has just refused. The caller sets the timeout.
    async fn replace(
        &self,
        presented: &Presented,
        origin: Origin,
        rejected: Option<&AsciiMetadataValue>,
    ) -> Result<AsciiMetadataValue, CallError> {
        let epoch = self.authority.state().authority.epoch();
        let epoch = epoch.ok_or_else(CallError::no_connection)?;
        let login = match (self.users.logins.replace(presented, epoch, rejected)).await? {
            Replacement::Known(token) => return Ok(token),
            Replacement::Needed(login) => login,
        };
        // The login runs in its own task. etcd continues a login even if the client gives up, so the next client must wait for this
        // login instead of sending another.
        let (sender, result) = oneshot::channel();
        let users = self.users.clone();
        let (etcd, load) = (self.etcd.clone(), self.load.clone());
        let stop = self.tasks.token();
        self.tasks.spawn("login", async move {
            // The login waits for a turn like any call. Otherwise the logins would take all of etcd's CPUs, and etcd would seem to
            // have failed.
            let send = |call: Call| async move {
                let turn = load.admit(&call, || false).await?;
                turn.send(&call, etcd.unary(call.clone())).await
            };
            let repeating = users.logins.repeat(login, origin, send);
            if let Some(result) = stop.run_until_cancelled(repeating).await {
                let _ = sender.send(result);
            }
        });
        result.await.map_err(|_| CallError::no_connection())?
    }

    /// Sends a call with the replacement of its token, and also returns that replacement. If etcd refuses the replacement as
    /// outdated, logs in again and retries once.
    async fn send_as(
        &self,
        presented: &Presented,
        mut call: Call,
    ) -> Result<(Reply, AsciiMetadataValue), CallError> {
        let mut rejected = None;
        loop {
            let replacing = self.replace(presented, call.origin, rejected.as_ref());
            let token = timeout(LOGIN_WAIT_MAX, replacing).await;
            let token = token.map_err(|_| CallError::no_connection())??;
            set_token(&mut call.metadata, token.clone());
            let is_stale = |error: &CallError| {
                error.is(EtcdError::INVALID_AUTH_TOKEN) || error.is(EtcdError::AUTH_OLD_REVISION)
            };
            match self.send(call.clone()).await {
                Err(error) if is_stale(&error) && rejected.is_none() => rejected = Some(token),
                result => return Ok((result?, token)),
            }
        }
    }
}

fn set_token(metadata: &mut MetadataMap, token: AsciiMetadataValue) {
    metadata.remove(TOKEN_KEYS[1]);
    metadata.insert(TOKEN_KEYS[0], token);
}

#[async_trait]
impl Home for UserLayer {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if call.method == Method::AuthAuthenticate {
            return Box::pin(self.log_in(call)).await;
        }
        let Some(presented) = self.users.logins.find(&call.metadata) else {
            return self.send(call).await;
        };
        let reply = if self.is_from_former_home(&presented) {
            Box::pin(self.send_as(&presented, call)).await?.0
        } else {
            self.send(call).await?
        };
        self.users.logins.note_use(&presented);
        Ok(reply)
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        let Some(presented) = self.users.logins.find(&call.metadata) else {
            return self.etcd.stream(call).await;
        };
        if self.is_from_former_home(&presented) {
            // A stream cannot be repeated, so an empty transaction checks the replacement first.
            let (_, token) = self
                .send_as(&presented, Call::encode(Method::KvTxn, &()))
                .await?;
            set_token(&mut call.metadata, token);
        }
        let is_renewal = call.method == Method::LeaseKeepAlive;
        let mut replies = self.etcd.stream(call).await?;
        let users = self.users.clone();
        if is_renewal {
            let note_use = move |_: &_| users.logins.note_use(&presented);
            replies.messages = replies.messages.inspect_ok(note_use).boxed();
        }
        Ok(replies)
    }

    fn describe(&self) -> HomeStatus {
        self.etcd.describe()
    }

    fn generation(&self) -> u64 {
        self.etcd.generation()
    }

    fn connections(&self) -> u64 {
        self.etcd.connections()
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.etcd.read_index(kind).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.etcd.watch_range(range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.etcd.auth_policy(request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.etcd.auth_enabled().await
    }
}
