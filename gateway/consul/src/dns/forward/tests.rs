//! Questions passed on to resolvers that answer, refuse, or are not there.

use std::net::Ipv4Addr;

use hickory_proto::rr::{Name, Record, RecordType, rdata::A, rdata::CNAME};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A resolver that answers every question with this code, and an address if that is none of failure.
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

fn account() -> Arc<Account> {
    meridian_runtime::limits::Limiter::new(Default::default()).account(Ipv4Addr::LOCALHOST.into())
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
    let pending = resolvers
        .forward(&account(), &packet, Transport::Udp)
        .expect("a seat");
    let reply = Message::from_vec(&pending.await.expect("a reply")).expect("it decodes");
    assert_eq!(reply.metadata.id, 4711);
    assert_eq!(reply.queries.len(), 1, "clients look for their question");
    reply
}

#[tokio::test]
async fn the_next_resolver_is_asked_when_one_refuses() {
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
    let pending = resolvers.resolve_alias(&account(), &packet, &local, Transport::Udp);
    let reply = pending.expect("a seat").await.expect("a reply");
    let reply = Message::from_vec(&reply).expect("it decodes");
    let names: Vec<_> = reply.answers.iter().map(|record| &record.name).collect();
    assert_eq!(names[1..], [&alias]);
}
