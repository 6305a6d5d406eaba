//! A gateway with TLS on both sides: its clients and its home want certificates, and get them.

use std::path::Path;

use anyhow::{Result, ensure};
use meridian_tests::{
    ask,
    client::Client,
    cluster::{Cluster, EtcdConfig, EtcdTls},
    expect,
    gateway::{Gateway, GatewayPlan},
    pki::{Authority, Identity},
    release::Release,
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};
use tempfile::TempDir;
use tonic::Code;

use crate::region::local;

/// Two worlds that do not trust each other: that of the home, and that of the gateway's clients.
struct Fixture {
    home: Authority,
    frontend: Authority,
    cluster: Cluster,
    dir: TempDir,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let home = Authority::new(dir.path(), "home-ca")?;
        let frontend = Authority::new(dir.path(), "door-ca")?;
        let tls = EtcdTls {
            ca: home.file(),
            server: home.issue("member")?,
            client: home.issue("test")?,
        };
        let plan = EtcdConfig {
            tls: Some(tls),
            ..EtcdConfig::new(Release::newest()?, 1)
        };
        let cluster = Cluster::start(&plan).await?;
        Ok(Self {
            home,
            frontend,
            cluster,
            dir,
        })
    }

    /// A gateway that trusts the home by `ca` and shows it `identity`.
    fn plan(&self, ca: &Path, identity: &Identity) -> Result<GatewayPlan> {
        let server = self.frontend.issue("server")?;
        let tables = format!(
            "[home.tls]\nca = {ca:?}\ncert = {:?}\nkey = {:?}\n\n\
             [gateway.etcd.tls]\ncert = {:?}\nkey = {:?}\nclient_ca = {:?}\n",
            identity.cert,
            identity.key,
            server.cert,
            server.key,
            self.frontend.file(),
        );
        Ok(GatewayPlan {
            tables,
            ..GatewayPlan::new(self.cluster.endpoints())
        })
    }
}

fn url(gateway: &Gateway) -> String {
    format!("https://{}", gateway.client)
}

#[tokio::test]
async fn with_the_right_certificates_all_is_as_without() -> Result<()> {
    let fixture = Fixture::start().await?;
    let plan = fixture.plan(&fixture.home.file(), &fixture.home.issue("gateway")?)?;
    let gateway = Gateway::start(&plan).await?;
    let own = fixture.frontend.issue("client")?;
    let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&own))?;
    let (mut seeing, _) = WatchStream::start(&client, watching::of_key("k")).await?;
    client.put(ask::put("k", "v")).await?;
    expect::same("count", client.range(ask::get("k")).await?.count, 1)?;
    seeing.events(1).await?;
    expect::same("local count", client.range(local("k")).await?.count, 1)?;
    expect::same(
        "at the home",
        fixture.cluster.connect(0)?.range(ask::get("k")).await?.count,
        1,
    )?;
    let members = client
        .member_list(meridian_etcd_api::etcdserverpb::MemberListRequest::default())
        .await?
        .members;
    expect::same(
        "its own URL",
        &members[0].client_ur_ls,
        &vec![url(&gateway)],
    )
}

#[tokio::test]
async fn a_home_certificate_with_a_common_name_is_refused_at_start_and_on_reload() -> Result<()> {
    const REASON: &str = "it has a common name";
    let mut fixture = Fixture::start().await?;
    meridian_tests::users::enable_through(&fixture.cluster.connect(0)?).await?;
    let (root, own) = (fixture.home.issue_user("root")?, fixture.home.issue("gateway")?);
    let mut refused = Gateway::launch(&fixture.plan(&fixture.home.file(), &root)?)?;
    ensure!(!refused.process().wait_exit(TIMEOUT).await?.success());
    ensure!(refused.process().log().contains(REASON));

    let mut plan = fixture.plan(&fixture.home.file(), &own)?;
    let password = meridian_tests::users::PASSWORD;
    plan.home_lines = meridian_tests::users::login_config(fixture.dir.path(), "password", password)?;
    let mut gateway = Gateway::start(&plan).await?;
    std::fs::copy(&root.key, &own.key)?;
    std::fs::copy(&root.cert, &own.cert)?;
    // Without gateway.auth.client_cert_auth, the client's own common name counts for nothing either.
    let named = fixture.frontend.issue_user("root")?;
    let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&named))?;
    let mut tries = 0;
    while !gateway.process().log().contains(REASON) {
        // The files are read for a new connection, at most every two seconds.
        tries += 1;
        ensure!(tries < 20, "the certificate was not reloaded");
        let _ = meridian_tests::wait::retry_unavailable(|| client.range(ask::get("k"))).await;
        fixture.cluster.kill(0);
        fixture.cluster.restart(0)?;
    }
    for request in [ask::get("k"), local("k")] {
        let answer = meridian_tests::wait::retry_unavailable(|| client.range(request.clone())).await;
        expect::refused_with(answer, Code::PermissionDenied, |_| true)?;
    }
    Ok(())
}

#[tokio::test]
async fn clients_without_the_right_certificate_get_nothing() -> Result<()> {
    let fixture = Fixture::start().await?;
    let plan = fixture.plan(&fixture.home.file(), &fixture.home.issue("gateway")?)?;
    let gateway = Gateway::start(&plan).await?;
    let (url, ca) = (url(&gateway), fixture.frontend.file());
    let foreign_ca = Authority::new(fixture.dir.path(), "strangers")?;
    let (own, foreign) = (fixture.frontend.issue("client")?, foreign_ca.issue("client")?);
    let refused = [
        ("no certificate", Client::connect_tls(&url, &ca, None)?),
        (
            "a certificate of another authority",
            Client::connect_tls(&url, &ca, Some(&foreign))?,
        ),
        (
            "one that the home would take",
            Client::connect_tls(&url, &ca, Some(&fixture.home.issue("stray")?))?,
        ),
        (
            "a client that trusts another authority",
            Client::connect_tls(&url, &foreign_ca.file(), Some(&own))?,
        ),
        ("no TLS at all", Client::connect(&gateway.endpoint())?),
    ];
    for (who, client) in refused {
        for request in [ask::get("k"), local("k")] {
            let answer = client.range(request).await;
            ensure!(answer.is_err(), "{who} was answered");
        }
    }
    // They have spoilt nothing for others.
    let client = Client::connect_tls(&url, &ca, Some(&own))?;
    client.put(ask::put("k", "v")).await?;
    Ok(())
}

#[tokio::test]
async fn a_home_that_is_not_trusted_or_does_not_trust_is_told() -> Result<()> {
    let fixture = Fixture::start().await?;
    let foreign_ca = Authority::new(fixture.dir.path(), "strangers")?;
    let cases = [
        // The home's certificate is of an authority we were not told of.
        fixture.plan(&foreign_ca.file(), &fixture.home.issue("gateway")?)?,
        // Ours is of one that the home was not told of.
        fixture.plan(&fixture.home.file(), &foreign_ca.issue("gateway")?)?,
    ];
    let own = fixture.frontend.issue("client")?;
    for plan in cases {
        let gateway = Gateway::launch(&plan)?;
        let admin = format!("http://{}", gateway.admin);
        eventually(TIMEOUT, "the status tells it", || async {
            let answer = meridian_tests::plain_http::get(gateway.admin, "/status.json").await?;
            let home = answer.json()?["home"]["endpoints"][0].clone();
            let is_reported = home["healthy"] == false && home["last_error"].is_string();
            ensure!(is_reported, "{admin} says {home}");
            anyhow::Ok(())
        })
        .await?;
        let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&own))?;
        for request in [ask::get("k"), local("k")] {
            expect::refused_with(client.range(request).await, Code::Unavailable, |_| true)?;
        }
    }
    expect::same(
        "writes at the home",
        fixture.cluster.connect(0)?.range(ask::get("k")).await?.count,
        0,
    )
}
