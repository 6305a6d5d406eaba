//! Reads and writes the records of a server. Nacos 3 has its own paths for that; earlier releases and gateways have v1.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, anyhow};
use http::{Method, Request, StatusCode, header};
use meridian_catalog::model::or_default;
use meridian_frontend::{command::ImportProgress, remote::Remote};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{configs::known_type, names::PUBLIC};

const PAGE_SIZE: usize = 100;
const PAGES_MAX: usize = 100_000;
const QUOTED_BYTES_MAX: usize = 500;

/// The paths of v1 and v3, and the field that has the items of a page.
type Endpoint = [(&'static str, &'static str); 2];

const NAMESPACES: Endpoint = [
    ("v1/console/namespaces", ""),
    ("v3/admin/core/namespace/list", ""),
];
const CONFIGS: Endpoint = [
    ("v1/cs/configs", "pageItems"),
    ("v3/admin/cs/config/list", "pageItems"),
];
const CONFIG: Endpoint = [("v1/cs/configs", ""), ("v3/admin/cs/config", "")];
const BETA: Endpoint = [("v1/cs/configs", ""), ("v3/admin/cs/config/beta", "")];
const SERVICES: Endpoint = [
    ("v1/ns/catalog/services", "serviceList"),
    ("v3/admin/ns/service/list", "pageItems"),
];
const SERVICE: Endpoint = [("v1/ns/service", ""), ("v3/admin/ns/service", "")];
const INSTANCES: Endpoint = [
    ("v1/ns/catalog/instances", "list"),
    ("v3/admin/ns/instance/list", ""),
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Namespace,
    Config,
    Beta,
    Service,
    Instance,
}

impl Kind {
    pub(super) const ALL: [Self; 5] = [
        Self::Namespace,
        Self::Config,
        Self::Beta,
        Self::Service,
        Self::Instance,
    ];

    pub(super) fn plural(self) -> &'static str {
        [
            "namespaces",
            "configs",
            "configs in beta",
            "service settings",
            "persistent instances",
        ][self as usize]
    }
}

/// A record, as the parameters that write it.
pub(super) type Fields = BTreeMap<&'static str, String>;

type Parameters<'a> = [(&'static str, &'a str)];

/// What a server has in some namespaces.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) namespaces: Vec<String>,
    /// By kind and name.
    pub(super) records: BTreeMap<(Kind, String), Fields>,
    /// What will not work as it does there.
    pub(super) warnings: Vec<String>,
}

impl Contents {
    fn add(&mut self, kind: Kind, name: String, fields: &Parameters<'_>) {
        self.records.insert(
            (kind, name),
            fields
                .iter()
                .map(|(name, value)| (*name, (*value).to_owned()))
                .collect(),
        );
    }
}

pub(super) struct Server {
    remote: Remote,
    token: String,
    is_v3: bool,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of an array, or the values of an object.
fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::Object(map) => map.into_values().collect(),
        _ => Vec::new(),
    }
}

impl Server {
    pub(super) async fn open(remote: Remote, login_file: Option<&Path>) -> Result<Self> {
        let mut server = Self {
            remote,
            token: String::new(),
            is_v3: false,
        };
        if let Some(file) = login_file {
            let login = meridian_runtime::text::read(file).map_err(|error| {
                anyhow::Error::msg(meridian_conf::values::unreadable(
                    "".as_ref(),
                    &file.to_string_lossy(),
                    &error,
                ))
            })?;
            let (user, password) = login
                .trim()
                .split_once(':')
                .with_context(|| format!("{} must have USER:PASSWORD", file.display()))?;
            let login = [("username", user), ("password", password)];
            let mut response = server
                .send(Method::POST, "v3/auth/user/login", &login)
                .await?;
            if response.is_err() {
                response = server.send(Method::POST, "v1/auth/login", &login).await?;
            }
            let response =
                response.map_err(|(_, refusal)| anyhow!("cannot log in as {user}: {refusal}"))?;
            server.token = text(&response["accessToken"]).to_owned();
        }
        let probe = server.send(Method::GET, NAMESPACES[1].0, &[]).await?;
        server.is_v3 = !matches!(
            probe,
            Err((StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED, _))
        );
        Ok(server)
    }

    /// Returns the response without its wrapper. The outer error means that none has arrived.
    async fn send(
        &mut self,
        method: Method,
        path: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Result<Value, (StatusCode, String)>> {
        let encode = |(name, value): &(&str, &str)| {
            format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))
        };
        let form = parameters.iter().map(encode).collect::<Vec<_>>().join("&");
        let mut request = Request::builder()
            .method(&method)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        if !self.token.is_empty() {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", self.token));
        }
        let request = match method {
            Method::GET => request
                .uri(format!("/nacos/{path}?{form}"))
                .body(Default::default()),
            _ => request.uri(format!("/nacos/{path}")).body(form.into()),
        };
        let response = self.remote.send(request?).await;
        let (head, body) = response
            .with_context(|| format!("{method} {}/nacos/{path} failed", self.remote.address))?
            .into_parts();
        let refusal = || {
            (
                head.status,
                format!(
                    "{}: {}",
                    head.status,
                    String::from_utf8_lossy(&body[..body.len().min(QUOTED_BYTES_MAX)]).trim()
                ),
            )
        };
        Ok(match serde_json::from_slice::<Value>(&body) {
            _ if !head.status.is_success() => Err(refusal()),
            Ok(mut wrapper) if wrapper["code"] == 0 || wrapper["code"] == 200 => {
                Ok(wrapper["data"].take())
            }
            Ok(value) if value["code"].is_null() => Ok(value),
            Err(_) if matches!(&*body, b"" | b"ok") => Ok(Value::Null),
            Ok(_) | Err(_) => Err(refusal()),
        })
    }

    /// Returns `null` for what does not exist.
    async fn get(&mut self, endpoint: Endpoint, parameters: &Parameters<'_>) -> Result<Value> {
        let (path, _) = endpoint[usize::from(self.is_v3)];
        match self.send(Method::GET, path, parameters).await? {
            Err((StatusCode::NOT_FOUND, _)) => Ok(Value::Null),
            result => result.map_err(|(_, refusal)| {
                anyhow!(
                    "cannot read {}/nacos/{path}: {refusal}",
                    self.remote.address
                )
            }),
        }
    }

    async fn list(
        &mut self,
        endpoint: Endpoint,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Value>> {
        let (path, field) = endpoint[usize::from(self.is_v3)];
        let mut all = Vec::new();
        for number in 1..=PAGES_MAX {
            let [number, size] = [number, PAGE_SIZE].map(|value| value.to_string());
            let response = self
                .get(
                    endpoint,
                    &[parameters, &[("pageNo", &number), ("pageSize", &size)]].concat(),
                )
                .await?;
            let page = if field.is_empty() {
                &response
            } else {
                &response[field]
            };
            let page = page.as_array().with_context(|| {
                format!(
                    "{}/nacos/{path} does not respond like Nacos",
                    self.remote.address
                )
            })?;
            all.extend_from_slice(page);
            let total = response["totalCount"]
                .as_u64()
                .or(response["count"].as_u64());
            if page.is_empty() || total.is_none_or(|total| all.len() as u64 >= total) {
                return Ok(all);
            }
        }
        Err(anyhow!(
            "{}/nacos/{path} has no last page",
            self.remote.address
        ))
    }

    /// Reads these namespaces, or all if there are none.
    pub(super) async fn read(
        &mut self,
        wanted: &[String],
        progress: &mut ImportProgress,
    ) -> Result<Contents> {
        let mut contents = Contents {
            namespaces: wanted.to_vec(),
            ..Contents::default()
        };
        for namespace in self.list(NAMESPACES, &[]).await? {
            let id = or_default(text(&namespace["namespace"]), PUBLIC).to_owned();
            if wanted.is_empty() {
                contents.namespaces.push(id.clone());
            }
            if id != PUBLIC && contents.namespaces.contains(&id) {
                let title = or_default(text(&namespace["namespaceShowName"]), &id);
                let fields = [
                    ("namespace", &*id),
                    ("namespaceShowName", title),
                    ("namespaceDesc", text(&namespace["namespaceDesc"])),
                ];
                contents.add(Kind::Namespace, id.clone(), &fields);
            }
        }
        for namespace in contents.namespaces.clone() {
            let before = contents.records.len();
            let all = [("search", "accurate"), ("configDetail", "")];
            for config in self
                .list(
                    CONFIGS,
                    &[&self.config_key(&namespace, "", "")[..], &all].concat(),
                )
                .await?
            {
                let group = or_default(text(&config["groupName"]), text(&config["group"]));
                self.read_config([&namespace, group, text(&config["dataId"])], &mut contents)
                    .await?;
                progress.update(|| {
                    format!(
                        "Read {} records of {}",
                        contents.records.len(),
                        self.remote.address
                    )
                });
            }
            for service in self.list(SERVICES, &[("namespaceId", &namespace)]).await? {
                self.read_service(
                    [
                        &namespace,
                        text(&service["groupName"]),
                        text(&service["name"]),
                    ],
                    &mut contents,
                )
                .await?;
                progress.update(|| {
                    format!(
                        "Read {} records of {}",
                        contents.records.len(),
                        self.remote.address
                    )
                });
            }
            if !wanted.is_empty() && contents.records.len() == before {
                contents.warnings.push(format!("the namespace {namespace} has nothing to copy. --namespace takes an id, not a title"));
            }
        }
        Ok(contents)
    }

    fn config_key<'a>(
        &self,
        namespace: &'a str,
        group: &'a str,
        data_id: &'a str,
    ) -> [(&'static str, &'a str); 3] {
        match namespace {
            _ if self.is_v3 => [
                ("namespaceId", namespace),
                ("groupName", group),
                ("dataId", data_id),
            ],
            // Before Nacos 3, the configs of the default namespace have no tenant.
            PUBLIC => [("tenant", ""), ("group", group), ("dataId", data_id)],
            _ => [("tenant", namespace), ("group", group), ("dataId", data_id)],
        }
    }

    async fn read_config(&mut self, name: [&str; 3], contents: &mut Contents) -> Result<()> {
        let [namespace, group, data_id] = name;
        let key = self.config_key(namespace, group, data_id);
        for (kind, endpoint, selector, suffix) in [
            (Kind::Config, CONFIG, ("show", "all"), ""),
            (Kind::Beta, BETA, ("beta", "true"), "@beta"),
        ] {
            let config = self
                .get(endpoint, &[&key[..], &[selector]].concat())
                .await?;
            let rule: Value = serde_json::from_str(text(&config["grayRule"])).unwrap_or_default();
            let addresses = or_default(text(&config["betaIps"]), text(&rule["expr"]));
            let name = name.join("/") + suffix;
            if config.is_null() {
                continue;
            } else if kind == Kind::Beta && addresses.is_empty() {
                contents
                    .warnings
                    .push(format!("{name} has no addresses, and is left out"));
                continue;
            } else if data_id.starts_with("cipher-")
                && !text(&config["encryptedDataKey"]).is_empty()
            {
                // Nacos would give an operator the decrypted content.
                contents.warnings.push(format!(
                    "{name} is encrypted, and is left out. Publish it again with a client"
                ));
                continue;
            }
            let fields = [
                ("tenant", namespace),
                ("group", group),
                ("dataId", data_id),
                ("content", text(&config["content"])),
                ("type", known_type(text(&config["type"]))),
                ("betaIps", addresses),
                ("appName", text(&config["appName"])),
                ("config_tags", text(&config["configTags"])),
                ("desc", text(&config["desc"])),
            ];
            contents.add(kind, name, &fields);
        }
        Ok(())
    }

    async fn read_service(&mut self, name: [&str; 3], contents: &mut Contents) -> Result<()> {
        let [namespace, group, short] = name;
        let name = name.join("/");
        let long = format!("{group}@@{short}");
        let own = [("namespaceId", namespace), ("serviceName", &*long)];
        let key = [
            ("namespaceId", namespace),
            ("groupName", group),
            ("serviceName", if self.is_v3 { short } else { &long }),
        ];
        let service = self.get(SERVICE, &key).await?;
        let metadata = |of: &Value| {
            Value::from(of["metadata"].as_object().cloned().unwrap_or_default()).to_string()
        };
        let threshold = service["protectThreshold"].as_f64().unwrap_or(0.0);
        if threshold > 0.0 || metadata(&service) != "{}" {
            contents.add(
                Kind::Service,
                name.clone(),
                &[
                    &own[..],
                    &[
                        ("protectThreshold", &threshold.to_string()),
                        ("metadata", &metadata(&service)),
                    ],
                ]
                .concat(),
            );
        }
        if !matches!(text(&service["selector"]["type"]), "" | "none") {
            contents
                .warnings
                .push(format!("{name} has a selector, which is left out"));
        }
        for cluster in items(service[if self.is_v3 { "clusterMap" } else { "clusters" }].clone()) {
            let cluster_name = or_default(text(&cluster["clusterName"]), text(&cluster["name"]));
            let mut instances = self
                .list(
                    INSTANCES,
                    &[&key[..], &[("clusterName", cluster_name)]].concat(),
                )
                .await?;
            instances.retain(|instance| instance["ephemeral"] == false);
            let checker = text(&cluster["healthChecker"]["type"]);
            if !instances.is_empty() && checker != "TCP" {
                contents.warnings.push(format!(
                    "{name} has the health checker {checker}, and will be probed over TCP"
                ));
            }
            for instance in instances {
                let ip = text(&instance["ip"]);
                let [port, weight, enabled] =
                    ["port", "weight", "enabled"].map(|field| instance[field].to_string());
                let fields = [
                    ("clusterName", cluster_name),
                    ("ip", ip),
                    ("port", &port),
                    ("weight", &weight),
                    ("enabled", &enabled),
                    ("ephemeral", "false"),
                    ("metadata", &metadata(&instance)),
                ];
                contents.add(
                    Kind::Instance,
                    format!("{name} at {ip}:{port} in {cluster_name}"),
                    &[&own[..], &fields].concat(),
                );
            }
        }
        Ok(())
    }

    /// Writes a record to a gateway. The inner error is its refusal.
    pub(super) async fn write(
        &mut self,
        kind: Kind,
        fields: &Fields,
    ) -> Result<Result<(), String>> {
        // A POST would not replace a namespace or a service.
        let (method, path) = match kind {
            Kind::Namespace => (Method::PUT, NAMESPACES[0].0),
            Kind::Config | Kind::Beta => (Method::POST, CONFIG[0].0),
            Kind::Service => (Method::PUT, SERVICE[0].0),
            Kind::Instance => (Method::POST, "v1/ns/instance"),
        };
        let parameters: Vec<_> = fields
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let response = self.send(method, path, &parameters).await?;
        Ok(response.map(drop).map_err(|(_, refusal)| refusal))
    }
}
