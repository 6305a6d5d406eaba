//! Mutual TLS towards etcd.

use std::{fs, path::Path};

use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{Home, ReadIndex};
use meridian_keyspace::Revision;
use meridian_runtime::{TaskGroup, tls::Identity};
use meridian_testkit::{Etcd, EtcdConfig, EtcdTls, Release};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::time::Instant;

use super::etcd::{TIMEOUT, TestHome};

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority(dir: &Path) -> Authority {
    let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    fs::write(dir.join("ca.crt"), authority.pem()).unwrap();
    authority
}

/// A certificate for this machine, as `NAME.crt` and `NAME.key`.
fn issue(dir: &Path, authority: &Authority, name: &str) -> Identity {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    // etcd would use a common name as a user name.
    params.distinguished_name = rcgen::DistinguishedName::new();
    let cert = params.signed_by(&key, authority).unwrap();
    let identity = Identity {
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    };
    fs::write(&identity.cert, cert.pem()).unwrap();
    fs::write(&identity.key, key.serialize_pem()).unwrap();
    identity
}

#[tokio::test]
async fn mutual_tls_works() {
    for release in Release::tested().unwrap() {
        let dir = TempDir::new().unwrap();
        let authority = authority(dir.path());
        let server = issue(dir.path(), &authority, "server");
        let client = issue(dir.path(), &authority, "client");
        let ca = dir.path().join("ca.crt");
        let [server, test] = [&server, &client].map(|files| meridian_testkit::Identity {
            cert: files.cert.clone(),
            key: files.key.clone(),
        });
        let mut config = EtcdConfig::new(release, 1);
        config.tls = Some(EtcdTls {
            ca: ca.clone(),
            server,
            client: test,
        });
        let etcd = Etcd::start(&config).await.unwrap();
        let tls = RemoteTls {
            ca: Some(ca.clone()),
            identity: Some(client),
        };
        let home = TestHome::with_tls(&etcd, Some(tls)).await;
        let revision = home.put("a", "1").await.unwrap();
        assert_eq!(
            home.home
                .read_index(ReadIndex::Anonymous)
                .await
                .unwrap()
                .revision,
            Revision::new(revision)
        );
        home.stop().await;
        without_a_certificate(&etcd.endpoint(0), ca).await;
    }
}

/// Without a client certificate, the endpoint is reported as unhealthy.
async fn without_a_certificate(url: &str, ca: std::path::PathBuf) {
    let tasks = TaskGroup::root("test");
    let tls = Some(RemoteTls {
        ca: Some(ca),
        identity: None,
    });
    let home = RemoteHome::connect(
        RemoteConfig {
            tls,
            ..RemoteConfig::of([url])
        },
        &tasks,
    )
    .unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while home.describe().endpoints[0].last_error.is_none() {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let status = &home.describe().endpoints[0];
    assert!(!status.healthy);
    let error = status.last_error.as_ref().unwrap();
    assert!(error.contains("certificate"), "{error}");
    assert!(tasks.stop(TIMEOUT).await.is_clean());
}
