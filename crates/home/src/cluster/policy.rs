//! Reads a cluster's users and read permissions for gateways that authorize reads locally.

use std::time::{Duration, Instant};

use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{AuthStatusRequest, AuthStatusResponse},
};
use prost::Message;
use tokio::sync::Mutex;
use tonic::Code;

use super::{Access, AuthInventory, Cluster, TokenCheck, parse_header};
use crate::{CallError, Outcome};

/// Attempts to read users and roles without a concurrent change.
const READ_ATTEMPTS: usize = 4;

/// A proposal lost in a leader change must not block all polls until the permissions expire.
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// Idle times after which the test token is tried: doubling, and below etcd's default TTL in sum.
const IDLE_FIRST: Duration = Duration::from_secs(4);
const IDLE_LAST: Duration = Duration::from_secs(128);

/// Pause between two measurements of the token TTL.
const MEASUREMENT_PAUSE: Duration = Duration::from_secs(60);

/// A request for the [`AuthPolicy`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PolicyRequest {
    /// The version that the caller has; zero for none.
    #[prost(uint64, tag = "1")]
    pub known_version: u64,
    /// The response includes every change acknowledged at least this long before the request.
    #[prost(uint64, tag = "2")]
    pub max_age_ms: u64,
}

/// A consistent copy of a cluster's users and read permissions. It holds no passwords or tokens.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuthPolicy {
    /// Identifies this copy. If the caller has it already, `users` and `roles` are left out.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Whether a password change also changes `version`. etcd 3.4 has no auth revision to show it.
    #[prost(bool, tag = "2")]
    pub has_revision: bool,
    /// A lower bound on etcd's `--auth-token-ttl`.
    #[prost(uint32, tag = "3")]
    pub token_ttl_seconds: u32,
    /// All users.
    #[prost(message, repeated, tag = "4")]
    pub users: Vec<PolicyUser>,
    /// All roles.
    #[prost(message, repeated, tag = "5")]
    pub roles: Vec<PolicyRole>,
}

/// A user in an [`AuthPolicy`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PolicyUser {
    /// The user's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The names of the user's roles.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
}

/// A role in an [`AuthPolicy`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PolicyRole {
    /// The role's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The ranges that it may read.
    #[prost(message, repeated, tag = "2")]
    pub reads: Vec<ReadRange>,
}

/// A key range in the form of etcd's requests.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadRange {
    /// The first key.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// The exclusive end; empty for a single key, one zero byte for no end.
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
}

/// Shares reads of the policy between all callers, because each costs etcd raft proposals.
#[derive(Default)]
pub(crate) struct PolicyCache(Mutex<(Option<CachedPolicy>, TokenTtl)>);

struct CachedPolicy {
    version: u64,
    revision: Option<AuthRevision>,
    inventory: AuthInventory,
    confirmed: Instant,
}

/// The cluster id and etcd's count of changes to users and roles.
type AuthRevision = (u64, u64);

impl PolicyCache {
    pub(crate) async fn get(
        &self,
        cluster: &Cluster,
        request: PolicyRequest,
    ) -> Result<AuthPolicy, CallError> {
        let arrived = Instant::now();
        let max_age = Duration::from_millis(request.max_age_ms);
        let (cached, ttl) = &mut *self.0.lock().await;
        let is_recent = |c: &&CachedPolicy| arrived.duration_since(c.confirmed) <= max_age;
        if let Some(recent) = cached.as_ref().filter(is_recent) {
            return Ok(recent.response(request, ttl));
        }
        let current = read(cluster, cached.as_ref()).await?;
        let current = cached.insert(current);
        ttl.measure(cluster).await;
        Ok(current.response(request, ttl))
    }
}

/// Reads until the auth revision is the same before and after. On etcd 3.4, two reads in a row must
/// be equal instead.
async fn read(cluster: &Cluster, cached: Option<&CachedPolicy>) -> Result<CachedPolicy, CallError> {
    let confirmed = Instant::now();
    let mut last = cached.map(|c| (c.version, c.revision, c.inventory.clone()));
    for _ in 0..READ_ATTEMPTS {
        let revision = auth_revision(cluster).await?;
        let previous = last.take().filter(|(_, before, _)| *before == revision);
        let (version, inventory) = match previous {
            Some((version, Some(_), inventory)) => (version, inventory),
            previous => {
                let inventory = cluster.auth_inventory().await?;
                if !inventory.enabled {
                    return Err(not_enabled());
                }
                match previous {
                    Some((version, _, before)) if before == inventory => (version, inventory),
                    _ => {
                        last = Some((fastrand::u64(1..), revision, inventory));
                        continue;
                    }
                }
            }
        };
        return Ok(CachedPolicy {
            version,
            revision,
            inventory,
            confirmed,
        });
    }
    let text = "users or roles changed during each attempt to read them";
    Err(CallError::new(Code::Unavailable, text, Outcome::Rejected))
}

async fn auth_revision(cluster: &Cluster) -> Result<Option<AuthRevision>, CallError> {
    let status = cluster.call::<AuthStatusResponse>(Method::AuthStatus, &AuthStatusRequest {});
    let status = tokio::time::timeout(STATUS_TIMEOUT, status).await;
    match status.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))? {
        Ok(status) if status.enabled => {
            let cluster_id = parse_header(status.header.as_ref()).cluster_id;
            Ok(Some((cluster_id, status.auth_revision)))
        }
        Ok(_) => Err(not_enabled()),
        Err(error) if error.code == Code::Unimplemented => Ok(None),
        Err(error) => Err(error),
    }
}

fn not_enabled() -> CallError {
    CallError::rejected(EtcdError::AUTH_NOT_ENABLED.into())
}

impl CachedPolicy {
    fn response(&self, request: PolicyRequest, ttl: &TokenTtl) -> AuthPolicy {
        let mut policy = AuthPolicy {
            version: self.version,
            has_revision: self.revision.is_some(),
            token_ttl_seconds: ttl.seconds.max(1),
            ..AuthPolicy::default()
        };
        if request.known_version == self.version {
            return policy;
        }
        for (name, roles) in &self.inventory.users {
            policy.users.push(PolicyUser {
                name: name.clone(),
                roles: roles.iter().cloned().collect(),
            });
        }
        for (name, permissions) in &self.inventory.roles {
            let reads = permissions.iter().filter(|p| p.access != Access::Write);
            let reads = reads.map(|permission| ReadRange {
                key: permission.key.clone(),
                range_end: permission.range_end.clone(),
            });
            policy.roles.push(PolicyRole {
                name: name.clone(),
                reads: reads.collect(),
            });
        }
        policy
    }
}

/// Measures how long an unused simple token stays valid, which no etcd API reports: it leaves a test
/// token of this node idle for longer and longer times.
#[derive(Default)]
struct TokenTtl {
    seconds: u32,
    test: Option<TestToken>,
    next_step: Option<Instant>,
}

struct TestToken {
    token: Vec<u8>,
    last_used: Instant,
    survived_seconds: u32,
}

impl TokenTtl {
    async fn measure(&mut self, cluster: &Cluster) {
        if self.next_step.is_none_or(|due| due <= Instant::now()) {
            let delay = self.step(cluster).await.unwrap_or(MEASUREMENT_PAUSE);
            self.next_step = Some(Instant::now() + delay);
        }
    }

    /// Returns the next idle time, or none when the measurement has ended.
    async fn step(&mut self, cluster: &Cluster) -> Option<Duration> {
        let Some(mut test) = self.test.take() else {
            let second_login = cluster.with_home(cluster.home().clone());
            let metadata = second_login.metadata().await.ok()?;
            let token = metadata.get("token")?.as_bytes().to_vec();
            // A JWT has three parts and states its own expiry.
            let is_simple = token.split(|byte| *byte == b'.').count() == 2;
            self.test = is_simple.then(|| TestToken {
                token,
                last_used: Instant::now(),
                survived_seconds: 0,
            });
            return is_simple.then_some(IDLE_FIRST);
        };
        let idle = test.last_used.elapsed().min(IDLE_LAST);
        let (home, token) = (cluster.home().as_ref(), test.token.as_slice());
        if let Err(error) = (TokenCheck { home, token }).read_index(&[]).await {
            if error.code == Code::Unauthenticated {
                self.seconds = test.survived_seconds;
            }
            return None;
        }
        // etcd deletes expired tokens only once a second.
        test.survived_seconds = (idle.as_secs() as u32).saturating_sub(1);
        test.last_used = Instant::now();
        self.seconds = self.seconds.max(test.survived_seconds);
        self.test = (idle < IDLE_LAST).then_some(test);
        self.test.is_some().then(|| (idle * 2).min(IDLE_LAST))
    }
}
