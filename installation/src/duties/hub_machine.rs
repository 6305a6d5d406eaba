//! [`HubMachine`]: the driver of a machine that runs a hub, with the operations that several duties (control loops) need on such a
//! machine.
//!
//! The recovery, the removal of machines and the hub's request handler all use it. A hub's *outlook* is its report for an
//! operator's recovery: whether it sees a working home, and which revision its site's data has.

use std::sync::Arc;

use anyhow::Result;
use meridian_revlog::Epoch;
use meridian_runtime::tls::Identity;
use meridian_site::Outlook;

use super::Driver;
use crate::{
    disk::blocking,
    etcd::{Access, Kind, files::Database},
    hub::Hub,
    local::LocalRecord,
    record::Machine,
};

/// The driver of a machine that is a hub of an installation.
#[derive(Clone)]
pub(crate) struct HubMachine {
    pub(crate) driver: Arc<Driver>,
    pub(crate) local: Arc<LocalRecord>,
    pub(crate) hub: Arc<dyn Hub>,
}

impl HubMachine {
    /// Returns this hub's outlook: what the hub sees, and which data the machine has. This needs neither a quorum nor an election.
    pub(crate) async fn outlook(&self) -> Outlook {
        let driver = &self.driver;
        let mut outlook = self.hub.outlook().await;
        outlook.needs_operator |= driver.repair.lock().needs_operator;
        if !outlook.has_quorum {
            // Read the revision from the database file, because a member that has started without a quorum answers no request.
            let database = blocking(|| driver.site_files()?.best_database(&*driver.etcd));
            outlook.copy = database.map(
                |Database {
                     revision,
                     generation,
                     ..
                 }| {
                    let Some(generation) = generation else {
                        return (Epoch::ZERO, revision.get());
                    };
                    let estimate = self.hub.epoch_at(revision);
                    let limit = self
                        .local
                        .get()
                        .last_epoch_of(&self.local.me.region, generation);
                    (estimate.min(limit.unwrap_or(estimate)), revision.get())
                },
            );
        }
        outlook
    }

    /// Like [`Self::outlook`], for any hub. Returns `None` if the hub does not respond.
    pub(crate) async fn outlook_of(&self, hub: &Machine) -> Option<Outlook> {
        if hub.key == self.local.me.key {
            Some(self.outlook().await)
        } else {
            self.local.outlook_of(hub).await
        }
    }

    /// The region that is or is becoming the home.
    pub(crate) fn home(&self) -> Option<String> {
        self.driver.home()
    }

    /// The newest epoch that has started, as far as the hub has a record of it.
    pub(crate) fn epoch(&self) -> Epoch {
        self.hub
            .newest_home()
            .map_or(Epoch::ZERO, |(epoch, _)| epoch)
    }

    /// Resets the hubs' built-in etcd user, if this machine's etcd rejects its login. Fails if etcd does not respond.
    ///
    /// Someone with a stolen machine may have changed all passwords. But etcd also takes the common name of a certificate as a
    /// user, so the hub can issue itself a certificate for `root`.
    ///
    /// Call this only for an operator's command or a new password. Otherwise a hub that has missed a new password would
    /// bring the stolen password back.
    pub(crate) async fn restore_login(&self) -> Result<()> {
        const FILE: &str = "etcd-root.pem";
        let Some(config) = self
            .driver
            .members
            .configs
            .borrow()
            .get(Kind::Site)
            .cloned()
        else {
            return Ok(());
        };
        let Some(login) = config.login.as_ref().filter(|login| login.is_builtin()) else {
            return Ok(());
        };
        let Driver { etcd, disk, .. } = &*self.driver;
        let dir = &self.local.dir;
        let connect = |access: &Access| etcd.connect(access, &config.launch.client);
        if connect(&config.access())?.is_root().await? {
            return Ok(());
        }
        blocking(|| dir.write(FILE, dir.certify_etcd_root(&self.local.get())?))?;
        let as_root = connect(&Access {
            identity: Identity {
                cert: dir.path(FILE),
                key: dir.path(FILE),
            },
            login: None,
            ..config.access()
        });
        let reset = async { as_root?.reset_user(login).await }.await;
        blocking(|| disk.remove(&dir.path(FILE)))?;
        reset.inspect_err(|error| tracing::warn!("cannot reset the hubs' etcd user: {error:#}"))
    }
}
