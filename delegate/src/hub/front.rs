//! The home as calls that come to a hub find it: its own while it leads, the leading hub's while that
//! is another, and a wait in between.
//!
//! Invariants: a call is sent once, here or on; what leaves nothing behind, and a wait for a lock, may
//! be sent once more when the home has moved under it; no answer of this hub's own home is given once
//! the hub knows that it is not to serve. It knows no record and no link.

mod renewals;
mod tokens;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use meridian_home::{Call, CallClass, CallError, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError, cluster::{AuthPolicy, PolicyRequest}};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::TaskGroup;
use tonic::Code;

use self::tokens::TokenChecker;
use super::standing::{Route, Permit, Admission};
use crate::metrics;

/// How long a question about the home waits until there is one to ask: a node waits 4 s for the answer.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(3500);

/// The home behind a hub's standing.
pub(super) struct RoutedHome {
    pub(super) home: Arc<dyn Home>,
    pub(super) admission: Arc<Admission>,
    pub(super) tasks: TaskGroup,
    tokens: Arc<TokenChecker>,
}

impl RoutedHome {
    pub(super) fn new(home: Arc<dyn Home>, admission: Arc<Admission>, tasks: TaskGroup) -> Self {
        Self {
            tokens: Arc::new(TokenChecker::new(Arc::clone(&admission))),
            home,
            admission,
            tasks,
        }
    }

    async fn admit(&self, reach: CallClass) -> Result<Route, CallError> {
        let deadline = Instant::now() + ADMISSION_TIMEOUT;
        let route = self.admission.admit(reach, 0, Some(deadline)).await;
        route.map_err(|_| {
            let error = EtcdError::TIMEOUT;
            CallError::new(error.code(), error.message(), Outcome::NotSent)
        })
    }

    /// Whether what the leading hub answered is to be asked again: it was not sent, and by now this hub
    /// may be the one to ask.
    fn should_reroute(&self, error: &CallError) -> bool {
        error.outcome == Outcome::NotSent && !self.admission.forwards()
    }

    /// A question that may be asked as often as the home moves.
    async fn query<T>(
        &self,
        request: impl Fn(Arc<dyn Home>) -> BoxFuture<'static, Result<T, CallError>> + Sync,
    ) -> Result<T, CallError> {
        loop {
            let response = match self.admit(CallClass::Reads).await? {
                Route::Local(permit) => unless_revoked(permit, request(Arc::clone(&self.home))).await,
                Route::Forward(home) => {
                    metrics::call_passed_on();
                    Some(request(home).await)
                }
            };
            match response {
                Some(Err(error)) if self.should_reroute(&error) && self.admission.serves() => {}
                Some(response) => return response,
                None => {}
            }
        }
    }
}

#[async_trait]
impl Home for RoutedHome {
    fn describe(&self) -> HomeStatus {
        match self.admission.uplink() {
            Some(home) => home.describe(),
            None => self.home.describe(),
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let reach = CallClass::of(&call);
        // Whoever logs in may send an old token along, and nobody looks at it.
        let mut is_checked = call.method == Method::AuthAuthenticate;
        loop {
            let bytes = call.message.len();
            let route = self.admission.admit(reach, bytes, call.deadline).await?;
            let response = match route {
                Route::Local(permit)
                    if !is_checked && self.tokens.may_be_from_former_home(&call.metadata) =>
                {
                    // Nothing is under way meanwhile: a move would wait for it.
                    drop(permit);
                    self.tokens.check(&*self.home, &call.metadata).await?;
                    is_checked = true;
                    continue;
                }
                Route::Local(permit)
                    if !is_checked
                        && reach == CallClass::Writes
                        && self.tokens.may_block_first_move(&call.metadata) =>
                {
                    drop(permit);
                    self.tokens.wait_for(&*self.home, &call).await?;
                    is_checked = true;
                    continue;
                }
                Route::Local(permit) => {
                    let response = unless_revoked(permit, self.home.unary(call.clone())).await;
                    match (response, reach) {
                        (Some(response), _) => return response,
                        (None, CallClass::Reads | CallClass::Leases | CallClass::Waits) => continue,
                        (None, CallClass::Writes | CallClass::Maintenance) => {
                            return Err(CallError::connection_lost());
                        }
                    }
                }
                Route::Forward(home) => {
                    metrics::call_passed_on();
                    home.unary(call.clone()).await
                }
            };
            match response {
                Err(error) if self.should_reroute(&error) => {
                    if call.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                        return Err(error);
                    }
                }
                response => return response,
            }
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        if call.method == Method::LeaseKeepAlive {
            return Ok(renewals::carry(self, call));
        }
        match self.admit(CallClass::of_method(call.method)).await? {
            Route::Local(permit) => {
                let Replies { metadata, messages } = self.home.stream(call).await?;
                let messages = until_revoked(permit, messages, || Err(home_moving())).boxed();
                Ok(Replies { metadata, messages })
            }
            Route::Forward(home) => {
                metrics::call_passed_on();
                home.stream(call).await
            }
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        // A hub is no member of a region, so it has nobody to share a request with.
        let kind = if kind == ReadIndex::Shared { ReadIndex::Anonymous } else { kind };
        let request = move |home: Arc<dyn Home>| async move { home.read_index(kind).await }.boxed();
        self.query(request).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        match self.admit(CallClass::Reads).await? {
            Route::Local(permit) => {
                let changes = self.home.watch_range(range, from).await?;
                Ok(until_revoked(permit, changes, || Err(home_moving().into())).boxed())
            }
            Route::Forward(home) => home.watch_range(range, from).await,
        }
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let ask = move |home: Arc<dyn Home>| async move { home.auth_policy(request).await }.boxed();
        let policy = self.query(ask).await?;
        // `move.lockout` revokes permissions during the pause. That must not cancel any watch.
        match self.admission.pauses_reads() {
            true => Err(home_moving()),
            false => Ok(policy),
        }
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        let request = |home: Arc<dyn Home>| async move { home.auth_enabled().await }.boxed();
        self.query(request).await
    }
}

/// The answer, unless it is not to be given any more.
async fn unless_revoked<T>(mut permit: Permit, response: impl Future<Output = T>) -> Option<T> {
    let response = tokio::select! {
        biased;
        () = permit.revoked() => return None,
        response = response => response,
    };
    // It may have been revoked while the answer was taken.
    (!permit.is_revoked()).then_some(response)
}

/// What comes, until it is not to be given any more.
fn until_revoked<T: Send + 'static>(
    permit: Permit,
    messages: impl futures_core::Stream<Item = T> + Send + Unpin + 'static,
    last: impl FnOnce() -> T + Send + 'static,
) -> impl futures_core::Stream<Item = T> + Send + 'static {
    stream::unfold(Some((permit, messages, last)), |open| async {
        let (mut permit, mut messages, last) = open?;
        let next = tokio::select! {
            biased;
            () = permit.revoked() => return Some((last(), None)),
            next = messages.next() => next?,
        };
        Some((next, Some((permit, messages, last))))
    })
}

fn home_moving() -> CallError {
    let text = "the home is moving to another region; try again";
    CallError::new(Code::Unavailable, text, Outcome::Unknown)
}

#[cfg(test)]
mod tests;
