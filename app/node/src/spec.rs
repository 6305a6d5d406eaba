//! What a node starts from.

use std::{net::SocketAddr, path::Path, sync::Arc};

use meridian_conf::{Cluster, Conf, Inherited, LoadError};
use meridian_installation::{Directory, Layout};
use meridian_runtime::connect::Connector;

/// A node's settings and its layout.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// What the operator has set.
    pub conf: Conf,
    /// What follows from the installation's list of machines.
    pub layout: Layout,
}

impl NodeSpec {
    /// Describes a node that is in no installation.
    pub fn standalone(conf: Conf) -> Self {
        Self {
            conf,
            layout: Layout::Standalone,
        }
    }

    /// Loads the configuration in `file`, and the installation that it names. Changes no file. Blocks.
    pub fn load(file: &Path) -> Result<Self, LoadError> {
        Self::load_with(file, Directory::inherited)
    }

    /// Like [`Self::load`], with other `settings` of the installation.
    pub(crate) fn load_with(
        file: &Path,
        settings: impl FnOnce(&Directory) -> anyhow::Result<Inherited>,
    ) -> Result<Self, LoadError> {
        let Some(path) = meridian_conf::installation_of(file) else {
            return meridian_conf::load(file, Inherited::default()).map(Self::standalone);
        };
        let read = || {
            let dir = Directory::new(&path)?;
            let (record, _) = dir.record()?;
            anyhow::Ok((dir.layout(&record)?, settings(&dir)?))
        };
        let invalid = |problem| LoadError::Invalid(file.to_owned(), vec![problem]);
        let (layout, inherited) =
            read().map_err(|error| invalid(format!("node.installation: {error:#}")))?;
        let conf = meridian_conf::load(file, inherited)?;
        let spec = Self { conf, layout };
        spec.check_managed().map_err(invalid)?;
        Ok(spec)
    }

    /// Returns where the hub listens, if the node has one.
    pub(crate) fn hub_address(&self) -> Option<SocketAddr> {
        let site = self.layout.site()?;
        Some(self.conf.hub.listen.unwrap_or(site.listen))
    }

    /// Returns where the node listens for its region, if it has links.
    pub(crate) fn relay_address(&self) -> Option<SocketAddr> {
        let links = self.layout.links()?;
        Some(self.conf.link.listen.unwrap_or(links.listen))
    }

    /// Returns where the machine accepts the TCP connections of other machines, if it is in an installation.
    pub(crate) fn tcp_address(&self) -> Option<SocketAddr> {
        match &self.layout {
            Layout::Standalone => None,
            Layout::Gateway(_) => self.relay_address(),
            Layout::Site(_) => self.hub_address(),
            Layout::Witness(witness) => Some(witness.listen),
        }
    }

    /// Returns what reaches the members of `cluster`, if that is the arbiter or the site's managed cluster.
    pub fn connector(&self, cluster: &Cluster) -> Option<Arc<dyn Connector>> {
        let site = self.layout.site()?;
        let own = if site.member.is_some() {
            self.conf.home.as_ref()
        } else {
            None
        };
        let is_managed = [own, site.arbiter_cluster()].contains(&Some(cluster));
        is_managed.then(|| site.links.router.clone() as _)
    }

    /// Rejects the keys for an external cluster on a machine with a managed one.
    fn check_managed(&self) -> Result<(), String> {
        let Some(member) = self.layout.site_member() else {
            return Ok(());
        };
        let own = format!("https://{}", member.client);
        let mut endpoints = self.conf.home.iter().flat_map(|home| &home.endpoints);
        let key = if endpoints.any(|url| url.to_string() != own) {
            "home.endpoints"
        } else if !self.conf.moving.repair_command.is_empty() {
            "move.repair_command"
        } else {
            return Ok(());
        };
        Err(format!(
            "{key}: is not allowed with managed etcd; remove it"
        ))
    }
}

#[cfg(test)]
mod tests;
