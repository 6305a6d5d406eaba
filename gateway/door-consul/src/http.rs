//! Consul's HTTP API on its port.
//!
//! Owns connections, the form of a request and of an answer, and which handler takes which path.
//! Invariants: every answer has Consul's headers; a request's body and a client's wait are bounded;
//! a client that leaves ends its wait. What an endpoint means, [`crate::api`] knows.

mod answer;
mod ask;
mod gzip;
mod read;
mod route;

use std::{convert::Infallible, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{Method, Request, Response, body::Incoming, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_runtime::{
    TaskGroup,
    accept::{self, Acceptor, Limits},
    browser::Verdict,
    tls,
};
use tokio::net::TcpListener;

use crate::{clients::Clients, door::Door};

pub(crate) use answer::{Answer, Refusal};
pub(crate) use ask::Ask;
pub(crate) use read::{Effective, Mode, Shown, admitted, headed, read};

/// Client connections at one time: each at rest is a task and a socket, some 20 KiB, 320 MiB in
/// all. A blocking query keeps one.
const CONNECTIONS_MAX: usize = 16_384;

/// Of these one client's: there is room for the others, and for the region's gateways.
const CONNECTIONS_OF_ONE: usize = CONNECTIONS_MAX / 4;

/// Bytes of a request's body, above which nothing of Consul's API goes: a value of 512 KiB in a
/// transaction is base64, and there is room for JSON around it.
const BODY_BYTES_MAX: usize = 2 << 20;

/// How long an HTTP client may take for a request's headers, and for its body.
const HEADER_DEADLINE: Duration = Duration::from_secs(30);
const BODY_DEADLINE: Duration = Duration::from_secs(30);

/// How long a client may leave an answer unread before its connection is ended.
const UNREAD_DEADLINE: Duration = Duration::from_secs(60);

/// Opens the port.
pub(crate) fn serve(listener: TcpListener, door: &Arc<Door>, tasks: &TaskGroup) -> Acceptor {
    let limits = Limits {
        connections: CONNECTIONS_MAX,
    };
    let door = Arc::clone(door);
    let clients = Clients::new(CONNECTIONS_OF_ONE);
    accept::serve("http", listener, limits, tasks, move |accepted| {
        let (seat, door) = (clients.enter(accepted.peer.ip()), Arc::clone(&door));
        async move {
            if seat.is_some() {
                connect(accepted, door).await;
            }
        }
    })
}

async fn connect(accepted: accept::Connection, door: Arc<Door>) {
    let accept::Connection {
        stream,
        peer,
        draining,
    } = accepted;
    // The kernel sees who takes nothing, without a timer for each write.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(UNREAD_DEADLINE));
    let tls = door.config.tls.clone();
    let service = service_fn(move |request| answer(Arc::clone(&door), peer.ip(), request));
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_DEADLINE)
        // Some clients look for headers by the letter.
        .title_case_headers(true)
        .half_close(false);
    tls::serve(tls.as_deref(), stream, |stream, _| async move {
        let mut serving = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
        let ended = tokio::select! {
            ended = serving.as_mut() => ended,
            () = draining.cancelled() => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        };
        if let Err(error) = ended {
            tracing::trace!(%error, "connection ended");
        }
    })
    .await;
}

async fn answer(
    door: Arc<Door>,
    peer: std::net::IpAddr,
    request: Request<Incoming>,
) -> Result<Response<Full<bytes::Bytes>>, Infallible> {
    let (parts, body) = request.into_parts();
    let cors = match door.config.browsers.check(&parts) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return Ok(response.map(Full::new)),
    };
    let small = parts.method != Method::HEAD && gzip::is_taken(&parts.headers);
    let ask = match taken(body).await {
        Ok(body) => Ask::new(&parts, body, peer),
        Err(refusal) => Err(refusal),
    };
    let (answer, pretty) = match ask {
        Err(refusal) => (refusal.answer(), false),
        Ok(ask) => {
            door.note_client();
            let pretty = ask.has("pretty");
            (route::answer(&door, ask).await, pretty)
        }
    };
    let response = cors.apply(answer.response(&door, pretty));
    Ok(match small {
        true => gzip::packed(response).await,
        false => response,
    })
}

async fn taken(body: Incoming) -> Result<bytes::Bytes, Refusal> {
    let limited = Limited::new(body, BODY_BYTES_MAX).collect();
    match tokio::time::timeout(BODY_DEADLINE, limited).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Refusal::too_large(BODY_BYTES_MAX)),
        Ok(Err(_)) => Err(Refusal::bad("the request's body ended early")),
        Err(_) => Err(Refusal::bad("the request's body did not arrive in time")),
    }
}
