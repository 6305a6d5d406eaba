//! Questions passed on to resolvers that answer, refuse, or are not there.

use std::net::Ipv4Addr;

use hickory_proto::rr::{Name, Record, RecordType, rdata::A, rdata::CNAME};

use super::*;

const PATIENCE: Duration = Duration::from_secs(10);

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

async fn asked(resolvers: &[SocketAddr], patience: Duration) -> Message {
    let resolvers = Resolvers::new(resolvers, patience).expect("some");
    let packet = question("example.org.").to_vec().expect("it encodes");
    let asking = resolvers
        .ask(&account(), &packet, Transport::Udp)
        .expect("a seat");
    let reply = Message::from_vec(&asking.await.expect("a reply")).expect("it decodes");
    assert_eq!(reply.metadata.id, 4711);
    assert_eq!(reply.queries.len(), 1, "clients look for their question");
    reply
}

#[tokio::test]
async fn the_next_resolver_is_asked_when_one_refuses() {
    let refusing = resolver(ResponseCode::Refused).await;
    let failing = resolver(ResponseCode::ServFail).await;
    let good = resolver(ResponseCode::NoError).await;
    let reply = asked(&[refusing, failing, good], PATIENCE).await;
    assert_eq!(reply.answers.len(), 1);
    let reply = asked(&[refusing, failing], PATIENCE).await;
    assert_eq!(reply.metadata.response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn a_question_that_nobody_answers_comes_back_with_servfail() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address");
    let reply = asked(&[address], Duration::from_millis(20)).await;
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn an_alias_into_another_domain_comes_with_its_address() {
    let good = resolver(ResponseCode::NoError).await;
    let resolvers = Resolvers::new(&[good], PATIENCE).expect("some");
    let question = question("db.service.consul.");
    let packet = question.to_vec().expect("it encodes");
    let mut ours = question.into_response();
    let name = ours.queries[0].name().clone();
    let alias = Name::from_ascii("db.example.org.").expect("a name");
    ours.add_answer(Record::from_rdata(
        name,
        0,
        RData::CNAME(CNAME(alias.clone())),
    ));
    let ours = ours.to_vec().expect("it encodes");
    let asking = resolvers.complete(&account(), &packet, &ours, Transport::Udp);
    let reply = asking.expect("a seat").await.expect("a reply");
    let reply = Message::from_vec(&reply).expect("it decodes");
    let names: Vec<_> = reply.answers.iter().map(|record| &record.name).collect();
    assert_eq!(names[1..], [&alias]);
}
