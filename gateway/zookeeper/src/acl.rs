//! Access control with the schemes `world`, `auth`, `digest`, `ip`, `sasl` and `x509`.

use std::{net::IpAddr, sync::LazyLock};

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use ipnet::IpNet;
use x509_parser::x509::AttributeTypeAndValue;

use crate::{
    jute::{Encode, decode},
    proto::{Acl, Error, Identity},
};

/// The scheme of the identity that passes every check.
pub(crate) const SUPERUSER: &str = "super";

pub(crate) const SASL: &str = "sasl";

/// Limits of one node's ACL, which every access has to search.
const ENTRIES_MAX: usize = 128;
pub(crate) const BYTES_MAX: usize = 16 << 10;

static OPEN: LazyLock<Bytes> = LazyLock::new(|| Acl::world(Acl::ALL).to_bytes());

pub(crate) fn is_superuser(identities: &[Identity]) -> bool {
    identities
        .iter()
        .any(|identity| identity.scheme == SUPERUSER)
}

/// Checks that the encoded `acl` grants at least one of `permissions`.
pub(crate) fn check(acl: &Bytes, permissions: i32, identities: &[Identity]) -> Result<(), Error> {
    let grants =
        |entry: &Acl| entry.permissions & permissions != 0 && matches(&entry.identity, identities);
    let allowed = *acl == *OPEN || is_superuser(identities) || entries(acl).iter().any(grants);
    if allowed { Ok(()) } else { Err(Error::NoAuth) }
}

/// Whether the encoded `acl` lets every client read the node, at least over IPv4 or over IPv6.
pub(crate) fn is_public(acl: &Bytes) -> bool {
    let all_addresses = ["0.0.0.0/0", "::/0"].map(|network| Identity::new("ip", network));
    check(acl, Acl::READ, &all_addresses).is_ok()
}

/// Whether the encoded `acl` hides the node's data, or tells some clients from others.
pub(crate) fn protects(acl: &Bytes) -> bool {
    let names_someone = || (entries(acl).iter()).any(|entry| entry.identity.scheme != "world");
    *acl != *OPEN && (!is_public(acl) || names_someone())
}

/// Returns an encoded ACL that grants only what both `first` and `second` grant.
pub(crate) fn intersect(first: &Bytes, second: &Bytes) -> Bytes {
    let others = entries(second);
    let mut common = Vec::<Acl>::new();
    for own in entries(first) {
        for other in &others {
            let identity = if includes(&other.identity, &own.identity) {
                &own.identity
            } else if includes(&own.identity, &other.identity) {
                &other.identity
            } else {
                continue;
            };
            let permissions = own.permissions & other.permissions;
            match common.iter_mut().find(|entry| entry.identity == *identity) {
                Some(entry) => entry.permissions |= permissions,
                None if permissions == 0 => {}
                None => common.push(Acl {
                    permissions,
                    identity: identity.clone(),
                }),
            }
        }
    }
    // The result can exceed the limits of an ACL. Omitting entries only grants less.
    let mut lengths = (1..=common.len()).rev();
    let fitting = lengths.find_map(|length| resolve(&common[..length], &[]).ok());
    fitting.unwrap_or_else(|| Acl::world(0).to_bytes())
}

/// Whether every client that matches `part` also matches `whole`.
fn includes(whole: &Identity, part: &Identity) -> bool {
    matches(whole, std::slice::from_ref(part))
}

fn entries(acl: &Bytes) -> Vec<Acl> {
    decode(&mut acl.clone()).unwrap_or_default()
}

fn matches(grantee: &Identity, identities: &[Identity]) -> bool {
    match grantee.scheme.as_str() {
        "world" => true,
        "ip" => network(&grantee.id).is_some_and(|granted| {
            let addresses = identities.iter().filter(|identity| identity.scheme == "ip");
            addresses
                .filter_map(|address| network(&address.id))
                .any(|address| granted.contains(&address))
        }),
        _ => identities.contains(grantee),
    }
}

fn network(text: &str) -> Option<IpNet> {
    text.parse::<IpAddr>()
        .map(IpNet::from)
        .or_else(|_| text.parse())
        .ok()
}

/// Validates and encodes a requested ACL. `auth` entries become the caller's identities.
pub(crate) fn resolve(requested: &[Acl], identities: &[Identity]) -> Result<Bytes, Error> {
    if !(1..=ENTRIES_MAX).contains(&requested.len()) {
        return Err(Error::InvalidAcl);
    }
    let mut acl = Vec::new();
    for (index, entry) in requested.iter().enumerate() {
        if requested[..index].contains(entry) {
            continue;
        }
        let before = acl.len();
        if entry.identity.scheme == "auth" {
            let users = identities
                .iter()
                .filter(|user| matches!(user.scheme.as_str(), "digest" | "x509" | SASL));
            acl.extend(users.map(|user| (entry.permissions, user)));
        } else if is_valid(&entry.identity) {
            acl.push((entry.permissions, &entry.identity));
        }
        if acl.len() == before || acl.len() > ENTRIES_MAX {
            return Err(Error::InvalidAcl);
        }
    }
    Some(acl.to_bytes())
        .filter(|encoded| encoded.len() <= BYTES_MAX)
        .ok_or(Error::InvalidAcl)
}

fn is_valid(Identity { scheme, id }: &Identity) -> bool {
    match scheme.as_str() {
        "world" => id == "anyone",
        "digest" => id.trim_end_matches(':').split(':').count() == 2,
        "ip" => network(id).is_some(),
        "x509" => id.contains('='),
        SASL => id.split_once('@').is_none_or(|(name, realm)| {
            name.matches('/').count() < 2 && !realm.contains(['/', '@'])
        }),
        _ => false,
    }
}

/// Decodes an ACL for a client. Only the node's administrators see password hashes.
pub(crate) fn redact(acl: &Bytes, identities: &[Identity]) -> Vec<Acl> {
    let mut entries = entries(acl);
    if check(acl, Acl::ADMIN, identities).is_err() {
        for entry in entries
            .iter_mut()
            .filter(|entry| entry.identity.scheme == "digest")
        {
            entry.identity.id = format!("{}:x", user_name(&entry.identity));
        }
    }
    entries
}

pub(crate) fn user_name(identity: &Identity) -> &str {
    match identity.id.split_once(':') {
        Some((user, _)) if identity.scheme == "digest" => user,
        _ => &identity.id,
    }
}

/// Like [`user_name`], for the audit log and the history. A `digest` login without a colon has its password as its name.
pub(crate) fn public_name(identity: &Identity) -> &str {
    let name = user_name(identity);
    let is_password = identity.scheme == "digest" && digest_identity(name.as_bytes()) == *identity;
    if is_password { "?" } else { name }
}

/// Returns the `digest` identity of `user:password`.
pub fn digest_identity(credentials: &[u8]) -> Identity {
    let user = credentials
        .split(|byte| *byte == b':')
        .next()
        .unwrap_or_default();
    let hash = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, credentials));
    Identity::new(
        "digest",
        format!("{}:{hash}", String::from_utf8_lossy(user)),
    )
}

/// Returns the `x509` identity of a verified certificate: its subject in RFC 2253 form.
pub(crate) fn certificate_identity(der: &[u8]) -> Option<Identity> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let mut parts = Vec::new();
    for part in certificate.subject().iter() {
        let attributes: Option<Vec<_>> = part.iter().map(format_attribute).collect();
        parts.insert(0, attributes?.join("+"));
    }
    (!parts.is_empty()).then(|| Identity::new("x509", parts.join(",")))
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let keyword = match oid.as_str() {
        "2.5.4.3" => "CN",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "0.9.2342.19200300.100.1.1" => "UID",
        "0.9.2342.19200300.100.1.25" => "DC",
        _ => {
            let der = x509_parser::asn1_rs::ToDer::to_der_vec(attribute.attr_value()).ok()?;
            let hex: String = der.iter().map(|byte| format!("{byte:02x}")).collect();
            return Some(format!("{oid}=#{hex}"));
        }
    };
    let mut text = format!("{keyword}=");
    for character in attribute.as_str().ok()?.chars() {
        if ",=+<>#;\"\\".contains(character) {
            text.push('\\');
        }
        text.push(character);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intersection_grants_exactly_what_both_acls_grant() {
        let grantees = [
            ("world", "anyone"),
            (SASL, "ann"),
            (SASL, "bob"),
            ("ip", "10.0.0.0/8"),
            ("ip", "10.1.0.0/16"),
            ("ip", "10.1.0.1"),
        ];
        let clients = [
            (SASL, "ann"),
            (SASL, "bob"),
            (SASL, "eve"),
            ("ip", "10.1.0.1"),
            ("ip", "10.1.0.2"),
            ("ip", "10.2.0.1"),
        ];
        let mut random = fastrand::Rng::with_seed(1);
        let mut any_acl = || {
            let count = random.usize(1..4);
            let entry = |_| {
                let (scheme, id) = grantees[random.usize(..grantees.len())];
                Acl {
                    permissions: random.i32(0..=Acl::ALL),
                    identity: Identity::new(scheme, id),
                }
            };
            resolve(&(0..count).map(entry).collect::<Vec<_>>(), &[]).unwrap()
        };
        for _ in 0..500 {
            let (first, second) = (any_acl(), any_acl());
            let both = intersect(&first, &second);
            for (scheme, id) in clients {
                for permission in (0..5).map(|bit| 1 << bit) {
                    let grants = |acl| check(acl, permission, &[Identity::new(scheme, id)]).is_ok();
                    assert_eq!(grants(&both), grants(&first) && grants(&second));
                }
            }
        }
    }
}
