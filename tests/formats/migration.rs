//! The frontends' keys at a gateway without an installation: an interrupted migration, two formats, and a newer one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_testkit::{Etcd, Release, ports};
use meridian_tests::{
    client::Client,
    expect::same,
    gateway::{Gateway, GatewayPlan, run_cli},
    nacos::Nacos,
    plain_http, request,
    wait::{TIMEOUT, eventually, poll},
};
use serde_json::{Value, json};

use crate::{
    NEWEST,
    data::{self, ADMIN, DEVELOPER, Ports},
    dump::{self, Dump},
    sample::Sample,
};

pub(crate) struct PlainGateway {
    pub(crate) ports: Ports,
    gateway: Option<Gateway>,
    home: Client,
    etcd: Etcd,
}

impl PlainGateway {
    /// Starts etcd with those keys of a dump that do not belong to its installation.
    pub(crate) async fn with_keys(keys: &Dump) -> Result<Self> {
        let etcd = Etcd::single(Release::newest()?).await?;
        let home = Client::connect(&etcd.endpoint(0))?;
        let own = ["installation", "topology", "local-reads", "leader/"];
        let mut keys = keys.clone();
        keys.retain(|key, _| {
            !own.iter()
                .any(|own| key.starts_with(&format!("meridian/v1/{own}")))
        });
        dump::load(&home, &keys).await?;
        let [consul, zookeeper] = ports::free()?;
        let ports = Ports {
            etcd: etcd.endpoint(0),
            consul,
            nacos: Nacos::free()?.http,
            zookeeper,
        };
        Ok(Self {
            ports,
            gateway: None,
            home,
            etcd,
        })
    }

    /// Starts the gateway, after killing the previous one.
    pub(crate) fn launch(&mut self) -> Result<()> {
        let Ports {
            consul,
            nacos,
            zookeeper,
            ..
        } = self.ports;
        let tables = format!(
            "[gateway.consul]\nhttp = '{consul}'\n[gateway.nacos]\nlisten = '{nacos}'\n[gateway.zookeeper]\nlisten = '{zookeeper}'"
        );
        let plan = GatewayPlan {
            region: "sa".to_owned(),
            node: "sa-1".to_owned(),
            tables,
            ..GatewayPlan::new(self.etcd.endpoints())
        };
        self.gateway = None;
        self.gateway = Some(Gateway::launch(&plan)?);
        Ok(())
    }

    fn gateway(&self) -> &Gateway {
        self.gateway.as_ref().expect("it was launched")
    }

    async fn count(&self, prefix: &'static str) -> Result<i64> {
        let request = RangeRequest {
            count_only: true,
            ..request::list(&prefix.into())
        };
        Ok(self.home.range(request).await?.count)
    }

    /// Waits until the status reports a problem with this text.
    async fn wait_for_problem(&self, text: &str) -> Result<()> {
        poll(text, || async {
            let status = plain_http::admin_json(self.gateway().admin, "/status.json").await?;
            ensure!(status.to_string().contains(text), "{status}");
            Ok(())
        })
        .await
    }

    /// Runs `meridian logins review`.
    fn review(&self, options: &[&str]) -> Result<Value> {
        let admin = self.gateway().admin.to_string();
        let command = [
            &["logins", "review", "--output=json", "--admin", &admin],
            options,
        ]
        .concat();
        let (code, output) = run_cli(&command, &[])?;
        ensure!(code == Some(0), "{output}");
        Ok(serde_json::from_str(&output)?)
    }

    async fn status_of_read(&self, token: &str) -> Result<u16> {
        let response = self
            .ports
            .consul("GET kv/app/plain?consistent", token, "")
            .await?;
        Ok(response.status.as_u16())
    }
}

#[tokio::test]
async fn killed_migration_loses_nothing_and_never_admits_a_stranger() -> Result<()> {
    const OLD: &str = "meridian/v1/consul/service/sa/db-2/bulk-";
    const SERVICES: i64 = 6000;
    let sample = Sample::stored(1);
    let mut keys = sample.keys()?;
    let template = &keys["meridian/v1/consul/service/sa/db-2/api"]["text"];
    let template = template.as_str().context("no service")?.to_owned();
    for number in 0..SERVICES {
        let text = template.replace(r#""ID":"api""#, &format!(r#""ID":"bulk-{number}""#));
        let text = text.replace(r#""Service":"api""#, r#""Service":"bulk""#);
        keys.insert(format!("{OLD}{number}"), json!({ "text": text }));
    }
    let mut plain = PlainGateway::with_keys(&keys).await?;
    let mut random = fastrand::Rng::with_seed(
        meridian_tests::campaign::env_number("MERIDIAN_SEED").unwrap_or(1),
    );
    let mut interruptions = 0;
    while let left @ 1.. = plain.count(OLD).await? {
        plain.launch()?;
        let goal = (left - random.i64(1..1000)).max(0);
        let stranger = async {
            loop {
                match plain.status_of_read("").await {
                    Ok(403 | 503) | Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                    Ok(status) => return status,
                }
            }
        };
        let progress = eventually(TIMEOUT, "records move", async || {
            ensure!(plain.count(OLD).await? <= goal, "not yet");
            Ok(())
        });
        tokio::select! {
            status = stranger => anyhow::bail!("a stranger got {status}"),
            result = progress => result?,
        }
        plain.gateway = None;
        interruptions += u32::from(plain.count(OLD).await? > 0);
    }
    ensure!(interruptions > 0, "no kill has hit the migration");
    println!("the migration was killed {interruptions} times");
    plain.launch()?;
    data::check_frontends(&plain.ports, &sample.answers()?).await?;
    let instances = plain
        .ports
        .consul("GET catalog/service/bulk", ADMIN, "")
        .await?
        .json()?;
    same(
        "instances",
        instances.as_array().map(Vec::len),
        Some(SERVICES as usize),
    )
}

/// Both samples have tokens with the same secrets, as if a stranger or the operator had created them again.
#[tokio::test]
async fn tokens_of_two_formats_work_only_once_the_operator_accepts_them() -> Result<()> {
    let [first, second] = [1, 2].map(Sample::stored);
    let mut plain = PlainGateway::with_keys(&first.keys()?).await?;
    let mut later = second.keys()?;
    later.retain(|key, _| key.starts_with("meridian/v1/catalog/"));
    dump::load(&plain.home, &later).await?;
    plain.launch()?;
    plain
        .wait_for_problem("4 ACL tokens do not work until you confirm them")
        .await?;
    for token in ["", ADMIN, DEVELOPER] {
        same(token, plain.status_of_read(token).await?, 403)?;
    }
    let password = second.answers()?["password"]
        .as_str()
        .context("no password")?
        .to_owned();
    let config = "GET cs/configs?tenant=dev&group=G&dataId=app.yaml";
    same(
        "an operator's login",
        plain.ports.nacos(config, &password).await?,
        "second",
    )?;

    let listed = plain.review(&[])?;
    ensure!(
        !listed.to_string().contains(ADMIN),
        "the list shows a secret"
    );
    let mut tokens = listed.as_array().context("no list")?.iter();
    let developer = tokens
        .find(|token| token["description"] == "developer")
        .context("not listed")?;
    let rights = json!(["role developers-format-1", "policy dev-format-1"]);
    same(
        "the rights of the first set's token",
        &developer["rights"],
        &rights,
    )?;
    plain.review(&["--accept", developer["name"].as_str().context("no name")?])?;
    same(
        "the accepted token",
        plain.status_of_read(DEVELOPER).await?,
        200,
    )?;
    same("another token", plain.status_of_read(ADMIN).await?, 403)?;

    same(
        "accepted",
        plain.review(&["--accept", "first"])?,
        json!({"accepted": 1}),
    )?;
    let refused = plain
        .review(&["--accept", "second"])
        .err()
        .context("two tokens have one secret")?;
    ensure!(
        refused.to_string().contains("accepted 0 tokens"),
        "{refused}"
    );
    same(
        "rejected",
        plain.review(&["--reject", "second"])?,
        json!({"rejected": 2}),
    )?;
    same("left", plain.review(&[])?, json!([]))?;
    let own = plain
        .ports
        .consul("GET acl/token/self", ADMIN, "")
        .await?
        .json()?;
    let recorded = first.answers()?["consul acl/tokens"].to_string();
    ensure!(
        recorded.contains(own["AccessorID"].as_str().context("no id")?),
        "{own}"
    );
    let queries = plain.ports.consul("GET query", ADMIN, "").await?.json()?;
    same(
        "queries",
        queries.as_array().map(Vec::len),
        Some(2 * data::QUERIES),
    )
}

#[tokio::test]
async fn keys_of_a_newer_format_are_neither_served_nor_changed() -> Result<()> {
    const VERSIONS: [&str; 2] = ["meridian/v1/catalog/format", "meridian/v1/zookeeper/format"];
    let sample = Sample::stored(NEWEST);
    let mut plain = PlainGateway::with_keys(&sample.keys()?).await?;
    plain.launch()?;
    data::check_frontends(&plain.ports, &sample.answers()?).await?;
    for key in VERSIONS {
        plain
            .home
            .write(key, json!({"format": NEWEST + 1}).to_string())
            .await?;
    }
    for is_restarted in [false, true] {
        if is_restarted {
            plain.launch()?;
        }
        for key in VERSIONS {
            plain
                .wait_for_problem(&format!("{key} has format {}", NEWEST + 1))
                .await?;
        }
        let ports = &plain.ports;
        same("a read", plain.status_of_read(ADMIN).await?, 503)?;
        same(
            "a write",
            ports.consul("PUT kv/app/plain", ADMIN, "new").await?.status,
            503,
        )?;
        let publish = "POST cs/configs?tenant=dev&group=G&dataId=app.yaml&content=new";
        ensure!(
            ports.nacos(publish, ADMIN).await.is_err(),
            "Nacos is served"
        );
        ensure!(ports.zookeeper().await.is_err(), "ZooKeeper is served");
        ensure!(
            plain_http::check_ready(plain.gateway().admin)
                .await
                .is_err(),
            "it is ready"
        );
    }
    for key in VERSIONS {
        plain.home.remove(key).await?;
    }
    data::check_frontends(&plain.ports, &sample.answers()?).await
}
