//! Mutual TLS between clients and a gateway, and between the gateway and the home.

use std::path::Path;

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig, EtcdTls},
    expect,
    gateway::{Gateway, GatewayPlan},
    pki::{Authority, Identity},
    release::Release,
    request,
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};
use tempfile::TempDir;
use tonic::Code;

use crate::region::local;

/// The home and the gateway's clients use different certificate authorities.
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
        let frontend = Authority::new(dir.path(), "frontend-ca")?;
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

    /// Returns a plan for a gateway that verifies the home with `ca` and presents `identity` to it.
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
async fn calls_succeed_with_valid_certificates() -> Result<()> {
    let fixture = Fixture::start().await?;
    let plan = fixture.plan(&fixture.home.file(), &fixture.home.issue("gateway")?)?;
    let gateway = Gateway::start(&plan).await?;
    let own = fixture.frontend.issue("client")?;
    let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&own))?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_key("k")).await?;
    client.write("k", "v").await?;
    expect::same("count", client.range(request::get("k")).await?.count, 1)?;
    watch.events(1).await?;
    expect::same("local count", client.range(local("k")).await?.count, 1)?;
    expect::same(
        "at the home",
        fixture
            .cluster
            .connect(0)?
            .range(request::get("k"))
            .await?
            .count,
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
async fn home_certificate_with_a_common_name_is_refused_at_start_and_on_reload() -> Result<()> {
    const REASON: &str = "it has a common name";
    let mut fixture = Fixture::start().await?;
    meridian_tests::users::enable_through(&fixture.cluster.connect(0)?).await?;
    let root = fixture.home.issue_user("root")?;
    let own = fixture.home.issue("gateway")?;
    let mut refused = Gateway::launch(&fixture.plan(&fixture.home.file(), &root)?)?;
    ensure!(!refused.process().wait_exit(TIMEOUT).await?.success());
    ensure!(refused.process().log().contains(REASON));

    let mut plan = fixture.plan(&fixture.home.file(), &own)?;
    let password = meridian_tests::users::PASSWORD;
    plan.home_lines =
        meridian_tests::users::login_config(fixture.dir.path(), "password", password)?;
    let mut gateway = Gateway::start(&plan).await?;
    std::fs::copy(&root.key, &own.key)?;
    std::fs::copy(&root.cert, &own.cert)?;
    // Without gateway.auth.client_cert_auth, the client's own common name is ignored too.
    let named = fixture.frontend.issue_user("root")?;
    let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&named))?;
    let mut tries = 0;
    while !gateway.process().log().contains(REASON) {
        // The files are read for a new connection, at most every two seconds.
        tries += 1;
        ensure!(tries < 20, "the certificate was not reloaded");
        let _ = meridian_tests::wait::retry_unavailable(|| client.range(request::get("k"))).await;
        fixture.cluster.kill(0);
        fixture.cluster.restart(0)?;
    }
    for request in [request::get("k"), local("k")] {
        let response =
            meridian_tests::wait::retry_unavailable(|| client.range(request.clone())).await;
        expect::refused(
            response,
            Code::InvalidArgument,
            "etcdserver: user name is empty",
        )?;
    }
    Ok(())
}

#[tokio::test]
async fn clients_without_the_right_certificate_get_nothing() -> Result<()> {
    let fixture = Fixture::start().await?;
    let plan = fixture.plan(&fixture.home.file(), &fixture.home.issue("gateway")?)?;
    let gateway = Gateway::start(&plan).await?;
    let url = url(&gateway);
    let ca = fixture.frontend.file();
    let foreign_ca = Authority::new(fixture.dir.path(), "strangers")?;
    let own = fixture.frontend.issue("client")?;
    let foreign = foreign_ca.issue("client")?;
    let refused = [
        ("no certificate", Client::connect_tls(&url, &ca, None)?),
        (
            "a certificate of another authority",
            Client::connect_tls(&url, &ca, Some(&foreign))?,
        ),
        (
            "a certificate of the home's authority",
            Client::connect_tls(&url, &ca, Some(&fixture.home.issue("stray")?))?,
        ),
        (
            "a client that trusts another authority",
            Client::connect_tls(&url, &foreign_ca.file(), Some(&own))?,
        ),
        ("no TLS at all", Client::connect(&gateway.endpoint())?),
    ];
    for (case, client) in refused {
        for request in [request::get("k"), local("k")] {
            let response = client.range(request).await;
            ensure!(response.is_err(), "{case} was answered");
        }
    }
    // Valid clients are unaffected.
    let client = Client::connect_tls(&url, &ca, Some(&own))?;
    client.write("k", "v").await?;
    Ok(())
}

#[tokio::test]
async fn status_reports_a_failed_handshake_with_the_home() -> Result<()> {
    let fixture = Fixture::start().await?;
    let foreign_ca = Authority::new(fixture.dir.path(), "strangers")?;
    let cases = [
        // The gateway does not trust the home.
        fixture.plan(&foreign_ca.file(), &fixture.home.issue("gateway")?)?,
        // The home does not trust the gateway.
        fixture.plan(&fixture.home.file(), &foreign_ca.issue("gateway")?)?,
    ];
    let own = fixture.frontend.issue("client")?;
    for plan in cases {
        let gateway = Gateway::launch(&plan)?;
        let admin = format!("http://{}", gateway.admin);
        eventually(TIMEOUT, "the status reports the error", || async {
            let response = meridian_tests::plain_http::get(gateway.admin, "/status.json").await?;
            let home = response.json()?["home"]["endpoints"][0].clone();
            let is_reported = home["healthy"] == false && home["last_error"].is_string();
            ensure!(is_reported, "{admin} printed {home}");
            anyhow::Ok(())
        })
        .await?;
        let client = Client::connect_tls(&url(&gateway), &fixture.frontend.file(), Some(&own))?;
        for request in [request::get("k"), local("k")] {
            expect::refused_with(client.range(request).await, Code::Unavailable, |_| true)?;
        }
    }
    expect::same(
        "writes at the home",
        fixture
            .cluster
            .connect(0)?
            .range(request::get("k"))
            .await?
            .count,
        0,
    )
}
