//! What a hub does before it removes a machine from the record.

use anyhow::{Context, Result};
use futures_util::future::join_all;

use super::HubMachine;
use crate::{
    etcd::{Kind, MemberConfig, api::client_address},
    planner::member::needs_vote_to_remove,
    record::{Machine, Record},
};

impl HubMachine {
    /// Removes the members of `leaving` from those clusters that have no quorum without them.
    ///
    /// A removed machine never starts again, so its crash would stop such a cluster for good. A machine that stays in the
    /// record after all joins its clusters again.
    pub(crate) async fn remove_deciding_members(
        &self,
        leaving: &Machine,
        record: &Record,
    ) -> Result<()> {
        planted!(RevokesADecidingMember, return Ok(()));
        tokio::try_join!(
            self.remove_if_deciding(Kind::Site, leaving, record),
            self.remove_if_deciding(Kind::Arbiter, leaving, record)
        )?;
        Ok(())
    }

    async fn remove_if_deciding(
        &self,
        kind: Kind,
        leaving: &Machine,
        record: &Record,
    ) -> Result<()> {
        let region = &leaving.region;
        if !leaving.is_member(kind, region) {
            return Ok(());
        }
        // All sites have the same users.
        let access = (self.driver.members.borrow().get(kind)).map(MemberConfig::access);
        let access = &access.unwrap_or_else(|| self.local.dir.access());
        let mut probes = Vec::new();
        // The machine may have been stolen, so only the others are asked.
        for other in record.started() {
            if other.is_member(kind, region) && other.key != leaving.key {
                probes.push(async move {
                    let address = other.client_address(kind).parse().ok()?;
                    let client = self.driver.etcd.connect(access, &address).ok()?;
                    let view = client.view().await.ok()?;
                    let is_current = view.is_of(record.generation(kind, region));
                    is_current.then_some((client, view))
                });
            }
        }
        let others = Vec::from_iter(join_all(probes).await.into_iter().flatten());
        let Some((client, view)) = others.first() else {
            return Ok(());
        };
        let address = leaving.client_address(kind).parse().ok();
        let member = view.voters().find(|one| client_address(one) == address);
        if let Some(member) = member.filter(|_| needs_vote_to_remove(view, others.len())) {
            let removed = client.remove(member.id).await;
            removed.with_context(|| format!("cannot remove the etcd member {}", member.name))?;
            tracing::info!(member = member.name, "etcd member removed");
        }
        Ok(())
    }
}
