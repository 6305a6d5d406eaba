//! Maps gRPC requests to calls, and their results to HTTP/2 responses.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, StatusCode, Version, header, request::Parts};
use hyper::body::Incoming;
use meridian_etcd_api::{Method, Shape};
use tonic::Code;

use crate::{
    body::{MESSAGE_BYTES_MAX, MessageReader, Response, ResponseBody, with_header},
    call::{Call, Connection, Reply},
    failure::Failure,
    health,
    metadata::CallOptions,
    route,
};

const GRPC: &str = "application/grpc";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";

type GrpcResult = Result<Reply<ResponseBody>, Failure>;

pub(crate) fn is_grpc(version: Version, headers: &HeaderMap) -> bool {
    let is_grpc = |value: &HeaderValue| value.as_bytes().starts_with(GRPC.as_bytes());
    version == Version::HTTP_2 && headers.get(header::CONTENT_TYPE).is_some_and(is_grpc)
}

pub(crate) async fn handle(client: &Arc<Connection>, parts: &Parts, body: Incoming) -> Response {
    let mut response = match serve(client, parts, body).await {
        Ok(reply) => {
            let mut response = Response::new(reply.body);
            *response.headers_mut() = reply.served_by.into_headers();
            response
        }
        Err(failure) => trailers_only(failure),
    };
    if parts.method != http::Method::POST {
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    }
    // etcd echoes a subtype such as `+proto`.
    let kind = match parts.headers.get(header::CONTENT_TYPE) {
        Some(kind) if kind != GRPC => kind.clone(),
        _ => const { HeaderValue::from_static(GRPC) },
    };
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Returns the response to a call that fails before its first message.
pub(crate) fn trailers_only(failure: Failure) -> Response {
    let mut response = Response::new(ResponseBody::Empty);
    *response.headers_mut() = failure.into_trailers();
    with_header(response, header::CONTENT_TYPE, GRPC)
}

async fn serve(connection: &Arc<Connection>, parts: &Parts, body: Incoming) -> GrpcResult {
    if parts.method != http::Method::POST {
        let method = parts.method.as_str();
        let text = format!("Received a HEADERS frame with :method {method:?} which should be POST");
        return Err(Failure::new(Code::Internal, text));
    }
    let options = CallOptions::parse(&parts.headers)?;
    let reader = |limit| MessageReader::new(body, options.gzip, limit);
    let Some(method) = Method::from_path(parts.uri.path()) else {
        let reader = reader(MESSAGE_BYTES_MAX);
        return Box::pin(serve_health(connection, parts.uri.path(), reader)).await;
    };
    let call = Call {
        connection,
        method,
        options: &options,
        headers: &parts.headers,
    };
    if method.shape() == Shape::Unary {
        let limit = call.frontend().api.max_message_bytes();
        let message = reader(limit).single().await?;
        let reply = route::unary(&call, message).await?;
        return Ok(reply.map(ResponseBody::Message));
    }
    let requests = reader(MESSAGE_BYTES_MAX).into_stream();
    let reply = Box::pin(route::stream(&call, requests)).await?;
    Ok(reply.map(ResponseBody::Stream))
}

async fn serve_health(
    connection: &Connection,
    path: &str,
    mut reader: MessageReader<Incoming>,
) -> GrpcResult {
    let frontend = &connection.frontend;
    let engine = connection.engine();
    let body = match path {
        HEALTH_CHECK => ResponseBody::Message(health::grpc_check(engine, reader.single().await?)?),
        HEALTH_WATCH => {
            let message = frontend.unless_draining(reader.single()).await?;
            ResponseBody::Stream(health::grpc_watch(frontend, message)?)
        }
        _ => return Err(Failure::new(Code::Unimplemented, unknown_path(path))),
    };
    Ok(Reply::local(engine, body))
}

/// Returns grpc-go's error text.
fn unknown_path(path: &str) -> String {
    let Some((service, method)) = path.strip_prefix('/').and_then(|p| p.rsplit_once('/')) else {
        return format!("malformed method name: {path:?}");
    };
    let mut paths = Method::ALL.iter().map(|m| m.path()).chain([HEALTH_CHECK]);
    if paths.any(|known| known.split('/').nth(1) == Some(service)) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_path_errors_match_grpc_go() {
        let cases = [
            (
                "/etcdserverpb.KV/Nope",
                "unknown method Nope for service etcdserverpb.KV",
            ),
            (
                "/grpc.health.v1.Health/List",
                "unknown method List for service grpc.health.v1.Health",
            ),
            ("/etcdserverpb.K/Range", "unknown service etcdserverpb.K"),
            ("/a/b/c", "unknown service a/b"),
            ("/nope", "malformed method name: \"/nope\""),
        ];
        for (path, text) in cases {
            assert_eq!(unknown_path(path), text);
        }
    }
}
