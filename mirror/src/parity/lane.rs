//! The member that guarded transactions go to: the leader, which need not pass them on.
//!
//! Invariant: one member, one connection, so that requests arrive in the order they were sent; and its peer
//! port, where there is one that can be used. It sends no write.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{
    ResponseHeader,
    cluster::{Cluster, Proposer, ProposerError},
};
use tokio::time::{Instant, timeout};

use super::session::Parts;

/// How long a member has to tell its status; one that is well does in milliseconds.
const ASKED: Duration = Duration::from_secs(2);

/// How often the choice is looked at again while all goes well: after an election the old leader
/// passes on what it gets, at the price of one more hop.
const AGAIN: Duration = Duration::from_secs(10);

/// The chosen member.
pub(super) struct Lane {
    member: Cluster,
    pass_on: Option<Proposer>,
    chosen: Instant,
}

impl Lane {
    /// The leader, if it answers; else whichever member answers first; the cluster as a whole when
    /// none does.
    pub(super) async fn choose(parts: &Parts) -> Self {
        let mut asked: FuturesUnordered<_> = parts.standby.members.iter().map(status).collect();
        let mut first = None;
        while let Some(answer) = asked.next().await {
            match answer {
                Some((member, facts, true)) => return Self::of(parts, member, Some(facts)).await,
                Some((member, facts, false)) => first = first.or(Some((member, facts))),
                None => {}
            }
        }
        match first {
            Some((member, facts)) => Self::of(parts, member, Some(facts)).await,
            None => Self::of(parts, &parts.standby.cluster, None).await,
        }
    }

    async fn of(parts: &Parts, member: &Cluster, facts: Option<ResponseHeader>) -> Self {
        let pass_on = match facts {
            Some(facts) => timeout(ASKED, member.proposer(facts)).await.ok(),
            None => None,
        };
        if let Some(Err(why @ (ProposerError::NoUser | ProposerError::NoUserRevision))) = &pass_on {
            parts.no_rows.call_once(|| {
                tracing::warn!(
                    "the standby takes no revisions in a row, which is slower: {why}; a mirror that is known by \
                     its certificate needs a user and password_file beside the standby's endpoints, too"
                );
            });
        }
        Self {
            member: member.clone(),
            // A member that cannot say gets what it is sent one by one.
            pass_on: pass_on.and_then(Result::ok),
            chosen: Instant::now(),
        }
    }

    /// Whether the choice should be looked at again.
    pub(super) fn is_old(&self) -> bool {
        self.chosen.elapsed() >= AGAIN
    }

    pub(super) fn member(&self) -> &Cluster {
        &self.member
    }

    /// The way for revisions in a row, if there is one.
    pub(super) fn pass_on(&self) -> Option<&Proposer> {
        self.pass_on.as_ref()
    }
}

/// Who a member is and whether it leads; none if it does not answer.
async fn status(member: &Cluster) -> Option<(&Cluster, ResponseHeader, bool)> {
    let status = timeout(ASKED, member.status()).await.ok()?.ok()?;
    let leads = status.leader == Some(status.header.member_id);
    Some((member, status.header, leads))
}
