//! A site's health, for `meridian status` and the metrics.

use crate::site::machine::Stage;
use meridian_keyspace::Revision;

use super::SiteHandle;
use crate::status::{StatusTracker, MirrorStatus, Mode, State};

impl SiteHandle {
    /// The state of this site's cluster as a standby, even while no mirror runs. `None` on the home.
    pub fn standby_status(&self) -> Option<MirrorStatus> {
        let site = self.status();
        if site.home.as_ref() == Some(&site.region) {
            return None;
        }
        let mut status = site.mirror.unwrap_or_else(|| MirrorStatus {
            last_verify: self.cx.verification.last(),
            ..StatusTracker::new(&self.cx.config.name, Mode::Parity).status()
        });
        if let Some(diverged) = site.parted {
            status.state = State::Diverged;
            status.reason = format!(
                "revisions {} to {} exist only in this site's cluster. Save them with `meridian move lost-tail`, \
                 then run `meridian move rebuild`",
                diverged.base, diverged.last
            );
            status.mirrored_revision = diverged.base - 1;
            status.standby_revision = diverged.last;
        } else if let Some(reason) = self.cx.mismatch()
            && !status.state.needs_operator()
        {
            // Found before a restart; the mirror cannot check it again while the home is down.
            status.state = State::Diverged;
            status.reason = reason;
        }
        Some(status)
    }

    /// What is wrong with this site, apart from the state of its mirror.
    pub fn problems(&self) -> Vec<String> {
        let site = self.status();
        let mut problems = Vec::from_iter(site.problem);
        let is_outdated = site.record.is_none_or(|record| record.epoch < site.epoch);
        if is_outdated && site.stage == Stage::Following && site.home.as_ref() == Some(&site.region)
        {
            problems.push(
                "this site should be the home, but its etcd is older than its last move. Restore a newer backup, or \
                 run `meridian move failover` at another site".to_owned(),
            );
        }
        if site.stage != Stage::Leading {
            return problems;
        }
        let standbys = self.cx.config.sites.keys();
        for region in standbys.filter(|region| **region != site.region) {
            let problem = match *self.cx.hub.standby_position(region).borrow() {
                None => "is not connected",
                Some(Revision::ZERO) => "has no usable copy",
                Some(_) => continue,
            };
            problems.push(format!(
                "standby site {region} {problem}: run `meridian status` on its hub"
            ));
        }
        problems
    }
}
