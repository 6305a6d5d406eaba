//! Probes of real sockets.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::{
    checks::policy::{CheckRules, Policy},
    model::CheckDefinition,
};

async fn probe(record: &CheckRecord) -> ProbeResult {
    let policy = Policy::new(CheckRules {
        allow_networks: vec!["127.0.0.1/32".parse().unwrap()],
        allow_methods: vec!["GET".into()],
        ..CheckRules::default()
    });
    super::probe(policy.access(None, true), record).await
}

#[tokio::test]
async fn a_redirect_cannot_leave_the_allowed_networks() {
    let moved = "HTTP/1.1 302 Found\r\nLocation: http://127.0.0.2:1/\r\nContent-Length: 0\r\n\r\n";
    let http = format!("http://{}/", server(vec![moved]).await);
    let result = probe(&record(
        "http",
        CheckDefinition {
            http,
            ..Default::default()
        },
    ))
    .await;
    assert!(result.output.contains("not allowed"), "{result:?}");
}

fn record(kind: &str, definition: CheckDefinition) -> CheckRecord {
    CheckRecord {
        kind: kind.into(),
        definition: CheckDefinition {
            timeout: 1_000_000_000,
            ..definition
        },
        ..CheckRecord::default()
    }
}

/// A server that answers each connection so, and where it is.
async fn server(responses: Vec<&'static str>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        for response in responses {
            let Ok((mut stream, _)) = listener.accept().await else {
                return;
            };
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}

#[tokio::test]
async fn http_passes_warns_and_fails_by_status() {
    for (response, expected) in [
        ("HTTP/1.1 204 No Content\r\n\r\n", Status::Passing),
        (
            "HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\n\r\n",
            Status::Warning,
        ),
        (
            "HTTP/1.1 500 No\r\nContent-Length: 2\r\n\r\nno",
            Status::Critical,
        ),
        ("nonsense", Status::Critical),
    ] {
        let address = server(vec![response]).await;
        let http = format!("http://{address}/health");
        let result = probe(&record(
            "http",
            CheckDefinition {
                http,
                ..Default::default()
            },
        ))
        .await;
        assert_eq!(result.status, expected, "{response}: {}", result.output);
    }
}

#[tokio::test]
async fn http_follows_redirects() {
    let moved = "HTTP/1.1 302 Found\r\nLocation: /there\r\nContent-Length: 0\r\n\r\n";
    let there = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
    let http = format!("http://{}/", server(vec![moved, there]).await);
    let result = probe(&record(
        "http",
        CheckDefinition {
            http,
            ..Default::default()
        },
    ))
    .await;
    assert_eq!(result.status, Status::Passing, "{}", result.output);
}

#[test]
fn redirect_locations_are_resolved() {
    let from = "http://u:p@10.0.0.1:80/app/health".parse().expect("a URL");
    for (location, expected) in [
        (
            "/login?next=http://10.0.0.1/",
            "http://u:p@10.0.0.1:80/login?next=http://10.0.0.1/",
        ),
        ("up", "http://u:p@10.0.0.1:80/app/up"),
        ("//10.0.0.2/up", "http://10.0.0.2/up"),
        ("https://10.0.0.2/up", "https://10.0.0.2/up"),
    ] {
        let result = http::redirect_target(&from, location).map(|uri| uri.to_string());
        assert_eq!(result.as_deref(), Ok(expected));
    }
}

#[test]
fn url_credentials_become_an_authorization_header() {
    let uri = "http://me:p%40ss@10.0.0.1:80/".parse().expect("a URL");
    let definition = CheckDefinition::default();
    let request = http::request(&definition, &::http::Method::GET, &uri).expect("a request");
    assert_eq!(request.headers()["host"], "10.0.0.1:80");
    assert_eq!(request.headers()["authorization"], "Basic bWU6cEBzcw==");
}

#[tokio::test]
async fn tcp_and_udp_fail_on_a_closed_port() {
    let tcp = server(vec![""]).await;
    let closed = {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        listener.local_addr().expect("an address").to_string()
    };
    let check = |tcp: String| {
        record(
            "tcp",
            CheckDefinition {
                tcp,
                ..Default::default()
            },
        )
    };
    assert_eq!(probe(&check(tcp)).await.status, Status::Passing);
    assert_eq!(probe(&check(closed.clone())).await.status, Status::Critical);
    let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let udp = silent.local_addr().expect("an address").to_string();
    let check = |udp: String| {
        record(
            "udp",
            CheckDefinition {
                udp,
                ..Default::default()
            },
        )
    };
    assert_eq!(
        probe(&check(udp)).await.status,
        Status::Passing,
        "silence is no failure"
    );
    assert_eq!(
        probe(&check(closed)).await.status,
        Status::Critical,
        "refused by the machine"
    );
}

#[tokio::test]
async fn unresponsive_target_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let http = format!("http://{}/", listener.local_addr().expect("an address"));
    let definition = CheckDefinition {
        http,
        ..Default::default()
    };
    let mut record = record("http", definition);
    record.definition.timeout = 50_000_000;
    assert_eq!(probe(&record).await.status, Status::Critical);
    let h2 = CheckDefinition {
        h2ping: listener.local_addr().expect("an address").to_string(),
        h2ping_use_tls: Some(false),
        timeout: 50_000_000,
        ..Default::default()
    };
    let record = CheckRecord {
        kind: "h2ping".into(),
        definition: h2,
        ..CheckRecord::default()
    };
    assert_eq!(probe(&record).await.status, Status::Critical);
}

#[test]
fn a_grpc_health_message_is_as_the_protocol_has_it() {
    assert_eq!(
        &grpc::framed("ab")[..],
        [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']
    );
    assert!(grpc::serving(&[0, 0, 0, 0, 2, 8, 1]));
    assert!(!grpc::serving(&[0, 0, 0, 0, 2, 8, 2]));
    assert!(!grpc::serving(&[]));
}

#[test]
fn an_output_is_cut_at_a_character() {
    let mut text = "aé".repeat(3);
    cut(&mut text, 5);
    assert_eq!(text, "aéa");
}
