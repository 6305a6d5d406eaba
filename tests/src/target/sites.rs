//! The installation behind the target whose machines have restarted and whose home has moved.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};

use crate::{
    client::Client,
    cluster::{Cluster, EtcdConfig, PROGRESS_INTERVAL},
    installation::{Installation, Plan, SITES, SYNCHRONOUS, TOLERANT},
    users,
    wait::poll,
    wan::Conditions,
};

/// Long enough to expose races, and short enough for hundreds of cases.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(6);

/// The name in the certificate that the proxy presents.
const CERTIFICATE_USER: &str = "client";

/// Two sites of one machine, and a gateway in the region of the first home.
#[derive(Debug)]
pub(super) struct Sites {
    pub(super) installation: Installation,
    /// A proxy that adds TLS and a client certificate for the gateway.
    pub(super) address: SocketAddr,
    /// An index into [`SITES`].
    home: usize,
    /// Root's token, unless the caller manages the users.
    pub(super) token: Option<String>,
}

impl Sites {
    /// Starts new sites with managed etcd. The certificate of the proxy identifies nobody.
    pub(super) async fn without_users() -> Result<Self> {
        Self::start(&managed(plan()?)).await
    }

    /// Starts sites with authentication on, restarts them and moves the home. Without `external`, etcd is managed.
    ///
    /// The target's clients send root's token. Any other gRPC client is identified by the proxy's certificate, whose user has the role root.
    pub(super) async fn moved(external: Option<EtcdConfig>) -> Result<Self> {
        let plan = plan()?
            .set("gateway.auth.client_cert_auth = true")
            .set("hub.certificate_users = ['*=*']");
        let plan = match external {
            Some(config) => plan.with_etcd(config).with_users(),
            None => managed(plan),
        };
        let mut sites = Self::start(&plan).await?;
        let client = sites.installation.gateways[0].connect()?;
        if !plan.has_users {
            users::enable_through(&client).await?;
        }
        let root = client.with("token", &users::token(&client, "root").await?)?;
        users::add(&root, CERTIFICATE_USER, "root").await?;
        sites.restart_and_move().await?;
        let client = sites.installation.gateways[0].connect()?;
        sites.token = Some(poll("root logs in", || users::token(&client, "root")).await?);
        Ok(sites)
    }

    async fn start(plan: &Plan) -> Result<Self> {
        let mut installation = Installation::start(plan).await?;
        let gateway = installation.new_gateway(SITES[0], None, &[]).await?;
        let address = installation.plaintext(gateway.client_address()).await?;
        gateway.set(&format!("gateway.etcd.advertise = ['http://{address}']"))?;
        installation.add(gateway).await?;
        installation.ready().await?;
        Ok(Self {
            installation,
            address,
            home: 0,
            token: None,
        })
    }

    pub(super) async fn restart_and_move(&mut self) -> Result<()> {
        let installation = &mut self.installation;
        let [first, second] = SITES;
        let result = async {
            // The gateway is last, so that it has nothing from a hub that saw the cluster without authentication.
            for region in [second, first] {
                installation.site_mut(region).restart_with("").await?;
                installation.wait_settled(first).await?;
            }
            installation.gateways[0].restart_with("").await?;
            installation.switch_over(first, second, &[]).await?;
            installation.fully_ready().await
        }
        .await;
        self.home = 1;
        self.installation.explain(result)
    }

    /// Gives `client` the rights of root, unless the caller manages the users.
    pub(super) fn log_in(&self, client: Client) -> Result<Client> {
        match &self.token {
            Some(token) => client.logging_in_as_root().with("token", token),
            None => Ok(client),
        }
    }

    pub(super) fn connect_home(&self) -> Result<Client> {
        self.log_in(self.installation.site(SITES[self.home]).site_etcd()?)
    }

    pub(super) fn cluster(&mut self) -> Result<&mut Cluster> {
        let cluster = self.installation.clusters.get_mut(self.home);
        cluster.context("Meridian manages this target's etcd")
    }
}

/// At the default cost, the logins after each restart would take most of a case's time.
fn managed(plan: Plan) -> Plan {
    plan.managed().set("etcd.flags = ['--bcrypt-cost=4']")
}

fn plan() -> Result<Plan> {
    Ok(Plan::two_sites()?
        .without_gateways()
        .with_wan(Conditions::half_of(ROUND_TRIP))
        .set(SYNCHRONOUS)
        .set(TOLERANT)
        .set("move.standby_timeout = '20s'")
        .set(&format!(
            "gateway.etcd.progress_notify_interval = '{PROGRESS_INTERVAL:?}'"
        )))
}
