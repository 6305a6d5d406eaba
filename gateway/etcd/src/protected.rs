//! Keeps the other protocols' secrets and protected data from etcd clients while authentication is off (decision 0058).
//!
//! etcd then lets every client download a snapshot, or make itself `root`. Either would get it past the rules of `reserved`.

use std::time::Duration;

use meridian_engine::{Admission, Engine, Level, Reader};
use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::{call::Call, failure::Failure};

/// After this time the replica decides as it is, because a snapshot is needed most when the home has no quorum.
const HOME_TIMEOUT: Duration = Duration::from_secs(2);

/// A gateway without a login of its own loads its replica only after authentication was turned off.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(10);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(20);

const NO_REPLICA: &str = "meridian: this gateway's replica is behind the home, so it cannot tell whether other protocols have \
    protected data. Retry later, or list this client in gateway.etcd.operators";

/// Denies a snapshot or a change of users, unless the client is an operator, etcd checks the call itself, or nothing is protected.
pub(crate) async fn check(call: &Call<'_>) -> Result<(), Failure> {
    let engine = call.engine();
    let Some(protector) = call.frontend().api.protector.clone() else {
        return Ok(());
    };
    let user = (call.credential()).and_then(|credential| engine.auth().permissions(credential));
    if call.connection.is_listed_operator() || user.is_some_and(|user| user.is_operator()) {
        return Ok(());
    }
    let unknown = || Failure::new(Code::Unavailable, NO_REPLICA);
    // Ask the home, because this gateway notices only after a while that authentication was turned off.
    let anonymous = Cluster::new(engine.home().clone(), None);
    let probe = timeout(HOME_TIMEOUT, anonymous.read_index());
    match call.with_deadline(probe).await? {
        Ok(Err(error)) if error.is_auth_required() => return Ok(()),
        Ok(Ok(header)) => {
            let catching_up = timeout(REPLICA_TIMEOUT, catch_up(engine, header.revision));
            call.with_deadline(catching_up)
                .await?
                .map_err(|_late| unknown())?;
        }
        // etcd checks the login even without a quorum.
        Ok(Err(_)) | Err(_) if engine.requires_auth() => return Ok(()),
        Ok(Err(_)) | Err(_) => {}
    }
    let replica = engine.replica().ok_or_else(unknown)?;
    // The search can visit many keys, so one client gets only a few at a time.
    let slots = call.connection.account.unverified_calls();
    let _slot = call.with_deadline(slots.acquire()).await?;
    let search = tokio::task::spawn_blocking(move || protector(&replica));
    match search.await.map_err(|_panic| unknown())? {
        None => Ok(()),
        Some(protocol) => Err(Failure::new(
            Code::PermissionDenied,
            format!(
                "meridian: {} is only for operators, because it gives access to the secrets and data of {protocol} clients, \
                 and etcd's authentication is off. List this client's certificate name or address in \
                 gateway.etcd.operators (docs/security.md)",
                call.method.name()
            ),
        )),
    }
}

async fn catch_up(engine: &Engine, revision: Revision) {
    let admit = || {
        engine.admit_for(
            Reader::Authorized,
            Level::Session(revision),
            Revision::ZERO,
            None,
        )
    };
    while !matches!(admit().await, Ok(Admission::Local(_))) {
        sleep(REPLICA_POLL_INTERVAL).await;
    }
}
