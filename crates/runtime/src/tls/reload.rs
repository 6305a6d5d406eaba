//! Reloads credentials when their files change, and reports certificates that are about to expire.
//!
//! The files are checked when the value is requested, at most once per [`RELOAD_INTERVAL`], and periodically
//! by the [`ExpiryMonitor`].

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use parking_lot::{Mutex, MutexGuard};
use x509_parser::time::ASN1Time;

use super::pem::{self, SYSTEM_AUTHORITIES, TlsError};
use crate::text::entries;

crate::declare_metrics! {
    /// Unix time of the earliest expiry among the certificates that are loaded from a file. Hubs add `NAME/client.crt` for clients that are due.
    Gauge EXPIRY = "meridian_certificate_expiry_timestamp_seconds" { file };
}

const DAY_SECONDS: i64 = 86_400;
const WARNING_DAYS: i64 = 30;

pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

type Loader<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

/// A value that is reloaded when its files change.
pub struct Reloading<T>(Arc<Shared<T>>);

struct Shared<T> {
    files: Vec<PathBuf>,
    load: Loader<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    /// The expiries of the certificates in `value`. The files may already contain newer certificates.
    expiries: Expiries,
    /// The stamps at the last attempt to load, successful or not.
    loaded_stamps: Stamps,
    /// Whether that attempt failed. It is then retried, because the cause may lie outside the files.
    load_failed: bool,
    checked_at: Instant,
}

/// The modification time and length of each file that can be opened.
type Stamps = Vec<Option<(SystemTime, u64)>>;

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Calls `load` now and whenever one of `files` changes. After a later error, it logs a warning, keeps
    /// the previous value and retries at each check.
    pub fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let loaded_stamps = stamps(&files);
        let state = State {
            value: Arc::new(load()?),
            expiries: read_expiries(&files),
            loaded_stamps,
            load_failed: false,
            checked_at: Instant::now(),
        };
        let shared = Arc::new(Shared {
            files,
            load: Box::new(load),
            state: Mutex::new(state),
        });
        register(Arc::<Shared<T>>::downgrade(&shared));
        Ok(Self(shared))
    }

    /// Returns the value. It reflects a change of the files within two seconds.
    pub fn current(&self) -> Arc<T> {
        self.current_at(Instant::now())
    }

    pub(super) fn current_at(&self, now: Instant) -> Arc<T> {
        self.0.refresh(now).value.clone()
    }

    /// Reads a list of credentials, with one on each line. `format` says how to write a line.
    ///
    /// Only the first reading fails. Later, a line that `parse` refuses is left out, and a file that cannot be read has no
    /// entries. Keeping the previous list would keep the credentials that the same edit has revoked.
    pub fn list<E: 'static>(
        file: &Path,
        parse: fn(&str) -> Option<E>,
        format: &'static str,
    ) -> Result<Self, TlsError>
    where
        T: FromIterator<E>,
    {
        let file = file.to_owned();
        let is_first = AtomicBool::new(true);
        Self::new(vec![file.clone()], move || {
            let read = crate::text::read(&file);
            let text = read.as_deref().unwrap_or_default();
            let mut lines = text.lines();
            let bad = lines.position(|line| entries(line).any(|entry| parse(entry).is_none()));
            let problem = match &read {
                Ok(_) => bad.map(|index| format!("line {} is not valid", index + 1)),
                Err(error) => Some(error.to_string()),
            };
            let error = problem.map(|problem| TlsError::new(&file, problem, format));
            match (error, is_first.swap(false, Ordering::Relaxed)) {
                (Some(error), true) => return Err(error),
                (Some(error), false) => {
                    tracing::warn!(%error, "a list of credentials changed; only its valid lines stay in use");
                }
                (None, _) => {}
            }
            Ok(entries(text).filter_map(parse).collect())
        })
    }
}

impl<T: Send + Sync> CertificateSource for Shared<T> {
    fn expiries(&self) -> Expiries {
        self.refresh(Instant::now()).expiries.clone()
    }

    fn reload(&self, only_with: Option<&Path>) {
        if only_with.is_some_and(|file| self.files.iter().all(|own| own != file)) {
            return;
        }
        let mut state = self.state.lock();
        state.loaded_stamps.clear();
        self.reload_if_changed(&mut state);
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
        let changed = stamps != state.loaded_stamps;
        if !changed && !state.load_failed {
            return;
        }
        // The stamps were taken before loading, so the next check detects a change made during the load.
        state.loaded_stamps = stamps;
        let loaded = (self.load)();
        state.load_failed = loaded.is_err();
        match loaded {
            Ok(value) => {
                state.value = Arc::new(value);
                state.expiries = read_expiries(&self.files);
                let files: Vec<_> = self
                    .files
                    .iter()
                    .map(|file| file.to_string_lossy())
                    .collect();
                tracing::info!(files = files.join(","), "credential files reloaded");
            }
            Err(error) if changed => {
                tracing::warn!(%error, "credential files changed but cannot be loaded; the previous ones stay in use");
            }
            Err(error) => tracing::debug!(%error, "credential files still cannot be loaded"),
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
        // Opening a pipe could block.
        if found.is_file() {
            std::fs::File::open(file).ok()?;
        }
        Some((found.modified().ok()?, found.len()))
    };
    files.iter().map(stamp).collect()
}

/// For each file, the earliest expiry of its certificates.
type Expiries = Vec<(PathBuf, ASN1Time)>;

/// A holder of loaded certificates.
trait CertificateSource: Send + Sync {
    /// Reloads changed files and returns the expiries of the certificates in use.
    fn expiries(&self) -> Expiries;

    /// Reloads the files, even if their sizes and modification times are the same. With `only_with`, that must be one of them.
    fn reload(&self, only_with: Option<&Path>);
}

static SOURCES: Mutex<Vec<Weak<dyn CertificateSource>>> = Mutex::new(Vec::new());

fn register(source: Weak<dyn CertificateSource>) {
    let mut sources = SOURCES.lock();
    sources.retain(|source| source.strong_count() > 0);
    sources.push(source);
}

fn sources() -> Vec<Arc<dyn CertificateSource>> {
    SOURCES.lock().iter().filter_map(Weak::upgrade).collect()
}

pub(crate) fn reload_all() {
    for source in sources() {
        source.reload(None);
    }
}

/// Reloads every value that depends on `file` now, for a change that must not wait for the next check. Blocks.
pub fn reload_file(file: &Path) {
    for source in sources() {
        source.reload(Some(file));
    }
}

/// Reads the expiries. Skips files without certificates, and the system's CA bundle, which nearly
/// always contains an expired one.
fn read_expiries(files: &[PathBuf]) -> Expiries {
    let earliest = |file: &PathBuf| {
        let certificates = pem::certificates(file).ok()?;
        let parsed = certificates
            .iter()
            .flat_map(|der| x509_parser::parse_x509_certificate(der));
        let expiry = parsed
            .map(|(_, parsed)| parsed.validity().not_after)
            .min()?;
        Some((file.clone(), expiry))
    };
    let system = SYSTEM_AUTHORITIES.map(Path::new);
    let own = files
        .iter()
        .filter(|file| !system.contains(&file.as_path()));
    own.filter_map(earliest).collect()
}

/// Sets the metric for `file` to a Unix time in seconds. `None` triggers no alert.
pub fn publish_expiry(file: String, time: Option<i64>) {
    metrics::gauge!(EXPIRY, "file" => file).set(time.map_or(f64::NAN, |time| time as f64));
}

/// Updates the metric, and warns once a day per file.
#[derive(Default)]
pub(crate) struct ExpiryMonitor {
    /// The days that were left at the previous check.
    days_left: BTreeMap<PathBuf, i64>,
}

impl ExpiryMonitor {
    pub(crate) fn check(&mut self) {
        let mut expiries: Expiries = sources()
            .iter()
            .flat_map(|source| source.expiries())
            .collect();
        expiries.sort();
        expiries.dedup_by(|later, earlier| later.0 == earlier.0);
        let now = ASN1Time::now().timestamp();
        for (path, expiry) in expiries {
            let file = path.display().to_string();
            publish_expiry(file.clone(), Some(expiry.timestamp()));
            let days_left = (expiry.timestamp() - now).div_euclid(DAY_SECONDS);
            if self.days_left.insert(path, days_left) == Some(days_left) {
                continue;
            }
            if days_left < 0 {
                tracing::error!(file, %expiry, "certificate has expired; replace the file");
            } else if days_left < WARNING_DAYS {
                tracing::warn!(file, %expiry, days_left, "certificate expires soon; replace the file");
            }
        }
    }
}
