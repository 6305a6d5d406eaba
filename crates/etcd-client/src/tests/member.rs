//! A scripted etcd member, and a proxy that injects GOAWAY frames.

use std::sync::{
    Arc,
    atomic::{AtomicU8, AtomicUsize, Ordering},
};

use bytes::{BufMut, Bytes, BytesMut};
use h2::{Reason, RecvStream, SendStream, server::SendResponse};
use http::{HeaderMap, Request, Response, StatusCode};
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{RangeResponse, ResponseHeader, StatusResponse},
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const IDLE: u8 = 0;
const FIRED: u8 = 3;

/// How a member responds to calls other than Status.
#[derive(Clone, Copy)]
pub(super) enum Behavior {
    /// Answers `answer to ` and the request.
    Answer,
    /// Answers an empty range at a revision.
    Range { revision: i64 },
    /// Answers with an error of etcd.
    Refuse(EtcdError),
    /// Resets the stream with REFUSED_STREAM.
    RefuseStream,
    /// Closes the connection once the request has arrived.
    DropConnection,
    /// Never answers.
    Hang,
    /// Answers as an HTTP proxy whose backend is down.
    Http503,
}

pub(super) struct Member {
    port: u16,
    received: Arc<Received>,
    server: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Received {
    calls: AtomicUsize,
    headers: Mutex<HeaderMap>,
}

impl Member {
    pub(super) async fn start(behavior: Behavior) -> Self {
        Self::start_with(behavior, 7).await
    }

    pub(super) async fn start_without_leader() -> Self {
        Self::start_with(Behavior::Hang, 0).await
    }

    async fn start_with(behavior: Behavior, leader: u64) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::new(Received::default());
        let server = tokio::spawn(serve(listener, behavior, leader, received.clone()));
        Self {
            port,
            received,
            server,
        }
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The number of calls received, excluding Status.
    pub(super) fn calls(&self) -> usize {
        self.received.calls.load(Ordering::SeqCst)
    }

    pub(super) fn last_headers(&self) -> HeaderMap {
        self.received.headers.lock().clone()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn serve(listener: TcpListener, behavior: Behavior, leader: u64, received: Arc<Received>) {
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        connections.spawn(serve_connection(tcp, behavior, leader, received.clone()));
    }
}

async fn serve_connection(
    tcp: TcpStream,
    behavior: Behavior,
    leader: u64,
    received: Arc<Received>,
) {
    let Ok(mut connection) = h2::server::handshake(tcp).await else {
        return;
    };
    let mut calls = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            call = connection.accept() => {
                let Some(Ok((request, respond))) = call else { return };
                calls.spawn(serve_call(request, respond, behavior, leader, received.clone()));
            }
            Some(ended) = calls.join_next() => {
                if let Ok(End::Connection) = ended {
                    return;
                }
            }
        }
    }
}

enum End {
    Call,
    Connection,
}

async fn serve_call(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    behavior: Behavior,
    leader: u64,
    received: Arc<Received>,
) -> End {
    let (head, mut body) = request.into_parts();
    if head.uri.path().ends_with("/Status") {
        let header = Some(ResponseHeader {
            member_id: 7,
            ..Default::default()
        });
        let version = "3.4.23".to_owned();
        let status = StatusResponse {
            header,
            version,
            leader,
            ..Default::default()
        };
        send_message(&mut respond, &status.encode_to_vec());
        return End::Call;
    }
    received.calls.fetch_add(1, Ordering::SeqCst);
    *received.headers.lock() = head.headers;
    match behavior {
        Behavior::Answer if head.uri.path().ends_with("/Watch") => {
            send_message(&mut respond, b"answer to ")
        }
        Behavior::Answer => {
            let request = read(&mut body).await;
            send_message(&mut respond, &[b"answer to ", &request[5..]].concat());
        }
        Behavior::Range { revision } => {
            let header = Some(ResponseHeader {
                revision,
                ..Default::default()
            });
            let range = RangeResponse {
                header,
                ..Default::default()
            };
            send_message(&mut respond, &range.encode_to_vec());
        }
        Behavior::Refuse(error) => refuse(&mut respond, error),
        Behavior::RefuseStream => respond.send_reset(Reason::REFUSED_STREAM),
        Behavior::DropConnection => {
            read(&mut body).await;
            return End::Connection;
        }
        Behavior::Hang => std::future::pending().await,
        Behavior::Http503 => {
            let response = Response::builder()
                .status(StatusCode::SERVICE_UNAVAILABLE)
                .body(())
                .unwrap();
            let _ = respond.send_response(response, true);
        }
    }
    End::Call
}

async fn read(body: &mut RecvStream) -> Bytes {
    let mut all = BytesMut::new();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        all.extend_from_slice(&data);
    }
    all.freeze()
}

fn send_message(respond: &mut SendResponse<Bytes>, message: &[u8]) {
    let head = Response::builder()
        .header("content-type", "application/grpc")
        .header("x-answer", "yes")
        .body(())
        .unwrap();
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap());
    frame.put_slice(message);
    let Ok(mut stream) = respond.send_response(head, false) else {
        return;
    };
    let _ = stream.send_data(frame.freeze(), false);
    finish(&mut stream);
}

fn finish(stream: &mut SendStream<Bytes>) {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    let _ = stream.send_trailers(trailers);
}

fn refuse(respond: &mut SendResponse<Bytes>, error: EtcdError) {
    let head = Response::builder()
        .header("content-type", "application/grpc")
        .header("grpc-status", error.code() as i32)
        .header("grpc-message", error.message())
        .header("x-answer", "no")
        .body(())
        .unwrap();
    let _ = respond.send_response(head, true);
}

/// What the proxy sends before it closes the connection.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum GoAway {
    /// The last stream id is below the call's.
    ExcludingCall = 1,
    /// The last stream id is the maximum, so the call may have been processed.
    IncludingCall = 2,
}

/// A TCP proxy that can drop a request and respond with a GOAWAY frame.
pub(super) struct GoAwayProxy {
    port: u16,
    state: Arc<AtomicU8>,
    server: tokio::task::JoinHandle<()>,
}

impl GoAwayProxy {
    pub(super) async fn in_front_of(member: &Member) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(AtomicU8::new(IDLE));
        let server = tokio::spawn(serve_proxy(listener, member.port(), state.clone()));
        Self {
            port,
            state,
            server,
        }
    }

    pub(super) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub(super) fn on_next_request(&self, kind: GoAway) {
        self.state.store(kind as u8, Ordering::SeqCst);
    }

    pub(super) fn has_fired(&self) -> bool {
        self.state.load(Ordering::SeqCst) == FIRED
    }
}

impl Drop for GoAwayProxy {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn serve_proxy(listener: TcpListener, member: u16, state: Arc<AtomicU8>) {
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (client, _) = listener.accept().await.unwrap();
        connections.spawn(relay(client, member, state.clone()));
    }
}

async fn relay(mut client: TcpStream, member: u16, state: Arc<AtomicU8>) {
    let mut member = TcpStream::connect(("127.0.0.1", member)).await.unwrap();
    let mut up = [0; 4096];
    let mut down = [0; 4096];
    loop {
        tokio::select! {
            Ok(read) = client.read(&mut up) => {
                let last_stream = match state.swap(IDLE, Ordering::SeqCst) {
                    IDLE => None,
                    FIRED => { state.store(FIRED, Ordering::SeqCst); None }
                    kind if kind == GoAway::ExcludingCall as u8 => Some(1),
                    _ => Some(i32::MAX as u32),
                };
                if let Some(last_stream) = last_stream {
                    state.store(FIRED, Ordering::SeqCst);
                    let _ = client.write_all(&go_away(last_stream)).await;
                    let _ = client.shutdown().await;
                    // Closing with unread data would reset the connection and lose the frame.
                    while matches!(client.read(&mut up).await, Ok(1..)) {}
                    return;
                }
                if read == 0 || member.write_all(&up[..read]).await.is_err() { return }
            }
            Ok(read) = member.read(&mut down) => {
                if read == 0 || client.write_all(&down[..read]).await.is_err() { return }
            }
        }
    }
}

/// A GOAWAY frame (RFC 9113, 6.8): 8 bytes, type 7, stream 0; last stream, NO_ERROR.
fn go_away(last_stream: u32) -> [u8; 17] {
    let mut frame = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    frame[9..13].copy_from_slice(&last_stream.to_be_bytes());
    frame
}
