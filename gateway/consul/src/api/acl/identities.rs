//! Service identities, node identities and templated policies: rules that are generated from a name.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    acl::{AclRecord, Rules},
    api::{request::ApiRequest, response::Response},
    decode::Mode,
    error::{Result, api_error, ensure},
    policy,
};

const NAME: &str = "{{.Name}}";
const SERVICE: &str = "builtin/service";
const NODE: &str = "builtin/node";

/// Consul's templated policies. Each rule is a resource, a name and an access level.
const TEMPLATES: [(&str, &[[&str; 3]]); 6] = {
    const SERVICES: [&str; 3] = ["service_prefix", "", "read"];
    const NODES: [&str; 3] = ["node_prefix", "", "read"];
    const AGENTS: [&str; 3] = ["agent_prefix", "", "read"];
    const OWN: [&str; 3] = ["service", NAME, "write"];
    const ANY: [&str; 3] = ["service_prefix", "", "write"];
    [
        (
            SERVICE,
            &[
                OWN,
                ["service", "{{.Name}}-sidecar-proxy", "write"],
                SERVICES,
                NODES,
            ],
        ),
        (NODE, &[["node", NAME, "write"], SERVICES]),
        (
            "builtin/dns",
            &[NODES, SERVICES, ["query_prefix", "", "read"]],
        ),
        ("builtin/api-gateway", &[OWN, NODES, SERVICES]),
        (
            "builtin/nomad-server",
            &[["acl", "", "write"], AGENTS, NODES, ANY],
        ),
        (
            "builtin/nomad-client",
            &[AGENTS, NODES, ANY, ["key_prefix", "", "read"]],
        ),
    ]
};

/// The identities of a token or role.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Identities {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicy>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceIdentity {
    service_name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    datacenters: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeIdentity {
    node_name: String,
    datacenter: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TemplatedPolicy {
    template_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    template_variables: Option<Variables>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    datacenters: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Variables {
    name: String,
}

impl Identities {
    pub(super) fn count(&self) -> usize {
        self.service_identities.len() + self.node_identities.len() + self.templated_policies.len()
    }
    /// Validates the identities, and returns their rules and their stored form.
    pub(super) fn compile(&self) -> Result<(Vec<Rules>, Map<String, Value>)> {
        let mut all = Vec::new();
        let mut add = |template: &str, name: &str, datacenters: &[String]| -> Result<()> {
            let mut rules =
                policy::parse(&fill(template, name)?).map_err(|error| api_error!("{error}"))?;
            rules.datacenters = datacenters.to_vec();
            all.push(rules);
            Ok(())
        };
        for identity in &self.service_identities {
            add(SERVICE, &identity.service_name, &identity.datacenters)?;
        }
        for identity in &self.node_identities {
            ensure!(
                !identity.datacenter.is_empty(),
                "Node identity is missing the datacenter field"
            );
            add(
                NODE,
                &identity.node_name,
                std::slice::from_ref(&identity.datacenter),
            )?;
        }
        for policy in &self.templated_policies {
            let name = policy
                .template_variables
                .as_ref()
                .map_or("", |variables| &variables.name);
            add(&policy.template_name, name, &policy.datacenters)?;
        }
        Ok((all, json!(self).as_object().cloned().unwrap_or_default()))
    }
}

/// Whether a record has the identity of a service.
pub(super) fn has_service(record: &AclRecord, name: &str) -> bool {
    let list = |field| {
        record
            .identities
            .get(field)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
    };
    list("ServiceIdentities").any(|identity| identity["ServiceName"] == name)
        || list("TemplatedPolicies").any(|policy| {
            policy["TemplateName"] == SERVICE && policy["TemplateVariables"]["Name"] == name
        })
}

pub(in crate::api) async fn list_templates(_: &ApiRequest) -> Result<Response> {
    let all = TEMPLATES
        .iter()
        .map(|(name, _)| Ok(((*name).to_owned(), describe(name)?)));
    Ok(Response::json(&all.collect::<Result<Map<_, _>>>()?))
}

pub(in crate::api) async fn get_template(request: &ApiRequest) -> Result<Response> {
    Ok(Response::json(&describe(&request.name)?))
}

pub(in crate::api) async fn preview_template(request: &ApiRequest) -> Result<Response> {
    let variables: Variables = match request.body.trim_ascii() {
        [] => Variables::default(),
        _ => request.json(Mode::Lenient)?,
    };
    Ok(Response::json(
        &json!({"Name": request.name, "Rules": fill(&request.name, &variables.name)?}),
    ))
}

fn describe(name: &str) -> Result<Value> {
    let text = template(name)?;
    let schema = r#"{"type":"object","properties":{"name":{"type":"string"}},"required":["name"]}"#;
    Ok(
        json!({"TemplateName": name, "Template": text, "Schema": if text.contains(NAME) { schema } else { "" }, "Description": ""}),
    )
}

fn template(name: &str) -> Result<String> {
    let found = TEMPLATES.iter().find(|(known, _)| *known == name);
    let (_, rules) =
        found.ok_or_else(|| api_error!(BAD_REQUEST, "Invalid templated policy Name: {name}"))?;
    let rule = |[resource, name, access]: &[&str; 3]| match *resource {
        "acl" => format!("acl = {access:?}\n"),
        _ => format!("{resource} {name:?} {{\n  policy = {access:?}\n}}\n"),
    };
    Ok(rules.iter().map(rule).collect())
}

fn fill(template_name: &str, name: &str) -> Result<String> {
    let text = template(template_name)?;
    // Unlike Consul's, a node's name may be any that a gateway can have.
    let is_allowed = |c: char| {
        matches!(c, 'a'..='z' | '0'..='9' | '-' | '_')
            || (template_name == NODE && matches!(c, 'A'..='Z' | '.'))
    };
    ensure!(
        !text.contains(NAME) || ((1..=256).contains(&name.len()) && name.chars().all(is_allowed)),
        "Identity {name:?} has an invalid name. Only lowercase alphanumeric characters, '-' and '_' are allowed"
    );
    Ok(text.replace(NAME, name))
}
