//! [`Editor`]: checks whether shared settings would work on this machine, before they are stored or used.
//!
//! A hub checks each change that an operator makes, and each machine checks new settings again before it applies them. The
//! editor turns the values into a candidate configuration, and lets the node validate that through [`LocalNode`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_conf::Inherited;
use meridian_macros::async_trait;
use meridian_runtime::{secrets::hide_secrets, unix_ms};
use meridian_site::BucketAddress;
use tokio::{sync::Mutex, time::Instant};

use super::plan::Health;
use crate::{
    directory::Directory,
    disk::blocking,
    record::{Machine, Role},
    settings::{Edit, SharedSettings, Values, arbiter::wanted_bucket, progress::Summary},
};

/// How long a successful probe of a bucket counts. One change is checked several times: for each region, before it is
/// stored, and before it is applied.
const PROBE_VALIDITY: Duration = Duration::from_secs(30);

/// The operations of this machine's node that the rollout of settings needs.
#[async_trait]
pub trait LocalNode: Send + Sync {
    /// Checks the configuration that the node would have with these settings. If the configuration `runs_here`, also checks
    /// that this machine has the ports and paths.
    async fn check(&self, inherited: Inherited, runs_here: bool) -> Result<()>;

    /// Tests whether the node can use this bucket as the arbiter. Takes a few seconds.
    async fn probe_bucket(&self, address: &BucketAddress) -> Result<()>;

    /// Loads the configuration, and applies what needs no restart. Blocks.
    fn reload(&self) -> Result<()>;

    /// The settings that the machine's own file or environment overrides, with secrets hidden. Blocks.
    fn overrides(&self) -> BTreeMap<String, String>;

    /// The node's health, apart from its etcd members.
    fn health(&self) -> Health;

    /// Whether etcd accepts the password in the hubs' password file, or needs no password. `None` if etcd's users are not
    /// known now.
    async fn has_valid_password(&self) -> Option<bool>;

    /// Moves the home from this node's site to another.
    async fn switch_over(&self, to: &str) -> Result<()>;
}

/// Checks and changes the settings in a directory.
pub struct Editor {
    dir: Directory,
    pub(crate) node: Arc<dyn LocalNode>,
    /// Locked while the files of a candidate configuration exist. Contains the last bucket that has passed its probe, and
    /// the time of that probe.
    checking: Mutex<Option<(BucketAddress, Instant)>>,
}

impl Editor {
    /// Creates an editor. `node` belongs to `dir`, and need not be running.
    pub fn new(dir: Directory, node: Arc<dyn LocalNode>) -> Self {
        Self {
            dir,
            node,
            checking: Mutex::default(),
        }
    }

    /// Chooses the settings for a start of the node: the newest settings that may work on this machine.
    pub async fn prepare_start(&self) -> Result<()> {
        self.dir
            .prepare_start(async |values| self.objection(values, true).await.is_none())
            .await
    }

    /// Handles a start that has failed. Returns whether the next start would have other settings.
    pub async fn find_other_settings(&self, reason: String) -> Result<bool> {
        self.dir
            .find_other_settings(reason, async |values| {
                self.objection(values, true).await.is_none()
            })
            .await
    }

    /// Changes the settings of a hub that does not run. The caller must hold [`Directory::try_lock`].
    pub async fn edit_stopped(&self, edit: &Edit, is_dry_run: bool) -> Result<Summary> {
        let (record, me) = self.dir.record()?;
        ensure!(
            me.role == Role::Site,
            "no hub responds. Start one, or run the command on a machine with the role site"
        );
        let replaces_all = edit.unset.iter().any(String::is_empty);
        let stored = if replaces_all {
            self.dir.remaining_settings()?
        } else {
            self.dir.settings()?
        };
        let old = self.dir.with_secrets(stored, &me)?;
        let mut new = old.clone();
        let changes = new.edit(edit, &record, true, unix_ms())?;
        if self.dir.has_lost_settings() {
            new.check_applied_protections(&self.dir.applied()?.values, &me, edit)?;
        }
        self.check_change(&old, &new, &me).await?;
        if !is_dry_run {
            self.dir.store_settings(&new)?;
        }
        Ok(Summary {
            version: new.version(),
            values: new.displayed(),
            changes,
            machines: Vec::new(),
            home: None,
        })
    }

    /// Fails if `new` has a problem in some region that `old` does not have. An earlier problem must not block other changes.
    pub(crate) async fn check_change(
        &self,
        old: &SharedSettings,
        new: &SharedSettings,
        me: &Machine,
    ) -> Result<()> {
        let mut regions = new.regions();
        // The empty name stands for the regions without settings of their own.
        regions.extend([me.region.as_str(), ""]);
        for region in regions {
            let there = Machine {
                region: region.to_owned(),
                ..me.clone()
            };
            let runs_here = region == me.region;
            let before = old.values_for(&there);
            let after = new.values_for(&there);
            for (key, value) in &after {
                ensure!(
                    !key.ends_with(".cert")
                        || before.get(key) == Some(value)
                        || is_valid_now(value) != Some(false),
                    "{key}: the certificate has expired or is not valid yet, so clients would refuse it. Use a current one"
                );
            }
            if after != before
                && let Some(problem) = self.objection(&after, runs_here).await
                && self.objection(&before, runs_here).await.as_ref() != Some(&problem)
            {
                match region {
                    "" => bail!("{problem}"),
                    _ if runs_here => bail!("on {}, {problem}", me.id()),
                    _ => bail!("in {region}, {problem}"),
                }
            }
        }
        Ok(())
    }

    /// Returns why `values` would not work. See [`LocalNode::check`].
    pub(crate) async fn objection(&self, values: &Values, runs_here: bool) -> Option<String> {
        let mut probed = self.checking.lock().await;
        let checked = match blocking(|| self.dir.candidate_configuration(values)) {
            Ok(inherited) => self.node.check(inherited, runs_here).await,
            Err(error) => Err(error),
        };
        let removed = blocking(|| self.dir.remove_candidate());
        let mut result = checked.and(removed);
        if result.is_ok() {
            result = self.check_new_bucket(values, &mut probed).await;
        }
        result
            .err()
            .map(|error| hide_secrets(&format!("{error:#}")))
    }

    /// Probes the bucket that `values` name as the arbiter, unless the node already uses that bucket in its settings. An
    /// outage of a bucket in use must not block other changes.
    async fn check_new_bucket(
        &self,
        values: &Values,
        probed: &mut Option<(BucketAddress, Instant)>,
    ) -> Result<()> {
        let Some(wanted) = wanted_bucket(values)? else {
            return Ok(());
        };
        let applied = blocking(|| self.dir.applied())?;
        let is_accepted =
            wanted_bucket(&applied.values).is_ok_and(|old| old.as_ref() == Some(&wanted));
        let is_probed = probed
            .as_ref()
            .is_some_and(|(address, time)| *address == wanted && time.elapsed() < PROBE_VALIDITY);
        if !is_accepted && !is_probed {
            let result = self.node.probe_bucket(&wanted).await;
            result.with_context(|| format!("arbiter.url: cannot use {}", wanted.url))?;
            *probed = Some((wanted, Instant::now()));
        }
        Ok(())
    }
}

/// Whether the certificate in `file` is valid now. Returns `None` unless `file` starts with a certificate.
fn is_valid_now(file: &toml::Value) -> Option<bool> {
    let text = BASE64_STANDARD.decode(file.as_str()?).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&text).ok()?;
    Some(pem.parse_x509().ok()?.validity().is_valid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_valid_only_between_its_dates() {
        for (from, until, is_valid) in
            [(2000, 2001, false), (2000, 4000, true), (3000, 4000, false)]
        {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(from, 1, 1);
            params.not_after = rcgen::date_time_ymd(until, 1, 1);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap());
            let file = BASE64_STANDARD.encode(certificate.unwrap().pem());
            assert_eq!(is_valid_now(&file.into()), Some(is_valid));
        }
    }
}
