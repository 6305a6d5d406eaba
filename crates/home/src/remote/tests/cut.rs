//! A TCP proxy before a member that, once told to, swallows the next request and forges the
//! member's farewell.

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::member::Member;

/// What the proxy says in the member's place before it closes the connection.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum GoAway {
    /// A GOAWAY whose last stream is the first one, so not the call's.
    ExcludingCall = 1,
    /// A GOAWAY whose last stream is the highest there is, so the call's may be processed.
    IncludingCall = 2,
}

const IDLE: u8 = 0;
const FIRED: u8 = 3;

pub(super) struct GoAwayProxy {
    port: u16,
    state: Arc<AtomicU8>,
    server: tokio::task::JoinHandle<()>,
}

impl GoAwayProxy {
    pub(super) async fn before(member: &Member) -> Self {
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

    /// The next bytes from the client are swallowed, and this is said.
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
    let (mut up, mut down) = ([0; 4096], [0; 4096]);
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
                    // Closed over what is still unread, the connection is reset, and the farewell lost.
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
