//! `/v1/txn`: up to 128 operations in one etcd transaction.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use http::StatusCode;
use meridian_runtime::limits::{self, ResponseKind};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    blocking::ReadOptions,
    kv::{EntryJson, PutMode, delete_cas, put_entry},
    permissions::Permissions,
    request::ApiRequest,
    response::Response,
};
use crate::{
    acl::{Access, Resource},
    decode::{self, Mode},
    draft::{Draft, StoredValue},
    error::{Result, api_error, ensure},
    json::{CheckJson, NodeJson, ServiceJson},
    kv::Entry,
    model::{
        Check, CheckRecord, Node, NodeRecord, Origin, Service, ServiceRecord, Stored, or_default,
    },
    records::kv_layout,
    registration::NodeRef,
    store::Store,
};

const OPS_MAX: usize = 128;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Op {
    #[serde(rename = "KV")]
    kv: Option<KvOp>,
    node: Option<NodeOp>,
    service: Option<ServiceOp>,
    check: Option<CheckOp>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct KvOp {
    verb: String,
    key: String,
    value: String,
    flags: u64,
    index: u64,
    session: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeOp {
    verb: String,
    node: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceOp {
    verb: String,
    node: String,
    service: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckOp {
    verb: String,
    check: Value,
}

/// A record with the index that `cas` and `delete-cas` compare.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Versioned<T: Default> {
    modify_index: u64,
    // "*" receives all other fields: see `decode::EMBEDDED`.
    #[serde(rename = "*")]
    record: T,
}

impl Op {
    fn is_tree(&self) -> bool {
        self.kv
            .as_ref()
            .is_some_and(|kv| kv.verb.ends_with("-tree"))
    }

    fn is_read(&self) -> bool {
        let verbs = [
            self.kv.as_ref().map(|kv| kv.verb.as_str()),
            self.node.as_ref().map(|op| op.verb.as_str()),
            self.service.as_ref().map(|op| op.verb.as_str()),
            self.check.as_ref().map(|op| op.verb.as_str()),
        ];
        let reads = |verb: &str| verb.starts_with("get") || verb.starts_with("check-");
        verbs.into_iter().flatten().all(reads)
    }
}

pub(super) async fn execute(request: &ApiRequest) -> Result<Response> {
    let store = &*request.store;
    let region = &request.region()?;
    request.check_size("txn_max_req_len")?;
    let ops: Vec<Op> = decode::from_slice(&request.body, Mode::Strict)
        .map_err(|error| api_error!(BAD_REQUEST, "Failed to parse body: {error}"))?;
    let count = ops.len();
    ensure!(
        count <= OPS_MAX,
        PAYLOAD_TOO_LARGE,
        "Transaction contains too many operations ({count} > {OPS_MAX})"
    );
    let run = |draft: &mut Draft| {
        Transaction {
            permissions: request.permissions_of(request.token())?,
            store,
            draft,
            region,
            results: Vec::new(),
            missing: Vec::new(),
            bytes: 0,
        }
        .run(&ops)
    };
    let has_tree = ops.iter().any(Op::is_tree);
    if ops.iter().all(Op::is_read) {
        let mut options = ReadOptions::new(request)?;
        let view = options.admit().await?;
        if has_tree {
            limits::expect_long_work().await;
        }
        let (status, mut body, _) = Draft::read_snapshot(&view.keyspace, run)?;
        // Consul adds these fields to read-only transactions.
        body["Index"] = json!(0);
        body["LastContact"] = json!(0);
        body["KnownLeader"] = json!(options.has_leader());
        body["ConsistencyLevel"] = json!("");
        return Ok(options.add_headers(Response::json(&body).with_status(status), &view, 1));
    }
    store.require_contact(region)?;
    if has_tree {
        limits::expect_long_work().await;
    }
    let ((status, mut body, missing), revision) = store.write_with_revision(request, run).await?;
    let results = body["Results"].as_array_mut().into_iter().flatten();
    let existing = results
        .enumerate()
        .filter(|(position, _)| !missing.contains(position))
        .filter_map(|(_, result)| result.as_object_mut());
    for (_, record) in existing.flatten() {
        for field in ["CreateIndex", "ModifyIndex"] {
            if record[field] == 0 {
                record[field] = json!(revision);
            }
        }
    }
    Ok(Response::json(&body).with_status(status))
}

struct Transaction<'a> {
    permissions: Permissions<'a>,
    store: &'a Store,
    draft: &'a mut Draft,
    region: &'a str,
    /// The indexes of newly written records are zero here. [`execute`] fills them in after the commit.
    results: Vec<Value>,
    /// The positions of the results for missing keys, whose indexes stay zero.
    missing: Vec<usize>,
    /// The estimated memory of the results.
    bytes: usize,
}

/// What to do with a node, service or check.
enum Verb {
    Get,
    Set,
    Delete,
}

impl Transaction<'_> {
    /// Returns the status and body of the response, and [`Self::missing`].
    fn run(mut self, ops: &[Op]) -> Result<(StatusCode, Value, Vec<usize>)> {
        let mut errors = Vec::new();
        for (position, op) in ops.iter().enumerate() {
            let result = match (&op.kv, &op.node, &op.service, &op.check) {
                (Some(op), _, _, _) => self.kv(op),
                (_, Some(op), _, _) => self.node(op),
                (_, _, Some(op), _) => self.service(op),
                (_, _, _, Some(op)) => self.check(op),
                _ => Err(api_error!("unknown operation type")),
            };
            match result {
                Err(error) if error.status == StatusCode::TOO_MANY_REQUESTS => return Err(error),
                Err(error) => errors.push(json!({"OpIndex": position, "What": error.text})),
                Ok(()) => {}
            }
        }
        let mut body = json!({"Results": null, "Errors": null});
        if errors.is_empty() {
            body["Results"] = self.results.into();
            return Ok((StatusCode::OK, body, self.missing));
        }
        // The draft's compares still go to the home, to confirm that the failure is not due to a stale replica.
        self.draft.discard_writes();
        body["Errors"] = errors.into();
        Ok((StatusCode::CONFLICT, body, Vec::new()))
    }

    fn kv(&mut self, op: &KvOp) -> Result<()> {
        let value = BASE64_STANDARD
            .decode(&op.value)
            .map_err(|error| api_error!("failed to decode the value: {error}"))?;
        let store = self.store;
        let name = &op.key;
        let verb = op.verb.as_str();
        match verb {
            // Their results are filtered.
            "get" | "get-or-empty" | "get-tree" => {}
            "check-session" | "check-index" => {
                self.permissions
                    .require(Resource::Key, name, Access::Read)?
            }
            "delete-tree" => self.permissions.require_tree(name)?,
            _ => self.permissions.require_write(Resource::Key, name)?,
        }
        let layout = kv_layout(store, self.region);
        let key = layout.key(name);
        let mut put = |mode| {
            put_entry(
                (store, self.region),
                self.draft,
                name,
                &value,
                op.flags,
                mode,
            )
        };
        match verb {
            "set" => _ = put(PutMode::Set)?,
            "cas" => ensure!(
                put(PutMode::Cas(op.index))?,
                "failed to set key {name:?}, index is stale"
            ),
            "lock" => ensure!(
                put(PutMode::Lock(&op.session))?,
                "failed to lock key {name:?}, lock is already held"
            ),
            "unlock" => ensure!(
                put(PutMode::Unlock(&op.session))?,
                "failed to unlock key {name:?}, lock isn't held, or is held by another session"
            ),
            "delete" => _ = self.draft.delete(&key),
            "delete-cas" => ensure!(
                delete_cas(self.draft, &key, op.index),
                "failed to delete key {name:?}, index is stale"
            ),
            "get" => ensure!(self.draft.exists(&key), "key {name:?} doesn't exist"),
            "get-or-empty" => {
                let stored = self.draft.get(&key);
                if stored.is_none() && self.permissions.shows(Resource::Key, name) {
                    self.missing.push(self.results.len());
                }
                return self.add_entry(verb, name.as_bytes(), &stored.unwrap_or_default());
            }
            "check-not-exists" => ensure!(!self.draft.exists(&key), "key {name:?} exists"),
            "check-session" | "check-index" => {
                let stored = self
                    .draft
                    .get(&key)
                    .ok_or_else(|| api_error!("failed to check key {name:?}, doesn't exist"))?;
                let session = Entry::decode(&stored.value).session;
                let index = stored.indexes.modify;
                ensure!(
                    verb != "check-session" || session.eq_ignore_ascii_case(&op.session),
                    "failed session check for key {name:?}, current session {session:?} != {:?}",
                    op.session
                );
                ensure!(
                    verb != "check-index" || index == op.index,
                    "failed index check for key {name:?}, current modify index {index} != {}",
                    op.index
                );
            }
            "get-tree" => {
                let found: Vec<_> = layout
                    .ranges(name)
                    .iter()
                    .flat_map(|range| self.draft.list(range))
                    .collect();
                let named = found
                    .iter()
                    .filter_map(|(key, stored)| Some((layout.name(key)?, stored)));
                for (name, stored) in named.collect::<BTreeMap<_, _>>() {
                    self.add_entry(verb, name, stored)?;
                }
                return Ok(());
            }
            "delete-tree" => {
                layout
                    .ranges(name)
                    .iter()
                    .for_each(|range| self.draft.delete_all(range));
                return Ok(());
            }
            _ => return Err(api_error!("unknown KV verb {verb:?}")),
        }
        self.draft.get(&key).map_or(Ok(()), |stored| {
            self.add_entry(verb, name.as_bytes(), &stored)
        })
    }

    fn node(&mut self, op: &NodeOp) -> Result<()> {
        let (record, index): (NodeRecord, _) = parse(&op.node)?;
        let node = NodeRef::new(self.region, &record.node);
        if op.verb != "get" {
            self.permissions.require_node(self.draft, node)?;
        }
        match self.parse_verb(
            "Node",
            &op.verb,
            &node.key(),
            index,
            &format!("node {:?}", node.name),
        )? {
            Verb::Get => {}
            Verb::Set => {
                ensure!(
                    !record.node.is_empty() && !record.address.is_empty(),
                    "Must provide node and address"
                );
                self.draft.put_json(node.key(), &record);
            }
            Verb::Delete => node.delete(self.draft),
        }
        self.add_record(&node.key(), |permissions, node: &Node| {
            let is_visible = permissions.shows(Resource::Node, &node.record.node);
            is_visible.then(|| json!({"Node": NodeJson::new(node)}))
        })
    }

    fn service(&mut self, op: &ServiceOp) -> Result<()> {
        let (record, index): (ServiceRecord, _) = parse(&op.service)?;
        let node = NodeRef::new(self.region, &op.node);
        let id = or_default(&record.id, &record.service);
        let key = node.service_key(id);
        match op.verb.as_str() {
            "get" => {}
            "delete" | "delete-cas" if self.draft.exists(&key) => self
                .permissions
                .require_stored_service(self.draft, node, id)?,
            _ => self
                .permissions
                .require_service(self.draft, node, &record)?,
        }
        match self.parse_verb(
            "Service",
            &op.verb,
            &key,
            index,
            &format!("service {id:?} on node {:?}", node.name),
        )? {
            Verb::Get => {}
            Verb::Set => node.put_service(self.draft, record)?,
            Verb::Delete => node.delete_service(self.draft, id),
        }
        self.add_record(&key, |permissions, service: &Service| {
            let is_visible = permissions.shows(Resource::Service, &service.record.service);
            is_visible.then(|| json!({"Service": ServiceJson::new(service)}))
        })
    }

    fn check(&mut self, op: &CheckOp) -> Result<()> {
        let (mut record, index): (CheckRecord, _) = parse(&op.check)?;
        record.origin = Origin::Catalog;
        let node = NodeRef::new(self.region, &record.node);
        let id = or_default(&record.check_id, &record.name);
        let key = node.check_key(id);
        match op.verb.as_str() {
            "get" => {}
            "delete" | "delete-cas" if self.draft.exists(&key) => self
                .permissions
                .require_stored_check(self.draft, node, id)?,
            _ => self.permissions.require_check(self.draft, node, &record)?,
        }
        match self.parse_verb(
            "Check",
            &op.verb,
            &key,
            index,
            &format!("check {id:?} on node {:?}", node.name),
        )? {
            Verb::Get => {}
            Verb::Set => node.put_check(self.draft, record.clone())?,
            Verb::Delete => _ = self.draft.delete(&key),
        }
        self.add_record(&key, |permissions, check: &Check| {
            let mut result = json!({"Check": CheckJson::new(check)});
            // Only here does Consul return `null` instead of an empty list.
            result["Check"]["ServiceTags"] = json!(check.record.service_tags);
            permissions.shows_own_check(&check.record).then_some(result)
        })
    }

    /// Parses a verb and checks its precondition. `kind` and `name` describe the record in errors.
    fn parse_verb(
        &mut self,
        kind: &str,
        verb: &str,
        key: &[u8],
        index: u64,
        name: &str,
    ) -> Result<Verb> {
        let is_stale = !self.draft.has_index(key, index);
        match verb {
            "get" if !self.draft.exists(key) => Err(api_error!("{name} doesn't exist")),
            "cas" if is_stale => Err(api_error!("failed to set {name}, index is stale")),
            "delete-cas" if is_stale => Err(api_error!("failed to delete {name}, index is stale")),
            "get" => Ok(Verb::Get),
            "set" | "cas" => Ok(Verb::Set),
            "delete" | "delete-cas" => Ok(Verb::Delete),
            _ => Err(api_error!("unknown {kind} verb {verb:?}")),
        }
    }

    fn add_entry(&mut self, verb: &str, name: &[u8], stored: &StoredValue) -> Result<()> {
        if !self
            .permissions
            .shows(Resource::Key, &String::from_utf8_lossy(name))
        {
            // A hidden entry was copied too. Counting it bounds the work that a token without rights can cause.
            self.bytes += 1024 + name.len();
            return Ok(limits::reserve_response(self.bytes, ResponseKind::Other)?);
        }
        self.reserve(name, stored)?;
        let mut entry = EntryJson::new(name, stored);
        entry.value.take_if(|_| !verb.starts_with("get"));
        self.results.push(json!({"KV": entry}));
        Ok(())
    }

    /// Adds a record to the results, unless it was deleted or `render` hides it.
    fn add_record<T: DeserializeOwned>(
        &mut self,
        key: &[u8],
        render: fn(&Permissions<'_>, &Stored<T>) -> Option<Value>,
    ) -> Result<()> {
        if let Some(stored) = self.draft.get(key) {
            self.reserve(key, &stored)?;
            let record = stored
                .decode()
                .ok_or_else(|| api_error!("the stored record is invalid"))?;
            self.results.extend(render(
                &self.permissions,
                &Stored {
                    region: self.region.to_owned(),
                    record,
                    indexes: stored.indexes,
                    stamp: stored.stamp,
                },
            ));
        }
        Ok(())
    }

    /// Counts a result's memory (its JSON tree and text) against the client's limit, because one `get-tree` can
    /// return every KV entry.
    fn reserve(&mut self, key: &[u8], stored: &StoredValue) -> Result<()> {
        self.bytes += 2048 + 4 * (key.len() + stored.value.len());
        Ok(limits::reserve_response(self.bytes, ResponseKind::Other)?)
    }
}

fn parse<T: Default + DeserializeOwned>(json: &Value) -> Result<(T, u64)> {
    let parsed: Versioned<T> =
        decode::from_value(json.clone(), Mode::Lenient).map_err(|error| api_error!("{error}"))?;
    Ok((parsed.record, parsed.modify_index))
}
