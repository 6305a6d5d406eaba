//! Carries one call of the JSON API over a WebSocket. Each message is a request or a response.
//!
//! As in etcd, the call is a POST to the upgrade's path, whatever its `method` parameter says.

use std::{
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, SinkExt, StreamExt, future::Either, stream};
use http::{HeaderName, HeaderValue, Request, StatusCode, header, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use meridian_etcd_api::{Method, Shape};
use meridian_runtime::{
    browser::Verdict,
    limits::{self, Account, Charge, Resource},
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    sync::mpsc,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::server::create_response,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                FrameHeader,
                coding::{Data, OpCode},
            },
        },
    },
};

use crate::{
    body::{Response, ResponseBody, plain, with_header},
    call::Connection,
    json,
};

/// The size of one read, and the limit on unsent control frames.
const BUFFER_BYTES: usize = 4 << 10;

/// Whether a request asks for a WebSocket to the JSON API.
pub(crate) fn is_requested(parts: &Parts) -> bool {
    text(parts, header::UPGRADE).eq_ignore_ascii_case("websocket")
        && json::api_route(parts.uri.path()).is_some()
}

/// Responds to the handshake. If it is accepted, [`serve`] continues once hyper has released the socket.
pub(crate) fn accept(connection: &Connection, mut parts: Parts) -> Response {
    // Many WebSocket libraries send the server's own address as the origin. Only browsers need the check.
    let origin = text(&parts, header::ORIGIN).split_once("://");
    if origin.is_some_and(|(_, host)| host == text(&parts, header::HOST))
        && !text(&parts, header::USER_AGENT).starts_with("Mozilla")
    {
        parts.headers.remove(header::ORIGIN);
    }
    if let Verdict::Respond(response) = connection.frontend.browsers.check(&parts) {
        return response.map(ResponseBody::Full);
    }
    let mut response = match create_response(&Request::from_parts(parts.clone(), ())) {
        Ok(response) => response.map(|()| ResponseBody::Empty),
        Err(error) => return plain(StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    // Browsers cannot set `Authorization`, so the token is in the cookie `token` or follows the subprotocol `Bearer`.
    let protocols = text(&parts, header::SEC_WEBSOCKET_PROTOCOL);
    if protocols.starts_with("Bearer") {
        response = with_header(response, header::SEC_WEBSOCKET_PROTOCOL, "Bearer");
    }
    let mut cookies = text(&parts, header::COOKIE).split(';');
    let token = cookies.find_map(|cookie| cookie.trim().strip_prefix("token="));
    let token = token.or_else(|| Some(protocols.split_once("Bearer,")?.1));
    let token = token.map(|token| format!("Bearer {}", token.trim_matches([' ', '"'])));
    if let Some(Ok(token)) = token.map(HeaderValue::try_from) {
        parts.headers.insert(header::AUTHORIZATION, token);
    }
    parts.method = http::Method::POST;
    *connection.upgrade.lock() = Some(Box::new(parts));
    response
}

fn text(parts: &Parts, name: HeaderName) -> &str {
    let value = parts.headers.get(name);
    value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Runs the call of an accepted handshake until either side ends it.
pub(crate) async fn serve(connection: &Arc<Connection>, mut parts: Parts) -> Option<()> {
    let upgraded = parts.extensions.remove::<OnUpgrade>()?.await.ok()?;
    let (reader, writer) = tokio::io::split(TokioIo::new(upgraded));
    let reader = ChargedReader {
        reader,
        account: Arc::clone(&connection.account),
        frames: FrameSizes::default(),
        charge: (BUFFER_BYTES, None),
    };
    let limit = Some(json::TEXT_FACTOR * connection.frontend.api.max_message_bytes());
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(BUFFER_BYTES)
        .max_frame_size(limit)
        .max_message_size(limit);
    let socket = tokio::io::join(reader, writer);
    let mut socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;

    // A WebSocket cannot half-close, so a call with a single request gets only the first message.
    let method = json::api_route(parts.uri.path()).and_then(|path| Method::from_http_route(&path));
    let count = match method.map(Method::shape) {
        Some(Shape::Bidi) => usize::MAX,
        _ => 1,
    };
    let (requests, mut receiver) = mpsc::channel(1);
    let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx)).take(count);
    let body = StreamBody::new(messages.map(|message| Ok(Frame::data(message))));
    let call = limits::serve(
        &connection.account,
        Request::from_parts(parts, body.boxed_unsync()),
        |_, exceeded| json::rejection(exceeded.into()),
        |request| async {
            let (parts, body) = request.into_parts();
            json::serve(connection, &parts, body).await
        },
    );
    let responses = call.map(|response| match response {
        Ok(response) => Either::Left(response.into_body().into_data_stream()),
        Err(_) => Either::Right(stream::empty()),
    });
    let mut responses = pin!(responses.flatten_stream());
    let mut unsent: Option<Bytes> = None;
    loop {
        tokio::select! {
            message = socket.next(), if unsent.is_none() => {
                // The library responds to pings and to a close.
                let message = message?.ok()?;
                if matches!(message, Message::Text(_) | Message::Binary(_)) {
                    unsent = Some(message.into_data());
                }
            }
            permit = requests.reserve(), if unsent.is_some() => {
                if let (Ok(permit), Some(message)) = (permit, unsent.take()) {
                    permit.send(message);
                }
            }
            line = responses.next() => {
                let Some(Ok(line)) = line else {
                    return socket.close(None).await.ok();
                };
                let text = line.chunk().trim_ascii_end();
                if !text.is_empty() {
                    // Written past the library, whose buffer would keep the size of the largest response.
                    let opcode = OpCode::Data(Data::Text);
                    let mut head = Vec::new();
                    FrameHeader { opcode, ..FrameHeader::default() }.format(text.len() as u64, &mut head).ok()?;
                    socket.flush().await.ok()?;
                    socket.get_mut().write_all_buf(&mut Buf::chain(&head[..], text)).await.ok()?;
                    socket.get_mut().flush().await.ok()?;
                }
            }
        }
        limits::yield_if_due().await;
    }
}

/// Charges the client for the library's buffer, which grows to the size of the largest message. The library
/// allocates it as soon as a header announces that size.
struct ChargedReader<R> {
    reader: R,
    account: Arc<Account>,
    frames: FrameSizes,
    charge: (usize, Option<Charge>),
}

impl<R: AsyncRead + Unpin> AsyncRead for ChargedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buffer))?;
        let largest = self.frames.scan(&buffer.filled()[before..])?;
        if largest > self.charge.0 {
            self.charge.1 = None;
            let charge = self.account.charge(Resource::RequestBytes, largest);
            self.charge = (largest, Some(charge.map_err(io::Error::other)?));
        }
        Poll::Ready(Ok(()))
    }
}

/// Follows the frame headers in a client's bytes.
#[derive(Default)]
struct FrameSizes {
    /// The start of the next header.
    header: Vec<u8>,
    payload_left: usize,
    /// The size of the current message's frames so far.
    message: usize,
}

impl FrameSizes {
    /// Returns the most that the library will hold because of a header that ends in `input`.
    fn scan(&mut self, mut input: &[u8]) -> io::Result<usize> {
        let mut largest = 0;
        loop {
            let skipped = self.payload_left.min(input.len());
            self.payload_left -= skipped;
            input.advance(skipped);
            let Some(byte) = input.split_off_first() else {
                return Ok(largest);
            };
            self.header.push(*byte);
            let parsed = FrameHeader::parse(&mut io::Cursor::new(&self.header));
            let Some((header, length)) = parsed.map_err(io::Error::other)? else {
                continue;
            };
            self.header.clear();
            self.payload_left = u32::try_from(length).map_err(io::Error::other)? as usize;
            let held = self.message + self.payload_left;
            largest = largest.max(held);
            // A control frame can arrive between the fragments of a message.
            if matches!(header.opcode, OpCode::Data(_)) {
                self.message = if header.is_final { 0 } else { held };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_size_includes_earlier_fragments_in_any_chunking() {
        let whole = [0x81, 2, 0xff, 0xff];
        let fragment = [0x01, 3, 0xff, 0xff, 0xff];
        let ping = [0x89, 1, 0xff];
        let announcement = [0x80, 126, 1, 0];
        let input = [&whole[..], &fragment, &ping, &announcement].concat();
        for size in 1..=input.len() {
            let mut frames = FrameSizes::default();
            let sizes = input.chunks(size).map(|chunk| frames.scan(chunk).unwrap());
            assert_eq!(sizes.max(), Some(3 + 256));
        }
    }
}
