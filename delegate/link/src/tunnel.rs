//! A tunnel: a byte stream that runs inside a stream of a link (a QUIC connection between nodes).
//!
//! A node uses a tunnel for its requests about the installation when it cannot reach the hub's TCP port. So any node that
//! has a link to the home's hub, and can therefore serve clients, also receives revocations.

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
            // Ignore the error. If the local end has been dropped, `sending` must keep running to deliver that end's last bytes.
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
