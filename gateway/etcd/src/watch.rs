//! `Watch.Watch`: one client stream, served here or carried home.
//!
//! Owns the order of a stream's life: wait for the replica, refuse without a leader, then requests
//! in and deliveries out until either ends. Who may have a watch is [`admission`]'s, what a watcher is given
//! the engine's to decide, how it looks on the wire [`crate::wire::watch`]'s.

mod admission;
mod deliver;
mod request;
mod revocation;

use std::{sync::Arc, time::Duration};

use meridian_engine::{
    Engine, Mode, Reader,
    auth::{Access, Credential, Identity},
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

pub(crate) use self::admission::decode;
use self::{admission::CheckedRequests, revocation::PermissionGuard};
use crate::{
    auth,
    call::{Call, ServedBy},
    compaction,
    failure::Failure,
    reserved,
    stream::{self as streams, Ending, ReplyStream, Requests},
};

/// How long a new stream waits for a replica that is being built before it is carried home: a
/// bootstrap of a small keyspace is over by then, and the client notices no delay that a new
/// connection could not have.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a new stream checks whether the replica is ready for authenticated clients.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Opens the stream.
///
/// # Errors
/// When it is carried home and the home refuses.
pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    let Some(audience) = audience(call).await? else {
        return reserved::watch::tunnel(call, requests).await;
    };
    let requests = compaction::before_watches(call, requests);
    let operator = reserved::is_operator(call).await.unwrap_or(false);
    let requests = match &audience {
        Audience::Anonymous => admission::anonymous(requests),
        Audience::User(identity) => admission::authorized(call, identity.clone(), requests),
    };
    Ok(serve(call, requests, audience, operator))
}

/// Whom a local stream serves.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Audience {
    /// Any client: authentication is off.
    Anonymous,
    /// One user, within that user's permissions.
    User(Identity),
}

/// Determines whom the stream serves; none if only the home can serve it.
async fn audience(call: &Call<'_>) -> Result<Option<Audience>, Failure> {
    let engine = call.engine();
    let is_local = async {
        engine.wait_for_mode_change(Mode::Starting).await;
        if matches!(engine.access(&Identity::Unknown).await, Access::HomeOnly) {
            return false;
        }
        while !engine.is_readable_by(Reader::Authorized) {
            sleep(REPLICA_POLL_INTERVAL).await;
        }
        true
    };
    let is_local = timeout_at(Instant::now() + REPLICA_TIMEOUT, is_local).await;
    let credential = auth::credential(call);
    match (is_local, credential) {
        (Ok(true), _) => {}
        // The home is unreachable. The stream stays here and waits for it.
        (Err(_), _) if engine.policy_age().is_some() && engine.is_readable_by(Reader::Authorized) => {}
        (Err(_), Some(Credential::CommonName(_))) => return Err(revocation::reopen()),
        (Ok(false) | Err(_), _) => return Ok(None),
    }
    let _slot = auth::throttle(call).await;
    let identity = match credential {
        None if engine.mode() == Mode::Local => return Ok(Some(Audience::Anonymous)),
        None => Identity::Unknown,
        Some(Credential::CommonName(name)) => Identity::User(name.into()),
        Some(Credential::Token(token)) => match engine.identify(token).await {
            Ok(Identity::Unknown) => return Ok(None),
            Ok(identity) => identity,
            Err(error) if error.is_transient() => return Err(revocation::reopen()),
            // etcd opens the stream, and refuses each watch on it.
            Err(_) => Identity::Unknown,
        },
    };
    Ok(Some(Audience::User(identity)))
}

fn serve(call: &Call<'_>, requests: CheckedRequests, audience: Audience, operator: bool) -> ReplyStream {
    let (control, deliveries) = call.engine().watches().open();
    control.charge_to(&call.connection.account);
    let connection = Arc::clone(call.connection);
    let wishes = request::Wishes::default();
    let reading = request::read(
        requests,
        control,
        wishes.clone(),
        Arc::clone(&connection),
        operator,
    );
    let ending = ending_here(call, audience == Audience::Anonymous);
    let guard = match audience {
        Audience::Anonymous => None,
        Audience::User(identity) => Some(PermissionGuard::new(&call.connection.frontend, identity)),
    };
    let staleness = call.engine().staleness();
    ReplyStream {
        frames: deliver::frames(
            connection,
            deliveries,
            wishes,
            Box::pin(reading),
            ending,
            guard,
        ),
        served_by: ServedBy::Local { staleness },
    }
}

/// Ends a local stream like any other, and an anonymous one also when authentication is enabled.
fn ending_here(call: &Call<'_>, is_anonymous: bool) -> Ending {
    let as_any = streams::ending(call.connection, call.options.leader);
    let engine = Arc::clone(call.engine());
    Box::pin(async move {
        tokio::select! {
            failure = as_any => failure,
            () = forwarding(&engine), if is_anonymous => auth_enabled(),
        }
    })
}

fn auth_enabled() -> Failure {
    let text = "meridian: authentication was enabled on the home; open the watch again";
    Failure::new(Code::Unavailable, text)
}

async fn forwarding(engine: &Engine) {
    let mut mode = engine.mode();
    while mode != Mode::Authorizing {
        mode = engine.wait_for_mode_change(mode).await;
    }
}
