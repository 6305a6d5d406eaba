//! Requests `GET /version` on a member's client port, which etcd serves without a login.
//!
//! A member with `--listen-client-http-urls` has only gRPC on that port, so the request fails there.

use http::{Request, header};
use http_body_util::Full;
use meridian_runtime::http_client::{HttpClient, read_body};
use tokio::time::timeout;

use super::{
    dial::Dialer,
    timeouts::{DIAL_TIMEOUT, HEALTH_CHECK_TIMEOUT},
};

const BODY_BYTES_MAX: usize = 4 << 10;

/// Returns the member's version.
pub(crate) async fn read(dialer: &Dialer) -> Result<String, String> {
    let response = timeout(DIAL_TIMEOUT + HEALTH_CHECK_TIMEOUT, request(dialer)).await;
    response.map_err(|_| "timed out")?
}

async fn request(dialer: &Dialer) -> Result<String, String> {
    let socket = dialer.open_http1().await.map_err(text)?;
    let mut client = HttpClient::new(socket).await.map_err(text)?;
    let request = Request::get("/version")
        .header(header::HOST, dialer.url.address().to_string())
        .body(Full::default())
        .expect("names and values are plain text");
    let response = client.send(request).await.map_err(text)?;
    let body = read_body(response.into_body(), BODY_BYTES_MAX).await;
    let page: serde_json::Value = serde_json::from_slice(&body.map_err(text)?).map_err(text)?;
    let version = page["etcdserver"].as_str();
    Ok(version.ok_or("the response has no version")?.to_owned())
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
