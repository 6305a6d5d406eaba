//! Ends the watches of a user who has lost the permission for them.
//!
//! Events are checked when they are sent, not when they are queued, so a client cannot keep access
//! by reading slowly.

use std::{collections::HashSet, sync::Arc};

use meridian_engine::{
    Engine,
    auth::{Access, Identity, Permissions},
    watch::{Cancellation, Delivery, EventFilter, WatchDeliveries, WatchId},
};
use tokio::sync::watch;
use tonic::Code;

use crate::{
    call::Frontend,
    failure::Failure,
    reserved::{self, watch::DENIED},
};

/// Enforces the current permissions on one watch stream.
pub(super) struct PermissionGuard {
    engine: Arc<Engine>,
    identity: Identity,
    expose_reserved_keys: bool,
    policy_changes: watch::Receiver<()>,
    /// The permissions that all watchers were last checked against.
    checked: Option<Arc<Permissions>>,
    /// Watchers that missed events. They get nothing more but their cancellation.
    revoked: HashSet<WatchId>,
}

impl PermissionGuard {
    pub(super) fn new(frontend: &Frontend, identity: Identity) -> Self {
        Self {
            engine: Arc::clone(&frontend.engine),
            expose_reserved_keys: frontend.api.expose_reserved_keys,
            identity,
            policy_changes: frontend.engine.policy_changes(),
            checked: None,
            revoked: HashSet::new(),
        }
    }

    /// Waits until users or roles change. Cancel-safe.
    pub(super) async fn policy_changed(&mut self) {
        // Cannot fail: the engine holds the sender.
        let _ = self.policy_changes.changed().await;
    }

    /// Waits until the permissions are confirmed, cancels the watchers that they do not allow, and
    /// removes their events from `ready`. Cancel-safe.
    pub(super) async fn enforce(
        &mut self,
        stream: &WatchDeliveries,
        ready: &mut Vec<Delivery>,
    ) -> Result<(), Failure> {
        let access = match self.engine.access_now(&self.identity) {
            Some(access) => access,
            None => self.engine.access(&self.identity).await,
        };
        let user = match access {
            Access::Limited(user) => Some(user),
            Access::Open => None,
            Access::HomeOnly => return Err(reopen()),
        };
        let exposed = self.expose_reserved_keys;
        let is_denied = |filter: &EventFilter| {
            user.as_ref()
                .is_some_and(|user| !is_permitted(user, filter, exposed))
        };
        let mut has_denied = false;
        ready.retain(|delivery| match delivery {
            Delivery::Events { id, filter, .. } if is_denied(filter) => {
                self.revoked.insert(*id);
                has_denied = true;
                false
            }
            Delivery::Events { id, .. } | Delivery::Progress { id: Some(id), .. } => {
                !self.revoked.contains(id)
            }
            Delivery::Progress { id: None, .. } => self.revoked.is_empty(),
            Delivery::Canceled { id, .. } => {
                self.revoked.remove(id);
                true
            }
            Delivery::Created { .. } | Delivery::Rejected { .. } => true,
        });
        if has_denied || user.as_ref().map(Arc::as_ptr) != self.checked.as_ref().map(Arc::as_ptr) {
            has_denied |= stream.cancel_if(is_denied, &Cancellation::Failed(DENIED.to_owned()));
            self.checked = user;
        }
        // The client may be another user than the one who lost the permission.
        if has_denied && !matches!(self.identity, Identity::User(_)) {
            return Err(reopen());
        }
        Ok(())
    }
}

fn is_permitted(user: &Permissions, filter: &EventFilter, expose_reserved_keys: bool) -> bool {
    let (key, range_end) = filter.range.to_wire();
    let sees_reserved_keys = filter.excluded.is_none() && filter.range.span().overlaps(&reserved::SPAN);
    user.can_read(key, range_end)
        && (!sees_reserved_keys || expose_reserved_keys || user.is_operator())
}

/// Clients resume their watches on a new stream after this error.
pub(super) fn reopen() -> Failure {
    let text = "meridian: the permissions of this stream must be checked again; reopen the watch";
    Failure::new(Code::Unavailable, text)
}
