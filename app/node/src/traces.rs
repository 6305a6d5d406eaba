//! Sends spans to an OpenTelemetry collector, as OTLP over HTTP with JSON encoding.
//!
//! A failed export is not repeated, so an unavailable collector never delays requests.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use http::{Request, header};
use meridian_conf::{Endpoint, Scheme, Tracing};
use meridian_etcd_client::RemoteTls;
use meridian_runtime::http_client::{HttpClient, secure};
use meridian_runtime::{
    TaskGroup, connect,
    tls::{
        ReloadableClient, TlsError, {self},
    },
    trace::{
        QUEUED_SPANS_MAX, SpanData, {self},
    },
};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::config::{node_name, remote_tls};
use crate::NodeSpec;

/// Each export sends at most one full queue, so this also limits the spans exported per second.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

meridian_runtime::declare_metrics! {
    /// Spans sent to the trace collector.
    Counter EXPORTED = "meridian_trace_spans_exported_total" { outcome: "ok" | "failed" };
}

struct Exporter {
    endpoint: Endpoint,
    tls: Option<ReloadableClient>,
    resource: Value,
}

/// Starts recording and exporting spans, if `[tracing]` is configured.
pub(super) fn start(spec: &NodeSpec, tasks: &TaskGroup) -> Result<()> {
    let Some(tracing) = &spec.conf.tracing else {
        return Ok(());
    };
    let node = node_name(&spec.conf).to_string();
    let service = if spec.layout.site().is_some() {
        "meridian-hub"
    } else {
        "meridian-gateway"
    };
    let exporter = Exporter {
        endpoint: tracing.endpoint.clone(),
        tls: load_tls(tracing).context("cannot use [tracing.tls]")?,
        resource: json!({"attributes": [
            attribute("service.name", service),
            attribute("service.version", env!("CARGO_PKG_VERSION")),
            attribute("service.instance.id", &node),
            attribute("cloud.region", &spec.conf.node.region),
        ]}),
    };
    if let Some(queue) = trace::enable(node, tracing.samples_per_million as u32) {
        tasks.spawn_until_stopped("trace export", exporter.run(queue));
    }
    Ok(())
}

/// Reads the TLS files, if the endpoint uses `https`.
pub(super) fn load_tls(tracing: &Tracing) -> Result<Option<ReloadableClient>, TlsError> {
    let RemoteTls { ca, identity } = tracing.tls.as_ref().map(remote_tls).unwrap_or_default();
    let uses_tls = tracing.endpoint.scheme() == Scheme::Https;
    if !uses_tls {
        return Ok(None);
    }
    tls::client_config(ca.as_deref(), identity).map(Some)
}

impl Exporter {
    async fn run(self, mut queue: mpsc::Receiver<Box<SpanData>>) {
        let mut batch = Vec::new();
        let mut was_failing = false;
        while let count @ 1.. = queue.recv_many(&mut batch, QUEUED_SPANS_MAX).await {
            let mut spans = Vec::new();
            for span in batch.drain(..) {
                spans.push(encode(&span).to_string());
                tokio::task::consume_budget().await;
            }
            let spans = spans.join(",");
            let body = format!(
                r#"{{"resourceSpans":[{{"resource":{},"scopeSpans":[{{"scope":{{"name":"meridian"}},"spans":[{spans}]}}]}}]}}"#,
                self.resource
            );
            let result = timeout(EXPORT_TIMEOUT, self.post(body))
                .await
                .context("no response")
                .flatten();
            match (&result, was_failing) {
                (Err(error), false) => {
                    tracing::warn!(endpoint = %self.endpoint, "cannot export traces: {error:#}. Check that tracing.endpoint is a collector's OTLP/HTTP port");
                }
                (Ok(()), true) => tracing::info!("trace export resumed"),
                _ => {}
            }
            was_failing = result.is_err();
            let outcome = if was_failing { "failed" } else { "ok" };
            metrics::counter!(EXPORTED, "outcome" => outcome).increment(count as u64);
            sleep(EXPORT_INTERVAL).await;
        }
    }

    async fn post(&self, body: String) -> Result<()> {
        let host = self.endpoint.host();
        let tcp = connect::tcp((host, self.endpoint.port())).await?;
        let mut client = match &self.tls {
            None => HttpClient::new(tcp).await?,
            Some(tls) => HttpClient::new(secure(tcp, host, tls.current()).await?).await?,
        };
        let request = Request::post("/v1/traces")
            .header(header::HOST, self.endpoint.address().to_string())
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.into())?;
        let status = client.send(request).await?.status();
        ensure!(status.is_success(), "the collector returned {status}");
        Ok(())
    }
}

fn encode(span: &SpanData) -> Value {
    const STATUS_ERROR: u8 = 2;
    let start = span
        .start
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    json!({
        "traceId": format!("{:032x}", span.context.trace),
        "spanId": format!("{:016x}", span.context.span),
        "parentSpanId": span.parent.map(|id| format!("{id:016x}")).unwrap_or_default(),
        "name": span.name,
        "kind": span.kind as u8,
        "startTimeUnixNano": start.as_nanos().to_string(),
        "endTimeUnixNano": (start + span.duration).as_nanos().to_string(),
        "attributes": span.attributes.iter().map(|(key, value)| attribute(key, value)).collect::<Vec<_>>(),
        "status": span.error.as_ref().map_or(json!({}), |code| json!({"code": STATUS_ERROR, "message": code})),
    })
}

fn attribute(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}
