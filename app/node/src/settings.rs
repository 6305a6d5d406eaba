//! Checks an installation's settings on this machine, and applies them to its node.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, anyhow, ensure};
use meridian_conf::{Conf, Inherited, LoadError};
use meridian_home::cluster::Credentials;
use meridian_installation::{Health, LocalNode, etcd::check_flags};
use meridian_macros::async_trait;
use meridian_site::BucketAddress;

use crate::{NodeSpec, archive, audit, config, status::Components};

/// The node that a configuration file describes.
pub struct ConfiguredNode {
    file: PathBuf,
    /// What it has started with. `None` if it does not run.
    running: Option<Conf>,
    /// A witness has none.
    components: Option<Arc<Components>>,
}

impl ConfiguredNode {
    /// Describes a node that does not run.
    pub fn stopped(file: &Path) -> Arc<Self> {
        Arc::new(Self {
            file: file.to_owned(),
            running: None,
            components: None,
        })
    }

    /// Describes a node that has started with `conf`. A witness has no `node`.
    pub fn running(file: &Path, conf: &Conf, node: Option<&crate::Node>) -> Arc<Self> {
        Arc::new(Self {
            file: file.to_owned(),
            running: Some(conf.clone()),
            components: node.map(|node| node.components.clone()),
        })
    }

    /// Tries the ports, paths and programs that `spec` needs and that the node does not use yet.
    async fn check_machine(&self, spec: &NodeSpec) -> Result<()> {
        let conf = &spec.conf;
        let running = self.running.as_ref();
        let open = running.map(client_ports).unwrap_or_default();
        for (key, address) in client_ports(conf) {
            if open.iter().all(|(_, own)| own.port() != address.port()) {
                meridian_frontend::port::bind(&key, address)?;
            }
        }
        if let Some(table) = &conf.audit
            && running.is_none_or(|old| old.audit != conf.audit)
        {
            audit::check_writable(table)?;
        }
        if let Some(table) = &conf.archive
            && running.is_none_or(|old| old.archive != conf.archive)
        {
            archive::check(spec, table).await?;
        }
        let etcd = &conf.etcd;
        if !etcd.flags.is_empty() && running.is_none_or(|old| old.etcd.flags != etcd.flags) {
            check_flags(etcd.binary.as_deref(), &etcd.flags)
                .await
                .context("etcd.flags")?;
        }
        Ok(())
    }
}

#[async_trait]
impl LocalNode for ConfiguredNode {
    async fn check(&self, inherited: Inherited, runs_here: bool) -> Result<()> {
        let spec =
            NodeSpec::load_with(&self.file, |_| Ok(inherited)).map_err(|error| match error {
                LoadError::Invalid(_, problems) => anyhow!(problems.join(". ")),
                other => other.into(),
            })?;
        let problems = crate::file_problems(&spec);
        ensure!(problems.is_empty(), "{}", problems.join(". "));
        // Other machines have the same keys in their directories.
        spec.conf.audit.iter().try_for_each(audit::check_contents)?;
        if runs_here {
            self.check_machine(&spec).await?;
        }
        Ok(())
    }

    async fn probe_bucket(&self, address: &BucketAddress) -> Result<()> {
        address.probe().await.map_err(anyhow::Error::msg)
    }

    fn reload(&self) -> Result<()> {
        let conf = NodeSpec::load(&self.file)?.conf;
        let Some(node) = &self.components else {
            return Ok(());
        };
        node.engine
            .quotas()
            .configure(&config::quota_configs(&conf));
        if let Some(site) = node.upstream.site() {
            site.protect_logins(config::own_logins(&conf)?);
        }
        *node.site_size.lock() = conf.site.size;
        node.local_reads.send_replace(conf.local_reads);
        Ok(())
    }

    fn overrides(&self) -> BTreeMap<String, String> {
        meridian_conf::overrides(&self.file).unwrap_or_default()
    }

    fn health(&self) -> Health {
        self.components
            .as_ref()
            .map_or(Health::Good, |node| node.health())
    }

    async fn has_valid_password(&self) -> Option<bool> {
        let login = self.running.as_ref()?.home.as_ref()?.login.as_ref()?;
        let newest = Credentials::from_file(&login.user, &login.password_file).ok()?;
        let site = self.components.as_ref()?.upstream.site()?;
        let (version, users) = site.users().await?;
        Some(!version.enabled || users?.has_root_login(&newest).await)
    }

    async fn switch_over(&self, to: &str) -> Result<()> {
        let site = self
            .components
            .as_ref()
            .and_then(|node| node.upstream.site());
        ensure!(
            site.is_none_or(|site| !site.is_paused()),
            "automatic moves are paused"
        );
        let driver = site
            .and_then(|site| site.driver())
            .context("this hub is not elected")?;
        driver.switch_over(to).await.map_err(anyhow::Error::msg)
    }
}

fn client_ports(conf: &Conf) -> Vec<(String, SocketAddr)> {
    conf.gateway
        .as_ref()
        .map(|gateway| gateway.ports())
        .unwrap_or_default()
}
