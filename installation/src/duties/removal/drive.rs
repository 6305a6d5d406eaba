//! How a hub removes a machine, and what it checks first.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use meridian_runtime::tls::Identity;

use super::plan::{Leaving, Life, check_replacement};
use crate::{
    disk::blocking,
    duties::{Driver, HubMachine, member::plan::needs_vote_to_remove},
    etcd::{
        Access, Kind, MemberConfig,
        api::{Client, View, client_address},
    },
    keys::PublicKey,
    local::Commit,
    protocol::Refusal,
    record::{Machine, Record, Role, removal::Removal},
};

impl HubMachine {
    /// Handles `meridian leave` on the machine `leaving`.
    pub(crate) async fn let_leave(
        &self,
        leaving: &Machine,
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let known = self.local.get();
        self.check_home_without(leaving, &known)?;
        let leave = |record: &mut Record| record.leave(&leaving.key, self.home().as_deref());
        tokio::try_join!(
            self.check_majority_without(leaving, &known),
            self.check_arbiter_without(leaving, &known, true)
        )?;
        let planned = self.local.change(&*self.hub, Commit::DryRun, leave).await?;
        if commit == Commit::DryRun {
            return Ok(planned);
        }
        // A hub that is removed while it is elected can hand nothing over, and its site would stall until the next election.
        let _stepped_aside = if leaving.key == self.local.me.key {
            Some(self.hub.prepare_departure().await)
        } else {
            None
        };
        let removed = self.remove_deciding_members(leaving, &known).await;
        removed.map_err(Refusal::unavailable)?;
        self.local.change(&*self.hub, commit, leave).await
    }

    /// Handles `meridian remove` on `caller`. Nothing that the machines in `removals` do can prevent it, unless they stop the home.
    pub(crate) async fn remove(
        &self,
        caller: &Machine,
        removals: &[Removal],
        commit: Commit,
    ) -> Result<Record, Refusal> {
        if self.local.me.is_among(removals) {
            return Err(Refusal::Unavailable(format!(
                "{} cannot remove itself, because it would know what replaces its secrets",
                self.local.me.id()
            )));
        }
        let known = self.local.get();
        let is_stolen = removals.iter().any(|removal| removal.is_stolen);
        let leaving = known.machines.iter().find(|one| one.is_among(removals));
        if let Some(leaving) = leaving {
            self.check_home_without(leaving, &known)?;
            tokio::try_join!(self.check_majority_without(leaving, &known), async {
                if is_stolen {
                    return Ok(());
                }
                self.check_arbiter_without(leaving, &known, false).await
            })?;
        }
        let planned = self
            .store_removals(Some(caller), removals, Commit::DryRun)
            .await?;
        if commit == Commit::DryRun {
            return Ok(planned);
        }
        if let Some(leaving) = leaving {
            match self.remove_deciding_members(leaving, &known).await {
                // A thief can make that fail. A recovery replaces the cluster then.
                Err(error) if is_stolen || leaving.role == Role::Witness => {
                    tracing::warn!("{error:#}")
                }
                result => result.map_err(Refusal::unavailable)?,
            }
        }
        self.store_removals(Some(caller), removals, commit).await
    }

    /// Refuses the stolen machine named `id` from now on, and takes back what it may have done to stop the home.
    pub(crate) async fn lock_out(&self, id: &str) -> Result<(), Refusal> {
        self.local.lock_out(id).map_err(Refusal::rejected)?;
        // A recovery tries again.
        let _ = self.restore_login().await;
        Ok(())
    }

    /// Resets the hubs' built-in user if this machine's etcd rejects it. A thief may have changed all passwords, but etcd
    /// also takes the common name of a certificate for a user. Fails if etcd does not respond.
    ///
    /// Only an operator's command or a new password may cause this: a hub that has missed one would bring the stolen one back.
    pub(crate) async fn restore_login(&self) -> Result<()> {
        const FILE: &str = "etcd-root.pem";
        let Some(config) = self.driver.members.borrow().get(Kind::Site).cloned() else {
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

    /// Changes the record for `removals`, whatever that does to a quorum. `caller` is the machine of the operator, if there is one.
    pub(crate) async fn store_removals(
        &self,
        caller: Option<&Machine>,
        removals: &[Removal],
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let known = self.local.get();
        let mut hubs = known
            .machines
            .iter()
            .chain(&known.removed)
            .filter(|one| one.role == Role::Site);
        let running = if commit != Commit::DryRun && hubs.any(|hub| hub.is_among(removals)) {
            self.running_hubs(&known, removals).await
        } else {
            Vec::new()
        };
        let remove = |record: &mut Record| {
            ensure!(
                caller.is_none_or(|it| record.machine(&it.key).is_some()),
                Refusal::Removed
            );
            let home = self.hub.newest_home();
            let home = home
                .as_ref()
                .map(|(epoch, region)| (*epoch, region.as_str()));
            record.remove(removals, home, &running)?;
            // Another gateway may have just pushed the last trace of this one out of the record.
            ensure!(
                caller.is_none() || removals.iter().any(|it| record.has_revoked(&it.key)),
                "the list of machines has just changed. Repeat the command"
            );
            match caller {
                Some(_) if removals.iter().any(|it| it.is_stolen) => {
                    record.is_rotation_unannounced = false
                }
                Some(_) => {}
                None => record.note_unattended_rotation(),
            }
            Ok(())
        };
        self.local.change(&*self.hub, commit, remove).await
    }

    /// Returns this hub, and the trusted ones that respond and are not among `removals`.
    async fn running_hubs(&self, record: &Record, removals: &[Removal]) -> Vec<PublicKey> {
        let local = &self.local;
        let mut probes = Vec::new();
        for hub in local.trusted_hubs(record) {
            if !hub.is_among(removals) {
                probes.push(async move {
                    let runs = hub.key == local.me.key || local.responds(hub).await;
                    runs.then(|| hub.key.clone())
                });
            }
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Refuses the removal of the home's last hub. That comes first, because no other advice would lead anywhere.
    fn check_home_without(&self, leaving: &Machine, record: &Record) -> Result<(), Refusal> {
        let Some(home) = self.home() else {
            return Ok(());
        };
        record
            .clone()
            .leave(&leaving.key, Some(&home))
            .map_err(Refusal::rejected)
    }

    /// Refuses a removal after which the home would get its lease neither from the arbiter nor from all other sites, or
    /// which leaves the arbiter one voter and one silent member: without a quorum, it could replace neither.
    /// With `can_wait`, also delays that of the arbiter's only voter until the next holder of a seat has joined it.
    async fn check_arbiter_without(
        &self,
        leaving: &Machine,
        record: &Arc<Record>,
        can_wait: bool,
    ) -> Result<(), Refusal> {
        let leaving = self.leaving(leaving, record);
        if !leaving.shrinks_arbiter() {
            return Ok(());
        }
        let silent = self.silent_seats(record).await;
        let silent = silent.map_err(Refusal::unavailable)?;
        if leaving.ends_arbiter_quorum(&silent) {
            let mut probes = Vec::new();
            for hub in leaving.standby_hubs() {
                probes.push(async move { (hub, self.outlook_of(hub).await) });
            }
            leaving.check_standbys(&join_all(probes).await)?;
            if let Some(missing) = leaving.missing_voter(&silent) {
                let responds = missing.role == Role::Site && self.local.responds(missing).await;
                return Err(leaving.needs_vote_of(missing, responds).into());
            }
            if can_wait {
                leaving.check_other_voter(&silent)?;
            }
        }
        Ok(())
    }

    /// Refuses a removal after which the home's cluster would have no quorum.
    async fn check_majority_without(
        &self,
        leaving: &Machine,
        record: &Record,
    ) -> Result<(), Refusal> {
        let leaving = self.leaving(leaving, record);
        if !leaving.shrinks_home() {
            return Ok(());
        }
        let members = self.hub.home_members().await;
        let members = members.context("the home does not list its members");
        let mut probes = Vec::new();
        for other in leaving.other_voters(&members.map_err(Refusal::unavailable)?) {
            probes.push(async move { (other, self.local.responds(other).await) });
        }
        Ok(leaving.check_majority(&join_all(probes).await)?)
    }

    fn leaving<'a>(&self, machine: &'a Machine, record: &'a Record) -> Leaving<'a> {
        Leaving {
            machine,
            record,
            home: self.home().unwrap_or_default(),
        }
    }

    /// Removes the members of `leaving` from those clusters that have no quorum without them.
    ///
    /// A removed machine never starts again, so its crash would stop such a cluster for good. A machine that stays in the
    /// record after all joins its clusters again.
    async fn remove_deciding_members(&self, leaving: &Machine, record: &Record) -> Result<()> {
        planted!(RevokesADecidingMember, return Ok(()));
        tokio::try_join!(
            self.remove_if_deciding(Kind::Site, leaving, record),
            self.remove_if_deciding(Kind::Arbiter, leaving, record)
        )?;
        Ok(())
    }

    async fn remove_if_deciding(
        &self,
        kind: Kind,
        leaving: &Machine,
        record: &Record,
    ) -> Result<()> {
        let region = &leaving.region;
        if !leaving.is_member(kind, region) {
            return Ok(());
        }
        let others = self.working_members(kind, leaving, record).await;
        let Some((client, view)) = others.first() else {
            return Ok(());
        };
        let address = Some(leaving.client_address(kind));
        let member = view.voters().find(|one| client_address(one) == address);
        if let Some(member) = member.filter(|_| needs_vote_to_remove(view, others.len())) {
            let removed = client.remove(member.id).await;
            removed.with_context(|| format!("cannot remove the etcd member {}", member.name))?;
            tracing::info!(member = member.name, "etcd member removed");
        }
        Ok(())
    }

    /// Returns the other members of a cluster of `machine` that are part of a quorum. It may have been stolen, so it is
    /// not asked itself.
    pub(crate) async fn working_members(
        &self,
        kind: Kind,
        machine: &Machine,
        record: &Record,
    ) -> Vec<(Box<dyn Client>, View)> {
        let region = &machine.region;
        let mut probes = Vec::new();
        for other in record.started() {
            if other.is_member(kind, region) && other.key != machine.key {
                probes.push(async move {
                    let client = self.connect_member(kind, other)?;
                    let view = client.view().await.ok()?;
                    let is_current = view.is_of(record.generation(kind, region));
                    is_current.then_some((client, view))
                });
            }
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    pub(crate) fn connect_member(&self, kind: Kind, machine: &Machine) -> Option<Box<dyn Client>> {
        // All sites have the same users.
        let access = (self.driver.members.borrow().get(kind)).map(MemberConfig::access);
        let access = access.unwrap_or_else(|| self.local.dir.access());
        let address = machine.client_address(kind);
        self.driver.etcd.connect(&access, &address).ok()
    }

    /// Fails unless `old` is gone, as far as this hub and the members of its clusters can tell. Returns how to
    /// commit the replacement.
    pub(crate) async fn check_replacement(
        &self,
        old: &Machine,
        record: &Record,
    ) -> Result<Commit, Refusal> {
        let responds = async {
            old.key == self.local.me.key || old.role == Role::Site && self.local.responds(old).await
        };
        let (responds, site, arbiter) = tokio::join!(
            responds,
            self.life_of_member(Kind::Site, old, record),
            self.life_of_member(Kind::Arbiter, old, record)
        );
        let reports = self
            .driver
            .with_reports(|reports, at| reports.is_running(old, at.now));
        let life = Life::of(responds, reports).max(site).max(arbiter);
        Ok(check_replacement(
            old,
            life,
            record,
            self.home().as_deref(),
        )?)
    }

    async fn life_of_member(&self, kind: Kind, old: &Machine, record: &Record) -> Life {
        if !old.is_member(kind, &old.region) {
            return Life::Gone;
        }
        let own = async {
            match self.connect_member(kind, old) {
                Some(client) => client.status().await.is_ok(),
                None => false,
            }
        };
        let (responds, others) = tokio::join!(own, self.working_members(kind, old, record));
        let lacks_votes = others
            .first()
            .is_some_and(|(_, view)| others.len() * 2 <= view.voters().count());
        Life::of(responds, lacks_votes)
    }
}
