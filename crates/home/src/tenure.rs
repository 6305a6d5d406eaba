//! Prevents a hub from using its site's cluster after another hub has been elected.
//!
//! Before the hub sends a write, or returns a response or log batch, it confirms that it is still elected.
//! It waits for that confirmation if necessary, so a slow etcd delays calls instead of failing them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use meridian_etcd_api::{
    EtcdError, Method, Service,
    etcdserverpb::{self as pb, request_op::Request},
    v3electionpb as election, v3lockpb as lock,
};
use meridian_keyspace::{Fingerprint, KeyRange, LeaseId, Revision};
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use parking_lot::Mutex;
use prost::{DecodeError, Message};
use tokio::{sync::watch, time::timeout};
use tonic::Status;

use crate::{
    Call, CallClass, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply,
    ResponseHeader, StreamCall, WatchError,
    api::{AuthPolicy, PolicyRequest},
};

/// etcd's own timeout for a request while it has no leader.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(7);

/// The period in which this hub is the elected one of its site. Clones share it.
///
/// Calls that start outside a tenure are not checked. This is safe because a hub that is not elected
/// sends no client calls to its own cluster.
#[derive(Clone, Default)]
pub struct Tenure(Arc<Mutex<Option<watch::Sender<Instant>>>>);

impl Tenure {
    /// Starts or extends the tenure.
    pub fn extend(&self, valid_until: Instant) {
        self.0
            .lock()
            .get_or_insert_with(|| watch::Sender::new(valid_until))
            .send_replace(valid_until);
    }

    /// Ends the tenure, and fails the calls that wait for a confirmation.
    pub fn end(&self) {
        if let Some(valid_until) = self.0.lock().take() {
            valid_until.send_modify(|until| *until = Instant::now().min(*until));
        }
    }

    /// Wraps the site's cluster, so that it is checked against this tenure. See [`GuardedHome`].
    pub fn guard<H: ?Sized>(&self, home: Arc<H>) -> Arc<GuardedHome<H>> {
        Arc::new(GuardedHome {
            home,
            tenure: self.clone(),
            serves_clients: false,
        })
    }

    /// Like [`Tenure::guard`], but also denies calls that change the leases used to elect the hub. etcd has no
    /// permissions for leases, and the hub cannot rely on the gateways' own check.
    pub fn guard_for_clients<H: ?Sized>(&self, home: Arc<H>) -> Arc<GuardedHome<H>> {
        Arc::new(GuardedHome {
            home,
            tenure: self.clone(),
            serves_clients: true,
        })
    }

    fn validity(&self) -> Validity {
        Validity(self.0.lock().as_ref().map(watch::Sender::subscribe))
    }
}

/// The validity of the tenure in which a call started.
#[derive(Clone)]
struct Validity(Option<watch::Receiver<Instant>>);

impl Validity {
    fn has_lapsed(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|until| *until.borrow() <= Instant::now())
    }

    /// Waits until the tenure is known to extend past the current time. Returns false if it ends or the wait
    /// times out.
    async fn confirm(&mut self) -> bool {
        let (now, Some(until)) = (Instant::now(), &mut self.0) else {
            return true;
        };
        let confirmed = timeout(CONFIRMATION_TIMEOUT, until.wait_for(|until| *until > now));
        confirmed.await.is_ok_and(|result| result.is_ok())
    }

    /// Confirms the tenure before it yields each item.
    fn confirm_each<T: Send + 'static, E: From<CallError> + Send + 'static>(
        self,
        items: BoxStream<'static, Result<T, E>>,
    ) -> BoxStream<'static, Result<T, E>> {
        let confirm = move |item| {
            let mut validity = self.clone();
            let error = || CallError::connection_lost().into();
            async move { validity.confirm().await.then_some(item).ok_or_else(error) }
        };
        items.and_then(confirm).boxed()
    }
}

/// A cluster whose calls, read indexes, watches and log fail unless the [`Tenure`] is confirmed.
/// Lease renewals and calls to the Cluster and Maintenance services are exempt.
pub struct GuardedHome<H: ?Sized> {
    home: Arc<H>,
    tenure: Tenure,
    serves_clients: bool,
}

/// Whether `call` grants or revokes a lease that is reserved for hub elections, or attaches a key to one.
/// Renewals are allowed: only the elected hub forwards them, and it renews its own lease anyway.
fn changes_election(call: &Call) -> Result<bool, DecodeError> {
    let message = call.message.clone();
    let lease = match call.method {
        Method::LeaseGrant => pb::LeaseGrantRequest::decode(message)?.id,
        Method::LeaseRevoke => pb::LeaseRevokeRequest::decode(message)?.id,
        Method::KvPut => pb::PutRequest::decode(message)?.lease,
        Method::KvTxn => return Ok(attaches_to_election(&pb::TxnRequest::decode(message)?)),
        Method::LockLock => lock::LockRequest::decode(message)?.lease,
        Method::ElectionCampaign => election::CampaignRequest::decode(message)?.lease,
        Method::ElectionProclaim => {
            election::ProclaimRequest::decode(message)?
                .leader
                .unwrap_or_default()
                .lease
        }
        _ => return Ok(false),
    };
    Ok(LeaseId::new(lease).is_hub_election())
}

/// The decoder's nesting limit bounds this recursion.
fn attaches_to_election(txn: &pb::TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .any(|op| match &op.request {
            Some(Request::RequestPut(put)) => LeaseId::new(put.lease).is_hub_election(),
            Some(Request::RequestTxn(nested)) => attaches_to_election(nested),
            _ => false,
        })
}

#[async_trait]
impl<H: Home + ?Sized> Home for GuardedHome<H> {
    fn generation(&self) -> u64 {
        self.home.generation()
    }

    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let malformed =
            |error: DecodeError| CallError::rejected(Status::invalid_argument(error.to_string()));
        if self.serves_clients && changes_election(&call).map_err(malformed)? {
            return Err(EtcdError::PERMISSION_DENIED.into());
        }
        // Operators need these most when etcd has no quorum.
        if matches!(
            call.method.service(),
            Service::Cluster | Service::Maintenance
        ) {
            return self.home.unary(call).await;
        }
        let mut validity = self.tenure.validity();
        if validity.has_lapsed()
            && matches!(CallClass::of(&call), CallClass::Writes | CallClass::Waits)
            && !validity.confirm().await
        {
            return Err(CallError::no_connection());
        }
        let reply = self.home.unary(call).await?;
        validity
            .confirm()
            .await
            .then_some(reply)
            .ok_or_else(CallError::connection_lost)
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        // While etcd is slow, confirming each message is slow too. Renewals would queue up until their leases expire.
        let is_exempt = matches!(
            call.method,
            Method::LeaseKeepAlive | Method::MaintenanceSnapshot
        );
        let validity = self.tenure.validity();
        let mut replies = self.home.stream(call).await?;
        if !is_exempt {
            replies.messages = validity.confirm_each(replies.messages);
        }
        Ok(replies)
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        let mut validity = self.tenure.validity();
        let header = self.home.read_index(kind).await?;
        validity
            .confirm()
            .await
            .then_some(header)
            .ok_or_else(CallError::connection_lost)
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let validity = self.tenure.validity();
        Ok(validity.confirm_each(self.home.watch_range(range, from).await?))
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.home.auth_policy(request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}

#[async_trait]
impl<H: Log + ?Sized> Log for GuardedHome<H> {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.home.snapshot().await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let tenure = self.tenure.clone();
        let confirm = move |batch| {
            let mut validity = tenure.validity();
            let error = || LogError::Unavailable("this hub's election is not confirmed".to_owned());
            async move { validity.confirm().await.then_some(batch).ok_or_else(error) }
        };
        Ok(self
            .home
            .follow(from, epoch)
            .await?
            .and_then(confirm)
            .boxed())
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        self.home.has_lost(write).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::{Outcome, RangeProgress};

    /// Responds to one call per permit.
    struct SlowHome(Semaphore);

    #[async_trait]
    impl Home for SlowHome {
        async fn unary(&self, call: Call) -> Result<Reply, CallError> {
            self.0.acquire().await.unwrap().forget();
            Ok(Reply {
                metadata: call.metadata,
                message: call.message,
            })
        }

        async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
            let messages = futures_util::stream::repeat_with(|| Ok(Bytes::new())).boxed();
            Ok(Replies {
                metadata: Default::default(),
                messages,
            })
        }

        async fn watch_range(&self, _: KeyRange, at: Revision) -> Result<RangeChanges, WatchError> {
            let progress = RangeProgress {
                changes: Vec::new(),
                complete_to: at,
            };
            Ok(futures_util::stream::repeat(progress).map(Ok).boxed())
        }

        async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
            Ok(ResponseHeader::default())
        }

        async fn auth_enabled(&self) -> Result<bool, CallError> {
            Ok(false)
        }
    }

    #[tokio::test]
    async fn watches_fail_when_the_tenure_ends() {
        let tenure = Tenure::default();
        tenure.extend(Instant::now() + Duration::from_secs(600));
        let guarded = tenure.guard(Arc::new(SlowHome(Semaphore::new(0))));
        let call = StreamCall {
            method: Method::Watch,
            metadata: Default::default(),
            requests: futures_util::stream::empty().boxed(),
        };
        let mut events = guarded.stream(call).await.unwrap().messages;
        let history = guarded.watch_range(KeyRange::from_wire(b"k", b""), Revision::ZERO);
        let mut history = history.await.unwrap();
        assert!(events.try_next().await.is_ok() && history.try_next().await.is_ok());
        tenure.end();
        assert!(events.try_next().await.is_err() && history.try_next().await.is_err());
    }

    #[tokio::test]
    async fn only_renewal_and_snapshot_streams_outlast_the_tenure() {
        for (method, is_exempt) in [
            (Method::KvRangeStream, false),
            (Method::ElectionObserve, false),
            (Method::LeaseKeepAlive, true),
            (Method::MaintenanceSnapshot, true),
        ] {
            let tenure = Tenure::default();
            tenure.extend(Instant::now() + Duration::from_secs(600));
            let guarded = tenure.guard(Arc::new(SlowHome(Semaphore::new(0))));
            let call = StreamCall {
                method,
                metadata: Default::default(),
                requests: futures_util::stream::empty().boxed(),
            };
            let mut messages = guarded.stream(call).await.unwrap().messages;
            assert!(messages.try_next().await.is_ok(), "{method:?}");
            tenure.end();
            assert_eq!(messages.try_next().await.is_ok(), is_exempt, "{method:?}");
        }
    }

    #[tokio::test]
    async fn clients_cannot_change_the_leases_of_the_election() {
        let guarded = Tenure::default().guard_for_clients(Arc::new(SlowHome(Semaphore::new(100))));
        let txn = |request| pb::TxnRequest {
            failure: vec![pb::RequestOp {
                request: Some(request),
            }],
            ..Default::default()
        };
        for (id, is_allowed) in [(7, true), (LeaseId::for_hub_election(7).get(), false)] {
            let put = pb::PutRequest {
                lease: id,
                ..Default::default()
            };
            for call in [
                Call::encode(Method::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 5 }),
                Call::encode(Method::LeaseRevoke, &pb::LeaseRevokeRequest { id }),
                Call::encode(
                    Method::LockLock,
                    &lock::LockRequest {
                        lease: id,
                        ..Default::default()
                    },
                ),
                Call::encode(Method::KvPut, &put),
                Call::encode(
                    Method::KvTxn,
                    &txn(Request::RequestTxn(txn(Request::RequestPut(put)))),
                ),
            ] {
                let method = call.method;
                assert_eq!(guarded.unary(call).await.is_ok(), is_allowed, "{method:?}");
            }
        }
    }

    #[tokio::test]
    async fn calls_wait_for_a_confirmation_and_fail_if_the_hub_was_replaced() {
        for is_replaced in [false, true] {
            let (tenure, far) = (
                Tenure::default(),
                Instant::now() + Duration::from_secs(3600),
            );
            let guarded = tenure.guard(Arc::new(SlowHome(Semaphore::new(0))));
            let put = || guarded.unary(Call::new(Method::KvPut, Bytes::new()));
            let (mut sent, mut unsent, mut read) =
                (put(), put(), guarded.read_index(ReadIndex::Node));
            tenure.extend(far);
            assert!((&mut sent).now_or_never().is_none());
            tenure.extend(Instant::now());
            guarded.home.0.add_permits(2);
            assert!((&mut sent).now_or_never().is_none() && (&mut unsent).now_or_never().is_none());
            assert!((&mut read).now_or_never().is_none());
            assert_eq!(guarded.home.0.available_permits(), 1);
            if is_replaced {
                tenure.end();
            }
            tenure.extend(far);
            let outcomes = [sent.await.err(), unsent.await.err(), read.await.err()]
                .map(|error| Some(error?.outcome));
            let failed = [Outcome::Unknown, Outcome::NotSent, Outcome::Unknown];
            assert_eq!(
                outcomes,
                failed.map(|outcome| is_replaced.then_some(outcome))
            );
        }
    }
}
