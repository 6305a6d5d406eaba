//! Handshakes over an in-memory pipe, with generated certificates.

use std::{
    fs,
    time::{Duration, Instant},
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use tempfile::TempDir;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Writes `NAME.crt` and `NAME.key`, issued by `authority` for `localhost`.
fn issue(dir: &TempDir, authority: &Authority, name: &str) -> Identity {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let cert = params.signed_by(&key, authority).unwrap();
    let identity = Identity {
        cert: dir.path().join(format!("{name}.crt")),
        key: dir.path().join(format!("{name}.key")),
    };
    fs::write(&identity.cert, cert.pem()).unwrap();
    fs::write(&identity.key, key.serialize_pem()).unwrap();
    identity
}

fn write_authority(dir: &TempDir, authority: &Authority, name: &str) -> PathBuf {
    let path = dir.path().join(name);
    fs::write(&path, authority.pem()).unwrap();
    path
}

/// Returns the server's certificate and the negotiated protocol.
async fn handshake(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> std::io::Result<(Vec<u8>, Vec<u8>)> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let name = "localhost".try_into().unwrap();
    let (accepted, connected) = tokio::join!(
        TlsAcceptor::from(server).accept(far),
        TlsConnector::from(client).connect(name, near)
    );
    let connected = connected?;
    let accepted = accepted?;
    let certificate = connected.get_ref().1.peer_certificates().unwrap()[0].to_vec();
    Ok((
        certificate,
        accepted.get_ref().1.alpn_protocol().unwrap().to_vec(),
    ))
}

#[tokio::test]
async fn a_client_that_trusts_the_authority_connects_and_speaks_h2() {
    let dir = TempDir::new().unwrap();
    let issuer = authority();
    let ca = write_authority(&dir, &issuer, "ca.crt");
    let id = issue(&dir, &issuer, "server");
    let server = server_config(&id.cert, &id.key, None).unwrap();
    let client = client_config(Some(&ca), None).unwrap();
    let (_, protocol) = handshake(server.current(), client.current()).await.unwrap();
    assert_eq!(protocol, b"h2");

    let other_ca = write_authority(&dir, &authority(), "stranger.crt");
    let client = client_config(Some(&other_ca), None).unwrap();
    assert!(handshake(server.current(), client.current()).await.is_err());
}

#[tokio::test]
async fn a_server_with_a_client_authority_admits_only_its_clients() {
    let dir = TempDir::new().unwrap();
    let issuer = authority();
    let ca = write_authority(&dir, &issuer, "ca.crt");
    let id = issue(&dir, &issuer, "server");
    let server = server_config(&id.cert, &id.key, Some(&ca)).unwrap();
    let known = client_config(Some(&ca), Some(issue(&dir, &issuer, "client"))).unwrap();
    assert!(handshake(server.current(), known.current()).await.is_ok());
    let anonymous = client_config(Some(&ca), None).unwrap();
    assert!(
        handshake(server.current(), anonymous.current())
            .await
            .is_err()
    );
}

/// Writes a certificate for `localhost` that is marked as a CA, like one from `openssl req -x509`.
fn self_signed(dir: &TempDir, name: &str, edit: fn(&mut CertificateParams)) -> Identity {
    let identity = issue(dir, &authority(), name);
    let key = KeyPair::from_pem(&fs::read_to_string(&identity.key).unwrap()).unwrap();
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    edit(&mut params);
    fs::write(&identity.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    identity
}

#[tokio::test]
async fn self_signed_certificate_is_accepted_if_it_is_trusted_and_valid() {
    let dir = TempDir::new().unwrap();
    let id = self_signed(&dir, "own", |_| {});
    let server = server_config(&id.cert, &id.key, Some(&id.cert)).unwrap();
    let client = client_config(Some(&id.cert), Some(id.clone())).unwrap();
    handshake(server.current(), client.current()).await.unwrap();

    let other = self_signed(&dir, "other", |_| {});
    for identity in [None, Some(other.clone())] {
        let client = client_config(Some(&id.cert), identity).unwrap();
        handshake(server.current(), client.current())
            .await
            .unwrap_err();
    }

    let refusal = async |id: &Identity, ca: &Path| {
        let server = server_config(&id.cert, &id.key, None).unwrap();
        let client = client_config(Some(ca), None).unwrap();
        describe(
            &handshake(server.current(), client.current())
                .await
                .unwrap_err(),
        )
    };
    assert!(
        refusal(&id, &other.cert)
            .await
            .contains("Add exactly that certificate")
    );
    let issued = issue(&dir, &authority(), "issued");
    assert!(refusal(&issued, &other.cert).await.contains("Add the CA"));
    for (id, fix) in [
        (
            self_signed(&dir, "old", |params| {
                params.not_after = rcgen::date_time_ymd(2000, 1, 1)
            }),
            "Renew",
        ),
        (
            self_signed(&dir, "early", |params| {
                params.not_before = rcgen::date_time_ymd(3000, 1, 1)
            }),
            "Correct the clock",
        ),
        (
            self_signed(&dir, "unnamed", |params| params.subject_alt_names.clear()),
            "as a subjectAltName",
        ),
        (
            self_signed(&dir, "client", |params| {
                params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth]
            }),
            "serverAuth",
        ),
    ] {
        let text = refusal(&id, &id.cert).await;
        assert!(text.contains(fix), "{text}");
    }
}

#[tokio::test]
async fn trusted_certificate_is_refused_without_its_key() {
    let dir = TempDir::new().unwrap();
    let id = self_signed(&dir, "own", |_| {});
    let wrong_key = pem::private_key(&self_signed(&dir, "other", |_| {}).key).unwrap();
    let forged = rustls::sign::CertifiedKey::new(
        pem::certificates(&id.cert).unwrap(),
        provider().key_provider.load_private_key(wrong_key).unwrap(),
    );
    let forged = Arc::new(rustls::sign::SingleCertAndKey::from(forged));
    let server = server_config(&id.cert, &id.key, Some(&id.cert)).unwrap();
    let client = client_config(Some(&id.cert), Some(id.clone())).unwrap();

    let mut impostor = ServerConfig::clone(&server.current());
    impostor.cert_resolver = forged.clone();
    handshake(impostor.into(), client.current())
        .await
        .unwrap_err();
    let mut impostor = ClientConfig::clone(&client.current());
    impostor.client_auth_cert_resolver = forged;
    handshake(server.current(), impostor.into())
        .await
        .unwrap_err();
}

#[test]
fn refused_version_1_certificate_is_named() {
    let dir = TempDir::new().unwrap();
    let issuer = authority();
    let ca = write_authority(&dir, &issuer, "ca.crt");
    let id = issue(&dir, &issuer, "old");
    // Sets the version field to zero. It has two possible offsets.
    let text = fs::read_to_string(&id.cert)
        .unwrap()
        .replacen("gAwIBAgI", "gAwIBAAI", 1);
    fs::write(&id.cert, text.replacen("oAMCAQIC", "oAMCAQAC", 1)).unwrap();
    check(server_config(&id.cert, &id.key, None), &id.cert, "X.509 v1");
    let der = pem::certificates(&id.cert).unwrap().remove(0);

    let roots = Arc::new(authorities(&ca).unwrap());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots, provider());
    let result =
        verifier
            .build()
            .unwrap()
            .verify_client_cert(&der, &[], rustls_pki_types::UnixTime::now());
    assert!(describe(&result.unwrap_err()).contains("X.509 v1"));
}

#[tokio::test]
async fn rotated_files_are_loaded_unless_invalid() {
    let dir = TempDir::new().unwrap();
    let issuer = authority();
    let ca = write_authority(&dir, &issuer, "ca.crt");
    let id = issue(&dir, &issuer, "server");
    let server = server_config(&id.cert, &id.key, None).unwrap();
    let client = client_config(Some(&ca), None).unwrap();
    let now = Instant::now();
    let (first, _) = handshake(server.current_at(now), client.current())
        .await
        .unwrap();

    // Different lengths, so that the change shows even on a file system with coarse times.
    fs::write(&id.cert, "half a certificate").unwrap();
    let later = now + Duration::from_secs(10);
    let (kept, _) = handshake(server.current_at(later), client.current())
        .await
        .unwrap();
    assert_eq!(first, kept);

    let renewed = issue(&dir, &issuer, "renewed");
    fs::copy(&renewed.cert, &id.cert).unwrap();
    fs::copy(&renewed.key, &id.key).unwrap();
    let later = later + Duration::from_secs(10);
    let (second, _) = handshake(server.current_at(later), client.current())
        .await
        .unwrap();
    assert_ne!(first, second);
}

#[test]
fn failed_reload_is_retried_although_the_file_is_unchanged() {
    let dir = TempDir::new().unwrap();
    let watched = dir.path().join("watched");
    let other = dir.path().join("other");
    // The load depends on an unwatched file, because root can read a file with any permissions.
    fs::write(&other, "old").unwrap();
    let path = other.clone();
    let load = move || fs::read_to_string(&path).map_err(|e| TlsError::new(&path, e, "create it"));
    let value = Reloading::new(vec![watched.clone()], load).unwrap();
    let now = Instant::now();
    let at_check = |n: u32| value.current_at(now + reload::RELOAD_INTERVAL * 10 * n);

    fs::remove_file(&other).unwrap();
    fs::write(&watched, "").unwrap();
    assert_eq!(*at_check(1), "old");
    fs::write(&other, "new").unwrap();
    assert_eq!(*at_check(2), "new");
    fs::write(&other, "not loaded").unwrap();
    assert_eq!(*at_check(3), "new");
}

#[test]
fn requested_reload_waits_neither_for_the_next_check_nor_for_a_new_modification_time() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("file");
    let write = |text| {
        fs::write(&file, text).unwrap();
        fs::File::open(&file)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
    };
    write("old");
    let path = file.clone();
    let load = move || Ok(fs::read_to_string(&path).unwrap());
    let value = Reloading::new(vec![file.clone()], load).unwrap();
    write("new");
    reload_file(&dir.path().join("other"));
    assert_eq!(*value.current(), "old");
    reload_file(&file);
    assert_eq!(*value.current(), "new");
}

fn check<T: std::fmt::Debug>(result: Result<T, TlsError>, file: &Path, problem: &str) {
    let error = result.unwrap_err();
    let text = error.to_string();
    assert_eq!(error.path, file, "{text}");
    assert!(text.starts_with(&format!("{}: ", file.display())), "{text}");
    assert!(text.contains(problem), "`{problem}` is not in: {text}");
}

#[test]
fn every_error_names_the_file_and_what_is_wrong() {
    let dir = TempDir::new().unwrap();
    let issuer = authority();
    let id = issue(&dir, &issuer, "server");
    let other = issue(&dir, &issuer, "other");
    let missing = dir.path().join("missing");
    let empty = dir.path().join("empty");
    fs::write(&empty, "").unwrap();
    let locked = dir.path().join("locked.key");
    fs::write(
        &locked,
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
    )
    .unwrap();
    let broken = dir.path().join("broken");
    fs::write(
        &broken,
        "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n",
    )
    .unwrap();

    check(
        server_config(&missing, &id.key, None),
        &missing,
        "cannot be read",
    );
    check(
        server_config(&empty, &id.key, None),
        &empty,
        "contains no certificate",
    );
    check(
        server_config(&broken, &id.key, None),
        &broken,
        "not well-formed PEM",
    );
    check(
        server_config(&id.cert, &empty, None),
        &empty,
        "contains no private key",
    );
    check(
        server_config(&id.cert, &locked, None),
        &locked,
        "decrypt it first",
    );
    check(
        server_config(&id.cert, &other.key, None),
        &other.key,
        "is not the key of",
    );
    check(
        server_config(&id.cert, &id.key, Some(&missing)),
        &missing,
        "cannot be read",
    );
    check(
        client_config(Some(&empty), None),
        &empty,
        "contains no certificate",
    );
    let swapped = Identity {
        cert: id.cert.clone(),
        key: other.key.clone(),
    };
    let ca = write_authority(&dir, &issuer, "ca.crt");
    check(
        client_config(Some(&ca), Some(swapped)),
        &other.key,
        "is not the key of",
    );
}

#[test]
fn broken_list_keeps_no_revoked_credential() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("list");
    let load = || Reloading::<Vec<u8>>::list(&file, |line| line.parse().ok(), "write numbers");
    std::fs::write(&file, "1\n# 9\nsecret\n").unwrap();
    let error = load().unwrap_err().to_string();
    assert!(
        error.contains("line 3") && !error.contains("secret"),
        "{error}"
    );

    std::fs::write(&file, "1\n2\n").unwrap();
    let list = load().unwrap();
    let mut now = std::time::Instant::now();
    let mut reloaded = || {
        now += super::reload::RELOAD_INTERVAL;
        list.current_at(now).to_vec()
    };
    std::fs::write(&file, "2\nnot valid\n3\n").unwrap();
    assert_eq!(reloaded(), [2, 3]);
    std::fs::remove_file(&file).unwrap();
    assert!(reloaded().is_empty());
    std::fs::write(&file, "4").unwrap();
    assert_eq!(reloaded(), [4]);
}
