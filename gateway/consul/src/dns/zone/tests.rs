//! Sends encoded queries to a zone and decodes the responses.

use std::net::Ipv4Addr;

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query},
    rr::{
        RData, Record,
        rdata::opt::{ClientSubnet, EdnsCode, EdnsOption},
    },
};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::testing::{Fixture, TestInstance, web};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

struct Question<'a> {
    name: &'a str,
    kind: RecordType,
    edns: Option<Edns>,
    transport: Transport,
}

fn udp(name: &str, kind: RecordType) -> Question<'_> {
    Question {
        name,
        kind,
        edns: None,
        transport: Transport::Udp,
    }
}

fn fixture() -> Fixture {
    let fixture = crate::records::tests::fixture();
    fixture.register(web("us", "n1", "10.0.0.1"));
    fixture.register(TestInstance {
        tags: &["v2", "Prod"],
        status: "warning",
        ..web("us", "n2", "10.0.0.2")
    });
    fixture.register(TestInstance {
        status: "critical",
        ..web("us", "n3", "10.0.0.3")
    });
    fixture.register(web("eu", "e1", "10.1.0.1"));
    fixture.put(
        crate::keys::service("us", "n1", "six"),
        &json!({"Node": "n1", "ID": "six", "Service": "six", "Address": "2001:db8::6", "Port": 66,
                "Weights": {"Passing": 7, "Warning": 3}}),
    );
    fixture.put(
        crate::keys::service("us", "n1", "host"),
        &json!({"Node": "n1", "ID": "host", "Service": "host", "Address": "db.example.org", "Port": 5432}),
    );
    fixture
}

fn zone_with(fixture: &Fixture, change: impl FnOnce(&mut ZoneConfig)) -> Zone {
    let mut config = ZoneConfig::new("us", "us-agent");
    config.name_servers = vec![CLIENT];
    config.ttls.services = [("web*".to_owned(), Duration::from_secs(5))].into();
    change(&mut config);
    let catalog = Arc::clone(&fixture.catalog);
    let regions = Arc::clone(&fixture.regions);
    Zone::new(config, catalog, regions, || true).unwrap()
}

fn zone(fixture: &Fixture) -> Zone {
    zone_with(fixture, |_| {})
}

fn packet(question: &Question<'_>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(question.name).expect("a name");
    message.add_query(Query::query(name, question.kind));
    if let Some(edns) = &question.edns {
        message.set_edns(edns.clone());
    }
    message.to_vec().expect("it encodes")
}

fn raw(zone: &Zone, question: &Question<'_>) -> Vec<u8> {
    let mut reply = Vec::new();
    let disposition = zone.answer(&packet(question), CLIENT, question.transport, &mut reply);
    assert_eq!(disposition, Disposition::Reply, "{}", question.name);
    reply
}

fn resolve(zone: &Zone, question: &Question<'_>) -> Message {
    let reply = Message::from_vec(&raw(zone, question)).expect("it decodes");
    assert_eq!(reply.metadata.id, 4711);
    assert_eq!(reply.metadata.message_type, MessageType::Response);
    assert!(reply.metadata.recursion_desired);
    reply
}

fn rendered(records: &[Record]) -> Vec<String> {
    let mut rendered: Vec<String> = records
        .iter()
        .map(|record| record.data.to_string())
        .collect();
    rendered.sort();
    rendered
}

#[track_caller]
fn answers(zone: &Zone, name: &str, kind: RecordType) -> Vec<String> {
    let reply = resolve(zone, &udp(name, kind));
    assert_eq!(
        reply.metadata.response_code,
        ResponseCode::NoError,
        "{name}"
    );
    assert!(reply.metadata.authoritative);
    rendered(&reply.answers)
}

#[track_caller]
fn negative(zone: &Zone, name: &str, kind: RecordType, code: ResponseCode) {
    let reply = resolve(zone, &udp(name, kind));
    assert_eq!(reply.metadata.response_code, code, "{name}");
    assert!(reply.answers.is_empty(), "{name}");
    assert!(matches!(reply.authorities[0].data, RData::SOA(_)), "{name}");
}

#[test]
fn every_service_name_form_resolves_and_omits_critical_instances() {
    let fixture = fixture();
    let zone = zone(&fixture);
    let both = ["10.0.0.1", "10.0.0.2"];
    for name in [
        "web.service.consul.",
        "WEB.Service.us.CONSUL.",
        "web.service.us.dc.consul.",
    ] {
        assert_eq!(answers(&zone, name, RecordType::A), both, "{name}");
        let any = Question {
            edns: Some(large_edns()),
            ..udp(name, RecordType::ANY)
        };
        assert_eq!(resolve(&zone, &any).answers.len(), 2 + 2, "{name}");
    }
    for name in ["prod.web.service.consul.", "_web._PROD.service.consul."] {
        assert_eq!(answers(&zone, name, RecordType::A), ["10.0.0.2"], "{name}");
    }
    assert_eq!(
        answers(&zone, "web.service.eu.consul.", RecordType::A),
        ["10.1.0.1"]
    );
    let passing = zone_with(&fixture, |config| config.only_passing = true);
    assert_eq!(
        answers(&passing, "web.service.consul.", RecordType::A),
        ["10.0.0.1"]
    );
}

#[test]
fn missing_names_are_nxdomain_and_missing_types_are_nodata() {
    let fixture = fixture();
    let zone = zone(&fixture);
    for name in [
        "none.service.consul.",
        "none.web.service.consul.",
        "web.service.mars.consul.",
        "none.node.consul.",
        "none.query.consul.",
        "x.y.consul.",
        "web.virtual.consul.",
        "zz.addr.consul.",
    ] {
        negative(&zone, name, RecordType::A, ResponseCode::NXDomain);
    }
    negative(
        &zone,
        "web.service.consul.",
        RecordType::AAAA,
        ResponseCode::NoError,
    );
    negative(
        &zone,
        "n1.node.consul.",
        RecordType::SRV,
        ResponseCode::NoError,
    );
    negative(&zone, "consul.", RecordType::A, ResponseCode::NoError);
}

#[test]
fn srv_records_include_the_addresses_of_their_targets() {
    let fixture = fixture();
    let zone = zone(&fixture);
    let reply = resolve(
        &zone,
        &Question {
            edns: Some(large_edns()),
            ..udp("_web._tcp.service.consul.", RecordType::SRV)
        },
    );
    assert_eq!(
        rendered(&reply.answers),
        ["1 1 80 n1.node.us.consul.", "1 1 80 n2.node.us.consul."]
    );
    let extra = rendered(&reply.additionals);
    assert!(
        extra.contains(&"10.0.0.1".to_owned()) && extra.contains(&"rack=n1".to_owned()),
        "{extra:?}"
    );
    let reply = resolve(&zone, &udp("six.service.consul.", RecordType::SRV));
    let target = "1 7 66 20010db8000000000000000000000006.addr.us.consul.";
    assert_eq!(rendered(&reply.answers), [target]);
    assert_eq!(rendered(&reply.additionals), ["2001:db8::6"]);
    assert_eq!(
        answers(
            &zone,
            "20010db8000000000000000000000006.addr.us.consul.",
            RecordType::AAAA
        ),
        ["2001:db8::6"]
    );
    assert_eq!(
        answers(&zone, "host.service.consul.", RecordType::SRV),
        ["1 1 5432 db.example.org."]
    );
    assert_eq!(
        answers(&zone, "host.service.consul.", RecordType::A),
        ["db.example.org."]
    );
}

#[test]
fn large_node_metadata_does_not_displace_answers() {
    let fixture = crate::records::tests::fixture();
    fixture.register(web("us", "n1", "10.0.0.1"));
    let meta: serde_json::Map<_, _> = (0..20)
        .map(|n| (format!("key-{n}"), json!("x".repeat(100))))
        .collect();
    fixture.put(
        crate::keys::node("us", "n1"),
        &json!({"Node": "n1", "Address": "10.0.0.1", "Meta": meta}),
    );
    let reply = resolve(
        &zone(&fixture),
        &udp("web.service.consul.", RecordType::SRV),
    );
    assert_eq!(rendered(&reply.answers), ["1 1 80 n1.node.us.consul."]);
    assert_eq!(rendered(&reply.additionals), ["10.0.0.1"]);
    assert!(!reply.metadata.truncation);
}

#[test]
fn host_name_becomes_a_cname_unless_other_instances_have_addresses() {
    let fixture = fixture();
    let instance = |service: &str, id: &str, address: &str| {
        fixture.put(
            crate::keys::service("us", "n1", id),
            &json!({"Node": "n1", "ID": id, "Service": service, "Address": address}),
        );
    };
    instance("hosts", "hosts-1", "db.example.org");
    instance("hosts", "hosts-2", "db2.example.org");
    let zone = zone_with(&fixture, |config| config.recursion = true);
    let packet = packet(&udp("hosts.service.consul.", RecordType::A));
    let mut reply = Vec::new();
    let disposition = zone.answer(&packet, CLIENT, Transport::Udp, &mut reply);
    assert_eq!(disposition, Disposition::ResolveCname);
    let reply = Message::from_vec(&reply).expect("it decodes");
    assert_eq!(reply.answers.len(), 1, "a name has at most one CNAME");

    instance("hosts", "hosts-3", "10.0.0.9");
    let name = "hosts.service.consul.";
    assert_eq!(answers(&zone, name, RecordType::A), ["10.0.0.9"]);
    negative(&zone, name, RecordType::AAAA, ResponseCode::NoError);

    instance("ours", "ours", "n2.node.consul");
    let found = answers(&zone, "ours.service.consul.", RecordType::A);
    assert_eq!(found, ["10.0.0.2", "n2.node.consul."]);
    instance("round", "round", "round.service.consul");
    let found = answers(&zone, "round.service.consul.", RecordType::A);
    assert!(found.len() < 10, "{found:?}");
}

fn large_edns() -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    edns
}

#[test]
fn nodes_addresses_reverse_names_and_the_domain_are_answered() {
    let fixture = fixture();
    let zone = zone(&fixture);
    assert_eq!(
        answers(&zone, "N1.node.consul.", RecordType::A),
        ["10.0.0.1"]
    );
    assert_eq!(
        answers(&zone, "e1.node.eu.consul.", RecordType::A),
        ["10.1.0.1"]
    );
    assert_eq!(
        answers(&zone, "n1.node.consul.", RecordType::TXT),
        ["rack=n1"]
    );
    assert_eq!(
        answers(&zone, "0a000001.addr.consul.", RecordType::A),
        ["10.0.0.1"]
    );
    assert_eq!(
        answers(&zone, "1.0.0.10.in-addr.arpa.", RecordType::PTR),
        ["n1.node.us.consul."]
    );
    negative(
        &zone,
        "9.9.9.9.in-addr.arpa.",
        RecordType::PTR,
        ResponseCode::NXDomain,
    );
    assert_eq!(answers(&zone, "consul.", RecordType::NS), ["ns.consul."]);
    assert_eq!(answers(&zone, "ns.consul.", RecordType::A), ["10.0.0.2"]);
    assert!(
        answers(&zone, "consul.", RecordType::SOA)[0].starts_with("ns.consul. hostmaster.consul.")
    );
}

#[test]
fn prepared_query_answers_use_the_querys_order_and_ttl() {
    let fixture = fixture();
    let zone = zone(&fixture);
    fixture.named_query(
        "my.query",
        json!({"Service": "web", "Near": "_ip"}),
        json!({}),
    );
    let first = |question: &Question<'_>| {
        let reply = resolve(&zone, question);
        assert_eq!(reply.answers[0].ttl, 7);
        reply.answers[0].data.to_string()
    };
    for name in [
        "my.query.query.consul.",
        "my.query.query.us.consul.",
        "MY.query.QUERY.consul.",
    ] {
        // The client is n2.
        assert_eq!(first(&udp(name, RecordType::A)), "10.0.0.2");
    }
    negative(
        &zone,
        "my.query.query.us.dc.consul.",
        RecordType::A,
        ResponseCode::NXDomain,
    );
    let mut edns = large_edns();
    let subnet = ClientSubnet::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 32, 0);
    edns.options_mut().insert(EdnsOption::Subnet(subnet));
    let question = Question {
        edns: Some(edns),
        ..udp("my.query.query.consul.", RecordType::A)
    };
    assert_eq!(first(&question), "10.0.0.1");
    let reply = resolve(&zone, &question);
    let echoed = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Subnet));
    std::assert_matches!(echoed, Some(EdnsOption::Subnet(subnet)) if subnet.scope_prefix() == 32);
    // The answer for a service is the same for every subnet.
    let reply = resolve(
        &zone,
        &Question {
            name: "web.service.consul.",
            ..question
        },
    );
    let echoed = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Subnet));
    std::assert_matches!(echoed, Some(EdnsOption::Subnet(subnet)) if subnet.scope_prefix() == 0);
    assert_eq!(reply.answers[0].ttl, 5);
}

#[test]
fn stale_region_sets_an_extended_error() {
    let fixture = fixture();
    let zone = zone(&fixture);
    fixture.named_query(
        "q",
        json!({"Service": "none", "Failover": {"NearestN": 1}}),
        json!({}),
    );
    fixture.register(TestInstance {
        service: "none",
        ..web("eu", "e2", "10.1.0.2")
    });
    fixture.silence("eu", Duration::from_secs(100));
    let question = Question {
        edns: Some(large_edns()),
        ..udp("q.query.consul.", RecordType::A)
    };
    let reply = resolve(&zone, &question);
    assert_eq!(rendered(&reply.answers), ["10.1.0.2"]);
    let option = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Unknown(15)));
    std::assert_matches!(option, Some(EdnsOption::Unknown(15, data)) if data.starts_with(&[0, 3]));
}

#[test]
fn replies_fit_the_clients_size_limit() {
    let fixture = crate::records::tests::fixture();
    for at in 0..200u8 {
        fixture.register(web("us", &format!("node-{at}"), &format!("10.0.1.{at}")));
    }
    let zone = zone(&fixture);
    let count = |zone: &Zone, question: &Question<'_>| {
        let bytes = raw(zone, question);
        let reply = Message::from_vec(&bytes).expect("it decodes");
        (reply.answers.len(), bytes.len(), reply.metadata.truncation)
    };
    let name = "web.service.consul.";
    let (answers, _, truncated) = count(&zone, &udp(name, RecordType::A));
    assert_eq!((answers, truncated), (3, false));
    let (answers, length, _) = count(
        &zone,
        &Question {
            edns: Some(Edns::new()),
            ..udp(name, RecordType::A)
        },
    );
    assert!(answers > 20 && length <= 512, "{answers} in {length}");
    let (answers, length, _) = count(
        &zone,
        &Question {
            edns: Some(large_edns()),
            ..udp(name, RecordType::A)
        },
    );
    assert!(answers > 70 && length <= 1232, "{answers} in {length}");
    let (answers, length, _) = count(
        &zone,
        &Question {
            edns: Some(large_edns()),
            ..udp(name, RecordType::SRV)
        },
    );
    assert!(answers > 10 && length <= 1232, "{answers} in {length}");
    let (answers, ..) = count(
        &zone,
        &Question {
            transport: Transport::Tcp,
            ..udp(name, RecordType::SRV)
        },
    );
    assert_eq!(answers, 200);
    let limited = zone_with(&fixture, |config| {
        config.truncate = true;
        config.a_record_limit = 10;
        config.udp_answer_limit = 5;
    });
    let (answers, _, truncated) = count(&limited, &udp(name, RecordType::A));
    assert_eq!((answers, truncated), (5, true));
    let tcp = Question {
        transport: Transport::Tcp,
        ..udp(name, RecordType::A)
    };
    assert_eq!(count(&limited, &tcp).0, 10);
}

#[test]
fn services_are_shuffled() {
    let fixture = crate::records::tests::fixture();
    for at in 0..4 {
        fixture.register(web("us", &format!("n{at}"), &format!("10.0.0.{at}")));
    }
    let zone = zone(&fixture);
    let first = |_| {
        resolve(&zone, &udp("web.service.consul.", RecordType::A)).answers[0]
            .data
            .to_string()
    };
    let seen: std::collections::BTreeSet<String> = (0..100).map(first).collect();
    assert_eq!(seen.len(), 4);
}

#[test]
fn other_domains_are_refused_or_forwarded() {
    let fixture = fixture();
    let plain = zone(&fixture);
    let reply = resolve(&plain, &udp("example.org.", RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::Refused);
    assert!(!reply.metadata.authoritative && !reply.metadata.recursion_available);
    let recursing = zone_with(&fixture, |config| config.recursion = true);
    let mut reply = Vec::new();
    let query = packet(&udp("example.org.", RecordType::A));
    assert_eq!(
        recursing.answer(&query, CLIENT, Transport::Udp, &mut reply),
        Disposition::Forward
    );
    assert!(
        resolve(&recursing, &udp("web.service.consul.", RecordType::A))
            .metadata
            .recursion_available
    );
    let both = zone_with(&fixture, |config| {
        config.domains.push("dc.example.org.".to_owned())
    });
    assert_eq!(
        answers(&both, "web.service.eu.dc.example.org.", RecordType::A),
        ["10.1.0.1"]
    );
}

#[test]
fn malformed_queries_are_refused_or_ignored() {
    let fixture = fixture();
    let zone = zone(&fixture);
    let good = packet(&udp("web.service.consul.", RecordType::A));
    let disposition = |packet: &[u8]| {
        let mut reply = Vec::new();
        match zone.answer(packet, CLIENT, Transport::Udp, &mut reply) {
            Disposition::Reply => Some(reply[3] & 0x0f),
            Disposition::Ignore | Disposition::Forward | Disposition::ResolveCname => None,
        }
    };
    let changed = |at: usize, to: u8| {
        let mut packet = good.clone();
        packet[at] = to;
        disposition(&packet)
    };
    assert_eq!(disposition(&good), Some(0));
    assert_eq!(disposition(&good[..11]), None);
    assert_eq!(disposition(&good[..20]), Some(1));
    assert_eq!(changed(2, 0x81), None, "a reply");
    assert_eq!(changed(2, 0x28), Some(4), "an update");
    assert_eq!(changed(5, 2), Some(1), "two questions announced");
    assert_eq!(changed(7, 1), Some(1), "an answer announced");
    let zone_transfer = resolve(&zone, &udp("consul.", RecordType::AXFR));
    assert_eq!(zone_transfer.metadata.response_code, ResponseCode::NotImp);
}

#[test]
fn incomplete_replica_returns_servfail() {
    let fixture = fixture();
    let catalog = Arc::clone(&fixture.catalog);
    let regions = Arc::clone(&fixture.regions);
    let zone = Zone::new(ZoneConfig::new("us", "a"), catalog, regions, || false).expect("a zone");
    let reply = resolve(&zone, &udp("web.service.consul.", RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);

    let config = ZoneConfig {
        recursion: true,
        ..ZoneConfig::new("us", "a")
    };
    let catalog = Arc::clone(&fixture.catalog);
    let regions = Arc::clone(&fixture.regions);
    let zone = Zone::new(config, catalog, regions, || false).expect("a zone");
    let foreign = packet(&udp("1.2.0.192.in-addr.arpa.", RecordType::PTR));
    let disposition = zone.answer(&foreign, CLIENT, Transport::Udp, &mut Vec::new());
    assert_eq!(disposition, Disposition::Forward);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn random_bytes_never_panic_and_responses_are_ignored(mut bytes in proptest::collection::vec(any::<u8>(), 0..80), valid_header: bool) {
        let fixture = crate::records::tests::fixture();
        let zone = zone(&fixture);
        if valid_header && bytes.len() > 12 {
            bytes[2..12].copy_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
        }
        let mut reply = Vec::new();
        let disposition = zone.answer(&bytes, CLIENT, Transport::Udp, &mut reply);
        if bytes.len() < 12 || bytes[2] & 0x80 != 0 {
            prop_assert_eq!(disposition, Disposition::Ignore);
        }
        prop_assert!(reply.len() <= 512);
    }

    #[test]
    fn mutated_queries_never_panic(
        name in "[a-zA-Z0-9_.-]{1,40}",
        kind in prop_oneof![Just(RecordType::A), Just(RecordType::SRV), Just(RecordType::ANY), Just(RecordType::TXT), Just(RecordType::PTR)],
        changes in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<proptest::sample::Index>(),
    ) {
        let fixture = fixture();
        let zone = zone(&fixture);
        let Ok(name) = Name::from_ascii(format!("{}.consul.", name.trim_matches('.'))) else {
            return Ok(());
        };
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name, kind));
        message.set_edns(large_edns());
        let Ok(mut bytes) = message.to_vec() else {
            return Ok(());
        };
        for (at, to) in &changes {
            let at = at.index(bytes.len());
            bytes[at] = *to;
        }
        if changes.len() > 3 {
            bytes.truncate(cut.index(bytes.len()) + 1);
        }
        let mut reply = Vec::new();
        if zone.answer(&bytes, CLIENT, Transport::Udp, &mut reply) == Disposition::Reply {
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
    }
}
