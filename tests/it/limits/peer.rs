//! Clients with a source address of their own, which can stop sending or reading at any point.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result};
use bytes::Bytes;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use meridian_etcd_api::Method;
use meridian_tests::wait::{TIMEOUT, within};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
};

/// Connects from 127.0.1.`client`.
pub(super) async fn connect(client: u8, to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::new(127, 0, 1, client), 0).into())?;
    socket.set_nodelay(true)?;
    Ok(socket.connect(to).await?)
}

/// Sends an HTTP/1.1 request whose body lacks the last `missing` bytes.
pub(super) async fn http(
    client: u8,
    to: SocketAddr,
    line: &str,
    body: &str,
    missing: usize,
) -> Result<TcpStream> {
    let mut stream = connect(client, to).await?;
    let length = body.len() + missing;
    let request = format!(
        "{line} HTTP/1.1\r\nHost: {to}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    // The gateway may reject the request and close the connection before all of it is sent.
    let _ = stream.write_all(request.as_bytes()).await;
    Ok(stream)
}

/// Reads the status code of an HTTP/1.1 response, and nothing more.
pub(super) async fn status(stream: &mut TcpStream) -> Result<u16> {
    let mut line = [0; 12];
    within(TIMEOUT, "a status line", stream.read_exact(&mut line)).await??;
    Ok(std::str::from_utf8(&line[9..])?.parse()?)
}

/// A message with its gRPC prefix.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let length = (message.encoded_len() as u32).to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()]
        .concat()
        .into()
}

/// A gRPC connection that reads response headers but no response data. Dropping it closes the socket.
pub(super) struct StalledClient {
    to: SocketAddr,
    sender: SendRequest<Bytes>,
    requests: Vec<SendStream<Bytes>>,
    pending: Vec<ResponseFuture>,
    unread: Vec<h2::RecvStream>,
    _driver: JoinSet<Result<(), h2::Error>>,
}

impl StalledClient {
    pub(super) async fn connect(client: u8, to: SocketAddr) -> Result<Self> {
        let mut builder = h2::client::Builder::new();
        let (sender, connection) = builder
            .initial_window_size(0)
            .handshake(connect(client, to).await?)
            .await?;
        Ok(Self {
            to,
            sender,
            requests: Vec::new(),
            pending: Vec::new(),
            unread: Vec::new(),
            _driver: JoinSet::from_iter([connection]),
        })
    }

    /// Starts `count` calls. `end` closes their sending side.
    pub(super) async fn send(
        &mut self,
        count: usize,
        method: Method,
        data: &Bytes,
        end: bool,
    ) -> Result<()> {
        for _ in 0..count {
            let request = http::Request::post(format!("http://{}{}", self.to, method.path()))
                .header("content-type", "application/grpc")
                .body(())?;
            let (response, mut body) = self
                .sender
                .clone()
                .ready()
                .await?
                .send_request(request, false)?;
            // Fails if the call has been rejected already.
            let _ = body.send_data(data.clone(), end);
            self.requests.push(body);
            self.pending.push(response);
        }
        Ok(())
    }

    /// Waits for the response headers of all calls and returns their error messages.
    pub(super) async fn errors(&mut self) -> Result<Vec<String>> {
        let mut errors = Vec::new();
        for response in self.pending.drain(..) {
            let (head, body) = within(TIMEOUT, "response headers", response)
                .await??
                .into_parts();
            if let Some(code) = head.headers.get("grpc-status") {
                let message = head.headers.get("grpc-message").context("no message")?;
                errors.push(format!("{} {}", code.to_str()?, message.to_str()?));
            }
            self.unread.push(body);
        }
        Ok(errors)
    }
}
