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
use self::{admission::Judged, revocation::PermissionGuard};
use crate::{
    auth,
    call::{Call, Served},
    compaction,
    failure::Failure,
    reserved,
    stream::{self as streams, Ending, Opened, Requests},
};

/// How long a new stream waits for a replica that is being built before it is carried home: a
/// bootstrap of a small keyspace is over by then, and the client notices no delay that a new
/// connection could not have.
const REPLICA_PATIENCE: Duration = Duration::from_secs(3);

/// How often a new stream checks whether the replica is ready for authenticated clients.
const REPLICA_POLL: Duration = Duration::from_millis(20);

/// Opens the stream.
///
/// # Errors
/// When it is carried home and the home refuses.
pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> Result<Opened, Failure> {
    let Some(audience) = audience(call).await? else {
        return reserved::watch::tunnel(call, requests).await;
    };
    let requests = compaction::before_watches(call, requests);
    let operator = reserved::is_operator(call).await.unwrap_or(false);
    let requests = match &audience {
        Audience::Anybody => admission::free(requests),
        Audience::User(identity) => admission::authorized(call, identity.clone(), requests),
    };
    Ok(serve(call, requests, audience, operator))
}

/// Whom a local stream serves.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Audience {
    /// Any client: authentication is off.
    Anybody,
    /// One user, within that user's permissions.
    User(Identity),
}

/// Determines whom the stream serves; none if only the home can serve it.
async fn audience(call: &Call<'_>) -> Result<Option<Audience>, Failure> {
    let engine = call.engine();
    let is_local = async {
        engine.mode_left(Mode::Starting).await;
        if matches!(engine.access(&Identity::Unknown).await, Access::HomeOnly) {
            return false;
        }
        while !engine.shows(Reader::Authorized) {
            sleep(REPLICA_POLL).await;
        }
        true
    };
    let is_local = timeout_at(Instant::now() + REPLICA_PATIENCE, is_local).await;
    let credential = auth::credential(call);
    match (is_local, credential) {
        (Ok(true), _) => {}
        // The home is unreachable. The stream stays here and waits for it.
        (Err(_), _) if engine.policy_age().is_some() && engine.shows(Reader::Authorized) => {}
        (Err(_), Some(Credential::CommonName(_))) => return Err(revocation::reopen()),
        (Ok(false) | Err(_), _) => return Ok(None),
    }
    let _slot = auth::throttle(call).await;
    let identity = match credential {
        None if engine.mode() == Mode::Local => return Ok(Some(Audience::Anybody)),
        None => Identity::Unknown,
        Some(Credential::CommonName(name)) => Identity::User(name.into()),
        Some(Credential::Token(token)) => match engine.identify(token).await {
            Ok(Identity::Unknown) => return Ok(None),
            Ok(identity) => identity,
            Err(error) if error.will_pass() => return Err(revocation::reopen()),
            // etcd opens the stream, and refuses each watch on it.
            Err(_) => Identity::Unknown,
        },
    };
    Ok(Some(Audience::User(identity)))
}

fn serve(call: &Call<'_>, requests: Judged, audience: Audience, operator: bool) -> Opened {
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
    let ending = ending_here(call, audience == Audience::Anybody);
    let guard = match audience {
        Audience::Anybody => None,
        Audience::User(identity) => Some(PermissionGuard::new(&call.connection.door, identity)),
    };
    let staleness = call.engine().staleness();
    Opened {
        frames: deliver::frames(
            connection,
            deliveries,
            wishes,
            Box::pin(reading),
            ending,
            guard,
        ),
        served: Served::Local { staleness },
    }
}

/// Ends a local stream like any other, and an anonymous one also when authentication is enabled.
fn ending_here(call: &Call<'_>, is_anonymous: bool) -> Ending {
    let as_any = streams::ending(call.connection, call.terms.leader);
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
    while mode != Mode::Forwarding {
        mode = engine.mode_left(mode).await;
    }
}
