//! Keeps one connection of one endpoint open, for as long as the home is wanted.
//!
//! Dial, ask the member for its status, offer the connection for calls, ask again every few
//! seconds; when it ends, pause and begin again. Invariant: a connection on which the member does
//! not answer is taken off offer. It serves no call itself.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{Method, etcdserverpb::StatusResponse};
use meridian_runtime::Backoff;
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    attempt::{self, Attempt},
    bounds::{EJECTION_TIMEOUT, DIAL_BACKOFF, HEALTH_CHECK_INTERVAL, HEALTH_CHECK_TIMEOUT, HEALTH_CHECK_FAILURES_MAX},
    channel::Client,
    dial::{Dialed, Dialer},
    endpoint::{Connection, Endpoint},
    metrics::{self, OpenConnection},
    pool::Pool,
};
use crate::{CallError, Outcome};

/// Keeps one connection open.
pub(super) struct Connector {
    pub(super) pool: Arc<Pool>,
    pub(super) endpoint: Arc<Endpoint>,
    /// Which of the endpoint's connections.
    pub(super) index: usize,
    pub(super) dialer: Dialer,
}

/// Why a connection is no longer kept.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("the connection closed")]
    Closed,
    #[error("the connection failed: {0}")]
    Failed(hyper::Error),
    #[error("the member did not answer {HEALTH_CHECK_FAILURES_MAX} status calls in a row")]
    Silent,
    #[error("the member did not answer its first status call: {0}")]
    NeverAnswered(String),
}

impl Connector {
    /// Runs until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) {
        // A token that is cancelled drops the connection; calls under way still finish.
        stop.run_until_cancelled(self.reconnect_forever()).await;
    }

    async fn reconnect_forever(&self) {
        let mut backoff = Backoff::new(DIAL_BACKOFF.0, DIAL_BACKOFF.1);
        loop {
            match self.dialer.dial().await {
                Ok(dialed) => {
                    let ended = self.serve(dialed, &mut backoff).await;
                    tracing::debug!(endpoint = %self.endpoint.url(), "{ended}");
                    self.endpoint.set_error(ended.to_string());
                }
                Err(error) => {
                    metrics::dial_failed();
                    tracing::debug!(endpoint = %self.endpoint.url(), "{error}");
                    self.endpoint.set_error(error.to_string());
                }
            }
            backoff.pause().await;
        }
    }

    /// Offers a connection until it ends.
    async fn serve(&self, dialed: Dialed, backoff: &mut Backoff) -> Ended {
        let Dialed {
            client,
            channel,
            driver,
        } = dialed;
        let connection = Connection { client, channel };
        tokio::select! {
            end = driver => end.map_or_else(Ended::Failed, |()| Ended::Closed),
            ended = self.monitor(connection, backoff) => ended,
        }
    }

    async fn monitor(&self, connection: Connection, backoff: &mut Backoff) -> Ended {
        let client = connection.client.clone();
        if let Err(error) = self.check_health(&client).await {
            return Ended::NeverAnswered(error);
        }
        backoff.reset();
        let _open = OpenConnection::opened();
        let _registration = self.endpoint.register(self.index, connection);
        self.pool.notify_connected();
        let mut missed = 0;
        while missed < HEALTH_CHECK_FAILURES_MAX {
            sleep(HEALTH_CHECK_INTERVAL).await;
            match self.check_health(&client).await {
                Ok(()) => missed = 0,
                Err(error) => {
                    missed += 1;
                    self.endpoint.eject(EJECTION_TIMEOUT, error);
                }
            }
        }
        Ended::Silent
    }

    /// Asks the member how it is; any answer of its own counts as one.
    async fn check_health(&self, client: &Client) -> Result<(), String> {
        let attempt = Attempt {
            method: Method::MaintenanceStatus,
            metadata: tonic::metadata::MetadataMap::new(),
            message: Bytes::new(),
            timeout: None,
        };
        match timeout(HEALTH_CHECK_TIMEOUT, attempt::unary(client, attempt)).await {
            Err(_) => Err(format!("no status within {} s", HEALTH_CHECK_TIMEOUT.as_secs())),
            Ok(Ok(reply)) => self.record_status(&reply.message),
            Ok(Err((error, None))) if error.outcome == Outcome::Rejected => {
                self.note_refusal(&error);
                Ok(())
            }
            Ok(Err((error, transport_error))) => {
                Err(transport_error.map_or_else(|| error.to_string(), |transport_error| transport_error.to_string()))
            }
        }
    }

    fn record_status(&self, message: &Bytes) -> Result<(), String> {
        let status = StatusResponse::decode(message.clone())
            .map_err(|e| format!("its status is not etcd's: {e}"))?;
        self.endpoint.set_version(&status.version);
        self.endpoint.set_alarms(&status.errors);
        let member = status.header.map_or(0, |header| header.member_id);
        self.endpoint
            .set_leader(status.leader != 0 && status.leader == member);
        if status.leader == 0 {
            self.endpoint.eject(EJECTION_TIMEOUT, "the member has no leader");
        } else if status.is_learner {
            self.endpoint
                .eject(EJECTION_TIMEOUT, "the member is a learner, which serves no calls");
        }
        Ok(())
    }

    fn note_refusal(&self, error: &CallError) {
        self.endpoint
            .set_error(format!("status refused: {}", error.message));
    }
}
