//! Forwards queries for other domains to the configured recursors.
//!
//! Each query gets a new socket and a random id, which makes forged responses hard to match.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::RData,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::packet::{DnsRequest, Transport, empty_response};
use crate::{metrics, model::secure_random};

const REPLY_BYTES_MAX: usize = 65_535;

/// The DNS servers for other domains.
#[derive(Clone, Debug)]
pub struct Resolvers {
    addresses: Arc<[SocketAddr]>,
    query_timeout: Duration,
}

impl Resolvers {
    /// Returns `None` for an empty list. The servers are tried in order, each for `query_timeout`.
    pub fn new(addresses: &[SocketAddr], query_timeout: Duration) -> Option<Self> {
        (!addresses.is_empty()).then(|| Self {
            addresses: addresses.into(),
            query_timeout,
        })
    }

    /// Returns the first response that is neither SERVFAIL nor REFUSED. If there is none, returns the first
    /// response received, or SERVFAIL if no recursor responded.
    pub(super) async fn forward(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let request = DnsRequest::parse(query, transport).ok()?;
        let packet = [&secure_random::<2>(), &query[2..]].concat();
        let mut response = None;
        let mut outcome = "failed";
        for address in self.addresses.iter() {
            let Ok(Some(reply)) =
                timeout(self.query_timeout, exchange(&packet, *address, transport)).await
            else {
                continue;
            };
            if !matches!(
                ResponseCode::from_low(reply[3] & 0x0f),
                ResponseCode::ServFail | ResponseCode::Refused
            ) {
                (response, outcome) = (Some(reply), "ok");
                break;
            }
            response.get_or_insert(reply);
        }
        metrics::count_by(metrics::DNS_FORWARDED, "outcome", outcome);
        match response {
            Some(reply) if transport == Transport::Tcp || reply.len() <= request.bytes_max() => {
                Some([&query[..2], &reply[2..]].concat())
            }
            Some(_) => empty_response(query, ResponseCode::NoError),
            None => empty_response(query, ResponseCode::ServFail),
        }
    }

    /// Resolves the CNAME at the end of `reply` and appends the answers. Returns `None` if they do not fit.
    pub(super) async fn resolve_cname(
        &self,
        query: &[u8],
        reply: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let request = DnsRequest::parse(query, transport).ok()?;
        let mut reply = Message::from_vec(reply).ok()?;
        let RData::CNAME(alias) = &reply.answers.last()?.data else {
            return None;
        };
        let kind = request.query.query_type();
        let mut question = Message::query();
        question.metadata.recursion_desired = true;
        question.add_query(Query::query(alias.0.clone(), kind));
        let resolved = self.forward(&question.to_vec().ok()?, transport).await?;
        reply
            .answers
            .extend(Message::from_vec(&resolved).ok()?.answers);
        reply
            .to_vec()
            .ok()
            .filter(|reply| reply.len() <= request.bytes_max())
    }
}

async fn exchange(packet: &[u8], to: SocketAddr, transport: Transport) -> Option<Vec<u8>> {
    match transport {
        Transport::Udp => over_udp(packet, to).await,
        Transport::Tcp => over_tcp(packet, to).await,
    }
}

async fn over_udp(packet: &[u8], to: SocketAddr) -> Option<Vec<u8>> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
        .await
        .ok()?;
    // A connected socket drops packets from other sources.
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
    if reply.len() >= 12 && reply[..2] == packet[..2] {
        Some(reply)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::rr::{Name, Record, RecordType, rdata::A, rdata::CNAME};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Starts a resolver that always returns `code`.
    async fn resolver(code: ResponseCode) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = socket.local_addr().expect("an address");
        tokio::spawn(async move {
            let mut packet = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                let question = Message::from_vec(&packet[..length]).expect("a question");
                let name = question.queries[0].name().clone();
                let mut reply = question.into_response();
                reply.metadata.response_code = code;
                if code == ResponseCode::NoError {
                    let data = RData::A(A(Ipv4Addr::new(192, 0, 2, 1)));
                    reply.add_answer(Record::from_rdata(name, 60, data));
                }
                let reply = reply.to_vec().expect("it encodes");
                let _ = socket.send_to(&reply, from).await;
            }
        });
        address
    }

    fn question(name: &str) -> Message {
        let mut question = Message::query();
        question.metadata.id = 4711;
        let name = Name::from_ascii(name).expect("a name");
        question.add_query(Query::query(name, RecordType::A));
        question
    }

    async fn forward(resolvers: &[SocketAddr], timeout: Duration) -> Message {
        let resolvers = Resolvers::new(resolvers, timeout).expect("some");
        let packet = question("example.org.").to_vec().expect("it encodes");
        let pending = resolvers.forward(&packet, Transport::Udp);
        let reply = Message::from_vec(&pending.await.expect("a reply")).expect("it decodes");
        assert_eq!(reply.metadata.id, 4711);
        assert_eq!(reply.queries.len(), 1, "the response repeats the question");
        reply
    }

    #[tokio::test]
    async fn refused_query_is_retried_at_the_next_recursor() {
        let refusing = resolver(ResponseCode::Refused).await;
        let failing = resolver(ResponseCode::ServFail).await;
        let good = resolver(ResponseCode::NoError).await;
        let reply = forward(&[refusing, failing, good], TIMEOUT).await;
        assert_eq!(reply.answers.len(), 1);
        let reply = forward(&[refusing, failing], TIMEOUT).await;
        assert_eq!(reply.metadata.response_code, ResponseCode::Refused);
    }

    #[tokio::test]
    async fn unanswered_query_returns_servfail() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = silent.local_addr().expect("an address");
        let reply = forward(&[address], Duration::from_millis(20)).await;
        assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    }

    #[tokio::test]
    async fn external_cname_is_resolved() {
        let good = resolver(ResponseCode::NoError).await;
        let resolvers = Resolvers::new(&[good], TIMEOUT).expect("some");
        let question = question("db.service.consul.");
        let packet = question.to_vec().expect("it encodes");
        let mut local = question.into_response();
        let name = local.queries[0].name().clone();
        let alias = Name::from_ascii("db.example.org.").expect("a name");
        local.add_answer(Record::from_rdata(
            name,
            0,
            RData::CNAME(CNAME(alias.clone())),
        ));
        let local = local.to_vec().expect("it encodes");
        let reply = resolvers
            .resolve_cname(&packet, &local, Transport::Udp)
            .await
            .unwrap();
        let reply = Message::from_vec(&reply).expect("it decodes");
        let names: Vec<_> = reply.answers.iter().map(|record| &record.name).collect();
        assert_eq!(names[1..], [&alias]);
    }
}
