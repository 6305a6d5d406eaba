//! Keeps one connection to an endpoint open and checks the member's health on it.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::Method;
use meridian_home::{Call, Outcome};
use meridian_runtime::{Backoff, address::Scheme, next_tick};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{
    metrics::{
        OpenConnection, {self},
    },
    pool::{Endpoint, Pool},
    status,
};
use crate::transport::{
    dial::{Connection, DialError},
    grpc::{
        Client, {self},
    },
    timeouts::{
        DIAL_BACKOFF, EJECTION_TIMEOUT, FROZEN_WRITE_AFTER, HEALTH_CHECK_FAILURES_MAX,
        HEALTH_CHECK_INTERVAL, HEALTH_CHECK_TIMEOUT, STREAM_CHECK_INTERVAL, URGENT_CHECK_INTERVAL,
    },
};

pub(super) struct Connector {
    pub(super) pool: Arc<Pool>,
    pub(super) endpoint: Arc<Endpoint>,
    /// The connection's index within the endpoint.
    pub(super) index: usize,
}

impl Connector {
    pub(super) async fn run(self) {
        let mut backoff = Backoff::new(DIAL_BACKOFF.0, DIAL_BACKOFF.1);
        let mut dialer = self.endpoint.dialer.clone();
        loop {
            let error = match dialer.dial().await {
                Ok((connection, closed)) => {
                    let mut has_responded = false;
                    let monitor = self.monitor(connection, &mut has_responded);
                    let error = tokio::select! {
                        end = closed => end.map_or_else(|e| format!("the connection failed: {e}"), |()| "the connection closed".into()),
                        error = monitor => error,
                    };
                    if has_responded {
                        backoff.reset();
                        error
                    } else {
                        explain_first_failure(&error, dialer.url.scheme())
                    }
                }
                Err(error) => {
                    metrics::dial_failed();
                    match error {
                        DialError::Http2(_) => {
                            explain_first_failure(&error.to_string(), dialer.url.scheme())
                        }
                        _ => error.to_string(),
                    }
                }
            };
            tracing::debug!(endpoint = %self.endpoint.url(), error, "etcd connection failed");
            self.endpoint.set_error(error);
            // The machine of a frozen member still accepts connections.
            dialer.skipped_addresses += 1;
            backoff.pause().await;
        }
    }

    /// Registers the connection for calls while the member responds on it. Returns why it stopped.
    async fn monitor(&self, connection: Connection, has_responded: &mut bool) -> String {
        let client = connection.client.clone();
        if let Err(error) = self.check_health(&client).await {
            return format!("the first health check failed: {error}");
        }
        *has_responded = true;
        let _open = OpenConnection::opened();
        self.pool.count_connection();
        let _registration = self.endpoint.register(self.index, connection);
        self.pool.notify_connected();
        let mut missed = 0;
        while missed < HEALTH_CHECK_FAILURES_MAX {
            let interval = if self.index == 0 && self.pool.prefers_for_streams(&self.endpoint) {
                STREAM_CHECK_INTERVAL
            } else {
                HEALTH_CHECK_INTERVAL
            };
            let earliest = Instant::now() + URGENT_CHECK_INTERVAL;
            let requested = async {
                self.pool.check_requests.notified().await;
                sleep_until(earliest).await;
            };
            let next = match missed {
                0 => next_tick(interval),
                _ => Instant::now() + interval,
            };
            let _ = timeout_at(next, requested).await;
            match self.check_health(&client).await {
                Ok(()) => missed = 0,
                Err(error) => {
                    missed += 1;
                    self.endpoint.eject(EJECTION_TIMEOUT, error);
                }
            }
        }
        format!("{missed} consecutive health checks failed")
    }

    /// Requests the member's status. An error that etcd itself returns passes the check.
    async fn check_health(&self, client: &Client) -> Result<(), String> {
        let call = Call::new(Method::MaintenanceStatus, Bytes::new());
        let pool = &self.pool;
        let endpoint = &self.endpoint;
        let sent = Instant::now();
        endpoint.begin_silence(sent);
        let mut response = std::pin::pin!(timeout(HEALTH_CHECK_TIMEOUT, grpc::unary(client, call)));
        let response = tokio::select! {
            response = &mut response => response,
            () = pool.check_until_frozen(endpoint, FROZEN_WRITE_AFTER) => response.await,
        };
        match &response {
            Ok(Ok(_) | Err((_, None))) => pool.record_answer(endpoint, sent),
            Ok(Err((_, Some(_)))) => endpoint.end_silence(),
            Err(_) => {}
        }
        match response {
            Err(_) => Err(format!(
                "no status response within {} s",
                HEALTH_CHECK_TIMEOUT.as_secs()
            )),
            Ok(Ok(reply)) => status::record(endpoint, &reply.message),
            Ok(Err((error, None))) if error.is_auth_required() => {
                endpoint.status_denied.notify_one();
                Ok(())
            }
            Ok(Err((error, None))) if error.outcome == Outcome::Rejected => {
                self.endpoint
                    .set_error(format!("status request rejected: {error}"));
                Ok(())
            }
            Ok(Err((error, transport_error))) => Err(transport_error.map_or_else(
                || error.to_string(),
                |transport_error| transport_error.to_string(),
            )),
        }
    }
}

/// Adds the likely causes to the error of a connection on which the member has never responded.
///
/// With TLS 1.3, a server refuses a client's certificate after the handshake, and a reset can overtake its alert.
fn explain_first_failure(error: &str, scheme: Scheme) -> String {
    let fix = match scheme {
        Scheme::Http => "If etcd runs and uses TLS, use https://",
        Scheme::Https => "If etcd runs, check that it accepts this node's client certificate",
    };
    format!("{error}. {fix}")
}
