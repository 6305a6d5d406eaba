//! Records ZooKeeper requests in the audit log.

use meridian_runtime::audit::{self, Author, Entry, Event};

use crate::{
    acl,
    jute::{Encode, decode},
    node::Caller,
    proto::{ClientRequest, Error, MultiHeader, Reply},
};

/// Returns who sent a command. The region is not part of the journal.
pub(crate) fn author(caller: &Caller) -> Author {
    let (addresses, users): (Vec<_>, Vec<_>) = (caller.identities.iter())
        .filter(|identity| identity.scheme != acl::SUPERUSER)
        .partition(|identity| identity.scheme == "ip");
    let users = users
        .iter()
        .map(|user| format!("{}:{}", user.scheme, acl::public_name(user)));
    let address = addresses.first().map_or("", |address| &address.id);
    Author::from_fields([
        &*users.collect::<Vec<_>>().join(","),
        address,
        "",
        "zookeeper",
    ])
}

/// Records a write or a denied request.
pub(crate) fn record(caller: &Caller, request: &ClientRequest, reply: &Reply) {
    if !audit::is_enabled() {
        return;
    }
    let is_denial = |error| {
        matches!(
            error,
            Error::NoAuth | Error::AuthFailed | Error::SaslRequired
        )
    };
    // A failed multi has a successful reply, with an error code for each operation.
    let failed_multi = reply.as_ref().ok().filter(|body| {
        matches!(request, ClientRequest::Multi { .. })
            && decode::<MultiHeader>(&mut (*body).clone())
                .is_ok_and(|first| first.opcode == -1 && !first.done)
    });
    let denial = MultiHeader::failure(Error::NoAuth as i32).to_bytes();
    let (is_denied, outcome) = match (reply, failed_multi) {
        (Err(error), _) => (is_denial(*error), format!("{error:?}")),
        (_, Some(body)) if body.chunks(denial.len()).any(|code| code == denial) => {
            (true, "NoAuth".to_owned())
        }
        (_, Some(_)) => (false, "Failed".to_owned()),
        (_, None) => (false, "Ok".to_owned()),
    };
    // Anyone can send a multi that is empty or has only checks.
    if is_denied || (request.is_write() && !paths(request).is_empty()) {
        let event = if is_denied {
            Event::Denied
        } else {
            Event::Write
        };
        let action = ClientRequest::name_of(request.tag());
        let mut entry = Entry::new(event, &author(caller), (action, &outcome), paths(request));
        if reply.is_err() || failed_multi.is_some() {
            // After a lost connection, the write may have taken effect.
            entry.shorten(!matches!(reply, Err(Error::ConnectionLoss)));
        }
        entry.record();
    }
}

/// Returns the paths that a request writes, or needs a permission to read.
pub(crate) fn paths(request: &ClientRequest) -> Vec<&str> {
    match request {
        ClientRequest::Multi { operations } => operations.0.iter().flat_map(paths).collect(),
        ClientRequest::Create { node }
        | ClientRequest::Create2 { node }
        | ClientRequest::CreateContainer { node }
        | ClientRequest::CreateTtl { node, .. }
        | ClientRequest::Import { node, .. } => vec![node.path.as_str()],
        ClientRequest::Delete { path, .. }
        | ClientRequest::SetData { path, .. }
        | ClientRequest::SetAcl { path, .. }
        | ClientRequest::Exists { path, .. }
        | ClientRequest::GetData { path, .. }
        | ClientRequest::GetAcl { path }
        | ClientRequest::GetChildren { path, .. }
        | ClientRequest::GetChildren2 { path, .. }
        | ClientRequest::GetAllChildrenNumber { path } => vec![path.as_str()],
        _ => Vec::new(),
    }
}
