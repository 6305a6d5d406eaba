//! The state machine that elects one of a site's hubs. It has no I/O, and its times are durations on this hub's monotonic clock.
//!
//! etcd stores one *election lease*. A hub claims the lease by granting it with a *ticket*, a random number that is never reused.
//! Two hubs must never be elected at the same time. Safety depends only on these rules:
//!
//! 1. Every hub reads the lease linearizably, several times a second.
//! 2. A hub that reads its own ticket is elected for `hub_lease`, counted from when it *sent* the read.
//! 3. After it first reads a new ticket of its own, a hub waits for `hub_lease` plus 10 %. All reads of earlier tickets were sent
//!    before that moment, so their validity has ended after the wait, even if clock rates differ by 10 %.
//! 4. A hub skips that wait if an earlier read still keeps it elected, because no other ticket can have become valid meanwhile.
//! 5. A hub that resigns stops serving, and then leaves a *release token*. Only one hub can take the token. That hub treats its
//!    last read as if it had shown its own ticket, so that rule 4 applies.
//!
//! Everything else decides when a hub replaces another hub's ticket, which affects only availability. A wrong suspicion replaces
//! the elected hub, but never elects two.

use std::time::Duration;

use crate::config::{Timeouts, with_drift};

/// The delay between grants while etcd is full, because etcd logs a warning for each grant that it rejects.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A random number that identifies one claim.
pub(super) type Ticket = u32;

/// The election lease, from a linearizable read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) ticket: Ticket,
    /// The lease was not renewed for a second.
    pub(super) is_idle: bool,
    /// The lease's holder has resigned and left a release token.
    pub(super) is_released: bool,
}

/// The conditions under which a hub takes part in the election.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Candidacy {
    /// How long this hub waits before it claims a vacant lease, so that other hubs can claim it first.
    pub(crate) delay: Duration,
    /// Whether this hub serves if etcd is too full to grant the lease.
    pub(crate) is_fallback: bool,
    /// Whether this hub replaces a holder that still renews the lease, because more nodes reach this hub. The holder first gets
    /// time for the nodes to find it.
    pub(crate) deposes: bool,
    /// Whether the holder's process is known to have ended. This hub then replaces it without waiting for the lease to become idle.
    pub(crate) is_holder_gone: bool,
}

/// A hub's role in the election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ElectionRole {
    /// Another hub is elected, or none is.
    #[default]
    Waiting,
    /// This hub has stored its ticket and waits for its predecessor's validity to end.
    Candidate,
    /// This hub was elected and has seen no successor.
    Elected,
    /// etcd is full, so no hub can be elected. This hub serves without a guarantee that no other hub does.
    Fallback,
}

/// What the hub must send to etcd, at most once, before its next read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Grant the lease with this ticket.
    Grant(Ticket),
    /// Revoke the lease, then grant it with this ticket.
    Replace(Ticket),
    /// Revoke this ticket's release token. If it existed, call [`Machine::inherit`].
    TakeToken(Ticket),
}

#[derive(Debug, Default)]
pub(super) struct Machine {
    timeouts: Timeouts,
    role: ElectionRole,
    /// The ticket of this hub's latest claim.
    ticket: Option<Ticket>,
    /// Only a read sent at or after this time can elect this hub. Set when the hub first reads its own ticket.
    ready_at: Option<Duration>,
    /// No other hub is elected before this time.
    exclusive_until: Duration,
    /// When the last successful read was sent, and when its response arrived.
    last_read: Option<(Duration, Duration)>,
    /// Since when the lease has been absent, idle or released.
    vacant_since: Option<Duration>,
    /// How long the lease must stay idle before this hub replaces it.
    grace: Duration,
    next_grant: Duration,
    /// Another hub's ticket, and how many reads have shown it.
    holder: Option<(Ticket, u32)>,
}

impl Machine {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        Self {
            timeouts,
            ..Self::default()
        }
    }
    pub(super) fn role(&self) -> ElectionRole {
        self.role
    }

    /// Whether this hub must renew the lease.
    pub(super) fn has_ticket(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns the ticket of the other hub that held the lease at the latest read that showed one.
    pub(super) fn holder(&self) -> Option<Ticket> {
        self.holder.map(|(ticket, _)| ticket)
    }

    /// The time until which this hub may serve. It can be in the past.
    pub(super) fn valid_until(&self) -> Option<Duration> {
        match self.role {
            ElectionRole::Waiting | ElectionRole::Candidate => None,
            ElectionRole::Elected => Some(self.exclusive_until),
            ElectionRole::Fallback => Some(self.last_sent() + self.timeouts.hub_lease),
        }
    }

    /// Ends this hub's exclusive period earlier if its clock has stood still. `uncounted` returns the time that the clock may have
    /// missed since a given time. Rule 4 must not rely on a period that the other hubs have seen end.
    pub(super) fn handle_suspension(&mut self, uncounted: impl Fn(Duration) -> Duration) {
        let start = self.exclusive_until.saturating_sub(self.timeouts.hub_lease);
        self.exclusive_until = self.exclusive_until.saturating_sub(uncounted(start));
    }

    pub(super) fn next_read(&self) -> Duration {
        let regular = self.last_sent() + self.timeouts.election_interval;
        let ready_at = self.ready_at.filter(|at| *at > self.last_sent());
        ready_at.map_or(regular, |at| at.min(regular))
    }

    fn last_sent(&self) -> Duration {
        self.last_read.unwrap_or_default().0
    }

    /// Handles the response to a read, and returns what to send to etcd, if anything. The read must have been `sent` after the
    /// previous response arrived. A claim uses `fresh_ticket`.
    pub(super) fn observe(
        &mut self,
        (sent, now): (Duration, Duration),
        lease: Option<Lease>,
        candidacy: Candidacy,
        fresh_ticket: Ticket,
    ) -> Option<Command> {
        let previous = self.last_read.replace((sent, now));
        // A gap of more than two intervals means that etcd or the machines are slow, so the elected hub's
        // renewals may be late too. That hub then gets a grace period, which shrinks with each read.
        let excess = previous.map(|(_, received)| {
            now.saturating_sub(received + self.timeouts.election_interval * 2)
        });
        self.grace = (excess.unwrap_or_default() * 4)
            .clamp(self.grace * 4 / 5, self.timeouts.election_grace);
        let vacant_since = self.vacant_since.take().unwrap_or(now);
        let may_claim = now >= vacant_since + candidacy.delay;
        let Some(lease) = lease else {
            self.vacant_since = Some(vacant_since);
            let keeps_role = match self.role {
                ElectionRole::Fallback => candidacy.is_fallback,
                _ => now < self.exclusive_until,
            };
            if !keeps_role {
                self.role = ElectionRole::Waiting;
            }
            // The lease is also absent for a moment while another hub replaces it, so it counts as vacant only from the second such
            // read on. A hub that has just started does not wait for that.
            let is_vacant = previous.is_none() || now > vacant_since;
            let grants = (self.has_ticket() || may_claim && is_vacant) && now >= self.next_grant;
            if grants {
                return Some(Command::Grant(self.claim(fresh_ticket)));
            }
            return None;
        };
        if self.ticket == Some(lease.ticket) {
            self.confirm(sent, now);
            return None;
        }
        if self.has_ticket() {
            // This hub was replaced while still running. Wait longer, so that two slow hubs do not keep
            // replacing each other.
            self.grace = self.timeouts.election_grace;
        }
        self.resign();
        let reads = match self.holder {
            Some((ticket, reads)) if ticket == lease.ticket => reads.saturating_add(1),
            _ => 0,
        };
        self.holder = Some((lease.ticket, reads));
        let is_abandoned = lease.is_idle || lease.is_released;
        self.vacant_since = is_abandoned.then_some(vacant_since);
        if may_claim && lease.is_released {
            return Some(Command::TakeToken(lease.ticket));
        }
        let due = vacant_since + self.grace + self.timeouts.failure_grace;
        let is_overdue = lease.is_idle && now + self.timeouts.election_interval >= due;
        let deposes = candidacy.deposes && self.has_had_its_chance(reads);
        let replaces = may_claim && (is_overdue || deposes || candidacy.is_holder_gone);
        if replaces {
            Some(Command::Replace(self.claim(fresh_ticket)))
        } else {
            None
        }
    }

    /// Whether a holder whose ticket has appeared in this many `reads` has been elected for long enough that nodes could find it.
    ///
    /// Nodes also lack a hub while no hub is elected. If candidates could be deposed for that, they would replace each other
    /// forever. The number of reads measures the holder's time better than the clock does, because a slow etcd delays its election
    /// as much as it delays the reads.
    fn has_had_its_chance(&self, reads: u32) -> bool {
        planted!(DeposesCandidate, return true);
        self.timeouts.election_interval * reads
            >= with_drift(self.timeouts.hub_lease) + self.timeouts.stranded_after
    }

    /// Handles a read that has shown this hub's own ticket.
    fn confirm(&mut self, sent: Duration, now: Duration) {
        // Before `exclusive_until`, no other hub's ticket can have become valid, so there is no need to wait.
        let ready_at = if now < self.exclusive_until {
            sent
        } else {
            // Every read of an earlier ticket was sent before `now`, so the validity of those reads has ended after this wait.
            now + with_drift(self.timeouts.hub_lease)
        };
        planted!(ElectedWithoutWaiting, self.ready_at = Some(sent));
        self.role = ElectionRole::Candidate;
        if sent >= *self.ready_at.get_or_insert(ready_at) {
            // Counted from `sent`, because the ticket may have been replaced while the response was on its way.
            (self.role, self.exclusive_until) =
                (ElectionRole::Elected, sent + self.timeouts.hub_lease);
        }
    }

    fn claim(&mut self, fresh_ticket: Ticket) -> Ticket {
        // A reused ticket could return through a delayed grant, after another hub was elected in between.
        (self.ticket, self.ready_at) = (Some(fresh_ticket), None);
        if self.role == ElectionRole::Waiting {
            self.role = ElectionRole::Candidate;
        }
        fresh_ticket
    }

    /// Takes over from a hub that has resigned. Call this after revoking its release token.
    ///
    /// No other hub can be elected for `hub_lease` after the last read was sent, so this hub skips the wait if it reads its new
    /// ticket within that time.
    pub(super) fn inherit(&mut self, fresh_ticket: Ticket) -> Command {
        self.exclusive_until = self.last_sent() + self.timeouts.hub_lease;
        Command::Replace(self.claim(fresh_ticket))
    }

    /// Handles a grant that etcd has rejected because it is full.
    pub(super) fn handle_no_space(&mut self, now: Duration, candidacy: Candidacy) {
        self.resign();
        self.next_grant = now + FULL_RETRY_DELAY;
        if candidacy.is_fallback {
            self.role = ElectionRole::Fallback;
        }
    }

    /// Gives up the ticket. Returns the ticket if this hub was elected with it. The caller may then grant one release token for
    /// that ticket.
    pub(super) fn resign(&mut self) -> Option<Ticket> {
        let was_elected = std::mem::take(&mut self.role) == ElectionRole::Elected;
        let was_confirmed = self.ready_at.take().is_some();
        self.exclusive_until = Duration::ZERO;
        // A candidate must leave no token. Its successor would skip the wait, although an earlier hub may still serve.
        let ticket = self.ticket.take();
        if was_elected && was_confirmed {
            ticket
        } else {
            None
        }
    }
}
