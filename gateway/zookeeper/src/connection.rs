//! The socket of one client: framing, flow control and timeouts.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::OptionFuture;
use meridian_runtime::{accept::Connection, limits::Resource};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{sleep, timeout},
};

use crate::{
    admin,
    connection_handle::{ConnectionHandle, Output, Phase, UNCHARGED_BYTES},
    frontend::Frontend,
    handshake::{self, Mode, Registration},
    jute::{Raw, decode, encode_frame},
    node::Session,
    pipeline::{Frame, Pipeline, WaitReason},
    proto::{ConnectResponse, Error},
    state::EXPIRY_DELAY,
    writer::POLL_INTERVAL,
};

/// Maximum time for the first message, and for the reply to it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_BYTES_MAX: u32 = 1024;

/// How long a closing connection discards input. Unread input would reset the connection, and the
/// client could lose the last reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The socket is not read while this many bytes of requests are queued.
const QUEUED_BYTES: usize = 1 << 20;

/// Read sizes for a quiet connection and for a busy one.
const READ_BYTES_MIN: usize = 1024;
const READ_BYTES_MAX: usize = 64 << 10;

const TICK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn serve(frontend: &Frontend, mut client: Connection) {
    // The protocol has no error for too many connections.
    if !client.account.is_rejected() && dispatch(frontend, &mut client).await.is_some() {
        let linger = async {
            client.stream.shutdown().await?;
            tokio::io::copy(&mut client.stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(LINGER_TIMEOUT, linger).await;
    }
}

/// Serves a four-letter word or a session. Returns `None` if the connection must be dropped at once.
async fn dispatch(frontend: &Frontend, client: &mut Connection) -> Option<()> {
    let length = timeout(HANDSHAKE_TIMEOUT, client.stream.read_u32())
        .await
        .ok()?
        .ok()?;
    if length > HANDSHAKE_BYTES_MAX {
        let word = length.to_be_bytes();
        let text = Box::pin(admin::four_letter_word(
            frontend,
            str::from_utf8(&word).ok()?,
        ))
        .await?;
        let _charge = client
            .account
            .charge(
                Resource::ResponseBytes,
                text.len().saturating_sub(UNCHARGED_BYTES),
            )
            .ok()?;
        return send_first_reply(client, text.as_bytes()).await;
    }
    let mut message = vec![0; length as usize];
    timeout(HANDSHAKE_TIMEOUT, client.stream.read_exact(&mut message))
        .await
        .ok()?
        .ok()?;
    let mut message = Bytes::from(message);
    let request = decode(&mut message).ok()?;
    let read_only_flag = decode::<bool>(&mut message).ok();
    let mode = if read_only_flag == Some(true) {
        Mode::AllowsReadOnly
    } else {
        Mode::RequiresReadWrite
    };
    let (registration, response) =
        match Box::pin(handshake::open(frontend, client, request, mode)).await {
            Ok((registration, response)) => (Some(registration), response),
            Err(Error::SessionExpired) => (
                None,
                ConnectResponse {
                    protocol_version: 0,
                    timeout_ms: 0,
                    session: 0,
                    password: vec![0; 16].into(),
                },
            ),
            Err(_) => return None,
        };
    if let Some(Registration { conn, .. }) = &registration
        && take_output(frontend, conn).is_err()
    {
        return None;
    }
    let read_only = registration
        .as_ref()
        .is_some_and(|registration| registration.mode == Mode::ReadOnly);
    let mut out = Vec::new();
    encode_frame(
        (
            response,
            Raw(read_only_flag.map(|_| u8::from(read_only)).as_slice()),
        ),
        &mut out,
    );
    send_first_reply(client, &out).await?;
    match registration {
        Some(registration) => serve_session(frontend, client, &registration).await,
        None => Some(()),
    }
}

async fn send_first_reply(client: &mut Connection, bytes: &[u8]) -> Option<()> {
    timeout(HANDSHAKE_TIMEOUT, send(&mut client.stream, bytes, &mut 0))
        .await
        .ok()?
        .ok()
}

/// Writes and flushes `bytes`. Cancel safe, because `sent` records the progress.
async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    sent: &mut usize,
) -> std::io::Result<()> {
    while *sent < bytes.len() {
        match stream.write(&bytes[*sent..]).await? {
            0 => return Err(std::io::ErrorKind::WriteZero.into()),
            written => *sent += written,
        }
    }
    stream.flush().await
}

async fn serve_session(
    frontend: &Frontend,
    client: &mut Connection,
    registration: &Registration<'_>,
) -> Option<()> {
    let conn = &registration.conn;
    let mode = registration.mode;
    let (mut reader, mut writer) = tokio::io::split(&mut client.stream);
    let mut pipeline = Pipeline::new(frontend, conn, mode);
    let mut input = Input {
        buffer: BytesMut::new(),
        read_size: READ_BYTES_MIN,
        request_bytes_max: frontend.config.settings.max_request_bytes as usize,
        ended: false,
    };
    let mut charge = conn.account.empty_charge(Resource::RequestBytes);
    let mut output = Output::new(&conn.account);
    let mut sent = 0;
    let mut sync = None;
    let mut tick = pin!(sleep(TICK_INTERVAL));
    let mut draining = pin!(client.draining.cancelled());
    loop {
        let oldest = pipeline.waiting_since();
        let wait_reason = if sync.is_some() {
            WaitReason::Sync
        } else {
            pipeline.run().await
        };
        if wait_reason == WaitReason::Sync && sync.is_none() {
            sync = Some(Box::pin(frontend.sync()));
        }
        let phase = conn.shared.lock().phase;
        let mut must_poll = matches!(wait_reason, WaitReason::Replica | WaitReason::FailoverGrace);
        if phase == Phase::Aborted {
            return None;
        } else if output.bytes.is_empty() {
            match take_output(frontend, conn) {
                Ok(taken) if !taken.bytes.is_empty() => {
                    let latency = oldest.map(|received| received.elapsed());
                    frontend.traffic.lock().record_sent(taken.messages, latency);
                    let shared = &mut *conn.shared.lock();
                    shared.traffic.record_sent(taken.messages, latency);
                    shared.last_opcode = pipeline.last_opcode;
                    output = taken;
                }
                Ok(_)
                    if phase == Phase::Closing
                        || (input.ended && wait_reason == WaitReason::Idle) =>
                {
                    return Some(());
                }
                Ok(_) => {}
                Err(overdue) if overdue > conn.timeout / 3 => return None,
                Err(_) => must_poll = true,
            }
        }
        charge
            .resize((pipeline.queued_bytes + input.buffer.len()).saturating_sub(UNCHARGED_BYTES))
            .ok()?;
        let may_read = !input.ended && pipeline.queued_bytes < QUEUED_BYTES;
        tokio::select! {
            biased;
            () = &mut tick => {
                if matches!(wait_reason, WaitReason::Writes | WaitReason::Sync | WaitReason::FailoverGrace) {
                    pipeline.answer_delayed_pings();
                }
                let is_silent = conn.shared.lock().last_contact.elapsed() > conn.timeout;
                let must_reconnect = match mode {
                    Mode::RequiresReadWrite => frontend.writer.must_disconnect(),
                    Mode::AllowsReadOnly => false,
                    // The client can write again after it has reconnected.
                    Mode::ReadOnly => !frontend.writer.is_cut_off(),
                };
                if pipeline.is_stuck() || pipeline.is_revoked() || is_silent || must_reconnect {
                    return None;
                }
                tick.as_mut().reset((Instant::now() + TICK_INTERVAL).into());
            }
            Some(synced_at) = OptionFuture::from(sync.as_mut()) => (pipeline.synced_at, sync) = (Some(synced_at), None),
            count = input.read(&mut reader, &mut pipeline), if may_read => {
                let count = count?;
                if count > 0 {
                    frontend.traffic.lock().received += count;
                    let shared = &mut *conn.shared.lock();
                    shared.traffic.received += count;
                    shared.last_contact = Instant::now();
                }
            }
            // Polled after the read, so that a long run of replies does not starve the client's pings.
            result = send(&mut writer, &output.bytes, &mut sent), if !output.bytes.is_empty() => {
                result.ok()?;
                (output, sent) = (Output::new(&conn.account), 0);
                if !input.ended && !may_read {
                    // Reading is paused, so the client's pings stay in the socket. Count the completed
                    // send as contact instead.
                    conn.shared.lock().last_contact = Instant::now();
                }
            }
            () = conn.changed.notified() => {}
            () = &mut draining, if !input.ended => input.ended = true,
            () = async { sleep(POLL_INTERVAL).await }, if must_poll => {}
        }
    }
}

/// Takes the queued output, or returns by how much the gateway's heartbeat is overdue.
///
/// After each message that it receives, a client assumes that its ephemeral nodes will exist for
/// another two thirds of its session timeout. Other gateways expire the session if this gateway's
/// heartbeats stop, so output is withheld if that could happen within this period.
fn take_output(frontend: &Frontend, conn: &ConnectionHandle) -> Result<Output, Duration> {
    let journal = frontend.state.journal.read();
    match frontend
        .state
        .heartbeat_age()
        .checked_sub(EXPIRY_DELAY + conn.timeout / 3)
    {
        Some(overdue)
            if Session::load(&journal.store, conn.session)
                .is_some_and(|own| own.ephemerals > 0) =>
        {
            Err(overdue)
        }
        _ => match &mut *conn.shared.lock() {
            shared if shared.phase == Phase::Aborted => Err(Duration::MAX),
            shared => Ok(std::mem::replace(
                &mut shared.output,
                Output::new(&conn.account),
            )),
        },
    }
}

struct Input {
    buffer: BytesMut,
    read_size: usize,
    request_bytes_max: usize,
    ended: bool,
}

impl Input {
    /// Reads once and queues the complete frames. Returns their number, or `None` for an invalid
    /// frame. Cancel safe.
    async fn read(
        &mut self,
        socket: &mut (impl AsyncReadExt + Unpin),
        pipeline: &mut Pipeline<'_>,
    ) -> Option<u64> {
        let buffer = &mut self.buffer;
        buffer.reserve(self.read_size);
        let length = socket
            .read_buf(&mut buffer.limit(self.read_size))
            .await
            .ok()?;
        self.ended = length == 0;
        self.read_size = (4 * length).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let now = Instant::now();
        let mut count = 0;
        let was_large = buffer.capacity() > UNCHARGED_BYTES;
        while let Some(prefix) = buffer.first_chunk() {
            let length = Some(u32::from_be_bytes(*prefix) as usize)
                .filter(|length| *length <= self.request_bytes_max)?;
            let Some(body) = buffer.get(4..4 + length) else {
                break;
            };
            // Copied, so that a small frame does not keep a large buffer alive.
            pipeline.push(Frame::parse(Bytes::copy_from_slice(body), now)?);
            buffer.advance(4 + length);
            count += 1;
        }
        if was_large && count > 0 {
            *buffer = BytesMut::from(&buffer[..]);
        }
        Some(count)
    }
}
