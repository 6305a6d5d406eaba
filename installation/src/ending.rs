//! Ends an installation, and leaves one site's cluster as plain etcd (decision 0049).
//!
//! `meridian leave --all` runs on a machine of the site that is kept:
//!
//! 1. The command moves the home to that site, and pauses automatic failover.
//! 2. [`EndStep::RemoveOthers`] removes all other machines and the arbiter from the record (the list of machines).
//! 3. [`EndStep::StopServing`] marks the record as ended. The site's machines restart, and run only their etcd members.
//! 4. The command turns the cluster into plain etcd, with the functions in `cluster`.
//! 5. [`EndStep::Exit`] stops each node for good.
//!
//! Only the home may store steps 2 and 3, so that the kept cluster has every acknowledged write. Every step can be
//! repeated, so the command needs no state of its own to resume.

pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod plain;

use std::sync::Arc;

use anyhow::{Result, ensure};
use meridian_advice::Advice;
use meridian_conf::Conf;
use meridian_macros::async_trait;
use meridian_runtime::TaskGroup;
use tokio::sync::Notify;

use crate::{
    disk::blocking,
    duties::{Driver, HubMachine},
    keys::PublicKey,
    local::Commit,
    protocol::{EndStep, HubRequest, LastRecovery, Refusal, Reply},
    record::{Machine, Record, removal::Departure},
    server::{self, Responder},
};

impl HubMachine {
    /// Handles a step at a machine that still runs its hub. Only the home's elected hub changes the record, because the
    /// kept site must have every write.
    pub(crate) async fn end(
        &self,
        caller: &Machine,
        step: EndStep,
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let Self { local, hub, .. } = self;
        let region = &caller.region;
        let not_home = || format!("{} does not serve as the home in {region}", local.me.id());
        if local.me.region != *region || !hub.is_home() {
            return Err(Refusal::Unavailable(not_home()));
        }
        // Failover must be paused first. The arbiter is dropped together with the other sites, so a standby that misses
        // this change would otherwise take over.
        let has_standby = local.get().hubs().iter().any(|hub| hub.region != *region);
        if has_standby && !hub.is_paused().await {
            return Err(Refusal::Unavailable(
                "automatic failover is not paused".to_owned(),
            ));
        }
        let change = |record: &mut Record| {
            ensure!(hub.is_home(), not_home());
            match step {
                EndStep::RemoveOthers => record.keep_only(region),
                EndStep::StopServing => record.end(),
                EndStep::Exit => anyhow::bail!("this machine still serves"),
            }
        };
        let commit = match commit {
            Commit::DryRun => Commit::DryRun,
            Commit::Normal | Commit::WithoutStandby => Commit::WithoutStandby,
        };
        local.change(&**hub, commit, change).await
    }
}

impl Driver {
    /// Waits until the record says that the installation has ended. The node must then restart, and call
    /// [`Self::serve_until_exit`] instead of starting its hub.
    pub async fn ended(&self) {
        let mut records = self.local.subscribe();
        let _ = records.wait_for(|record| record.has_ended).await;
    }

    /// Keeps the site's member running without a hub, until [`EndStep::Exit`] arrives. Call [`Self::stop`] afterwards.
    pub async fn serve_until_exit(self: &Arc<Self>, conf: &Conf, tasks: &TaskGroup) -> Result<()> {
        let server = Arc::new(EndedMachine {
            driver: self.clone(),
            plain_etcd: plain::prepare(self, conf).await?,
            exit: Notify::new(),
        });
        server::accept_requests(&self.local, server.clone(), tasks)?;
        tracing::warn!(
            "the installation is ending, so this node serves no clients. If `{}` was interrupted, repeat it",
            Advice::LeaveAll
        );
        server.exit.notified().await;
        Ok(())
    }
}

/// A machine of the kept site that no longer runs a hub.
struct EndedMachine {
    driver: Arc<Driver>,
    /// The shell command that starts the machine's member as plain etcd. It is sent as [`Reply::plain_etcd`].
    plain_etcd: Option<String>,
    exit: Notify,
}

#[async_trait]
impl Responder for EndedMachine {
    async fn respond(
        &self,
        key: &PublicKey,
        _source: Option<std::net::IpAddr>,
        request: HubRequest,
    ) -> Result<Reply, Refusal> {
        let local = &self.driver.local;
        let record = local.get();
        // A machine that has missed its removal learns of it from this refusal.
        let standing = local.standing(key, &record);
        standing.check(&request, record.recovery_epoch())?;
        let mut reply = Reply::default();
        match &request {
            HubRequest::LastRecovery => reply.recovery = Some(LastRecovery::of(&record)),
            HubRequest::Sync(inner) => {
                let caller = record.machine(key).ok_or(Refusal::Removed)?;
                reply = self.driver.exchange.serve(caller, inner).await;
            }
            HubRequest::End(EndStep::RemoveOthers) => {}
            HubRequest::End(EndStep::StopServing) => reply.plain_etcd.clone_from(&self.plain_etcd),
            HubRequest::End(EndStep::Exit) => {
                let stored = blocking(|| local.dir.set_departure(&Departure::Ended));
                stored.map_err(Refusal::unavailable)?;
                self.exit.notify_one();
            }
            _ => {
                return Err(Refusal::Rejected(format!(
                    "the installation is ending. Repeat `{}` to finish that",
                    Advice::LeaveAll
                )));
            }
        }
        Ok(reply)
    }
}
