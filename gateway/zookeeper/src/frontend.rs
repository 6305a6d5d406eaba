//! The configuration, and what all connections share.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use meridian_engine::{Admission, Level, Reader};
use meridian_keyspace::Revision;
use meridian_runtime::{browser::BrowserPolicy, limits::Resource, tls::ReloadableServer};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::{
    connection_handle::{ConnectionHandle, Phase, Traffic, UNCHARGED_BYTES},
    sasl::Sasl,
    settings::Settings,
    state::State,
    store::Writes,
    writer::{POLL_INTERVAL, Submission, Writer},
};

/// Settings of the ZooKeeper frontend.
pub(crate) struct Config {
    /// TLS on the client port.
    pub(crate) tls: Option<Arc<ReloadableServer>>,
    /// TLS on the HTTP port.
    pub(crate) http_tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the HTTP port accepts.
    pub(crate) browsers: BrowserPolicy,
    /// SASL authentication, if it is enabled.
    pub(crate) sasl: Option<Sasl>,
    pub(crate) settings: Settings,
}

impl Config {
    pub(crate) fn requires_login(&self) -> bool {
        self.sasl.as_ref().is_some_and(|sasl| sasl.config.required)
    }
}

pub(crate) struct Frontend {
    pub(crate) config: Config,
    pub(crate) address: SocketAddr,
    pub(crate) connections_per_client: usize,
    pub(crate) state: Arc<State>,
    pub(crate) writer: Writer,
    pub(crate) submissions: mpsc::Sender<Submission>,
    pub(crate) traffic: Mutex<Traffic>,
}

impl Frontend {
    /// Queues encoded commands for the journal, or closes the connection if a limit is reached.
    pub(crate) fn submit(&self, conn: &Arc<ConnectionHandle>, commands: Vec<u8>, values: Writes) {
        let charge = conn.account.charge(
            Resource::RequestBytes,
            (commands.len() + values.bytes).saturating_sub(UNCHARGED_BYTES),
        );
        let submission = charge.map(|_charge| Submission {
            conn: Arc::clone(conn),
            commands,
            values,
            _charge,
        });
        if !submission.is_ok_and(|submission| self.submissions.try_send(submission).is_ok()) {
            conn.close(Phase::Aborted);
        }
    }

    /// Waits until the replica has caught up with the home. The tree then has every write that was
    /// acknowledged before the returned time. Retries forever, so the caller must apply a timeout.
    pub(crate) async fn sync(&self) -> Instant {
        loop {
            let started = Instant::now();
            let admission = self.writer.engine.admit_for(
                Reader::Node,
                Level::Linearizable,
                Revision::ZERO,
                None,
            );
            if let Ok(Admission::Local(_)) = admission.await {
                return started;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
