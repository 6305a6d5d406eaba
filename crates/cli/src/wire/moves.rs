//! A site's admin routes and metrics. A move continues even if its client disconnects.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use meridian_mirror::{
    site::{SiteHandle, SiteStatus, Stage},
    status::{MirrorStatus, Mode, State, StatusTracker, metrics as mirror_metrics},
};
use meridian_runtime::{
    TaskGroup,
    admin::{Lines, MirrorRoutes, MoveRoutes},
};
use metrics::{describe_gauge, gauge};

use super::{
    mirror,
    verification::{Verification, VerifyRequest},
};
use crate::moving::protocol;

pub(crate) const NO_HASHKV: &str = "--hashkv is not supported on a site, because it leaves a guard key that prevents the home from becoming a standby again. Omit it to compare all keys";

/// A shared handle to a site's driver.
#[derive(Clone)]
pub(crate) struct MoveView {
    pub(super) site: SiteHandle,
    drill_record: Arc<Path>,
    tasks: TaskGroup,
}

pub(crate) fn describe_metrics() {
    describe_gauge!(
        "meridian_site_leads",
        "Whether this site's own cluster is the home: 1 or 0"
    );
    describe_gauge!(
        "meridian_site_epoch",
        "The highest epoch of the home that this site has seen"
    );
    describe_gauge!(
        "meridian_site_parted",
        "Whether this site's cluster has diverged from the home: 1 or 0"
    );
}

impl MoveView {
    pub(crate) fn new(site: SiteHandle, drill_record: PathBuf, tasks: &TaskGroup) -> Self {
        Self {
            site,
            drill_record: drill_record.into(),
            tasks: tasks.clone(),
        }
    }

    pub(crate) fn publish_metrics(&self) {
        let SiteStatus {
            stage,
            epoch,
            divergence,
            ..
        } = self.site.status();
        let one = |flag: bool| f64::from(u8::from(flag));
        gauge!("meridian_site_leads").set(one(stage == Stage::Leading));
        gauge!("meridian_site_epoch").set(epoch as f64);
        gauge!("meridian_site_parted").set(one(divergence.is_some()));
        match self.site.standby_status() {
            Some(status) => mirror_metrics::publish(&status),
            None => mirror_metrics::publish_inactive(),
        }
        mirror::publish_drill(&self.drill_record);
    }

    /// The same routes as on a node with `[mirror]`.
    pub(crate) fn mirror_routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || {
                let status = view
                    .site
                    .standby_status()
                    .unwrap_or_else(|| idle(&view.site.status().region));
                serde_json::to_string_pretty(&status).expect("all map keys are strings")
            }),
            verify: Box::new(move |query| {
                let _entered = runtime.enter();
                verifier.verify(query.parse()?)
            }),
        }
    }

    fn verify(&self, request: VerifyRequest) -> Result<Lines, String> {
        if request.hashkv {
            return Err(NO_HASHKV.to_owned());
        }
        let verifiable = self.site.verifiable().ok_or_else(|| {
            let home = self.site.status().home;
            format!(
                "this site is not a standby{}. Run the command against a standby site's hub",
                home.map_or_else(String::new, |home| format!("; {home} is home"))
            )
        })?;
        let (source, standby, status) = verifiable;
        let verification = Verification::between(&source.home, &standby);
        Ok(verification.start(request, &status, &self.tasks))
    }

    pub(crate) fn routes(&self) -> MoveRoutes {
        let (view, mover) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MoveRoutes {
            status: Box::new(move || {
                let mut status = serde_json::json!(view.site.status());
                // Hexadecimal as in /status.json: jq rounds a 64-bit number.
                if let Some(id) = status.pointer_mut("/record/cluster_id")
                    && let Some(number) = id.as_u64()
                {
                    *id = format!("{number:x}").into();
                }
                format!("{status:#}")
            }),
            act: Box::new(move |query| {
                // Spawn on the main runtime, not on the admin thread's.
                let _entered = runtime.enter();
                protocol::serve(query, &mover.site, &mover.tasks)
            }),
        }
    }
}

/// The mirror status of the home's own site.
fn idle(region: &str) -> MirrorStatus {
    MirrorStatus {
        state: State::Waiting,
        reason: "this site is the home, so nothing is mirrored into its cluster".to_owned(),
        ..StatusTracker::new(region, Mode::Parity).status()
    }
}
