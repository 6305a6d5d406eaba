//! What a client protocol supplies, and what it gets from the node (decision 0047).
//!
//! A protocol is a crate that implements [`Protocol`], and one line in the list in `app/node/src/protocols.rs`.

pub mod command;
pub mod example;
pub mod login;
pub mod port;
pub mod remote;

use std::{net::IpAddr, sync::Arc};

use anyhow::Result;
use meridian_catalog::{
    CatalogHandle, CatalogSetup,
    catalog::Instance,
    permissions::{Access, Rule},
};
use meridian_conf::{Conf, Login, ProtocolTable};
use meridian_engine::{DerivedState, Engine, FrontendStatus, quota::Content};
use meridian_history::{Author, Claim, Permissions, Space, protocol::Presentation};
use meridian_keyspace::{Commit, KeyRange, KeyScope, Record, Revision, SharedKeyspace};
use meridian_runtime::{
    TaskGroup,
    accept::Server,
    limits::Limiter,
    telemetry::{Metric, Metrics},
};

use crate::{command::Command, example::Example};

/// A client protocol. The defaults suit one that stores each value under its table's prefix and the value's name.
pub trait Protocol: Sync {
    /// Its name in texts. In lowercase, it names its table, its flags and its part of the status.
    fn name(&self) -> &'static str;

    /// Its settings. `None` for etcd, whose port every machine of an installation has.
    fn table(&self) -> Option<&'static ProtocolTable>;

    /// Binds its ports. Returns `None` if the node does not serve it.
    fn open(&self, conf: &Conf) -> Result<Option<Opened>>;

    /// Returns the problems of its settings on a node that may read `scope`. The node itself checks the certificates of
    /// the main port, and the password file.
    fn check(&self, _conf: &Conf, _scope: &KeyScope) -> Vec<String> {
        Vec::new()
    }

    /// Its metrics, apart from those of all requests.
    fn metrics(&self) -> &'static [Metric] {
        &[]
    }

    /// Returns the etcd keys of the names that start with `name`, which has no leading slash. It is also called on nodes
    /// that do not serve the protocol.
    fn quota_ranges(&self, _conf: &Conf, name: &str) -> Vec<(KeyRange, Content)> {
        let range =
            |table: &ProtocolTable| KeyRange::prefix([table.prefix, name].concat().as_bytes());
        Vec::from_iter(self.table().map(|table| (range(table), Content::Keys)))
    }

    /// Returns a prefix that needs local reads too if `prefix` has them.
    fn local_reads_need(&self, _prefix: &str) -> Option<String> {
        None
    }

    /// Returns the rules that give a login `access` to one of its namespaces, and to no other. Fails if the name is invalid.
    fn namespace_rules(&self, _namespace: &str, _access: Access) -> Result<Vec<Rule>> {
        Ok(Vec::new())
    }

    /// How `history`, `undo` and the page present its names.
    fn presentation(&self) -> Presentation {
        Presentation {
            label: self.name(),
            help: "Use the names of this protocol",
            ..Presentation::default()
        }
    }

    /// Decides whether an operator may write an etcd key, if it has data of this protocol.
    fn claim(&self, _conf: &Conf, _engine: &Engine, _key: &[u8]) -> Option<Claim> {
        None
    }

    /// Whether `keys` has secrets of this protocol, or data that its access control protects. It is also called on nodes
    /// that do not serve the protocol, and may visit all of the protocol's keys.
    fn has_protected_data(&self, _conf: &Conf, _keys: &Arc<SharedKeyspace>) -> bool {
        false
    }

    /// Returns the prefixes of the etcd keys that hold its access rules, in a cluster with the `restored` keys.
    fn access_prefixes(&self, _restored: &[Record]) -> Vec<String> {
        Vec::new()
    }

    /// Gives the `restored` keys the access rules of `newest`, which has the newest keys under at least the
    /// [`Protocol::access_prefixes`]. Returns whether the rules differed.
    fn keep_access(&self, _restored: &mut Vec<Record>, _newest: &[Record]) -> bool {
        false
    }

    /// Returns the access rules that `newest` lacks because the data that they protect was deleted after the `restored` revision.
    fn deleted_rules(
        &self,
        _restored: (Revision, &[Record]),
        _newest: &[Record],
    ) -> Vec<Box<dyn DeletedRules>> {
        Vec::new()
    }

    /// Its subcommand of `meridian import`.
    fn import(&self) -> Option<Command> {
        None
    }

    /// Its subcommand of `meridian generate`.
    fn generate(&self) -> Option<Command> {
        None
    }

    /// How `meridian dev` runs it.
    fn example(&self) -> Option<Example> {
        None
    }
}

/// Access rules whose last state only the log after a restored revision shows.
pub trait DeletedRules {
    /// Returns the prefix of the etcd keys that hold them.
    fn prefix(&self) -> &str;

    /// Takes all keys under that prefix at a revision that does not follow the previous one, as after a gap or a restore.
    ///
    /// Protected data that was deleted in a gap has unknown rules, so it is closed to everyone. Returns how many items that affects.
    fn resume(&mut self, revision: Revision, records: Vec<Record>, follows_gap: bool) -> usize;

    /// Takes the next revision with keys under that prefix.
    fn apply(&mut self, commit: Commit);

    /// Gives the `restored` keys the last state of these rules. Returns whether any differed.
    fn keep_last(&self, restored: &mut Vec<Record>) -> bool;
}

/// A frontend whose ports are bound.
pub struct Opened {
    /// The index of the keyspace that the engine must maintain for it.
    pub derived: Option<Arc<dyn DerivedState>>,
    /// Whether it needs the node's service catalog.
    pub catalog: CatalogUse,
    /// The etcd login that it reads and writes with. The frontends of a node share one engine, so all that name a login
    /// must name the same one.
    pub login: Option<Login>,
    /// The URLs that the region's other gateways list for this one.
    pub advertise: Option<Vec<String>>,
    /// Starts it.
    pub start: Start,
}

/// What a frontend needs from the service catalog, of which a node has at most one.
pub enum CatalogUse {
    /// It does not use the catalog.
    None,
    /// Its settings configure the catalog. Only one protocol may do that.
    Configures(Box<CatalogSetup>),
    /// It uses the catalog as another protocol configures it, or with that protocol's defaults.
    Shares,
}

type Start = Box<dyn FnOnce(&Shared<'_>) -> Result<Arc<dyn Frontend>> + Send>;

impl Opened {
    /// Describes a frontend that needs nothing more before its `start`.
    pub fn new<F: Frontend>(start: impl FnOnce(&Shared<'_>) -> Result<F> + Send + 'static) -> Self {
        Self {
            derived: None,
            catalog: CatalogUse::None,
            login: None,
            advertise: None,
            start: Box::new(|shared| Ok(Arc::new(start(shared)?))),
        }
    }
}

/// Returns the name of a protocol that has protected data in a replica, if there is one.
pub type Protector = Arc<dyn Fn(&Arc<SharedKeyspace>) -> Option<&'static str> + Send + Sync>;

/// What all frontends of a node share.
pub struct Shared<'a> {
    /// The replica and the connection to the home.
    pub engine: &'a Arc<Engine>,
    /// The limits on clients.
    pub limiter: &'a Arc<Limiter>,
    /// The catalog, if any protocol needs one.
    pub catalog: Option<&'a CatalogHandle>,
    /// Lists the region's other gateways.
    pub peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    /// Asks all protocols for [`Protocol::has_protected_data`].
    pub protector: Protector,
    /// The node's metrics, for a port that serves them.
    pub metrics: Option<&'a Metrics>,
    /// The parent of the frontends' tasks.
    pub tasks: &'a TaskGroup,
}

/// A gateway in the member list.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its node name, from which its member id is derived.
    pub name: String,
    /// Its client URLs.
    pub urls: Vec<String>,
}

/// A running frontend.
pub trait Frontend: Send + Sync + 'static {
    /// Returns the current status. It does not block, and works after the frontend has stopped.
    fn status(&self) -> FrontendStatus;

    /// Returns the server that owns the frontend's connections and tasks. Draining it stops the frontend.
    fn server(&self) -> &Server;

    /// Returns its names and values for an operator, unless they are just the keys under its table's prefix.
    fn space(&self, _request: &SpaceRequest<'_>) -> Option<Box<dyn Space + '_>> {
        None
    }

    /// Returns the folders at the top that have a title, each with its slash, and their titles.
    fn titles(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Returns up to `limit` of this node's clients that wait for a change of a name. Each is the address of its
    /// connection, and a text about what it has sent.
    fn listeners(&self, _name: &[u8], _limit: usize) -> Vec<(IpAddr, String)> {
        Vec::new()
    }

    /// Looks a developer's secret up. Returns `None` unless the protocol requires logins, and has this one.
    fn log_in(&self, _secret: &str) -> Option<Box<dyn DeveloperLogin>> {
        None
    }
}

/// What a developer may do in the node's region. It is never more than the protocol's own port allows.
pub trait DeveloperLogin: Permissions {
    /// Names the login in the audit log. It is not a secret, and can be empty.
    fn user(&self) -> &str;

    /// Whether the login may see an instance of a service. This must not take the catalog's lock.
    fn may_see(&self, _instance: &Instance) -> bool {
        false
    }

    /// Whether the login may take an instance offline, and set its weight.
    fn may_change(&self, _instance: &Instance) -> bool {
        false
    }
}

/// Who browses, edits or undoes.
pub struct SpaceRequest<'a> {
    /// The datacenter of the names, in lowercase.
    pub datacenter: &'a str,
    /// The operator.
    pub author: &'a Arc<Author>,
    /// Whether a space that writes with the frontend's login must first let etcd check the operator's.
    pub checks_login: bool,
}

/// Returns a problem if the node's certificate excludes one of the `keys` that the frontend in `table` needs.
pub fn scope_problem<const N: usize>(
    scope: &KeyScope,
    table: &str,
    keys: [&[u8]; N],
) -> Option<String> {
    let missing = keys
        .into_iter()
        .find(|key| !scope.contains(key))?
        .escape_ascii();
    Some(format!(
        "link: the certificate is restricted to {scope}, but [{table}] needs more. Issue one that adds --prefix {missing}"
    ))
}
