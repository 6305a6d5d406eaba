//! The I/O of three small duties (control loops) that keep a machine in step with the record (the installation's list of machines).
//!
//! - [`Configuration`] applies each new record: first to the etcd members, and then to the hub and the links.
//! - [`Certificate`] renews the node's certificate when it is due, or when the record calls for another issuer.
//! - [`RecordUpkeep`] runs on hubs. It makes the changes of the record that need no operator, such as repeating a removal
//!   that a recovery has undone. It also ends the *suspension* of a hub that has missed the removal of another hub.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use meridian_advice::Advice;
use meridian_home::Durability;
use meridian_macros::async_trait;
use meridian_problems::{KEEP_ONE_HOME, Problem};
use meridian_revlog::Epoch;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::plan::{
    ConfigurationFacts, ConfigurationStep, RecordFacts, RecordStep, configure, maintain_record,
};
use crate::{
    disk::blocking,
    duties::{
        Driver, Duty, HubMachine, Next, RecordFollower, StandingDuty, member::state::MemberState,
        recovery::drive::rebuild, removal::drive::store_removals,
    },
    etcd::Kind,
    local::{CHANGE_TIMEOUT, Commit, LocalRecord},
    protocol::HubRequest,
    record::Record,
};

pub(crate) struct Configuration {
    driver: Arc<Driver>,
    local: Arc<LocalRecord>,
    node: Box<dyn RecordFollower>,
    records: watch::Receiver<Arc<Record>>,
    member: watch::Receiver<MemberState>,
    of_members: Arc<Record>,
    of_node: Arc<Record>,
}

impl Configuration {
    pub(crate) fn new(
        driver: Arc<Driver>,
        local: Arc<LocalRecord>,
        node: Box<dyn RecordFollower>,
    ) -> Self {
        Self {
            records: local.subscribe(),
            member: driver.members.site.subscribe(),
            of_members: driver.initial_record.clone(),
            of_node: driver.initial_record.clone(),
            driver,
            local,
            node,
        }
    }
}

#[async_trait]
impl Duty for Configuration {
    type Facts = ConfigurationFacts;
    type Step = ConfigurationStep;

    fn subject(&self) -> &'static str {
        "the installation's changes"
    }

    async fn observe(&mut self) -> Result<ConfigurationFacts> {
        Ok(ConfigurationFacts {
            newest: self.records.borrow_and_update().clone(),
            me: self.local.me.key.clone(),
            of_members: self.of_members.clone(),
            of_node: self.of_node.clone(),
            active_generation: self.member.borrow_and_update().generation,
        })
    }

    fn next(&mut self, facts: &ConfigurationFacts, _: Instant) -> Next<ConfigurationStep> {
        configure(facts)
    }

    async fn perform(&mut self, step: ConfigurationStep, _: &ConfigurationFacts) -> Result<()> {
        match step {
            ConfigurationStep::ConfigureMembers => self.local.while_unchanged(|record| {
                // Raise the hub's epoch before the members start. The hub must not serve an earlier epoch from the cluster
                // that a recovery is about to start.
                if let Some(hub) = self.driver.hub.get() {
                    hub.observe_epoch(record.recovery_epoch());
                }
                let options = &self.driver.members.options;
                let members = self.local.dir.members(record, options)?;
                self.driver.members.configs.send_replace(members);
                self.of_members = record.clone();
                Ok(())
            }),
            ConfigurationStep::ConfigureNode => {
                self.node.apply(&self.of_members).await?;
                self.of_node = self.of_members.clone();
                Ok(())
            }
        }
    }

    async fn changed(&mut self) {
        tokio::select! {
            _ = self.records.changed() => {}
            _ = self.member.changed() => {}
        }
    }
}

impl StandingDuty for Configuration {
    fn problem(&self, reason: String) -> Problem {
        Problem::RecordNotApplied { reason }
    }
}

pub(crate) struct Certificate {
    local: Arc<LocalRecord>,
    records: watch::Receiver<Arc<Record>>,
}

impl Certificate {
    pub(crate) fn new(local: Arc<LocalRecord>) -> Self {
        Self {
            records: local.subscribe(),
            local,
        }
    }
}

#[async_trait]
impl Duty for Certificate {
    /// Why the certificate should be renewed, or `None` if it is valid.
    type Facts = Option<String>;
    type Step = ();

    fn subject(&self) -> &'static str {
        "this node's certificate"
    }

    async fn observe(&mut self) -> Result<Option<String>> {
        let checked = blocking(|| self.local.check_certificate());
        Ok(checked.err().map(|reason| reason.to_string()))
    }

    fn next(&mut self, reason: &Option<String>, _: Instant) -> Next<()> {
        reason.as_ref().map_or(Next::Idle, |_| Next::Do(()))
    }

    async fn perform(&mut self, (): (), reason: &Option<String>) -> Result<()> {
        self.local.renew_certificate().await?;
        tracing::info!(reason, "certificate renewed");
        Ok(())
    }

    async fn changed(&mut self) {
        let _ = self.records.changed().await;
    }
}

impl StandingDuty for Certificate {
    fn problem(&self, reason: String) -> Problem {
        Problem::CertificateNotRenewed { reason }
    }
}

pub(crate) struct RecordUpkeep {
    machine: HubMachine,
    records: watch::Receiver<Arc<Record>>,
    /// The hub's newest epoch at the moment when it learned of its suspension. No removed hub can have made it follow a
    /// later epoch.
    epoch_when_suspended: Option<Epoch>,
}

impl RecordUpkeep {
    pub(crate) fn new(machine: HubMachine) -> Self {
        Self {
            records: machine.local.subscribe(),
            epoch_when_suspended: None,
            machine,
        }
    }

    /// Ends this hub's suspension, after discarding whatever a removed hub may have sent it.
    ///
    /// The hub replaces its settings with those of a trusted hub. It stays suspended if it has followed a move of the home
    /// that the other hubs have not followed.
    async fn catch_up(&self, record: &Record) -> Result<()> {
        let HubMachine { local, hub, .. } = &self.machine;
        let suspended_in = record
            .machine(&local.me.key)
            .and_then(|me| me.state.suspended_in);
        let mut epoch_max = record
            .recovery_epoch()
            .max(suspended_in.unwrap_or(Epoch::ZERO));
        let mut others = local.trusted_hubs(record);
        others.retain(|peer| peer.key != local.me.key);
        let mut answer = None;
        for peer in &others {
            if let Ok(reply) = local.call(peer, &HubRequest::CatchUp).await {
                answer = reply.settings.zip(reply.outlook);
                break;
            }
        }
        if !others.is_empty() {
            let (settings, outlook) = answer.context(
                format!("this machine has missed the removal of a hub, and none of those that know of it responds. Start one, or run `{}` here", Advice::Recover),
            )?;
            self.machine.driver.exchange.replace(&settings)?;
            epoch_max = epoch_max.max(outlook.epoch);
        }
        ensure!(
            self.epoch_when_suspended <= Some(epoch_max) || others.is_empty(),
            "there may be two homes: this machine has missed the removal of a hub, and has followed a move that the others have not. {KEEP_ONE_HOME}"
        );
        if hub.is_home() {
            let resume = |record: &mut Record| {
                record.resume(&local.me.key);
                Ok(())
            };
            local.change(&**hub, Commit::Normal, resume).await?;
            return Ok(());
        }
        // A suspended hub has no link to the home, so another hub has to make the change.
        for peer in others {
            if let Ok(reply) = local.call(peer, &HubRequest::Resume).await {
                return Ok(local.adopt(reply.record.context("the hub sent no record")?)?);
            }
        }
        bail!("this machine has missed the removal of a hub, and catches up when the home works")
    }
}

#[async_trait]
impl Duty for RecordUpkeep {
    type Facts = RecordFacts;
    type Step = RecordStep;

    fn subject(&self) -> &'static str {
        "the installation record"
    }

    async fn observe(&mut self) -> Result<RecordFacts> {
        let HubMachine { driver, local, hub } = &self.machine;
        self.records.mark_unchanged();
        // Read the record from etcd. Another hub may have failed between its write to etcd and its response, so that no
        // machine has that record yet.
        if hub.is_home()
            && let Ok(Err(error)) =
                timeout(CHANGE_TIMEOUT, local.read(&**hub, Durability::Standby)).await
        {
            tracing::warn!("cannot read the installation record: {error:#}");
        }
        let record = local.get();
        let is_suspended = record
            .machine(&local.me.key)
            .is_some_and(|me| me.state.suspended_in.is_some());
        self.epoch_when_suspended = if is_suspended {
            Some(self.epoch_when_suspended.unwrap_or(self.machine.epoch()))
        } else {
            None
        };
        let member = *driver.members.site.borrow();
        let is_current = member.generation == Some(record.generation(Kind::Site, &local.me.region));
        Ok(RecordFacts {
            is_paused: member.lacks_peers_since.is_some() && hub.is_paused().await,
            gateway_contacts: local.gateway_contacts(&**hub),
            missed_removals: local.missed_removals(),
            missed_revocations: local.missed_revocations(),
            is_suspended,
            lacks_secrets: hub.is_home()
                && driver.exchange.current().lacks_secrets(record.rotations),
            unlisted: blocking(|| local.dir.unlisted_files()),
            record,
            me: local.me.clone(),
            home: self.machine.home(),
            lacks_peers_since: if is_current {
                member.lacks_peers_since
            } else {
                None
            },
        })
    }

    fn next(&mut self, facts: &RecordFacts, now: Instant) -> Next<RecordStep> {
        maintain_record(facts, now)
    }

    async fn perform(&mut self, step: RecordStep, facts: &RecordFacts) -> Result<()> {
        let HubMachine { local, hub, .. } = &self.machine;
        match step {
            RecordStep::CatchUp => self.catch_up(&facts.record).await,
            RecordStep::CreateSecrets => {
                self.machine.driver.exchange.rotate(facts.record.rotations)
            }
            RecordStep::Remove(removals) => {
                let stored = store_removals(&self.machine, None, &removals, Commit::Normal).await;
                stored.context(format!("this hub refuses a machine that is still listed. If that has stopped the home, run `{}`", Advice::Recover))?;
                Ok(())
            }
            RecordStep::RevokeTokens(ids) => {
                let revoke = |record: &mut Record| {
                    record.revoke_tokens(&ids);
                    Ok(())
                };
                local.change(&**hub, Commit::Normal, revoke).await?;
                Ok(())
            }
            RecordStep::DropGateways(keys) => {
                let change = |record: &mut Record| {
                    record.drop_gateways(|gateway| keys.contains(&gateway.key));
                    Ok(())
                };
                local.change(&**hub, Commit::Normal, change).await?;
                tracing::info!(count = keys.len(), "dropped gateways that are gone");
                Ok(())
            }
            RecordStep::AddClients => {
                let add = |record: &mut Record| {
                    blocking(|| local.dir.add_unlisted(&facts.unlisted, record, local.now()))
                };
                local.change(&**hub, Commit::Normal, add).await?;
                blocking(|| local.dir.remove_unlisted(&facts.unlisted))
            }
            RecordStep::Rebuild => rebuild(&self.machine, &facts.record).await,
        }
    }

    async fn changed(&mut self) {
        let _ = self.records.changed().await;
    }
}

impl StandingDuty for RecordUpkeep {
    fn problem(&self, reason: String) -> Problem {
        Problem::RecordNotChanged { reason }
    }
}
