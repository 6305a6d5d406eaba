//! Routes calls to the hub's own cluster or to the leading hub, as the home moves.
//!
//! After the hub stops serving, it returns no further responses from its own cluster. Interrupted reads and lock
//! requests are sent to the new home. Interrupted writes fail with an unknown outcome.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use meridian_home::{
    Call, CallClass, CallError, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges,
    ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError,
    cluster::{AuthPolicy, PolicyRequest},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::TaskGroup;
use tokio::time::timeout_at;
use tonic::Code;

use super::{
    admission::{Admission, Permit, Route},
    gated::{GatedHome, RELEASE_TIMEOUT},
    keepalive::KeepAliveProxy,
    tokens::TokenChecker,
};

/// Maximum wait for requests without a deadline. Shorter than the 4 s that a node waits for a read index.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(3500);

/// Each attempt waits several seconds for a connection to etcd, so two retries outlast the callers' timeouts.
const UNSENT_RETRIES_MAX: usize = 2;

pub(super) struct RoutedHome {
    home: Arc<dyn Home>,
    gated: Arc<GatedHome>,
    admission: Arc<Admission>,
    tokens: Arc<TokenChecker>,
    tasks: TaskGroup,
}

impl RoutedHome {
    pub(super) fn new(gated: Arc<GatedHome>, admission: Arc<Admission>, tasks: TaskGroup) -> Self {
        Self {
            tokens: Arc::new(TokenChecker::new(admission.clone())),
            home: gated.clone(),
            gated,
            admission,
            tasks,
        }
    }

    async fn admit(&self, class: CallClass) -> Result<Route, CallError> {
        let deadline = Instant::now() + ADMISSION_TIMEOUT;
        let route = self.admission.admit(class, 0, Some(deadline)).await;
        route.map_err(|_| CallError::etcd(EtcdError::TIMEOUT, Outcome::NotSent))
    }

    /// Runs a request without side effects, and repeats it if the home moves or etcd is not connected.
    async fn query<T, F>(&self, request: impl Fn(Arc<dyn Home>) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut unsent = 0;
        loop {
            let response = match self.admit(CallClass::Reads).await? {
                Route::Local(permit) => unless_revoked(permit, request(self.home.clone())).await,
                Route::Forward(home) => Some(request(home).await),
            };
            match response {
                Some(Err(error))
                    if error.outcome == Outcome::NotSent
                        && self.admission.serves()
                        && unsent < UNSENT_RETRIES_MAX =>
                {
                    unsent += 1;
                }
                Some(response) => return response,
                None => {}
            }
        }
    }
}

#[async_trait]
impl Home for RoutedHome {
    fn generation(&self) -> u64 {
        self.admission.uplink().unwrap_or(&self.home).generation()
    }

    fn describe(&self) -> HomeStatus {
        self.admission.uplink().unwrap_or(&self.home).describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let class = CallClass::of(&call);
        // etcd ignores an old token on a login request.
        let mut is_checked = call.method == Method::AuthAuthenticate;
        let mut blocked_until = None;
        loop {
            let route = self
                .admission
                .admit(class, call.message.len(), call.deadline)
                .await?;
            if let Route::Local(_) = route
                && let Some(condition) = self.gated.unmet_condition(&call, class)
            {
                // The call waits unsent, so that it can still go to another home.
                drop(route);
                let limit = *blocked_until.get_or_insert_with(|| Instant::now() + RELEASE_TIMEOUT);
                let waiting = self
                    .admission
                    .wait_while_serving(call.message.len(), self.gated.release.wait(condition));
                let ready = timeout_at(
                    limit.min(call.deadline.unwrap_or(limit)).into(),
                    Box::pin(waiting),
                )
                .await;
                ready.map_err(|_| self.gated.not_released(Outcome::NotSent))??;
                continue;
            }
            match route {
                // Tokens are checked without a permit, so that a switchover does not wait for the check.
                Route::Local(permit)
                    if !is_checked && self.tokens.may_be_from_former_home(&call.metadata) =>
                {
                    drop(permit);
                    self.tokens.check(&*self.home, &call.metadata).await?;
                    is_checked = true;
                }
                Route::Local(permit)
                    if !is_checked
                        && class == CallClass::Writes
                        && self.tokens.may_block_at_first_home(&call.metadata) =>
                {
                    drop(permit);
                    self.tokens.check_before_write(&*self.home, &call).await?;
                    is_checked = true;
                }
                Route::Local(permit) => match (
                    unless_revoked(permit, self.home.unary(call.clone())).await,
                    class,
                ) {
                    (Some(response), _) => return response,
                    (None, CallClass::Reads | CallClass::LeaseReads | CallClass::Waits) => {}
                    (None, CallClass::Writes | CallClass::Maintenance) => {
                        return Err(CallError::connection_lost());
                    }
                },
                Route::Forward(home) => match home.unary(call.clone()).await {
                    // This hub may have been promoted meanwhile.
                    Err(error)
                        if error.outcome == Outcome::NotSent
                            && !self.admission.forwards()
                            && call
                                .deadline
                                .is_none_or(|deadline| deadline > Instant::now()) => {}
                    response => return response,
                },
            }
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        if call.method == Method::LeaseKeepAlive {
            let (home, admission) = (self.home.clone(), self.admission.clone());
            return Ok(KeepAliveProxy::start(
                home,
                admission,
                self.tokens.clone(),
                call,
                &self.tasks,
            ));
        }
        match self.admit(CallClass::of_method(call.method)).await? {
            Route::Local(permit) => {
                let Replies { metadata, messages } = self.home.stream(call).await?;
                let messages = until_revoked(permit, messages);
                Ok(Replies { metadata, messages })
            }
            Route::Forward(home) => home.stream(call).await,
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        // A hub has no delegate to share the request with.
        let kind = match kind {
            ReadIndex::Shared => ReadIndex::Anonymous,
            kind => kind,
        };
        self.query(|home| async move { home.read_index(kind).await })
            .await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        match self.admit(CallClass::Reads).await? {
            Route::Local(permit) => Ok(until_revoked(
                permit,
                self.home.watch_range(range, from).await?,
            )),
            Route::Forward(home) => home.watch_range(range, from).await,
        }
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let policy = self
            .query(|home| async move { home.auth_policy(request).await })
            .await?;
        // With `move.lockout`, a switchover revokes permissions on this cluster. Do not return that policy:
        // gateways would cancel their clients' watches.
        match self.admission.pauses_reads() {
            true => Err(home_moving()),
            false => Ok(policy),
        }
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.query(|home| async move { home.auth_enabled().await })
            .await
    }
}

async fn unless_revoked<T>(mut permit: Permit, response: impl Future<Output = T>) -> Option<T> {
    let response = tokio::select! {
        biased;
        () = permit.revoked() => return None,
        response = response => response,
    };
    (!permit.is_revoked()).then_some(response)
}

/// Ends `messages` with an error when the permit is revoked.
fn until_revoked<T: Send + 'static, E: From<CallError> + Send + 'static>(
    permit: Permit,
    messages: BoxStream<'static, Result<T, E>>,
) -> BoxStream<'static, Result<T, E>> {
    let guarded = stream::try_unfold((permit, messages), |(mut permit, mut messages)| async {
        let next = tokio::select! {
            biased;
            () = permit.revoked() => return Err(home_moving().into()),
            next = messages.next() => next.transpose()?,
        };
        Ok(next.map(|message| (message, (permit, messages))))
    });
    guarded.boxed()
}

fn home_moving() -> CallError {
    let text = "the home is moving to another region; try again";
    CallError::new(Code::Unavailable, text, Outcome::Unknown)
}

#[cfg(test)]
mod tests;
