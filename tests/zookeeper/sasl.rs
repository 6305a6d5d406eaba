//! SASL logins of the Java client, and imports from a ZooKeeper that requires them.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_gateway_zookeeper::{
    client::Client,
    jute::decode,
    proto::{Acl, ClientRequest, ConnectResponse, Error, Identity, NewNode},
};
use meridian_testkit::{
    ports,
    prerequisite::require,
    process::{Process, stdout_of},
};
use meridian_tests::{gateway::run_cli, wait::TIMEOUT};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::sleep,
};

use crate::fixture::*;

const DIGEST: &str = "org.apache.zookeeper.server.auth.DigestLoginModule required";
const KERBEROS: &str =
    "com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true";

/// Returns Java's flags for a JAAS file with this section.
fn jaas(dir: &Path, section: &str, module: &str) -> Result<Vec<String>> {
    let file = dir.join(section);
    fs::write(&file, format!("{section} {{ {module}; }};"))?;
    Ok(vec![
        format!("-Djava.security.auth.login.config={}", file.display()),
        format!("-Djava.security.krb5.conf={}/krb5.conf", dir.display()),
        "-Dzookeeper.server.principal=zookeeper/localhost".to_owned(),
        "-Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
            .to_owned(),
        "-Dzookeeper.sessionRequireClientSASLAuth=true".to_owned(),
    ])
}

/// Creates `/own` with zkCli, for the logged-in user alone. Returns its output, which includes the ACL.
fn create_own_node(dir: &Path, module: &str, address: SocketAddr) -> Result<String> {
    let script = dir.join("script");
    fs::write(
        &script,
        "create /own secret auth::cdrwa\ngetAcl /own\nquit\n",
    )?;
    let mut command = java();
    command.args(jaas(dir, "Client", module)?);
    command.args([
        "org.apache.zookeeper.ZooKeeperMain",
        "-server",
        &address.to_string(),
    ]);
    stdout_of(command.stdin(fs::File::open(script)?))
}

/// Copies the tree with a login `option`, and expects an exit code.
fn import(dir: &Path, from: SocketAddr, to: SocketAddr, option: &str, expected: i32) -> Result<()> {
    fs::write(dir.join("super"), SUPERUSER)?;
    let line =
        format!("import zookeeper --from {from} --to {to} --to-auth-file DIR/super {option}");
    let line = line.replace("DIR", &dir.to_string_lossy());
    let (code, output) = run_cli(&line.split_whitespace().collect::<Vec<_>>(), &[])?;
    ensure!(code == Some(expected), "{line}: {output}");
    Ok(())
}

#[tokio::test]
async fn digest_md5_identifies_clients_and_imports() -> Result<()> {
    if !has_zookeeper()? {
        return Ok(());
    }
    let etcd = start_etcd().await?;
    let dir = etcd.dir();
    let users = etcd.dir().join("users");
    fs::write(&users, "ann:pa:ß\nbob:2\nroot:3\n")?;
    fs::write(dir.join("ann"), "ann:pa:ß")?;
    let settings = format!(
        "[gateway.zookeeper.sasl]\nusers_file = {users:?}\nsuper_users = ['root']\nrequired = true"
    );
    let flags = jaas(dir, "Server", &format!(r#"{DIGEST} user_ann="pa:ß""#))?;
    let (zookeeper, (_gateway, address)) = tokio::try_join!(
        ZooKeeper::start_with(&flags),
        start_gateway(etcd.endpoint(0), &settings)
    )?;
    let output = create_own_node(
        dir,
        &format!(r#"{DIGEST} username="ann" password="pa:ß""#),
        address,
    )?;
    assert!(output.contains("'sasl,'ann\n"), "{output}");

    assert_eq!(
        code(&mut connect(address).await?, get("/")).await?,
        Error::SaslRequired as i32
    );
    for (user, password) in [("ann", "2"), ("nobody", "")] {
        assert!(
            connect(address)
                .await?
                .log_in_with_password(user, password)
                .await
                .is_err()
        );
    }
    for (user, password, expected) in [("bob", "2", Error::NoAuth as i32), ("root", "3", 0)] {
        let mut client = connect(address).await?;
        client.log_in_with_password(user, password).await?;
        assert_eq!(code(&mut client, watch("/own")).await?, expected);
    }

    let mut source = connect(zookeeper.address).await?;
    source.log_in_with_password("ann", "pa:ß").await?;
    let acl = vec![Acl {
        permissions: Acl::ALL,
        identity: Identity::new("sasl", "ann"),
    }];
    run(
        &mut source,
        &[ClientRequest::Create {
            node: NewNode {
                acl,
                ..node("/own", PERSISTENT)
            },
        }],
    )
    .await?;
    import(dir, zookeeper.address, address, "--overwrite", 1)?;
    import(
        dir,
        zookeeper.address,
        address,
        "--overwrite --from-sasl-file DIR/ann",
        0,
    )
}

#[tokio::test]
async fn kerberos_identifies_clients_and_imports() -> Result<()> {
    let tools = fs::metadata("/usr/sbin/kadmin.local").map_err(Into::into);
    if !has_zookeeper()? || require("Kerberos", tools)?.is_none() {
        return Ok(());
    }
    let etcd = start_etcd().await?;
    let [kdc] = ports::free()?;
    let dir = etcd.dir();
    let settings = format!(
        "[libdefaults]\ndefault_realm = TEST\nudp_preference_limit = 1\n[realms]\nTEST = {{\nkdc = {kdc}\nkdc_listen = {kdc}\n\
         kdc_tcp_listen = {kdc}\ndatabase_name = {0}/principals\nkey_stash_file = {0}/stash\n}}\n",
        dir.display()
    );
    fs::write(dir.join("krb5.conf"), settings)?;
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        let environment = "export PATH=$PATH:/usr/sbin KRB5_CONFIG=krb5.conf KRB5_KDC_PROFILE=krb5.conf KRB5CCNAME=cache";
        command
            .current_dir(dir)
            .args(["-ec", &format!("{environment}\n{script}")]);
        command
    };
    stdout_of(&mut shell(
        "kdb5_util create -s -P master
         for name in zookeeper/localhost hbase/host; do
           kadmin.local addprinc -randkey $name
           kadmin.local ktadd -k ${name%/*}.keytab $name
         done",
    ))?;
    let mut server = Process::spawn("KDC", &mut shell("exec krb5kdc -n"), &dir.join("kdc.log"))?;
    server
        .wait_ready(|| async move { Ok(TcpStream::connect(kdc).await.map(drop)?) })
        .await?;
    stdout_of(&mut shell(
        "kinit -kt hbase.keytab hbase/host; kvno zookeeper/localhost",
    ))?;

    let keytab = |name: &str| dir.join(format!("{name}.keytab"));
    let module = |name, host| {
        format!(
            r#"{KERBEROS} keyTab={:?} principal="{name}/{host}""#,
            keytab(name)
        )
    };
    let settings = |name, lines| {
        format!(
            "[gateway.zookeeper.sasl]\nkeytab = {:?}\n{lines}",
            keytab(name)
        )
    };
    let short_names = settings("zookeeper", "remove_host = true\nremove_realm = true");
    let full_names = format!("prefix = 'copy/'\n{}", settings("zookeeper", ""));
    let wrong_keys = settings("hbase", "");
    let flags = jaas(dir, "Server", &module("zookeeper", "localhost"))?;
    let (zookeeper, (_short, short), (_full, full), (_wrong, wrong)) = tokio::try_join!(
        ZooKeeper::start_with(&flags),
        start_gateway(etcd.endpoint(0), &short_names),
        start_gateway(etcd.endpoint(0), &full_names),
        start_gateway(etcd.endpoint(0), &wrong_keys)
    )?;
    let output = create_own_node(dir, &module("hbase", "host"), short)?;
    assert!(output.contains("'sasl,'hbase\n"), "{output}");

    create_own_node(dir, &module("hbase", "host"), zookeeper.address)?;
    import(
        dir,
        zookeeper.address,
        full,
        "--from-ticket-cache DIR/cache",
        0,
    )?;
    let cache = Bytes::from(fs::read(dir.join("cache"))?);
    let mut client = connect(full).await?;
    assert_eq!(code(&mut client, get("/own")).await?, Error::NoAuth as i32);
    client.log_in_with_ticket(cache.clone()).await?;
    run(&mut client, &[get("/own")]).await?;
    assert!(
        connect(wrong)
            .await?
            .log_in_with_ticket(cache.clone())
            .await
            .is_err()
    );

    // A recorded token works only once, and a damaged or truncated one never stops the gateway.
    let (near, mut far) = tokio::io::duplex(1 << 16);
    let response = ConnectResponse {
        protocol_version: 0,
        timeout_ms: 1,
        session: 1,
        password: Bytes::new(),
    };
    far.write_all(&frame((response, false))).await?;
    far.shutdown().await?;
    let recorded = Client::connect(near, new_session(1), false)
        .await?
        .log_in_with_ticket(cache)
        .await;
    let mut sent = Vec::new();
    far.read_to_end(&mut sent).await?;
    let (_handshake, mut login): (Bytes, Bytes) = decode(&mut sent.into())?;
    let first = login.split_off(12);
    assert!(recorded.is_err());
    run(
        &mut connect(full).await?,
        &[ClientRequest::Sasl {
            token: first.clone(),
        }],
    )
    .await?;
    let damaged = (0..first.len()).step_by(5).flat_map(|index| {
        let mut token = first.to_vec();
        token[index] ^= 0x88;
        [token.into(), first.slice(..=index.min(first.len() - 2))]
    });
    for token in damaged.chain([first.clone()]) {
        assert_eq!(
            code(&mut connect(full).await?, ClientRequest::Sasl { token }).await?,
            Error::AuthFailed as i32
        );
    }
    Ok(())
}

#[tokio::test]
async fn edit_of_the_users_file_ends_the_revoked_connections_despite_a_mistake() -> Result<()> {
    let etcd = start_etcd().await?;
    let users = etcd.dir().join("users");
    fs::write(&users, "kept:1\nremoved:2\nchanged:3\n")?;
    let settings = format!("[gateway.zookeeper.sasl]\nusers_file = {users:?}");
    let (_gateway, address) = start_gateway(etcd.endpoint(0), &settings).await?;
    let mut clients = Vec::new();
    for (user, password) in [("kept", "1"), ("removed", "2"), ("changed", "3")] {
        let mut client = connect(address).await?;
        client.log_in_with_password(user, password).await?;
        clients.push(client);
    }
    let edited = users.with_extension("new");
    fs::write(&edited, "kept:1\na mistake\nchanged:4\n")?;
    fs::rename(edited, users)?;
    let deadline = Instant::now() + TIMEOUT;
    while clients.len() > 1 {
        ensure!(Instant::now() < deadline, "a revoked user still reads");
        assert_eq!(code(&mut clients[0], get("/")).await?, 0);
        for index in (1..clients.len()).rev() {
            if code(&mut clients[index], get("/")).await.is_err() {
                clients.remove(index);
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(code(&mut clients[0], get("/")).await?, 0);
    Ok(())
}
