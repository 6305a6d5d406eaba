//! Nodes with an untrusted, expired or mismatched certificate are rejected, and the log states why.

use anyhow::{Result, ensure};
use meridian_tests::{
    link::{Node, NodePlan},
    pki::{Authority, Identity, NodeCertificate},
    regions::{Regions, RegionsPlan},
    wait::{TIMEOUT, eventually},
};

struct Fixture {
    regions: Regions,
}

impl Fixture {
    async fn open() -> Result<Self> {
        let regions = Regions::start_hubs(&RegionsPlan::new(&[])?).await?;
        Ok(Self { regions })
    }

    fn add_node(&mut self, identity: Identity) -> Result<usize> {
        let plan = NodePlan {
            identity: Some(identity),
            ..self.regions.node_plan("eu")
        };
        self.regions.add_with(&plan)
    }

    fn node(&self, n: usize) -> &Node {
        &self.regions.nodes[n]
    }

    /// Expects a log line at the hub that contains all `words`, and that the node does not become ready.
    async fn expect_rejection(&self, n: usize, fragments: &[&str]) -> Result<()> {
        let hub = &self.regions.hubs[0].process;
        wait_for_log("the hub", || hub.log(), fragments).await?;
        let ready = meridian_tests::plain_http::get(self.node(n).process.admin, "/readyz").await?;
        ensure!(!ready.status.is_success(), "the node is ready");
        Ok(())
    }
}

async fn wait_for_log(who: &str, log: impl Fn() -> String, fragments: &[&str]) -> Result<()> {
    let what = format!("{who} logs {fragments:?}");
    eventually(TIMEOUT, &what, || {
        let log = log();
        let has_all = |line: &str| fragments.iter().all(|fragment| line.contains(fragment));
        let found = log.lines().any(has_all);
        let tail: Vec<String> = log.lines().rev().take(8).map(str::to_owned).collect();
        std::future::ready(if found { Ok(()) } else { Err(tail.join("\n")) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_authority_is_refused() -> Result<()> {
    let mut fixture = Fixture::open().await?;
    let stranger = Authority::new(fixture.regions.dir(), "stranger")?;
    let identity = stranger.issue_node(&NodeCertificate::node("eu", "gw-0"))?;
    let node = fixture.add_node(identity)?;
    fixture
        .expect_rejection(node, &["meridian://eu/gw-0", "unknown authority"])
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_is_refused() -> Result<()> {
    let mut fixture = Fixture::open().await?;
    let old = NodeCertificate {
        expiry_year: Some(2020),
        ..NodeCertificate::node("eu", "gw-0")
    };
    let identity = fixture.regions.authority.issue_node(&old)?;
    let node = fixture.add_node(identity)?;
    fixture
        .expect_rejection(node, &["meridian://eu/gw-0", "expired", "2020-01-01"])
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_cannot_claim_another_region() -> Result<()> {
    let mut fixture = Fixture::open().await?;
    let other = NodeCertificate::node("ap", "gw-0");
    let identity = fixture.regions.authority.issue_node(&other)?;
    let node = fixture.add_node(identity)?;
    eventually(TIMEOUT, "the node exits", || {
        let ended = fixture.regions.nodes[node].process.has_exited();
        std::future::ready(if ended { Ok(()) } else { Err("it runs") })
    })
    .await?;
    let log = fixture.node(node).process.log();
    ensure!(
        log.contains("ap/gw-0") && log.contains("eu/gw-0"),
        "the error does not contain both names: {log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_rejects_a_hub_from_another_authority() -> Result<()> {
    let mut fixture = Fixture::open().await?;
    let node = fixture.regions.add("eu")?;
    fixture.regions.nodes[node].process.ready().await?;
    // Replace the trusted authority.
    let ca = fixture.regions.authority.file();
    let trusted = std::fs::read(&ca)?;
    let stranger = Authority::new(fixture.regions.dir(), "stranger")?;
    std::fs::copy(stranger.file(), &ca)?;
    let late = fixture.regions.add("eu")?;
    wait_for_log(
        "the late node",
        || fixture.node(late).process.log(),
        &["us/hub-0", "unknown authority"],
    )
    .await?;
    // The node reloads the file and connects without a restart.
    std::fs::write(&ca, trusted)?;
    fixture.regions.nodes[late].process.ready().await
}
