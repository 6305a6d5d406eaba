//! Creates an etcd snapshot file from keys, leases and users, without a running etcd.
//!
//! etcd's API cannot create a key with a given revision or version. To restore a cluster from an archive with its original revision
//! numbers, Meridian therefore writes etcd's database itself, and passes the file to etcd's restore tool.

use std::{fs::File, path::Path};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use meridian_home::cluster::{Access, Users};
use meridian_keyspace::{LeaseId, Record, Revision};
use prost::Message;

use super::{
    bolt::{Database, Entry},
    error::{Result, io_error},
    snapshot::{append_checksum, lease_entry},
};

/// The contents of a cluster that has no history.
pub struct Image {
    /// The cluster's revision, at which it is compacted. No key may be newer.
    pub revision: Revision,
    /// The live keys.
    pub records: Vec<Record>,
    /// The leases and their TTLs.
    pub leases: Vec<(LeaseId, i64)>,
    /// The users and roles.
    pub users: Users,
    /// etcd's auth revision.
    pub auth_revision: u64,
}

/// etcd's `authpb.User`.
#[derive(prost::Message)]
struct StoredUser {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes, tag = "2")]
    password: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    /// A message whose only field says that the user has no password.
    #[prost(message, tag = "4")]
    options: Option<bool>,
}

/// etcd's `authpb.Role`.
#[derive(prost::Message)]
struct StoredRole {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<StoredPermission>,
}

#[derive(prost::Message)]
struct StoredPermission {
    #[prost(int32, tag = "1")]
    access: i32,
    #[prost(bytes, tag = "2")]
    key: Vec<u8>,
    #[prost(bytes, tag = "3")]
    range_end: Vec<u8>,
}

impl Image {
    /// Writes a file that etcd's restore tool accepts, and returns its SHA-256. Blocks the thread.
    pub fn write(self, path: &Path) -> Result<String> {
        let Users {
            inventory,
            passwords,
        } = self.users;
        let keys = self.records.into_iter().zip(0..).map(|(record, index)| {
            entry(revision_key(record.mod_revision(), index), record.encoded())
        });
        let users = inventory.users.into_iter().map(|(name, roles)| {
            let hash = passwords.get(&name);
            let user = StoredUser {
                password: hash
                    .and_then(|hash| STANDARD.decode(hash).ok())
                    .unwrap_or_default(),
                options: Some(hash.is_none()),
                roles: roles.into_iter().collect(),
                name,
            };
            entry(&*user.name, user.encode_to_vec())
        });
        let roles = inventory.roles.into_iter().map(|(name, granted)| {
            let granted = granted.into_iter().map(|granted| StoredPermission {
                access: match granted.access {
                    Access::Read => 0,
                    Access::Write => 1,
                    Access::ReadWrite => 2,
                },
                key: granted.key,
                range_end: granted.range_end,
            });
            // etcd finds a permission by binary search.
            let mut permissions: Vec<_> = granted.collect();
            permissions.sort_by(|a, b| a.key.cmp(&b.key));
            let role = StoredRole { name, permissions };
            entry(&*role.name, role.encode_to_vec())
        });
        let compacted = revision_key(self.revision, 0);
        let meta = vec![
            entry("finishedCompactRev", &*compacted),
            entry("scheduledCompactRev", &*compacted),
            // etcd 3.6 recognizes the format of 3.5 by these two keys. It replaces their values.
            entry("confState", "{}"),
            entry("term", 1_u64.to_be_bytes()),
        ];
        let auth = vec![
            entry("authEnabled", [u8::from(inventory.enabled)]),
            entry("authRevision", self.auth_revision.to_be_bytes()),
        ];
        let leases = self
            .leases
            .into_iter()
            .map(|(id, ttl)| lease_entry(id, ttl));
        let mut buckets = vec![
            ("key", keys.collect()),
            ("lease", leases.collect()),
            ("meta", meta),
            ("auth", auth),
            ("authUsers", users.collect()),
            ("authRoles", roles.collect()),
        ];
        buckets.extend(
            ["alarm", "cluster", "members", "members_removed"].map(|name| (name, Vec::new())),
        );
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path);
        let file = file.map_err(io_error(path))?;
        Database::create(&file, buckets)?;
        append_checksum(&file, path)
    }
}

/// Returns the key under which etcd stores a change. `sub` only has to distinguish the changes of one revision.
fn revision_key(revision: Revision, sub: i64) -> Vec<u8> {
    [&revision.get().to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

fn entry(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Entry {
    Entry {
        is_bucket: false,
        key: key.into(),
        value: value.into(),
    }
}
