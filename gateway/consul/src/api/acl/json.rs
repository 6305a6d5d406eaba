//! ACL records as they appear in responses.

use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Map, Value, json};

use crate::{
    acl::{AclEntry, Kind},
    model::to_json,
    records::Records,
    store::Store,
};

/// Consul's placeholder for a secret that the client may not see.
pub(super) const HIDDEN: &str = "<hidden>";

/// Renders a record, with the current names of the records that it links to.
pub(super) fn render(
    store: &Store,
    kind: Kind,
    entry: &AclEntry,
    shows_secret: bool,
) -> Map<String, Value> {
    let record = &entry.record;
    let mut body = entry.record.identities.clone();
    let mut set = |name: &str, value: Value| body.insert(name.to_owned(), value);
    let time = |nanos| {
        json!(humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string())
    };
    if kind == Kind::Token {
        set("AccessorID", json!(record.id));
        set(
            "SecretID",
            json!(if shows_secret { &record.name } else { HIDDEN }),
        );
        set("Local", json!(record.local_to.is_some()));
        set("CreateTime", time(record.created));
        if let Some(expires) = record.expires {
            set("ExpirationTime", time(expires));
        }
    } else {
        set("ID", json!(record.id));
        set("Name", json!(record.name));
    }
    if kind == Kind::Policy {
        set("Rules", json!(record.text));
        if let Some(rules) = record
            .rules
            .first()
            .filter(|rules| !rules.datacenters.is_empty())
        {
            set("Datacenters", json!(rules.datacenters));
        }
    }
    for (field, kind, ids) in [
        ("Policies", Kind::Policy, &record.policies),
        ("Roles", Kind::Role, &record.roles),
    ] {
        let find = |id: &String| {
            store
                .catalog
                .read(|index| Records::of(index).acls.get(kind, id).cloned())
        };
        let links = ids
            .iter()
            .filter_map(find)
            .map(|other| json!({"ID": other.record.id, "Name": other.record.name}));
        let links: Vec<_> = links.collect();
        if !links.is_empty() {
            set(field, links.into());
        }
    }
    set("Description", json!(record.description));
    // The hash excludes the secret, which could otherwise be guessed offline.
    let hash = digest(&SHA256, &to_json(&(&record.id, entry.indexes.modify)));
    set("Hash", json!(BASE64_STANDARD.encode(hash)));
    set("CreateIndex", json!(entry.indexes.create));
    set("ModifyIndex", json!(entry.indexes.modify));
    body
}
