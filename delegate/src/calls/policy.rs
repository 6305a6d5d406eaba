//! Transfers the home's users and read permissions from a hub to a node.

use std::time::Duration;

use meridian_home::{
    CallError, Home,
    cluster::{AuthPolicy, PolicyRequest},
};
use prost::Message;

use super::{caller::Caller, convert};
use crate::link::{
    StreamKind, FrameBuffer, RecvStream, SendStream, StreamError,
    wire::{CallResponse, Success, answer},
};

/// How long a node may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests the policy once. The caller sets the timeout and retries.
pub(super) async fn fetch(
    caller: &Caller,
    request: PolicyRequest,
) -> Result<AuthPolicy, CallError> {
    let (_link, mut send, mut recv) = caller.open(StreamKind::AuthPolicy, None).await?;
    let lost = |_: StreamError| CallError::connection_lost();
    send.message(&request).await.map_err(lost)?;
    send.finish();
    let CallResponse { body } = recv.message().await.map_err(lost)?;
    if let Some(answer::Body::Failure(failure)) = body {
        return Err(convert::call_error(failure));
    }
    let frame = recv.frame().await.map_err(lost)?;
    recv.consume_end();
    let policy = frame.and_then(|frame| AuthPolicy::decode(frame).ok());
    policy.ok_or_else(CallError::connection_lost)
}

/// Answers one request.
pub(super) async fn serve(
    home: &dyn Home,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let request = recv.message_within(REQUEST_TIMEOUT).await?;
    let policy = tokio::select! {
        policy = home.auth_policy(request) => policy,
        gone = send.stopped() => return Err(gone),
    };
    let head = |body: answer::Body| FrameBuffer::new().message(&CallResponse::from(body));
    let parts = match policy {
        Ok(policy) => {
            head(answer::Body::Success(Success::default())).frame(policy.encode_to_vec().into())
        }
        Err(error) => head(answer::Body::Failure(convert::failure(&error))),
    };
    send.frames(parts).await?;
    send.finish();
    recv.consume_end();
    Ok(())
}
