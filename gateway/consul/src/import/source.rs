//! Decides what is copied from a Consul, and notes what is not.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use serde_json::Value;

use super::{
    client::Client,
    records::{Collection, Kind, Records, acl_record, items, text},
};

const MANAGEMENT_POLICY: &str = "00000000-0000-0000-0000-000000000001";

/// What has no equivalent, and the path that lists it. Older releases of Consul lack some.
const UNSUPPORTED: [(&str, &str); 16] = [
    ("ACL auth methods", "acl/auth-methods"),
    ("ACL binding rules", "acl/binding-rules"),
    ("intentions", "connect/intentions"),
    ("cluster peerings", "peerings"),
    ("namespaces (only the default one is copied)", "namespaces"),
    ("partitions (only the default one is copied)", "partitions"),
    ("proxy-defaults entries", "config/proxy-defaults"),
    ("service-defaults entries", "config/service-defaults"),
    ("service-resolver entries", "config/service-resolver"),
    ("service-router entries", "config/service-router"),
    ("service-splitter entries", "config/service-splitter"),
    ("ingress-gateway entries", "config/ingress-gateway"),
    ("terminating-gateway entries", "config/terminating-gateway"),
    ("api-gateway entries", "config/api-gateway"),
    ("exported-services entries", "config/exported-services"),
    ("mesh entries", "config/mesh"),
];

/// The Consul that is copied.
pub(super) struct Source {
    pub(super) client: Client,
    /// The region of each datacenter that is copied.
    pub(super) regions: BTreeMap<String, String>,
    /// What is not copied, and why.
    pub(super) omissions: BTreeSet<String>,
    /// How the copy would give clients more access than they had.
    pub(super) warnings: Vec<String>,
    /// The target has this token already, under its own accessor.
    target_token: Option<String>,
    /// The sessions whose keys end with them.
    deleting_sessions: BTreeSet<String>,
}

impl Source {
    /// Selects the datacenters, and notes what they have that cannot be copied.
    pub(super) async fn open(
        mut client: Client,
        selected: &[String],
        target_token: Option<String>,
    ) -> Result<Self> {
        let all = client.get("catalog/datacenters", "").await?;
        let all: Vec<_> = items(&all).map(|name| text(name).to_owned()).collect();
        ensure!(
            !all.is_empty(),
            "--from lists no datacenters. Use the address of Consul's HTTP API"
        );
        let mut regions = BTreeMap::new();
        let mut omissions = BTreeSet::new();
        let mut deleting_sessions = BTreeSet::new();
        for choice in if selected.is_empty() { &all } else { selected } {
            let (name, region) = choice.split_once('=').unwrap_or((choice, choice));
            ensure!(
                all.iter().any(|known| known == name),
                "--datacenter {name}: the source has only {}",
                all.join(", ")
            );
            ensure!(
                regions.values().all(|taken| taken != region),
                "--datacenter: two datacenters go to {region}"
            );
            regions.insert(name.to_owned(), region.to_owned());
            let mut omit = |count: usize, what: &str| {
                if count > 0 {
                    omissions.insert(format!("{name}: {count} {what}"));
                }
            };
            for (what, path) in UNSUPPORTED {
                let listed = client
                    .send(Method::GET, path, name, Default::default())
                    .await?
                    .unwrap_or_default();
                let count = items(&listed)
                    .filter(|item| item["Name"] != "default")
                    .count();
                omit(count, &format!("{what}: Meridian has no equivalent"));
            }
            let sessions = client.get("session/list", name).await?;
            omit(
                items(&sessions).count(),
                "sessions, with their locks, queries and ephemeral keys: clients create new ones",
            );
            let deleting = items(&sessions).filter(|session| session["Behavior"] == "delete");
            deleting_sessions.extend(deleting.map(|session| text(&session["ID"]).to_owned()));
            let checks = client.get("health/state/any", name).await?;
            let count = |field: &str, values: &[&str]| {
                items(&checks)
                    .filter(|check| values.contains(&text(&check[field])))
                    .count()
            };
            omit(
                count("CheckID", &["serfHealth"]),
                "agents, with their services and checks: these register again, or load their files",
            );
            omit(
                count("Type", &["script", "docker", "os_service"]),
                "script, Docker or OS service checks: a gateway cannot run them",
            );
        }
        Ok(Self {
            client,
            regions,
            omissions,
            warnings: Vec::new(),
            target_token,
            deleting_sessions,
        })
    }

    /// Returns what to copy, in order.
    pub(super) async fn collections(
        &mut self,
        target: &mut Client,
        skip_acls: bool,
    ) -> Result<Vec<Collection>> {
        let mut kinds = vec![
            Kind::Nodes,
            Kind::Services,
            Kind::Checks,
            Kind::Queries,
            Kind::Keys,
        ];
        let mut collections = Vec::new();
        // Consul filters its lists for any other token, and before 1.11 it does not say so.
        let own = self
            .client
            .send(Method::GET, "acl/token/self", "", Default::default())
            .await?;
        let has_acls = !own
            .as_ref()
            .is_err_and(|refusal| refusal.status == StatusCode::UNAUTHORIZED);
        ensure!(
            !has_acls
                || own
                    .is_ok_and(|token| items(&token["Policies"])
                        .any(|link| link["ID"] == MANAGEMENT_POLICY)),
            "the source has ACLs. Pass --from-token-file with a token that has the policy global-management"
        );
        if has_acls && self.client.denies_by_default && !target.denies_by_default {
            let warning = "the source denies by default, but the gateway does not, so clients without a token get \
                           the copied data. Enable [gateway.acl] with the default policy deny";
            self.warnings.push(warning.to_owned());
        }
        if has_acls && skip_acls {
            self.omissions
                .insert("tokens, policies and roles: --skip-acls".to_owned());
        } else if has_acls {
            let advice = "the source has ACLs. Enable [gateway.acl] and pass --to-token-file, or pass --skip-acls";
            ensure!(
                target
                    .get("acl/policies", "")
                    .await
                    .context(advice)?
                    .is_array(),
                advice
            );
            let known = target.get("catalog/datacenters", "").await?;
            let mut others: Vec<_> = items(&known).map(text).collect();
            others.retain(|name| self.regions.values().all(|region| region != name));
            if !others.is_empty() {
                self.warnings.push(format!(
                    "tokens, policies and roles are global, so they will also apply in {}. If those regions are \
                     not federated with the source, pass --skip-acls",
                    others.join(", ")
                ));
            }
            // Other datacenters may not replicate tokens.
            let agent = self.client.get("agent/self", "").await?;
            let primary = text(&agent["DebugConfig"]["PrimaryDatacenter"]);
            let primary = if primary.is_empty() {
                text(&agent["Config"]["Datacenter"])
            } else {
                primary
            };
            collections.extend([Kind::Policies, Kind::Roles, Kind::Tokens].map(|kind| {
                Collection {
                    kind,
                    datacenter: primary.to_owned(),
                    region: String::new(),
                }
            }));
            kinds.insert(0, Kind::LocalTokens);
        }
        for (datacenter, region) in &self.regions {
            collections.extend(kinds.iter().map(|&kind| Collection {
                kind,
                datacenter: datacenter.clone(),
                region: region.clone(),
            }));
        }
        Ok(collections)
    }

    /// Reads those of the named records that can be copied, as the target should have them.
    pub(super) async fn read(
        &mut self,
        collection: &Collection,
        names: &[String],
    ) -> Result<Records> {
        let kind = collection.kind;
        let mut records = kind
            .read(&mut self.client, &collection.datacenter, names)
            .await?;
        records.retain(|name, record| {
            let session = record
                .as_object_mut()
                .and_then(|fields| fields.remove("Session"));
            let reason = match session {
                Some(id) => {
                    return kind == Kind::Keys && !self.deleting_sessions.contains(text(&id));
                }
                None if record["SecretID"]
                    .as_str()
                    .is_some_and(|secret| Some(secret) == self.target_token.as_deref()) =>
                {
                    "it is the gateway's management token already"
                }
                None if kind != Kind::Policies && !record["Rules"].is_null() => {
                    "a legacy token. Upgrade it in Consul first"
                }
                None if !record["AuthMethod"].is_null() => {
                    "it comes from a login, and no logout could end it. Create a token instead"
                }
                None => return true,
            };
            self.omissions
                .insert(format!("{}: {reason}", collection.label(name)));
            false
        });
        if !kind.is_catalog() {
            for record in records.values_mut() {
                rename_datacenters(record, false, &self.regions);
                if kind < Kind::Nodes {
                    // The new names may sort differently.
                    *record = acl_record(record);
                }
            }
        }
        Ok(records)
    }
}

/// Replaces the names of datacenters in a policy, identity or query by those of their regions.
fn rename_datacenters(value: &mut Value, is_name: bool, regions: &BTreeMap<String, String>) {
    match value {
        Value::String(name) if is_name => *name = regions.get(name).unwrap_or(name).clone(),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| rename_datacenters(item, is_name, regions)),
        Value::Object(fields) => {
            for (field, value) in fields
                .iter_mut()
                .filter(|(field, _)| !field.ends_with("Meta"))
            {
                rename_datacenters(value, field.starts_with("Datacenter"), regions);
            }
        }
        _ => {}
    }
}
