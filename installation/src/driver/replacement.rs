//! What a hub checks before a machine that has lost its disk takes the place of its former self (decision 0043).

use super::HubMachine;
use crate::{
    etcd::Kind,
    local::Commit,
    protocol::Refusal,
    record::{Machine, Record, Role},
};

impl HubMachine {
    /// Fails unless `old` is gone, as far as this hub and the members of its clusters can tell. Returns how to
    /// commit the replacement.
    pub(crate) async fn check_replacement(
        &self,
        old: &Machine,
        record: &Record,
    ) -> Result<Commit, Refusal> {
        let id = old.id();
        planted!(ReplacesARunningMachine, return Ok(Commit::Normal));
        let responds = async {
            old.key == self.local.me.key || old.role == Role::Site && self.local.responds(old).await
        };
        let (responds, site, arbiter) = tokio::join!(
            responds,
            self.runs_member(Kind::Site, old, record),
            self.runs_member(Kind::Arbiter, old, record)
        );
        if responds || site == Some(true) || arbiter == Some(true) {
            return Err(Refusal::Rejected(format!(
                "{id} exists already, and responds. Choose another --name, or stop that machine if this one replaces it"
            )));
        }
        let exchange = self.exchange().map_err(Refusal::unavailable)?;
        if exchange.with_reports(|reports, at| reports.is_running(old, at.now))
            || site.is_none()
            || arbiter.is_none()
        {
            return Err(Refusal::Unavailable(format!(
                "{id} may still be running, so it is not replaced yet"
            )));
        }
        let is_whole_site =
            old.role == Role::Site && record.site(&old.region).all(|one| one.key == old.key);
        if is_whole_site && self.home().is_none_or(|home| home == old.region) {
            // An automatic failover may be about to happen.
            return Err(Refusal::Unavailable(format!(
                "{id} was the home's only machine. It joins again when another site is the home"
            )));
        }
        // The home may be waiting for this very standby.
        Ok(if is_whole_site {
            Commit::WithoutStandby
        } else {
            Commit::Normal
        })
    }

    /// Whether the member of `old` in that cluster responds. `None` if it does not, but the cluster has a quorum that
    /// may depend on its vote.
    async fn runs_member(&self, kind: Kind, old: &Machine, record: &Record) -> Option<bool> {
        if !old.is_member(kind, &old.region) {
            return Some(false);
        }
        let own = async {
            match self.connect_member(kind, old) {
                Some(client) => client.status().await.is_ok(),
                None => false,
            }
        };
        let (responds, others) = tokio::join!(own, self.working_members(kind, old, record));
        let lacks_votes = others
            .first()
            .is_some_and(|(_, view)| others.len() * 2 <= view.voters().count());
        (responds || !lacks_votes).then_some(responds)
    }
}
