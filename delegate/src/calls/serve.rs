//! The other end of calls: answers for a home, one stream at a time.

use std::sync::Arc;

use meridian_home::{CallError, Home};

use super::{ReadIndexBatcher, convert, policy, range, streaming, unary};
use crate::link::{
    StreamKind, RecvStream, SendStream, StreamError,
    wire::{CallResponse, AuthStatus, answer},
};

/// Answers one stream that carries a call for `home`; read indexes go through `shared`. Returns when
/// it is answered, or its client has dropped it. Other kinds of streams are given up.
pub async fn serve(kind: StreamKind, send: SendStream, recv: RecvStream, home: Arc<dyn Home>, shared: &ReadIndexBatcher) {
    let home = home.as_ref();
    let served = match kind {
        StreamKind::UnaryCall => unary::serve(home, send, recv).await,
        StreamKind::StreamingCall => streaming::serve(home, send, recv).await,
        StreamKind::FollowRange => range::serve(home, send, recv).await,
        StreamKind::AuthPolicy => policy::serve(home, send, recv).await,
        StreamKind::ReadIndex | StreamKind::RegionReadIndex | StreamKind::OwnReadIndex => {
            let told = async {
                let header = shared.read_index().await?;
                Ok(answer::Body::ReadIndex(convert::home_facts(header)))
            };
            tell(send, recv, told).await
        }
        StreamKind::AuthEnabled => {
            let told = async {
                let yes = home.auth_enabled().await?;
                Ok(answer::Body::AuthStatus(AuthStatus { enabled: yes }))
            };
            tell(send, recv, told).await
        }
        StreamKind::Describe => {
            let told = async {
                let description = convert::home_description(home.describe());
                Ok(answer::Body::Description(description))
            };
            tell(send, recv, told).await
        }
        StreamKind::Control
        | StreamKind::Log
        | StreamKind::Snapshot
        | StreamKind::Status
        | StreamKind::StatusAll
        | StreamKind::Instance
        | StreamKind::Spool => {
            tracing::debug!(?kind, "no call is made by a stream of this kind");
            Ok(())
        }
    };
    if let Err(error) = served {
        tracing::trace!(?kind, %error, "a call ended without its answer");
    }
}

async fn tell(
    mut send: SendStream,
    mut recv: RecvStream,
    told: impl Future<Output = Result<answer::Body, CallError>>,
) -> Result<(), StreamError> {
    let stopped = send.stopped();
    let told = tokio::select! {
        told = told => told,
        gone = stopped => return Err(gone),
    };
    let body = told.unwrap_or_else(|error| answer::Body::Failure(convert::failure(&error)));
    send.message(&CallResponse::from(body)).await?;
    send.finish();
    recv.consume_end();
    Ok(())
}
