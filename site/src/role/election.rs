//! Elects one of a site's hubs through the site's own etcd cluster (decision 0014).
//!
//! Only one hub may serve a site's cluster, because a switchover must track every write in progress. etcd's own election does not
//! fit: it writes keys, and a standby must have no revision that the home lacks. But granting and revoking a lease without keys
//! goes through raft and creates no revision. So the election uses only leases:
//!
//! - The *election lease* has a fixed id. A hub claims it by granting it with a random number, the hub's *ticket*, added to a TTL
//!   of decades. The lease never expires, and its TTL shows who holds it.
//! - The holder renews the lease. Other hubs see in the remaining TTL when the renewals stop, and then revoke and claim the lease.
//! - A hub that resigns grants a second lease, the *release token*. The one hub that succeeds in revoking the token may start
//!   without waiting.
//!
//! This file makes the calls to etcd. `machine` makes the decisions, and explains why two hubs are never elected at once.

mod machine;
#[cfg(test)]
mod simulation;

use std::{convert::Infallible, future::pending, time::Duration};

use aws_lc_rs::digest;
use futures_util::{StreamExt, stream::FuturesUnordered};
pub(crate) use machine::{Candidacy, ElectionRole};
use meridian_advice::Advice;
use meridian_home::{
    CallError, EtcdError, Outcome,
    cluster::{Cluster, is_lease_id_taken},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::ClockJumps;
use meridian_standby::Standby;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Code;

use self::machine::{Command, Lease, Machine, Ticket};
use crate::{config::Timeouts, role::record::with_timeout};

/// The number of possible tickets. The lease ids of release tokens use numbers below `TICKETS`, and the
/// election lease's id uses a number at or above it, so the ids never collide.
const TICKETS: u32 = 1 << 31;

/// Added to a number that a lease stores in its TTL, such as the ticket, so that the lease never expires.
pub(crate) const TTL_BASE_S: i64 = 1_000_000_000;

/// The TTL of an election lease that [`close_election`] has granted. It encodes no ticket, and no hub replaces such a lease.
const CLOSED_TTL_S: i64 = TTL_BASE_S + TICKETS as i64;

/// The TTL of a release token. A successor that starts later waits as it would after a crash.
const TOKEN_TTL_S: i64 = 600;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// One hub's part in the election of its site.
pub(crate) struct Election {
    region: String,
    timeouts: Timeouts,
    members: Vec<Cluster>,
    /// The index of the member that responded last.
    member: usize,
    machine: Machine,
    started: Instant,
    /// How long to wait before a read is repeated at the next member. It grows with the duration of the last read, so that a slow
    /// cluster gets no additional load.
    hedge_delay: Duration,
    next_read: Instant,
    next_renewal: Instant,
    /// The election lease's id, and the time when the last successful read ended.
    last_read: Option<(LeaseId, Instant)>,
    revision: Revision,
    /// When this hub first read the ticket of the current holder.
    holder_since: Instant,
}

struct LeaseRead {
    member: usize,
    sent: Instant,
    revision: Revision,
    id: LeaseId,
    lease: Option<Lease>,
}

impl Election {
    /// Prepares the election in `local`, the cluster of the site in `region`.
    pub(crate) fn new(region: &str, local: &Standby, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        Self {
            timeouts,
            region: region.to_owned(),
            members: local.members.clone(),
            member: 0,
            machine: Machine::new(timeouts),
            started: now,
            hedge_delay: timeouts.election_hedge,
            next_read: now,
            next_renewal: now,
            last_read: None,
            revision: Revision::ZERO,
            holder_since: now,
        }
    }

    /// This hub's role after the last step.
    pub(crate) fn role(&self) -> ElectionRole {
        self.machine.role()
    }

    /// The time until which this hub may serve, if its role allows that. It is in the past while etcd is slow.
    pub(crate) fn valid_until(&self) -> Option<Instant> {
        Some(self.started + self.machine.valid_until()?)
    }

    /// The cluster's revision at the last step.
    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Waits until the next read is due, reads the lease, and claims it if it is vacant. Cancel-safe.
    ///
    /// If an elected hub's process is known to have ended, `gone_hub` returns when that hub last reported that it was elected.
    pub(crate) async fn step(
        &mut self,
        mut candidacy: Candidacy,
        gone_hub: impl Fn() -> Option<Instant>,
    ) -> Result<(), CallError> {
        sleep_until(self.next_read).await;
        let hedge = self.timeouts.election_hedge;
        self.next_read = Instant::now() + hedge;
        let reading = tokio::select! {
            biased;
            reading = with_timeout(self.read_from_any()) => reading?,
            never = self.renew_during_slow_read() => match never {},
        };
        self.last_read = Some((reading.id, Instant::now()));
        (self.member, self.revision) = (reading.member, reading.revision);
        if self.renews_at(reading.sent) {
            self.next_renewal = reading.sent + self.timeouts.election_renewal;
        }
        self.hedge_delay = (reading.sent.elapsed() * 3).clamp(hedge, hedge * 4);
        let times = (reading.sent - self.started, self.started.elapsed());
        if reading.lease.map(|lease| lease.ticket) != self.machine.holder() {
            self.holder_since = Instant::now();
        }
        // A ticket that appeared after the ended hub's last report belongs to that hub's successor, which must not be replaced.
        candidacy.is_holder_gone = gone_hub().is_some_and(|elected| self.holder_since <= elected);
        let jumps = ClockJumps::now();
        self.machine
            .handle_suspension(|start| jumps.since(self.started + start));
        let command = self
            .machine
            .observe(times, reading.lease, candidacy, new_ticket());
        self.next_read = self.started + self.machine.next_read();
        let Some(command) = command else {
            return Ok(());
        };
        tracing::debug!(?command, "claiming the election lease");
        match with_timeout(self.perform(command, reading.id)).await {
            Ok(()) => self.next_read = Instant::now(),
            Err(error) if is_lease_id_taken(&error) => {}
            Err(error) if error.is(EtcdError::NO_SPACE) => self
                .machine
                .handle_no_space(self.started.elapsed(), candidacy),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Lets a successor start at once. This hub must have stopped serving.
    pub(crate) async fn resign(&mut self) {
        if let Some(ticket) = self.machine.resign() {
            let grant = self.members[self.member]
                .lease_grant(LeaseId::for_hub_election(ticket), TOKEN_TTL_S);
            // Without the token, the successor proceeds as after a crash.
            let _ = timeout(RELEASE_TIMEOUT, grant).await;
        }
    }

    fn renews_at(&self, time: Instant) -> bool {
        self.machine.has_ticket() && time >= self.next_renewal
    }

    /// Renews this hub's election lease while a read is slow, for up to `election_grace`.
    ///
    /// The read may be slow only because this hub's etcd member is behind. The other hubs read at their own members, so they see no
    /// slowness. They would find the lease idle and replace this hub, which fails all its writes in flight. A member passes a
    /// renewal on to etcd's leader without catching up first, unless it is frozen or cut off. A renewal elects no hub, so safety
    /// does not depend on this function.
    async fn renew_during_slow_read(&self) -> Infallible {
        if let Some((id, read_at)) = self.last_read
            && self.machine.has_ticket()
        {
            let renewing = async {
                loop {
                    sleep(self.timeouts.election_renewal).await;
                    let _ = self.members[self.member].lease_keep_alive(&[id]).await;
                }
            };
            let _ = timeout_at(read_at + self.timeouts.election_grace, renewing).await;
        }
        pending().await
    }

    async fn perform(&mut self, mut command: Command, id: LeaseId) -> Result<(), CallError> {
        let member = &self.members[self.member];
        loop {
            command = match command {
                Command::TakeToken(ticket) => {
                    // Only one revocation of the release token succeeds, so only one hub skips the wait for its predecessor.
                    if member
                        .lease_revoke(LeaseId::for_hub_election(ticket))
                        .await?
                    {
                        self.machine.inherit(new_ticket())
                    } else {
                        return Ok(());
                    }
                }
                Command::Replace(ticket) => member
                    .lease_revoke(id)
                    .await
                    .map(|_| Command::Grant(ticket))?,
                Command::Grant(ticket) => {
                    return member
                        .lease_grant(id, TTL_BASE_S + i64::from(ticket))
                        .await
                        .map(drop);
                }
            };
        }
    }

    /// Reads the lease, and tries the next member whenever a read fails or is slow. Returns the first success. Earlier attempts
    /// continue, because the cluster may only be slow.
    async fn read_from_any(&self) -> Result<LeaseRead, CallError> {
        let mut attempts = FuturesUnordered::new();
        let mut member = self.member;
        let mut failures = 0;
        loop {
            attempts.push(self.read(member));
            member = (member + 1) % self.members.len();
            tokio::select! {
                biased;
                Some(result) = attempts.next() => {
                    failures += 1;
                    if result.is_ok() || failures == self.members.len() {
                        return result;
                    }
                }
                () = sleep(self.hedge_delay) => {}
            }
        }
    }

    /// Reads the election lease linearizably at one member, and renews it if that is due.
    ///
    /// etcd's leader answers lease lookups from its memory, even if it has been deposed. So this function first reads a key, which
    /// proves that the leader was still current after `sent`, and then requires the same raft term from the lookup.
    async fn read(&self, member: usize) -> Result<LeaseRead, CallError> {
        let cluster = &self.members[member];
        let sent = Instant::now();
        let (index, _) = cluster.get(&[0]).await?;
        let id = lease_id(&self.region, index.cluster_id);
        if self.renews_at(sent) {
            cluster.lease_keep_alive(&[id]).await?;
        }
        let mut lease = None;
        if let Some(state) = cluster.lease_time_to_live(id, false).await? {
            if state.header.raft_term != index.raft_term {
                return Err(CallError::etcd(
                    EtcdError::LEADER_CHANGED,
                    Outcome::Rejected,
                ));
            }
            if state.granted_ttl == CLOSED_TTL_S {
                let text = format!(
                    "`{leave_all}` has ended the installation, and closed this cluster to its hubs. Disable this service. \
                     To adopt the cluster again, run `etcdctl lease revoke {:x}`",
                    id.get(),
                    leave_all = Advice::LeaveAll
                );
                return Err(CallError::new(
                    Code::FailedPrecondition,
                    text,
                    Outcome::Rejected,
                ));
            }
            let ticket = state.granted_ttl.wrapping_sub(TTL_BASE_S) as u32 % TICKETS;
            let token = cluster.lease_time_to_live(LeaseId::for_hub_election(ticket), false);
            lease = Some(Lease {
                ticket,
                // etcd rounds the remaining time down to seconds, so only a difference above one proves a full second without a
                // renewal.
                is_idle: state.granted_ttl.saturating_sub(state.remaining_ttl) > 1,
                is_released: !self.machine.has_ticket() && token.await?.is_some(),
            });
        }
        Ok(LeaseRead {
            member,
            sent,
            revision: index.revision,
            id,
            lease,
        })
    }
}

/// Keeps every hub of `region` from being elected in `cluster`, which must have no election lease.
pub async fn close_election(cluster: &Cluster, region: &str) -> Result<(), CallError> {
    let (header, _) = cluster.get(&[0]).await?;
    let id = lease_id(region, header.cluster_id);
    cluster.lease_grant(id, CLOSED_TTL_S).await.map(drop)
}

fn new_ticket() -> Ticket {
    // In tests the ticket comes from the seeded generator, so that a simulation is reproducible.
    if cfg!(test) {
        return fastrand::u32(..TICKETS);
    }
    let mut bytes = [0; 4];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random numbers");
    u32::from_be_bytes(bytes) % TICKETS
}

/// Returns the id of a lease that hubs use under `name`, such as the election lease of a region. It differs between clusters, so
/// that a lease copied from another site has no effect.
pub(crate) fn lease_id(name: &str, cluster_id: u64) -> LeaseId {
    let hash = digest::digest(&digest::SHA256, format!("{name}/{cluster_id:x}").as_bytes());
    let first = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    LeaseId::for_hub_election(TICKETS | u32::from_be_bytes(*first))
}
