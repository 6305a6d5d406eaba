//! Packets in, packets out, over a filled catalog.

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
use crate::testing::{Given, World, web};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

struct Asking<'a> {
    name: &'a str,
    kind: RecordType,
    edns: Option<Edns>,
    transport: Transport,
}

fn udp(name: &str, kind: RecordType) -> Asking<'_> {
    Asking {
        name,
        kind,
        edns: None,
        transport: Transport::Udp,
    }
}

fn world() -> World {
    let world = World::new();
    world.register(web("us", "n1", "10.0.0.1"));
    world.register(Given {
        tags: &["v2", "Prod"],
        status: "warning",
        ..web("us", "n2", "10.0.0.2")
    });
    world.register(Given {
        status: "critical",
        ..web("us", "n3", "10.0.0.3")
    });
    world.register(web("eu", "e1", "10.1.0.1"));
    world.put(
        crate::keys::service("us", "n1", "six"),
        &json!({"Node": "n1", "ID": "six", "Service": "six", "Address": "2001:db8::6", "Port": 66,
                "Weights": {"Passing": 7, "Warning": 3}}),
    );
    world.put(
        crate::keys::service("us", "n1", "host"),
        &json!({"Node": "n1", "ID": "host", "Service": "host", "Address": "db.example.org", "Port": 5432}),
    );
    world
}

fn zone_with(world: &World, change: impl FnOnce(&mut ZoneConfig)) -> Zone {
    let mut config = ZoneConfig::new("us", "us-agent");
    config.name_servers = vec![CLIENT];
    config.times.services = [("web*".to_owned(), Duration::from_secs(5))].into();
    change(&mut config);
    let (catalog, regions) = (Arc::clone(&world.catalog), Arc::clone(&world.regions));
    Zone::new(config, catalog, regions, || true).expect("the domains are names")
}

fn zone(world: &World) -> Zone {
    zone_with(world, |_| {})
}

fn packet(asking: &Asking<'_>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(asking.name).expect("a name");
    message.add_query(Query::query(name, asking.kind));
    if let Some(edns) = &asking.edns {
        message.set_edns(edns.clone());
    }
    message.to_vec().expect("it encodes")
}

fn raw(zone: &Zone, asking: &Asking<'_>) -> Vec<u8> {
    let mut reply = Vec::new();
    let outcome = zone.answer(&packet(asking), CLIENT, asking.transport, &mut reply);
    assert_eq!(outcome, Outcome::Reply, "{}", asking.name);
    reply
}

fn ask(zone: &Zone, asking: &Asking<'_>) -> Message {
    let reply = Message::from_vec(&raw(zone, asking)).expect("it decodes");
    assert_eq!(reply.metadata.id, 4711);
    assert_eq!(reply.metadata.message_type, MessageType::Response);
    assert!(reply.metadata.recursion_desired);
    reply
}

fn shown(records: &[Record]) -> Vec<String> {
    let mut shown: Vec<String> = records
        .iter()
        .map(|record| record.data.to_string())
        .collect();
    shown.sort();
    shown
}

#[track_caller]
fn answers(zone: &Zone, name: &str, kind: RecordType) -> Vec<String> {
    let reply = ask(zone, &udp(name, kind));
    assert_eq!(
        reply.metadata.response_code,
        ResponseCode::NoError,
        "{name}"
    );
    assert!(reply.metadata.authoritative);
    shown(&reply.answers)
}

#[track_caller]
fn negative(zone: &Zone, name: &str, kind: RecordType, code: ResponseCode) {
    let reply = ask(zone, &udp(name, kind));
    assert_eq!(reply.metadata.response_code, code, "{name}");
    assert!(reply.answers.is_empty(), "{name}");
    assert!(matches!(reply.authorities[0].data, RData::SOA(_)), "{name}");
}

#[test]
fn services_are_found_by_every_form_without_their_critical_instances() {
    let world = world();
    let zone = zone(&world);
    let both = ["10.0.0.1", "10.0.0.2"];
    for name in [
        "web.service.consul.",
        "WEB.Service.us.CONSUL.",
        "web.service.us.dc.consul.",
    ] {
        assert_eq!(answers(&zone, name, RecordType::A), both, "{name}");
        let any = Asking {
            edns: Some(big()),
            ..udp(name, RecordType::ANY)
        };
        assert_eq!(ask(&zone, &any).answers.len(), 2 + 2, "{name}");
    }
    for name in ["prod.web.service.consul.", "_web._PROD.service.consul."] {
        assert_eq!(answers(&zone, name, RecordType::A), ["10.0.0.2"], "{name}");
    }
    assert_eq!(
        answers(&zone, "web.service.eu.consul.", RecordType::A),
        ["10.1.0.1"]
    );
    let passing = zone_with(&world, |config| config.only_passing = true);
    assert_eq!(
        answers(&passing, "web.service.consul.", RecordType::A),
        ["10.0.0.1"]
    );
}

#[test]
fn what_is_not_there_has_no_name_and_what_has_no_such_record_has_no_data() {
    let world = world();
    let zone = zone(&world);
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
fn srv_records_name_nodes_or_addresses_and_carry_them_along() {
    let world = world();
    let zone = zone(&world);
    let reply = ask(
        &zone,
        &Asking {
            edns: Some(big()),
            ..udp("_web._tcp.service.consul.", RecordType::SRV)
        },
    );
    assert_eq!(
        shown(&reply.answers),
        ["1 1 80 n1.node.us.consul.", "1 1 80 n2.node.us.consul."]
    );
    let extra = shown(&reply.additionals);
    assert!(
        extra.contains(&"10.0.0.1".to_owned()) && extra.contains(&"rack=n1".to_owned()),
        "{extra:?}"
    );
    let reply = ask(&zone, &udp("six.service.consul.", RecordType::SRV));
    let target = "1 7 66 20010db8000000000000000000000006.addr.us.consul.";
    assert_eq!(shown(&reply.answers), [target]);
    assert_eq!(shown(&reply.additionals), ["2001:db8::6"]);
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
fn a_service_whose_nodes_say_much_of_themselves_is_found_without_edns() {
    let world = World::new();
    world.register(web("us", "n1", "10.0.0.1"));
    let meta: serde_json::Map<_, _> = (0..20)
        .map(|n| (format!("key-{n}"), json!("x".repeat(100))))
        .collect();
    world.put(
        crate::keys::node("us", "n1"),
        &json!({"Node": "n1", "Address": "10.0.0.1", "Meta": meta}),
    );
    let reply = ask(&zone(&world), &udp("web.service.consul.", RecordType::SRV));
    assert_eq!(shown(&reply.answers), ["1 1 80 n1.node.us.consul."]);
    assert_eq!(shown(&reply.additionals), ["10.0.0.1"]);
    assert!(!reply.metadata.truncation);
}

#[test]
fn an_instance_with_a_hosts_name_is_an_alias_unless_others_have_addresses() {
    let world = world();
    let instance = |service: &str, id: &str, address: &str| {
        world.put(
            crate::keys::service("us", "n1", id),
            &json!({"Node": "n1", "ID": id, "Service": service, "Address": address}),
        );
    };
    instance("hosts", "hosts-1", "db.example.org");
    instance("hosts", "hosts-2", "db2.example.org");
    let zone = zone_with(&world, |config| config.recursion = true);
    let packet = packet(&udp("hosts.service.consul.", RecordType::A));
    let mut reply = Vec::new();
    let outcome = zone.answer(&packet, CLIENT, Transport::Udp, &mut reply);
    assert_eq!(outcome, Outcome::Alias, "resolvers know the rest");
    let reply = Message::from_vec(&reply).expect("it decodes");
    assert_eq!(reply.answers.len(), 1, "a name has one alias");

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

fn big() -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    edns
}

#[test]
fn nodes_addresses_reverse_names_and_the_domain_are_answered() {
    let world = world();
    let zone = zone(&world);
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
fn prepared_queries_are_answered_in_their_order_with_their_time_to_live() {
    let world = world();
    let zone = zone(&world);
    world.named_query(
        "my.query",
        json!({"Service": "web", "Near": "_ip"}),
        json!({}),
    );
    let first = |asking: &Asking<'_>| {
        let reply = ask(&zone, asking);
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
    let mut edns = big();
    let subnet = ClientSubnet::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 32, 0);
    edns.options_mut().insert(EdnsOption::Subnet(subnet));
    let asking = Asking {
        edns: Some(edns),
        ..udp("my.query.query.consul.", RecordType::A)
    };
    assert_eq!(first(&asking), "10.0.0.1");
    let reply = ask(&zone, &asking);
    let echoed = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Subnet));
    assert!(
        matches!(echoed, Some(EdnsOption::Subnet(subnet)) if subnet.scope_prefix() == 32),
        "{echoed:?}"
    );
    // A service is of everybody: its scope is the world.
    let reply = ask(
        &zone,
        &Asking {
            name: "web.service.consul.",
            ..asking
        },
    );
    let echoed = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Subnet));
    assert!(
        matches!(echoed, Some(EdnsOption::Subnet(subnet)) if subnet.scope_prefix() == 0),
        "{echoed:?}"
    );
    assert_eq!(reply.answers[0].ttl, 5);
}

#[test]
fn an_answer_of_a_region_too_old_says_so() {
    let world = world();
    let zone = zone(&world);
    world.named_query(
        "q",
        json!({"Service": "none", "Failover": {"NearestN": 1}}),
        json!({}),
    );
    world.register(Given {
        service: "none",
        ..web("eu", "e2", "10.1.0.2")
    });
    world.darken("eu", Duration::from_secs(100));
    let asking = Asking {
        edns: Some(big()),
        ..udp("q.query.consul.", RecordType::A)
    };
    let reply = ask(&zone, &asking);
    assert_eq!(shown(&reply.answers), ["10.1.0.2"]);
    let told = reply
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Unknown(15)));
    assert!(
        matches!(told, Some(EdnsOption::Unknown(15, data)) if data.starts_with(&[0, 3])),
        "{told:?}"
    );
}

#[test]
fn replies_are_cut_to_what_their_reader_takes() {
    let world = World::new();
    for at in 0..200u8 {
        world.register(web("us", &format!("node-{at}"), &format!("10.0.1.{at}")));
    }
    let zone = zone(&world);
    let count = |zone: &Zone, asking: &Asking<'_>| {
        let bytes = raw(zone, asking);
        let reply = Message::from_vec(&bytes).expect("it decodes");
        (reply.answers.len(), bytes.len(), reply.metadata.truncation)
    };
    let name = "web.service.consul.";
    let (answers, _, truncated) = count(&zone, &udp(name, RecordType::A));
    assert_eq!((answers, truncated), (3, false));
    let (answers, length, _) = count(
        &zone,
        &Asking {
            edns: Some(Edns::new()),
            ..udp(name, RecordType::A)
        },
    );
    assert!(answers > 20 && length <= 512, "{answers} in {length}");
    let (answers, length, _) = count(
        &zone,
        &Asking {
            edns: Some(big()),
            ..udp(name, RecordType::A)
        },
    );
    assert!(answers > 70 && length <= 1232, "{answers} in {length}");
    let (answers, length, _) = count(
        &zone,
        &Asking {
            edns: Some(big()),
            ..udp(name, RecordType::SRV)
        },
    );
    assert!(answers > 10 && length <= 1232, "{answers} in {length}");
    let (answers, ..) = count(
        &zone,
        &Asking {
            transport: Transport::Tcp,
            ..udp(name, RecordType::SRV)
        },
    );
    assert_eq!(answers, 200);
    let told = zone_with(&world, |config| {
        config.truncate = true;
        config.a_record_limit = 10;
        config.udp_answer_limit = 5;
    });
    let (answers, _, truncated) = count(&told, &udp(name, RecordType::A));
    assert_eq!((answers, truncated), (5, true));
    let tcp = Asking {
        transport: Transport::Tcp,
        ..udp(name, RecordType::A)
    };
    assert_eq!(count(&told, &tcp).0, 10);
}

#[test]
fn services_are_shuffled() {
    let world = World::new();
    for at in 0..4 {
        world.register(web("us", &format!("n{at}"), &format!("10.0.0.{at}")));
    }
    let zone = zone(&world);
    let first = |_| {
        ask(&zone, &udp("web.service.consul.", RecordType::A)).answers[0]
            .data
            .to_string()
    };
    let seen: std::collections::BTreeSet<String> = (0..100).map(first).collect();
    assert_eq!(seen.len(), 4);
}

#[test]
fn other_domains_are_refused_or_passed_on() {
    let world = world();
    let plain = zone(&world);
    let reply = ask(&plain, &udp("example.org.", RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::Refused);
    assert!(!reply.metadata.authoritative && !reply.metadata.recursion_available);
    let recursing = zone_with(&world, |config| config.recursion = true);
    let mut reply = Vec::new();
    let asked = packet(&udp("example.org.", RecordType::A));
    assert_eq!(
        recursing.answer(&asked, CLIENT, Transport::Udp, &mut reply),
        Outcome::Forward
    );
    assert!(
        ask(&recursing, &udp("web.service.consul.", RecordType::A))
            .metadata
            .recursion_available
    );
    let both = zone_with(&world, |config| {
        config.domains.push("dc.example.org.".to_owned())
    });
    assert_eq!(
        answers(&both, "web.service.eu.dc.example.org.", RecordType::A),
        ["10.1.0.1"]
    );
}

#[test]
fn what_is_no_plain_query_is_refused_or_met_with_silence() {
    let world = world();
    let zone = zone(&world);
    let good = packet(&udp("web.service.consul.", RecordType::A));
    let outcome = |packet: &[u8]| {
        let mut reply = Vec::new();
        match zone.answer(packet, CLIENT, Transport::Udp, &mut reply) {
            Outcome::Reply => Some(reply[3] & 0x0f),
            Outcome::Silence | Outcome::Forward | Outcome::Alias => None,
        }
    };
    let changed = |at: usize, to: u8| {
        let mut packet = good.clone();
        packet[at] = to;
        outcome(&packet)
    };
    assert_eq!(outcome(&good), Some(0));
    assert_eq!(outcome(&good[..11]), None);
    assert_eq!(outcome(&good[..20]), Some(1));
    assert_eq!(changed(2, 0x81), None, "a reply");
    assert_eq!(changed(2, 0x28), Some(4), "an update");
    assert_eq!(changed(5, 2), Some(1), "two questions announced");
    assert_eq!(changed(7, 1), Some(1), "an answer announced");
    let zone_transfer = ask(&zone, &udp("consul.", RecordType::AXFR));
    assert_eq!(zone_transfer.metadata.response_code, ResponseCode::NotImp);
}

#[test]
fn an_incomplete_replica_answers_nothing_of_its_own() {
    let world = world();
    let (catalog, regions) = (Arc::clone(&world.catalog), Arc::clone(&world.regions));
    let zone = Zone::new(ZoneConfig::new("us", "a"), catalog, regions, || false).expect("a zone");
    let reply = ask(&zone, &udp("web.service.consul.", RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);

    let config = ZoneConfig {
        recursion: true,
        ..ZoneConfig::new("us", "a")
    };
    let (catalog, regions) = (Arc::clone(&world.catalog), Arc::clone(&world.regions));
    let zone = Zone::new(config, catalog, regions, || false).expect("a zone");
    let foreign = packet(&udp("1.2.0.192.in-addr.arpa.", RecordType::PTR));
    let outcome = zone.answer(&foreign, CLIENT, Transport::Udp, &mut Vec::new());
    assert_eq!(outcome, Outcome::Forward);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_bytes_make_it_panic_or_answer_a_reply(mut bytes in proptest::collection::vec(any::<u8>(), 0..80), sane: bool) {
        let world = World::new();
        let zone = zone(&world);
        if sane && bytes.len() > 12 {
            bytes[2..12].copy_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
        }
        let mut reply = Vec::new();
        let outcome = zone.answer(&bytes, CLIENT, Transport::Udp, &mut reply);
        if bytes.len() < 12 || bytes[2] & 0x80 != 0 {
            prop_assert_eq!(outcome, Outcome::Silence);
        }
        prop_assert!(reply.len() <= 512);
    }

    #[test]
    fn no_change_of_a_good_packet_makes_it_panic(
        name in "[a-zA-Z0-9_.-]{1,40}",
        kind in prop_oneof![Just(RecordType::A), Just(RecordType::SRV), Just(RecordType::ANY), Just(RecordType::TXT), Just(RecordType::PTR)],
        changes in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<proptest::sample::Index>(),
    ) {
        let world = world();
        let zone = zone(&world);
        let Ok(name) = Name::from_ascii(format!("{}.consul.", name.trim_matches('.'))) else {
            return Ok(());
        };
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name, kind));
        message.set_edns(big());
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
        if zone.answer(&bytes, CLIENT, Transport::Udp, &mut reply) == Outcome::Reply {
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
    }
}
