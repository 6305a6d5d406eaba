//! A value made from files, made again when one of them changes.
//!
//! The files are checked when the value is requested, at most once per [`RELOAD_INTERVAL`], and
//! periodically by the expiry monitor. If they cannot be loaded, the previous value stays in use.

use std::{
    fmt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::{Mutex, MutexGuard};

use super::{
    TlsError,
    expiry::{self, Expiries},
};

/// Files are looked at no more often than this: three `stat` calls in two seconds are nothing,
/// and a rotation is taken up within two seconds of the next connection.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

type Loader<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

/// A value kept up with its files; share it by `Arc`.
pub struct Reloading<T>(Arc<Shared<T>>);

struct Shared<T> {
    files: Vec<PathBuf>,
    load: Loader<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    /// Of the certificates in `value`, which may be older than the files.
    expiries: Expiries,
    /// What the files looked like when they were last read, well or not.
    loaded_stamps: Stamps,
    checked_at: Instant,
}

/// Per file: when it was modified and how long it is; nothing if it is not there.
type Stamps = Vec<Option<(SystemTime, u64)>>;

impl<T: Send + Sync + 'static> Reloading<T> {
    /// What `make` makes of `files`, now and whenever they change.
    ///
    /// # Errors
    /// What `make` says the first time; later it is logged, and the last good value kept.
    pub fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let loaded_stamps = stamps(&files);
        let state = State {
            value: Arc::new(load()?),
            expiries: expiry::read(&files),
            loaded_stamps,
            checked_at: Instant::now(),
        };
        let shared = Arc::new(Shared {
            files,
            load: Box::new(load),
            state: Mutex::new(state),
        });
        expiry::register(Arc::<Shared<T>>::downgrade(&shared));
        Ok(Self(shared))
    }

    /// The value as the files are now, give or take two seconds.
    pub fn current(&self) -> Arc<T> {
        self.current_at(Instant::now())
    }

    /// As [`Reloading::current`], at a time of the caller's (tests move it).
    pub fn current_at(&self, now: Instant) -> Arc<T> {
        self.0.refresh(now).value.clone()
    }
}

impl<T: Send + Sync> expiry::Source for Shared<T> {
    fn expiries(&self) -> Expiries {
        self.refresh(Instant::now()).expiries.clone()
    }
}

impl<T> Shared<T> {
    fn refresh(&self, now: Instant) -> MutexGuard<'_, State<T>> {
        let mut state = self.state.lock();
        if now.saturating_duration_since(state.checked_at) >= RELOAD_INTERVAL {
            state.checked_at = now;
            self.reload_if_changed(&mut state);
        }
        state
    }

    fn reload_if_changed(&self, state: &mut State<T>) {
        let stamps = stamps(&self.files);
        if stamps == state.loaded_stamps {
            return;
        }
        // Stamps are taken before reading: a file changed while we read looks changed again.
        state.loaded_stamps = stamps;
        match (self.load)() {
            Ok(value) => {
                state.value = Arc::new(value);
                state.expiries = expiry::read(&self.files);
                tracing::info!(files = ?self.files, "credential files reloaded");
            }
            Err(error) => {
                tracing::warn!(%error, "credential files changed but cannot be loaded; the previous ones stay in use");
            }
        }
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reloading({:?})", self.0.files)
    }
}

fn stamps(files: &[PathBuf]) -> Stamps {
    let stamp = |file: &PathBuf| {
        let found = std::fs::metadata(file).ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    files.iter().map(stamp).collect()
}
