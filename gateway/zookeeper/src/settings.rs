//! `[gateway.zookeeper]`: the ZooKeeper frontend.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_conf::{
    Acl, Listener, Login, Port, ProtocolSettings, ProtocolTable, Scope, Section, tables,
    values::{Secret, address, boolean, duration, file, list, number, secret, string_if},
};

/// The default of `gateway.zookeeper.prefix`.
pub(crate) const PREFIX: &str = "meridian/v1/zookeeper/";

pub(crate) static TABLE: ProtocolTable = ProtocolTable {
    prefix_key: Some("prefix"),
    scopes: &[("container_check_interval", Scope::Internal)],
    protections: &[
        "commands",
        "sasl.keytab",
        "sasl.required",
        "sasl.users_file",
    ],
    data_protections: &["sasl.required"],
    replaces_etcd: true,
    ..ProtocolTable::new(
        "gateway.zookeeper",
        "Enables the ZooKeeper frontend. The gateway then serves etcd clients only with `[gateway.etcd]`.",
        PREFIX,
        |section| Some(Arc::new(Settings::read(section)?)),
    )
};

tables! {
    /// The ZooKeeper frontend.
    pub(crate) struct Settings checked by check {
        /// Listen address for clients.
        port: Port = port("listen", "127.0.0.1:2181"),
        /// Listen address for the HTTP form of the four-letter words, with the same TLS. Disabled by default.
        http: Option<SocketAddr> = optional(address()),
        /// The enabled four-letter words.
        commands: Vec<String> = or("conf, envi, isro, mntr, ruok, srvr", list(string_if("a four-letter word or *", is_command))),
        /// Shorter session timeouts are raised to this.
        min_session_timeout: Duration = or("4s", duration("1s", "30m")),
        /// Longer session timeouts are lowered to this.
        max_session_timeout: Duration = or("40s", duration("1s", "30m")),
        /// How often empty containers and expired TTL nodes are deleted.
        container_check_interval: Duration = or("1m", duration("250ms", "1h")),
        /// The digest id that passes all ACL checks. `meridian generate zookeeper-digest` prints it.
        super_digest: Option<Secret> = optional(secret()),
        /// Enables SASL logins.
        sasl: Option<SaslSettings> = optional_table(SaslSettings::read),
        /// Largest request, like ZooKeeper's `jute.maxbuffer`. If you raise it, set etcd's `--max-request-bytes` to 1.5 times as much.
        max_request_bytes: u64 = or(0xf_ffff, number(4096..=16 << 20)),
        /// The etcd prefix of the tree. Gateways with the same prefix serve the same tree.
        prefix: String = or(PREFIX, string_if("a prefix of up to 64 bytes that ends in /, outside Meridian's own keys", is_prefix)),
        /// The etcd user for ZooKeeper requests. Required if the home has authentication enabled.
        login: Option<Login> = all_or_none(Login::read),
    }

    /// SASL logins of ZooKeeper clients.
    pub(crate) struct SaslSettings checked by check {
        /// Enables DIGEST-MD5. The file has one `USER:PASSWORD` on each line.
        users_file: Option<PathBuf> = optional(file()),
        /// Enables Kerberos. The file has the keys of `zookeeper/HOST` for each name that clients connect to.
        keytab: Option<PathBuf> = optional(file()),
        /// Shortens `name/host@REALM` to `name@REALM` in the keytab's realm, like `kerberos.removeHostFromPrincipal`.
        remove_host: bool = or(false, boolean()),
        /// Omits the keytab's realm from ids, like `kerberos.removeRealmFromPrincipal`.
        remove_realm: bool = or(false, boolean()),
        /// The `sasl` ids that pass all ACL checks, like `zookeeper.superUser`.
        super_users: Vec<String> = or_empty(list(string_if("a user or principal", |id| !id.is_empty()))),
        /// Disconnects clients that send a request before they log in, like `sessionRequireClientSASLAuth`.
        required: bool = or(false, boolean()),
    }
}

impl SaslSettings {
    fn check(&self, section: &mut Section<'_>) {
        if self.users_file.is_none() && self.keytab.is_none() {
            section.report("users_file", "is missing; set it or keytab");
        }
    }
}

impl Settings {
    fn check(&self, section: &mut Section<'_>) {
        if self.min_session_timeout > self.max_session_timeout {
            section.report(
                "min_session_timeout",
                "exceeds max_session_timeout; change one of them",
            );
        }
        let is_digest = |id: &str| {
            id.split_once(':')
                .is_some_and(|(_, hash)| hash.len() == 28 && hash.ends_with('='))
        };
        if self
            .super_digest
            .as_ref()
            .is_some_and(|id| !is_digest(id.reveal()))
        {
            section.report(
                "super_digest",
                format!(
                    "is not USER:HASH; create it with `{}`",
                    Advice::Generate(&"zookeeper-digest")
                ),
            );
        }
    }
}

impl ProtocolSettings for Settings {
    fn port(&self) -> &Port {
        &self.port
    }

    fn other_listeners(&self) -> Vec<Listener> {
        vec![Listener {
            key: "gateway.zookeeper.http".to_owned(),
            address: self.http,
            ..self.port.listener()
        }]
    }

    fn login(&self) -> Option<&Login> {
        self.login.as_ref()
    }

    /// Each node has an ACL.
    fn is_open(&self, _: Option<&Acl>) -> bool {
        false
    }
}

fn is_command(text: &str) -> bool {
    text == "*" || text.len() == 4
}

fn is_prefix(text: &str) -> bool {
    text == PREFIX || (text.len() <= 64 && text.ends_with('/') && !text.starts_with("meridian/"))
}
