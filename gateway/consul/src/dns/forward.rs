//! Questions about other domains, passed on to resolvers as they came.
//!
//! Invariants: bounded in number and time; a reply counts only if it comes from who was asked and has
//! the id that was sent, which is drawn anew for each question.

use std::{
    future::Future,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::RData,
};
use meridian_runtime::limits::{Account, Resource};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{
    metrics,
    packet::{Request, Transport, without_records},
};

/// The longest reply there can be.
const REPLY_BYTES_MAX: usize = 65_535;

/// Where other names are looked up.
#[derive(Clone, Debug)]
pub struct Resolvers {
    addresses: Arc<[SocketAddr]>,
    query_timeout: Duration,
}

impl Resolvers {
    /// These, asked one after the other, each for `patience`; none if there are none.
    pub fn new(addresses: &[SocketAddr], query_timeout: Duration) -> Option<Self> {
        (!addresses.is_empty()).then(|| Self {
            addresses: addresses.into(),
            query_timeout,
        })
    }

    /// Asks; the reply, SERVFAIL if nobody has one. None if too much is asked already: then who asked
    /// asks again.
    pub(super) fn forward(
        &self,
        account: &Arc<Account>,
        packet: &[u8],
        transport: Transport,
    ) -> Option<impl Future<Output = Option<Vec<u8>>> + Send + use<>> {
        let Ok(charge) = account.charge(Resource::DnsForwards, 1) else {
            metrics::forwarded("refused");
            return None;
        };
        let (addresses, query_timeout) = (Arc::clone(&self.addresses), self.query_timeout);
        let mut packet = packet.to_vec();
        Some(async move {
            let id = [*packet.first()?, *packet.get(1)?];
            let random_id = fastrand::u16(..).to_be_bytes();
            packet[..2].copy_from_slice(&random_id);
            let mut refused = None;
            for address in addresses.iter() {
                let pending = exchange(&packet, *address, transport);
                if let Ok(Some(mut reply)) = timeout(query_timeout, pending).await {
                    reply[..2].copy_from_slice(&id);
                    if has_failed(&reply) {
                        // The next may do better.
                        refused.get_or_insert(reply);
                        continue;
                    }
                    metrics::forwarded("answered");
                    return fit(reply, &packet, id, transport);
                }
            }
            drop(charge);
            metrics::forwarded("failed");
            packet[..2].copy_from_slice(&id);
            match refused {
                Some(reply) => fit(reply, &packet, id, transport),
                None => without_records(&packet, ResponseCode::ServFail),
            }
        })
    }

    /// Asks for the addresses behind the alias that a reply of ours ends with; the reply with them, if
    /// they are found and fit. None if there is nothing to ask, or too much is asked already.
    pub(super) fn resolve_alias(
        &self,
        account: &Arc<Account>,
        packet: &[u8],
        reply: &[u8],
        transport: Transport,
    ) -> Option<impl Future<Output = Option<Vec<u8>>> + Send + use<>> {
        let request = Request::parse(packet, transport).ok()?;
        let local = Message::from_vec(reply).ok()?;
        let RData::CNAME(alias) = &local.answers.last()?.data else {
            return None;
        };
        let kind = request.query.query_type();
        let mut question = Message::query();
        question.metadata.recursion_desired = true;
        question.add_query(Query::query(alias.0.clone(), kind));
        let pending = self.forward(account, &question.to_vec().ok()?, transport)?;
        let reply = reply.to_vec();
        Some(async move {
            let found = pending.await?;
            let combined =
                with_answers(local, &found).filter(|combined| combined.len() <= request.bytes_max());
            Some(combined.unwrap_or(reply))
        })
    }
}

/// A reply with the answers of another.
fn with_answers(mut reply: Message, other: &[u8]) -> Option<Vec<u8>> {
    let other = Message::from_vec(other).ok()?;
    reply.answers.extend(other.answers);
    reply.to_vec().ok()
}

/// Whether a resolver could not or would not answer.
fn has_failed(reply: &[u8]) -> bool {
    let code = ResponseCode::from_low(reply[3] & 0x0f);
    matches!(code, ResponseCode::ServFail | ResponseCode::Refused)
}

/// Replaces a recursor's response that is too large for UDP with a truncated one.
fn fit(reply: Vec<u8>, packet: &[u8], id: [u8; 2], transport: Transport) -> Option<Vec<u8>> {
    if transport == Transport::Tcp
        || reply.len() <= Request::parse(packet, transport).ok()?.bytes_max()
    {
        return Some(reply);
    }
    let mut truncated = without_records(packet, ResponseCode::NoError)?;
    truncated[..2].copy_from_slice(&id);
    Some(truncated)
}

async fn exchange(packet: &[u8], to: SocketAddr, transport: Transport) -> Option<Vec<u8>> {
    match transport {
        Transport::Udp => over_udp(packet, to).await,
        Transport::Tcp => over_tcp(packet, to).await,
    }
}

async fn over_udp(packet: &[u8], to: SocketAddr) -> Option<Vec<u8>> {
    let any: SocketAddr = match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await.ok()?;
    // Connected, so that nobody else's packets arrive.
    socket.connect(to).await.ok()?;
    socket.send(packet).await.ok()?;
    let mut reply = vec![0; REPLY_BYTES_MAX];
    loop {
        let length = socket.recv(&mut reply).await.ok()?;
        if length >= 12 && reply[..2] == packet[..2] && reply[2] & 0x80 != 0 {
            reply.truncate(length);
            return Some(reply);
        }
    }
}

async fn over_tcp(packet: &[u8], to: SocketAddr) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(to).await.ok()?;
    let length = u16::try_from(packet.len()).ok()?;
    stream
        .write_all(&[&length.to_be_bytes(), packet].concat())
        .await
        .ok()?;
    let length = stream.read_u16().await.ok()?;
    let mut reply = vec![0; usize::from(length)];
    stream.read_exact(&mut reply).await.ok()?;
    (reply.len() >= 12 && reply[..2] == packet[..2]).then_some(reply)
}

#[cfg(test)]
mod tests;
