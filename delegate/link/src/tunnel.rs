//! A byte stream inside a link. With it, a node that reaches the home's hub in any way also gets revocations.

use bytes::BytesMut;
use meridian_runtime::connect::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::stream::{RecvStream, SendStream, TUNNEL_FRAME_BYTES};

/// Returns one end of a tunnel, and the task that carries its bytes until either end is dropped.
pub(crate) fn open(
    mut send: SendStream,
    mut recv: RecvStream,
) -> (Stream, impl Future<Output = ()>) {
    let (outer, inner) = tokio::io::duplex(TUNNEL_FRAME_BYTES);
    let (mut reader, mut writer) = tokio::io::split(inner);
    let sending = async move {
        loop {
            let mut frame = BytesMut::with_capacity(TUNNEL_FRAME_BYTES);
            if !matches!(reader.read_buf(&mut frame).await, Ok(1..)) {
                return send.finish();
            }
            if send.frame(frame.freeze()).await.is_err() {
                return;
            }
        }
    };
    let receiving = async move {
        while let Ok(Some(frame)) = recv.frame().await {
            // If this end has been dropped, its last bytes still have to be sent.
            let _ = writer.write_all(&frame).await;
        }
    };
    let carrying = async {
        tokio::select! {
            () = sending => {}
            () = receiving => {}
        }
    };
    (Box::new(outer), carrying)
}
