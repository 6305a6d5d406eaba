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
use meridian_home::{
    Call, CallError, Commits, Description, EtcdError, Facts, Fate, FollowError, Home, Method,
    RangeChanges, Reach, Replies, Reply, Snapshot, StreamCall,
    cluster::{AuthPolicy, PolicyRequest},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::TaskGroup;
use tonic::Code;

use self::tokens::Tokens;
use super::standing::{Entered, Permit, Standing};
use crate::metrics;

/// How long a question about the home waits until there is one to ask: a node waits 4 s for the answer.
const QUESTION_PATIENCE: Duration = Duration::from_millis(3500);

/// The home behind a hub's standing.
pub(super) struct Front {
    pub(super) home: Arc<dyn Home>,
    pub(super) standing: Arc<Standing>,
    pub(super) tasks: TaskGroup,
    tokens: Arc<Tokens>,
}

impl Front {
    pub(super) fn new(home: Arc<dyn Home>, standing: Arc<Standing>, tasks: TaskGroup) -> Self {
        Self {
            tokens: Arc::new(Tokens::new(Arc::clone(&standing))),
            home,
            standing,
            tasks,
        }
    }

    async fn enter(&self, reach: Reach) -> Result<Entered, CallError> {
        let by = Instant::now() + QUESTION_PATIENCE;
        let entered = self.standing.enter(reach, 0, Some(by)).await;
        entered.map_err(|_| {
            let told = EtcdError::TIMEOUT;
            CallError::new(told.code(), told.message(), Fate::NotSent)
        })
    }

    /// Whether what the leading hub answered is to be asked again: it was not sent, and by now this hub
    /// may be the one to ask.
    fn is_to_ask_again(&self, error: &CallError) -> bool {
        error.fate == Fate::NotSent && !self.standing.passes_on()
    }

    /// A question that may be asked as often as the home moves.
    async fn question<T>(
        &self,
        ask: impl Fn(Arc<dyn Home>) -> BoxFuture<'static, Result<T, CallError>> + Sync,
    ) -> Result<T, CallError> {
        loop {
            let answer = match self.enter(Reach::Reads).await? {
                Entered::Here(permit) => unless_revoked(permit, ask(Arc::clone(&self.home))).await,
                Entered::Up(home) => {
                    metrics::call_passed_on();
                    Some(ask(home).await)
                }
            };
            match answer {
                Some(Err(error)) if self.is_to_ask_again(&error) && self.standing.serves() => {}
                Some(answer) => return answer,
                None => {}
            }
        }
    }
}

#[async_trait]
impl Home for Front {
    fn describe(&self) -> Description {
        match self.standing.uplink() {
            Some(home) => home.describe(),
            None => self.home.describe(),
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let reach = Reach::of(&call);
        // Whoever logs in may send an old token along, and nobody looks at it.
        let mut is_checked = call.method == Method::AuthAuthenticate;
        loop {
            let bytes = call.message.len();
            let entered = self.standing.enter(reach, bytes, call.deadline).await?;
            let answer = match entered {
                Entered::Here(permit)
                    if !is_checked && self.tokens.are_doubtful(&call.metadata) =>
                {
                    // Nothing is under way meanwhile: a move would wait for it.
                    drop(permit);
                    self.tokens.check(&*self.home, &call.metadata).await?;
                    is_checked = true;
                    continue;
                }
                Entered::Here(permit)
                    if !is_checked
                        && reach == Reach::Writes
                        && self.tokens.may_block_first_move(&call.metadata) =>
                {
                    drop(permit);
                    self.tokens.wait_for(&*self.home, &call).await?;
                    is_checked = true;
                    continue;
                }
                Entered::Here(permit) => {
                    let answer = unless_revoked(permit, self.home.unary(call.clone())).await;
                    match (answer, reach) {
                        (Some(answer), _) => return answer,
                        (None, Reach::Reads | Reach::Leases | Reach::Waits) => continue,
                        (None, Reach::Writes | Reach::Upkeep) => {
                            return Err(CallError::connection_lost());
                        }
                    }
                }
                Entered::Up(home) => {
                    metrics::call_passed_on();
                    home.unary(call.clone()).await
                }
            };
            match answer {
                Err(error) if self.is_to_ask_again(&error) => {
                    if call.deadline.is_some_and(|by| by <= Instant::now()) {
                        return Err(error);
                    }
                }
                answer => return answer,
            }
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        if call.method == Method::LeaseKeepAlive {
            return Ok(renewals::carry(self, call));
        }
        match self.enter(Reach::of_method(call.method)).await? {
            Entered::Here(permit) => {
                let Replies { metadata, messages } = self.home.stream(call).await?;
                let messages = ending(permit, messages, || Err(moved())).boxed();
                Ok(Replies { metadata, messages })
            }
            Entered::Up(home) => {
                metrics::call_passed_on();
                home.stream(call).await
            }
        }
    }

    async fn read_index(&self) -> Result<Facts, CallError> {
        let ask = |home: Arc<dyn Home>| async move { home.read_index().await }.boxed();
        self.question(ask).await
    }

    async fn snapshot(&self) -> Result<Snapshot, CallError> {
        self.home.snapshot().await
    }

    async fn follow(&self, from: Revision) -> Result<Commits, FollowError> {
        self.home.follow(from).await
    }

    async fn follow_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, FollowError> {
        match self.enter(Reach::Reads).await? {
            Entered::Here(permit) => {
                let changes = self.home.follow_range(range, from).await?;
                Ok(ending(permit, changes, || Err(moved().into())).boxed())
            }
            Entered::Up(home) => home.follow_range(range, from).await,
        }
    }

    async fn own_read_index(&self) -> Result<Facts, CallError> {
        let ask = |home: Arc<dyn Home>| async move { home.own_read_index().await }.boxed();
        self.question(ask).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let ask = move |home: Arc<dyn Home>| async move { home.auth_policy(request).await }.boxed();
        let policy = self.question(ask).await?;
        // `move.lockout` revokes permissions during the pause. That must not cancel any watch.
        match self.standing.pauses_reads() {
            true => Err(moved()),
            false => Ok(policy),
        }
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        let ask = |home: Arc<dyn Home>| async move { home.auth_enabled().await }.boxed();
        self.question(ask).await
    }
}

/// The answer, unless it is not to be given any more.
async fn unless_revoked<T>(mut permit: Permit, answer: impl Future<Output = T>) -> Option<T> {
    let answer = tokio::select! {
        biased;
        () = permit.revoked() => return None,
        answer = answer => answer,
    };
    // It may have been revoked while the answer was taken.
    (!permit.is_revoked()).then_some(answer)
}

/// What comes, until it is not to be given any more.
fn ending<T: Send + 'static>(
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

fn moved() -> CallError {
    let text = "the home is moving to another region; try again";
    CallError::new(Code::Unavailable, text, Fate::Unknown)
}

#[cfg(test)]
mod tests;
