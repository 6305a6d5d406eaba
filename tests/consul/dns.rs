//! DNS over real sockets.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RecordType},
};
use meridian_tests::{
    consul::{Consul, ConsulGateway},
    expect,
    wait::{TIMEOUT, eventually, within},
};
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};

use crate::fixture::{TwoRegions, plan, single};

pub(crate) fn question(name: &str, kind: RecordType, edns: bool) -> Result<Vec<u8>> {
    let mut message = Message::new(77, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name)?, kind));
    if edns {
        let mut edns = Edns::new();
        edns.set_max_payload(1232);
        message.set_edns(edns);
    }
    Ok(message.to_vec()?)
}

/// Retries every second like a DNS client, because a datagram can be dropped.
pub(crate) async fn over_udp(server: SocketAddr, packet: &[u8]) -> Result<Message> {
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    let mut reply = [0; 4096];
    let lookup = || async {
        socket.send_to(packet, server).await?;
        within(Duration::from_secs(1), "an answer", socket.readable()).await??;
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "an answer", lookup).await?;
    let (length, _) = within(TIMEOUT, "the answer", socket.recv_from(&mut reply)).await??;
    Ok(Message::from_vec(&reply[..length])?)
}

async fn over_tcp(server: SocketAddr, packets: &[Vec<u8>]) -> Result<Vec<Message>> {
    let mut stream = TcpStream::connect(server).await?;
    let mut replies = Vec::new();
    for packet in packets {
        stream.write_u16(u16::try_from(packet.len())?).await?;
        stream.write_all(packet).await?;
        let length = within(TIMEOUT, "an answer", stream.read_u16()).await??;
        let mut reply = vec![0; usize::from(length)];
        stream.read_exact(&mut reply).await?;
        replies.push(Message::from_vec(&reply)?);
    }
    Ok(replies)
}

pub(crate) fn rendered(reply: &Message) -> Vec<String> {
    let mut rendered: Vec<String> = reply
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect();
    rendered.sort();
    rendered
}

async fn answers(server: SocketAddr, name: &str, kind: RecordType) -> Result<Vec<String>> {
    let reply = over_udp(server, &question(name, kind, true)?).await?;
    let code = reply.metadata.response_code;
    ensure!(
        code == ResponseCode::NoError && !reply.answers.is_empty(),
        "{name}: {code}"
    );
    Ok(rendered(&reply))
}

async fn register(consul: Consul, region: &str, n: u8, status: &str) -> Result<()> {
    let body = json!({
        "Datacenter": region, "Node": format!("{region}-{n}"), "Address": format!("10.0.0.{n}"),
        "Service": {"ID": "web", "Service": "web", "Port": 80, "Tags": ["v1"]},
        "Check": {"CheckID": "c", "Name": "c", "Status": status, "ServiceID": "web"},
    });
    consul
        .put("/v1/catalog/register", &body.to_string())
        .await?;
    Ok(())
}

#[tokio::test]
async fn registered_services_resolve_over_udp_and_tcp() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let dns = gateway.dns;
    for (n, status) in [(1, "passing"), (2, "warning"), (3, "critical")] {
        register(consul, "dc1", n, status).await?;
    }
    let both = vec!["10.0.0.1".to_owned(), "10.0.0.2".to_owned()];
    for name in [
        "web.service.consul.",
        "v1.web.service.dc1.consul.",
        "_web._tcp.service.consul.",
    ] {
        expect::same(name, answers(dns, name, RecordType::A).await?, both.clone())?;
    }
    let srv = answers(dns, "_web._tcp.service.consul.", RecordType::SRV).await?;
    expect::same("srv", srv[0].as_str(), "1 1 80 dc1-1.node.dc1.consul.")?;
    let node = answers(dns, "dc1-3.node.consul.", RecordType::A).await?;
    expect::same("node", node, vec!["10.0.0.3".to_owned()])?;
    let packets = [
        question("web.service.consul.", RecordType::A, false)?,
        question("none.service.consul.", RecordType::A, false)?,
    ];
    let replies = over_tcp(dns, &packets).await?;
    expect::same("tcp", rendered(&replies[0]), both)?;
    expect::same(
        "none",
        replies[1].metadata.response_code,
        ResponseCode::NXDomain,
    )?;
    ensure!(replies[1].authorities.len() == 1, "an SOA with it");
    let other = over_udp(dns, &question("example.org.", RecordType::A, false)?).await?;
    expect::same(
        "other domain",
        other.metadata.response_code,
        ResponseCode::Refused,
    )
}

#[tokio::test]
async fn a_query_is_answered_by_name_while_its_nearest_region_is_frozen() -> Result<()> {
    let mut regions = TwoRegions::start().await?;
    let consul = regions.us[0].consul;
    let dns = regions.us[0].dns;
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 2}}, "DNS": {"TTL": "9s"}});
    consul
        .request(http::Method::POST, "/v1/query", &query.to_string())
        .await?;
    register(consul, "eu", 9, "passing").await?;
    let name = "q.query.consul.";
    let there = || async { answers(dns, name, RecordType::A).await };
    let found = eventually(TIMEOUT, "eu answers", there).await?;
    expect::same("instance", found, vec!["10.0.0.9".to_owned()])?;
    regions.eu.gateway.process().signal(Signal::STOP)?;
    for _ in 0..100 {
        let reply = over_udp(dns, &question(name, RecordType::A, true)?).await?;
        expect::same(
            "time to live",
            reply.answers.first().map(|answer| answer.ttl),
            Some(9),
        )?;
    }
    let lookup = question("q.query.us.consul.", RecordType::SRV, true)?;
    let reply = over_udp(regions.us[1].dns, &lookup).await?;
    expect::same(
        "srv",
        rendered(&reply),
        vec!["1 1 80 eu-9.node.eu.consul.".to_owned()],
    )?;
    regions.eu.gateway.process().signal(Signal::CONT)
}

#[tokio::test]
async fn server_survives_malformed_packets() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let dns = gateway.dns;
    let good = question("consul.", RecordType::SOA, true)?;
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    let mut random = 0x2545_f491_4f6c_dd1d_u64;
    for round in 0..2000 {
        let mut packet = good.clone();
        for _ in 0..round % 7 {
            // xorshift: the same packets every time.
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let at = usize::try_from(random % packet.len() as u64)?;
            packet[at] = (random >> 32) as u8;
        }
        packet.truncate(packet.len() - round % 13);
        socket.send_to(&packet, dns).await?;
    }
    let reply = over_udp(dns, &good).await?;
    expect::same("after garbage", reply.answers.len(), 1)?;
    let mut half = TcpStream::connect(dns).await?;
    half.write_all(&[0, 40, 1, 2, 3]).await?;
    drop(half);
    expect::same("tcp", over_tcp(dns, &[good]).await?[0].answers.len(), 1)
}

#[tokio::test]
async fn other_domains_are_forwarded_to_recursors() -> Result<()> {
    let (cluster, below) = single().await?;
    register(below.consul, "dc1", 1, "passing").await?;
    // The second gateway forwards `consul.` to the first.
    let lines = format!("domain = \"above\"\nrecursors = [\"{}\"]", below.dns);
    let above = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), &lines).await?;
    let lookup = |name: &'static str| async move { answers(above.dns, name, RecordType::A).await };
    let found = eventually(TIMEOUT, "its own", || lookup("web.service.above.")).await?;
    expect::same("own domain", found, vec!["10.0.0.1".to_owned()])?;
    expect::same(
        "forwarded",
        lookup("web.service.consul.").await?,
        vec!["10.0.0.1".to_owned()],
    )?;
    let packet = question("web.service.consul.", RecordType::A, false)?;
    let over_tcp = over_tcp(above.dns, &[packet]).await?;
    let first = over_tcp.first().context("no answer")?;
    expect::same("over tcp", rendered(first), vec!["10.0.0.1".to_owned()])
}

#[tokio::test]
async fn empty_non_terminals_return_nodata() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    gateway.consul.get("/v1/catalog/nodes").await?;
    let parents = [
        "service",
        "node",
        "query",
        "addr",
        "connect",
        "_tcp.service",
        "service.dc1",
        "service.dc1.dc",
        "dc1",
        "dc1.dc",
        "dc",
    ];
    let missing = ["none.service", "service.nowhere", "nowhere"];
    for (names, code) in [
        (&parents[..], ResponseCode::NoError),
        (&missing[..], ResponseCode::NXDomain),
    ] {
        for name in names {
            let packet = question(&format!("{name}.consul."), RecordType::A, false)?;
            let reply = over_udp(gateway.dns, &packet).await?;
            expect::same(
                name,
                (
                    reply.response_code,
                    reply.answers.len(),
                    reply.authorities.len(),
                ),
                (code, 0, 1),
            )?;
        }
    }
    Ok(())
}
