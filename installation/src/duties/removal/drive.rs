//! The I/O of `meridian leave` and `meridian remove` on a hub, and of the check before a machine replaces its former entry.
//!
//! `plan.rs` decides which checks a removal needs, and in which order. This module makes the calls to other machines and to
//! their etcd members, and stores the changed record (the installation's list of machines).

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use meridian_home::Durability;
use meridian_macros::async_trait;
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;

use super::plan::{self, Answer, Call, Case, End, Life, Planner, Quorum, Request, Step};
use crate::{
    duties::{Duty, HubMachine, Next, complete},
    etcd::{Kind, MemberConfig, api::Client},
    keys::PublicKey,
    local::{Commit, LocalRecord},
    protocol::Refusal,
    record::{Machine, Record, Role, removal::Removal},
};

/// Time to read the newest record from a home that works.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// The duty (control loop) of handling one request to remove a machine.
struct MachineRemoval {
    machine: HubMachine,
    case: Arc<Case>,
    planner: Planner,
    /// The calls that have not returned yet.
    calls: FuturesUnordered<BoxFuture<'static, Result<Response>>>,
    /// The result of the call that has returned since the last facts.
    returned: Option<Result<Response>>,
    /// Keeps this hub's roles with other hubs until the removal ends.
    hand_over: Option<DropGuard>,
}

/// The result of a [`Call`].
struct Response {
    answer: Answer,
    /// The connection to the member that has reported an [`Answer::Quorum`].
    client: Option<Arc<dyn Client>>,
}

/// Handles `meridian leave` on the machine `leaving`.
pub(crate) async fn let_leave(
    machine: &HubMachine,
    leaving: &Machine,
    commit: Commit,
) -> Result<Record, Refusal> {
    run(machine, Request::Leave(leaving.clone()), commit).await
}

/// Handles `meridian remove` on `caller`. The machines in `removals` cannot prevent their removal, except by stopping the home.
pub(crate) async fn remove(
    machine: &HubMachine,
    caller: &Machine,
    removals: Vec<Removal>,
    commit: Commit,
) -> Result<Record, Refusal> {
    let caller = caller.clone();
    run(machine, Request::Remove { caller, removals }, commit).await
}

/// Makes this hub refuse the stolen machine named `id` from now on. Also restores the hubs' etcd login, which the machine's thief may
/// have changed to stop the home.
pub(crate) async fn lock_out(machine: &HubMachine, id: &str) -> Result<(), Refusal> {
    machine.local.lock_out(id).map_err(Refusal::rejected)?;
    // Ignore a failure, because a recovery tries this again.
    let _ = machine.restore_login().await;
    Ok(())
}

/// Changes the record for `removals`, without checking what that does to a quorum. `caller` is the operator's machine, if
/// an operator has asked for the removal.
pub(crate) async fn store_removals(
    machine: &HubMachine,
    caller: Option<&Machine>,
    removals: &[Removal],
    commit: Commit,
) -> Result<Record, Refusal> {
    let HubMachine { local, hub, .. } = machine;
    let known = local.get();
    let trusted = local.trusted_hubs(&known);
    let running = running_hubs(
        local,
        plan::hubs_to_probe(&known, trusted, removals, commit),
    )
    .await;
    let remove = |record: &mut Record| {
        plan::apply_removals(record, caller, removals, hub.newest_home(), &running)
    };
    local.change(&**hub, commit, remove).await
}

/// Fails unless `old` is gone, as far as this hub and the members of its clusters can tell. Returns how to
/// commit the replacement.
pub(crate) async fn check_replacement(
    machine: &HubMachine,
    old: &Machine,
    record: &Record,
) -> Result<Commit, Refusal> {
    let HubMachine { driver, local, .. } = machine;
    let responds =
        async { old.key == local.me.key || old.role == Role::Site && local.responds(old).await };
    let (responds, site, arbiter) = tokio::join!(
        responds,
        life_of_member(machine, Kind::Site, old, record),
        life_of_member(machine, Kind::Arbiter, old, record)
    );
    let reports = driver.with_reports(|reports, at| reports.is_running(old, at.now));
    let life = Life::of(responds, reports).max(site).max(arbiter);
    let home = machine.home();
    Ok(plan::check_replacement(old, life, record, home.as_deref())?)
}

async fn run(machine: &HubMachine, request: Request, commit: Commit) -> Result<Record, Refusal> {
    // Fetch the newest record first. A standby's hub may not have learned yet that another machine has just left, and
    // would take that machine for a failed one. If the home does not respond, the checks still run, because their errors
    // show the operator why.
    let read = machine.local.read(&*machine.hub, Durability::Standby);
    let _ = timeout(REFRESH_TIMEOUT, read).await;
    let case = Arc::new(Case {
        request,
        commit,
        me: machine.local.me.clone(),
        record: machine.local.get(),
        home: machine.home(),
    });
    let mut duty = MachineRemoval {
        machine: machine.clone(),
        planner: Planner::new(case.clone()),
        case,
        calls: FuturesUnordered::new(),
        returned: None,
        hand_over: None,
    };
    complete(&mut duty).await.map_err(Refusal::unavailable)?
}

#[async_trait]
impl Duty<End> for MachineRemoval {
    type Facts = Option<Response>;
    type Step = Step;

    fn subject(&self) -> &'static str {
        "the removal of a machine"
    }

    async fn observe(&mut self) -> Result<Option<Response>> {
        self.returned.take().transpose()
    }

    fn next(&mut self, response: &Option<Response>, _: Instant) -> Next<Step, End> {
        let answer = response.as_ref().map(|response| &response.answer);
        self.planner.next(answer)
    }

    async fn perform(&mut self, step: Step, response: &Option<Response>) -> Result<()> {
        match step {
            Step::Start(call) => {
                let machine = self.machine.clone();
                let case = self.case.clone();
                let client = response.as_ref().and_then(|last| last.client.clone());
                self.calls
                    .push(Box::pin(make_call(machine, case, call, client)));
            }
            Step::HandOver => self.hand_over = Some(self.machine.hub.prepare_departure().await),
            Step::AbandonCalls(reason) => {
                self.calls.clear();
                tracing::warn!("{reason}");
            }
            Step::Store(commit) => {
                let stored = store(&self.machine, &self.case.request, commit).await;
                self.planner.stored(stored);
            }
        }
        Ok(())
    }

    async fn changed(&mut self) {
        self.returned = self.calls.next().await;
    }
}

/// Makes one call. `client` is the etcd connection from the response that has led to `call`, if that response had one.
async fn make_call(
    machine: HubMachine,
    case: Arc<Case>,
    call: Call,
    client: Option<Arc<dyn Client>>,
) -> Result<Response> {
    let machine = &machine;
    let HubMachine { local, hub, .. } = machine;
    let answer = match call {
        Call::ListHomeMembers => {
            let members = hub.home_members().await;
            Answer::HomeMembers(members.context("the home does not list its members")?)
        }
        Call::ProbeVoters(voters) => {
            let mut probes = Vec::new();
            for voter in voters {
                probes.push(async move {
                    let responds = local.responds(&voter).await;
                    (voter, responds)
                });
            }
            Answer::Voters(join_all(probes).await)
        }
        Call::FindSilentSeats => Answer::SilentSeats(machine.silent_seats(&case.record).await?),
        Call::AskStandbys(standbys) => {
            let mut probes = Vec::new();
            for standby in standbys {
                probes.push(async move {
                    let outlook = machine.outlook_of(&standby).await;
                    (standby, outlook)
                });
            }
            Answer::Standbys(join_all(probes).await)
        }
        Call::ProbeHolder(holder) => {
            let responds = local.responds(&holder).await;
            Answer::Holder(holder, responds)
        }
        Call::FindQuorum(kind, leaving) => {
            let found = find_quorum(machine, kind, &leaving, &case.record).await;
            let (client, quorum) = found.unzip();
            return Ok(Response {
                answer: Answer::Quorum(kind, quorum),
                client: client.map(Arc::from),
            });
        }
        Call::RemoveMember(member) => {
            let client = client.context("no member of its cluster has responded")?;
            let removed = client.remove(member.id).await;
            if removed.is_ok() {
                tracing::info!(member = member.name, "etcd member removed");
            }
            Answer::MemberRemoved(removed.map_err(|error| {
                format!("cannot remove the etcd member {}: {error:#}", member.name)
            }))
        }
    };
    Ok(Response {
        answer,
        client: None,
    })
}

async fn store(machine: &HubMachine, request: &Request, commit: Commit) -> Result<Record, Refusal> {
    match request {
        Request::Leave(leaving) => {
            let leave = |record: &mut Record| record.leave(&leaving.key, machine.home().as_deref());
            machine.local.change(&*machine.hub, commit, leave).await
        }
        Request::Remove { caller, removals } => {
            store_removals(machine, Some(caller), removals, commit).await
        }
    }
}

/// Returns the keys of the `hubs` that respond. This hub counts without a request.
async fn running_hubs(local: &LocalRecord, hubs: Vec<&Machine>) -> Vec<PublicKey> {
    let mut probes = Vec::new();
    for hub in hubs {
        probes.push(async move {
            let runs = hub.key == local.me.key || local.responds(hub).await;
            runs.then(|| hub.key.clone())
        });
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Asks the other members of `suspect`'s cluster for the cluster's state. `suspect` itself is not asked, because it may
/// have been stolen.
///
/// If some members are part of a quorum, returns that quorum and a connection to the first of those members.
async fn find_quorum(
    machine: &HubMachine,
    kind: Kind,
    suspect: &Machine,
    record: &Record,
) -> Option<(Box<dyn Client>, Quorum)> {
    let region = &suspect.region;
    let mut probes = Vec::new();
    for owner in record.started() {
        if owner.is_member(kind, region) && owner.key != suspect.key {
            probes.push(async move {
                let client = connect_member(machine, kind, owner)?;
                let view = client.view().await.ok()?;
                let is_current = view.is_of(record.generation(kind, region));
                is_current.then_some((client, view))
            });
        }
    }
    let working: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    let others = working.len();
    let (client, view) = working.into_iter().next()?;
    Some((client, Quorum { view, others }))
}

fn connect_member(machine: &HubMachine, kind: Kind, owner: &Machine) -> Option<Box<dyn Client>> {
    let HubMachine { driver, local, .. } = machine;
    // This machine's own login also works at another site, because all sites have the same etcd users.
    let access = (driver.members.configs.borrow().get(kind)).map(MemberConfig::access);
    let access = access.unwrap_or_else(|| local.dir.access());
    let address = owner.client_address(kind);
    driver.etcd.connect(&access, &address).ok()
}

async fn life_of_member(machine: &HubMachine, kind: Kind, old: &Machine, record: &Record) -> Life {
    if !old.is_member(kind, &old.region) {
        return Life::Gone;
    }
    let own = async {
        match connect_member(machine, kind, old) {
            Some(client) => client.status().await.is_ok(),
            None => false,
        }
    };
    let (responds, found) = tokio::join!(own, find_quorum(machine, kind, old, record));
    Life::of(
        responds,
        found.is_some_and(|(_, quorum)| quorum.lacks_votes()),
    )
}
