//! Forwards the calls of clients to the home.
//!
//! `Forwarder` wraps the node's connection to the home, and is what `Engine::home` returns. A unary call passes these
//! steps:
//!
//! 1. The quotas admit the call, and reserve the space that it may add.
//! 2. The call waits for a *turn*. `meridian_home::load` limits the calls in flight and shares them between clients.
//! 3. The call is sent. During an automatic failover it is repeated until the new home responds, but only if it has
//!    no side effects or was certainly not sent. A write that may have been executed is never sent again.
//! 4. The author of a write and the token of a login are recorded.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use meridian_home::{
    Call, CallClass, CallError, Floors, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex,
    Replies, Reply, ResponseHeader, Shape, StampRequest, StampResponse, StreamCall, WatchError,
    audit::created_revision,
    cluster::{AuthPolicy, PolicyRequest, TokenCheck},
    load::{Destination, Load},
    operations,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_runtime::audit::Author;

use tokio::time::{Instant, timeout};

use crate::{
    auth::{Authorizer, Credential},
    health::HomeHealth,
    mode::{Mode, ModeState},
    quota::{Quotas, token_of},
    replica::Replica,
};

/// How long a node waits for the home's stamps (times and authors of revisions). It then reports only its own stamps.
const STAMPS_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Forwarder {
    pub(crate) home: Arc<dyn Home>,
    /// Limits the calls in flight. It is `None` for the calls that a hub has received from other nodes, because
    /// those calls wait for their turn later, in the site's `Gate`.
    pub(crate) load: Option<(Load, Destination)>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) mode: Arc<ModeState>,
    pub(crate) auth: Arc<Authorizer>,
    pub(crate) health: Arc<HomeHealth>,
}

impl Forwarder {
    /// Decides whether to repeat a call that has failed with `error`, and pauses if so. A hub never repeats the call
    /// of another node, because that node does so itself.
    async fn pause_for_failover(
        &self,
        error: &CallError,
        started: Instant,
        deadline: Option<Instant>,
    ) -> bool {
        self.load.is_some()
            && error.is_transient()
            && self
                .health
                .pause_for_failover(&*self.home, started, deadline)
                .await
    }
    /// Records who made a write. Only for the four methods below does the response show whether the call created
    /// the revision in its header.
    fn note_author(&self, call: &Call, reply: &Reply) {
        use Method::{ElectionProclaim, KvDeleteRange, KvPut, KvTxn};
        if matches!(
            call.method,
            KvPut | KvDeleteRange | KvTxn | ElectionProclaim
        ) && let Some(mut author) = call.author.clone()
            && let Some(revision) = created_revision(call.method, &reply.message)
        {
            // The gateway may not know whose token this is. A hub can add the user, because it also sees the logins at other gateways.
            if author.user.is_empty()
                && let Some(user) = token_of(call).and_then(|token| self.auth.issued_to(token))
            {
                let [_, address, region, protocol] = author.fields();
                author = Arc::new(Author::from_fields([&*user, address, region, protocol]));
            }
            self.replica.stamps.lock().note_author(revision, &author);
        }
    }

    async fn send(&self, call: &Call) -> Result<Reply, CallError> {
        let Some((load, destination)) = &self.load else {
            return self.home.unary(call.clone()).await;
        };
        // etcd can block a call that has a forged token. Such a call must not occupy a turn, so an unknown token is
        // tried before the call takes its turn. Behind a hub, the hub makes that check.
        if let Some(token) = token_of(call)
            && call.origin.connection != 0
            && self.mode.get() == Mode::Authorizing
            && !self.auth.is_issued_token(token)
        {
            // The lookup starts a check of the token in the background, so that later calls skip this step.
            self.auth.permissions(Credential::Token(token));
            if *destination == Destination::Hub {
                return self.home.unary(call.clone()).await;
            }
            match (TokenCheck {
                home: &*self.home,
                token,
            })
            .read_index(&[])
            .await
            {
                Err(error) if !error.is_final() => {
                    return Err(CallError {
                        outcome: Outcome::NotSent,
                        ..error
                    });
                }
                Ok(_) | Err(_) => {}
            }
        }
        let is_restricted = || {
            token_of(call).is_some_and(|token| {
                let permissions = self.auth.permissions(Credential::Token(token));
                !permissions.is_some_and(|permissions| permissions.is_root)
            })
        };
        let replica = self.replica.keyspace();
        let admitted = load.admit(call, replica, is_restricted).await?;
        admitted.send(call, self.home.unary(call.clone())).await
    }
}

#[async_trait]
impl Home for Forwarder {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let reservation = self.quotas.admit_call(&call).await?;
        let sent = Instant::now();
        let is_harmless = || {
            call.method == Method::AuthAuthenticate
                || matches!(
                    CallClass::of(&call),
                    CallClass::Reads | CallClass::LeaseReads
                )
        };
        let result = loop {
            match self.send(&call).await {
                Err(error)
                    if (error.outcome == Outcome::NotSent || is_harmless())
                        && self.pause_for_failover(&error, sent, call.deadline).await => {}
                result => break result,
            }
        };
        if let Ok(reply) = &result {
            self.note_author(&call, reply);
        }
        match (&result, reservation) {
            (Ok(reply), Some(reservation)) => {
                reservation.settle(reply.revision().unwrap_or_default())
            }
            (Err(error), Some(reservation)) if error.is_final() => {
                reservation.settle(Revision::ZERO)
            }
            _ => {}
        }
        if let Some((user, token)) = result
            .as_ref()
            .ok()
            .and_then(|reply| operations::login(&call, reply))
        {
            self.auth.note_login(&user, token, sent);
        }
        result
    }

    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    fn generation(&self) -> u64 {
        self.home.generation()
    }

    fn failover_timeout(&self) -> Duration {
        self.home.failover_timeout()
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        if call.method.shape() != Shape::ServerStream {
            return self.home.stream(call).await;
        }
        // A call with a stream of responses has one request and no side effects, so it can be repeated.
        let request = call.requests.next().await;
        let started = Instant::now();
        loop {
            let opening = self.home.stream(StreamCall {
                method: call.method,
                metadata: call.metadata.clone(),
                requests: stream::iter(request.clone()).boxed(),
            });
            match opening.await {
                Err(error) if self.pause_for_failover(&error, started, None).await => {}
                result => return result,
            }
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.home.read_index(kind).await
    }

    async fn floors(&self, kind: ReadIndex) -> Result<Floors, CallError> {
        self.home.floors(kind).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.home.watch_range(range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.home.auth_policy(request).await
    }

    async fn stamps(&self, request: &StampRequest) -> StampResponse {
        let response = timeout(STAMPS_TIMEOUT, self.home.stamps(request)).await;
        let mut response = response.unwrap_or_default();
        let mut stamps = self.replica.stamps.lock();
        let now_ms = stamps.now_ms();
        stamps.complete(request, &mut response, now_ms);
        response
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}
