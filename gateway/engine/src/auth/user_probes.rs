//! Read-index probes that carry a user's token and also check that user's permissions.
//!
//! A linearizable read needs a round trip to the home anyway. Because etcd checks the permissions in
//! the same call, such a read never succeeds after a revocation, however old the local policy is.

use std::{sync::Arc, time::Duration};

use meridian_home::{
    CallError, ResponseHeader, Home,
    cluster::{ReadRange, TokenCheck},
};
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;

use super::Permissions;
use crate::{
    Engine,
    probe::{Asked, Probe, Probes},
};

/// Ranges checked in one call: etcd's default `--max-txn-ops`.
const RANGES_PER_CALL: usize = 128;

/// These probes are sent only for waiting reads.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

/// The probes of one user. Dropping this ends their task.
pub(super) struct UserProbes {
    request: Arc<UserProbeRequest>,
    _stop: DropGuard,
}

/// What a user's next probe sends.
pub(crate) struct UserProbeRequest {
    probes: Probes,
    ranges: Vec<ReadRange>,
    /// The token of the read that joined last.
    token: Mutex<Vec<u8>>,
}

impl UserProbeRequest {
    pub(crate) async fn send(&self, home: &dyn Home) -> Result<ResponseHeader, CallError> {
        let token = &self.token.lock().clone();
        let check = TokenCheck { home, token };
        let chunks = self.ranges.chunks(RANGES_PER_CALL);
        let calls: Vec<_> = chunks.map(|ranges| check.read_index(ranges)).collect();
        let responses = futures_util::future::try_join_all(calls).await?;
        let oldest = responses.into_iter().min_by_key(|header| header.revision);
        oldest.ok_or_else(CallError::no_connection)
    }
}

impl Engine {
    /// Waits for a probe of this user that is sent after this call.
    pub(crate) async fn join_user_probe(
        self: &Arc<Self>,
        user: &Permissions,
        token: &[u8],
    ) -> Result<Probe, CallError> {
        let probes = user.probes.get_or_init(|| self.start_probes(user, token));
        token.clone_into(&mut probes.request.token.lock());
        probes.request.probes.join().await
    }

    fn start_probes(self: &Arc<Self>, user: &Permissions, token: &[u8]) -> UserProbes {
        let request = Arc::new(UserProbeRequest {
            probes: Probes::new(),
            ranges: user.ranges.clone(),
            token: Mutex::new(token.to_vec()),
        });
        let stop = self.tasks.token().child_token();
        let probes = UserProbes {
            request: Arc::clone(&request),
            _stop: stop.clone().drop_guard(),
        };
        let engine = Arc::clone(self);
        self.tasks.spawn("user-probes", async move {
            let asked = Asked::AsClient(engine.home.as_ref(), &request);
            let probing = request.probes.run(asked, NEVER, &stop, |outcome, _| {
                outcome.iter().for_each(|probe| engine.record_probe(probe));
            });
            probing.await;
        });
        probes
    }
}
