//! Reads a member's status when etcd's authentication hides it from the health checks.
//!
//! A health check has no token, so that it depends on neither a quorum nor a password. With authentication on, etcd 3.6 and later
//! reject such a `Status` call. The rejection shows that the member responds, but not its version, its revision, its alarms or
//! whether it has a leader. A [`StatusReader`] requests those with the node's login, and delays no health check.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_etcd_api::{Method, etcdserverpb::StatusResponse};
use meridian_home::{Call, CallError, cluster::Login};
use meridian_runtime::Backoff;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;

use crate::{
    client::add_token,
    pool::{Endpoint, Pool},
    transport::{
        grpc,
        timeouts::{EJECTION_TIMEOUT, HEALTH_CHECK_INTERVAL, HEALTH_CHECK_TIMEOUT, STATUS_BACKOFF},
        version_page,
    },
};

pub(super) struct StatusReader {
    pub(super) pool: Arc<Pool>,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) login: Option<Arc<Login>>,
    pub(super) call_timeout: Duration,
}

impl StatusReader {
    pub(super) async fn run(self) {
        let mut backoff = Backoff::new(STATUS_BACKOFF.0, STATUS_BACKOFF.1);
        // A member gets another version only with a restart, after which the pool has opened another connection.
        let mut version_read_at = None;
        loop {
            self.endpoint.status_denied.notified().await;
            let Err(error) = self.read_status().await else {
                backoff.reset();
                sleep(HEALTH_CHECK_INTERVAL).await;
                continue;
            };
            tracing::debug!(endpoint = %self.endpoint.url(), error, "cannot read the status with a login");
            // Nothing else would end an alarm that was reported earlier.
            self.endpoint.set_alarms(&[]);
            self.endpoint.set_leader(false);
            let connections = Some(self.pool.connections_opened());
            if version_read_at != connections && self.read_version().await {
                version_read_at = connections;
            }
            backoff.pause().await;
        }
    }

    async fn read_status(&self) -> Result<(), String> {
        let login = self.login.as_ref().ok_or("home.user is not set")?;
        let response = match self.request_status(login).await {
            Err(error) if login.discard_rejected_token(&error) => self.request_status(login).await,
            response => response,
        };
        record(
            &self.endpoint,
            &response.map_err(|error| error.to_string())?,
        )
    }

    async fn request_status(&self, login: &Login) -> Result<Bytes, CallError> {
        let mut metadata = MetadataMap::new();
        add_token(&self.pool, login, self.call_timeout, &mut metadata).await?;
        let call = Call {
            metadata,
            ..Call::new(Method::MaintenanceStatus, Bytes::new())
        };
        let request = async {
            let connection = self.pool.connection_to(&self.endpoint).await;
            grpc::unary(&connection.client, call).await
        };
        match timeout(HEALTH_CHECK_TIMEOUT, request).await {
            Ok(Ok(reply)) => Ok(reply.message),
            Ok(Err((error, _))) => Err(error),
            Err(_) => Err(grpc::timed_out()),
        }
    }

    /// Reads the version without a login, because clients such as Patroni cannot start without it. Returns whether that worked.
    async fn read_version(&self) -> bool {
        match version_page::read(&self.endpoint.dialer).await {
            Ok(version) => {
                self.endpoint.set_version(&version);
                true
            }
            Err(error) => {
                tracing::debug!(endpoint = %self.endpoint.url(), error, "cannot read /version");
                false
            }
        }
    }
}

/// Stores a member's response to `Status`, and ejects a member that cannot serve calls.
pub(super) fn record(endpoint: &Endpoint, message: &Bytes) -> Result<(), String> {
    let status = StatusResponse::decode(message.clone())
        .map_err(|e| format!("cannot decode the status response: {e}"))?;
    endpoint.set_version(&status.version);
    endpoint.set_alarms(&status.errors);
    endpoint.set_revision(status.header.map(|header| header.revision));
    let member = status.header.map_or(0, |header| header.member_id);
    endpoint.set_leader(status.leader != 0 && status.leader == member);
    if status.leader == 0 {
        endpoint.eject(EJECTION_TIMEOUT, "the member has no leader");
    } else if status.is_learner {
        endpoint.eject(
            EJECTION_TIMEOUT,
            "the member is a learner, which serves no calls",
        );
    }
    Ok(())
}
