//! Tracks who may read the replica.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::SeqCst};

use tokio::sync::watch;

/// How a gateway serves reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The replica is not ready. Serializable reads fail, and the others are forwarded.
    #[default]
    Starting,
    /// Authentication is off, and the replica serves every client.
    Local,
    /// Authentication is enabled. The replica serves only reads that are known to be permitted.
    Authorizing,
}

impl Mode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Local => "local",
            Self::Authorizing => "authorizing",
        }
    }
}

#[derive(Default)]
pub(crate) struct ModeState {
    pub(crate) changes: watch::Sender<Mode>,
    /// A copy of the mode that is read without a lock.
    current: AtomicU8,
    /// Incremented whenever authentication is found to be enabled. This invalidates checks in flight.
    pub(crate) auth_generation: AtomicU64,
    /// Whether the home has accepted this node's login since the mode last changed.
    pub(crate) login_accepted: AtomicBool,
    /// Whether the last probe with that login has failed because the user lacks a permission.
    pub(crate) login_lacks_permission: AtomicBool,
}

impl ModeState {
    #[inline]
    pub(crate) fn get(&self) -> Mode {
        [Mode::Starting, Mode::Local, Mode::Authorizing][usize::from(self.current.load(SeqCst))]
    }

    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Mode) -> bool) -> Mode {
        let mut changes = self.changes.subscribe();
        *changes
            .wait_for(condition)
            .await
            .expect("self holds the sender")
    }

    /// Stops anonymous reads until a check that starts after this call finds authentication off.
    pub(crate) fn require_auth(&self) {
        self.auth_generation.fetch_add(1, SeqCst);
        self.update(|_| Some(Mode::Authorizing));
    }

    /// Applies the result of an authentication check that started in `generation`, unless it is outdated.
    pub(crate) fn apply_auth_check(&self, generation: u64, mode: impl FnOnce() -> Mode) {
        self.update(|_| (self.auth_generation.load(SeqCst) == generation).then(mode));
    }

    /// Changes the mode to `to` if it is `from`. Returns whether it changed.
    pub(crate) fn transition(&self, from: Mode, to: Mode) -> bool {
        self.update(|current| (current == from).then_some(to))
    }

    /// `decide` runs under the mode's lock, so no other change can come between it and the update.
    fn update(&self, decide: impl FnOnce(Mode) -> Option<Mode>) -> bool {
        self.changes.send_if_modified(|mode| {
            let Some(new) = decide(*mode).filter(|new| new != mode) else {
                return false;
            };
            tracing::info!(from = %mode.name(), to = %new.name(), "gateway mode changed");
            self.login_accepted.store(false, SeqCst);
            self.login_lacks_permission.store(false, SeqCst);
            self.current.store(new as u8, SeqCst);
            *mode = new;
            true
        })
    }
}
