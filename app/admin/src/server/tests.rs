//! Raw HTTP requests to a real admin port.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, Ordering},
};

use meridian_runtime::{Stall, accept};

use super::{routes::ROUTES, *};
use crate::NodeStatus;

/// Starts a node whose collection of statuses never ends.
fn start_with(
    ready: Arc<AtomicBool>,
    status: NodeStatus,
    actions: Vec<(&'static str, Action)>,
) -> AdminServer {
    start_with_metrics_port(ready, status, actions, None).0
}

/// Also returns the address of the metrics port.
fn start_with_metrics_port(
    ready: Arc<AtomicBool>,
    status: NodeStatus,
    actions: Vec<(&'static str, Action)>,
    stall: Option<Stall>,
) -> (AdminServer, SocketAddr) {
    start_with_access(Access::default(), ready, status, actions, stall)
}

fn start_with_access(
    access: Access,
    ready: Arc<AtomicBool>,
    status: NodeStatus,
    mut actions: Vec<(&'static str, Action)>,
    stall: Option<Stall>,
) -> (AdminServer, SocketAddr) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let [admin, metrics] = [(); 2].map(|()| accept::bind("127.0.0.1:0".parse().unwrap()).unwrap());
    let address = metrics.local_addr().unwrap();
    actions.push(("/action", Arc::new(|_, _| Err("the action ran".into()))));
    let routes = Routes {
        key_names: Vec::new(),
        stall: Box::new(move || stall),
        not_ready: Box::new(move || {
            (!ready.load(Ordering::Relaxed)).then(|| "replica is loading".into())
        }),
        not_serving: Box::new(|| None),
        not_available: Box::new(|| None),
        metrics: Box::new(|| "reads_total 1\n".into()),
        etcd_metrics: Box::new(|| Box::pin(async { String::new() })),
        status: Box::new(move || status.clone()),
        collect: Box::new(|| Box::pin(std::future::pending())),
        actions,
        keys: Arc::new(|_, _| tokio::sync::mpsc::channel(1).1),
        runtime: runtime.handle().clone(),
    };
    let ports = Ports {
        admin: Listener::Tcp(admin),
        metrics: Some(metrics),
    };
    (serve(ports, access, routes).unwrap(), address)
}

fn start(ready: Arc<AtomicBool>) -> AdminServer {
    start_with(ready, NodeStatus::default(), Vec::new())
}

fn as_operator(admin: &AdminServer, request: &str) -> String {
    let token = &admin.socket.as_ref().unwrap().token;
    format!("{request} HTTP/1.1\r\nauthorization: Bearer {token}\r\n\r\n")
}

fn send_as_operator(admin: &AdminServer, request: &str) -> String {
    send(admin, &as_operator(admin, request))
}

fn send(admin: &AdminServer, request: &str) -> String {
    send_to(admin.address().unwrap(), request)
}

fn send_to(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream
        .set_read_timeout(Some(CONNECTION_TIMEOUT * 2))
        .unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn check(admin: &AdminServer, request: &str, status: u16, end: &str) {
    let response = send_as_operator(admin, request);
    assert!(
        response.starts_with(&format!("HTTP/1.1 {status} ")),
        "{request}: {response}"
    );
    assert!(response.ends_with(end), "{request}: {response}");
}

#[test]
fn metrics_port_has_only_the_probes_and_metrics_even_for_an_operator() {
    let (admin, port) =
        start_with_metrics_port(Arc::default(), NodeStatus::default(), Vec::new(), None);
    for (request, status) in [
        ("GET /healthz", 200),
        ("GET /readyz", 503),
        ("GET /serving", 200),
        ("GET /available", 200),
        ("GET /metrics", 200),
        ("GET /", 404),
        ("GET /session.json", 404),
        ("GET /status.json", 404),
        ("POST /action", 404),
    ] {
        let response = send_to(port, &as_operator(&admin, request));
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {response}"
        );
    }
    admin.stop();
}

#[test]
fn metrics_port_refuses_web_pages_and_health_checks() {
    let (admin, port) =
        start_with_metrics_port(Arc::default(), NodeStatus::default(), Vec::new(), None);
    for (header, status) in [
        ("host: 10.0.0.1:19380", 200),
        ("host: evil.example:19380", 421),
        ("origin: https://evil.example", 403),
        ("x-meridian-health-check: 1", 403),
    ] {
        let response = send_to(port, &format!("GET /metrics HTTP/1.1\r\n{header}\r\n\r\n"));
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{header}: {response}"
        );
    }
    admin.stop();
}

#[test]
fn all_routes_respond() {
    let ready = Arc::new(AtomicBool::new(false));
    let admin = start(ready.clone());
    check(&admin, "GET /healthz", 200, "\r\n\r\nok\n");
    check(&admin, "GET /readyz", 503, "\r\n\r\nreplica is loading\n");
    ready.store(true, Ordering::Relaxed);
    check(&admin, "GET /readyz", 200, "\r\n\r\nready\n");
    check(&admin, "GET /metrics", 200, "reads_total 1\n");
    check(&admin, "GET /status.json", 200, "}");
    check(&admin, "HEAD /healthz", 200, "\r\n\r\n");
    admin.stop();
}

#[test]
fn all_probes_fail_while_threads_are_blocked() {
    let stall = Stall {
        work: "replication",
        duration: Duration::from_secs(12),
    };
    let ready = Arc::new(AtomicBool::new(true));
    let (admin, _) = start_with_metrics_port(ready, NodeStatus::default(), Vec::new(), Some(stall));
    let reason = "the threads for replication have not run for 12 s. Restart the node\n";
    for path in ["/healthz", "/readyz", "/serving", "/available"] {
        check(&admin, &format!("GET {path}"), 503, reason);
    }
    admin.stop();
}

#[test]
fn unknown_routes_and_methods_list_the_valid_ones() {
    let admin = start(Arc::default());
    check(&admin, "GET /nothing", 404, ROUTES);
    check(&admin, "POST /healthz", 405, "");
    assert!(send_as_operator(&admin, "DELETE /metrics").contains("allow: GET,HEAD"));
    admin.stop();
}

#[test]
fn only_operators_on_the_status_page_can_start_actions_from_a_browser() {
    let admin = start(Arc::default());
    let token = &*admin.socket.as_ref().unwrap().token;
    for (site, host, token, expected) in [
        ("same-origin", "localhost", token, "the action ran"),
        ("same-origin", "localhost", "wrong", " 401 "),
        // A page on another port of the same machine.
        ("same-site", "localhost", token, " 403 "),
        ("cross-site", "localhost", token, " 403 "),
        ("same-origin", "rebound.example", token, " 421 "),
    ] {
        let headers = format!(
            "host: {host}\r\norigin: http://{host}\r\nsec-fetch-site: {site}\r\nauthorization: Bearer {token}"
        );
        let response = send(
            &admin,
            &format!("POST /action HTTP/1.1\r\n{headers}\r\n\r\n"),
        );
        assert!(response.contains(expected), "{headers}: {response}");
    }
    check(&admin, "GET /action", 405, "");
    assert!(send_as_operator(&admin, "GET /session.json").contains("\"operator\": true"));
    let anonymous = send(&admin, "GET /session.json HTTP/1.1\r\n\r\n");
    assert!(anonymous.contains("\"operator\": false") && !anonymous.contains(token));
    let page = send(&admin, "GET / HTTP/1.1\r\n\r\n");
    for part in [
        "text/html",
        "default-src 'none'",
        "frame-ancestors 'none'",
        "nosniff",
        "<html",
    ] {
        assert!(page.contains(part), "{page}");
    }
    admin.stop();
}

#[test]
fn a_stop_closes_the_port() {
    let admin = start(Arc::default());
    let address = admin.address().unwrap();
    admin.stop();
    assert!(TcpStream::connect(address).is_err());
}

#[test]
fn status_all_times_out_and_does_not_block_probes() {
    let admin = start(Arc::default());
    let mut waiting = TcpStream::connect(admin.address().unwrap()).unwrap();
    waiting
        .write_all(as_operator(&admin, "GET /status-all.json").as_bytes())
        .unwrap();
    check(&admin, "GET /healthz", 200, "\r\n\r\nok\n");
    let response = io::read_to_string(waiting).unwrap();
    assert!(
        response.starts_with("HTTP/1.1 503")
            && response.ends_with("use a node in another region\n"),
        "{response}"
    );
    admin.stop();
}

/// Starts a node whose verification outputs the lines that the test sends.
fn start_mirror() -> (AdminServer, tokio::sync::mpsc::Sender<String>) {
    let (output, lines) = tokio::sync::mpsc::channel(8);
    let lines = parking_lot::Mutex::new(Some(lines));
    let verify: Action = Arc::new(move |query, _| match query {
        "" => Ok(lines.lock().take().unwrap()),
        other => Err(format!("no such option: {other}")),
    });
    let moving: Action = Arc::new(|query, _| Err(format!("{query:?} moves nothing")));
    let status = NodeStatus {
        site: Some(Default::default()),
        ..NodeStatus::default()
    };
    let admin = start_with(
        Arc::default(),
        status,
        vec![("/mirror/verify", verify), ("/move", moving)],
    );
    (admin, output)
}

const VERIFY: &str = "POST /mirror/verify";

#[test]
fn mirror_routes_exist_only_with_a_mirror() {
    let admin = start(Arc::default());
    check(&admin, "GET /mirror.json", 404, "has [mirror]\n");
    check(&admin, "POST /mirror/verify", 405, "");
    admin.stop();
    let (admin, _output) = start_mirror();
    check(&admin, "GET /mirror.json", 200, "}");
    admin.stop();
}

#[test]
fn move_routes_exist_only_on_a_site() {
    let admin = start(Arc::default());
    check(&admin, "GET /move.json", 404, "use a machine of a site\n");
    check(&admin, "POST /move?to=ap", 405, "");
    admin.stop();
    let (admin, _output) = start_mirror();
    check(&admin, "GET /move.json", 200, "}");
    check(&admin, "GET /move", 405, "");
    check(&admin, "POST /move?away", 400, "\"away\" moves nothing\n");
    admin.stop();
}

#[test]
fn verifications_stream_their_output_and_run_one_at_a_time() {
    let (admin, output) = start_mirror();
    let mut stream = TcpStream::connect(admin.address().unwrap()).unwrap();
    let timeout = Some(CONNECTION_TIMEOUT * 2);
    stream.set_read_timeout(timeout).unwrap();
    stream
        .write_all(as_operator(&admin, VERIFY).as_bytes())
        .unwrap();
    output.blocking_send("first\n".to_owned()).unwrap();
    let mut seen = Vec::new();
    while !seen.ends_with(b"first\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        seen.extend(byte);
    }
    // Idle connections displace neither a probe nor the running action.
    let _idle: Vec<_> = (0..3 * connections::CONNECTIONS_MAX)
        .map(|_| TcpStream::connect(admin.address().unwrap()).unwrap())
        .collect();
    check(&admin, "GET /healthz", 200, "ok\n");
    check(&admin, VERIFY, 409, "has ended\n");
    output.blocking_send("last\n".to_owned()).unwrap();
    drop(output);
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert!(
        rest.contains("last\n") && rest.ends_with("0\r\n\r\n"),
        "{rest}"
    );
    admin.stop();
}

#[test]
fn every_request_except_a_read_needs_an_operator() {
    let (admin, _output) = start_mirror();
    let token = &admin.socket.as_ref().unwrap().token;
    for request in [
        VERIFY,
        "POST /move?to=ap",
        "PUT /move",
        "POST /future-action",
        "POST /keys",
        "POST /developer/keys",
        "DELETE /metrics",
    ] {
        for header in [
            "x-meridian-action: move",
            "authorization: Bearer ",
            &format!("authorization: Bearer {}", &token[..32]),
            &format!("authorization: Bearer {token}0"),
            &format!("authorization: Basic {token}"),
        ] {
            let response = send(&admin, &format!("{request} HTTP/1.1\r\n{header}\r\n\r\n"));
            assert!(
                response.starts_with("HTTP/1.1 401"),
                "{request} {header}: {response}"
            );
        }
    }
    check(&admin, "GET /mirror/verify", 405, "");
    check(
        &admin,
        "POST /mirror/verify?all",
        400,
        "no such option: all\n",
    );
    admin.stop();
}

#[test]
fn strangers_who_send_slowly_delay_no_developer() {
    let access = Access {
        allows_developers: true,
        ..Access::default()
    };
    let status = NodeStatus::default();
    let (admin, _) = start_with_access(access, Arc::default(), status, Vec::new(), None);
    let head =
        |length: usize| format!("POST /developer/keys HTTP/1.1\r\ncontent-length: {length}\r\n");
    let strangers = [1, 1, 1, 100_000, 100_000, 100_000].map(|length| {
        let mut stream = TcpStream::connect(admin.address().unwrap()).unwrap();
        let request = head(length) + "expect: 100-continue\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        // The server sends this when it starts to read the body.
        let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
        stream.read_exact(&mut interim).unwrap();
        (stream, length)
    });
    let response = send(&admin, &(head(2) + "\r\n{}"));
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    // The developer has not waited for their connections to time out.
    for (mut stream, length) in strangers {
        stream.write_all(&vec![b' '; length]).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    }
    admin.stop();
}

#[test]
fn client_disconnect_closes_the_output_channel() {
    let (admin, output) = start_mirror();
    let mut stream = TcpStream::connect(admin.address().unwrap()).unwrap();
    stream
        .write_all(as_operator(&admin, VERIFY).as_bytes())
        .unwrap();
    output.blocking_send("first\n".to_owned()).unwrap();
    stream.read_exact(&mut [0; 64]).unwrap();
    drop(stream);
    let is_closed = || output.blocking_send("more\n".to_owned()).is_err();
    let deadline = std::time::Instant::now() + CONNECTION_TIMEOUT * 2;
    while !is_closed() {
        assert!(std::time::Instant::now() < deadline, "still reading");
    }
    admin.stop();
}

#[test]
fn other_machines_read_only_probes_and_metrics_without_a_credential() {
    for (path, is_public) in [
        ("/healthz", true),
        ("/readyz", true),
        ("/serving", true),
        ("/available", true),
        ("/metrics", true),
        ("/page/page.js", true),
        ("/overview.json", false),
        ("/status.json", false),
        ("/future.json", false),
    ] {
        let (request, ()) = Request::get(path).body(()).unwrap().into_parts();
        assert_eq!(needs_operator(&request, false), !is_public, "{path}");
        assert!(!needs_operator(&request, true), "{path}");
    }
}
