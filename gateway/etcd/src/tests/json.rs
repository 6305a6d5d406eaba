//! The JSON API and the health endpoints, over raw sockets.

use meridian_frontend::Frontend as _;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::harness::{TestGateway, put, with_timeout};

/// Sends a request and returns the response's head and body. Reads until the body contains all of `until` and
/// ends with a whole line or, if `until` is empty, is complete.
async fn exchange(
    gateway: &TestGateway,
    head: &str,
    body: &str,
    until: &[&str],
) -> (String, String) {
    let mut socket = TcpStream::connect(gateway.address).await.unwrap();
    let len = body.len();
    let request = format!("{head} HTTP/1.1\r\nHost: x\r\nContent-Length: {len}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    let mut buffer = [0; 4096];
    with_timeout(async {
        loop {
            let read = socket.read(&mut buffer).await.unwrap();
            text.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
            if read == 0 || is_complete(&text, until) {
                return;
            }
        }
    })
    .await;
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

fn is_complete(text: &str, until: &[&str]) -> bool {
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    if !until.is_empty() {
        return body.ends_with('\n') && until.iter().all(|part| body.contains(part));
    }
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("Content-Length: "));
    len.is_some_and(|len| body.len() >= len.parse().unwrap())
}

async fn post(gateway: &TestGateway, route: &str, body: &str) -> (String, String) {
    exchange(gateway, &format!("POST {route}"), body, &[]).await
}

async fn fetch(gateway: &TestGateway, path: &str) -> (String, String) {
    exchange(gateway, &format!("GET {path}"), "", &[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_and_errors_match_etcd() {
    let gateway = TestGateway::start().await;
    let (head, body) = post(&gateway, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    assert!(head.contains("Content-Type: application/json"), "{head}");
    assert!(
        head.contains("Grpc-Metadata-Content-Type: application/grpc"),
        "{head}"
    );
    assert!(!head.contains("Access-Control"), "{head}");
    assert!(body.contains(r#""revision":"2""#), "{body}");
    for route in ["/v3/kv/range", "/v3beta/kv/range"] {
        let (_, body) = post(&gateway, route, r#"{"key":"Zm9v"}"#).await;
        let kvs = r#""kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"YmFy"}],"count":"1"}"#;
        assert!(body.ends_with(kvs), "{body}");
    }
    let (head, body) = post(&gateway, "/v3/kv/range", "{}").await;
    assert!(head.starts_with("HTTP/1.1 400 Bad Request"), "{head}");
    assert_eq!(
        body,
        r#"{"code":3,"message":"etcdserver: key is not provided"}"#
    );
    let (head, _) = post(&gateway, "/v3/kv/range", "bad").await;
    assert!(head.starts_with("HTTP/1.1 400"), "{head}");
    let (head, _) = fetch(&gateway, "/v3/kv/range").await;
    assert!(head.starts_with("HTTP/1.1 501"), "{head}");
    let (head, body) = fetch(&gateway, "/nope").await;
    assert!(
        head.starts_with("HTTP/1.1 404") && body == "404 page not found\n",
        "{head}"
    );
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sends_one_result_per_line() {
    let gateway = TestGateway::start().await;
    put(&mut gateway.kv().await, "foo", "1").await;
    let body = r#"{"create_request":{"key":"Zm9v","start_revision":"2"}} {"create_request":{"key":"YQ==","watch_id":7}}"#;
    // The event of the first watch and the creation of the second arrive in either order.
    let until = ["events", r#""watch_id":"7""#];
    let (head, body) = exchange(&gateway, "POST /v3/watch", body, &until).await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    assert!(head.contains("Transfer-Encoding: chunked"), "{head}");
    let lines: Vec<_> = body.lines().filter(|line| line.starts_with('{')).collect();
    assert!(
        lines[0].starts_with(r#"{"result":{"header":{"cluster_id":""#),
        "{body}"
    );
    assert!(lines[0].ends_with(r#""created":true}}"#), "{body}");
    assert!(
        body.contains(r#""watch_id":"7","created":true}}"#),
        "{body}"
    );
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keepalive_accepts_concatenated_requests() {
    let gateway = TestGateway::start().await;
    post(&gateway, "/v3/lease/grant", r#"{"TTL":60,"ID":5}"#).await;
    let body = r#"{"ID":5}{"ID":6}"#;
    let (_, body) = exchange(&gateway, "POST /v3/lease/keepalive", body, &[r#""ID":"6""#]).await;
    assert!(body.contains(r#""ID":"5","TTL":"60"}}"#), "{body}");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_stream_error_sets_the_http_status() {
    let gateway = TestGateway::start().await;
    let (head, body) = exchange(&gateway, "POST /v3/watch", "bad", &["}"]).await;
    assert!(head.starts_with("HTTP/1.1 400"), "{head}");
    assert!(body.contains(r#"{"error":{"code":3,"message":""#), "{body}");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_and_health_reflect_the_home() {
    let gateway = TestGateway::start().await;
    let (head, body) = fetch(&gateway, "/version").await;
    assert!(head.contains("Content-Type: application/json"), "{head}");
    assert!(body.starts_with(r#"{"etcdserver":"3."#), "{body}");
    let (_, body) = fetch(&gateway, "/health").await;
    assert_eq!(body, r#"{"health":"true","reason":""}"#);
    let (_, body) = fetch(&gateway, "/readyz?verbose").await;
    assert!(
        body.contains("[+]linearizable_read ok\n") && body.ends_with("\nok\n"),
        "{body}"
    );
    let (head, _) = post(&gateway, "/health", "").await;
    assert!(
        head.starts_with("HTTP/1.1 405") && head.contains("Allow: GET"),
        "{head}"
    );
    gateway.upstream.disconnect();
    with_timeout(gateway.engine.leader_lost()).await;
    let (head, body) = fetch(&gateway, "/health").await;
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    assert_eq!(
        body,
        "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n"
    );
    let (_, body) = fetch(&gateway, "/health?serializable=true").await;
    assert_eq!(body, r#"{"health":"true","reason":""}"#);
    let (_, body) = fetch(&gateway, "/livez").await;
    assert_eq!(body, "ok\n");
    let (head, _) = fetch(&gateway, "/version").await;
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_watch_ends_when_its_client_disconnects() {
    let gateway = TestGateway::start().await;
    let body = r#"{"create_request":{"key":"Zm9v"}}"#;
    exchange(&gateway, "POST /v3/watch", body, &["created"]).await;
    with_timeout(async {
        while gateway.frontend.status().connections > 0
            || gateway.frontend.status().figures["watch_streams"] > 0
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    gateway.stop().await;
}
