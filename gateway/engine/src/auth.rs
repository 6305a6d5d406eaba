//! Decides locally what an etcd user may read, so that reads and watches need not go to the home (decision 0012).
//!
//! The [`Authorizer`] needs two facts, and only the home is trusted for either:
//!
//! - **What may each user read?** It polls the home for a copy of all users and roles, called the *policy*.
//! - **Whose token is this?** It sends an unknown token to the home once, caches the result, and checks the token
//!   again periodically. Until the home has accepted a token, the reads with that token are forwarded.
//!
//! A revoked permission must stop working within a bounded time, also while the home is unreachable. So the policy is
//! used only if the home has confirmed it within [`AuthConfig::max_age`]. A client that changes users or roles must
//! see the effect at once, so after such a change through this gateway the policy is not used until the home has
//! confirmed it again.

mod policy;
mod tokens;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use dashmap::{DashMap, Entry};
use meridian_home::{
    CallError, EtcdError, Home,
    cluster::{PolicyRequest, TokenCheck},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};
use tonic::Code;

pub(crate) use self::policy::UserProbes;
pub use self::policy::{Identity, OPERATOR_ROLE, Permissions};
use self::{
    policy::{Policy, PolicyState},
    tokens::{Claims, TOKEN_BYTES_MAX, Tokens},
};
use crate::{
    error::{no_response, with_timeout},
    mode::{Mode, ModeState},
};

/// How often the policy is confirmed. A hub may respond from a cached copy that is at most this old.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The poll interval if polls are expensive: on etcd 3.4 each poll reads all users, and a refused poll costs a login.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// This timeout is longer than the `Home`'s own timeout for a call.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// Limit on concurrent token checks. Tokens that are already cached are exempt.
const CHECKS_MAX: usize = 256;
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause before a token is checked again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often a token in use is sent to the home, so that etcd does not expire it as idle.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

type CheckResult = Result<Identity, CallError>;
type PendingCheck = watch::Receiver<Option<CheckResult>>;

/// Settings of local authorization.
#[derive(Clone, Copy, Debug)]
pub struct AuthConfig {
    /// How long permissions stay usable after the home last confirmed them.
    pub max_age: Duration,
    /// Whether the common name of a verified client certificate names an etcd user.
    pub client_cert_auth: bool,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            max_age: Duration::from_secs(10),
            client_cert_auth: false,
        }
    }
}

/// What a client presents to prove who it is.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    /// A simple token or a JWT.
    Token(&'a [u8]),
    /// The common name of a verified client certificate.
    CommonName(&'a str),
}

/// What a client may read from the replica.
#[derive(Clone)]
pub enum Access {
    /// The client may read everything, because authentication is off.
    Open,
    /// The client may read what these permissions allow.
    Limited(Arc<Permissions>),
    /// The client may read nothing locally. This node may not read the home's users, so only the home can decide.
    HomeOnly,
}

/// Looks up the permissions of clients.
pub struct Authorizer {
    config: AuthConfig,
    mode: Arc<ModeState>,
    home: Arc<dyn Home>,
    tasks: TaskGroup,
    state: ArcSwap<PolicyState>,
    /// Serializes the changes of `state`, and signals each change.
    updates: watch::Sender<()>,
    /// Signals only when the policy is replaced or dropped. It is separate from `updates`, because each signal wakes
    /// every watch stream.
    versions: watch::Sender<()>,
    /// The next poll does not accept a copy of the policy that a hub cached before this time.
    required_as_of: Mutex<Instant>,
    poll_now: Notify,
    tokens: Tokens,
    /// The token checks in flight, so that concurrent requests with one token share a check.
    checks: DashMap<Box<[u8]>, PendingCheck>,
}

// The policy.
impl Authorizer {
    pub(crate) fn new(
        config: AuthConfig,
        mode: Arc<ModeState>,
        home: Arc<dyn Home>,
        tasks: TaskGroup,
    ) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            config,
            mode,
            home,
            tasks,
            state: ArcSwap::from_pointee(PolicyState::new(now)),
            updates: watch::Sender::new(()),
            versions: watch::Sender::new(()),
            required_as_of: Mutex::new(now),
            poll_now: Notify::new(),
            tokens: Tokens::default(),
            checks: DashMap::new(),
        })
    }

    /// The settings of local authorization.
    pub fn config(&self) -> &AuthConfig {
        &self.config
    }

    /// The client's permissions, if they are known without asking the home.
    pub fn permissions(self: &Arc<Self>, credential: Credential<'_>) -> Option<Arc<Permissions>> {
        let state = self.state.load();
        let now = Instant::now();
        let policy = state.confirmed(now, self.config.max_age)?;
        match credential {
            Credential::Token(token) => self.token_permissions(token, &state, policy, now),
            Credential::CommonName(name) => Some(Arc::clone(policy.of_user(name))),
        }
    }

    /// Returns what `identity` may read, or `None` while the permissions are not confirmed.
    pub fn access_now(&self, identity: &Identity) -> Option<Access> {
        if self.mode.get() != Mode::Authorizing {
            return Some(Access::Open);
        }
        let state = self.state.load();
        if state.is_refused {
            return Some(Access::HomeOnly);
        }
        let policy = state.confirmed(Instant::now(), self.config.max_age)?;
        let permissions = policy.permissions_or_empty(identity);
        Some(Access::Limited(Arc::clone(permissions)))
    }

    /// Waits until [`Self::access_now`] has a result, without a timeout. Cancel-safe.
    pub async fn access(&self, identity: &Identity) -> Access {
        self.wait_for(|| self.access_now(identity)).await
    }

    /// Waits until the policy includes every change acknowledged before this call, or there is no policy.
    pub async fn refresh_policy(&self) {
        let now = Instant::now();
        self.request_poll();
        let refreshed = || {
            let state = self.state.load();
            let is_refreshed = state.as_of >= now || state.policy.is_none();
            is_refreshed.then_some(())
        };
        self.wait_for(refreshed).await;
    }

    /// Signals each change of users or roles.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.versions.subscribe()
    }

    /// Returns how long ago the home confirmed the permissions, or `None` if this node has no copy.
    pub fn policy_age(&self) -> Option<Duration> {
        let state = self.state.load();
        state.policy.as_ref().map(|_| state.as_of.elapsed())
    }

    /// Suspends local authorization until the policy and the tokens are confirmed again. Call this
    /// before a change of users or roles is acknowledged to the client.
    pub fn note_policy_changed(&self) {
        self.update(|state| {
            state.changed_at = Instant::now();
            state.recheck_tokens_before = state.changed_at;
        });
        self.request_poll();
    }

    /// Records that a floor probe (see `local_reads`) has shown a change of users or roles.
    ///
    /// Only [`Self::knows_probed_changes`] is affected, because a series of changes in another region must not
    /// suspend watches and ordinary reads.
    pub(crate) fn note_probed_change(&self) {
        self.update(|state| state.probed_change_at = Instant::now());
        self.request_poll();
    }

    /// Whether the home has confirmed both the policy and `credential` since the last [`Self::note_probed_change`].
    /// If the credential is a token that is not confirmed, this also starts a check of the token.
    pub(crate) fn knows_probed_changes(self: &Arc<Self>, credential: Credential<'_>) -> bool {
        let state = self.state.load();
        if let Credential::Token(token) = credential {
            let checked_at = self
                .tokens
                .accepted
                .get(token)
                .map(|accepted| accepted.checked_at);
            if checked_at < Some(state.probed_change_at) {
                self.start_check(token);
                return false;
            }
        }
        state.as_of >= state.probed_change_at
    }

    pub(crate) fn clear_policy(&self) {
        self.update(|state| (state.policy, state.is_refused) = (None, false));
    }

    fn update(&self, change: impl FnOnce(&mut PolicyState)) {
        self.updates.send_modify(|()| {
            let mut state = PolicyState::clone(&self.state.load());
            change(&mut state);
            let version = state.version();
            if self.state.swap(Arc::new(state)).version() != version {
                self.versions.send_replace(());
            }
        });
    }

    fn request_poll(&self) {
        let mut required = self.required_as_of.lock();
        *required = Instant::now();
        self.poll_now.notify_one();
    }

    /// Waits until `check` returns a value. `check` is called again after each update of the state.
    pub(crate) async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        // Watch streams call this method for every batch, so it subscribes only if the first check fails.
        let mut updates = None;
        loop {
            match (check(), &mut updates) {
                (Some(value), _) => return value,
                (None, None) => updates = Some(self.updates.subscribe()),
                (None, Some(updates)) => _ = updates.changed().await,
            }
        }
    }

    /// Polls the home to keep the policy current. Never returns.
    pub(crate) async fn poll_policy(&self) {
        let mut interval = Duration::ZERO;
        loop {
            let before = self.state.load_full();
            let at_least = before.as_of.max(*self.required_as_of.lock());
            let sent = Instant::now();
            let request = PolicyRequest {
                known_version: before.version(),
                max_age_ms: interval.min(sent.duration_since(at_least)).as_millis() as u64,
            };
            // The response may come from a hub's cache, so it proves only the state at this earlier time.
            let as_of = sent - Duration::from_millis(request.max_age_ms);
            interval = match with_timeout(POLL_TIMEOUT, self.home.auth_policy(request)).await {
                Ok(response) => {
                    self.update(|state| state.confirm(&response, as_of));
                    if response.has_revision {
                        POLL_INTERVAL
                    } else {
                        SLOW_POLL_INTERVAL
                    }
                }
                Err(error) if is_refusal(&error) => {
                    if !before.is_refused {
                        tracing::warn!(
                            error = error.message,
                            "cannot read the home's users and roles, so all reads and watches are \
                             forwarded. Set home.user and home.password_file \
                             to a user with the role root"
                        );
                    }
                    self.update(|state| (state.policy, state.is_refused) = (None, true));
                    SLOW_POLL_INTERVAL
                }
                Err(error) => {
                    tracing::debug!(%error, "permissions not confirmed");
                    POLL_INTERVAL
                }
            };
            interval = interval.min(self.config.max_age / 4);
            if timeout(interval, self.poll_now.notified()).await.is_err() {
                self.tokens.drop_idle();
            }
        }
    }
}

// Tokens. Only the home decides whether a token is valid.
impl Authorizer {
    /// Records that the home issued `token` to `user`, in a call that was sent at `sent`.
    pub fn note_login(&self, user: &str, token: &[u8], sent: Instant) {
        let identity = Identity::User(user.into());
        self.tokens.insert(token, identity, sent);
    }

    /// Whether the home is known to have issued `token`. It may have expired since.
    pub fn is_issued_token(&self, token: &[u8]) -> bool {
        self.tokens.accepted.contains_key(token)
    }

    /// Returns the user that a credential belongs to, if that is known without asking the home.
    pub fn user_name(&self, credential: Credential<'_>) -> Option<Arc<str>> {
        match credential {
            Credential::CommonName(name) => Some(name.into()),
            Credential::Token(token) => match self.tokens.identity(token, &self.state.load())? {
                Identity::User(name) => Some(name),
                Identity::OneOfRoots(_) => Some(policy::ROOT.into()),
                Identity::Unknown => None,
            },
        }
    }

    /// Returns the user that a token is known to have been issued to. This needs no policy, and grants nothing.
    pub fn issued_to(&self, token: &[u8]) -> Option<Arc<str>> {
        match &self.tokens.accepted.get(token)?.identity {
            Identity::User(name) => Some(name.clone()),
            Identity::OneOfRoots(_) | Identity::Unknown => None,
        }
    }

    /// Finds the user that a token was issued to. The token may have expired since.
    pub async fn identify(self: &Arc<Self>, token: &[u8]) -> Result<Identity, CallError> {
        if let Some(identity) = self.tokens.identity(token, &self.state.load()) {
            return Ok(identity);
        }
        let Some(mut check) = self.start_check(token) else {
            return self.check_token(token).await;
        };
        let _ = check.wait_for(Option::is_some).await;
        let result = check.borrow().clone();
        result.unwrap_or_else(|| Err(no_response(EtcdError::TIMEOUT)))
    }

    /// Returns the permissions of a token that is certainly still valid. Starts a check of the token if one is due.
    fn token_permissions(
        self: &Arc<Self>,
        token: &[u8],
        state: &PolicyState,
        policy: &Policy,
        now: Instant,
    ) -> Option<Arc<Permissions>> {
        let mut permissions = None;
        let mut is_due = true;
        if let Some(accepted) = self.tokens.accepted.get(token) {
            let mut ttl = accepted.jwt_ttl.unwrap_or(state.token_ttl);
            // etcd 3.4 does not report changes that invalidate tokens, so the token itself must be confirmed as
            // often as the policy.
            if !state.has_revision {
                ttl = ttl.min(self.config.max_age);
            }
            let age = now.duration_since(accepted.checked_at);
            if accepted.checked_at >= state.recheck_tokens_before && age < ttl {
                permissions = policy.permissions(&accepted.identity).cloned();
                is_due = age >= RECHECK_INTERVAL.min(ttl / 4);
            }
        }
        if is_due {
            self.start_check(token);
        }
        permissions
    }

    /// Starts or joins a background check. Returns `None` if too many are running.
    fn start_check(self: &Arc<Self>, token: &[u8]) -> Option<PendingCheck> {
        if let Some(running) = self.checks.get(token) {
            return Some(running.clone());
        }
        let is_full = self.checks.len() >= CHECKS_MAX && !self.is_issued_token(token);
        if is_full || token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (done, check) = watch::channel(None);
        match self.checks.entry(token.into()) {
            Entry::Occupied(running) => return Some(running.get().clone()),
            Entry::Vacant(free) => drop(free.insert(check.clone())),
        }
        let this = Arc::clone(self);
        let token = Box::<[u8]>::from(token);
        self.tasks.spawn("token-check", async move {
            let checking = async {
                let result = this.check_token(&token).await;
                let has_failed = result.is_err();
                done.send_replace(Some(result));
                if has_failed {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            this.tasks.token().run_until_cancelled(checking).await;
            this.checks.remove(&token);
        });
        Some(check)
    }

    /// Asks the home whether it accepts `token`, finds the token's user, and updates the cache.
    async fn check_token(&self, token: &[u8]) -> CheckResult {
        let tokens = &self.tokens;
        let home = self.home.as_ref();
        let sent = Instant::now();
        let check = TokenCheck { home, token };
        let checking = async {
            check.validate().await?;
            let known = tokens.identity(token, &self.state.load());
            let claimed = || Some(Identity::User(Claims::parse(token)?.username.into()));
            match known.or_else(claimed) {
                Some(identity) => Ok(identity),
                None => self.find_user(check).await,
            }
        };
        let result = with_timeout(CHECK_TIMEOUT, checking).await;
        match &result {
            Ok(identity) => tokens.insert(token, identity.clone(), sent),
            Err(error) if error.is_transient() => {}
            Err(_) => drop(tokens.accepted.remove(token)),
        }
        result
    }

    /// Finds the user of a token that the client did not obtain through this gateway. etcd's "simple" tokens, unlike
    /// JWTs, do not contain the user's name.
    async fn find_user(&self, check: TokenCheck<'_>) -> CheckResult {
        let unavailable = || no_response(EtcdError::TIMEOUT);
        let current = || self.state.load().policy.clone().ok_or_else(unavailable);
        loop {
            let policy = current()?;
            let identity = self.tokens.try_users(check, &policy).await?;
            // The result is wrong if the token's user gained or lost the role root meanwhile.
            self.refresh_policy().await;
            if current()?.version == policy.version {
                return Ok(identity);
            }
        }
    }
}

/// Whether `error` means that the node lacks a login with the role `root`.
fn is_refusal(error: &CallError) -> bool {
    matches!(error.code, Code::PermissionDenied | Code::Unimplemented)
}
