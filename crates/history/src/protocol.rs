//! The body of `POST /keys` on the admin port, and the JSON lines of its response.
//!
//! In both directions, keys are in the form of [`meridian_runtime::escape`]. All other text from clients is escaped too.

use std::collections::BTreeMap;

use meridian_runtime::audit::Author;
use serde::{Deserialize, Serialize};

/// The route for operators.
pub const PATH: &str = "/keys";

/// The route for developers, whose only credential is the `login` or the `token` in the request.
pub const DEVELOPER_PATH: &str = "/developer/keys";

/// Only this much of a value is sent.
pub const SHOWN_BYTES_MAX: usize = 256 << 10;

/// The request of an operator or a developer.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    /// What to do.
    pub command: Command,
    /// Where the response is shown.
    #[serde(skip_serializing_if = "Interface::is_command")]
    pub interface: Interface,
    /// What `key` names.
    pub names: Names,
    /// The datacenter of the names, if they have one and it is not the node's region.
    pub datacenter: Option<String>,
    /// A key or a prefix.
    pub key: String,
    /// Whether `key` is a prefix.
    pub prefix: bool,
    /// Whether to send values.
    pub values: bool,
    /// Whether to send them as [`Value::content`], which can be compared and written again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exact: bool,
    /// Whether to include Meridian's own keys.
    pub reserved: bool,
    /// How many keys or changes to send at most; 1,000 by default.
    pub limit: Option<usize>,
    /// The etcd user to act as, and its password.
    pub login: Option<(String, String)>,
    /// A developer's secret for the protocol of the names, unless that is etcd. It has no effect for an operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// What has sent a request. A message names only the options that its reader has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Interface {
    /// `meridian history` or `meridian undo`.
    #[default]
    Command,
    /// The data page.
    Page,
}

impl Interface {
    /// Whether it is [`Self::Command`].
    pub fn is_command(&self) -> bool {
        *self == Self::Command
    }

    /// Names the option for [`Undo::leased`].
    pub(crate) fn leased_option(self) -> &'static str {
        match self {
            Self::Command => "--include-leased",
            Self::Page => "\"Include leases and locks\"",
        }
    }

    /// Names the option for [`Undo::access`].
    pub(crate) fn access_option(self) -> &'static str {
        match self {
            Self::Command => "--include-access",
            Self::Page => "\"Include access rules\"",
        }
    }
}

/// The kinds of names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Names {
    /// etcd keys.
    #[default]
    Etcd,
    /// The catalog's service instances, as `REGION/NODE/ID`.
    Services,
    /// Those of the protocol with this name, in lowercase.
    #[serde(untagged)]
    Protocol(String),
}

/// How the commands and the page present the names of a protocol.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Presentation {
    /// The plural, such as "etcd keys".
    pub label: &'static str,
    /// The help text of the flag that selects them.
    pub help: &'static str,
    /// The prefix of all names.
    pub root: &'static str,
    /// Whether each datacenter has its own.
    pub has_datacenters: bool,
    /// Whether several clients can hold one lock.
    pub has_shared_locks: bool,
    /// What an operator should know before creating one.
    pub creation_note: Option<&'static str>,
    /// What its clients call the secret with which a developer logs in, if they can.
    pub login: Option<&'static str>,
    /// Whether that secret can have rights to the names of the other protocols with a login too.
    pub is_login_shared: bool,
    /// Whether [`Command::Titles`] can have a result.
    pub has_titles: bool,
    /// Whether [`Command::Listeners`] can have a result.
    pub has_listeners: bool,
    /// The syntaxes that a value can have as its [`Write::attribute`].
    pub types: &'static [&'static str],
    /// The files in which its own tools export and import values.
    pub file_format: Option<FileFormat>,
}

/// A file format that the data page writes and reads.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FileFormat {
    /// The end of a file's name, without the dot.
    pub extension: &'static str,
    /// The JavaScript module that implements it. `app/admin/page/transfer.js` describes its functions.
    #[serde(skip)]
    pub module: &'static str,
}

/// The operations. A point in the past is a revision, a time or a duration before now.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Command {
    /// Lists the keys and folders directly under the prefix.
    List {
        /// The last name of the previous page.
        after: String,
    },
    /// Lists the keys at any depth under the prefix whose names contain a text. If values are requested, it searches
    /// those too.
    Search {
        /// The text, in any case.
        text: String,
        /// The last name of the previous page.
        #[serde(default)]
        after: String,
    },
    /// Lists the keys at any depth under the prefix, with all that a file and a later write need.
    Export {
        /// The last name of the previous page.
        #[serde(default)]
        after: String,
        /// Only the keys whose names contain this text, in any case.
        #[serde(default)]
        text: String,
        /// Whether the text may also be in a value.
        #[serde(default)]
        in_values: bool,
    },
    /// Like [`Command::Export`], for those of these keys under the prefix that exist. It also says which cannot be written.
    Read(Vec<String>),
    /// Makes a write for each of these keys under the prefix. One that is refused is skipped.
    Import(Vec<(String, Write)>),
    /// Lists changes.
    History(Period),
    /// Plans or makes an undo.
    Undo(Undo),
    /// Reads one key, in order to show or change it.
    Get,
    /// Creates, changes or deletes one key.
    Write(Write),
    /// Lists the leases or sessions that own keys under the prefix, and the locks there.
    Owners,
    /// Lists the folders at the top that have a title, even if they are empty.
    Titles,
    /// Lists the clients of this node that wait for a change of one key.
    Listeners,
    /// Reads the catalog. `names` must be [`Names::Services`], and `key` is the name of a service or a query.
    Catalog(CatalogView),
    /// Changes an instance in the node's region. `names` must be [`Names::Services`], and `key` is the name of its service.
    Instance(InstanceChange),
}

/// The changes to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Period {
    /// The first point.
    pub since: Option<String>,
    /// The last point.
    pub until: Option<String>,
    /// How many changes of the last revision belong to the period, unless all do. See [`Line::Earlier`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<usize>,
}

/// Values that replace those with which an instance has registered itself. An absent value stays as it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceChange {
    /// From [`Instance::id`].
    pub id: String,
    /// Its share of the traffic.
    pub weight: Option<f64>,
    /// Whether it gets no traffic.
    pub offline: Option<bool>,
}

/// What to read from the catalog.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CatalogView {
    /// The services and prepared queries whose names start with `key`.
    Summary,
    /// The instances of one service in all regions.
    Service,
    /// What a prepared query returns in each region.
    Query,
}

/// A change of one key, which fails if the key is no longer as the operator has seen it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Write {
    /// From [`Line::Current`]. `None` if the key must not exist.
    pub version: Option<String>,
    /// The new value. `None` deletes the key.
    pub content: Option<Content>,
    /// The new attribute, in the form of [`Line::Entry`]. `None` keeps the current one.
    pub attribute: Option<String>,
    /// The descriptions to replace. An empty one deletes the current one.
    #[serde(default)]
    pub descriptions: Descriptions,
}

/// The texts that describe a value to people, by their names in a [`FileFormat`]. They are not escaped.
pub type Descriptions = BTreeMap<String, String>;

/// A whole value as text that a person can edit.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Content {
    /// The text.
    pub text: String,
    /// Whether each line is escaped like a key, because the value has bytes that an editor would hide or change.
    pub escaped: bool,
}

/// An instance of a service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the other names are enough")]
pub struct Instance {
    pub region: String,
    pub node: String,
    pub id: String,
    /// With the port.
    pub address: String,
    pub status: String,
    /// The names of the first checks that do not pass.
    pub failing: Vec<String>,
    /// The first tags.
    pub tags: Vec<String>,
    /// The first names and values of its metadata.
    pub metadata: Vec<(String, String)>,
    pub weight: f64,
    pub offline: bool,
    /// Whether the caller can send an [`InstanceChange`] for it to this node.
    pub changeable: bool,
}

/// How many instances of a service in one region have each status.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are enough")]
pub struct Health {
    pub passing: usize,
    pub warning: usize,
    pub critical: usize,
}

impl Default for Command {
    fn default() -> Self {
        Self::List {
            after: String::new(),
        }
    }
}

/// What to undo. Exactly one of `to` and `revisions` must be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Undo {
    /// The point to return to.
    pub to: Option<String>,
    /// The revisions to revert, such as `7,10-12`. `7.2` is the second write of a revision that several share.
    pub revisions: Option<String>,
    /// Whether to include keys that have a lease or a lock.
    pub leased: bool,
    /// Whether to put earlier access rules back too.
    pub access: bool,
    /// The plan to carry out. Without it, nothing is written.
    pub confirm: Option<Plan>,
    /// A plan to show again, and how many of its changes and of its skipped keys to leave out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume: Option<(Plan, usize)>,
}

/// Identifies the changes that an undo would make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The revision that was current. A key that has changed since is left alone.
    pub at: i64,
    /// The revision to return to, if there is one.
    pub to: Option<i64>,
    /// A hash of the changes.
    pub digest: String,
}

/// A value, or only its size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Value {
    /// Its size in bytes.
    pub size: usize,
    /// Its start, if values were requested and it has no `content`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// All of it, if exact values were requested and it is small enough.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<Content>,
    /// Whether it is not UTF-8.
    pub binary: bool,
    /// Its lease, flags, lock or ACL.
    pub label: String,
}

/// A change of one key, past or planned.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are enough")]
pub struct KeyChange {
    pub revision: Option<i64>,
    /// Which of the revision's writes has made it, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write: Option<usize>,
    /// In RFC 3339 format.
    pub time: Option<String>,
    /// `put` or `delete`.
    pub operation: String,
    pub key: String,
    pub author: Option<Author>,
    pub before: Option<Value>,
    pub after: Option<Value>,
}

impl KeyChange {
    /// Returns its write in the form of [`Undo::revisions`].
    pub fn write_name(&self) -> Option<String> {
        let revision = self.revision?;
        Some(match self.write {
            Some(write) => format!("{revision}.{write}"),
            None => revision.to_string(),
        })
    }
}

/// The holder of a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// Its key.
    pub key: String,
    /// Its lease or session.
    pub owner: String,
    /// Who has created the key.
    pub author: Option<Author>,
    /// When that was.
    pub time: Option<String>,
}

/// One line of a response. The last one is `End`, `Planned`, `Done` or `Failed`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "lowercase")]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Line {
    /// A key with its value, or a folder with the number of keys in it.
    Key {
        key: String,
        count: u64,
        /// Whether the folder has more keys than were counted.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        at_least: bool,
        value: Option<Value>,
    },
    Change(Box<KeyChange>),
    /// The [`Period::until`] and [`Period::count`] for the changes that a page of the history leaves out.
    Earlier {
        until: String,
        count: usize,
    },
    /// The datacenter whose keys the data page shows.
    Datacenter {
        name: String,
    },
    /// The key that was asked for, if it exists. It has `content` if values were requested and it is small enough.
    Current {
        version: String,
        value: Value,
        content: Option<Content>,
        /// Why it cannot get a new value here.
        read_only: Option<String>,
        is_deletable: bool,
    },
    /// An exported key. It has `content` if values were requested and it is small enough. `attribute` is what a
    /// [`FileFormat`] stores beside a value.
    Entry {
        key: String,
        version: String,
        content: Option<Content>,
        attribute: String,
        #[serde(default)]
        descriptions: Descriptions,
    },
    /// The title of the folder `key`.
    Title {
        key: String,
        title: String,
    },
    /// A client that waits for a change. `peer` is the address of its connection, and `details` is what it has sent.
    Listener {
        peer: String,
        details: String,
    },
    /// A lease or a session, with the first of its `count` keys. `ttl` has the remaining and the granted seconds.
    Owner {
        owner: String,
        ttl: Option<(i64, i64)>,
        keys: Vec<String>,
        count: usize,
    },
    /// A lock, a semaphore or an election, with the first of its `count` holders. `waiting` can be unknown.
    Lock {
        name: String,
        holders: Vec<Holder>,
        count: usize,
        waiting: Option<usize>,
    },
    /// A service with its health in each region that has it.
    Service {
        name: String,
        regions: Vec<(String, Health)>,
    },
    /// A prepared query. The name of a `template` is a prefix.
    Query {
        name: String,
        template: bool,
    },
    Instance(Instance),
    /// What a query returns to the clients in `region`: the first of `count` instances, or an error.
    Answer {
        region: String,
        instances: Vec<Instance>,
        count: usize,
        error: Option<String>,
    },
    /// A key that an undo leaves as it is.
    Skipped {
        key: String,
        reason: String,
    },
    Note {
        text: String,
    },
    Progress {
        done: usize,
        total: usize,
    },
    /// The end of a list or a history, which omits some entries if `more` is set.
    End {
        more: bool,
    },
    /// What an undo would do. `time` is that of the revision to return to.
    Planned {
        plan: Plan,
        time: Option<String>,
        puts: usize,
        deletes: usize,
        skipped: usize,
    },
    /// What an undo or a write has done, and the revisions with which it did so, if they are known.
    Done {
        changed: usize,
        skipped: usize,
        revisions: Option<String>,
    },
    /// `needs_login` says that another login may succeed.
    Failed {
        why: String,
        #[serde(default)]
        needs_login: bool,
    },
}
