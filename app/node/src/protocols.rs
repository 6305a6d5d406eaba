//! The list of client protocols.

use meridian_conf::Conf;
use meridian_frontend::Protocol;
use meridian_history::protocol::Presentation;
use meridian_keyspace::KeyScope;

/// All protocols.
pub static PROTOCOLS: &[&dyn Protocol] = &[
    &meridian_gateway_etcd::Etcd,
    &meridian_gateway_consul::Consul,
    &meridian_gateway_zookeeper::ZooKeeper,
    &meridian_gateway_nacos::Nacos,
    #[cfg(test)]
    &tests::toy::Toy,
];

/// Adds their tables to the settings of this process. Call it before any setting is read.
pub fn register_protocols() {
    meridian_conf::register_protocols(PROTOCOLS.iter().filter_map(|it| it.table()));
}

/// Returns the protocols whose names differ from etcd's keys, by their names in lowercase.
pub fn key_names() -> impl Iterator<Item = (&'static str, Presentation)> {
    PROTOCOLS
        .iter()
        .filter_map(|it| Some((it.table()?.name(), it.presentation())))
}

/// Checks the settings of the frontends, apart from their password files.
pub(crate) fn problems(conf: &Conf, scope: &KeyScope) -> Vec<String> {
    let ports = conf.gateway.iter().flat_map(|it| it.main_ports());
    let tls = ports.filter_map(|port| {
        meridian_frontend::port::tls_problem(&format!("{}.tls", port.table), port.tls.as_ref())
    });
    let own = PROTOCOLS.iter().flat_map(|it| it.check(conf, scope));
    tls.chain(own).collect()
}

#[cfg(test)]
mod tests;
