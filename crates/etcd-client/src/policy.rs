//! Reads a cluster's users and read permissions for gateways that authorize reads locally.

use std::{sync::Arc, time::Duration};

use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{AuthStatusRequest, AuthStatusResponse},
};
use meridian_home::{
    CallError, Outcome, ResponseHeader,
    cluster::{
        Access, AuthInventory, AuthPolicy, Cluster, PolicyRequest, PolicyRole, PolicyUser,
        ReadRange, TokenCheck,
    },
};
use tokio::{sync::Mutex, time::Instant};
use tonic::Code;

/// Maximum number of attempts to get a consistent copy of the users and roles.
const READ_ATTEMPTS: usize = 4;

/// AuthStatus is a raft proposal, which a leader change can drop. Without this timeout, all callers would wait
/// for it until their cached permissions expire.
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// [`TokenTtlProbe`] doubles its token's idle time from `IDLE_MIN` to `IDLE_MAX`. The sum of these times
/// stays below etcd's default token TTL.
const IDLE_MIN: Duration = Duration::from_secs(4);
const IDLE_MAX: Duration = Duration::from_secs(128);

/// Pause between two measurements of the token TTL.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(60);

/// Shares reads of the policy between all callers, because each read causes raft proposals in etcd.
#[derive(Default)]
pub(crate) struct PolicyCache(Mutex<(Option<CachedPolicy>, TokenTtlProbe, Option<Failure>)>);

/// The start and the error of the last read that failed.
type Failure = (Instant, CallError);

struct CachedPolicy {
    version: u64,
    revision: Option<AuthRevision>,
    inventory: Arc<AuthInventory>,
    confirmed_at: Instant,
}

/// The cluster id and etcd's count of changes to users and roles.
type AuthRevision = (u64, u64);

impl PolicyCache {
    pub(crate) async fn get(
        &self,
        cluster: &Cluster,
        request: PolicyRequest,
    ) -> Result<AuthPolicy, CallError> {
        let max_age = Duration::from_millis(request.max_age_ms);
        self.read(cluster, max_age, |policy, ttl| {
            policy.response(request, ttl)
        })
        .await
    }

    /// Returns the users and roles, with every change that was acknowledged at least `max_age` ago.
    pub(crate) async fn inventory(
        &self,
        cluster: &Cluster,
        max_age: Duration,
    ) -> Result<Arc<AuthInventory>, CallError> {
        self.read(cluster, max_age, |policy, _| Arc::clone(&policy.inventory))
            .await
    }

    async fn read<T>(
        &self,
        cluster: &Cluster,
        max_age: Duration,
        extract: impl FnOnce(&CachedPolicy, &TokenTtlProbe) -> T,
    ) -> Result<T, CallError> {
        let arrived = Instant::now();
        let (cached, ttl, failure) = &mut *self.0.lock().await;
        let is_recent = |c: &&CachedPolicy| arrived.duration_since(c.confirmed_at) <= max_age;
        if let Some(recent) = cached.as_ref().filter(is_recent) {
            return Ok(extract(recent, ttl));
        }
        if let Some((_, error)) = failure.as_ref().filter(|(started, _)| arrived < *started) {
            return Err(error.clone());
        }
        let started = Instant::now();
        let current = read_policy(cluster, cached.as_ref()).await;
        *failure = current.as_ref().err().map(|error| (started, error.clone()));
        let current = cached.insert(current?);
        ttl.measure(cluster).await;
        Ok(extract(current, ttl))
    }
}

/// Reads until the auth revision is the same before and after. On etcd 3.4, two reads in a row must
/// be equal instead.
async fn read_policy(
    cluster: &Cluster,
    cached: Option<&CachedPolicy>,
) -> Result<CachedPolicy, CallError> {
    let confirmed_at = Instant::now();
    let mut last = cached.map(|c| (c.version, c.revision, c.inventory.clone()));
    for _ in 0..READ_ATTEMPTS {
        let revision = auth_revision(cluster).await?;
        let previous = last.take().filter(|(_, before, _)| *before == revision);
        let (version, inventory) = match previous {
            Some((version, Some(_), inventory)) => (version, inventory),
            previous => {
                let inventory = Arc::new(cluster.auth_inventory().await?);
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
            confirmed_at,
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
            let cluster_id = ResponseHeader::from_etcd(status.header).cluster_id;
            Ok(Some((cluster_id, status.auth_revision)))
        }
        Ok(_) => Err(not_enabled()),
        Err(error) if error.code == Code::Unimplemented => Ok(None),
        Err(error) => Err(error),
    }
}

fn not_enabled() -> CallError {
    EtcdError::AUTH_NOT_ENABLED.into()
}

impl CachedPolicy {
    fn response(&self, request: PolicyRequest, ttl: &TokenTtlProbe) -> AuthPolicy {
        let mut policy = AuthPolicy {
            version: self.version,
            has_revision: self.revision.is_some(),
            token_ttl_seconds: ttl.seconds.max(1),
            has_token_expired: ttl.has_expired,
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
            let except = |only| {
                let granted = permissions
                    .iter()
                    .filter(|permission| permission.access != only);
                granted
                    .map(|permission| ReadRange {
                        key: permission.key.clone(),
                        range_end: permission.range_end.clone(),
                    })
                    .collect::<Vec<_>>()
            };
            policy.roles.push(PolicyRole {
                name: name.clone(),
                reads: except(Access::Write),
                writes: except(Access::Read),
            });
        }
        policy
    }
}

/// Measures how long an unused simple token stays valid, which no etcd API reports: it leaves a test
/// token of this node idle for longer and longer times.
#[derive(Default)]
struct TokenTtlProbe {
    seconds: u32,
    has_expired: bool,
    test: Option<TestToken>,
    next_step: Option<Instant>,
}

struct TestToken {
    token: Vec<u8>,
    /// The token that this node has used meanwhile. A restart or a new password ends both.
    busy_token: Option<Vec<u8>>,
    last_used: Instant,
    survived_seconds: u32,
}

async fn current_token(cluster: &Cluster) -> Option<Vec<u8>> {
    let metadata = cluster.login_metadata().await.ok()?;
    Some(metadata.get("token")?.as_bytes().to_vec())
}

impl TokenTtlProbe {
    async fn measure(&mut self, cluster: &Cluster) {
        if self.next_step.is_none_or(|due| due <= Instant::now()) {
            let delay = self.step(cluster).await.unwrap_or(MEASUREMENT_INTERVAL);
            self.next_step = Some(Instant::now() + delay);
        }
    }

    /// Returns the next idle time, or `None` when the measurement has ended.
    async fn step(&mut self, cluster: &Cluster) -> Option<Duration> {
        let Some(mut test) = self.test.take() else {
            let token = current_token(&cluster.with_home(cluster.home().clone())).await?;
            let busy_token = current_token(cluster).await;
            // A JWT has three parts and states its own expiry.
            let is_simple = token.split(|byte| *byte == b'.').count() == 2;
            self.test = is_simple.then(|| TestToken {
                token,
                busy_token,
                last_used: Instant::now(),
                survived_seconds: 0,
            });
            return is_simple.then_some(IDLE_MIN);
        };
        let idle = test.last_used.elapsed().min(IDLE_MAX);
        let home = cluster.home().as_ref();
        let token = test.token.as_slice();
        if let Err(error) = (TokenCheck { home, token }).read_index(&[]).await {
            if error.code == Code::Unauthenticated {
                self.seconds = test.survived_seconds;
                self.has_expired = test.busy_token == current_token(cluster).await;
            }
            return None;
        }
        // etcd deletes expired tokens only once a second.
        test.survived_seconds = (idle.as_secs() as u32).saturating_sub(1);
        test.last_used = Instant::now();
        self.has_expired &= test.survived_seconds <= self.seconds;
        self.seconds = self.seconds.max(test.survived_seconds);
        self.test = (idle < IDLE_MAX).then_some(test);
        self.test.is_some().then(|| (idle * 2).min(IDLE_MAX))
    }
}
