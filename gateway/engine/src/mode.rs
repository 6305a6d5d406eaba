//! The gateway's mode, which decides who may read the replica.
//!
//! The replica holds all keys, so reading it must not bypass etcd's authentication. A gateway starts in
//! [`Mode::Starting`], where nobody reads the replica. `monitor` then asks the home periodically whether
//! authentication is enabled, and changes the mode to [`Mode::Local`] or [`Mode::Authorizing`].
//!
//! A response that says "disabled" can be outdated when it arrives, and must never allow anonymous reads again. So
//! each sign of enabled authentication increments a generation, and a check counts only if the generation has not
//! changed since the check began.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::SeqCst};

use tokio::sync::watch;

/// How a gateway serves reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The replica is not ready. Serializable reads fail, and all other reads are forwarded to the home.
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
    /// A counter that increases whenever authentication is found to be enabled, which invalidates checks in flight.
    pub(crate) auth_generation: AtomicU64,
    /// Whether the home has accepted this node's login since the mode last changed.
    pub(crate) login_accepted: AtomicBool,
    /// Whether the last probe with this node's login has failed because the user lacks a permission.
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
        self.update(|_| {
            let is_current = self.auth_generation.load(SeqCst) == generation;
            is_current.then(mode)
        });
    }

    /// Changes the mode to `to` if it is `from`. Returns whether it changed.
    pub(crate) fn transition(&self, from: Mode, to: Mode) -> bool {
        self.update(|current| if current == from { Some(to) } else { None })
    }

    /// Changes the mode to the result of `decide`, if there is a result. Returns whether the mode changed.
    ///
    /// `decide` runs under the mode's lock, so no other change can come between the decision and the update.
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
