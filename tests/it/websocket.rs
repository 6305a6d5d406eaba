//! The JSON API over WebSocket.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use futures_util::{SinkExt, StreamExt};
use meridian_tests::{
    cluster::Cluster,
    expect,
    gateway::{Gateway, GatewayPlan},
    release::Release,
    users::{self, PASSWORD},
    wait::{TIMEOUT, within},
};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Message, client::IntoClientRequest},
};

type Socket = WebSocketStream<TcpStream>;

async fn open(address: SocketAddr, path: &str, headers: &[(&'static str, &str)]) -> Result<Socket> {
    let mut request = format!("ws://{address}{path}").into_client_request()?;
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse()?);
    }
    Ok(client_async(request, TcpStream::connect(address).await?)
        .await?
        .0)
}

async fn receive(socket: &mut Socket) -> Result<Value> {
    let message = within(TIMEOUT, "a message", socket.next())
        .await?
        .context("closed")??;
    ensure!(
        message.is_text() && !message.to_text()?.contains('\n'),
        "{message:?}"
    );
    Ok(serde_json::from_str(message.to_text()?)?)
}

async fn call(socket: &mut Socket, request: Value) -> Result<Value> {
    socket.send(request.to_string().into()).await?;
    receive(socket).await
}

#[tokio::test]
async fn streams_work_over_websocket_as_in_etcd() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let dir = tempfile::tempdir()?;
    let root = users::enable(&home).await?;
    let plan = GatewayPlan {
        home_lines: users::login_config(dir.path(), "password", PASSWORD)?,
        etcd: "allowed_origins = [\"https://ui.example.org\"]".into(),
        tables: "[gateway.limits.request_bytes]\nper_client = 16777216".into(),
        ..GatewayPlan::new(home.endpoints())
    };
    let gateway = Gateway::start(&plan).await?;
    let token = users::token(&root, "root").await?;
    let lease = root.grant(60).await?;
    let protocol = format!("Bearer, {token}");
    let cookie = format!("a=b; token={token}");
    let logins = [("sec-websocket-protocol", &*protocol), ("cookie", &*cookie)];
    let create = json!({"create_request": {"key": "aw=="}});
    for address in [home.address(0), gateway.client] {
        let denied = call(&mut open(address, "/v3/watch", &[]).await?, create.clone()).await?;
        ensure!(denied["result"]["canceled"] == true, "{denied}");
        for login in logins {
            let mut watch = open(address, "/v3/watch", &[login]).await?;
            let created = call(&mut watch, create.clone()).await?;
            ensure!(
                created["result"]["created"] == true && created["result"]["canceled"].is_null(),
                "{created}"
            );
            root.write("k", vec![0; 300_000]).await?;
            let event = receive(&mut watch).await?;
            expect::same(
                "value",
                event["result"]["events"][0]["kv"]["value"]
                    .as_str()
                    .map(str::len),
                Some(400_000),
            )?;
            watch.send(Message::Ping("p".into())).await?;
            ensure!(
                matches!(watch.next().await, Some(Ok(Message::Pong(_)))),
                "no pong"
            );
            let cancelled = call(&mut watch, json!({"cancel_request": {}})).await?;
            ensure!(cancelled["result"]["canceled"] == true, "{cancelled}");
        }
        let mut renewals = open(address, "/v3/lease/keepalive?method=GET", &logins).await?;
        for _ in 0..2 {
            expect::same(
                "TTL",
                &call(&mut renewals, json!({"ID": lease})).await?["result"]["TTL"],
                &json!("60"),
            )?;
        }
    }

    let address = gateway.client;
    let mut campaign = open(address, "/v3/election/campaign", &logins).await?;
    call(
        &mut campaign,
        json!({"name": "ZQ==", "lease": lease, "value": "dg=="}),
    )
    .await?;
    let observed = call(
        &mut open(address, "/v3/election/observe", &logins).await?,
        json!({"name": "ZQ=="}),
    )
    .await?;
    ensure!(observed["result"]["kv"]["value"] == "dg==", "{observed}");
    let snapshot = call(
        &mut open(address, "/v3/maintenance/snapshot", &logins).await?,
        json!({}),
    )
    .await?;
    ensure!(snapshot["result"]["blob"].is_string(), "{snapshot}");

    let own = format!("http://{address}");
    for (origin, agent, is_allowed) in [
        ("https://ui.example.org", "Mozilla/5.0", true),
        ("https://evil.example.org", "", false),
        (&own, "Mozilla/5.0", false),
        (&own, "", true),
    ] {
        let opened = open(
            address,
            "/v3/watch",
            &[("origin", origin), ("user-agent", agent)],
        )
        .await;
        expect::same(origin, opened.is_ok(), is_allowed)?;
    }

    // A message counts towards the client's limit as soon as it is announced.
    let mut hoarder = open(address, "/v3/watch", &[]).await?;
    let unfinished = [0x81, 0xff, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0];
    let _ = tokio::io::AsyncWriteExt::write_all(hoarder.get_mut(), &unfinished).await;
    let end = within(TIMEOUT, "the connection closes", hoarder.next()).await?;
    ensure!(!matches!(end, Some(Ok(_))), "{end:?}");
    Ok(())
}
