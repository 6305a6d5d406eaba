//! Keeps the certificates of an installation's machines apart from those of clients.

use std::collections::HashSet;

use rustls_pki_types::CertificateDer;
use x509_parser::{parse_x509_certificate, x509::X509Name};

use super::common_name;

/// The start of the common name of every CA for machines.
const CA_PREFIX: &str = "Meridian nodes CA ";

/// Whether the operator's CA has issued this certificate for an installation's root. Through it, any machine, also a
/// removed one, would pass for a client of that CA.
pub(super) fn is_endorsement(certificate: &CertificateDer<'_>) -> bool {
    let is_for_nodes = |name: &X509Name<'_>| {
        name.iter_common_name()
            .any(|attribute| attribute.as_slice().starts_with(CA_PREFIX.as_bytes()))
    };
    parse_x509_certificate(certificate)
        .ok()
        .is_none_or(|(_, parsed)| is_for_nodes(parsed.subject()) && !is_for_nodes(parsed.issuer()))
}

/// Removes the paths to further roots from a machine's chain. Java's `SunX509` accepts only a linear one.
pub(super) fn keep_first_path(chain: &mut Vec<CertificateDer<'static>>) {
    let mut seen = HashSet::new();
    chain.retain(|certificate| {
        common_name(certificate)
            .is_none_or(|name| !name.starts_with(CA_PREFIX) || seen.insert(name))
    });
}
