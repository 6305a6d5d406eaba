//! Evaluates read permissions as etcd does.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use meridian_home::cluster::{AuthPolicy, ReadRange};

use super::user_probes::UserProbes;

/// etcd's administrator role, and the user that always has it.
pub(super) const ROOT: &str = "root";

/// The role that gives access to Meridian's reserved keys, besides `root`.
pub const OPERATOR_ROLE: &str = "meridian-operator";

/// The `range_end` of a range without an end.
const UNBOUNDED: &[u8] = &[0];

/// Who a client is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// This user.
    User(Arc<str>),
    /// One of these users, who all had the role `root`. etcd's API cannot distinguish their tokens.
    OneOfRoots(Arc<[Arc<str>]>),
    /// Not determined.
    Unknown,
}

/// One version of the home's users and their permissions.
pub(super) struct Policy {
    pub(super) version: u64,
    pub(super) users: HashMap<Arc<str>, Arc<Permissions>>,
    no_permissions: Arc<Permissions>,
}

/// What one user may read.
#[derive(Default)]
pub struct Permissions {
    pub(super) is_root: bool,
    is_operator: bool,
    /// Sorted, neither overlapping nor adjacent. No `range_end` is empty.
    pub(super) ranges: Vec<ReadRange>,
    pub(super) probes: OnceLock<UserProbes>,
}

impl Policy {
    pub(super) fn new(policy: &AuthPolicy) -> Self {
        let roles: HashMap<_, _> = policy.roles.iter().map(|r| (&r.name, &r.reads)).collect();
        let users = policy.users.iter().map(|user| {
            let has = |role: &str| user.roles.iter().any(|name| name == role);
            let granted = user.roles.iter().filter_map(|name| roles.get(name));
            let granted = granted.flat_map(|reads| reads.iter().cloned());
            let everything = has(ROOT).then(|| ReadRange {
                key: vec![0],
                range_end: UNBOUNDED.to_vec(),
            });
            let permissions = Permissions {
                is_root: has(ROOT),
                is_operator: has(ROOT) || has(OPERATOR_ROLE),
                ranges: merge(granted.chain(everything).collect()),
                probes: OnceLock::new(),
            };
            (user.name.as_str().into(), Arc::new(permissions))
        });
        Self {
            version: policy.version,
            users: users.collect(),
            no_permissions: Arc::default(),
        }
    }

    /// None if the identity is too vague to decide.
    pub(super) fn permissions(&self, identity: &Identity) -> Option<&Arc<Permissions>> {
        match identity {
            Identity::User(name) => Some(self.of_user(name)),
            Identity::OneOfRoots(names) => {
                let unchanged = names.iter().all(|name| self.of_user(name).is_root);
                unchanged.then(|| self.of_user(ROOT))
            }
            Identity::Unknown => None,
        }
    }

    pub(super) fn permissions_or_none(&self, identity: &Identity) -> &Arc<Permissions> {
        self.permissions(identity).unwrap_or(&self.no_permissions)
    }

    pub(super) fn of_user(&self, name: &str) -> &Arc<Permissions> {
        self.users.get(name).unwrap_or(&self.no_permissions)
    }
}

impl Permissions {
    /// Whether the user may read a range, given in the form of etcd's requests.
    pub fn can_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        // For a range that ends before it starts, etcd's verdict depends on the shape of its search tree.
        if range_end > UNBOUNDED && range_end < key {
            return self.is_root;
        }
        let after = self.ranges.partition_point(|range| *range.key <= *key);
        self.ranges[..after].last().is_some_and(|granted| {
            let end = granted.range_end.as_slice();
            end == UNBOUNDED || (key < end && range_end != UNBOUNDED && range_end <= end)
        })
    }

    /// Whether the user has the role `root` or [`OPERATOR_ROLE`].
    pub fn is_operator(&self) -> bool {
        self.is_operator
    }
}

/// Joins overlapping and adjacent ranges: etcd permits a read that several grants cover together.
fn merge(mut granted: Vec<ReadRange>) -> Vec<ReadRange> {
    granted.sort_by(|a, b| a.key.cmp(&b.key));
    let mut merged: Vec<ReadRange> = Vec::new();
    for mut range in granted {
        if range.range_end.is_empty() {
            range.range_end = [range.key.as_slice(), &[0]].concat();
        }
        let is_unbounded = range.range_end == UNBOUNDED;
        // Older etcd releases store such grants, and they permit nothing.
        if range.key.is_empty() || (!is_unbounded && range.range_end <= range.key) {
            continue;
        }
        match merged.last_mut() {
            Some(last) if last.range_end == UNBOUNDED => break,
            Some(last) if range.key <= last.range_end => {
                if is_unbounded || range.range_end > last.range_end {
                    last.range_end = range.range_end;
                }
            }
            _ => merged.push(range),
        }
    }
    merged
}
