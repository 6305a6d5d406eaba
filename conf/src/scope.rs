//! Who sets which key in an installation.

/// Who sets a key in an installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Meridian itself, or a test. The reference omits it.
    Internal,
    /// The operator, in the machine's own file.
    Machine,
    /// `meridian config set`, for all regions at once.
    Installation,
    /// `meridian config set`, for all regions or for one.
    Region,
}

/// Keys and tables. The first match decides, and all other keys have [`Scope::Region`].
const SCOPES: &[(&str, Scope)] = &[
    ("admin", Scope::Machine),
    ("arbiter", Scope::Installation),
    ("archive", Scope::Installation),
    ("audit.file_bytes", Scope::Internal),
    ("etcd.binary", Scope::Machine),
    ("gateway.etcd.advertise", Scope::Machine),
    ("gateway.etcd.listen", Scope::Machine),
    ("gateway.etcd.peers", Scope::Machine),
    ("gateway.frontend_password_file", Scope::Internal),
    ("gateway.replica.history_revisions", Scope::Internal),
    ("gateway.replica.ready_staleness", Scope::Internal),
    ("home.password_file", Scope::Installation),
    ("home.user", Scope::Installation),
    ("home", Scope::Machine),
    ("hub.certificate_users", Scope::Installation),
    ("hub.listen", Scope::Machine),
    ("link.failure_grace", Scope::Installation),
    ("link.listen", Scope::Machine),
    ("local_reads", Scope::Installation),
    ("mirror", Scope::Machine),
    ("move.durability", Scope::Installation),
    ("move.home_lease", Scope::Installation),
    ("move.max_pause", Scope::Installation),
    ("move.on_standby_loss", Scope::Installation),
    ("move.peer_wait", Scope::Internal),
    ("move.repair_command", Scope::Machine),
    ("move.standby_timeout", Scope::Internal),
    ("node.drain_timeout", Scope::Region),
    ("node.installation", Scope::Internal),
    ("node.memory_bytes", Scope::Region),
    ("node", Scope::Machine),
];

impl Scope {
    /// Returns the scope of a key such as `move.durability`, unless a protocol gives it another.
    pub(crate) fn of(key: &str) -> Self {
        let found = SCOPES.iter().find(|(path, _)| is_within(key, path));
        found.map_or(Self::Region, |(_, scope)| *scope)
    }
}

/// Whether `key` is `path`, or belongs to the table of that name.
pub fn is_within(key: &str, path: &str) -> bool {
    key.strip_prefix(path)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
