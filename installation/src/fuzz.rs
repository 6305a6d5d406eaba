//! The entry point of the fuzz target `join`.

use crate::{
    invitation::Invitation,
    keys::request::RequestedKey,
    protocol::{Envelope, HubRequest, Token},
    record::Record,
};

/// Reads a token, a signing request and a request to a hub. A machine that asks to join has a valid token.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let _ = String::from_utf8_lossy(input).parse::<Token>();
    let _ = RequestedKey::from_pem(input);
    let Ok(Envelope {
        key,
        signature,
        request,
    }) = serde_json::from_slice(input)
    else {
        return;
    };
    assert!(!key.has_signed(b"challenge", &signature));
    let mut record = Record::default();
    if let HubRequest::Join {
        machine, client_ca, ..
    } = request
    {
        record.invitations.push(Invitation {
            hash: Vec::new(),
            region: machine.region.clone(),
            role: machine.role,
            expires: Invitation::NEVER,
            is_reusable: true,
            grant: Default::default(),
        });
        if record.admit(&machine, &[], &client_ca, 0, 0).is_ok() {
            record.start(&machine.key);
            let address = machine.peer_address(crate::etcd::Kind::Arbiter);
            assert!(
                address.parse::<meridian_conf::HostPort>().is_ok(),
                "other machines cannot load {address}"
            );
        }
    }
}
