//! Names under the domain, in all their forms.

use super::*;

#[track_caller]
fn read(name: &str, srv: bool) -> Option<ParsedName<'_>> {
    let labels: Vec<&str> = name.split('.').filter(|label| !label.is_empty()).collect();
    parse(&labels, srv)
}

fn service<'a>(name: &'a str, tag: Option<&str>, region: Option<&'a str>) -> Option<ParsedName<'a>> {
    let tag = tag.map(str::to_owned);
    Some(ParsedName {
        subject: Subject::Service {
            name,
            tag,
            connect: false,
        },
        region,
    })
}

#[test]
fn every_form_of_a_service_is_read() {
    assert_eq!(read("web.service", false), service("web", None, None));
    assert_eq!(
        read("web.service.eu", false),
        service("web", None, Some("eu"))
    );
    assert_eq!(
        read("web.service.eu.dc", false),
        service("web", None, Some("eu"))
    );
    assert_eq!(
        read("v1.web.service", false),
        service("web", Some("v1"), None)
    );
    assert_eq!(
        read("v1.2.web.service", false),
        service("web", Some("v1.2"), None)
    );
    assert_eq!(
        read("_web._tcp.service.eu", true),
        service("web", None, Some("eu"))
    );
    assert_eq!(
        read("_web._v1.service", false),
        service("web", Some("v1"), None)
    );
    assert_eq!(read("_web._tcp", true), service("web", None, None));
    assert_eq!(read("_web._tcp", false), None);
    assert_eq!(read("web.service.eu.peer", false), None);
    assert_eq!(read("web.service.a.b.c", false), None);
    // The last kind counts: this is a service of that name.
    assert_eq!(read("node.service", false), service("node", None, None));
}

#[test]
fn queries_nodes_and_addresses_are_read() {
    let query = |name: &str| Subject::Query(name.to_owned());
    assert_eq!(read("q.query", false).map(|a| a.subject), Some(query("q")));
    assert_eq!(
        read("a.b.c.query", false).map(|a| a.subject),
        Some(query("a.b.c"))
    );
    assert_eq!(
        read("_q._tcp.query.eu", true),
        Some(ParsedName {
            subject: query("q"),
            region: Some("eu")
        })
    );
    assert_eq!(read("q.query.eu.dc", false), None);
    assert_eq!(
        read("n.1.node.eu", false),
        Some(ParsedName {
            subject: Subject::Node("n.1".to_owned()),
            region: Some("eu")
        })
    );
    let address = |text: &str| text.parse().map(Subject::Address).ok();
    assert_eq!(
        read("0a000001.addr.eu", false).map(|a| a.subject),
        address("10.0.0.1")
    );
    assert_eq!(
        read("20010db8000000000000000000000001.addr", false).map(|a| a.subject),
        address("2001:db8::1")
    );
    assert_eq!(read("0a0000.addr", false), None);
    assert_eq!(read("+a000001.addr", false), None);
    assert_eq!(read("x.0a000001.addr", false), None);
    assert_eq!(read("", false).map(|a| a.subject), Some(Subject::Domain));
    assert_eq!(read("ns", false).map(|a| a.subject), Some(Subject::NameServer));
    assert_eq!(read("web.virtual", false), None);
    assert_eq!(read("what.ever", false), None);
}

#[test]
fn reverse_names_are_read_and_hex_is_written() {
    let labels = |name: &'static str| name.split('.').collect::<Vec<_>>();
    assert_eq!(
        reverse(&labels("4.3.2.1.in-addr.arpa")),
        "1.2.3.4".parse().ok()
    );
    assert_eq!(
        reverse(&labels(
            "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa"
        )),
        "2001:db8::1".parse().ok()
    );
    assert_eq!(reverse(&labels("3.2.1.in-addr.arpa")), None);
    assert_eq!(reverse(&labels("256.3.2.1.in-addr.arpa")), None);
    for text in ["1.2.3.4", "2001:db8::1"] {
        let ip: IpAddr = text.parse().expect("an address");
        assert_eq!(address(&hex(ip)), Some(ip));
    }
}
