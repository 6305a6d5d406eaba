//! Size limits, client limits, TLS and the HTTP port.

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_gateway_zookeeper::{
    client::Client,
    proto::{Acl, ClientRequest, Error, Identity, MultiHeader, NewNode, Operations},
};
use meridian_testkit::{
    Etcd, EtcdConfig, Release, ports,
    wait::{TIMEOUT, eventually},
};
use meridian_tests::{gateway::run_cli, pki::Authority, plain_http};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::net::TcpStream;

use crate::fixture::*;

#[tokio::test]
async fn requests_beyond_a_limit_fail_and_write_nothing() -> Result<()> {
    let etcd = start_etcd().await?;
    let [http] = ports::free()?;
    let settings = format!(
        "http = \"{http}\"\n[gateway.limits]\nwatches = {{ per_client = 10, total = 100 }}"
    );
    let (gateway, address) = start_gateway(etcd.endpoint(0), &settings).await?;
    let mut client = connect(address).await?;
    let multi = |count| ClientRequest::Multi {
        operations: Operations(vec![create("/n", SEQUENTIAL); count]),
    };
    let too_long = format!("/{}", "n".repeat(128 << 10));
    assert_eq!(
        code(&mut client, create(&too_long, PERSISTENT)).await?,
        Error::BadArguments as i32
    );
    assert_eq!(
        code(&mut client, create("/zookeeper/config/x", PERSISTENT)).await?,
        Error::NoAuth as i32
    );
    assert_eq!(
        code(
            &mut client,
            ClientRequest::Import {
                node: node("/x", 0),
                stat: Default::default()
            }
        )
        .await?,
        Error::NoAuth as i32
    );
    assert_eq!(gateway.connect()?.revision().await?, 1);

    assert_eq!(
        client
            .call(multi(3000))
            .await?
            .parse::<MultiHeader>()?
            .opcode,
        1
    );
    let large = NewNode {
        data: Some(vec![1; 1_048_000].into()),
        ..node("/large", PERSISTENT)
    };
    run(
        &mut client,
        &[ClientRequest::Create { node: large }, get("/large")],
    )
    .await?;
    let too_much = ClientRequest::MultiRead {
        operations: Operations(vec![get("/large"); 1000]),
    };
    assert_eq!(
        code(&mut client, too_much).await?,
        Error::Marshalling as i32
    );
    let watches = client
        .pipeline(
            &(0..10)
                .map(|number| watch(&format!("/n{number:010}")))
                .collect::<Vec<_>>(),
        )
        .await?;
    assert_eq!(
        (watches[8].header.error, watches[9].header.error),
        (0, Error::Throttled as i32)
    );

    let figures = plain_http::get(http, "/commands/mntr").await?.json()?;
    assert_eq!(
        (
            figures["znode_count"].as_i64(),
            figures["watch_count"].as_i64()
        ),
        (Some(3006), Some(9))
    );
    assert_eq!(plain_http::get(http, "/commands/dump").await?.status, 403);
    Ok(())
}

#[tokio::test]
async fn largest_multis_values_and_paths_are_stored() -> Result<()> {
    let config = EtcdConfig::new(Release::newest()?, 1).flag("--max-request-bytes=6291456");
    let etcd = Etcd::start(&config).await?;
    let (_gateway, address) =
        start_gateway(etcd.endpoint(0), "max_request_bytes = 4194304").await?;
    let mut client = connect(address).await?;
    let path = format!("/{}", "u".repeat(100_000));
    let data = Some(Bytes::from(vec![7; 4_000_000]));
    let large = ClientRequest::Create {
        node: NewNode {
            data: data.clone(),
            ..node(&path, PERSISTENT)
        },
    };
    let operations = Operations(vec![create("/n", SEQUENTIAL); 8000]);
    run(&mut client, &[large, ClientRequest::Multi { operations }]).await?;
    eventually(TIMEOUT, "the journal is empty", || async {
        let entries = etcd.etcdctl(&[
            "get",
            "--keys-only",
            "--prefix",
            "meridian/v1/zookeeper/log/",
        ])?;
        ensure!(entries.trim().is_empty());
        Ok(())
    })
    .await?;

    let (_other, other) = start_gateway(etcd.endpoint(0), "").await?;
    let mut client = connect(other).await?;
    let read = run(&mut client, &[get(&path), get("/n0000008000")]).await?;
    assert!(read[0].parse::<Option<Bytes>>()? == data);
    assert!(
        client
            .call(ClientRequest::SetData {
                path,
                data,
                version: -1
            })
            .await
            .is_err()
    );
    Ok(())
}

#[tokio::test]
async fn client_certificate_is_an_x509_identity_also_for_imports() -> Result<()> {
    let etcd = start_etcd().await?;
    let ca = Authority::new(etcd.dir(), "ca")?;
    let server = ca.issue("server")?;
    let settings = format!(
        "[gateway.zookeeper.tls]\ncert = {:?}\nkey = {:?}\nclient_ca = {:?}",
        server.cert,
        server.key,
        ca.file()
    );
    let (_gateway, address) = start_gateway(etcd.endpoint(0), &settings).await?;
    let connect_as = async |user| {
        let files = ca.issue_user(user)?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca.file())?)?;
        let chain = vec![CertificateDer::from_pem_file(files.cert)?];
        let key = PrivateKeyDer::from_pem_file(files.key)?;
        let config = rustls::ClientConfig::builder_with_provider(meridian_runtime::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
        let stream = connector
            .connect(address.ip().into(), TcpStream::connect(address).await?)
            .await?;
        anyhow::Ok(Client::connect(stream, new_session(40_000), false).await?)
    };
    let acl = vec![Acl {
        permissions: Acl::ALL,
        identity: Identity::new("x509", "CN=ann"),
    }];
    let private = ClientRequest::Create {
        node: NewNode {
            acl,
            ..node("/private", PERSISTENT)
        },
    };
    run(&mut connect_as("ann").await?, &[private, get("/private")]).await?;
    assert_eq!(
        code(&mut connect_as("bob").await?, get("/private")).await?,
        Error::NoAuth as i32
    );

    let (_target, target) =
        start_gateway(etcd.endpoint(0), &format!("prefix = \"copy/\"\n{settings}")).await?;
    let ann = ca.issue_user("ann")?;
    let login = etcd.dir().join("login");
    std::fs::write(&login, SUPERUSER)?;
    let line = format!(
        "import zookeeper --from {address} --to {target} --from-ca {0} --to-ca {0} --cert {1} --key {2} --to-auth-file {3}",
        ca.file().display(),
        ann.cert.display(),
        ann.key.display(),
        login.display()
    );
    let (exit_code, output) = run_cli(&line.split(' ').collect::<Vec<_>>(), &[])?;
    assert!(
        exit_code == Some(0) && output.contains("Compared 2 nodes"),
        "{output}"
    );
    Ok(())
}
