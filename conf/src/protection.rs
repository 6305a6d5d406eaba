//! Which settings are protections. A protection ends only when an operator names it, and not because a file omits it.
//!
//! A setting belongs here if its absence loses data or records, or admits clients that it refuses. Settings that only grant
//! something, such as `allow_plaintext`, do not: removing them must stay easy.

use toml::Value;

use crate::{protocol::protocol_tables, scope::is_within};

/// Tables that any of their keys turns on, even one that has its default value.
const SWITCHES: [&str; 1] = ["gateway.acl"];

/// Keys and tables.
const PROTECTIONS: [&str; 8] = [
    "arbiter",
    "archive",
    "audit",
    "gateway.auth.max_age",
    "home",
    "move.lockout",
    "move.on_standby_loss",
    "tracing.tls",
];

/// The keys and tables that are protections in the table of each client port.
const OF_PORTS: [&str; 4] = ["allowed_hosts", "password_file", "tls", "user"];

/// Whether unsetting `key`, which has `value` and this `default`, would end or weaken a protection.
pub(crate) fn is_protection(key: &str, value: &Value, default: Option<&Value>) -> bool {
    let is_any = |key: &str, paths: &[&str]| paths.iter().any(|path| is_within(key, path));
    let is_of_etcd =
        (key.strip_prefix("gateway.etcd.")).is_some_and(|relative| is_any(relative, &OF_PORTS));
    let is_of_protocol = protocol_tables().iter().any(|table| {
        // Without its address, a port moves to loopback, where an installation gives it no TLS.
        table.relative(key).is_some_and(|relative| {
            relative == table.listen_key
                || is_any(relative, &OF_PORTS)
                || is_any(relative, table.protections)
        })
    });
    is_any(key, &SWITCHES)
        || default != Some(value) && (is_any(key, &PROTECTIONS) || is_of_etcd || is_of_protocol)
}
