//! Makes the calls of a user who has only a certificate (decision 0028).
//!
//! A call is sent with this node's login only if the user's permissions certainly allow it. Every other call is sent
//! without credentials, so etcd refuses it unless anyone may make it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_etcd_api::{
    EtcdError, Latency, Method,
    etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request},
    v3electionpb as election, v3lockpb as lock,
};
use meridian_home::{
    Call, CallError, Outcome, Replies, Reply, StreamCall, certificate_user,
    cluster::{Access, AuthInventory, Cluster, NODE_TOKEN, ReadRange},
    grants::{covers, merge},
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tonic::{Code, metadata::MetadataMap};

use crate::{calls, client::NodeClient, policy::PolicyCache};

/// How old the permissions for a keepalive may be. Those for any other call are confirmed after it has arrived.
const RENEWAL_POLICY_AGE: Duration = Duration::from_millis(500);

/// Concurrent checks of one stream, and concurrent lease lookups of one call.
const CHECKS_MAX: usize = 32;

/// Different leases in one transaction or list. Each takes a lookup.
const LEASES_MAX: usize = 1024;

/// A change of users invalidates a JWT, so even a new token can be rejected.
const LOGINS_MAX: usize = 3;

/// Makes calls for one user.
#[derive(Clone)]
pub(crate) struct Impersonator {
    pub(crate) user: String,
    pub(crate) client: NodeClient,
    pub(crate) policy: Arc<PolicyCache>,
    /// The cluster with this node's login, if it has one.
    pub(crate) cluster: Result<Cluster, CallError>,
}

enum Verdict {
    /// Send this request with the node's login. It is encoded again, so that etcd reads what was checked.
    Permitted(Bytes),
    NotPermitted,
    /// This node cannot read the permissions, for this reason.
    Unknown(String),
}

impl Verdict {
    /// Converts etcd's refusal of an anonymous call into the one that the user would get.
    fn refusal(&self, error: CallError) -> CallError {
        let denied = EtcdError::PERMISSION_DENIED;
        match self {
            Self::Unknown(problem) => certificate_user::explain(error, problem),
            // Locks and elections report all errors with this code.
            _ if error.is(EtcdError::USER_EMPTY) && error.code == Code::Unknown => {
                CallError::new(Code::Unknown, denied.message(), error.outcome)
            }
            _ if error.is(EtcdError::USER_EMPTY) => denied.into(),
            _ => error,
        }
    }
}

impl Impersonator {
    pub(crate) async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let send = |call| calls::unary(&self.client.pool, call, self.client.call_timeout);
        let check = || self.check(call.method, &call.message, call.deadline);
        let mut logins = 0;
        loop {
            let message = match check().await? {
                Verdict::Permitted(message) => message,
                verdict => return send(call.clone()).await.map_err(|e| verdict.refusal(e)),
            };
            let mut sent = call.clone();
            sent.message = message;
            self.add_login(&mut sent.metadata).await?;
            logins += 1;
            match send(sent).await {
                Err(error) if self.client.discard_rejected_token(&error) && logins < LOGINS_MAX => {
                }
                // The user may have lost the permission while it waited for a lock.
                Ok(reply) if call.method.latency() == Latency::Blocking => {
                    return match check().await {
                        Ok(Verdict::Permitted(_)) => Ok(reply),
                        Ok(_) => Err(EtcdError::PERMISSION_DENIED.into()),
                        Err(_) => Err(CallError::connection_lost()),
                    };
                }
                result => return result,
            }
        }
    }

    pub(crate) async fn stream(self, mut call: StreamCall) -> Result<Replies, CallError> {
        let method = call.method;
        let client = self.client.clone();
        let mut request = Bytes::new();
        if matches!(method, Method::KvRangeStream | Method::ElectionObserve) {
            request = call.requests.next().await.unwrap_or_default();
            call.requests = stream::iter([request.clone()]).boxed();
        }
        let verdict = self.check(method, &request, None).await?;
        let failure = Arc::new(Mutex::new(None));
        let refused = Arc::new(Notify::new());
        let is_observer =
            method == Method::ElectionObserve && matches!(verdict, Verdict::Permitted(_));
        if let Verdict::Permitted(request) = &verdict {
            self.add_login(&mut call.metadata).await?;
            call.requests = match method {
                Method::Watch | Method::LeaseKeepAlive => {
                    let failure = Arc::clone(&failure);
                    let refused = Arc::clone(&refused);
                    let user = self.clone();
                    let checks = call.requests.map(move |r| user.clone().require(method, r));
                    // A refusal half-closes the stream, so the earlier renewals still get their responses.
                    let until_refused = move |(): &mut (), checked: Result<Bytes, CallError>| {
                        let ends_watch = checked.is_err() && method == Method::Watch;
                        let request = checked.map_err(|e| *failure.lock() = Some(e)).ok();
                        // etcd keeps a half-closed watch stream open.
                        if ends_watch {
                            refused.notify_one();
                        }
                        std::future::ready(request)
                    };
                    checks.buffered(CHECKS_MAX).scan((), until_refused).boxed()
                }
                _ => stream::iter([request.clone()]).boxed(),
            };
        }
        let opened = calls::open_stream(&client.pool, call, client.call_timeout).await;
        let convert = move |error: CallError| match &verdict {
            // The client has no login to repeat. This error makes it open another stream.
            Verdict::Permitted(_) if client.discard_rejected_token(&error) => {
                CallError::connection_lost()
            }
            verdict => verdict.refusal(error),
        };
        let mut replies = opened.map_err(&convert)?;
        let end = stream::poll_fn(move |_| std::task::Poll::Ready(failure.lock().take().map(Err)));
        let mut messages = replies.messages.map_err(convert).boxed();
        if is_observer {
            // etcd reads each new leader as the user.
            let checked = messages.and_then(move |reply| {
                let check = self.clone().require(method, request.clone());
                async move { check.await.map(|_| reply) }
            });
            messages = checked.boxed();
        }
        let refused = async move { refused.notified().await };
        replies.messages = messages.take_until(refused).chain(end).boxed();
        Ok(replies)
    }

    /// Checks a request of a stream that already has this node's login.
    async fn require(self, method: Method, request: Bytes) -> Result<Bytes, CallError> {
        match self.check(method, &request, None).await? {
            Verdict::Permitted(request) => Ok(request),
            _ => Err(EtcdError::PERMISSION_DENIED.into()),
        }
    }

    async fn add_login(&self, metadata: &mut MetadataMap) -> Result<(), CallError> {
        let login = self.client.metadata().await.map_err(not_sent)?;
        for key in ["token", NODE_TOKEN] {
            if let Some(value) = login.get(key) {
                metadata.insert(key, value.clone());
            }
        }
        Ok(())
    }

    async fn check(
        &self,
        method: Method,
        message: &Bytes,
        deadline: Option<Instant>,
    ) -> Result<Verdict, CallError> {
        let checking = async {
            let cluster = self.cluster.as_ref().map_err(CallError::clone)?;
            let max_age = match method {
                Method::LeaseKeepAlive => RENEWAL_POLICY_AGE,
                _ => Duration::ZERO,
            };
            let inventory = self.policy.inventory(cluster, max_age).await?;
            let mut user = User::new(&self.user, &inventory);
            let Some(request) = user.permitted(method, message.clone()) else {
                return Ok(None);
            };
            Ok::<_, CallError>(
                user.may_use_leases(cluster, method)
                    .await?
                    .then_some(request),
            )
        };
        let limit = Instant::now() + self.client.call_timeout;
        match timeout_at(deadline.map_or(limit, |at| at.min(limit)), checking).await {
            Ok(Ok(request)) => Ok(request.map_or(Verdict::NotPermitted, Verdict::Permitted)),
            Ok(Err(error)) if error.is(EtcdError::AUTH_NOT_ENABLED) => Ok(Verdict::NotPermitted),
            Ok(Err(error)) if error.is_transient() || error.code == Code::ResourceExhausted => {
                Err(not_sent(error))
            }
            Ok(Err(error)) => Ok(Verdict::Unknown(format!(
                "{error}. Set home.user and home.password_file to a user with the role root"
            ))),
            Err(_) => Err(CallError::etcd(EtcdError::TIMEOUT, Outcome::NotSent)),
        }
    }
}

fn not_sent(error: CallError) -> CallError {
    CallError {
        outcome: Outcome::NotSent,
        ..error
    }
}

/// A user's permissions, applied to one request with the rules of etcd 3.6. Earlier releases check less.
struct User<'a> {
    name: &'a str,
    roles: Vec<&'a str>,
    reads: Vec<ReadRange>,
    writes: Vec<ReadRange>,
    /// The leases that the request uses.
    leases: BTreeSet<i64>,
}

impl<'a> User<'a> {
    fn new(name: &'a str, inventory: &'a AuthInventory) -> Self {
        let roles = inventory.users.get(name).into_iter().flatten();
        let granted = roles.clone().filter_map(|role| inventory.roles.get(role));
        let except = |only| {
            let permissions = granted.clone().flatten().filter(|p| p.access != only);
            merge(
                permissions
                    .map(|p| ReadRange {
                        key: p.key.clone(),
                        range_end: p.range_end.clone(),
                    })
                    .collect::<Vec<_>>(),
            )
        };
        Self {
            name,
            reads: except(Access::Write),
            writes: except(Access::Read),
            roles: roles.map(String::as_str).collect(),
            leases: BTreeSet::new(),
        }
    }

    /// Returns the request to send, unless it needs a permission that the user lacks. Notes its leases.
    fn permitted(&mut self, method: Method, message: Bytes) -> Option<Bytes> {
        fn when<M: Message + Default>(m: Bytes, holds: impl FnOnce(&M) -> bool) -> Option<Bytes> {
            Some(M::decode(m).ok().filter(holds)?.encode_to_vec().into())
        }
        match method {
            Method::AuthAuthenticate => None,
            _ if self.is_root() => Some(message),
            Method::KvRange | Method::KvRangeStream => when(message, |r: &pb::RangeRequest| {
                covers(&self.reads, &r.key, &r.range_end)
            }),
            Method::KvPut => when(message, |put| self.may_put(put)),
            Method::KvDeleteRange => when(message, |delete| self.may_delete(delete)),
            Method::KvTxn => when(message, |txn| self.may_run(txn)),
            Method::LeaseGrant
            | Method::LeaseLeases
            | Method::ClusterMemberList
            | Method::MaintenanceStatus => Some(message),
            Method::LeaseRevoke => when(message, |r: &pb::LeaseRevokeRequest| self.note(r.id)),
            Method::LeaseKeepAlive => {
                when(message, |r: &pb::LeaseKeepAliveRequest| self.note(r.id))
            }
            Method::LeaseTimeToLive => when(message, |r: &pb::LeaseTimeToLiveRequest| {
                !r.keys || self.note(r.id)
            }),
            Method::LockLock => when(message, |r: &lock::LockRequest| {
                self.may_queue(&r.name, r.lease)
            }),
            Method::LockUnlock => when(message, |r: &lock::UnlockRequest| {
                covers(&self.writes, &r.key, &[])
            }),
            Method::ElectionCampaign => when(message, |r: &election::CampaignRequest| {
                self.may_queue(&r.name, r.lease)
            }),
            Method::ElectionProclaim => when(message, |r: &election::ProclaimRequest| {
                self.may_lead(r.leader.as_ref())
            }),
            Method::ElectionResign => when(message, |r: &election::ResignRequest| {
                self.may_lead(r.leader.as_ref())
            }),
            Method::ElectionLeader | Method::ElectionObserve => {
                when(message, |r: &election::LeaderRequest| {
                    covers_queue(&self.reads, &r.name)
                })
            }
            Method::MaintenanceAlarm => when(message, |r: &pb::AlarmRequest| {
                r.action == AlarmAction::Get as i32
            }),
            Method::AuthUserGet => when(message, |r: &pb::AuthUserGetRequest| r.name == self.name),
            Method::AuthRoleGet => when(message, |r: &pb::AuthRoleGetRequest| {
                self.roles.contains(&r.role.as_str())
            }),
            // A gateway serves the user's watches itself. All other methods are for root.
            _ => None,
        }
    }

    fn is_root(&self) -> bool {
        self.roles.contains(&"root")
    }

    /// Notes a lease. Returns false if the request has too many.
    fn note(&mut self, lease: i64) -> bool {
        self.leases.extend(Some(lease).filter(|id| *id != 0));
        self.leases.len() <= LEASES_MAX
    }

    fn may_put(&mut self, put: &pb::PutRequest) -> bool {
        covers(&self.writes, &put.key, &[])
            && (!put.prev_kv || covers(&self.reads, &put.key, &[]))
            && self.note(put.lease)
    }

    fn may_delete(&self, delete: &pb::DeleteRangeRequest) -> bool {
        let within = |ranges| covers(ranges, &delete.key, &delete.range_end);
        within(&self.writes) && (!delete.prev_kv || within(&self.reads))
    }

    /// The decoder's nesting limit bounds this recursion.
    fn may_run(&mut self, txn: &pb::TxnRequest) -> bool {
        let mut operations = txn.success.iter().chain(&txn.failure);
        (txn.compare.iter()).all(|c| covers(&self.reads, &c.key, &c.range_end))
            && operations.all(|operation| match &operation.request {
                Some(Request::RequestRange(r)) => covers(&self.reads, &r.key, &r.range_end),
                Some(Request::RequestPut(put)) => self.may_put(put),
                Some(Request::RequestDeleteRange(delete)) => self.may_delete(delete),
                Some(Request::RequestTxn(nested)) => self.may_run(nested),
                None => false,
            })
    }

    /// A lock or campaign reads the keys under `NAME/`, and writes `NAME/LEASE`. Without a lease, etcd picks one.
    fn may_queue(&mut self, name: &[u8], lease: i64) -> bool {
        let may_write = match lease {
            1.. => {
                let key = [name, format!("/{lease:x}").as_bytes()].concat();
                covers(&self.writes, &key, &[])
            }
            _ => covers_queue(&self.writes, name),
        };
        may_write && covers_queue(&self.reads, name) && self.note(lease)
    }

    /// A leader compares its key, and then writes or deletes it.
    fn may_lead(&mut self, leader: Option<&election::LeaderKey>) -> bool {
        leader.is_some_and(|leader| {
            covers(&self.reads, &leader.key, &[])
                && covers(&self.writes, &leader.key, &[])
                && self.note(leader.lease)
        })
    }

    /// To inspect a lease, a user must be able to read all its keys. For anything else, it must be able to write them.
    async fn may_use_leases(
        &mut self,
        cluster: &Cluster,
        method: Method,
    ) -> Result<bool, CallError> {
        let granted = match method {
            Method::LeaseTimeToLive | Method::LeaseLeases => &self.reads,
            _ => &self.writes,
        };
        if covers(granted, &[0], &[0]) {
            return Ok(true);
        }
        let mut ids = std::mem::take(&mut self.leases);
        if method == Method::LeaseLeases && !self.is_root() {
            let all: pb::LeaseLeasesResponse = cluster.call(method, &()).await?;
            ids.extend(all.leases.iter().map(|lease| lease.id));
            if ids.len() > LEASES_MAX {
                let text = format!(
                    "meridian: to list more than {LEASES_MAX} leases, log in with a password, or use a user that may read all keys"
                );
                let code = Code::ResourceExhausted;
                return Err(CallError::new(code, text, Outcome::NotSent));
            }
        }
        let lookups = stream::iter(ids).map(move |id: i64| async move {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let method = Method::LeaseTimeToLive;
            let lease: pb::LeaseTimeToLiveResponse = cluster.call(method, &request).await?;
            Ok::<_, CallError>(lease)
        });
        let mut lookups = lookups.buffered(CHECKS_MAX).boxed();
        while let Some(lease) = lookups.try_next().await? {
            if !lease.keys.iter().all(|key| covers(granted, key, &[])) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Whether `granted` includes all keys under `NAME/`.
fn covers_queue(granted: &[ReadRange], name: &[u8]) -> bool {
    covers(granted, &[name, b"/"].concat(), &[name, b"0"].concat())
}
