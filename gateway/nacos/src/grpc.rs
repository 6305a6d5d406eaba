//! The gRPC port. A TCP connection is one client: its unary calls carry no other identity.

mod body;
mod requests;
mod session;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{Stream, StreamExt, stream};
use http::{HeaderValue, Request, Response, header};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_catalog::model::to_json;
use meridian_runtime::{
    accept::{self, Connection},
    browser::HEALTH_CHECK_HEADER,
    limits::{self, Executor, LimitExceeded},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::{
    body::{Body, Code},
    requests::Method,
    session::Session,
};
use crate::{
    call::{Call, Client, Gateway},
    error::{Kind, Result, ensure},
    wire::{Message, REQUEST_PATH, STREAM_PATH, Text},
};

/// As in Nacos, a silent client is probed, and loses its connection and its instances if it does not respond.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client that was asked to move keeps its connection. The other gateways may soon remove its instances.
const RESET_TIMEOUT: Duration = Duration::from_secs(3);

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
const STREAMS_MAX: u32 = 1024;
const HEADER_BYTES_MAX: u32 = 16 << 10;

pub(crate) async fn serve(gateway: Arc<Gateway>, connection: Connection) {
    let executor = Executor::new(connection.account.clone());
    let session = Session::new(
        Client::new(gateway, connection.account),
        connection.peer,
        connection.draining.child_token(),
    );
    let service = service_fn(|request: Request<Incoming>| {
        executor.expect_short(request.uri().path() == REQUEST_PATH);
        let own = session.clone();
        Box::pin(limits::serve(
            &session.client.account,
            request,
            reject,
            |request| handle(own, request),
        ))
    });
    let serving = http2::Builder::new(executor.clone())
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(connection.stream), service);
    executor
        .drive(accept::serve_http(serving, session.draining.clone()))
        .await;
}

fn respond(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        const { HeaderValue::from_static("application/grpc") },
    );
    response
}

fn reject(request: &Request<Incoming>, exceeded: LimitExceeded) -> Response<Body> {
    respond(match request.uri().path() {
        REQUEST_PATH => Body::Message(requests::failure(None, &exceeded.into())),
        _ => Body::Status(Code::ResourceExhausted, exceeded.to_string()),
    })
}

/// Not an `async fn`, which would keep the request's head.
fn handle(
    session: Arc<Session>,
    request: Request<Incoming>,
) -> impl Future<Output = Response<Body>> {
    let headers = request.headers();
    // A web page cannot send this content type without asking first.
    let is_grpc = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let path = [REQUEST_PATH, STREAM_PATH]
        .into_iter()
        .find(|known| *known == request.uri().path());
    let path = if is_grpc && !headers.contains_key(HEALTH_CHECK_HEADER) {
        path
    } else {
        None
    };
    let body = request.into_body();
    async move {
        respond(match path {
            Some(REQUEST_PATH) => Body::Message(unary(&session, body).await),
            Some(_) => Box::pin(set_up(session, body))
                .await
                .unwrap_or_else(|error| Body::Status(Code::InvalidArgument, error.message)),
            None => Body::Status(
                Code::Unimplemented,
                "this port serves only the gRPC methods of Nacos".to_owned(),
            ),
        })
    }
}

async fn receive(body: &mut Incoming, is_unary: bool) -> Result<Message> {
    let reading = async {
        let message = body::first_message(body).await;
        // A response before the end of the request would reset the stream.
        if is_unary {
            body::discard(body).await;
        }
        message
    };
    timeout(RECEIVE_TIMEOUT, reading)
        .await
        .map_err(|_| Kind::Unreadable.because("the request is incomplete"))?
}

async fn unary(session: &Session, mut body: Incoming) -> bytes::Bytes {
    let message = match receive(&mut body, true).await {
        Ok(message) => message,
        Err(error) => return requests::failure(None, &error),
    };
    let method = Method::find(&message.metadata.kind);
    let action = method.map_or("unknown", |method| method.request);
    let call = Call::new(
        &session.client,
        action,
        message.header("accessToken"),
        Some(Instant::now()),
    );
    let result = match method {
        Some(method) => method.run(session, &call, &message).await,
        None => Err(Kind::UnknownType.because(format!(
            "this gateway does not support the request {:?}",
            message.metadata.kind
        ))),
    };
    call.finish(&result);
    result.unwrap_or_else(|error| requests::failure(method, &error))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Setup {
    ability_table: Option<IgnoredAny>,
    labels: Option<Labels>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Labels {
    #[serde(rename = "Vipserver-Tag")]
    tag: Text,
}

/// Returns the stream of pushes. It ends with the client's stream, which has only acknowledgements: TCP loses no push.
async fn set_up(session: Arc<Session>, mut body: Incoming) -> Result<Body> {
    let message = receive(&mut body, false).await?;
    ensure!(
        message.metadata.kind == "ConnectionSetupRequest",
        Invalid,
        "the stream must start with a ConnectionSetupRequest"
    );
    let setup: Setup = message.fields()?;
    let acknowledgement = setup.ability_table.map(|_| {
        let fields = json!({"abilityTable": {"supportPersistentInstanceByGrpc": true}, "headers": {}, "module": "internal"});
        Message::new("SetupAckRequest", to_json(&fields)).frame()
    });
    let pushes = session.open(setup.labels.unwrap_or_default().tag.0);
    let pushes = stream::select(pushes, resets(session.clone()));
    let end = session
        .draining
        .clone()
        .run_until_cancelled_owned(async move { body::discard(&mut body).await });
    Ok(Body::Stream(
        stream::iter(acknowledgement)
            .chain(pushes.take_until(end))
            .boxed(),
    ))
}

/// Sends a client away while this gateway is isolated, because the others may be removing its instances.
///
/// Most clients follow a request. The rest move when the connection closes.
fn resets(session: Arc<Session>) -> impl Stream<Item = bytes::Bytes> {
    stream::unfold((session, false), |(session, was_asked)| async move {
        let isolation = &session.client.owners().isolation;
        if was_asked {
            sleep(RESET_TIMEOUT).await;
            if isolation.is_active() {
                session.draining.cancel();
                return None;
            }
        }
        isolation.time_to_move().await;
        let fields = json!({"module": "internal", "headers": {}, "requestId": "0"});
        let request = Message::new("ConnectResetRequest", to_json(&fields));
        Some((request.frame(), (session, true)))
    })
}
