//! Reports the machine's health for `/readyz` and for the rollout of settings, and probes the other machines after a start.
//!
//! [`Readiness`] combines the health of the node with that of its etcd members. [`OutageWatch`] is the duty (control loop) that
//! finds out whether the machine has started during an outage of the whole site or home. Such a machine counts as ready, so that an
//! upgrade with a fix can continue. `plan.rs` has the rules.

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::{OptionFuture, join_all};
use meridian_macros::async_trait;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::plan::{Condition, Facts, MemberHealth, Planner, State, Step, watches_for_outage};
use crate::{
    duties::{
        Driver, Duty, Next, complete,
        member::state::LocalMembers,
        rollout::{editor::LocalNode, plan::Health},
    },
    etcd::Kind,
    local::LocalRecord,
    record::Role,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Answers the probes of the machine's readiness.
pub(crate) struct Readiness {
    local: Arc<LocalRecord>,
    members: Arc<LocalMembers>,
    state: Mutex<State>,
}

/// The duty of finding out whether the machine has started during an outage.
struct OutageWatch {
    driver: Arc<Driver>,
    node: Arc<dyn LocalNode>,
    planner: Planner,
}

/// Watches for an outage until the machine is healthy for the first time. Never returns.
pub(crate) async fn watch_outage(driver: Arc<Driver>, node: Arc<dyn LocalNode>) {
    if watches_for_outage(&driver.local.me) {
        let mut duty = OutageWatch {
            driver: driver.clone(),
            node: node.clone(),
            planner: Planner::default(),
        };
        let watch = async {
            sleep(CHECK_INTERVAL).await;
            // Ignore the result: no step of this duty can fail, and its plan never ends it.
            let _ = complete(&mut duty).await;
        };
        // Check the health concurrently, because the probes of silent machines take seconds.
        let is_healthy = async {
            while driver.readiness.health(node.health()) != Health::Good {
                sleep(CHECK_INTERVAL / 5).await;
            }
        };
        tokio::select! {
            () = watch => {}
            () = is_healthy => {}
        }
        driver.readiness.state.lock().is_outage = false;
    }
    pending().await
}

impl Readiness {
    pub(crate) fn new(local: Arc<LocalRecord>, members: Arc<LocalMembers>) -> Self {
        Self {
            local,
            members,
            state: Mutex::default(),
        }
    }

    /// Returns why the next machine of a rolling restart must not be stopped yet. See [`Driver::not_ready`].
    pub(crate) fn not_ready(&self, node: Health) -> Option<String> {
        let condition = self.condition(node);
        self.state.lock().not_ready(&condition)
    }

    /// Returns why the machine must get no clients. See [`Driver::not_available`].
    pub(crate) fn not_available(&self, node: Health) -> Option<String> {
        let condition = self.condition(node);
        let me = &self.local.me;
        let is_whole_site = me.role == Role::Site && self.local.get().site(&me.region).count() == 1;
        self.state.lock().not_available(&condition, is_whole_site)
    }

    /// Combines the health of the `node` with that of its members.
    pub(crate) fn health(&self, node: Health) -> Health {
        self.condition(node).health()
    }

    /// Makes the machine report that it is not ready from now on.
    pub(crate) fn begin_stop(&self) {
        self.state.lock().is_stopping = true;
    }

    fn condition(&self, node: Health) -> Condition {
        Condition {
            node,
            site: self.member_health(Kind::Site),
            arbiter: self.member_health(Kind::Arbiter),
        }
    }

    fn member_health(&self, kind: Kind) -> MemberHealth {
        let is_configured = self.members.configs.borrow().get(kind).is_some();
        MemberHealth::of(*self.members.state(kind).borrow(), is_configured)
    }
}

#[async_trait]
impl Duty for OutageWatch {
    type Facts = Facts;
    type Step = Step;

    const INTERVAL: Duration = CHECK_INTERVAL;

    fn subject(&self) -> &'static str {
        "readiness"
    }

    async fn observe(&mut self) -> Result<Facts> {
        let probed = Instant::now();
        let node = self.node.health();
        let driver = &self.driver;
        let local = &driver.local;
        let record = local.get();
        let hub = driver.hub.get();
        let is_hub = hub.is_some();
        let mut probes = Vec::new();
        for machine in record.started() {
            if machine.key != local.me.key && machine.role != Role::Gateway {
                probes.push(async move {
                    let outlook = if is_hub && machine.role == Role::Site {
                        local.outlook_of(machine).await
                    } else {
                        None
                    };
                    let is_reachable = outlook.is_some() || local.is_reachable(machine).await;
                    (is_reachable.then(|| machine.key.clone()), outlook)
                });
            }
        }
        let own = OptionFuture::from(hub.map(|hub| hub.outlook()));
        let (own, answers) = tokio::join!(own, join_all(probes));
        let mut outlooks = answers.iter().flat_map(|(_, outlook)| outlook).chain(&own);
        Ok(Facts {
            has_working_home: outlooks.any(|outlook| outlook.working_home.is_some()),
            reachable: answers.iter().filter_map(|(key, _)| key.clone()).collect(),
            is_elected: own.is_some_and(|own| own.is_elected),
            home: driver.home(),
            site: driver.readiness.member_health(Kind::Site),
            arbiter: driver.readiness.member_health(Kind::Arbiter),
            me: local.me.clone(),
            record: record.clone(),
            node,
            probed,
        })
    }

    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        self.planner.next(facts, now)
    }

    async fn perform(&mut self, step: Step, _: &Facts) -> Result<()> {
        let state = &self.driver.readiness.state;
        match step {
            Step::BeginOutage => {
                state.lock().is_outage = true;
                tracing::warn!(
                    "reporting ready during an outage, so that an upgrade can reach the other machines"
                );
            }
            Step::EndOutage => state.lock().is_outage = false,
        }
        Ok(())
    }
}
