//! Nodes with an untrusted, expired or mismatched certificate are rejected, and the log states why.

use std::fs;

use anyhow::{Result, ensure};
use meridian_tests::{
    gateway::run_cli,
    installation::{Installation, Machine, Plan},
    pki::{Authority, NodeCertificate},
    plain_http,
    wait::{TIMEOUT, eventually},
};
use rustix::process::Signal;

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

/// Starts a gateway in `eu` that has joined, but presents another certificate on its links.
async fn start_with(
    regions: &mut Installation,
    authority: &Authority,
    certificate: &NodeCertificate,
) -> Result<Machine> {
    let mut gateway = regions
        .new_gateway("eu", Some(&certificate.name), &[])
        .await?;
    gateway.replace_certificate(authority, certificate)?;
    gateway.start()?;
    Ok(gateway)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_expired_and_mismatched_certificates_are_refused() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    let own = Authority::of_hub(&regions.hubs[0].dir, regions.dir())?;
    let stranger = Authority::new(regions.dir(), "stranger")?;
    for (authority, name, expiry_year, reason) in [
        (&stranger, "foreign", None, &["unknown authority"][..]),
        (&own, "old", Some(2020), &["expired", "2020-01-01"]),
    ] {
        let certificate = NodeCertificate {
            expiry_year,
            ..NodeCertificate::node("eu", name)
        };
        let gateway = start_with(&mut regions, authority, &certificate).await?;
        let uri = format!("meridian://eu/{name}");
        wait_for_log(
            "the hub",
            || regions.hubs[0].log(),
            &[&[uri.as_str()], reason].concat(),
        )
        .await?;
        let ready = plain_http::get(gateway.admin(), "/readyz").await?;
        ensure!(!ready.status.is_success(), "{name} is ready");
    }

    let mut gateway = start_with(&mut regions, &own, &NodeCertificate::node("ap", "gw")).await?;
    gateway.wait_exit().await?;
    let log = gateway.log();
    ensure!(
        log.contains("ap/gw") && log.contains("eu/gw"),
        "the error does not contain both names: {log}"
    );
    let file = gateway.process.file().display().to_string();
    let (_, output) = run_cli(&["config", "check", &file], &[])?;
    ensure!(output.contains("is the certificate of ap/gw"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_rejects_a_hub_from_another_authority() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    let ca = Authority::new(regions.dir(), "stranger")?.file();
    let node = regions.add_gateway("eu", "").await?;
    regions.ready().await?;
    regions.hubs[0].kill().await?;
    let roots = regions.gateways[node].dir.join("links-ca.crt");
    fs::copy(ca, &roots)?;
    regions.gateways[node].signal_node(Signal::HUP)?;
    wait_for_log(
        "the node",
        || regions.gateways[node].log(),
        &["reloading files"],
    )
    .await?;
    regions.hubs[0].start()?;
    wait_for_log(
        "the node",
        || regions.gateways[node].log(),
        &["us/us-1", "unknown authority"],
    )
    .await?;
    // The node reloads the file and connects without a restart.
    fs::copy(regions.credentials().0, roots)?;
    regions.ready().await
}
