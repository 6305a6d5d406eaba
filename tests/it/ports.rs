//! Security of every listener of a real node: web pages, TLS, revocation and operator credentials.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect, gateway,
    installation::{Group, Installation, Machine, Plan},
    pki::{Authority, Identity},
    ports,
    process::Process,
    process::clean_command,
    release::Release,
    request,
    wait::{TIMEOUT, eventually, within},
    watching::{self, WatchStream},
};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixStream},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

const NO_HOME: &str = "http://127.0.0.1:1";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A query for the SOA record of `consul.` with the id "ID", framed for TCP.
const DNS_QUERY: &str = "\0\x18ID\x01\0\0\x01\0\0\0\0\0\0\x06consul\0\0\x06\0\x01";

fn configure(dir: &Path, home: &str, tables: &str) -> Result<()> {
    let head = format!("[node]\nname = 'gw'\nregion = 'eu'\n[home]\nendpoints = ['{home}']\n");
    Ok(fs::write(dir.join("node.toml"), head + tables)?)
}

async fn start(dir: &Path, home: &str, tables: &str) -> Result<Process> {
    configure(dir, home, tables)?;
    let file = dir.join("node.toml");
    let log = dir.join("log");
    fs::write(&log, "")?;
    let args = ["run", "--config", file.to_str().context("a UTF-8 path")?];
    let node = Process::start("gw", &gateway::binary(), args, &[], &log)?;
    logged(&node, "node started").await?;
    Ok(node)
}

async fn logged(node: &Process, text: &str) -> Result<()> {
    eventually(TIMEOUT, text, || async { contains(&node.log(), text) }).await
}

fn contains(text: &str, expected: &str) -> Result<()> {
    ensure!(text.contains(expected), "{expected:?} is not in: {text}");
    Ok(())
}

/// Runs a command in `dir` and returns all that it printed.
async fn meridian(dir: &Path, args: &str) -> Result<String> {
    let mut command = tokio::process::Command::from(clean_command(&gateway::binary()));
    let output = command
        .current_dir(dir)
        .args(args.split_whitespace())
        .output()
        .await?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Sends a request and returns the response in lowercase.
async fn http(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    line: &str,
    header: &str,
    body: &str,
) -> Result<String> {
    let length = body.len();
    let request = format!(
        "{line} HTTP/1.1\r\nconnection: close\r\ncontent-length: {length}\r\n{header}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    within(TIMEOUT, line, stream.read_to_string(&mut response)).await??;
    Ok(response.to_lowercase())
}

fn connector(ca: &Authority, identity: Option<&Identity>) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.file())?)?;
    let builder = ClientConfig::builder_with_provider(meridian_runtime::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(Identity { cert, key }) => builder.with_client_auth_cert(
            vec![CertificateDer::from_pem_file(cert)?],
            PrivateKeyDer::from_pem_file(key)?,
        )?,
    };
    config.alpn_protocols = vec!["http/1.1".into(), "dot".into()];
    Ok(Arc::new(config).into())
}

async fn connect(client: &TlsConnector, address: SocketAddr) -> Result<TlsStream<TcpStream>> {
    Ok(client
        .connect(address.ip().into(), TcpStream::connect(address).await?)
        .await?)
}

/// Succeeds if the port answers a request in its protocol.
async fn probe(client: &TlsConnector, address: SocketAddr) -> Result<TlsStream<TcpStream>> {
    let mut stream = connect(client, address).await?;
    let (request, expected) = match stream.get_ref().1.alpn_protocol() {
        Some(b"dot") => (DNS_QUERY, "ID"),
        _ => (
            "GET /nothing HTTP/1.1\r\nhost: any.example.org\r\n\r\n",
            "HTTP/1.1 404",
        ),
    };
    stream.write_all(request.as_bytes()).await?;
    let mut head = [0; 12];
    within(TIMEOUT, "a response", stream.read_exact(&mut head)).await??;
    contains(&String::from_utf8_lossy(&head), expected)?;
    Ok(stream)
}

#[tokio::test]
async fn web_pages_reach_no_http_port_unless_allowed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let home = Cluster::start(&EtcdConfig::new(Release::newest()?, 1)).await?;
    let allow = "allowed_origins = ['https://UI.example:443']\nallowed_hosts = ['*.corp.example']";
    for (lines, origin, host) in [("", 403, 421), (allow, 200, 200)] {
        let [etcd, consul, admin] = ports::free()?;
        let tables = format!(
            "[gateway.etcd]\nlisten = '{etcd}'\n{lines}\n[gateway.consul]\nhttp = '{consul}'\n{lines}\n[admin]\nlisten = '{admin}'\n{lines}"
        );
        let _node = start(dir.path(), &home.endpoints()[0], &tables).await?;
        let send = async |address, line, header, body| {
            http(TcpStream::connect(address).await?, line, header, body).await
        };
        eventually(TIMEOUT, "ready", || async {
            contains(&send(admin, "GET /readyz", "host: gw", "").await?, "200 ok")
        })
        .await?;
        let cases = [
            ("content-type: text/plain", 200),
            ("content-type: application/x-www-form-urlencoded", 200),
            ("host: localhost:1", 200),
            ("host: 10.0.0.1:1", 200),
            ("host: [::ffff:10.0.0.1]:1", 200),
            ("sec-fetch-mode: cors", 200),
            ("host: a.CORP.example.:1", host),
            ("host: evilcorp.example", 421),
            ("host: 127.0.0.1.evil.example:1", 421),
            ("host: localhost.evil.example", 421),
            ("origin: https://ui.example", origin),
            ("origin: https://ui.example.evil.example", 403),
            ("origin: http://ui.example\r\ncontent-type: text/plain", 403),
            ("origin: http://gw\r\nhost: gw", 403),
            ("origin: null", 403),
            ("sec-fetch-site: cross-site\r\nsec-fetch-dest: image", 403),
            ("x-meridian-health-check: 1", 403),
        ];
        let client = home.connect(0)?;
        let version = async || {
            anyhow::Ok(
                client
                    .range(request::get("k"))
                    .await?
                    .kvs
                    .first()
                    .map_or(0, |kv| kv.version),
            )
        };
        let before = version().await?;
        for (address, line, body) in [
            (etcd, "POST /v3/kv/put", r#"{"key":"aw=="}"#),
            (consul, "PUT /v1/kv/k", "v"),
            (admin, "GET /status.json", ""),
        ] {
            for (header, status) in cases {
                let response = send(address, line, header, body).await?;
                let is_readable = status == 200 && header.starts_with("origin");
                ensure!(
                    response.starts_with(&format!("http/1.1 {status}"))
                        && response.contains("access-control-allow-origin") == is_readable,
                    "{line} with {header}: {response}"
                );
            }
            let preflight = "origin: https://ui.example\r\naccess-control-request-method: PUT";
            let response = send(address, "OPTIONS /", preflight, "").await?;
            ensure!(
                response.contains("allow-methods: put") == (origin == 200),
                "{response}"
            );
        }
        let accepted = cases.iter().filter(|(_, status)| *status == 200).count();
        expect::same(
            "writes at the home",
            version().await? - before,
            accepted as i64,
        )?;
    }
    Ok(())
}

#[tokio::test]
async fn every_tls_port_verifies_revokes_and_reloads_certificates() -> Result<()> {
    let home = Cluster::start(&EtcdConfig::new(Release::newest()?, 1)).await?;
    for mode in ["required", "optional"] {
        let dir = tempfile::tempdir()?;
        let ca = Authority::new(dir.path(), "ca")?;
        ca.issue_named("server", 10)?;
        ca.revoke_named(&[])?;
        let [etcd, consul, dns, admin] = ports::free()?;
        let tls = format!(
            "cert = 'ca-server.crt'\nkey = 'ca-server.key'\nclient_ca = 'ca.crt'\nclient_crl = 'ca.crl'\nclient_auth = '{mode}'"
        );
        let tables = format!(
            "[gateway.etcd]\nlisten = '{etcd}'\n[gateway.etcd.tls]\n{tls}\n\
             [gateway.consul]\nhttp = '{consul}'\n[gateway.consul.tls]\n{tls}\n\
             [gateway.consul.dns_tls]\nlisten = '{dns}'\n{tls}\n\
             [admin]\nlisten = '{admin}'\noperators = ['alice']\n[admin.tls]\n{tls}"
        );
        let node = start(dir.path(), &home.endpoints()[0], &tables).await?;
        let identities = [ca.issue_named("alice", 99)?, ca.issue_named("bob", 99)?];
        let foreign = Authority::new(dir.path(), "other")?.issue_named("alice", 99)?;
        let alice = connector(&ca, Some(&identities[0]))?;
        let bob = connector(&ca, Some(&identities[1]))?;
        for port in [etcd, consul, dns, admin] {
            probe(&bob, port).await?;
            let again = probe(&bob, port).await?;
            ensure!(again.get_ref().1.handshake_kind() != Some(HandshakeKind::Resumed));
            let anonymous = probe(&connector(&ca, None)?, port).await;
            expect::same(
                "served without a certificate",
                anonymous.is_ok(),
                mode == "optional",
            )?;
            ensure!(probe(&connector(&ca, Some(&foreign))?, port).await.is_err());
        }

        let get = async |line| http(connect(&alice, admin).await?, line, "host: gw", "").await;
        let expiry = async |file: &str| {
            let metrics = get("GET /metrics").await?;
            let line = metrics.lines().find(|line| {
                line.starts_with("meridian_certificate_expiry") && line.contains(file)
            });
            let value = line
                .and_then(|line| line.rsplit(' ').next())
                .with_context(|| format!("no expiry of {file}"))?;
            anyhow::Ok(value.parse::<f64>()?)
        };
        logged(&node, "certificate expires soon").await?;
        eventually(TIMEOUT, "the CA", || expiry("/ca.crt")).await?;
        let first_expiry = expiry("ca-server.crt").await?;

        eventually(TIMEOUT, "ready", || async {
            contains(&get("GET /readyz").await?, "200 ok")
        })
        .await?;
        let grpc =
            |identity| Client::connect_tls(&format!("https://{etcd}"), &ca.file(), Some(identity));
        let valid = grpc(&identities[0])?;
        let revoked = grpc(&identities[1])?;
        let (mut kept, _) = WatchStream::start(&valid, watching::of_key("k")).await?;
        let (mut closed, _) = WatchStream::start(&revoked, watching::of_key("k")).await?;
        ca.revoke_named(&["bob"])?;
        let renewed = CertificateDer::from_pem_file(ca.issue_named("server", 90)?.cert)?;
        for port in [etcd, consul, dns, admin] {
            eventually(TIMEOUT, "the renewed certificate", || async {
                let stream = probe(&alice, port).await?;
                ensure!(
                    stream
                        .get_ref()
                        .1
                        .peer_certificates()
                        .is_some_and(|chain| chain[0] == renewed)
                );
                Ok(())
            })
            .await?;
            ensure!(
                probe(&bob, port).await.is_err(),
                "{port} accepts a revoked certificate"
            );
        }
        logged(&node, "client certificate no longer accepted").await?;
        valid.write("k", "v").await?;
        kept.events(1).await?;
        ensure!(
            closed.events(1).await.is_err(),
            "a revoked client still receives events"
        );
        eventually(TIMEOUT, "the new expiry", || async {
            ensure!(expiry("ca-server.crt").await? > first_expiry);
            Ok(())
        })
        .await?;
        expect::same("warnings", node.log().matches("expires soon").count(), 1)?;
    }
    Ok(())
}

/// A gateway has no actions, so an authorized request ends with 405 instead of 401.
const AUTHORIZED: &str = "this node does not support the command";

#[tokio::test]
async fn actions_need_an_operators_token_or_certificate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let ca = Authority::new(dir, "ca")?;
    for name in ["server", "alice", "bob"] {
        ca.issue_named(name, 99)?;
    }
    fs::write(dir.join("tokens"), TOKEN)?;
    fs::write(dir.join("old"), TOKEN)?;
    fs::write(dir.join("new"), TOKEN.to_uppercase() + "\n")?;
    let [admin] = ports::free()?;
    let tables = format!(
        "[gateway.etcd]\nlisten = '127.0.0.1:0'\n\
         [admin]\nlisten = '{admin}'\ntoken_file = 'tokens'\noperators = ['alice']\n\
         [admin.tls]\ncert = 'ca-server.crt'\nkey = 'ca-server.key'\nclient_ca = 'ca.crt'"
    );
    let _node = start(dir, NO_HOME, &tables).await?;
    let mut idle = Vec::new();
    for _ in 0..400 {
        idle.push(TcpStream::connect(admin).await?);
    }
    for (line, status) in [
        ("GET /healthz", "200 ok"),
        ("GET /readyz", "503 service"),
        ("GET /metrics", "200 ok"),
        ("POST /move", "401 unauthorized"),
    ] {
        let stream = connect(&connector(&ca, None)?, admin).await?;
        contains(&http(stream, line, "host: gw", "").await?, status)?;
    }
    let verify = async |flags, expected| {
        contains(
            &meridian(dir, &format!("mirror verify --admin {admin} {flags}")).await?,
            expected,
        )
    };
    let old = "--admin-ca ca.crt --admin-token-file old";
    let new = "--admin-ca ca.crt --admin-token-file new";
    verify("", AUTHORIZED).await?;
    verify(
        "--admin-ca ca.crt --admin-cert ca-alice.crt --admin-key ca-alice.key",
        AUTHORIZED,
    )
    .await?;
    verify(
        "--admin-ca ca.crt --admin-cert ca-bob.crt --admin-key ca-bob.key",
        "401 Unauthorized",
    )
    .await?;
    verify(
        "--admin-ca ca-bob.crt --admin-token-file old",
        "TLS handshake failed",
    )
    .await?;
    verify(old, AUTHORIZED).await?;
    verify(new, "401 Unauthorized").await?;
    fs::copy(dir.join("new"), dir.join("tokens"))?;
    eventually(TIMEOUT, "the token is replaced", || verify(new, AUTHORIZED)).await?;
    verify(old, "401 Unauthorized").await
}

#[tokio::test]
async fn cli_sends_no_token_to_another_process() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let [admin] = ports::free()?;
    let tables = format!("[gateway.etcd]\nlisten = '127.0.0.1:0'\n[admin]\nlisten = '{admin}'");
    let mut node = start(dir, NO_HOME, &tables).await?;
    let verify = format!("mirror verify --admin localhost:{}", admin.port());
    contains(&meridian(dir, &verify).await?, AUTHORIZED)?;

    // The killed node leaves its token behind, and another process takes its port.
    node.kill();
    let stranger = TcpListener::bind(admin).await?;
    let receive = async {
        let mut stream = stranger.accept().await?.0;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await?.into());
        }
        anyhow::Ok(head)
    };
    let (_, head) = tokio::try_join!(
        meridian(dir, &verify),
        within(TIMEOUT, "a request", receive)
    )?;
    ensure!(!head?.contains("Bearer"));

    fs::write(dir.join("token"), TOKEN)?;
    let plaintext = "mirror verify --admin http://0.0.0.0:1 --admin-token-file token";
    contains(&meridian(dir, plaintext).await?, "refusing to send")
}

#[tokio::test]
async fn admin_port_can_be_a_unix_socket_that_survives_a_crash() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let tables = "[gateway.etcd]\nlisten = '127.0.0.1:0'\n[admin]\nlisten = 'unix:admin'";
    start(dir, NO_HOME, tables).await?.kill();
    let stale = fs::read_to_string(dir.join("admin.token"))?;
    let _node = start(dir, NO_HOME, tables).await?;
    contains(
        &meridian(dir, "run --config node.toml").await?,
        "admin.listen: cannot bind",
    )?;
    contains(
        &meridian(dir, "mirror verify --admin unix:admin").await?,
        AUTHORIZED,
    )?;
    let header = format!("authorization: Bearer {}", stale.trim());
    let stream = UnixStream::connect(dir.join("admin")).await?;
    contains(
        &http(stream, "POST /move", &header, "").await?,
        "401 unauthorized",
    )?;
    expect::same(
        "mode",
        fs::metadata(dir.join("admin.token"))?.permissions().mode() & 0o777,
        0o600,
    )
}

#[tokio::test]
async fn plaintext_beyond_loopback_must_be_requested() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (allow, rejected) in [(false, 4), (true, 1)] {
        let tables = format!(
            "[gateway.etcd]\nlisten = '192.0.2.1:1'\nallow_plaintext = {allow}\n\
             [gateway.consul]\nhttp = '192.0.2.1:2'\ndns = '[::]:3'\nallow_open = true\nallow_plaintext = {allow}\n\
             [admin]\nlisten = '0.0.0.0:4'"
        );
        configure(dir.path(), NO_HOME, &tables)?;
        let output = meridian(dir.path(), "config check node.toml").await?;
        ensure!(output.matches("has no TLS").count() == rejected, "{output}");
        contains(&output, "admin.listen")?;
    }
    let output = meridian(
        dir.path(),
        "dev --us-listen 192.0.2.1:0 --eu-listen 127.0.0.1:0",
    )
    .await?;
    contains(&output, "--allow-plaintext")
}

#[tokio::test]
async fn setting_makes_the_etcd_port_of_one_region_plaintext() -> Result<()> {
    let plan = Plan::new(&[Group::site("us", 1), Group::gateways("eu", 1)]);
    let all = Installation::start(&plan).await?;
    let hub = all.site("us");
    let write = async |machine: &Machine| {
        let client = Client::connect(&format!("http://{}", machine.client_address()))?;
        client.write("key", "value").await
    };
    let gateway = &all.gateways[0];
    ensure!(write(gateway).await.is_err(), "plaintext is the default");

    let arguments = [
        "config",
        "set",
        "--region=eu",
        "gateway.etcd.allow_plaintext=true",
    ];
    let changed = hub.attempt(&arguments).await?;
    changed.expect_success()?;
    contains(&changed.output, "clients need no certificate")?;
    eventually(TIMEOUT, "a write without TLS", || write(gateway)).await?;
    ensure!(write(hub).await.is_err(), "another region has lost its TLS");
    let out = all.dir().join("plain");
    let option = format!("--out={}", out.display());
    hub.run(&["credentials", "plain", "--region=eu", &option])
        .await?;
    contains(
        &fs::read_to_string(out.join("env"))?,
        &format!("http://{}", gateway.client_address()),
    )?;
    let revoked = hub.attempt(&["credentials", "plain", "--revoke"]).await?;
    contains(&revoked.output, "does not keep plain out")?;

    hub.run(&[
        "config",
        "set",
        "--region=eu",
        "gateway.etcd.tls.client_auth=required",
    ])
    .await?;
    gateway.write("key", "value").await?;
    ensure!(write(gateway).await.is_err(), "a TLS setting was ignored");
    Ok(())
}

#[tokio::test]
async fn config_check_prints_absolute_paths() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let elsewhere = tempfile::tempdir()?;
    let ca = Authority::new(dir.path(), "ca")?;
    ca.issue("server")?;
    let tables = "[gateway.etcd.tls]\ncert = 'ca-server.crt'\nkey = 'ca-server.key'";
    configure(dir.path(), NO_HOME, tables)?;
    let effective = meridian(dir.path(), "config check node.toml").await?;
    fs::write(elsewhere.path().join("copy.toml"), &effective)?;
    expect::same(
        "output",
        meridian(elsewhere.path(), "config check copy.toml").await?,
        effective,
    )
}

#[tokio::test]
async fn export_to_a_pipe_is_not_synced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let args = "lost-writes --admin 127.0.0.1:1 --export /dev/stdout";
    // An error from the export would replace the error from the request.
    contains(&meridian(dir.path(), args).await?, "request to ")
}

#[tokio::test]
async fn exported_lost_writes_are_private_and_never_overwritten() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("existing"), "")?;
    for file in ["new", "existing"] {
        meridian(
            dir.path(),
            &format!("lost-writes --admin 127.0.0.1:1 --export {file}"),
        )
        .await?;
        let mode = fs::metadata(dir.path().join(file))?.permissions().mode();
        expect::same(file, mode & 0o777, 0o600)?;
    }
    let earlier = dir.path().join("earlier");
    fs::write(&earlier, "{}")?;
    meridian(
        dir.path(),
        "lost-writes --admin 127.0.0.1:1 --export earlier",
    )
    .await?;
    expect::same(
        "earlier export",
        fs::read_to_string(earlier)?.as_str(),
        "{}",
    )
}
