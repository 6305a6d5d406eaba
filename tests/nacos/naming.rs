//! Instances within one region.

use anyhow::{Context, Result, ensure};
use hickory_proto::{
    op::{Message, Query},
    rr::RecordType,
};
use meridian_tests::{
    expect::same,
    nacos::{Nacos, healthy_ports, named},
    request,
    wait::{TIMEOUT, poll, within},
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, UdpSocket};

use crate::fixture::{Single, nacos_only};

#[tokio::test]
async fn instance_stays_while_any_connection_has_it() -> Result<()> {
    let single = Single::start("").await?;
    let (_gateway, other) = nacos_only(&single.home.endpoint(0), "").await?;
    let mut subscriber = single.nacos.connect().await?;
    subscriber.subscribe("web").await?;
    for gateway in [single.nacos, other] {
        let old = single.nacos.connect().await?;
        let instances = [(1, "a"), (2, "a"), (2, "b")].map(|(port, protocol)| json!({"ip": "10.0.0.1", "port": port, "metadata": {"protocol": protocol}}));
        old.call(
            "BatchInstanceRequest",
            "web",
            json!({"type": "batchRegisterInstance", "instances": instances}),
        )
        .await?;
        subscriber.pushes_until(&[1, 2, 2]).await?;
        let new = gateway.connect().await?;
        new.register("web", 1).await?;
        drop(old);
        let mut pushes = subscriber.pushes_until(&[1]).await?;
        new.register("web", 3).await?;
        pushes.extend(subscriber.pushes_until(&[3]).await?);
        ensure!(
            pushes.iter().all(|push| !healthy_ports(push).is_empty()),
            "{pushes:?}"
        );
        let time = |push: &Value| push["serviceInfo"]["lastRefTime"].as_u64();
        ensure!(pushes.is_sorted_by(|a, b| time(a) < time(b)), "{pushes:?}");
        drop(new);
        subscriber.pushes_until(&[]).await?;
    }
    Ok(())
}

/// As when a gateway thaws, and handles the request of a client that has moved on.
#[tokio::test]
async fn instance_stays_when_its_later_connection_ends_first() -> Result<()> {
    let single = Single::start("").await?;
    let (mut gateway, other) = nacos_only(&single.home.endpoint(0), "").await?;
    let home = single.home.connect(0)?;
    let stored = async |kind: &str| {
        home.range(request::list(&format!("meridian/v1/catalog/{kind}").into()))
            .await
    };
    let created_with = async |fields: &str| {
        poll(fields, || async {
            let records = stored("service/eu/instances-").await?.kvs;
            let found = records
                .iter()
                .find(|record| String::from_utf8_lossy(&record.value).contains(fields));
            Ok(found.context("no such record")?.create_revision)
        })
        .await
    };
    let register = async |nacos: Nacos, label: &str| {
        let client = nacos.connect().await?;
        let fields = json!({"type": "registerInstance", "instance": {"ip": "10.0.0.1", "port": 1, "instanceId": label}});
        client.call("InstanceRequest", "web", fields).await?;
        anyhow::Ok(client)
    };
    let mut subscriber = other.connect().await?;
    subscriber.subscribe("web").await?;
    poll("both gateways are known", || async {
        same("gateways", stored("gateway/").await?.count, 2)
    })
    .await?;
    let _first = register(single.nacos, "first").await?;
    subscriber.pushes_until(&[1]).await?;
    for end in ["disconnect", "deregister", "restart"] {
        let second = register(other, "second").await?;
        let created = created_with("second").await?;
        match end {
            "disconnect" => drop(second),
            "deregister" => {
                _ = second
                    .call(
                        "InstanceRequest",
                        "web",
                        json!({"type": "deregisterInstance"}),
                    )
                    .await?
            }
            _ => {
                gateway.restart()?;
                gateway.ready().await?;
            }
        }
        same(end, created_with("first").await?, created)?;
        poll("the other gateway has seen it", || async {
            let listed = other
                .send("GET v1/ns/instance/list?serviceName=web", "")
                .await?;
            same("its label", listed.contains("first"), true)
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn instances_without_a_connection_count_towards_the_limits_until_they_end() -> Result<()> {
    let single = Single::start("[gateway.limits]\nwatches.per_client = 6").await?;
    for is_ephemeral in [true, false] {
        let send = async |method: &str, port: u16, more: &str| {
            let form =
                format!("serviceName=web&ip=127.0.0.1&port={port}&ephemeral={is_ephemeral}{more}");
            single
                .nacos
                .send(&format!("{method} v1/ns/instance"), &form)
                .await
        };
        for port in 1..=3 {
            poll("the limit has room", || send("POST", port, "")).await?;
        }
        send("POST", 3, "").await?;
        let large = &format!("&metadata=a%3D{}", "x".repeat(2000));
        for (method, port, more) in [("POST", 4, ""), ("POST", 3, large), ("PUT", 3, large)] {
            let result = send(method, port, more).await;
            ensure!(
                format!("{result:?}").contains("gateway.limits"),
                "{method} {port}: {result:?}"
            );
        }
        for port in 1..=3 {
            send("DELETE", port, "").await?;
        }
    }
    Ok(())
}

/// As after a failover with loss. The client's connection does not break, so it will not register again.
#[tokio::test]
async fn lost_instance_is_written_again() -> Result<()> {
    let single = Single::start("").await?;
    let client = single.nacos.connect().await?;
    client.register("web", 1).await?;
    let home = single.home.connect(0)?;
    for kind in ["service", "node"] {
        let prefix = format!("meridian/v1/catalog/{kind}/eu/instances-").into();
        let is_stored = async || same(kind, home.range(request::list(&prefix)).await?.count, 1);
        poll("it is stored", is_stored).await?;
        home.delete(request::delete_all(&prefix)).await?;
        poll("it is stored again", is_stored).await?;
    }
    Ok(())
}

#[tokio::test]
async fn instance_follows_its_heartbeats_at_any_gateway() -> Result<()> {
    let single = Single::start("").await?;
    let (_gateway, other) = nacos_only(&single.home.endpoint(0), "").await?;
    let mut subscriber = single.nacos.connect().await?;
    subscriber.subscribe("web").await?;
    let instance = "serviceName=web&ip=10.0.0.1&port=1&metadata=preserved.heart.beat.timeout=2000,preserved.ip.delete.timeout=8000";
    for (gateway, line) in [
        (single.nacos, "POST v1/ns/instance"),
        (other, "PUT v1/ns/instance/beat"),
    ] {
        gateway.send(line, instance).await?;
        subscriber.pushes_until(&[1]).await?;
        let overdue = subscriber
            .pushes_until(&[])
            .await?
            .pop()
            .unwrap_or_default();
        same(
            "health",
            &overdue["serviceInfo"]["hosts"][0]["healthy"],
            &json!(false),
        )?;
    }
    let removed = subscriber.pushes_until(&[]).await?;
    same("instances", &removed[0]["serviceInfo"]["hosts"], &json!([]))
}

#[tokio::test]
async fn persistent_instance_is_probed_and_outlives_its_gateway() -> Result<()> {
    let mut single = Single::start("").await?;
    let server = TcpListener::bind("127.0.0.1:0").await?;
    let port = server.local_addr()?.port();
    let register = async |ip: &str| {
        single
            .nacos
            .request(
                "POST v1/ns/instance",
                &format!("serviceName=db&ephemeral=false&healthy=false&ip={ip}&port={port}"),
            )
            .await
    };
    same(
        "a metadata service",
        register("169.254.169.254").await?.status,
        400,
    )?;
    same("a server", register("127.0.0.1").await?.status, 200)?;
    single.gateway.gateway.restart()?;
    single.gateway.gateway.ready().await?;
    let mut subscriber = single.nacos.connect().await?;
    subscriber.subscribe("db").await?;
    subscriber.pushes_until(&[port.into()]).await?;
    drop(server);
    subscriber.pushes_until(&[]).await.map(drop)
}

#[tokio::test]
async fn consul_and_nacos_see_each_others_instances_and_their_state() -> Result<()> {
    let Single {
        nacos,
        consul,
        gateway,
        home: _home,
    } = Single::start("").await?;
    let resolve = async |name: &str| {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        let mut query = Message::query();
        query.add_query(Query::query(
            format!("{name}.service.consul.").parse()?,
            RecordType::A,
        ));
        socket.send_to(&query.to_vec()?, gateway.dns).await?;
        let mut packet = [0; 512];
        let length = within(TIMEOUT, "an answer", socket.recv(&mut packet)).await??;
        anyhow::Ok(Message::from_vec(&packet[..length])?.answers.len())
    };
    let mut client = nacos.connect().await?;
    client.register("dev/Web", 1).await?;
    same("another namespace", resolve("web").await?, 0)?;
    same("its cluster", resolve("default.ns--dev--web").await?, 1)?;
    for (update, count) in [
        ("enabled=false", 0),
        ("enabled=true&weight=0", 0),
        ("weight=7.2", 1),
    ] {
        nacos
            .send(
                "PUT v1/ns/instance",
                &format!("namespaceId=dev&serviceName=Web&ip=10.0.0.1&port=1&{update}"),
            )
            .await?;
        client
            .call(
                "InstanceRequest",
                "dev/Web",
                json!({"type": "deregisterInstance"}),
            )
            .await?;
        client.register("dev/Web", 1).await?;
        same(update, resolve("ns--dev--web").await?, count)?;
    }
    let entries = consul
        .get("/v1/health/service/ns--dev--web?passing")
        .await?;
    same(
        "weight",
        &entries[0]["Service"]["Weights"]["Passing"],
        &json!(7),
    )?;

    client.subscribe("db").await?;
    let service = json!({"Name": "db", "Port": 5432, "Check": {"TTL": "1h", "Status": "passing"}})
        .to_string();
    for (path, body, ports) in [
        ("service/register", &*service, &[5432][..]),
        ("check/fail/service:db", "", &[]),
        ("check/warn/service:db", "", &[5432]),
        ("service/maintenance/db?enable=true", "", &[]),
    ] {
        consul.put(&format!("/v1/agent/{path}"), body).await?;
        client.pushes_until(ports).await?;
    }
    Ok(())
}

#[tokio::test]
async fn subscriptions_and_instances_count_towards_the_limits_until_their_connection_ends()
-> Result<()> {
    let single = Single::start("[gateway.limits]\nwatches.per_client = 20").await?;
    for kind in [
        "SubscribeServiceRequest",
        "InstanceRequest",
        "ConfigBatchListenRequest",
    ] {
        let client = single.nacos.connect().await?;
        let mut codes = Vec::new();
        for name in (0..11).map(|n| n.to_string()) {
            let fields = json!({"subscribe": true, "type": "registerInstance", "instance": {"ip": "10.0.0.1"}, "configListenContexts": [named(&name, json!({}))]});
            codes.push(client.attempt(kind, &named(&name, fields)).await?["errorCode"].take());
        }
        same(kind, &codes[9..], [0, 503])?;
        drop(client);
        poll("the limit is free", || async {
            let metrics = meridian_tests::plain_http::get(single.gateway.gateway.admin, "/metrics")
                .await?
                .body;
            let is_free = |line: &str| {
                line.starts_with("meridian_client_limit_used") && line.ends_with("\"watches\"} 0")
            };
            ensure!(str::from_utf8(&metrics)?.lines().any(is_free));
            Ok(())
        })
        .await?;
    }
    Ok(())
}
