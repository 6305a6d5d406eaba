//! The duties of applying the record, of renewing the certificate, and of changing the record without an operator.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use async_trait::async_trait;
use meridian_home::Durability;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{Driver, Duty, HubMachine, MemberState, Settings};
use crate::{
    disk::blocking,
    etcd::Kind,
    local::{CHANGE_TIMEOUT, Commit, LocalRecord},
    planner::{
        Next,
        upkeep::{
            ConfigurationFacts, ConfigurationStep, RecordFacts, RecordStep, configure,
            maintain_record,
        },
    },
    record::{Machine, Record},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Configuration {
    driver: Arc<Driver>,
    local: Arc<LocalRecord>,
    settings: Box<dyn Settings>,
    records: watch::Receiver<Arc<Record>>,
    member: watch::Receiver<MemberState>,
    of_members: Arc<Record>,
    of_node: Arc<Record>,
}

impl Configuration {
    pub(super) fn new(
        driver: Arc<Driver>,
        local: Arc<LocalRecord>,
        settings: Box<dyn Settings>,
    ) -> Self {
        Self {
            records: local.subscribe(),
            member: driver.site_member.subscribe(),
            of_members: driver.initial_record.clone(),
            of_node: driver.initial_record.clone(),
            driver,
            local,
            settings,
        }
    }
}

#[async_trait]
impl Duty for Configuration {
    type Facts = ConfigurationFacts;
    type Step = ConfigurationStep;

    const INTERVAL: Duration = CHECK_INTERVAL;
    const RETRY_DELAY_MAX: Duration = CHECK_INTERVAL;

    fn subject(&self) -> &'static str {
        "cannot apply the installation's changes"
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
                // The hub must not serve an earlier epoch from the cluster that a recovery is about to start.
                if let Some(hub) = self.driver.hub.get() {
                    hub.observe_epoch(record.recovery_epoch());
                }
                self.driver
                    .members
                    .send_replace(self.settings.load(record)?);
                self.of_members = record.clone();
                Ok(())
            }),
            ConfigurationStep::ConfigureNode => {
                self.settings.apply(&self.of_members).await?;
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

pub(super) struct Certificate {
    local: Arc<LocalRecord>,
    records: watch::Receiver<Arc<Record>>,
}

impl Certificate {
    pub(super) fn new(local: Arc<LocalRecord>) -> Self {
        Self {
            records: local.subscribe(),
            local,
        }
    }
}

#[async_trait]
impl Duty for Certificate {
    /// Why it should be renewed.
    type Facts = Option<String>;
    type Step = ();

    const INTERVAL: Duration = CHECK_INTERVAL;
    const RETRY_DELAY_MAX: Duration = CHECK_INTERVAL;

    fn subject(&self) -> &'static str {
        "cannot renew this node's certificate"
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

pub(super) struct RecordUpkeep(pub(super) HubMachine);

#[async_trait]
impl Duty for RecordUpkeep {
    type Facts = RecordFacts;
    type Step = RecordStep;

    const INTERVAL: Duration = CHECK_INTERVAL;
    const RETRY_DELAY_MAX: Duration = CHECK_INTERVAL;

    fn subject(&self) -> &'static str {
        "cannot change the installation record"
    }

    async fn observe(&mut self) -> Result<RecordFacts> {
        let HubMachine { driver, local, hub } = &self.0;
        // A hub may have failed between its write to etcd and its response.
        if hub.is_home()
            && let Ok(Err(error)) =
                timeout(CHANGE_TIMEOUT, local.read(&**hub, Durability::Standby)).await
        {
            tracing::warn!("cannot read the installation record: {error:#}");
        }
        let record = local.get();
        let member = *driver.site_member.borrow();
        let is_current = member.generation == Some(record.generation(Kind::Site, &local.me.region));
        Ok(RecordFacts {
            is_paused: member.lacks_peers_since.is_some() && hub.is_paused().await,
            gateway_contacts: local.gateway_contacts(&**hub),
            missed_removals: blocking(|| local.dir.missed_removals(&record)),
            unlisted: blocking(|| local.dir.unlisted_files()),
            record,
            me: local.me.clone(),
            home: self.0.home(),
            lacks_peers_since: member.lacks_peers_since.filter(|_| is_current),
        })
    }

    fn next(&mut self, facts: &RecordFacts, now: Instant) -> Next<RecordStep> {
        maintain_record(facts, now)
    }

    async fn perform(&mut self, step: RecordStep, facts: &RecordFacts) -> Result<()> {
        match step {
            RecordStep::Remove(removal) => {
                let remove =
                    |record: &mut Record| match record.machine(&removal.key).map(Machine::id) {
                        Some(id) => {
                            let id = id.to_string();
                            record.remove(&id, facts.home.as_deref(), removal.revokes_clients)?;
                            record.lock_out(&id)
                        }
                        None => Ok(()),
                    };
                self.0
                    .local
                    .change(&*self.0.hub, Commit::Normal, remove)
                    .await?;
                Ok(())
            }
            RecordStep::DropGateways(keys) => {
                let HubMachine { local, hub, .. } = &self.0;
                let change = |record: &mut Record| {
                    record.drop_gateways(&keys);
                    Ok(())
                };
                local.change(&**hub, Commit::Normal, change).await?;
                tracing::info!(count = keys.len(), "dropped gateways that are gone");
                Ok(())
            }
            RecordStep::AddClients => {
                let HubMachine { local, hub, .. } = &self.0;
                let add = |record: &mut Record| {
                    blocking(|| local.dir.add_unlisted(&facts.unlisted, record, local.now()))
                };
                local.change(&**hub, Commit::Normal, add).await?;
                blocking(|| local.dir.remove_unlisted(&facts.unlisted))
            }
            RecordStep::Rebuild => self.0.rebuild(&facts.record).await,
        }
    }
}
