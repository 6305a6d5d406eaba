//! A Nacos client that checks its own results.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    nacos::{Connection, Nacos},
    registers::Registers,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);

/// Counts up in a config, and registers an instance. A connection must see both at once, and no swap may be lost.
/// Returns how often it has checked that.
pub(super) async fn run(nacos: Nacos, name: String, registers: Arc<Registers>) -> Result<usize> {
    let mut connection = None;
    let mut acknowledged = 0;
    let mut checks = 0;
    while !registers.is_stopped() {
        let attempt = async {
            let client = match connection.take() {
                Some(client) => client,
                None => nacos.connect().await?,
            };
            let step = step(&client, &name).await?;
            anyhow::Ok((client, step))
        };
        if let Ok(Ok((
            client,
            Step {
                written,
                read,
                ports,
            },
        ))) = timeout(registers.timeout, attempt).await
        {
            ensure!(
                written > acknowledged,
                "the Nacos config {name} has gone back from {acknowledged}"
            );
            ensure!(
                read == written,
                "a Nacos client has written {written} to {name}, and read {read}"
            );
            ensure!(
                ports.contains(&written),
                "a Nacos client has registered {written} in {name}, and found {ports:?}"
            );
            acknowledged = written;
            connection = Some(client);
            checks += 1;
        }
        sleep(INTERVAL).await;
    }
    Ok(checks)
}

struct Step {
    written: u64,
    read: u64,
    ports: Vec<u64>,
}

async fn step(client: &Connection, name: &str) -> Result<Step> {
    let count =
        |config: &serde_json::Value| config["content"].as_str().unwrap_or("0").parse::<u16>();
    let old = client.config(name).await.unwrap_or_default();
    let written = count(&old)? + 1;
    let swap =
        json!({"content": written.to_string(), "casMd5": old["md5"].as_str().unwrap_or("0")});
    client.call("ConfigPublishRequest", name, swap).await?;
    let read = client
        .attempt(
            "ConfigQueryRequest",
            &meridian_tests::nacos::named(name, json!({})),
        )
        .await?;
    ensure!(
        read["success"] == true || read["message"] == "config data not exist",
        "{read}"
    );
    client.register(name, written).await?;
    Ok(Step {
        written: written.into(),
        read: count(&read)?.into(),
        ports: client.ports(name).await?,
    })
}
