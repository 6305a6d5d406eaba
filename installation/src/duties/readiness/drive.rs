//! The machine's health, on which `/readyz` and the rollout of settings depend.

use std::{
    future::pending,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::{OptionFuture, join_all};
use tokio::time::{Instant, sleep};

use super::plan::{Facts, MemberHealth, OUTAGE_DELAY, Unready};
use crate::{
    duties::{
        Driver, MemberState,
        rollout::{editor::LocalNode, plan::Health},
    },
    etcd::Kind,
    local::LocalRecord,
    record::Role,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Driver {
    /// Returns why the next machine must not be stopped yet. `node` is the health of everything but the etcd members.
    pub fn not_ready(&self, node: Health) -> Option<String> {
        if self.is_stopping.load(Relaxed) {
            return Some("stopping".to_owned());
        }
        let has_own_fault = [Kind::Site, Kind::Arbiter]
            .into_iter()
            .any(|kind| self.member_health(kind) == MemberHealth::Behind);
        match self.health(node) {
            Health::Good => None,
            _ if self.is_outage.load(Relaxed) && !has_own_fault => None,
            Health::Degraded(reason) | Health::Down(reason) | Health::Broken(reason) => {
                Some(reason)
            }
        }
    }

    /// Like [`Self::not_ready`], for a probe that also decides whether the machine gets clients (decision 0045).
    pub fn not_available(&self, node: Health) -> Option<String> {
        let Some(reason) = self.not_ready(node.clone()) else {
            self.was_ready.store(true, Relaxed);
            return None;
        };
        let me = &self.local.me;
        let machine = Unready {
            node,
            site: self.member_health(Kind::Site),
            was_ready: self.was_ready.load(Relaxed),
            is_whole_site: me.role == Role::Site && self.record().site(&me.region).count() == 1,
        };
        (self.is_stopping.load(Relaxed) || !machine.gets_clients()).then_some(reason)
    }

    /// Combines the health of the `node` with that of its members.
    pub(crate) fn health(&self, node: Health) -> Health {
        let of_members = if self.member_health(Kind::Site) != MemberHealth::Good {
            Health::Down("its etcd member is not part of a quorum".to_owned())
        } else if self.member_health(Kind::Arbiter) != MemberHealth::Good {
            Health::Degraded("its member of the arbiter is not part of a quorum".to_owned())
        } else {
            Health::Good
        };
        // A member that is down is the likely cause of the node's problem.
        match (of_members, node) {
            (cause @ Health::Down(_), Health::Down(_)) => cause,
            (of_members, node) => of_members.max(node),
        }
    }

    fn member_health(&self, kind: Kind) -> MemberHealth {
        let is_configured = self.members.borrow().get(kind).is_some();
        let state: MemberState = *self.member_state(kind).borrow();
        if state.is_voting || !is_configured {
            MemberHealth::Good
        } else if state.is_running && !state.has_ended && state.lacks_peers_since.is_some() {
            MemberHealth::LacksPeers
        } else {
            MemberHealth::Behind
        }
    }

    /// Finds out whether the machine has started during an outage, until it is healthy for the first time. Never returns.
    pub(crate) async fn watch_outage(
        self: Arc<Self>,
        local: Arc<LocalRecord>,
        node: Arc<dyn LocalNode>,
    ) {
        // No other machine waits for a gateway, and a new one would replace one that still has a replica.
        // A machine that has just joined is not part of an upgrade either.
        if local.me.role == Role::Gateway || !local.me.state.has_started {
            return pending().await;
        }
        let observe = async {
            let mut since = None::<Instant>;
            loop {
                sleep(CHECK_INTERVAL).await;
                let started = Instant::now();
                let is_outage = self.outage_facts(&local, node.health()).await.is_outage();
                since = is_outage.then(|| since.unwrap_or(started));
                let has_lasted = since.is_some_and(|since| since.elapsed() >= OUTAGE_DELAY);
                if !self.is_outage.swap(has_lasted, Relaxed) && has_lasted {
                    tracing::warn!(
                        "reporting ready during an outage, so that an upgrade can reach the other machines"
                    );
                }
            }
        };
        let is_healthy = async {
            while self.health(node.health()) != Health::Good {
                sleep(CHECK_INTERVAL / 5).await;
            }
        };
        tokio::select! {
            () = observe => {}
            () = is_healthy => {}
        }
        self.is_outage.store(false, Relaxed);
        pending().await
    }

    async fn outage_facts(self: &Arc<Self>, local: &LocalRecord, node: Health) -> Facts {
        let record = local.get();
        let hub = self.as_hub().ok();
        let is_hub = hub.is_some();
        let mut probes = Vec::new();
        for other in record.started() {
            if other.key != local.me.key && other.role != Role::Gateway {
                probes.push(async move {
                    let outlook = if is_hub && other.role == Role::Site {
                        local.outlook_of(other).await
                    } else {
                        None
                    };
                    let is_reachable = outlook.is_some() || local.is_reachable(other).await;
                    (is_reachable.then(|| other.key.clone()), outlook)
                });
            }
        }
        let own = OptionFuture::from(hub.as_ref().map(|it| it.hub.outlook()));
        let (own, answers) = tokio::join!(own, join_all(probes));
        let mut outlooks = answers.iter().flat_map(|(_, outlook)| outlook).chain(&own);
        Facts {
            has_working_home: outlooks.any(|it| it.working_home.is_some()),
            reachable: answers.iter().filter_map(|(key, _)| key.clone()).collect(),
            is_elected: own.is_some_and(|own| own.is_elected),
            home: hub.and_then(|hub| hub.home()),
            site: self.member_health(Kind::Site),
            arbiter: self.member_health(Kind::Arbiter),
            me: local.me.clone(),
            record: record.clone(),
            node,
        }
    }
}
