//! Reads and writes each kind of record. A record is the JSON that creates it, without indexes and empty fields.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::client::{Client, escape};

/// Records by their names.
pub(super) type Records = BTreeMap<String, Value>;

/// The ids of the built-in policies and of the anonymous token start like this.
const BUILT_IN: &str = "00000000-0000-0000-0000-0000000000";

/// The default limit on a transaction.
const BODY_BYTES_MAX: usize = 512 << 10;

/// How many names are read at once: the operations that a transaction may have in every release of Consul.
pub(super) const BATCH_SIZE: usize = 64;

/// The kinds of records, each after those that it refers to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Policies,
    Roles,
    Tokens,
    LocalTokens,
    Nodes,
    Services,
    Checks,
    Queries,
    Keys,
}

/// The records of one kind in one datacenter, and the region that they go to.
pub(super) struct Collection {
    pub(super) kind: Kind,
    pub(super) datacenter: String,
    /// Empty for global records.
    pub(super) region: String,
}

impl Collection {
    /// Names a record in a message.
    pub(super) fn label(&self, name: &str) -> String {
        let name = name.replace('\0', "/");
        format!("{name:?} ({} of {})", self.kind.plural(), self.datacenter)
    }
}

impl Kind {
    pub(super) fn plural(self) -> &'static str {
        match self {
            Self::Policies => "policies",
            Self::Roles => "roles",
            Self::Tokens => "tokens",
            Self::LocalTokens => "local tokens",
            Self::Nodes => "external nodes",
            Self::Services => "external services",
            Self::Checks => "external checks",
            Self::Queries => "prepared queries",
            Self::Keys => "KV entries",
        }
    }

    pub(super) fn is_catalog(self) -> bool {
        matches!(self, Self::Nodes | Self::Services | Self::Checks)
    }

    /// Lists the names to read. For services and checks, these are the names of their nodes.
    pub(super) async fn list(
        self,
        client: &mut Client,
        datacenter: &str,
        skip_agents: bool,
    ) -> Result<Vec<String>> {
        let (path, field) = match self {
            Self::Policies => ("acl/policies", "Name"),
            Self::Roles => ("acl/roles", "Name"),
            Self::Tokens | Self::LocalTokens => ("acl/tokens", "AccessorID"),
            Self::Nodes | Self::Services | Self::Checks => ("catalog/nodes", "Node"),
            Self::Queries => ("query", "ID"),
            Self::Keys => ("kv/?keys", ""),
        };
        let checks = if skip_agents && self.is_catalog() {
            client.get("health/state/any", datacenter).await?
        } else {
            Value::Null
        };
        let agents = items(&checks).filter(|check| check["CheckID"] == "serfHealth");
        let agents: BTreeSet<_> = agents.map(|check| text(&check["Node"])).collect();
        let listed = client.get(path, datacenter).await?;
        let listed = items(&listed).filter(|item| {
            (item["Local"] == true) == (self == Self::LocalTokens)
                && !(self == Self::Policies && text(&item["ID"]).starts_with(BUILT_IN))
        });
        let names = listed.map(|item| text(item.get(field).unwrap_or(item)));
        Ok(names
            .filter(|name| !agents.contains(name))
            .map(str::to_owned)
            .collect())
    }

    /// Reads the records of names that [`Self::list`] has returned, unless they were deleted since.
    pub(super) async fn read(
        self,
        client: &mut Client,
        datacenter: &str,
        names: &[String],
    ) -> Result<Records> {
        if self == Self::Keys && !names.is_empty() {
            let gets: Value = names
                .iter()
                .map(|key| json!({"KV": {"Verb": "get", "Key": key}}))
                .collect();
            if let Ok(response) = client
                .send(Method::PUT, "txn", datacenter, gets.to_string().into())
                .await?
            {
                return Ok(items(&response["Results"])
                    .map(|result| entry(&result["KV"]))
                    .collect());
            }
        }
        let path = match self {
            Self::Policies => "acl/policy/name",
            Self::Roles => "acl/role/name",
            Self::Tokens | Self::LocalTokens => "acl/token",
            Self::Nodes | Self::Services => "catalog/node",
            Self::Checks => "health/node",
            Self::Queries => "query",
            Self::Keys => "kv",
        };
        // Consul reads a policy by its name only since 1.8.
        let policies = match self {
            Self::Policies => client.get("acl/policies", datacenter).await?,
            _ => Value::Null,
        };
        let mut records = Records::new();
        for name in names {
            let path = match items(&policies).find(|policy| policy["Name"] == *name) {
                Some(policy) => format!("acl/policy/{}", text(&policy["ID"])),
                None => format!("{path}/{}", escape(name)),
            };
            let mut found = client.get(&path, datacenter).await?;
            let on_node = |field: &str, id: &Value, value: Value| {
                (
                    format!("{name}\0{}", text(id)),
                    json!({"Node": name, "SkipNodeUpdate": true, field: value}),
                )
            };
            match self {
                _ if found.is_null() => {}
                Self::Policies | Self::Roles | Self::Tokens | Self::LocalTokens => {
                    drop(records.insert(name.clone(), acl_record(&found)));
                }
                Self::Nodes => {
                    found["Node"]["NodeMeta"] = found["Node"]["Meta"].take();
                    records.insert(
                        name.clone(),
                        select(&found["Node"], "ID Node Address TaggedAddresses NodeMeta"),
                    );
                }
                Self::Services => {
                    let fields = "ID Kind Service Tags Address TaggedAddresses Meta Port Ports SocketPath Weights EnableTagOverride Proxy Connect Locality";
                    let services = found["Services"].as_object().into_iter().flatten();
                    records.extend(services.map(|(_, service)| {
                        on_node("Service", &service["ID"], select(service, fields))
                    }));
                }
                Self::Checks => {
                    let fields = "Node CheckID Name Status Notes Output ServiceID Definition";
                    records.extend(
                        items(&found).map(|check| {
                            on_node("Check", &check["CheckID"], select(check, fields))
                        }),
                    );
                }
                Self::Queries => {
                    records.insert(
                        name.clone(),
                        select(&found[0], "ID Name Session Token Template Service DNS"),
                    );
                }
                Self::Keys => records.extend([entry(&found[0])]),
            }
        }
        Ok(records)
    }

    /// Creates records, or replaces the `existing` ones. Returns the names and errors of those that were refused.
    pub(super) async fn write(
        self,
        client: &mut Client,
        region: &str,
        records: Records,
        existing: &Records,
    ) -> Result<Vec<(String, String)>> {
        if self == Self::Keys && !records.is_empty() {
            let sets = records.iter().map(|(key, entry)| json!({"KV": {"Verb": "set", "Key": key, "Value": entry["Value"], "Flags": entry["Flags"]}}));
            let body = sets.collect::<Value>().to_string();
            if body.len() <= BODY_BYTES_MAX
                && client
                    .send(Method::PUT, "txn", region, body.into())
                    .await?
                    .is_ok()
            {
                return Ok(Vec::new());
            }
        }
        let mut refused = Vec::new();
        for (name, record) in records {
            let old = existing.get(&name);
            let mut body = record.to_string().into_bytes();
            let update = |path: &str, id: &str| match old {
                Some(old) => format!("{path}/{}", text(&old[id])),
                None => path.to_owned(),
            };
            let (method, path) = match self {
                Self::Policies | Self::Roles => {
                    let mut record = record.clone();
                    record["ID"] = old.map_or(Value::Null, |old| old["ID"].clone());
                    body = record.to_string().into_bytes();
                    let path = if self == Self::Roles {
                        "acl/role"
                    } else {
                        "acl/policy"
                    };
                    (Method::PUT, update(path, "ID"))
                }
                Self::Tokens | Self::LocalTokens => {
                    (Method::PUT, update("acl/token", "AccessorID"))
                }
                Self::Nodes | Self::Services | Self::Checks => {
                    (Method::PUT, "catalog/register".to_owned())
                }
                Self::Queries if old.is_some() => (Method::PUT, update("query", "ID")),
                Self::Queries => (Method::POST, "query?keep-id".to_owned()),
                Self::Keys => {
                    let Ok(value) = BASE64_STANDARD.decode(text(&record["Value"])) else {
                        bail!("the value of {name:?} is not base64");
                    };
                    body = value;
                    let flags = record["Flags"].as_u64().unwrap_or(0);
                    (Method::PUT, format!("kv/{}?flags={flags}", escape(&name)))
                }
            };
            if let Err(refusal) = client.send(method, &path, region, body.into()).await? {
                refused.push((name, refusal.to_string()));
            }
        }
        Ok(refused)
    }
}

/// Says how the target's record differs, without showing values: they may be secrets.
pub(super) fn difference(wanted: &Value, existing: Option<&Value>) -> Option<String> {
    let Some(existing) = existing else {
        return Some("the gateway does not have it".to_owned());
    };
    let comparable = |record: &Value, field: &str| match (field, record[field].clone()) {
        // Policies and roles get new ids. A lock belongs to a session of one side.
        ("ID", _) if record["Node"].is_null() => Value::Null,
        ("Session", _) => Value::Null,
        // Consul prints the time in its own zone, and it cannot be changed.
        ("ExpirationTime", time) => time.is_null().into(),
        ("Check", mut check) => {
            check["Output"].take();
            check
        }
        (_, value) => value,
    };
    let fields = [wanted, existing]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|record| record.keys());
    let different = fields.filter(|field| comparable(wanted, field) != comparable(existing, field));
    let different = Vec::from_iter(different.map(String::as_str).collect::<BTreeSet<_>>());
    (!different.is_empty()).then(|| format!("the gateway has another {}", different.join(", ")))
}

/// Whether a record is the anonymous token without any permission, which every installation starts with.
pub(super) fn is_placeholder(record: &Value) -> bool {
    let is_plain =
        |field: &String| ["AccessorID", "SecretID", "Description"].contains(&field.as_str());
    text(&record["AccessorID"]).starts_with(BUILT_IN)
        && record
            .as_object()
            .is_some_and(|fields| fields.keys().all(is_plain))
}

/// Returns why a gateway with these `settings` would refuse a record, if that can be told without writing it.
pub(super) fn obstacle(record: &Value, settings: &Value) -> Option<String> {
    let bytes = text(&record["Value"]).trim_end_matches('=').len() * 3 / 4;
    let limit = settings["KVMaxValueSize"].as_u64()?;
    (bytes as u64 > limit).then(|| format!("its value has {bytes} bytes, but the limit is {limit}. Raise gateway.consul.kv_max_value_size"))
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn entry(found: &Value) -> (String, Value) {
    (
        text(&found["Key"]).to_owned(),
        select(found, "Value Flags Session"),
    )
}

/// Converts a policy, role or token. It links to others by name, because their ids change.
pub(super) fn acl_record(found: &Value) -> Value {
    let fields = "ID AccessorID SecretID Name Description Rules Datacenters Local AuthMethod ExpirationTime Policies Roles ServiceIdentities NodeIdentities TemplatedPolicies";
    let mut record = select(found, fields);
    for (field, list) in record.as_object_mut().into_iter().flatten() {
        let Some(list) = list.as_array_mut() else {
            continue;
        };
        for link in list.iter_mut().filter(|link| link.is_object()) {
            *link = match field.as_str() {
                "Policies" if text(&link["ID"]).starts_with(BUILT_IN) => select(link, "ID"),
                "Policies" | "Roles" => select(link, "Name"),
                _ => select(
                    link,
                    "ServiceName NodeName TemplateName TemplateVariables Datacenter Datacenters",
                ),
            };
        }
        list.sort_by_key(Value::to_string);
    }
    record
}

/// Returns the space-separated `fields` of `record`, without those that have Go's zero value at any depth.
fn select(record: &Value, fields: &str) -> Value {
    fn keep(field: &str, value: &mut Value) -> bool {
        // In these maps, an empty value differs from a missing one.
        let is_map = field.ends_with("Meta") || matches!(field, "Header" | "Config" | "Weights");
        match value {
            Value::Object(fields) if is_map => !fields.is_empty(),
            Value::Object(fields) => {
                if field == "Definition" {
                    // Consul prints a check's unset durations. A query's TTL of 0s has a meaning.
                    fields.retain(|field, value| field == "Body" || *value != "0s");
                }
                fields.retain(|field, value| keep(field, value));
                !fields.is_empty()
            }
            Value::Array(items) => {
                items.iter_mut().for_each(|item| _ = keep("", item));
                !items.is_empty()
            }
            _ => !(value.is_null() || *value == "" || *value == 0 || *value == false),
        }
    }
    let mut selected: Value = fields
        .split(' ')
        .map(|field| (field, record[field].clone()))
        .collect();
    keep("", &mut selected);
    selected
}
