//! Maps all errors to gRPC statuses.
//!
//! Clients match on both code and text, so errors that etcd or grpc-go also have use their exact words.
//! All other messages start with `meridian: `.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_engine::AdmitError;
use meridian_etcd_api::EtcdError;
use meridian_home::CallError;
use meridian_runtime::limits::LimitExceeded;
use tonic::{Code, metadata::MetadataMap};

/// The status of a failed call.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) message: Cow<'static, str>,
    /// The home's trailers, if the home rejected the call.
    metadata: Option<Box<HeaderMap>>,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            message: message.into(),
            metadata: None,
        }
    }

    pub(crate) fn deadline() -> Self {
        Self::new(Code::DeadlineExceeded, "context deadline exceeded")
    }

    pub(crate) fn missing_request() -> Self {
        Self::new(Code::Unknown, "EOF")
    }

    pub(crate) fn malformed_response() -> Self {
        let text = "meridian: the home cluster sent a malformed response";
        Self::new(Code::Internal, text)
    }

    pub(crate) fn malformed_request(error: prost::DecodeError) -> Self {
        Self::undecodable("error unmarshalling request", &error)
    }

    pub(crate) fn malformed_stream_request(error: prost::DecodeError) -> Self {
        Self::undecodable("failed to unmarshal the received message", &error)
    }

    fn undecodable(problem: &str, error: &prost::DecodeError) -> Self {
        let mut reason = error.to_string();
        if reason.contains("underflow") {
            reason = "unexpected EOF".to_owned();
        }
        Self::new(Code::Internal, format!("grpc: {problem}: {reason}"))
    }

    pub(crate) fn is(&self, error: EtcdError) -> bool {
        self.message == error.message()
    }

    /// Returns `grpc-status`, `grpc-message` and the home's metadata.
    pub(crate) fn into_trailers(self) -> HeaderMap {
        let mut trailers = *self.metadata.unwrap_or_default();
        trailers.insert("grpc-status", HeaderValue::from(self.code as i32));
        if !self.message.is_empty() {
            trailers.insert("grpc-message", percent_encode(&self.message));
        }
        trailers
    }
}

/// Fails with grpc-go's error if a message, described by `what`, is longer than `limit`.
pub(crate) fn check_size(what: &str, len: usize, limit: usize) -> Result<(), Failure> {
    if len > limit {
        let text = format!("grpc: {what} larger than max ({len} vs. {limit})");
        return Err(Failure::new(Code::ResourceExhausted, text));
    }
    Ok(())
}

fn percent_encode(message: &str) -> HeaderValue {
    let mut text = String::with_capacity(message.len());
    for byte in message.bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
            _ => text += &format!("%{byte:02X}"),
        }
    }
    HeaderValue::from_str(&text).expect("printable ASCII is a valid header value")
}

/// Returns the headers or trailers of the home that are passed on to the client.
pub(crate) fn forwarded_headers(metadata: MetadataMap) -> HeaderMap {
    let mut headers = metadata.into_headers();
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        headers.remove(name);
    }
    headers
}

pub(crate) fn is_hop_by_hop(name: &HeaderName) -> bool {
    match name.as_str() {
        "te" | "content-type" | "content-length" | "user-agent" | "host" | "date" | "server"
        | "connection" | "trailer" | "transfer-encoding" => true,
        name => name.starts_with("grpc-"),
    }
}

impl From<EtcdError> for Failure {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.message())
    }
}

impl From<LimitExceeded> for Failure {
    fn from(_: LimitExceeded) -> Self {
        EtcdError::TOO_MANY_REQUESTS.into()
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self {
            metadata: Some(Box::new(forwarded_headers(error.metadata))),
            ..Self::new(error.code, error.message)
        }
    }
}

impl From<AdmitError> for Failure {
    fn from(error: AdmitError) -> Self {
        match error {
            AdmitError::Incomplete
            | AdmitError::TooStale { .. }
            | AdmitError::NotReached { .. }
            | AdmitError::EpochUnknown { .. } => Self::new(Code::Unavailable, error.to_string()),
            AdmitError::Lost(lost) => Self::new(Code::FailedPrecondition, lost.to_string()),
            AdmitError::Home(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_percent_encoded() {
        let trailers = Failure::new(Code::Unavailable, "100% of ü\n").into_trailers();
        assert_eq!(trailers["grpc-status"], "14");
        assert_eq!(trailers["grpc-message"], "100%25 of %C3%BC%0A");
    }
}
