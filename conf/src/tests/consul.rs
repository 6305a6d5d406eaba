//! The Consul door's table.

use std::time::Duration;

use super::*;

fn text(lines: &str) -> String {
    format!("{LEAST}\n[gateway.consul]\n{lines}\n")
}

#[track_caller]
fn check(lines: &str, wanted: &str) {
    assert_eq!(report(&text(lines), &[]), [wanted], "in:\n{lines}");
}

#[test]
fn an_empty_table_is_a_door_with_consuls_defaults() {
    assert!(gateway(LEAST).consul.is_none(), "no table, no door");
    let consul = gateway(&text("")).consul.expect("a door");
    assert_eq!(consul.http.to_string(), "127.0.0.1:8500");
    assert_eq!(consul.dns, None);
    assert_eq!(
        (&*consul.domain, &*consul.kv_prefix),
        ("consul", "meridian/v1/consul/kv/")
    );
    assert_eq!(consul.discovery_max_stale, Duration::ZERO);
    assert!(consul.tokens.is_empty() && !consul.allow_open);
}

#[test]
fn everybody_may_ask_only_where_that_is_said() {
    check(
        "http = \"10.0.0.1:8500\"",
        "gateway.consul.http: 10.0.0.1:8500 can be reached from other machines, and no token is \
         asked for; give tokens, listen on 127.0.0.1, or set allow_open = true",
    );
    for more in ["tokens = \"a-long-secret\"", "allow_open = true"] {
        good(&text(&format!(
            "http = \"10.0.0.1:8500\"\nallow_plaintext = true\n{more}"
        )));
    }
    check(
        "http = \"0.0.0.0:8500\"\nallow_open = true",
        "gateway.consul.advertise: is missing, and 0.0.0.0:8500 is no address that others reach; \
         give the address by which other machines reach it",
    );
}

#[test]
fn the_agents_node_has_an_id_and_metadata_as_given() {
    let id = "5F0D9D6C-7F3B-4D4E-9D5A-0B8A5F6C1E22";
    let lines = format!("node_id = \"{id}\"\nnode_meta = [\"zone:a\", \"at:10:15\"]");
    let consul = gateway(&text(&lines)).consul.expect("a door");
    assert_eq!(consul.node_id, Some(id.to_lowercase()));
    let meta: Vec<_> = consul
        .node_meta
        .iter()
        .map(|meta| (&*meta.name, &*meta.value))
        .collect();
    assert_eq!(meta, [("zone", "a"), ("at", "10:15")]);
    check(
        "node_meta = [\"zone\"]",
        "gateway.consul.node_meta[0]: \"zone\" has no name and value; give a name and a value, as in \"rack:7\"",
    );
    check(
        "node_id = \"7\"",
        "gateway.consul.node_id: \"7\" is no UUID; give a UUID, as `uuidgen` prints one",
    );
}

#[test]
fn tokens_are_shown_nowhere_and_what_is_shown_is_no_token() {
    let conf = good(&text("tokens = [\"a-long-secret\"]"));
    let shown = format!("{conf:?} {}", conf.effective());
    assert!(!shown.contains("a-long-secret"), "{shown}");
    let told = report(&conf.effective(), &[]);
    assert!(told[0].contains("shows instead of a token"), "{told:?}");
    check(
        "tokens = [\"short\"]",
        "gateway.consul.tokens[0]: is shorter than 8 characters, or has blanks; give a secret text, \
         as `uuidgen` prints one",
    );
}

#[test]
fn kv_lies_where_nothing_of_ours_does() {
    for ours in [
        "meridian/v1/mirror/",
        "meridian/v1/consul/",
        "meridian/",
        "meridian/v2/",
        "mer",
    ] {
        check(
            &format!("kv_prefix = {ours:?}"),
            &format!(
                "gateway.consul.kv_prefix: {ours:?} holds keys of meridian itself; give what KV keys \
                 begin with, as in \"consul/\"; it may not be empty"
            ),
        );
    }
    good(&text("kv_prefix = \"consul/\""));
}

#[test]
fn ports_of_one_node_do_not_clash() {
    check(
        "http = \"127.0.0.1:2379\"",
        "gateway.consul.http: 127.0.0.1:2379 is taken by gateway.etcd.listen; give one of the two \
         another port",
    );
    check(
        "dns = \"127.0.0.1:8500\"",
        "gateway.consul.dns: 127.0.0.1:8500 is taken by gateway.consul.http; give one of the two \
         another port",
    );
}

#[test]
fn a_domain_is_one_and_the_rest_has_its_form() {
    for wrong in ["\"a b\"", "\"\"", "\"a..b\""] {
        let told = report(&text(&format!("domain = {wrong}")), &[]);
        assert!(told[0].starts_with("gateway.consul.domain: "), "{told:?}");
    }
    check(
        "allow_open = \"yes\"",
        "gateway.consul.allow_open: is a text, not true or false; give true or false",
    );
    let told = report(&text("bogus = 1"), &[]);
    assert!(told[0].starts_with("gateway.consul.bogus: "), "{told:?}");
}

#[test]
fn a_door_may_be_a_user_of_its_own_at_the_home() {
    assert_eq!(gateway(&text("")).consul.expect("a door").login, None);
    check(
        "user = \"root\"",
        "gateway.consul.password_file: is missing; give the file that holds user's password",
    );
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("password");
    std::fs::write(&file, "secret").expect("a file");
    let login = format!("user = \"root\"\npassword_file = {file:?}");
    check(
        &login,
        "gateway.consul.user: is given, and no token is asked for: whoever reaches the port would be \
         that user; give tokens, or set allow_open = true",
    );
    let both = format!("{login}\ntokens = \"a-long-secret\"");
    let read = gateway(&text(&both)).consul.expect("a door").login;
    assert_eq!(read.expect("a login").user, "root");
}

#[test]
fn check_limits_and_client_nodes_are_validated_and_printed_as_given() {
    let conf = good(&text(
        "client_nodes = [\"db=10.0.0.5\"]\ntrusted_proxies = [\"10.0.9.1\"]\n\
         [gateway.consul.checks]\ndeny_networks = [\"10.1.0.0/16\"]\nallow_headers = [\"*\"]",
    ));
    assert_eq!(good(&conf.effective()).roles, conf.roles);
    for key in [
        "client_nodes",
        "trusted_proxies",
        "checks.allow_networks",
        "checks.allow_methods",
    ] {
        let problems = report(&text(&format!("{key} = [\"a b\"]")), &[]);
        assert!(
            problems[0].starts_with(&format!("gateway.consul.{key}[0]: ")),
            "{problems:?}"
        );
    }
}
