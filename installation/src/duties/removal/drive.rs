//! How a hub removes a machine, and what it checks first.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use meridian_runtime::tls::Identity;

use crate::{
    disk::blocking,
    duties::{Driver, HubMachine, member::plan::needs_vote_to_remove},
    etcd::{
        Access, Kind, MemberConfig,
        api::{Client, View, client_address},
        split_name,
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

    /// Refuses a removal after which the home would get its lease neither from the arbiter nor from all other sites.
    /// With `can_wait`, also delays that of the arbiter's only voter until the next holder of a seat has joined it.
    async fn check_arbiter_without(
        &self,
        leaving: &Machine,
        record: &Arc<Record>,
        can_wait: bool,
    ) -> Result<(), Refusal> {
        let others: Vec<_> = record
            .arbiter()
            .filter(|one| one.key != leaving.key)
            .collect();
        if !record.has_arbiter || !leaving.state.in_arbiter || others.is_empty() {
            return Ok(());
        }
        let silent = self
            .silent_seats(record)
            .await
            .map_err(Refusal::unavailable)?;
        if silent.contains(&leaving.key) || silent.len() * 2 < others.len() {
            return Ok(());
        }
        let id = leaving.id();
        if let Some(down) = self.hub_of_a_failed_site(leaving, record).await {
            return Err(Refusal::Rejected(format!(
                "without {id} all writes would stop, because the arbiter would have no quorum and the site {0} does not work. \
                 Start {1}, or run `meridian remove {1}` first. If {id} was stolen, run `meridian remove {id} --stolen`",
                down.region,
                down.id()
            )));
        }
        if can_wait && silent.len() == others.len() {
            return Err(Refusal::Unavailable(format!(
                "{id} has the arbiter's only working member. Wait until {0} has joined it, or run `meridian remove {0}` first",
                others[0].id()
            )));
        }
        Ok(())
    }

    /// Returns a machine of a standby site in which no hub but `leaving` has a quorum. It does not respond, if there is such a one.
    async fn hub_of_a_failed_site<'a>(
        &self,
        leaving: &Machine,
        record: &'a Record,
    ) -> Option<&'a Machine> {
        let home = self.home().unwrap_or_default();
        let mut probes = Vec::new();
        for hub in record.hubs() {
            if hub.key != leaving.key && hub.region != home {
                probes.push(async move { (hub, self.outlook_of(hub).await) });
            }
        }
        let answers = join_all(probes).await;
        let works = |region: &str| {
            let mut site = answers.iter().filter(|(hub, _)| hub.region == region);
            site.any(|(_, outlook)| outlook.as_ref().is_some_and(|it| it.has_quorum))
        };
        let failed = answers.iter().filter(|(hub, _)| !works(&hub.region));
        failed
            .min_by_key(|(_, outlook)| outlook.is_some())
            .map(|(hub, _)| *hub)
    }

    /// Refuses a removal after which the home's cluster would have no quorum.
    async fn check_majority_without(
        &self,
        leaving: &Machine,
        record: &Record,
    ) -> Result<(), Refusal> {
        let Self { local, hub, .. } = self;
        let id = leaving.id();
        let home = self.home().unwrap_or_default();
        let mut others: Vec<_> = record
            .site(&home)
            .filter(|one| one.key != leaving.key)
            .collect();
        if !leaving.state.has_started || !leaving.is_member(Kind::Site, &home) || others.is_empty()
        {
            return Ok(());
        }
        let members = hub
            .home_members()
            .await
            .context("the home does not list its members");
        let members = members.map_err(Refusal::unavailable)?;
        // A machine that has started may not have the data yet.
        others.retain(|other| {
            let mut voters = members.iter().filter(|member| !member.is_learner);
            voters.any(|voter| split_name(&voter.name).0 == other.member_name())
        });
        if others.is_empty() {
            return Err(Refusal::Rejected(format!(
                "{id} has the home's only copy of the data. Wait until the etcd of another machine there has caught up"
            )));
        }
        let mut probes = Vec::new();
        for other in &others {
            probes.push(
                async move { (!local.responds(other).await).then(|| other.id().to_string()) },
            );
        }
        let silent: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        if silent.len() * 2 < others.len() {
            return Ok(());
        }
        Err(Refusal::Rejected(format!(
            "without {id} the home would have no majority, because {0} does not respond. Start it, or run `meridian remove {0}` first",
            silent[0]
        )))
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
        let address = leaving.client_address(kind).parse().ok();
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
        let address = machine.client_address(kind).parse().ok()?;
        self.driver.etcd.connect(&access, &address).ok()
    }

    /// Fails unless `old` is gone, as far as this hub and the members of its clusters can tell. Returns how to
    /// commit the replacement.
    pub(crate) async fn check_replacement(
        &self,
        old: &Machine,
        record: &Record,
    ) -> Result<Commit, Refusal> {
        let id = old.id();
        planted!(ReplacesARunningMachine, return Ok(Commit::Normal));
        let responds = async {
            old.key == self.local.me.key || old.role == Role::Site && self.local.responds(old).await
        };
        let (responds, site, arbiter) = tokio::join!(
            responds,
            self.runs_member(Kind::Site, old, record),
            self.runs_member(Kind::Arbiter, old, record)
        );
        if responds || site == Some(true) || arbiter == Some(true) {
            return Err(Refusal::Rejected(format!(
                "{id} exists already, and responds. Choose another --name, or stop that machine if this one replaces it"
            )));
        }
        if self
            .driver
            .with_reports(|reports, at| reports.is_running(old, at.now))
            || site.is_none()
            || arbiter.is_none()
        {
            return Err(Refusal::Unavailable(format!(
                "{id} may still be running, so it is not replaced yet"
            )));
        }
        let is_whole_site =
            old.role == Role::Site && record.site(&old.region).all(|one| one.key == old.key);
        if is_whole_site && self.home().is_none_or(|home| home == old.region) {
            // An automatic failover may be about to happen.
            return Err(Refusal::Unavailable(format!(
                "{id} was the home's only machine. It joins again when another site is the home"
            )));
        }
        // The home may be waiting for this very standby.
        Ok(if is_whole_site {
            Commit::WithoutStandby
        } else {
            Commit::Normal
        })
    }

    /// Whether the member of `old` in that cluster responds. `None` if it does not, but the cluster has a quorum that
    /// may depend on its vote.
    async fn runs_member(&self, kind: Kind, old: &Machine, record: &Record) -> Option<bool> {
        if !old.is_member(kind, &old.region) {
            return Some(false);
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
        (responds || !lacks_votes).then_some(responds)
    }
}
