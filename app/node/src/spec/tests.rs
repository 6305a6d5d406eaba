//! Parses valid and invalid configurations.

use std::{fs, path::Path};

use meridian_conf::*;
use toml::Table;

use crate::register_protocols;

const NODE: &str = "node = { name = 'n', region = 'us' }";
const HOME: &str = "home.endpoints = 'http://a:1'";
const GATEWAY: &[&str] = &[NODE, HOME, "[gateway]"];
const MIRROR: &[&str] = &[
    NODE,
    HOME,
    "mirror = { name = 'm', standby.endpoints = 'http://b:1' }",
];

/// Merges TOML fragments and parses the result. `FILE` stands for a file that exists.
fn read(base: &[&str], extra: &str, variables: &[(&str, &str)]) -> Result<Conf, Vec<String>> {
    read_as(NodeKind::Standalone, base, extra, variables)
}

fn read_as(
    kind: NodeKind,
    base: &[&str],
    extra: &str,
    variables: &[(&str, &str)],
) -> Result<Conf, Vec<String>> {
    register_protocols();
    let mut file = Table::new();
    for text in base.iter().chain([&extra]) {
        merge(
            &mut file,
            text.replace("FILE", "'Cargo.toml'").parse().unwrap(),
        );
    }
    let variable = |(key, value): &(&str, &str)| (format!("MERIDIAN__{key}"), (*value).to_owned());
    let environment = Environment {
        variables: variables.iter().map(variable).collect(),
        host_name: Some("host".to_owned()),
        dir: env!("CARGO_MANIFEST_DIR").into(),
        inherited: Inherited {
            kind,
            values: Table::new(),
        },
    };
    parse(&file.to_string(), Path::new("t"), environment).map_err(|error| match error {
        LoadError::Invalid(_, problems) => problems,
        other => panic!("{other}"),
    })
}

fn assert_round_trip(conf: &Conf) {
    let again = parse(&conf.effective, Path::new("t"), Environment::default());
    assert_eq!(&again.unwrap(), conf);
}

/// Each line is `TOML => start of the first problem`, or valid TOML. Both are relative to `table`.
fn check(base: &[&str], table: &str, cases: &str) {
    for case in cases.lines().map(str::trim) {
        let (keys, expected) = case.split_once(" => ").unwrap_or((case, ""));
        match (
            read(base, &format!("{table} = {{ {keys} }}"), &[]),
            expected,
        ) {
            (Ok(conf), "") => assert_round_trip(&conf),
            (Err(problems), _)
                if !expected.is_empty()
                    && problems[0].starts_with(&format!("{table}.{expected}")) => {}
            (result, _) => panic!("{case}: {result:#?}"),
        }
    }
}

fn problem_keys(base: &[&str], extra: &str) -> String {
    keys_of(read(base, extra, &[]))
}

fn keys_of(result: Result<Conf, Vec<String>>) -> String {
    let problems = result.unwrap_err();
    problems
        .iter()
        .map(|line| line.split_once(": ").unwrap().0)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn node_and_log_keys_are_validated() {
    check(
        GATEWAY,
        "node",
        r#"name = '' => name: "" is not valid; expected 1 to 63 letters
        name = 'é' => name:
        name = '-a' => name:
        region = 7 => region: is a number
        drain_timeout = '2h' => drain_timeout: "2h" is not valid; expected a duration from "10ms" to "1h"
        drain_timeout = 'soon' => drain_timeout:
        regoin = 'x' => regoin: is not a known key; did you mean region?
        wormhole = 1 => wormhole: is not a known key; expected one of name, region, drain_timeout"#,
    );
    assert!(check_name(&"x".repeat(64)).is_err());
    check(
        GATEWAY,
        "log",
        r#"level = 'warn,meridian_engine=debug', format = 'json'
        level = 'loud' => level:
        level = 'info,=debug' => level:
        format = 'xml' => format: "xml" is not valid; expected "text" or "json""#,
    );
}

#[test]
fn cluster_keys_are_validated() {
    check(
        MIRROR,
        "mirror.standby",
        r#"endpoints = 'https://a:1', tls = { cert = FILE, key = FILE }, user = 'u', password_file = FILE
        peers.endpoints = 'http://a:2'
        endpoints = [] => endpoints: is empty
        endpoints = 'a:1' => endpoints[0]: "a:1" has no scheme
        endpoints = 'ftp://a:1' => endpoints[0]: "ftp://a:1" has an unknown scheme
        endpoints = 'http://a:1/v3' => endpoints[0]: "http://a:1/v3" has a path
        endpoints = 'http://root:secret@a:1' => endpoints[0]: the value contains credentials
        endpoints = ['http://a:1', 'http://A:1/'] => endpoints[1]: is a duplicate
        tls = true => tls: is a boolean; expected the table [mirror.standby.tls]
        tls.ca = FILE => tls: has no effect
        tls.ca = '/none' => tls.ca: /none cannot be read
        tls.ca = '/' => tls.ca: / is not a file
        tls.cert = FILE => tls.key: is missing
        user = 'u' => password_file: is missing
        password_file = FILE => user: is missing
        peers.endpoints = ['http://a:2', 'http://b:2'] => peers.endpoints: has the wrong length"#,
    );
}

#[test]
fn archive_needs_a_key_in_a_directory_as_in_a_bucket() {
    check(
        GATEWAY,
        "archive",
        "url = 'file:///backup', key_file = FILE
        url = 'file:///backup', allow_unencrypted = true
        url = 'file:///backup' => key_file: is missing
        url = 's3://backup' => key_file: is missing",
    );
}

#[test]
fn gateway_and_admin_keys_are_validated() {
    check(GATEWAY, "gateway",
        "etcd = { listen = '0.0.0.0:1', advertise = 'https://a:1', tls = { cert = FILE, key = FILE } }
        limits.watches.total = 5, etcd.peers = 'g=http://g:1'
        etcd.listen = 'localhost:1' => etcd.listen:
        etcd.listen = '0.0.0.0:1' => etcd.advertise: is missing
        etcd.listen = '10.0.0.1:1' => etcd.listen: 10.0.0.1:1 is reachable from other machines
        etcd.tls = { cert = FILE, key = FILE, client_crl = FILE } => etcd.tls.client_crl: has no effect
        etcd.allow_plaintext = 'true' => etcd.allow_plaintext: is a string
        replica.history_revisions = 0 => replica.history_revisions: 0 is out of range
        replica.history_revisions = '1' => replica.history_revisions: is a string");
    check(
        GATEWAY,
        "admin",
        "listen = 'unix:admin.sock', token_file = FILE, allowed_hosts = '*.example.org'
        listen = '[::]:2379' => listen: [::]:2379 is taken by gateway.etcd.listen
        listen = '10.0.0.1:1' => listen: 10.0.0.1:1 is reachable
        allowed_origins = 'https://a/b' => allowed_origins[0]:
        operators = 'ann' => operators: has no effect
        tls = { cert = FILE, key = FILE, client_ca = FILE } => operators: is missing",
    );
}

#[test]
fn client_certificates_are_required_by_default_except_on_the_admin_port() {
    let tls = "tls = { cert = FILE, key = FILE, client_ca = FILE }";
    let conf = read(
        GATEWAY,
        &format!("gateway.etcd.{tls}\nadmin.{tls}\nadmin.operators = 'ann'"),
        &[],
    )
    .unwrap();
    let modes = [
        &conf
            .gateway
            .as_ref()
            .unwrap()
            .etcd
            .as_ref()
            .unwrap()
            .port
            .tls,
        &conf.admin.tls,
    ]
    .map(|tls| tls.as_ref().unwrap().client_auth.unwrap());
    assert_eq!(modes, [ClientAuth::Required, ClientAuth::Optional]);
}

#[test]
fn zookeeper_gateway_opens_the_etcd_port_only_if_requested() {
    for (tables, has_etcd) in [
        ("", true),
        ("[gateway.zookeeper]", false),
        ("[gateway.consul]", true),
        ("[gateway.zookeeper]\n[gateway.etcd]", true),
    ] {
        let conf = read(GATEWAY, tables, &[]).unwrap();
        assert_eq!(conf.gateway.as_ref().unwrap().etcd.is_some(), has_etcd);
        assert_round_trip(&conf);
    }
}

#[test]
fn consul_keys_are_validated() {
    check(
        GATEWAY,
        "gateway.consul",
        "http = '10.0.0.1:1', allow_plaintext = true, allow_open = true, kv_prefix = 'consul/'
        node_meta = 'at:10:15', zone.service_ttl = '*=1s'
        client_nodes = 'db=10.0.0.5', trusted_proxies = ['10.0.9.1', '10.1.0.0/16']
        http = '10.0.0.1:1', allow_plaintext = true => http: 10.0.0.1:1 is reachable
        http = '0.0.0.0:1', allow_open = true => advertise: is missing
        dns = '10.0.0.1:1' => dns: 10.0.0.1:1 is reachable
        dns = '127.0.0.1:8500' => dns: 127.0.0.1:8500 is taken by gateway.consul.http
        user = 'u', password_file = FILE => user: would let anyone
        tokens = 'short' => tokens[0]: is not valid
        kv_prefix = '' => kv_prefix:
        kv_prefix = 'mer' => kv_prefix:
        kv_prefix = 'meridian/v1/consul/' => kv_prefix:
        domain = 'a..b' => domain:
        node_meta = 'zone' => node_meta[0]:
        client_nodes = 'a b' => client_nodes[0]:
        checks.allow_networks = 'a b' => checks.allow_networks[0]:
        checks.allow_methods = 'a b' => checks.allow_methods[0]:",
    );
}

#[test]
fn only_acls_that_deny_by_default_close_consuls_port() {
    const PORT: &str = "gateway.consul = { http = '10.0.0.1:1', allow_plaintext = true }";
    let with_policy = |policy: &str| format!("{PORT}\ngateway.acl.default_policy = '{policy}'");
    assert_round_trip(&read(GATEWAY, &with_policy("deny"), &[]).unwrap());
    assert_eq!(
        problem_keys(GATEWAY, &with_policy("allow")),
        "gateway.consul.http"
    );
}

#[test]
fn tokens_are_never_printed_and_the_placeholder_is_rejected() {
    let conf = read(GATEWAY, "gateway.consul.tokens = 'a-long-secret'", &[]).unwrap();
    assert!(!format!("{conf:?}").contains("a-long-secret"));
    assert_eq!(
        problem_keys(&[], &conf.effective),
        "gateway.consul.tokens[0]"
    );
}

#[test]
fn mirror_keys_are_validated() {
    check(MIRROR, "mirror",
        "home = { user = 'u', password_file = FILE }
        home.user = 'u' => home.password_file: is missing
        lease_hold = '9s' => lease_hold:
        lease_hold = '10s500ms' => lease_hold:
        mode = 'logical' => logical: is missing
        logical.rules = 'a' => logical: has no effect
        mode = 'logical', logical.rules = 'a', standby.peers.endpoints = 'http://b:2' => standby.peers:");
    check(
        &[MIRROR, &["mirror.mode = 'logical'"]].concat(),
        "mirror.logical",
        "rules = ['app/', { prefix = 'jobs/', to = 'us/jobs/' }], exclude = 'app/tmp/'
        rules = [{ to = 'a' }] => rules[0]: missing field `prefix`
        rules = [{ prefix = 'a', of = 'b' }] => rules[0]: unknown field `of`
        rules = ['a', { prefix = 'ab', to = 'x' }] => rules[1]: overlaps rules[0]
        rules = ['x', { prefix = 'a', to = 'xy' }] => rules[1]: overlaps rules[0]
        rules = 'meridian/v1/mirror/a' => rules[0]: writes to the mirror's own keys
        rules = 'a/', exclude = ['a/b', 'c'] => exclude[1]:",
    );
}

#[test]
fn each_kind_of_node_rejects_the_tables_that_it_cannot_use() {
    let all = "[hub]\n[link]\n[gateway]\n[move]\n[etcd]\n[local_reads]\nprefixes = 'a/'";
    for (kind, rejected) in [
        (NodeKind::Standalone, "local_reads hub link move etcd"),
        (NodeKind::Site, "mirror"),
        (NodeKind::Gateway, "home local_reads hub move etcd"),
        (
            NodeKind::Witness,
            "home gateway mirror local_reads hub link move",
        ),
    ] {
        assert_eq!(keys_of(read_as(kind, MIRROR, all, &[])), rejected);
    }
    assert_eq!(problem_keys(&[NODE], ""), "home gateway");
    let peers = "home.peers.endpoints = 'http://a:2'";
    assert_eq!(problem_keys(MIRROR, peers), "home.peers");
}

#[test]
fn no_file_can_set_the_layout() {
    for key in [
        "generated",
        "move.sites",
        "move.first",
        "move.arbiter",
        "link.hubs",
        "link.ca",
        "etcd.site",
    ] {
        let result = read_as(NodeKind::Site, GATEWAY, &format!("{key} = true"), &[]);
        assert!(result.unwrap_err()[0].starts_with(&format!("{key}: is not a known key")));
    }
}

#[test]
fn all_problems_are_reported_together() {
    let keys = problem_keys(
        &[],
        "node.name = ''\nhome.endpoints = ['x', 'y']\nlog.level = 1",
    );
    assert_eq!(
        keys,
        "gateway node.name node.region home.endpoints[0] home.endpoints[1] log.level"
    );
}

#[test]
fn environment_overrides_the_file() {
    let variables = [
        ("NODE__REGION", "eu"),
        ("HOME__ENDPOINTS", "http://b:1, http://c:1"),
        ("GATEWAY__ETCD__ALLOW_PLAINTEXT", "true"),
        ("GATEWAY__REPLICA__HISTORY_REVISIONS", "7"),
    ];
    let file = "node = { name = 'host', region = 'eu' }
        home.endpoints = ['http://b:1', 'http://c:1']
        gateway = { etcd.allow_plaintext = true, replica.history_revisions = 7 }";
    assert_eq!(
        read(&[HOME], "", &variables).unwrap(),
        read(&[], file, &[]).unwrap()
    );
}

#[test]
fn problems_name_the_environment_variable() {
    for (base, key, value) in [
        (GATEWAY, "HOME__ENDPOINTS", "b"),
        (GATEWAY, "GATWAY__ETCD__LISTEN", "b"),
        (GATEWAY, "LINK__CONGESTION", "bbr"),
    ] {
        let problems = read(base, "", &[(key, value)]).unwrap_err();
        assert!(
            problems[0].ends_with(&format!("(set by MERIDIAN__{key})")),
            "{problems:?}"
        );
    }
}

#[test]
fn syntax_errors_have_a_line_and_column() {
    let error = parse(
        "[node]\na = 1\na = 2",
        Path::new("t"),
        Environment::default(),
    );
    assert_eq!(error.unwrap_err().to_string(), "t:3:1: duplicate key");
}

#[test]
fn packaged_configuration_is_valid() {
    load(
        Path::new("../../deploy/package/meridian.toml"),
        Inherited::default(),
    )
    .unwrap();
}

#[test]
fn examples_are_valid() {
    register_protocols();
    let examples =
        fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../conf/examples")).unwrap();
    for example in examples {
        assert_round_trip(&load(&example.unwrap().path(), Inherited::default()).unwrap());
    }
}

#[test]
fn text_gets_the_type_of_a_protocols_key() {
    register_protocols();
    for (name, text) in [
        ("http", ":8500"),
        ("allow_open", "true"),
        ("tokens", "12345678"),
    ] {
        let key = format!("gateway.consul.{name}");
        let setting = Setting::find(&key).unwrap();
        assert_eq!(setting.check(&key, &setting.parse(text)), Ok(()));
    }
}
