//! Caches the tokens that the home has accepted, and finds out which user each token belongs to.
//!
//! A JWT contains its user's name. A "simple" token, etcd's default, is a random string. The gateway knows its user
//! if the login passed through this gateway, and otherwise has to ask the home about one candidate after another.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dashmap::DashMap;
use futures_util::future::try_join_all;
use meridian_home::{CallError, cluster::TokenCheck};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use super::policy::{Identity, Policy, PolicyState, ROOT};

/// Together with `TOKEN_BYTES_MAX`, this limits the cache to 64 MiB. A JWT signed with RSA-4096 has about 800 bytes.
const TOKENS_MAX: usize = 32_768;
pub(super) const TOKEN_BYTES_MAX: usize = 2048;

/// Unused tokens are dropped after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Limits on the search for a simple token's owner: how many users to try in total, and how many at once.
const CANDIDATES_MAX: usize = 256;
const CANDIDATES_AT_ONCE: usize = 16;

#[derive(Default)]
pub(super) struct Tokens {
    pub(super) accepted: DashMap<Box<[u8]>, AcceptedToken>,
    /// The users of recent tokens, newest first. They are the first candidates for an unknown token.
    recent_users: Mutex<VecDeque<Arc<str>>>,
}

pub(super) struct AcceptedToken {
    pub(super) identity: Identity,
    /// When the token was last sent in a call that the home accepted.
    pub(super) checked_at: Instant,
    /// How long after `checked_at` a JWT expires. It is `None` for a simple token.
    pub(super) jwt_ttl: Option<Duration>,
}

#[derive(Deserialize)]
pub(super) struct Claims {
    pub(super) username: String,
    exp: Option<f64>,
}

impl Claims {
    /// Decodes the claims of a JWT. The signature is not verified, so use this only on a token that the home has accepted.
    pub(super) fn parse(token: &[u8]) -> Option<Self> {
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
    pub(super) fn insert(&self, token: &[u8], identity: Identity, checked_at: Instant) {
        if token.len() > TOKEN_BYTES_MAX {
            return;
        }
        if self.accepted.len() >= TOKENS_MAX {
            // A full cache drops a random sixteenth of its tokens. Those tokens are checked again at their next use.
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
            checked_at,
            jwt_ttl: Claims::parse(token).map(|claims| claims.time_left()),
        };
        self.accepted.insert(token.into(), accepted);
    }

    pub(super) fn drop_idle(&self) {
        let now = Instant::now();
        self.accepted
            .retain(|_, token| now.duration_since(token.checked_at) < IDLE_TIMEOUT);
    }

    /// Returns the cached identity of `token`, or `None` if the identity must be looked up.
    ///
    /// After users or roles have changed, two kinds of cached identity must be looked up again: [`Identity::Unknown`],
    /// and [`Identity::OneOfRoots`] if one of its users is no longer root.
    pub(super) fn identity(&self, token: &[u8], state: &PolicyState) -> Option<Identity> {
        let accepted = self.accepted.get(token)?;
        let policy = state.policy.as_ref()?;
        let is_usable = policy.permissions(&accepted.identity).is_some();
        if is_usable || accepted.checked_at >= state.recheck_tokens_before {
            Some(accepted.identity.clone())
        } else {
            None
        }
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

    /// Finds a token's user by trial.
    ///
    /// etcd has no call that returns the caller's name. But a user without the role `root` may look up only their own
    /// account, so the lookup that succeeds with the token names its user.
    pub(super) async fn try_users(
        &self,
        check: TokenCheck<'_>,
        policy: &Policy,
    ) -> Result<Identity, CallError> {
        if check.is_user_or_root(ROOT).await? {
            let roots = policy.users.iter().filter(|(_, user)| user.is_root);
            let names = roots.map(|(name, _)| Arc::clone(name));
            return Ok(Identity::OneOfRoots(names.collect()));
        }
        let candidates = self.candidates(policy);
        let mut rest = candidates.as_slice();
        let mut count = 1;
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
