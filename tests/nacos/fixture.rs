//! Gateways and tokens that several tests share.

use anyhow::{Context, Result};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    gateway::{Gateway, GatewayPlan},
    nacos::Nacos,
    release::Release,
};
use serde_json::{Value, json};

/// Follows `[gateway.consul]`. It adds a management token, and turns logins on.
pub(crate) const ACLS: &str =
    "tokens = ['management-token']\n[gateway.acl]\ndefault_policy = 'deny'";
pub(crate) const MANAGEMENT: &str = "management-token";

/// One gateway with Nacos and Consul, which connects directly to its home.
pub(crate) struct Single {
    pub(crate) nacos: Nacos,
    pub(crate) consul: Consul,
    pub(crate) gateway: ConsulGateway,
    pub(crate) home: Cluster,
}

impl Single {
    /// `lines` follow `[gateway.consul]`. The audit log is in the home's directory.
    pub(crate) async fn start(lines: &str) -> Result<Self> {
        let home = Cluster::single(Release::newest()?).await?;
        let nacos = Nacos::free()?;
        let mut plan = GatewayPlan::new(home.endpoints());
        plan.tables = format!(
            "{}[audit]\nfile = {:?}",
            nacos.settings(),
            home.dir().join("audit")
        );
        let gateway = ConsulGateway::start(&plan, lines).await?;
        Ok(Self {
            nacos,
            consul: gateway.consul,
            gateway,
            home,
        })
    }
}

/// Starts a gateway without Consul. `lines` follow `[gateway.nacos]`.
pub(crate) async fn nacos_only(home: &str, lines: &str) -> Result<(Gateway, Nacos)> {
    let nacos = Nacos::free()?;
    let mut plan = GatewayPlan::new(vec![home.to_owned()]);
    plan.node = "nacos-only".to_owned();
    plan.tables = nacos.settings() + lines;
    Ok((Gateway::start(&plan).await?, nacos))
}

pub(crate) struct Login {
    pub(crate) accessor: String,
    pub(crate) password: String,
}

/// Creates a token that may `read` or `write` the namespace `dev`, through Consul's API.
pub(crate) async fn add_login(consul: Consul, access: &str) -> Result<Login> {
    let rules = format!(
        "key_prefix \"nacos/dev/\" {{ policy = {access:?} }}\nservice_prefix \"ns--dev--\" {{ policy = {access:?} }}"
    );
    add_token(consul, access, &rules).await
}

/// Creates a policy with this name, and a token that has it.
pub(crate) async fn add_token(consul: Consul, name: &str, rules: &str) -> Result<Login> {
    let put = async |kind: &str, body: Value| {
        consul
            .put(
                &format!("/v1/acl/{kind}?token={MANAGEMENT}"),
                &body.to_string(),
            )
            .await
    };
    put("policy", json!({"Name": name, "Rules": rules})).await?;
    let token: Value =
        serde_json::from_str(&put("token", json!({"Policies": [{"Name": name}]})).await?)?;
    let field = |name: &str| token[name].as_str().map(str::to_owned).context("no token");
    Ok(Login {
        accessor: field("AccessorID")?,
        password: field("SecretID")?,
    })
}
