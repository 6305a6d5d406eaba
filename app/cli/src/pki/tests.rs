//! Checks issued certificates with rustls' own verifiers.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::Arc, time::Duration};

use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
};

use super::*;

fn hub() -> Subject {
    Subject {
        node: node_name("us/hub-1").unwrap(),
        privilege: Privilege::Hub,
        days: 30,
        hosts: Vec::new(),
    }
}

fn gateway() -> Subject {
    Subject {
        node: node_name("eu/gateway-1").unwrap(),
        privilege: Privilege::Node,
        days: 30,
        hosts: Vec::new(),
    }
}

fn cert(path: &Path) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(path).unwrap()
}

fn roots(ca: &Path) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(cert(ca)).unwrap();
    Arc::new(roots)
}

fn in_days(days: u64) -> UnixTime {
    let now = UnixTime::now().as_secs();
    UnixTime::since_unix_epoch(Duration::from_secs(now + days * 86_400))
}

/// Returns whether `leaf` is valid for the server `name` in `days` days.
fn is_valid_server(ca: &Path, leaf: &Path, name: &'static str, days: u64) -> bool {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(ca), provider)
        .build()
        .unwrap();
    let name = ServerName::try_from(name).unwrap();
    verifier
        .verify_server_cert(&cert(leaf), &[], &name, &[], in_days(days))
        .is_ok()
}

/// Returns whether `leaf` is a valid client certificate.
fn is_valid_client(ca: &Path, leaf: &Path) -> bool {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(ca), provider)
        .build()
        .unwrap();
    let verified = verifier.verify_client_cert(&cert(leaf), &[], UnixTime::now());
    verified.is_ok()
}

fn contains(path: &Path, text: &str) -> bool {
    let der = cert(path);
    der.windows(text.len()).any(|part| part == text.as_bytes())
}

#[test]
fn only_hub_certificates_have_the_hub_name() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let hub = ca.issue(&hub(), IfExists::Fail).unwrap();
    let gateway = ca.issue(&gateway(), IfExists::Fail).unwrap();
    for (files, uri) in [
        (&hub, "meridian://us/hub-1"),
        (&gateway, "meridian://eu/gateway-1"),
    ] {
        assert!(is_valid_server(
            &files.ca,
            &files.cert,
            "node.meridian.internal",
            0
        ));
        assert!(is_valid_client(&files.ca, &files.cert));
        assert!(contains(&files.cert, uri), "{uri}");
    }
    assert!(is_valid_server(
        &hub.ca,
        &hub.cert,
        "hub.meridian.internal",
        0
    ));
    assert!(!is_valid_server(
        &gateway.ca,
        &gateway.cert,
        "hub.meridian.internal",
        0
    ));
}

#[test]
fn certificates_expire() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let files = ca.issue(&gateway(), IfExists::Fail).unwrap();
    let name = "node.meridian.internal";
    assert!(is_valid_server(&files.ca, &files.cert, name, 29));
    assert!(!is_valid_server(&files.ca, &files.cert, name, 31));
}

#[test]
fn other_ca_rejects_the_certificate() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [one, other] = dirs
        .each_ref()
        .map(|dir| CaDirectory::create(dir.path(), IfExists::Fail).unwrap());
    let files = one.issue(&gateway(), IfExists::Fail).unwrap();
    assert!(!is_valid_client(&other.ca(), &files.cert));
}

#[test]
fn reopened_ca_issues_valid_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let first = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let before = first.issue(&hub(), IfExists::Fail).unwrap();
    let again = CaDirectory::open(dir.path()).unwrap();
    let after = again.issue(&gateway(), IfExists::Fail).unwrap();
    assert!(is_valid_client(&before.ca, &after.cert));
    meridian_runtime::tls::server_config(&after.cert, &after.key, Some(&after.ca)).unwrap();
}

#[test]
fn concurrent_revocations_are_all_kept() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let nodes = [hub(), gateway()].map(|subject| ca.issue(&subject, IfExists::Fail).unwrap());
    let start = std::sync::Barrier::new(nodes.len());
    std::thread::scope(|scope| {
        for node in &nodes {
            let (start, dir) = (&start, dir.path());
            scope.spawn(move || {
                start.wait();
                CaDirectory::open(dir).unwrap().revoke(&node.cert).unwrap();
            });
        }
    });
    let der = rustls::pki_types::CertificateRevocationListDer::from_pem_file(ca.crl()).unwrap();
    let (_, list) = x509_parser::parse_x509_crl(&der).unwrap();
    assert_eq!(list.iter_revoked_certificates().count(), nodes.len());
}

#[test]
fn only_the_owner_reads_keys() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let files = ca.issue(&hub(), IfExists::Fail).unwrap();
    let again = ca.issue(&hub(), IfExists::Replace).unwrap();
    assert_eq!(files, again);
    for key in [ca.ca_key(), files.key] {
        let mode = fs::metadata(&key).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", key.display());
    }
}

#[test]
fn files_are_overwritten_only_with_force() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let files = ca.issue(&hub(), IfExists::Fail).unwrap();
    let all = [ca.ca(), ca.ca_key(), files.cert, files.key];
    let read = || all.each_ref().map(|path| fs::read(path).unwrap());
    let before = read();

    let error = init(Init {
        ca_only: false,
        dir: dir.path().to_owned(),
        nodes: vec![],
        hubs: vec![],
        force: false,
    })
    .unwrap_err();
    let text = format!("{error:#}");
    for path in &all {
        assert!(text.contains(path.to_str().unwrap()), "{text}");
    }
    assert!(text.contains("--force overwrites"), "{text}");
    assert!(ca.issue(&hub(), IfExists::Fail).is_err());
    assert_eq!(read(), before);
    assert!(!dir.path().join("eu").exists());

    init(Init {
        ca_only: false,
        dir: dir.path().to_owned(),
        nodes: vec![],
        hubs: vec![],
        force: true,
    })
    .unwrap();
    assert!(read().iter().zip(&before).all(|(now, then)| now != then));
}

#[test]
fn mismatched_ca_key_is_rejected() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    for dir in &dirs {
        CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    }
    let [one, other] = &dirs;
    fs::copy(one.path().join("ca.key"), other.path().join("ca.key")).unwrap();
    let error = format!("{:#}", CaDirectory::open(other.path()).err().unwrap());
    assert!(error.contains("does not match"), "{error}");
    assert!(error.contains("pki init --force"), "{error}");
}

#[test]
fn missing_ca_suggests_pki_init() {
    let dir = tempfile::tempdir().unwrap();
    let error = format!("{:#}", CaDirectory::open(dir.path()).err().unwrap());
    assert!(error.contains("`meridian pki init`"), "{error}");
}

#[test]
fn init_prints_the_link_section() {
    let dir = tempfile::tempdir().unwrap();
    let (page, _) = init(Init {
        ca_only: false,
        dir: dir.path().to_owned(),
        nodes: vec![node_name("eu/a").unwrap(), node_name("us/h").unwrap()],
        hubs: vec![node_name("us/h").unwrap()],
        force: false,
    })
    .unwrap();
    let at = dir.path().display();
    for expected in [
        format!("wrote {at}/us/h.crt   us/h, may be a hub, valid for 365 days\n"),
        format!("wrote {at}/eu/a.crt   eu/a, valid for 365 days\n"),
        format!(
            "\nFor the configuration of us/h:\n\n[link]\nca = \"{at}/ca.crt\"\n\
             cert = \"{at}/us/h.crt\"\nkey = \"{at}/us/h.key\"\n"
        ),
        "[link]\nhubs = [\"127.0.0.1:7379\"]".to_owned(),
    ] {
        assert!(page.contains(&expected), "{expected:?} is not in\n{page}");
    }
    assert_eq!(page.matches("us/h.crt   ").count(), 1, "{page}");
}

#[test]
fn nodes_are_named_by_region_and_name() {
    let node = node_name("eu/gateway-1").unwrap();
    assert_eq!((&*node.region, &*node.name), ("eu", "gateway-1"));
    for text in ["gateway-1", "/a", "eu/", "eu/a/b", "../a", "e u/a"] {
        assert!(node_name(text).is_err(), "{text}");
    }
}

#[test]
fn renewal_that_widens_a_prefix_restriction_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let restricted = |prefixes: &str| Subject {
        privilege: Privilege::Restricted(prefixes.split(',').map(str::to_owned).collect()),
        ..gateway()
    };
    assert!(!ca.would_widen(&gateway()));
    ca.issue(&gateway(), IfExists::Fail).unwrap();
    assert!(!ca.would_widen(&gateway()));
    ca.issue(&restricted("a/,b c/"), IfExists::Replace).unwrap();
    assert!(ca.would_widen(&gateway()));
    for (prefixes, widens) in [
        ("a/,b c/", false),
        ("a/x", false),
        ("a", true),
        ("a/,c/", true),
    ] {
        assert_eq!(ca.would_widen(&restricted(prefixes)), widens, "{prefixes}");
    }
}

#[test]
fn hosts_are_valid_server_names_and_cannot_grant_the_hub_right() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CaDirectory::create(dir.path(), IfExists::Fail).unwrap();
    let names = ["10.1.0.21", "::1", "etcd.example.org"];
    let hosts = names.map(|name| authority::host(name).unwrap()).into();
    let files = ca
        .issue(&Subject { hosts, ..gateway() }, IfExists::Fail)
        .unwrap();
    let der = cert(&files.cert);
    let parsed = rustls::server::ParsedCertificate::try_from(&der).unwrap();
    for name in names {
        rustls::client::verify_server_name(&parsed, &name.try_into().unwrap()).unwrap();
    }
    for name in [
        "HUB.meridian.internal.",
        "*.meridian.internal",
        "a:2379",
        "",
    ] {
        assert!(authority::host(name).is_err(), "{name}");
    }
}
