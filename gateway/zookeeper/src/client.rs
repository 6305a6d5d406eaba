//! A minimal ZooKeeper client for imports, tests and benchmarks. It neither pings nor reconnects.

use std::{io, time::Duration};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::{
    jute::{Decode, Malformed, decode, encode_frame},
    proto::{ClientRequest, ConnectRequest, ConnectResponse, EVENT_XID, Error, ReplyHeader},
};

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const FRAME_BYTES_MAX: u32 = 256 << 20;
const PREALLOCATE_BYTES_MAX: usize = 64 << 10;

/// A plaintext or TLS connection.
pub trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

impl From<Malformed> for io::Error {
    fn from(error: Malformed) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The reply to a request.
#[derive(Clone, Debug)]
pub struct Response {
    /// The xid, the zxid and the error code.
    pub header: ReplyHeader,
    /// The encoded result.
    pub body: Bytes,
    /// The length of [`Client::events`] when this reply arrived.
    pub events_before: usize,
}

impl Response {
    /// Decodes the result. Fails if the server returned an error.
    pub fn parse<T: Decode>(&self) -> io::Result<T> {
        match self.header.error {
            0 => Ok(decode(&mut self.body.clone())?),
            code if code == Error::SaslRequired as i32 => {
                Err(io::Error::other("the server requires a SASL login"))
            }
            code => Err(io::Error::other(format!("ZooKeeper error {code}"))),
        }
    }
}

/// One connection to a server.
pub struct Client {
    stream: BufReader<Box<dyn Transport>>,
    xid: i32,
    /// The request that resumes this session. Its timeout is zero if the session has expired.
    pub session: ConnectRequest,
    /// Whether the server is in read-only mode.
    pub read_only: bool,
    /// The type and path of each watch event received so far.
    pub events: Vec<(i32, String)>,
}

impl Client {
    /// Opens or resumes a session.
    pub async fn connect(
        stream: impl Transport + 'static,
        request: ConnectRequest,
        allow_read_only: bool,
    ) -> io::Result<Self> {
        let mut stream = BufReader::new(Box::new(stream) as Box<dyn Transport>);
        let mut out = Vec::new();
        encode_frame((&request, allow_read_only), &mut out);
        write(&mut stream, &out).await?;
        let (
            ConnectResponse {
                timeout_ms,
                session,
                password,
                ..
            },
            read_only,
        ) = decode(&mut read_frame(&mut stream).await?)?;
        let session = ConnectRequest {
            timeout_ms,
            session,
            password,
            ..request
        };
        Ok(Self {
            stream,
            xid: 0,
            session,
            read_only,
            events: Vec::new(),
        })
    }

    /// Sends one request and waits for its reply.
    pub async fn call(&mut self, request: ClientRequest) -> io::Result<Response> {
        Ok(self.pipeline(&[request]).await?.remove(0))
    }

    /// Sends all requests at once and waits for their replies.
    pub async fn pipeline(&mut self, requests: &[ClientRequest]) -> io::Result<Vec<Response>> {
        let mut out = Vec::new();
        for request in requests {
            self.xid = self.xid % i32::MAX + 1;
            encode_frame((self.xid, request), &mut out);
        }
        self.exchange(&out, requests.len()).await
    }

    /// Sends raw bytes and waits for `count` replies.
    pub async fn exchange(&mut self, bytes: &[u8], count: usize) -> io::Result<Vec<Response>> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let receive = async {
            let mut responses = Vec::new();
            while responses.len() < count {
                let mut body = read_frame(&mut reader).await?;
                let header: ReplyHeader = decode(&mut body)?;
                self.session.last_zxid = self.session.last_zxid.max(header.zxid);
                if header.xid == EVENT_XID {
                    self.events.push(decode_event(body)?);
                } else {
                    responses.push(Response {
                        header,
                        body,
                        events_before: self.events.len(),
                    });
                }
            }
            Ok(responses)
        };
        Ok(tokio::try_join!(write(&mut writer, bytes), receive)?.1)
    }

    /// Returns the oldest event in `events`, or waits for one. No reply may be outstanding.
    pub async fn next_event(&mut self) -> io::Result<(i32, String)> {
        if !self.events.is_empty() {
            return Ok(self.events.remove(0));
        }
        let mut body = read_frame(&mut self.stream).await?;
        ReplyHeader::decode(&mut body)?;
        Ok(decode_event(body)?)
    }
}

fn decode_event(mut body: Bytes) -> Result<(i32, String), Malformed> {
    let ((kind, _state), path): ((i32, i32), String) = decode(&mut body)?;
    Ok((kind, path))
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let read = async {
        let length = Some(stream.read_u32().await?).filter(|length| *length <= FRAME_BYTES_MAX);
        let length = length.ok_or(Malformed)? as usize;
        let mut frame = Vec::with_capacity(length.min(PREALLOCATE_BYTES_MAX));
        if stream.take(length as u64).read_to_end(&mut frame).await? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(frame.into())
    };
    tokio::time::timeout(REPLY_TIMEOUT, read).await?
}
