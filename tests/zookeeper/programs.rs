//! `meridian import zookeeper`, zkCli and kazoo.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use meridian_gateway_zookeeper::{
    digest_identity,
    proto::{Acl, ClientRequest, Error, NewNode},
};
use meridian_testkit::process::stdout_of;
use meridian_tests::gateway::run_cli;

use crate::fixture::*;

#[tokio::test]
async fn import_keeps_stats_acls_and_sequence_numbers() -> Result<()> {
    if !has_zookeeper()? {
        return Ok(());
    }
    let (zookeeper, etcd) = tokio::try_join!(ZooKeeper::start(), start_etcd())?;
    let (_gateway, address) = start_gateway(etcd.endpoint(0), "").await?;
    let mut source = connect(zookeeper.address).await?;
    let mut target = connect(address).await?;
    let acl = vec![Acl {
        permissions: Acl::ALL,
        identity: digest_identity(b"ann:1"),
    }];
    let private = ClientRequest::Create {
        node: NewNode {
            acl,
            ..node("/private", PERSISTENT)
        },
    };
    run(
        &mut source,
        &[
            private,
            create("/q", PERSISTENT),
            create("/q/owner", EPHEMERAL),
        ],
    )
    .await?;
    run(&mut source, &vec![create("/q/n", SEQUENTIAL); 600]).await?;
    let update = ClientRequest::SetData {
        path: "/q/n0000000001".to_owned(),
        data: None,
        version: 0,
    };
    run(&mut source, &[update, delete("/q/n0000000600")]).await?;

    let file = etcd.dir().join("login");
    fs::write(&file, SUPERUSER)?;
    let import = |flags: &str, exit_code, text: &str| {
        let line = format!(
            "import zookeeper --from {} --to {address} --to-auth-file FILE {flags}",
            zookeeper.address
        );
        let line = line.replace("FILE", &file.to_string_lossy());
        let (code, output) = run_cli(&line.split_whitespace().collect::<Vec<_>>(), &[])?;
        ensure!(
            code == Some(exit_code) && output.contains(text),
            "{line}: exit code {code:?}: {output}"
        );
        Ok(())
    };
    import("", 1, "/private: cannot read the source")?;
    import("--from-auth-file FILE --dry-run", 0, "602 nodes")?;
    assert_eq!(code(&mut target, get("/q")).await?, Error::NoNode as i32);
    import("--from-auth-file FILE", 0, "The trees are equal")?;

    assert_eq!(
        target.call(get("/q/n0000000001")).await?.body,
        source.call(get("/q/n0000000001")).await?.body
    );
    assert_eq!(
        code(&mut target, get("/private")).await?,
        Error::NoAuth as i32
    );
    assert_eq!(
        code(&mut target, get("/q/owner")).await?,
        Error::NoNode as i32
    );
    assert_eq!(
        target
            .call(create("/q/n", SEQUENTIAL))
            .await?
            .parse::<String>()?,
        "/q/n0000000601"
    );
    assert!(target.session.last_zxid > source.session.last_zxid);
    import(
        "--from-auth-file FILE --check",
        1,
        "/q/n0000000601: exists only in the target",
    )?;
    import("--from-auth-file FILE", 1, "--overwrite")
}

const KAZOO: &str = r#"
import sys, threading
from kazoo.client import KazooClient

def work():
    client = KazooClient(sys.argv[1])
    client.start()
    for _ in range(5):
        with client.Lock("/lock"):
            client.set("/count", b"%d" % (int(client.get("/count")[0]) + 1))
    client.Queue("/queue").put(b"done")
    client.stop()

threads = [threading.Thread(target=work, daemon=True) for _ in range(4)]
[thread.start() for thread in threads]
[thread.join(30) for thread in threads]
client = KazooClient(sys.argv[1])
client.start()
print(client.server_version(), client.get("/count")[0], len(client.Queue("/queue")))
"#;

#[tokio::test]
async fn zkcli_and_kazoo_work_unchanged() -> Result<()> {
    if !has_zookeeper()? {
        return Ok(());
    }
    let etcd = start_etcd().await?;
    let (_gateway, address) = start_gateway(etcd.endpoint(0), "").await?;
    let address = address.to_string();
    let script = etcd.dir().join("script");
    fs::write(
        &script,
        "addWatch /\ncreate /count 0\ncreate -e -s /e\nls /\nget -s /count\nquit\n",
    )?;
    let output = stdout_of(
        java()
            .args(["org.apache.zookeeper.ZooKeeperMain", "-server", &address])
            .stdin(fs::File::open(script)?),
    )?;
    for expected in [
        "type:NodeCreated path:/count",
        "e0000000001",
        "dataLength = 1",
    ] {
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(
        stdout_of(Command::new("/usr/bin/python3").args(["-c", KAZOO, &address]))?,
        "(3, 8, 0) b'20' 4\n"
    );
    Ok(())
}
