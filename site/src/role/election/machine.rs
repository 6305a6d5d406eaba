//! The state machine of a hub election. It has no I/O; times are durations on this hub's monotonic clock.
//!
//! etcd stores one ticket at a time, and tickets are never reused. A hub that reads its own ticket is elected
//! for `hub_lease`, counted from when it sent the read. After storing a new ticket, a hub waits until no
//! earlier ticket can be valid. Safety depends only on these rules. The rest affects how soon a hub is elected.

use std::time::Duration;

use crate::config::{Timeouts, with_drift};

/// The delay between grants while etcd is full, because etcd logs a warning for each one that it rejects.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A random number that identifies one claim.
pub(super) type Ticket = u32;

/// The election lease, from a linearizable read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) ticket: Ticket,
    /// It was not renewed for a second.
    pub(super) is_idle: bool,
    /// Its holder has resigned and left a release token.
    pub(super) is_released: bool,
}

/// The conditions under which a hub takes part in the election.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Candidacy {
    /// How long this hub waits before it claims a vacant lease, so that other hubs can claim it first.
    pub(crate) delay: Duration,
    /// Whether this hub serves if etcd is too full to grant the lease.
    pub(crate) is_fallback: bool,
    /// Whether this hub replaces one that still renews the lease, once that one has had time to attract the nodes.
    pub(crate) deposes: bool,
    /// Whether the hub whose ticket this one has been reading is known to have ended, so that it need not become idle.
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
    /// etcd is full, so no hub can be elected. This one serves without a guarantee that no other does.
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

    /// The ticket of another hub that the last read has shown.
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

    pub(super) fn next_read(&self) -> Duration {
        let regular = self.last_sent() + self.timeouts.election_interval;
        let ready_at = self.ready_at.filter(|at| *at > self.last_sent());
        ready_at.map_or(regular, |at| at.min(regular))
    }

    fn last_sent(&self) -> Duration {
        self.last_read.unwrap_or_default().0
    }

    /// Handles the response to a read. The read must have been `sent` after the previous response arrived.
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
            // The lease is also absent for a moment while another hub replaces it.
            let is_vacant = previous.is_none() || now > vacant_since;
            let grants = (self.has_ticket() || may_claim && is_vacant) && now >= self.next_grant;
            return grants.then(|| Command::Grant(self.claim(fresh_ticket)));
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
        self.vacant_since = (lease.is_idle || lease.is_released).then_some(vacant_since);
        if may_claim && lease.is_released {
            return Some(Command::TakeToken(lease.ticket));
        }
        let due = vacant_since + self.grace + self.timeouts.failure_grace;
        let is_overdue = lease.is_idle && now + self.timeouts.election_interval >= due;
        let deposes = candidacy.deposes && self.has_had_its_chance(reads);
        let replaces = may_claim && (is_overdue || deposes || candidacy.is_holder_gone);
        replaces.then(|| Command::Replace(self.claim(fresh_ticket)))
    }

    /// Whether a hub whose ticket this many `reads` have shown is elected, and nodes have had time to find it.
    ///
    /// Nodes are also stranded while no hub is elected, so a candidate must never be deposed. Reads measure its
    /// time better than the clock does, because a slow etcd delays its election as much as it delays them.
    fn has_had_its_chance(&self, reads: u32) -> bool {
        planted!(DeposesCandidate, return true);
        self.timeouts.election_interval * reads
            >= with_drift(self.timeouts.hub_lease) + self.timeouts.stranded_after
    }

    fn confirm(&mut self, sent: Duration, now: Duration) {
        // Before `exclusive_until`, no other hub's ticket can have become valid, so there is no need to wait.
        let ready_at = if now < self.exclusive_until {
            sent
        } else {
            // Every read of an earlier ticket was sent before `now`, so its validity has ended by then.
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

    /// Call after revoking the release token. No other hub can be elected for `hub_lease` after the last read
    /// was sent, so this hub skips the wait if it reads its new ticket within that time.
    pub(super) fn inherit(&mut self, fresh_ticket: Ticket) -> Command {
        self.exclusive_until = self.last_sent() + self.timeouts.hub_lease;
        Command::Replace(self.claim(fresh_ticket))
    }

    /// etcd has rejected a grant because it is full.
    pub(super) fn handle_no_space(&mut self, now: Duration, candidacy: Candidacy) {
        self.resign();
        self.next_grant = now + FULL_RETRY_DELAY;
        if candidacy.is_fallback {
            self.role = ElectionRole::Fallback;
        }
    }

    /// Gives up the ticket. Returns it if this hub was elected with it. The caller may then grant one release
    /// token for that ticket.
    pub(super) fn resign(&mut self) -> Option<Ticket> {
        let was_elected = std::mem::take(&mut self.role) == ElectionRole::Elected;
        let was_confirmed = self.ready_at.take().is_some();
        self.exclusive_until = Duration::ZERO;
        // A candidate's token would let the successor skip the wait for an earlier hub that may still serve.
        self.ticket.take().filter(|_| was_elected && was_confirmed)
    }
}
