//! The local copy of the home's users and roles (the *policy*), and the permissions that etcd would derive from it.
//!
//! The `Authorizer` in the parent module fetches the policy and decides when it may be used. This file merges the
//! roles of each user into one list of key ranges, so that a read is checked with one search. It also has the probes
//! with which etcd confirms a user's permissions for linearizable reads.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use meridian_home::{
    CallError, Home,
    cluster::{AuthPolicy, ReadRange, TokenCheck},
    grants::{UNBOUNDED, covers, merge},
};
use meridian_keyspace::KeyRange;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use crate::probe::{ProbeResult, Probes};

/// etcd's administrator role, and the user that always has it.
pub(super) const ROOT: &str = "root";

/// The role that gives access to Meridian's reserved keys, besides `root`.
pub const OPERATOR_ROLE: &str = "meridian-operator";

/// How many ranges one call checks. This is etcd's default `--max-txn-ops`.
const RANGES_PER_CALL: usize = 128;

/// Who a client is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The client is this user.
    User(Arc<str>),
    /// The client is one of these users, who all had the role `root`. etcd's API cannot distinguish their tokens.
    OneOfRoots(Arc<[Arc<str>]>),
    /// The user could not be determined.
    Unknown,
}

/// One version of the home's users and their permissions.
pub(super) struct Policy {
    pub(super) version: u64,
    pub(super) users: HashMap<Arc<str>, Arc<Permissions>>,
    no_permissions: Arc<Permissions>,
}

/// What one user may read and write.
#[derive(Default)]
pub struct Permissions {
    pub(crate) is_root: bool,
    is_operator: bool,
    /// The ranges that the user may read. They are sorted, and neither overlap nor touch. No `range_end` is empty.
    pub(super) ranges: Vec<ReadRange>,
    /// The ranges that the user may write. They do not overlap.
    pub(crate) writable: Vec<KeyRange>,
    /// The user's probes, started by the first linearizable read. Dropping the guard stops their task.
    pub(crate) probes: OnceLock<(Arc<UserProbes>, DropGuard)>,
}

/// The current policy, and when it may be used.
#[derive(Clone)]
pub(super) struct PolicyState {
    pub(super) policy: Option<Arc<Policy>>,
    /// Whether the home has refused to let this node read its users.
    pub(super) is_refused: bool,
    /// The policy includes every change acknowledged before this time.
    pub(super) as_of: Instant,
    /// When users or roles were last changed through this gateway.
    pub(super) changed_at: Instant,
    /// When a floor probe (see `local_reads`) last showed a change of users or roles.
    pub(super) probed_change_at: Instant,
    /// Tokens accepted before this time must be checked again.
    pub(super) recheck_tokens_before: Instant,
    /// Whether the home reports an auth revision (etcd 3.5 and later), which makes polling cheap.
    pub(super) has_revision: bool,
    pub(super) token_ttl: Duration,
}

impl PolicyState {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            policy: None,
            is_refused: false,
            as_of: now,
            changed_at: now,
            probed_change_at: now,
            recheck_tokens_before: now,
            has_revision: false,
            token_ttl: Duration::ZERO,
        }
    }

    /// Returns the policy if it may be used: the home has confirmed it within `max_age`, and after the last change.
    pub(super) fn confirmed(&self, now: Instant, max_age: Duration) -> Option<&Policy> {
        let is_current = self.as_of >= self.changed_at && now.duration_since(self.as_of) <= max_age;
        if is_current {
            self.policy.as_deref()
        } else {
            None
        }
    }

    pub(super) fn version(&self) -> u64 {
        self.policy.as_ref().map_or(0, |policy| policy.version)
    }

    pub(super) fn confirm(&mut self, response: &AuthPolicy, as_of: Instant) {
        if response.version != self.version() {
            self.policy = Some(Arc::new(Policy::new(response)));
            // The change may have invalidated tokens, as a new password does.
            self.recheck_tokens_before = Instant::now();
        }
        self.is_refused = false;
        self.as_of = as_of;
        self.has_revision = response.has_revision;
        self.token_ttl = Duration::from_secs(response.token_ttl_seconds.into());
    }
}

impl Policy {
    pub(super) fn new(policy: &AuthPolicy) -> Self {
        let roles: HashMap<_, _> = policy.roles.iter().map(|r| (&r.name, r)).collect();
        let users = policy.users.iter().map(|user| {
            let has = |role: &str| user.roles.iter().any(|name| name == role);
            let granted = user.roles.iter().filter_map(|name| roles.get(name));
            let reads = granted.clone().flat_map(|role| role.reads.iter().cloned());
            let writes = granted.flat_map(|role| role.writes.iter().cloned());
            let everything = has(ROOT).then(|| ReadRange {
                key: vec![0],
                range_end: UNBOUNDED.to_vec(),
            });
            let permissions = Permissions {
                is_root: has(ROOT),
                is_operator: has(ROOT) || has(OPERATOR_ROLE),
                ranges: merge(reads.chain(everything.clone()).collect()),
                writable: merge(writes.chain(everything).collect())
                    .iter()
                    .map(|range| KeyRange::from_wire(&range.key, &range.range_end))
                    .collect(),
                probes: OnceLock::new(),
            };
            (user.name.as_str().into(), Arc::new(permissions))
        });
        Self {
            version: policy.version,
            users: users.collect(),
            no_permissions: Arc::default(),
        }
    }

    /// Returns `None` if the identity does not determine the permissions.
    pub(super) fn permissions(&self, identity: &Identity) -> Option<&Arc<Permissions>> {
        match identity {
            Identity::User(name) => Some(self.of_user(name)),
            Identity::OneOfRoots(names) => {
                // The token belongs to one of these users, so it has root's permissions only while all of them have.
                let unchanged = names.iter().all(|name| self.of_user(name).is_root);
                unchanged.then(|| self.of_user(ROOT))
            }
            Identity::Unknown => None,
        }
    }

    pub(super) fn permissions_or_empty(&self, identity: &Identity) -> &Arc<Permissions> {
        self.permissions(identity).unwrap_or(&self.no_permissions)
    }

    pub(super) fn of_user(&self, name: &str) -> &Arc<Permissions> {
        self.users.get(name).unwrap_or(&self.no_permissions)
    }
}

impl Permissions {
    /// Whether the user may read a range, given in the form of etcd's requests.
    pub fn can_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        (self.is_root && !key.is_empty()) || covers(&self.ranges, key, range_end)
    }

    /// Whether the user has the role `root` or [`OPERATOR_ROLE`].
    pub fn is_operator(&self) -> bool {
        self.is_operator
    }
}

/// Read-index probes that carry a user's token and also check that user's permissions.
///
/// A linearizable read needs a round trip to the home anyway. Because etcd checks the permissions in
/// the same call, such a read never succeeds after a revocation, however old the local policy is.
/// The exception is [`Identity::OneOfRoots`]: those users share the probes of the user `root`.
pub(crate) struct UserProbes {
    probes: Probes,
    ranges: Vec<ReadRange>,
    /// The token of the most recent read.
    token: Mutex<Vec<u8>>,
}

impl UserProbes {
    pub(crate) fn new(user: &Permissions, token: &[u8]) -> Self {
        Self {
            probes: Probes::default(),
            ranges: user.ranges.clone(),
            token: Mutex::new(token.to_vec()),
        }
    }

    pub(crate) fn with_token(&self, token: &[u8]) -> &Probes {
        token.clone_into(&mut self.token.lock());
        &self.probes
    }

    /// Sends probes when reads are waiting, not periodically. Never returns.
    pub(crate) async fn run(&self, home: &dyn Home, observe: impl Fn(&ProbeResult)) {
        const NEVER: Duration = Duration::from_secs(365 * 86_400);
        let send = |_| async move {
            let token = &self.token.lock().clone();
            let check = TokenCheck { home, token };
            let chunks = self.ranges.chunks(RANGES_PER_CALL);
            let calls: Vec<_> = chunks.map(|ranges| check.read_index(ranges)).collect();
            let responses = futures_util::future::try_join_all(calls).await?;
            let oldest = responses.into_iter().min_by_key(|header| header.revision);
            oldest.ok_or_else(CallError::no_connection)
        };
        self.probes
            .run(|| Instant::now() + NEVER, send, observe)
            .await;
    }
}
