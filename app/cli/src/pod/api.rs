//! The requests that a pod makes to Kubernetes' API server, as its service account.

use std::{collections::BTreeMap, env, fs, net::IpAddr, path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::{Method, StatusCode, header::CONTENT_TYPE};
use meridian_runtime::{tls, unix_time};
use serde_json::{Value, json};

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The API server's response to a request that has failed.
#[derive(Debug, thiserror::Error)]
#[error("Kubernetes responds with {status}: {message}")]
struct ApiError {
    status: StatusCode,
    message: String,
}

/// A client for a few requests. It does not reload its token, which expires.
pub(super) struct Api {
    client: reqwest::Client,
    url: String,
    token: String,
    /// The pod's namespace.
    pub(super) namespace: String,
}

/// A Secret whose values are text. It need not exist yet.
pub(super) struct Secret {
    path: String,
    object: Value,
    pub(super) data: BTreeMap<String, String>,
}

impl Secret {
    pub(super) fn exists(&self) -> bool {
        self.object["metadata"]["resourceVersion"].is_string()
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.data.get(key).map(String::as_str)
    }

    pub(super) fn set(&mut self, key: &str, value: String) {
        self.data.insert(key.to_owned(), value);
    }

    fn stored_data(&self) -> BTreeMap<String, String> {
        let decode =
            |value: &Value| String::from_utf8(BASE64_STANDARD.decode(value.as_str()?).ok()?).ok();
        let entries = self.object["data"].as_object().into_iter().flatten();
        entries
            .filter_map(|(key, value)| Some((key.clone(), decode(value)?)))
            .collect()
    }
}

impl Api {
    pub(super) fn new() -> Result<Self> {
        let dir = Path::new(ACCOUNT_DIR);
        let read = |file: &str| {
            let text = fs::read_to_string(dir.join(file));
            text.with_context(|| format!("cannot read {ACCOUNT_DIR}/{file}"))
        };
        let variable = |name: &str| env::var(name).with_context(|| format!("{name} is not set"));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let config = tls::client_builder(&dir.join("ca.crt"), &[])?.with_no_client_auth();
        let builder = reqwest::Client::builder().tls_backend_preconfigured(config);
        Ok(Self {
            client: builder.no_proxy().timeout(REQUEST_TIMEOUT).build()?,
            url: match host.parse::<IpAddr>() {
                Ok(IpAddr::V6(_)) => format!("https://[{host}]:{port}"),
                Ok(IpAddr::V4(_)) | Err(_) => format!("https://{host}:{port}"),
            },
            token: read("token")?,
            namespace: read("namespace")?,
        })
    }

    pub(super) async fn secret(&self, name: &str) -> Result<Secret> {
        self.secret_in(&self.namespace, name).await
    }

    pub(super) async fn secret_in(&self, namespace: &str, name: &str) -> Result<Secret> {
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        // With the label of the release, Argo CD would prune it.
        let metadata =
            json!({ "name": name, "labels": { "app.kubernetes.io/managed-by": "meridian" } });
        let new = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata });
        let mut secret = Secret {
            object: self.get(&path).await?.unwrap_or(new),
            path,
            data: BTreeMap::new(),
        };
        secret.data = secret.stored_data();
        Ok(secret)
    }

    /// Stores `secret` if it has changed. Fails rather than overwrite what another client has stored since it was read.
    pub(super) async fn store(&self, secret: &mut Secret) -> Result<()> {
        if !secret.exists() || secret.data != secret.stored_data() {
            secret.object = self.write(secret, "").await?;
        }
        Ok(())
    }

    /// Fails if [`Self::store`] would. Each attempt to fill such a Secret would leave a token or a certificate behind.
    pub(super) async fn check_writable(&self, secret: &Secret) -> Result<()> {
        self.write(secret, "&dryRun=All").await.map(drop)
    }

    async fn write(&self, secret: &Secret, query: &str) -> Result<Value> {
        let mut object = secret.object.clone();
        object["data"] = json!({});
        for (key, value) in &secret.data {
            object["data"][key] = BASE64_STANDARD.encode(value).into();
        }
        let (method, writer) = if secret.exists() {
            (Method::PUT, "meridian".to_owned())
        } else {
            // Unlike POST, server-side apply can be limited to a name. It refuses to change the value of another writer.
            (
                Method::PATCH,
                format!("meridian-{}", unix_time().as_nanos()),
            )
        };
        let path = format!("{}?fieldManager={writer}{query}", secret.path);
        self.send(method, &path, Some(object)).await
    }

    /// Returns how many pods a StatefulSet should have.
    pub(super) async fn replicas(&self, name: &str) -> Result<u64> {
        let namespace = &self.namespace;
        let path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale");
        let scale = self.get(&path).await?.unwrap_or_default();
        Ok(scale["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    /// Returns the IP addresses and DNS names that the cloud has given the load balancer of a Service.
    pub(super) async fn balancer_hosts(&self, name: &str) -> Result<Vec<String>> {
        let path = format!("/api/v1/namespaces/{}/services/{name}", self.namespace);
        let service = self.get(&path).await?.unwrap_or_default();
        let entries = service["status"]["loadBalancer"]["ingress"].as_array();
        let host = |entry: &Value| {
            Some(
                entry["hostname"]
                    .as_str()
                    .or(entry["ip"].as_str())?
                    .to_owned(),
            )
        };
        Ok(entries.into_iter().flatten().filter_map(host).collect())
    }

    pub(super) async fn create_event(&self, event: Value) -> Result<()> {
        let path = format!("/api/v1/namespaces/{}/events", self.namespace);
        self.send(Method::POST, &path, Some(event)).await.map(drop)
    }

    async fn get(&self, path: &str) -> Result<Option<Value>> {
        let is_missing = |error: &ApiError| error.status == StatusCode::NOT_FOUND;
        match self.send(Method::GET, path, None).await {
            Err(error) if error.downcast_ref::<ApiError>().is_some_and(is_missing) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<Value> {
        let format = if method == Method::PATCH {
            "application/apply-patch+yaml"
        } else {
            "application/json"
        };
        let mut request = self.client.request(method, format!("{}{path}", self.url));
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, format).body(body.to_string());
        }
        let response = request.bearer_auth(self.token.trim()).send().await;
        let response = response.context("cannot reach Kubernetes' API server")?;
        let status = response.status();
        let object = serde_json::from_slice::<Value>(&response.bytes().await?);
        let object = object.with_context(|| format!("Kubernetes responds with {status}"))?;
        if !status.is_success() {
            let message = object["message"].as_str().unwrap_or_default().to_owned();
            bail!(ApiError { status, message });
        }
        Ok(object)
    }
}
