//! Reports when the certificates in use expire, as a metric and as a warning.
//!
//! Every [`super::Reloading`] registers itself here, so a new port or client is covered automatically.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Weak,
};

use parking_lot::Mutex;
use x509_parser::time::ASN1Time;

use super::{SYSTEM_AUTHORITIES, pem};

const METRIC: &str = "meridian_certificate_expiry_timestamp_seconds";
const DAY_SECONDS: i64 = 86_400;
const WARNING_DAYS: i64 = 30;

/// For each file, the earliest expiry of its certificates.
pub(super) type Expiries = Vec<(PathBuf, ASN1Time)>;

/// A holder of loaded certificates.
pub(super) trait Source: Send + Sync {
    /// Reloads changed files and returns the expiries of the certificates in use.
    fn expiries(&self) -> Expiries;
}

static SOURCES: Mutex<Vec<Weak<dyn Source>>> = Mutex::new(Vec::new());

pub(super) fn register(source: Weak<dyn Source>) {
    let mut sources = SOURCES.lock();
    sources.retain(|source| source.strong_count() > 0);
    sources.push(source);
}

/// Reads the expiries. Skips files without certificates, and the system's CA bundle, which nearly
/// always contains an expired one.
pub(super) fn read(files: &[PathBuf]) -> Expiries {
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

/// Updates the metric, and warns once a day per file.
#[derive(Default)]
pub(crate) struct Monitor {
    /// The days that were left at the previous check.
    days_left: BTreeMap<PathBuf, i64>,
}

impl Monitor {
    pub(crate) fn check(&mut self) {
        metrics::describe_gauge!(
            METRIC,
            "Unix time of the earliest expiry among the certificates loaded from a file"
        );
        let sources: Vec<_> = SOURCES.lock().iter().filter_map(Weak::upgrade).collect();
        let mut expiries: Expiries = sources
            .iter()
            .flat_map(|source| source.expiries())
            .collect();
        expiries.sort();
        expiries.dedup_by(|later, earlier| later.0 == earlier.0);
        let now = ASN1Time::now().timestamp();
        for (path, expiry) in expiries {
            let file = path.display().to_string();
            metrics::gauge!(METRIC, "file" => file.clone()).set(expiry.timestamp() as f64);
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
