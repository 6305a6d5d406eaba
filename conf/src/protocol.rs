//! The tables that protocols add to `[gateway]`.

use std::{
    any::Any,
    fmt::Debug,
    sync::{Arc, OnceLock},
};

use crate::{
    acl::Acl,
    cluster::Login,
    listener::{Listener, Port},
    scope::{Scope, is_within},
    section::Section,
};

static TABLES: OnceLock<Vec<&ProtocolTable>> = OnceLock::new();

/// Adds these tables to the settings of this process. Call it before any setting is read. Only the first call counts.
pub fn register_protocols(tables: impl IntoIterator<Item = &'static ProtocolTable>) {
    TABLES.get_or_init(|| tables.into_iter().collect());
}

/// Returns the registered tables.
pub fn protocol_tables() -> &'static [&'static ProtocolTable] {
    TABLES.get().map_or(&[], Vec::as_slice)
}

pub(crate) fn scope_of(key: &str) -> Scope {
    let own = protocol_tables().iter().find_map(|table| {
        let relative = table.relative(key)?;
        table.scopes.iter().find(|(key, _)| *key == relative)
    });
    own.map_or_else(|| Scope::of(key), |(_, scope)| *scope)
}

/// Returns the present name of a key that an earlier release had under another name.
pub(crate) fn renamed_key(key: &str) -> Option<String> {
    protocol_tables().iter().find_map(|table| {
        let relative = table.relative(key)?;
        let mut renamed = table.renamed.iter();
        let (former, present) = renamed.find(|(former, _)| is_within(relative, former))?;
        Some(format!("{present}{}", &relative[former.len()..]))
    })
}

/// The problem with a key that is now named `present`.
pub(crate) fn renamed_to(present: &str) -> String {
    format!("has been renamed; use {present}")
}

/// Describes the table of one protocol. The keys in it are relative to that table.
pub struct ProtocolTable {
    /// `gateway.NAME`.
    pub path: &'static str,
    /// Its description in the reference.
    pub doc: &'static str,
    /// The etcd prefix of its data, which the installation's built-in user may read and write.
    pub prefix: &'static str,
    /// Another such prefix, of data that it shares with other protocols.
    pub shared_prefix: Option<&'static str>,
    /// A key with another such prefix.
    pub prefix_key: Option<&'static str>,
    /// The key with the address of its [`Port`]. Unless that is a loopback address, an installation gives the port TLS.
    pub listen_key: &'static str,
    /// A key that an installation sets to the machine's address if the port has a wildcard address.
    pub advertise_key: Option<&'static str>,
    /// The keys that do not have [`Scope::Region`].
    pub scopes: &'static [(&'static str, Scope)],
    /// Its own keys and tables that restrict clients. They end only when an operator names them.
    pub protections: &'static [&'static str],
    /// The keys among those that also keep its stored data from etcd's clients. They count even if its ports close.
    pub data_protections: &'static [&'static str],
    /// The keys and tables that it no longer has, each with the full name that replaces it. They are refused with that name.
    pub renamed: &'static [(&'static str, &'static str)],
    /// Whether a gateway with this table serves etcd clients only if it also has `[gateway.etcd]`.
    pub replaces_etcd: bool,
    /// Reads the table.
    pub read: ReadSettings,
}

type ReadSettings = fn(&mut Section<'_>) -> Option<Arc<dyn ProtocolSettings>>;

impl ProtocolTable {
    /// Describes a table whose port has the key `listen`.
    pub const fn new(
        path: &'static str,
        doc: &'static str,
        prefix: &'static str,
        read: ReadSettings,
    ) -> Self {
        Self {
            path,
            doc,
            prefix,
            shared_prefix: None,
            prefix_key: None,
            listen_key: "listen",
            advertise_key: None,
            scopes: &[],
            protections: &[],
            data_protections: &[],
            renamed: &[],
            replaces_etcd: false,
            read,
        }
    }

    /// The last part of [`Self::path`].
    pub fn name(&self) -> &'static str {
        self.path.trim_start_matches("gateway.")
    }

    /// Returns the rest of a key that is in this table.
    pub fn relative<'k>(&self, key: &'k str) -> Option<&'k str> {
        key.strip_prefix(self.path)?.strip_prefix('.')
    }
}

/// The values in the table of one protocol.
pub trait ProtocolSettings: Any + Debug + Send + Sync {
    /// Its main port.
    fn port(&self) -> &Port;

    /// Its other ports.
    fn other_listeners(&self) -> Vec<Listener> {
        Vec::new()
    }

    /// The etcd user that the operator has named for it, with the keys `user` and `password_file`.
    fn login(&self) -> Option<&Login> {
        None
    }

    /// Whether clients get everything without credentials. The frontends then get no etcd user by default.
    fn is_open(&self, _acl: Option<&Acl>) -> bool {
        true
    }

    /// Returns the problems that depend on `[gateway.acl]`, each with its key in the protocol's table.
    fn access_problems(&self, _acl: Option<&Acl>) -> Vec<(&'static str, String)> {
        Vec::new()
    }
}

/// The settings of the protocols that a gateway serves besides etcd's.
#[derive(Clone, Debug)]
pub struct Protocols(Vec<Arc<dyn ProtocolSettings>>);

impl Protocols {
    pub(crate) fn read(section: &mut Section<'_>) -> Option<Self> {
        let read = |table: &&ProtocolTable| {
            section
                .key(table.name(), table.doc)
                .optional_table(|section: &mut Section<'_>| {
                    for (former, present) in table.renamed {
                        section.forbid(former, &renamed_to(present));
                    }
                    (table.read)(section)
                })
        };
        // Every table is read, so that each reports its problems.
        let each: Vec<_> = protocol_tables().iter().map(read).collect();
        let valid: Vec<_> = each.into_iter().collect::<Option<_>>()?;
        Some(Self(valid.into_iter().flatten().collect()))
    }

    /// Returns them in the order of their registration.
    pub fn iter(&self) -> impl Iterator<Item = &dyn ProtocolSettings> {
        self.0.iter().map(Arc::as_ref)
    }
}

/// Secrets are not compared.
impl PartialEq for Protocols {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

impl Eq for Protocols {}
