//! The list of client protocols.

use std::sync::Arc;

use anyhow::{Result, bail};
use meridian_catalog::CatalogSetup;
use meridian_conf::{Conf, Login};
use meridian_frontend::{CatalogUse, Opened, Protector, Protocol};
pub(crate) use meridian_gateway_consul::{logins as stored_logins, unconfirmed};
use meridian_history::protocol::Presentation;
use meridian_keyspace::{HistoryLimits, KeyScope, Keyspace, Record, Revision, SharedKeyspace};

/// All protocols.
pub static PROTOCOLS: &[&dyn Protocol] = &[
    &meridian_gateway_etcd::Etcd,
    &meridian_gateway_consul::Consul,
    &meridian_gateway_zookeeper::ZooKeeper,
    &meridian_gateway_nacos::Nacos,
    #[cfg(test)]
    &tests::toy::Toy,
];

/// Sets the catalog up if a frontend shares it and none configures it. Its settings are in this protocol's table,
/// and this protocol also defines the records of [`stored_logins`].
const DEFAULT_CATALOG: fn(&Conf) -> CatalogSetup = meridian_gateway_consul::Consul::default_catalog;

/// Adds their tables to the settings of this process. Call it before any setting is read.
pub fn register_protocols() {
    meridian_conf::register_protocols(PROTOCOLS.iter().filter_map(|protocol| protocol.table()));
}

/// Returns the protocols whose names differ from etcd's keys, by their names in lowercase.
pub fn key_names() -> impl Iterator<Item = (&'static str, Presentation)> {
    PROTOCOLS
        .iter()
        .filter_map(|protocol| Some((protocol.table()?.name(), protocol.presentation())))
}

/// Returns a protocol that keeps some of `records` from etcd's clients. They are all reserved keys at `revision`, in their order.
pub fn protector_of(conf: &Conf, revision: Revision, records: Vec<Record>) -> Option<&'static str> {
    let limits = HistoryLimits {
        bytes: 1 << 20,
        revisions: 1,
    };
    let keys = SharedKeyspace::new(Keyspace::restore(limits, revision, records));
    protector(conf)(&Arc::new(keys))
}

pub(crate) fn protector(conf: &Conf) -> Protector {
    let conf = conf.clone();
    Arc::new(move |keys| {
        let mut all = PROTOCOLS.iter();
        Some(
            all.find(|protocol| protocol.has_protected_data(&conf, keys))?
                .name(),
        )
    })
}

/// Checks the settings of the frontends, apart from their password files.
pub(crate) fn problems(conf: &Conf, scope: &KeyScope) -> Vec<String> {
    let ports = conf.gateway.iter().flat_map(|gateway| gateway.main_ports());
    let tls = ports.filter_map(|port| {
        meridian_frontend::port::tls_problem(&format!("{}.tls", port.table), port.tls.as_ref())
    });
    let own = PROTOCOLS
        .iter()
        .flat_map(|protocol| protocol.check(conf, scope));
    tls.chain(own).collect()
}

/// Returns the node's catalog, if any of the `frontends` needs it. Fails if two of them configure it.
pub(crate) fn take_catalog(
    frontends: &mut [(&str, Opened)],
    conf: &Conf,
) -> Result<Option<CatalogSetup>> {
    let mut configured = None;
    let mut is_shared = false;
    for (name, opened) in frontends {
        match std::mem::replace(&mut opened.catalog, CatalogUse::None) {
            CatalogUse::None => {}
            CatalogUse::Shares => is_shared = true,
            CatalogUse::Configures(setup) => {
                if let Some((other, _)) = configured.replace((*name, setup)) {
                    bail!("both {other} and {name} configure the service catalog");
                }
            }
        }
    }
    Ok(match configured {
        Some((_, setup)) => Some(*setup),
        None if is_shared => Some(DEFAULT_CATALOG(conf)),
        None => None,
    })
}

/// Returns the etcd login of the `frontends`. Fails if they name two, because the engine would use one for all clients.
pub(crate) fn shared_login<'a>(frontends: &'a [(&str, Opened)]) -> Result<Option<&'a Login>> {
    let mut logins = frontends
        .iter()
        .filter_map(|(name, opened)| Some((name, opened.login.as_ref()?)));
    let Some((first, login)) = logins.next() else {
        return Ok(None);
    };
    if let Some((other, _)) = logins.find(|(_, other)| *other != login) {
        bail!(
            "{first} and {other} use different etcd users. Set the same user and password_file for both"
        );
    }
    Ok(Some(login))
}

#[cfg(test)]
mod tests;
