//! Checks what a protocol gets for its line in the list.

pub(super) mod toy;

use std::{fs, time::Duration};

use anyhow::Result;
use meridian_admin::server::{Operator, Requester};
use meridian_conf::{Environment, Login, Setting};
use meridian_embedded::EmbeddedHome;
use meridian_engine::Mode;
use meridian_frontend::{CatalogUse, Opened};
use meridian_history::protocol::{Command, HistoryRequest, Line, Names, Period};
use meridian_runtime::{TaskGroup, connect, http_client::secure, telemetry::Metrics, tls};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::{register_protocols, shared_login, take_catalog};
use crate::{Node, NodeSpec, Ports, StopReason, Upstream, keys};

const NODE: &str = "
node = { name = 'n', region = 'us' }
home.endpoints = 'http://127.0.0.1:1'
admin.listen = '127.0.0.1:0'
gateway.etcd.listen = '127.0.0.1:0'
gateway.limits.connections.per_client = 1";

#[test]
fn protocol_gets_settings_with_docs_and_checks() {
    register_protocols();
    assert!(Setting::find("gateway.toy.tls.cert").is_ok());
    assert!(meridian_conf::reference().contains("`[gateway.toy]`\n\nA toy."));
    let text = format!("{NODE}\ngateway.toy.listen = '10.0.0.1:1'");
    let error = meridian_conf::parse(&text, "t".as_ref(), Environment::default()).unwrap_err();
    assert!(
        error.to_string().contains("add [gateway.toy.tls]"),
        "{error}"
    );
}

#[test]
fn catalog_and_login_do_not_depend_on_the_order_of_the_protocols() -> Result<()> {
    register_protocols();
    let conf = meridian_conf::parse(NODE, "t".as_ref(), Environment::default())?;
    let frontend = |catalog, user: Option<&str>| {
        let opened = Opened {
            derived: None,
            catalog,
            login: user.map(|user| Login {
                user: user.into(),
                password_file: "file".into(),
            }),
            advertise: None,
            start: Box::new(|_| anyhow::bail!("it is never started")),
        };
        ("toy", opened)
    };
    let configures = || CatalogUse::Configures(Box::new(super::DEFAULT_CATALOG(&conf)));

    let mut agreeing = [
        frontend(CatalogUse::Shares, Some("a")),
        frontend(CatalogUse::None, None),
    ];
    assert_eq!(
        shared_login(&agreeing)?.map(|login| &*login.user),
        Some("a")
    );
    assert!(take_catalog(&mut agreeing[1..], &conf)?.is_none());
    assert!(take_catalog(&mut agreeing, &conf)?.is_some());

    let mut competing = [
        frontend(configures(), Some("a")),
        frontend(configures(), Some("b")),
    ];
    assert!(shared_login(&competing).is_err());
    assert!(take_catalog(&mut competing, &conf).is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn protocol_gets_tls_limits_metrics_and_history() -> Result<()> {
    timeout(Duration::from_secs(60), use_toy()).await?
}

async fn use_toy() -> Result<()> {
    register_protocols();
    tls::install_provider();
    let dir = tempfile::tempdir()?;
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name));
    fs::write(&cert, own.cert.pem())?;
    fs::write(&key, own.signing_key.serialize_pem())?;
    let text = format!("{NODE}\ngateway.toy.tls = {{ cert = {cert:?}, key = {key:?} }}");
    let spec = NodeSpec::standalone(meridian_conf::parse(
        &text,
        "t".as_ref(),
        Environment::default(),
    )?);
    let tasks = TaskGroup::root("test");
    let metrics = Metrics::install("n", "us")?;
    let upstream = Upstream::direct(EmbeddedHome::start(&tasks));
    let node = Node::start_behind(
        upstream,
        &spec,
        Ports::open(&spec)?,
        metrics.clone(),
        &tasks,
    )?;
    node.components
        .engine
        .wait_for_mode_change(Mode::Starting)
        .await;

    let address = node.status().frontends["toy"].ports["listen"];
    let config = tls::client_config(Some(&cert), None)?.current();
    let connect = async || secure(connect::tcp(address).await?, "localhost", config.clone()).await;
    let mut client = connect().await?;
    for byte in *b"ab" {
        client.write_u8(byte).await?;
        client.flush().await?;
        assert_eq!(client.read_u8().await?, byte);
    }
    let second = async {
        let mut second = connect().await?;
        second.write_u8(b'c').await?;
        second.flush().await?;
        second.read_u8().await
    };
    assert!(second.await.is_err(), "the limit is one connection");
    let sample = r#"protocol="toy",method="store",code="stored",outcome="ok"} 2"#;
    assert!(metrics.render().contains(sample));

    let request = HistoryRequest {
        command: Command::History(Period::default()),
        names: Names::Protocol("toy".to_owned()),
        key: "last".to_owned(),
        values: true,
        ..HistoryRequest::default()
    };
    let operator = Operator {
        name: "test".to_owned(),
        address: None,
        has_local_token: true,
    };
    let mut lines =
        keys::action(&spec, &node.components, &tasks)?(request, Requester::Operator(operator));
    let mut values = Vec::new();
    while let Some(line) = lines.recv().await {
        if let Line::Change(change) = line {
            values.extend(change.after.and_then(|value| value.text));
        }
    }
    assert_eq!(values, ["a", "b"]);
    drop(client);
    assert!(node.stop(StopReason::Ended).await);
    Ok(())
}
