//! Several regions: cuts, lost gateways and failovers.

use std::{cell::Cell, net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    consul::Consul,
    expect::same,
    installation::{Installation, Plan},
    nacos::{Nacos, healthy_ports, named},
    plain_http, ports,
    process::Process,
    wait::poll,
};
use serde_json::json;

use crate::{
    clients::{java, tool},
    fixture::{ACLS, MANAGEMENT, add_login},
};

const CALL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds a gateway in `us` and three in `eu`. All services fail over to the nearest region. Returns a password too.
async fn add_gateways(installation: &mut Installation) -> Result<([Nacos; 4], String)> {
    let all = [
        Nacos::free()?,
        Nacos::free()?,
        Nacos::free()?,
        Nacos::free()?,
    ];
    let [address] = ports::free()?;
    installation
        .add_gateway(
            "us",
            &format!(
                "{}[gateway.consul]\nhttp = '{address}'\n{ACLS}",
                all[0].settings()
            ),
        )
        .await?;
    for nacos in &all[1..] {
        installation.add_gateway("eu", &nacos.settings()).await?;
    }
    installation.ready().await?;
    let consul = Consul { address };
    let query = json!({"Name": "", "Template": {"Type": "name_prefix_match"}, "Meridian": {"Global": true}, "Service": {"Service": "${name.full}", "Failover": {"NearestN": 2}}});
    let created = consul
        .request(
            http::Method::POST,
            &format!("/v1/query?token={MANAGEMENT}"),
            &query.to_string(),
        )
        .await?;
    ensure!(created.status.is_success(), "{created:?}");
    let password = add_login(consul, "write").await?.password;
    let home = installation.home()?;
    let announced = meridian_tests::request::list(&"meridian/v1/catalog/gateway/".into());
    poll("the gateways know of each other", || async {
        same("gateways", home.range(announced.clone()).await?.count, 4)
    })
    .await?;
    let revision = home.revision().await?;
    for n in 0..all.len() {
        installation
            .wait_for_replica(n, revision, meridian_tests::wait::TIMEOUT)
            .await?;
    }
    Ok((all, password))
}

#[tokio::test(flavor = "multi_thread")]
async fn naming_works_in_a_cut_with_a_first_login_and_lost_gateways() -> Result<()> {
    let mut installation = Installation::start(&Plan::one_site(&[])?).await?;
    let ([us, one, two, three], password) = add_gateways(&mut installation).await?;
    installation.wait_for_delegate("eu").await?;
    installation.isolate("eu", true);

    let mut subscriber = two.log_in(&password).await?;
    subscriber.subscribe("dev/Web").await?;
    let survivor = one.log_in(&password).await?;
    let dead = one.log_in(&password).await?;
    survivor.register("dev/Web", 1).await?;
    dead.register("dev/Web", 2).await?;
    subscriber.pushes_until(&[1, 2]).await?;

    installation.gateways[1].kill().await?;
    let survivor = three.log_in(&password).await?;
    survivor.register("dev/Web", 1).await?;
    same(
        "pushes of a part",
        subscriber
            .pushes_until(&[1])
            .await?
            .iter()
            .filter(|push| healthy_ports(push) != [1, 2])
            .count(),
        1,
    )?;
    let refusal = survivor
        .attempt(
            "ConfigPublishRequest",
            &named("dev/app", json!({"content": "x"})),
        )
        .await?;
    ensure!(refusal.to_string().contains("cut off"), "{refusal}");

    // A gateway that starts in the cut knows the logins and the instances, and one that stops removes none.
    installation.gateways[1].start()?;
    let survivor = poll("the gateway serves", || one.log_in(&password)).await?;
    installation.gateways[3].process.terminate()?;
    installation.gateways[3].process.wait_stopped().await?;
    same("instances", survivor.ports("dev/Web").await?, [1])?;
    survivor.register("dev/Web", 1).await?;
    subscriber.register("dev/Web", 3).await?;
    same("pushes", subscriber.pushes_until(&[1, 3]).await?.len(), 1)?;

    installation.isolate("eu", false);
    let mut remote = us.log_in(&password).await?;
    remote.subscribe("dev/Web").await?;
    remote.pushes_until(&[1, 3]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_query_moves_a_subscriber_to_another_region_and_back() -> Result<()> {
    let mut installation = Installation::start(&Plan::one_site(&[])?).await?;
    let ([us, eu, ..], password) = add_gateways(&mut installation).await?;
    installation.wait_for_delegate("eu").await?;
    let remote = us.log_in(&password).await?;
    remote.register("dev/Web", 1).await?;
    let mut subscriber = eu.log_in(&password).await?;
    subscriber.register("dev/web", 9).await?;
    subscriber.subscribe("dev/Web").await?;
    subscriber.pushes_until(&[1]).await?;
    let local = eu.log_in(&password).await?;
    local.register("dev/Web", 2).await?;
    subscriber.pushes_until(&[2]).await?;
    let instance = json!({"ip": "10.0.0.1", "port": 4, "clusterName": "far"});
    remote
        .call(
            "InstanceRequest",
            "dev/Db",
            json!({"type": "registerInstance", "instance": instance}),
        )
        .await?;
    local.register("dev/Db", 5).await?;
    poll("a cluster fails over by itself", || async {
        let found = local
            .call("ServiceQueryRequest", "dev/Db", json!({"cluster": "far"}))
            .await?;
        same("instances", healthy_ports(&found), [4])
    })
    .await?;
    drop(local);
    let pushes = subscriber.pushes_until(&[1]).await?;
    ensure!(
        pushes.iter().all(|push| healthy_ports(push).len() == 1),
        "{pushes:?}"
    );
    same(
        "region",
        &pushes[pushes.len() - 1]["serviceInfo"]["hosts"][0]["metadata"]["meridian.region"],
        "us",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_gateway_sends_its_clients_away_and_prefers_the_instances_that_it_has()
-> Result<()> {
    let mut installation = Installation::start(&Plan::one_site(&[])?).await?;
    let ([_, lonely, other, _], password) = add_gateways(&mut installation).await?;
    installation.wait_for_delegate("eu").await?;
    let mut mover = lonely.log_in(&password).await?;
    let far = other.log_in(&password).await?;
    far.register("dev/Db", 9).await?;
    far.register("dev/Web", 1).await?;
    mover.register("dev/Web", 3).await?;
    let mut subscriber = other.log_in(&password).await?;
    subscriber.subscribe("dev/Web").await?;
    subscriber.pushes_until(&[1, 3]).await?;
    let listed = async |name| lonely.log_in(&password).await?.ports(name).await;
    poll("both have all instances", || async {
        same("instances", listed("dev/Web").await?, [1, 3])
    })
    .await?;
    let isolate = |is_cut| {
        let own = &installation.gateways[1];
        for machine in installation
            .machines()
            .into_iter()
            .filter(|machine| !std::ptr::eq(*machine, own))
        {
            own.wan().cut(machine.wan(), is_cut);
        }
    };
    isolate(true);

    same(
        "push",
        mover.next_push().await?.metadata.kind,
        "ConnectResetRequest",
    )?;
    // Some clients ignore that request, and a stream that ends without an error.
    let end = mover.next_push().await.map(drop);
    ensure!(
        format!("{end:?}").contains(r#""grpc-status": "14""#),
        "{end:?}"
    );
    poll("the connection is closed too", || async {
        let response = mover.attempt("HealthCheckRequest", &json!({})).await;
        ensure!(response.is_err(), "{response:?}");
        Ok(())
    })
    .await?;
    // A client that finds no other gateway comes back, so its instance must stay meanwhile.
    let form = format!("password={password}&namespaceId=dev&serviceName=Web&ip=10.0.0.1&port=2");
    let heartbeat = || lonely.send("POST v1/ns/instance", &form);
    heartbeat().await?;
    same("instances", listed("dev/Web").await?, [1, 2, 3])?;
    let mover = other.log_in(&password).await?;
    mover.register("dev/Web", 3).await?;
    let wait_for = async |ports: &[u64]| {
        poll("the list changes", || async {
            heartbeat().await?;
            same("instances", listed("dev/Web").await?, ports)
        })
        .await
    };
    wait_for(&[2]).await?;
    same("the last resort", listed("dev/Db").await?, [9])?;

    isolate(false);
    wait_for(&[1, 2, 3]).await?;
    let pushes = subscriber.pushes_until(&[1, 2, 3]).await?;
    let has_both = |ports: Vec<u64>| ports.contains(&1) && ports.contains(&3);
    ensure!(pushes.iter().map(healthy_ports).all(has_both), "{pushes:?}");
    Ok(())
}

async fn call(consumer: SocketAddr) -> Result<String> {
    let response = plain_http::get(consumer, "/call").await?;
    ensure!(response.status.is_success(), "{response:?}");
    Ok(str::from_utf8(&response.body)?.trim().to_owned())
}

/// Runs `deploy/examples/spring-cloud`.
#[tokio::test(flavor = "multi_thread")]
async fn spring_calls_continue_through_a_cut_a_lost_gateway_and_a_failover() -> Result<()> {
    let Some(jar) = tool("nacos-java/spring-cloud/target/greeter.jar")? else {
        return Ok(());
    };
    let mut installation =
        Installation::start(&Plan::automatic()?.managed().without_gateways()).await?;
    let (gateways, password) = add_gateways(&mut installation).await?;
    let dir = installation.dir().to_owned();
    let start = async |name: &str, region: &str, gateways: &[Nacos]| {
        let [address] = ports::free()?;
        let servers: Vec<_> = gateways
            .iter()
            .map(|gateway| gateway.http.to_string())
            .collect();
        let mut command = java();
        command.current_dir(&dir).arg("-jar").arg(&jar);
        command.args([
            format!("--spring.application.name={name}"),
            format!("--region={region}"),
            format!("--server.port={}", address.port()),
        ]);
        let settings = [
            ("server-addr", &*servers.join(",")),
            ("username", "app"),
            ("password", &password),
            ("config.namespace", "dev"),
            ("discovery.namespace", "dev"),
        ];
        command.args(settings.map(|(key, value)| format!("--spring.cloud.nacos.{key}={value}")));
        let mut process = Process::spawn(
            name,
            &mut command,
            &dir.join(format!("{name}-{region}.log")),
        )?;
        process
            .wait_ready(|| async { call(address).await.map(drop) })
            .await?;
        anyhow::Ok((process, address))
    };
    let (_provider, _) = start("provider", "us", &gateways[..1]).await?;
    let (_consumer, consumer) = start("consumer", "eu", &gateways[1..3]).await?;
    let expect = async |text: &str| {
        poll(text, || async {
            same("greeting", call(consumer).await?, text)
        })
        .await
    };
    let publish = async |nacos: Nacos, greeting: &str| {
        let content = format!("greeting={greeting}");
        poll("the config is stored", || async {
            nacos
                .log_in(&password)
                .await?
                .publish("dev/greeter.properties", &content)
                .await
        })
        .await
    };
    let calls = Cell::new(0);
    let calling = async {
        let mut pace = tokio::time::interval(CALL_INTERVAL);
        loop {
            pace.tick().await;
            call(consumer).await?;
            calls.set(calls.get() + 1);
        }
    };
    let faults = async {
        publish(gateways[3], "hi").await?;
        expect("hi from us").await?;

        installation.isolate("eu", true);
        let (local, _) = start("provider", "eu", &gateways[1..3]).await?;
        expect("hi from eu").await?;
        installation.isolate("eu", false);

        // The applications use one of these two.
        for (n, greeting) in [(1, "hey"), (2, "ahoy")] {
            installation.gateways[n].kill().await?;
            publish(gateways[3], greeting).await?;
            expect(&format!("{greeting} from eu")).await?;
            installation.gateways[n].start()?;
            installation.gateways[n].process.ready().await?;
        }

        let roles = installation.settle().await?;
        installation.wait_for_protection("eu/eu-1").await?;
        installation.hubs[roles.home].kill().await?;
        publish(gateways[3], "bye").await?;
        expect("bye from eu").await?;
        anyhow::Ok(local)
    };
    let local = tokio::select! {
        result = calling => result,
        result = faults => result,
    };
    drop(installation.explain(local)?);
    ensure!(calls.get() > 0);
    expect("bye from us").await
}
