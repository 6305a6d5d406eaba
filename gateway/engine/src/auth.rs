//! Local authorization: a copy of the home's users and read permissions, and the tokens that the
//! home has accepted (decision 0012).
//!
//! The copy is used only if the home confirmed it within [`AuthConfig::max_age`], and after the last
//! change to users or roles that was made through this gateway.

mod policy;
mod tokens;
mod user_probes;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use meridian_home::{
    CallError, EtcdError,
    cluster::{AuthPolicy, PolicyRequest},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tonic::Code;

pub use self::policy::{Identity, OPERATOR_ROLE, Permissions};
pub(crate) use self::user_probes::UserProbeRequest;
use self::{policy::Policy, tokens::Tokens};
use crate::{
    Engine, Mode,
    probe::{Asked, Probes},
};

/// How often the policy is confirmed. A hub may answer from a copy that is equally old.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The interval if a poll is expensive: a full read on etcd 3.4, or a login that fails.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Longer than the home's own timeout for a call.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// Settings of local authorization.
#[derive(Clone, Copy, Debug)]
pub struct AuthConfig {
    /// How long after the home last confirmed them permissions may be used.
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
    /// Everything: authentication is off.
    Open,
    /// What these permissions allow.
    Limited(Arc<Permissions>),
    /// Nothing: the node may not read the home's users, so only the home can decide.
    HomeOnly,
}

pub(crate) struct Auth {
    state: ArcSwap<PolicyState>,
    /// Serializes changes of `state`, and signals each.
    updates: watch::Sender<()>,
    /// Signals only new versions of the policy and its loss, since every watch stream listens.
    versions: watch::Sender<()>,
    /// The next poll must confirm the policy as of this time.
    required_as_of: Mutex<Instant>,
    poll_now: Notify,
    tokens: Tokens,
    /// Read-index probes with the login of this node or of its hub.
    pub(crate) probes: Probes,
}

#[derive(Clone)]
struct PolicyState {
    policy: Option<Arc<Policy>>,
    /// The home refuses to show its users to this node.
    is_refused: bool,
    /// The policy includes every change acknowledged before this time.
    as_of: Instant,
    /// When this gateway last saw a change acknowledged.
    changed: Instant,
    /// Tokens accepted before this time must be checked again.
    tokens_after: Instant,
    has_revision: bool,
    token_ttl: Duration,
}

impl PolicyState {
    fn confirmed(&self, now: Instant, max_age: Duration) -> Option<&Policy> {
        let is_current = self.as_of >= self.changed && now.duration_since(self.as_of) <= max_age;
        self.policy.as_deref().filter(|_| is_current)
    }

    fn version(&self) -> u64 {
        self.policy.as_ref().map_or(0, |policy| policy.version)
    }

    fn confirm(&mut self, response: &AuthPolicy, as_of: Instant) {
        if response.version != self.version() {
            self.policy = Some(Arc::new(Policy::new(response)));
            self.tokens_after = Instant::now();
        }
        self.is_refused = false;
        self.as_of = as_of;
        self.has_revision = response.has_revision;
        self.token_ttl = Duration::from_secs(response.token_ttl_seconds.into());
    }
}

impl Auth {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            state: ArcSwap::from_pointee(PolicyState {
                policy: None,
                is_refused: false,
                as_of: now,
                changed: now,
                tokens_after: now,
                has_revision: false,
                token_ttl: Duration::ZERO,
            }),
            updates: watch::Sender::new(()),
            versions: watch::Sender::new(()),
            required_as_of: Mutex::new(now),
            poll_now: Notify::new(),
            tokens: Tokens::default(),
            probes: Probes::new(),
        }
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

    /// Waits until `look` finds something; it is called again after each update.
    async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        let mut updates = self.updates.subscribe();
        loop {
            if let Some(found) = check() {
                return found;
            }
            // Cannot fail: `self` holds the sender.
            let _ = updates.changed().await;
        }
    }
}

impl Engine {
    /// The settings of local authorization.
    pub fn auth_config(&self) -> &AuthConfig {
        &self.config.auth
    }

    /// The client's permissions, if they are known without asking the home.
    pub fn permissions(self: &Arc<Self>, credential: Credential<'_>) -> Option<Arc<Permissions>> {
        let (state, now) = (self.auth.state.load(), Instant::now());
        let policy = state.confirmed(now, self.config.auth.max_age)?;
        match credential {
            Credential::Token(token) => self.token_permissions(token, &state, policy, now),
            Credential::CommonName(name) => Some(Arc::clone(policy.of_user(name))),
        }
    }

    /// What `identity` may read; none while the permissions are not confirmed.
    pub fn access_now(&self, identity: &Identity) -> Option<Access> {
        if !self.requires_auth() {
            return Some(Access::Open);
        }
        let state = self.auth.state.load();
        if state.is_refused {
            return Some(Access::HomeOnly);
        }
        let policy = state.confirmed(Instant::now(), self.config.auth.max_age)?;
        let permissions = policy.permissions_or_none(identity);
        Some(Access::Limited(Arc::clone(permissions)))
    }

    /// Waits until [`Engine::access_now`] has a result, without a timeout. Cancel-safe.
    pub async fn access(&self, identity: &Identity) -> Access {
        self.auth.wait_for(|| self.access_now(identity)).await
    }

    /// Waits until the policy includes every change acknowledged before this call, or there is none.
    pub async fn refresh_policy(&self) {
        let now = Instant::now();
        self.auth.request_poll();
        let refreshed = || {
            let state = self.auth.state.load();
            (state.as_of >= now || state.policy.is_none()).then_some(())
        };
        self.auth.wait_for(refreshed).await;
    }

    /// Signals each change of users or roles.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.auth.versions.subscribe()
    }

    /// How long ago the home confirmed the permissions; none if this node has no copy of them.
    pub fn policy_age(&self) -> Option<Duration> {
        let state = self.auth.state.load();
        state.policy.as_ref().map(|_| state.as_of.elapsed())
    }

    /// Suspends local authorization until the policy and the tokens are confirmed again. Call this
    /// before a change of users or roles is acknowledged to the client.
    pub fn note_policy_changed(&self) {
        self.auth.update(|state| {
            state.changed = Instant::now();
            state.tokens_after = state.changed;
        });
        self.auth.request_poll();
    }
}

/// Keeps the policy and the replica's staleness current while authentication is enabled.
pub(crate) async fn run(engine: Arc<Engine>) {
    let running = async {
        let mut mode = engine.mode();
        loop {
            while mode != Mode::Authorizing {
                mode = engine.wait_for_mode_change(mode).await;
            }
            tokio::select! {
                now = engine.wait_for_mode_change(mode) => mode = now,
                () = poll_policy(&engine) => {}
                () = probe(&engine) => return,
            }
            let clear = |state: &mut PolicyState| (state.policy, state.is_refused) = (None, false);
            engine.auth.update(clear);
        }
    };
    engine.tasks.token().run_until_cancelled(running).await;
}

async fn poll_policy(engine: &Engine) {
    let auth = &engine.auth;
    let mut interval = Duration::ZERO;
    loop {
        let before = auth.state.load_full();
        let at_least = before.as_of.max(*auth.required_as_of.lock());
        let sent = Instant::now();
        let request = PolicyRequest {
            known_version: before.version(),
            max_age_ms: interval.min(sent.duration_since(at_least)).as_millis() as u64,
        };
        let as_of = sent - Duration::from_millis(request.max_age_ms);
        interval = match timeout(POLL_TIMEOUT, engine.home.auth_policy(request)).await {
            Ok(Ok(response)) => {
                auth.update(|state| state.confirm(&response, as_of));
                match response.has_revision {
                    true => POLL_INTERVAL,
                    false => SLOW_POLL_INTERVAL,
                }
            }
            Ok(Err(error)) if is_refusal(&error) => {
                if !before.is_refused {
                    tracing::warn!(
                        error = error.message,
                        "cannot read the home's users and roles, so all reads and watches are \
                         forwarded. Set home.user and home.password_file (behind a hub: on the hub) \
                         to a user with the role root"
                    );
                }
                auth.update(|state| (state.policy, state.is_refused) = (None, true));
                SLOW_POLL_INTERVAL
            }
            failed => {
                tracing::debug!(?failed, "permissions not confirmed");
                POLL_INTERVAL
            }
        };
        interval = interval.min(engine.config.auth.max_age / 4);
        if timeout(interval, auth.poll_now.notified()).await.is_err() {
            auth.tokens.drop_idle();
        }
    }
}

/// Whether the node lacks a login with the role `root`.
fn is_refusal(error: &CallError) -> bool {
    matches!(error.code, Code::PermissionDenied | Code::Unimplemented)
        || error.message == EtcdError::AUTH_FAILED.message()
}

/// Probes while there is a policy, which shows that the login works. Returns when the engine stops.
async fn probe(engine: &Engine) {
    let (auth, stop) = (&engine.auth, engine.tasks.token());
    loop {
        auth.wait_for(|| engine.policy_age()).await;
        let asked = Asked::AsNode(engine.home.as_ref());
        let interval = engine.config.probe_interval;
        let probing = auth.probes.run(asked, interval, &stop, |outcome, _| {
            outcome.iter().for_each(|probe| engine.record_probe(probe));
        });
        tokio::select! {
            () = probing => return,
            () = auth.wait_for(|| engine.policy_age().is_none().then_some(())) => {}
        }
    }
}

#[cfg(test)]
mod tests;
