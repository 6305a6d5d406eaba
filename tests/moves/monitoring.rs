//! Metrics and traces of real processes. `alerts` adds Prometheus.

mod alerts;
mod clients;
mod prometheus;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use anyhow::{Context, Result, ensure};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use meridian_tests::{
    installation::{Installation, Plan},
    plain_http,
    wait::poll,
    wan::Gate,
};
use serde_json::Value;

use tokio::{net::TcpListener, task::JoinSet};

use clients::Frontends;

/// Returns the value of each series. The quotes around label values are removed.
async fn scrape(address: SocketAddr) -> Result<BTreeMap<String, f64>> {
    let body = plain_http::get(address, "/metrics").await?.body;
    let samples = str::from_utf8(&body)?
        .lines()
        .filter(|line| !line.starts_with('#'));
    let samples = samples.filter_map(|line| line.rsplit_once(' '));
    samples
        .map(|(series, value)| Ok((series.replace('"', ""), value.parse()?)))
        .collect()
}

/// Waits until a series that contains all words of `pattern` has an expected value.
async fn expect_series(
    address: SocketAddr,
    pattern: &str,
    is_expected: fn(f64) -> bool,
) -> Result<()> {
    poll(pattern, || async {
        let mut series = scrape(address).await?;
        series.retain(|name, _| pattern.split(' ').all(|word| name.contains(word)));
        ensure!(series.values().copied().any(is_expected), "{series:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_show_the_requests_of_each_protocol_and_a_lost_link() -> Result<()> {
    let _permit = crate::permit().await;
    let mut region = Installation::start(&Plan::one_site(&[("eu", 2)])?).await?;
    let frontends = Frontends::enable(&mut region, 0).await?;
    let _clients = frontends.start_clients();
    // The client port must be current although nothing scrapes the admin port.
    let port = frontends.etcd;
    for pattern in [
        "protocol=etcd,method=etcdserverpb.KV/Put,code=Ok,outcome=ok",
        "protocol=consul,method=PUT kv/*,code=200,outcome=ok",
        "protocol=dns,method=service,code=nxdomain,outcome=client_error",
        "protocol=zookeeper,method=SetData,code=Ok,outcome=ok",
        "protocol=zookeeper,method=GetData,code=NoNode,outcome=client_error",
        "duration_seconds_sum method=SetData",
        "meridian_home_available",
        "meridian_links{ peer_region=us",
    ] {
        expect_series(port, pattern, |value| value > 0.0).await?;
    }
    let before = scrape(port).await?;
    region
        .gateways
        .iter()
        .for_each(|node| node.wan().gate_uplink(Gate::Blackhole));
    expect_series(port, "meridian_home_available", |value| value == 0.0).await?;
    expect_series(port, "staleness_seconds", |value| value > 3.0).await?;
    expect_series(port, "KV/Put outcome=canceled", |value| value > 0.0).await?;
    expect_series(port, "meridian_links{ peer_region=us", |value| value == 0.0).await?;
    expect_series(port, "round_trip_seconds peer_region=us", f64::is_nan).await?;
    let after = scrape(port).await?;
    ensure!(
        before.keys().all(|series| after.contains_key(series)),
        "a series disappeared"
    );
    Ok(())
}

/// Stores the spans of OTLP requests.
async fn collect(listener: TcpListener, spans: Arc<Mutex<Vec<Value>>>) -> Result<()> {
    let store = |request: http::Request<Incoming>| async {
        let body: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
        let batch = body["resourceSpans"][0]["scopeSpans"][0]["spans"]
            .as_array()
            .context("no spans")?;
        spans.lock().expect("no panic").extend_from_slice(batch);
        anyhow::Ok(http::Response::new(String::new()))
    };
    loop {
        let stream = TokioIo::new(listener.accept().await?.0);
        drop(
            http1::Builder::new()
                .serve_connection(stream, service_fn(store))
                .await,
        );
    }
}

/// Returns the names of a span's ancestors and its own, after the id of the first ancestor's parent.
fn path(span: &Value, all: &[Value]) -> String {
    let mut chain = vec![span];
    while let Some(parent) = all.iter().find(|other| {
        other["spanId"] == chain[0]["parentSpanId"] && other["traceId"] == span["traceId"]
    }) {
        assert!(!chain.contains(&parent), "spans form a cycle: {chain:?}");
        chain.insert(0, parent);
    }
    let names: Vec<_> = chain.iter().map(|span| span["name"].to_string()).collect();
    format!("{} > {}", chain[0]["parentSpanId"], names.join(" > ")).replace('"', "")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traces_connect_client_gateway_delegate_and_hub() -> Result<()> {
    let _permit = crate::permit().await;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let spans = Arc::default();
    let settings = format!(
        "[tracing]\nendpoint = 'http://{}'\nsamples_per_million = 1000000",
        listener.local_addr()?
    );
    let mut collector = JoinSet::new();
    collector.spawn(collect(listener, Arc::clone(&spans)));
    let mut region = Installation::start(&Plan::one_site(&[("eu", 2)])?.set(&settings)).await?;
    let frontends = Frontends::enable(&mut region, 0).await?;
    let _clients = frontends.start_clients();
    let parent = format!("00-{:032}-{:016}-01", 1, 2);
    let client = region.gateways[0].connect()?.with("traceparent", &parent)?;
    poll("all traces are complete", || async {
        client.write("secret", "secret").await?;
        for (port, method, path) in [
            (frontends.etcd, http::Method::POST, "/v3/kv/txn"),
            (frontends.consul, http::Method::PUT, "/v1/kv/secret"),
        ] {
            let mut request = plain_http::request(port, method, path, "{}".into())?;
            request.headers_mut().insert("traceparent", parent.parse()?);
            plain_http::call(port, request).await?;
        }
        let spans = spans.lock().expect("no panic").clone();
        ensure!(!serde_json::to_string(&spans)?.contains("secret"));
        let paths: std::collections::BTreeSet<_> =
            spans.iter().map(|span| path(span, &spans)).collect();
        for expected in [
            "0000000000000002 > etcdserverpb.KV/Put > call hub > serve call > call etcd",
            "0000000000000002 > etcdserverpb.KV/Put > wait for replica",
            "0000000000000002 > etcdserverpb.KV/Txn",
            "0000000000000002 > PUT kv/*",
            " > etcdserverpb.KV/Range > read index",
            " > PUT kv/* > call hub > serve call > call etcd",
            " > append ZooKeeper writes > call hub > serve call > call etcd",
            " > publish log batch > receive log batch > receive log batch",
        ] {
            ensure!(paths.contains(expected), "{expected} is not in {paths:#?}");
        }
        Ok(())
    })
    .await?;
    collector.shutdown().await;
    expect_series(
        frontends.etcd,
        "spans_exported_total outcome=failed",
        |value| value > 0.0,
    )
    .await?;
    poll("writes succeed without the collector", || {
        client.write("a", "b")
    })
    .await
    .map(drop)
}
