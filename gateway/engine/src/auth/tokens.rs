//! Maps tokens to users. Only the home decides whether a token is valid; this caches its decision.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dashmap::{DashMap, Entry};
use futures_util::future::try_join_all;
use meridian_home::{CallError, EtcdError, Outcome, cluster::TokenCheck};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{sync::watch, time::timeout};

use super::{
    Identity, Permissions, PolicyState,
    policy::{Policy, ROOT},
};
use crate::Engine;

/// Bounds of the cache: 64 MiB of tokens. A JWT signed with RSA-4096 has about 800 bytes.
const TOKENS_MAX: usize = 32_768;
const TOKEN_BYTES_MAX: usize = 2048;

/// Background checks beyond which tokens that are not in the cache get none.
const CHECKS_MAX: usize = 256;
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause before a token is checked again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A token in use is sent to the home this often, so that its idle timer there is reset.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Unused tokens are dropped after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Users tried for a simple token that was issued elsewhere, in total and at a time.
const CANDIDATES_MAX: usize = 256;
const CANDIDATES_AT_ONCE: usize = 16;

type CheckResult = Result<Identity, CallError>;

/// The tokens that the home has accepted.
#[derive(Default)]
pub(super) struct Tokens {
    accepted: DashMap<Box<[u8]>, AcceptedToken>,
    checks: DashMap<Box<[u8]>, watch::Receiver<Option<CheckResult>>>,
    /// Most recent first. These are tried first for an unknown token.
    recent_users: Mutex<VecDeque<Arc<str>>>,
}

struct AcceptedToken {
    identity: Identity,
    /// When the call was sent that the home accepted.
    checked: Instant,
    /// How long after `checked` a JWT expires; none for a simple token.
    jwt_ttl: Option<Duration>,
}

#[derive(Deserialize)]
struct Claims {
    username: String,
    exp: Option<f64>,
}

impl Claims {
    /// Does not verify the signature: use it only on a token that the home has accepted.
    fn parse(token: &[u8]) -> Option<Self> {
        let parts: Vec<_> = token.splitn(4, |byte| *byte == b'.').collect();
        let [_, claims, _] = parts[..] else {
            return None;
        };
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    }

    fn time_left(&self) -> Duration {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let expiry = Duration::from_secs(self.exp.map_or(u64::MAX, |seconds| seconds as u64));
        now.map_or(Duration::ZERO, |now| expiry.saturating_sub(now))
    }
}

impl Tokens {
    fn insert(&self, token: &[u8], identity: Identity, checked: Instant) {
        if token.len() > TOKEN_BYTES_MAX {
            return;
        }
        if self.accepted.len() >= TOKENS_MAX {
            self.accepted.retain(|_, _| fastrand::u8(..16) != 0);
        }
        if let Identity::User(name) = &identity {
            let mut recent = self.recent_users.lock();
            recent.retain(|other| other != name);
            recent.push_front(Arc::clone(name));
            recent.truncate(CANDIDATES_MAX);
        }
        let accepted = AcceptedToken {
            identity,
            checked,
            jwt_ttl: Claims::parse(token).map(|claims| claims.time_left()),
        };
        self.accepted.insert(token.into(), accepted);
    }

    pub(super) fn drop_idle(&self) {
        let now = Instant::now();
        self.accepted
            .retain(|_, token| now.duration_since(token.checked) < IDLE_TIMEOUT);
    }

    /// The cached identity, unless a new search could find a better one.
    fn identity(&self, token: &[u8], state: &PolicyState) -> Option<Identity> {
        let accepted = self.accepted.get(token)?;
        let policy = state.policy.as_ref()?;
        let is_usable = policy.permissions(&accepted.identity).is_some();
        (is_usable || accepted.checked >= state.tokens_after).then(|| accepted.identity.clone())
    }

    fn candidates(&self, policy: &Policy) -> Vec<Arc<str>> {
        let recent = self.recent_users.lock().clone();
        let others = policy.users.keys().filter(|name| !recent.contains(name));
        let all = recent.iter().chain(others);
        all.filter(|name| policy.users.get(*name).is_some_and(|user| !user.is_root))
            .take(CANDIDATES_MAX)
            .cloned()
            .collect()
    }
}

impl Engine {
    /// Records that the home issued `token` to `user`, in a call that was sent at `sent`.
    pub fn note_login(&self, user: &str, token: &[u8], sent: Instant) {
        let identity = Identity::User(user.into());
        self.auth.tokens.insert(token, identity, sent);
    }

    /// Whether the home is known to have issued `token`. It may have expired since.
    pub fn is_issued_token(&self, token: &[u8]) -> bool {
        self.auth.tokens.accepted.contains_key(token)
    }

    /// Finds the user that a token was issued to. The token may have expired since.
    ///
    /// # Errors
    /// The home refuses the token or cannot be reached.
    pub async fn identify(self: &Arc<Self>, token: &[u8]) -> Result<Identity, CallError> {
        if let Some(identity) = self.auth.tokens.identity(token, &self.auth.state.load()) {
            return Ok(identity);
        }
        let Some(mut check) = self.start_check(token) else {
            return self.check_token(token).await;
        };
        let result = check.wait_for(Option::is_some).await.ok();
        let result = result.and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(timed_out()))
    }

    /// The permissions of a token that is certainly still valid. Starts a check if one is due.
    pub(super) fn token_permissions(
        self: &Arc<Self>,
        token: &[u8],
        state: &PolicyState,
        policy: &Policy,
        now: Instant,
    ) -> Option<Arc<Permissions>> {
        let (mut permissions, mut is_due) = (None, true);
        if let Some(accepted) = self.auth.tokens.accepted.get(token) {
            let mut ttl = accepted.jwt_ttl.unwrap_or(state.token_ttl);
            if !state.has_revision {
                ttl = ttl.min(self.config.auth.max_age);
            }
            let age = now.duration_since(accepted.checked);
            if accepted.checked >= state.tokens_after && age < ttl {
                permissions = policy.permissions(&accepted.identity).cloned();
                is_due = age >= RECHECK_INTERVAL.min(ttl / 4);
            }
        }
        if is_due {
            self.start_check(token);
        }
        permissions
    }

    /// Starts or joins a background check; none if there is no room for it.
    fn start_check(self: &Arc<Self>, token: &[u8]) -> Option<watch::Receiver<Option<CheckResult>>> {
        let tokens = &self.auth.tokens;
        if let Some(running) = tokens.checks.get(token) {
            return Some(running.clone());
        }
        let is_full = tokens.checks.len() >= CHECKS_MAX && !tokens.accepted.contains_key(token);
        if is_full || token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (done, check) = watch::channel(None);
        match tokens.checks.entry(token.into()) {
            Entry::Occupied(running) => return Some(running.get().clone()),
            Entry::Vacant(free) => drop(free.insert(check.clone())),
        }
        let (engine, token) = (Arc::clone(self), Box::<[u8]>::from(token));
        self.tasks.spawn("token-check", async move {
            let checking = async {
                let result = engine.check_token(&token).await;
                let has_failed = result.is_err();
                done.send_replace(Some(result));
                if has_failed {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            engine.tasks.token().run_until_cancelled(checking).await;
            engine.auth.tokens.checks.remove(&token);
        });
        Some(check)
    }

    async fn check_token(&self, token: &[u8]) -> CheckResult {
        let (tokens, home, sent) = (&self.auth.tokens, self.home.as_ref(), Instant::now());
        let check = TokenCheck { home, token };
        let checking = async {
            check.validate().await?;
            let known = tokens.identity(token, &self.auth.state.load());
            let claimed = || Some(Identity::User(Claims::parse(token)?.username.into()));
            match known.or_else(claimed) {
                Some(identity) => Ok(identity),
                None => self.find_user(check).await,
            }
        };
        let result = timeout(CHECK_TIMEOUT, checking).await;
        let result = result.unwrap_or_else(|_| Err(timed_out()));
        match &result {
            Ok(identity) => tokens.insert(token, identity.clone(), sent),
            Err(error) if error.is_transient() => {}
            Err(_) => drop(tokens.accepted.remove(token)),
        }
        result
    }

    /// Finds the user of a simple token that did not pass through this gateway when it was issued.
    async fn find_user(&self, check: TokenCheck<'_>) -> CheckResult {
        let current = || self.auth.state.load().policy.clone().ok_or_else(timed_out);
        loop {
            let policy = current()?;
            let identity = self.try_users(check, &policy).await?;
            // The result is wrong if the token's user gained or lost the role root meanwhile.
            self.refresh_policy().await;
            if current()?.version == policy.version {
                return Ok(identity);
            }
        }
    }

    /// etcd has no "who am I" call, but it lets a user without the role `root` look up only itself.
    async fn try_users(&self, check: TokenCheck<'_>, policy: &Policy) -> CheckResult {
        if check.is_user_or_root(ROOT).await? {
            let roots = policy.users.iter().filter(|(_, user)| user.is_root);
            let names = roots.map(|(name, _)| Arc::clone(name));
            return Ok(Identity::OneOfRoots(names.collect()));
        }
        let candidates = self.auth.tokens.candidates(policy);
        let (mut rest, mut count) = (candidates.as_slice(), 1);
        while !rest.is_empty() {
            let (names, later) = rest.split_at(count.min(rest.len()));
            let calls: Vec<_> = names.iter().map(|n| check.is_user_or_root(n)).collect();
            if let Some(found) = try_join_all(calls).await?.iter().position(|yes| *yes) {
                return Ok(Identity::User(Arc::clone(&names[found])));
            }
            (rest, count) = (later, CANDIDATES_AT_ONCE.min(count * 4));
        }
        Ok(Identity::Unknown)
    }
}

fn timed_out() -> CallError {
    let error = EtcdError::TIMEOUT;
    CallError::new(error.code(), error.message(), Outcome::NotSent)
}
