//! Reads a node's name and rights from the subject alternative names of its certificate.
//!
//! There are two rights. The *hub right* lets a node serve an etcd cluster to other nodes. The key scope says which keys
//! the node may access. Nothing here verifies a certificate: `verify.rs` does that during the handshake.

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_keyspace::KeyScope;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::name::NodeName;

/// A node certificate has exactly one URI `meridian://REGION/NAME`.
const SCHEME: &str = "meridian://";

/// A URI with this scheme restricts the node to the percent-encoded key prefix that follows.
const PREFIX_SCHEME: &str = "meridian-keys:";

/// The DNS name that grants the hub right.
pub(crate) const HUB_NAME: &str = "hub.meridian.internal";

/// Regions and names have the length limit of a DNS label.
const LABEL_BYTES_MAX: usize = 63;

/// The name and the rights that a node certificate states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node's region and name.
    pub name: NodeName,
    /// Whether the node may be a hub.
    pub is_hub: bool,
    /// The keys that the node may access.
    pub scope: KeyScope,
}

impl NodeIdentity {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| IdentityError::Unreadable)?;
        let prefixes: Vec<Vec<u8>> = parsed
            .valid_uri_names()
            .filter_map(|uri| uri.strip_prefix(PREFIX_SCHEME))
            .map(|prefix| percent_decode_str(prefix).collect())
            .collect();
        let is_hub = is_hub(certificate);
        let scope = match (prefixes.is_empty(), is_hub) {
            (true, _) => KeyScope::default(),
            (false, false) => KeyScope::of_prefixes(prefixes),
            (false, true) => return Err(IdentityError::RestrictedHub),
        };
        Ok(Self {
            name: node_name(certificate)?,
            is_hub,
            scope,
        })
    }

    /// Whether this node may read the log from `delegate`, the node that relays the log within a region. A delegate can
    /// omit or forge what it relays, so the delegate must have at least this node's rights.
    pub fn may_follow(&self, delegate: &Self) -> bool {
        delegate.scope.includes(&self.scope) && (delegate.is_hub || !self.is_hub)
    }
}

/// Returns the subject alternative name that restricts a certificate to `prefix`.
pub fn prefix_uri(prefix: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'/')
        .remove(b'-')
        .remove(b'_')
        .remove(b'.');
    format!("{PREFIX_SCHEME}{}", percent_encode(prefix, ESCAPED))
}

/// Returns the line of `LinkConfig::members` for the node with this DER-encoded `SubjectPublicKeyInfo`.
///
/// The line admits a certificate only if it is restricted to exactly these `prefixes`, and its hub right matches `is_hub`.
pub fn member_line(
    name: &NodeName,
    public_key: &[u8],
    is_hub: bool,
    prefixes: &[String],
) -> String {
    let role = if is_hub { "hub" } else { "gateway" };
    let uris = prefixes.iter().map(|prefix| prefix_uri(prefix.as_bytes()));
    let line = format!("{name} {role} {}", STANDARD.encode(public_key));
    uris.fold(line, |line, uri| line + " " + &uri)
}

/// Returns the line of `LinkConfig::members` that admits a certificate.
pub(crate) fn member_line_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    let uris = parsed
        .valid_uri_names()
        .filter(|uri| uri.starts_with(PREFIX_SCHEME));
    let line = member_line(
        &node_name(certificate).ok()?,
        &parsed.subject_public_key_info(),
        is_hub(certificate),
        &[],
    );
    Some(uris.fold(line, |line, uri| line + " " + uri))
}

/// Whether a certificate has the hub right. Does not verify the certificate.
pub(crate) fn is_hub(certificate: &CertificateDer<'_>) -> bool {
    let name = HUB_NAME.try_into().expect("the hub name is a DNS name");
    EndEntityCert::try_from(certificate)
        .is_ok_and(|parsed| parsed.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Why a certificate is not a valid node certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error("it cannot be read as an X.509 certificate")]
    Unreadable,
    #[error("it has no URI meridian://REGION/NAME")]
    Missing,
    #[error("it has more than one URI meridian://REGION/NAME")]
    Ambiguous,
    #[error("a hub certificate cannot be restricted to key prefixes")]
    RestrictedHub,
}

pub(crate) fn node_name(certificate: &CertificateDer<'_>) -> Result<NodeName, IdentityError> {
    let certificate =
        EndEntityCert::try_from(certificate).map_err(|_| IdentityError::Unreadable)?;
    let mut names = certificate.valid_uri_names().filter_map(parse);
    match (names.next(), names.next()) {
        (Some(name), None) => Ok(name),
        (Some(_), Some(_)) => Err(IdentityError::Ambiguous),
        (None, _) => Err(IdentityError::Missing),
    }
}

/// Describes a certificate for log messages.
pub(crate) fn subject(certificate: &CertificateDer<'_>) -> String {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else {
        return "a certificate that cannot be read".to_owned();
    };
    let uris = certificate.valid_uri_names();
    let names: Vec<&str> = uris.chain(certificate.valid_dns_names()).take(8).collect();
    if names.is_empty() {
        "a certificate without names".to_owned()
    } else {
        names.join(", ")
    }
}

fn parse(uri: &str) -> Option<NodeName> {
    let (region, name) = uri.strip_prefix(SCHEME)?.split_once('/')?;
    if !is_label(region) || !is_label(name) {
        return None;
    }
    Some(NodeName {
        region: region.to_owned(),
        name: name.to_owned(),
    })
}

fn is_label(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=LABEL_BYTES_MAX).contains(&text.len()) && text.bytes().all(allowed)
}
