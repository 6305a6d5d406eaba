//! Checks of a node's own machine. A running node includes them in its status, where its peers can read them.

use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Result;
use indicatif::HumanBytes;
use meridian_admin::{Check, Finding, HostReport, Level, Supervisor, client::DEFAULT_DIR};
use meridian_conf::Conf;
use meridian_installation::{Directory, Record, etcd::Kind};
use meridian_problems::Problem;
use meridian_relay::SPOOL_DIR;
use meridian_runtime::{
    log_queue,
    tls::{pem, publish_expiry},
    unix_ms,
};
use rustix::fs::{Access, access, statvfs};

use crate::{NodeSpec, audit, config::memory_bytes};

const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const DAY_SECONDS: i64 = 86_400;
const RENEWAL_SECONDS: i64 = 30 * DAY_SECONDS;
const DISK_BYTES_MIN: u64 = 16 << 20;
const DISK_BYTES_LOW: u64 = 1 << 30;
/// etcd exits unless it can allocate the next file of its log, which has this size.
const ETCD_BYTES_MIN: u64 = 64_000_000;

/// A reader of the log that is only busy takes less time for a line.
const LOG_BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// Nodes send their findings to each other.
const CLIENTS_MAX: usize = 20;

const NODE_CERTIFICATE: &str = "the node's certificate";

/// What is at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Roots,
    Chain,
    Secret,
    State,
}

/// Repeats the checks, so that a status request never waits for a disk. Never returns.
pub(crate) async fn monitor(spec: Arc<NodeSpec>, store: impl Fn(HostReport)) {
    let mut published = BTreeMap::new();
    loop {
        let spec = spec.clone();
        let check = move || (inspect(&spec), expiring_clients(&spec));
        if let Ok((mut report, clients)) = tokio::task::spawn_blocking(check).await {
            report.findings.extend(check_log());
            report.supervisor = supervisor(report.dir.as_deref());
            store(report);
            for name in published.keys().chain(clients.keys()) {
                publish_expiry(
                    format!("{name}/client.crt"),
                    clients.get(name).map(|ms| ms / 1_000),
                );
            }
            published = clients;
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

fn supervisor(dir: Option<&str>) -> Option<Supervisor> {
    let is_set = |name| std::env::var_os(name).is_some();
    if is_set("KUBERNETES_SERVICE_HOST") {
        Some(Supervisor::Kubernetes)
    } else {
        // A unit for another directory has a name of the operator's choice.
        (is_set("NOTIFY_SOCKET") && dir == Some(DEFAULT_DIR)).then_some(Supervisor::Systemd)
    }
}

/// The log cannot report its own failure, so the status has to.
fn check_log() -> Option<Finding> {
    if log_queue::started()?.blocked_for() < LOG_BLOCKED_AFTER {
        return None;
    }
    Some(Check::Health.warning(Problem::LogBlocked))
}

/// Checks the files and directories that `spec` names. Blocks the thread.
pub fn inspect(spec: &NodeSpec) -> HostReport {
    let mut report = HostReport {
        time_ms: unix_ms(),
        memory_bytes: Some(memory_bytes(spec)).filter(|bytes| *bytes < u64::MAX / 2),
        dir: spec.conf.node.installation.as_ref().and_then(|dir| {
            let dir: PathBuf = std::path::absolute(dir).ok()?.components().collect();
            dir.into_os_string().into_string().ok()
        }),
        ..HostReport::default()
    };
    for (key, path, contents) in paths(spec) {
        let result = match contents {
            Contents::Roots | Contents::Chain => check_certificate(&key, &path, contents).map(Some),
            Contents::Secret => check_secret(&key, &path),
            Contents::State => check_disk(&key, &path).map(Some),
        };
        report.findings.extend(result.unwrap_or_else(|error| {
            Some(Check::Configuration.error(Problem::FileUnusable {
                key,
                error: error.to_string(),
            }))
        }));
    }
    if let Some(Err(error)) = spec.conf.audit.as_ref().map(audit::check_writable) {
        let error = format!("{error:#}");
        report
            .findings
            .push(Check::Disk.warning(Problem::AuditRecordsDropped { error }));
    }
    if record_of_hub(spec).is_some_and(|record| record.is_rotating()) {
        report
            .findings
            .push(Check::Certificates.warning(Problem::RootNotRetired));
    }
    for (client, ms) in expiring_clients(spec) {
        let at = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs()),
        )
        .to_string();
        report
            .findings
            .push(Check::Certificates.warning(Problem::ClientCertificateExpiring { client, at }));
    }
    if spec.layout.site().is_some() {
        report.findings.extend(check_spool());
        let mut shared = settings(&spec.conf);
        shared.retain(|key, _| ["move.durability", "move.on_standby_loss"].contains(&key.as_str()));
        // A duration can be written in several ways.
        let home_lease = humantime::format_duration(spec.conf.moving.home_lease);
        shared.insert("move.home_lease".into(), home_lease.to_string());
        report.shared_settings = shared;
        report.free_disk_bytes = free_etcd_bytes(spec);
        // The check of the state directory usually covers the same disk.
        let is_reported = (report.findings.iter())
            .any(|finding| (finding.check, finding.level) == (Check::Disk, Level::Critical));
        if let Some(free) = report
            .free_disk_bytes
            .filter(|free| *free < ETCD_BYTES_MIN && !is_reported)
        {
            report.findings.push(Check::Disk.error(Problem::DiskFull {
                key: "etcd's disk".to_owned(),
                space: HumanBytes(free).to_string(),
            }));
        }
    }
    report
}

/// A hub needs this directory only to send a snapshot, so a fault there stops nothing else.
fn check_spool() -> Option<Finding> {
    let found = check_disk(SPOOL_DIR, Path::new(SPOOL_DIR)).ok()?;
    Some(match found.problem() {
        Some(problem) => Check::Disk.warning(Problem::SpoolUnusable {
            reason: problem.describe().text,
        }),
        None => found,
    })
}

/// Returns `None` unless the node runs a member of its site's cluster.
fn free_etcd_bytes(spec: &NodeSpec) -> Option<u64> {
    let dir = spec.conf.node.installation.as_ref()?.join("etcd");
    let stats = statvfs(dir.join(Kind::Site.name())).ok()?;
    Some(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// On a hub of an installation, returns its copy of the installation's record.
fn record_of_hub(spec: &NodeSpec) -> Option<Record> {
    spec.layout.site()?;
    let path = spec.conf.node.installation.as_ref()?;
    let (record, _) = Directory::new(path).ok()?.record().ok()?;
    Some(record)
}

/// On a hub, returns the clients that most urgently need a new certificate, with the expiry in Unix milliseconds.
fn expiring_clients(spec: &NodeSpec) -> BTreeMap<String, i64> {
    let now = unix_ms();
    let mut all: Vec<_> = record_of_hub(spec)
        .iter()
        .flat_map(|record| record.clients.expiring(now))
        .collect();
    all.sort_by_key(|(_, expiry)| expiry.abs_diff(now));
    all.into_iter().take(CLIENTS_MAX).collect()
}

/// Returns the paths to check, each with its name in messages.
fn paths(spec: &NodeSpec) -> Vec<(String, PathBuf, Contents)> {
    let mut all = Vec::new();
    for (key, value) in settings(&spec.conf) {
        let contents = match key.rsplit('.').next().unwrap_or_default() {
            "ca" | "client_ca" => Contents::Roots,
            "cert" => Contents::Chain,
            "key" | "password_file" | "token_file" => Contents::Secret,
            _ => continue,
        };
        all.push((key, value.into(), contents));
    }
    if let Some(dir) = &spec.conf.node.installation {
        for (name, file, contents) in [
            ("the installation's root", Directory::ROOT, Contents::Roots),
            (
                NODE_CERTIFICATE,
                Directory::NODE_CERTIFICATE,
                Contents::Chain,
            ),
            (Directory::NODE_KEY, Directory::NODE_KEY, Contents::Secret),
        ] {
            all.push((name.to_owned(), dir.join(file), contents));
        }
    }
    if let Some(site) = spec.layout.site() {
        all.push((
            "the state directory".to_owned(),
            site.state_dir.clone(),
            Contents::State,
        ));
    }
    all
}

/// Returns all settings whose value is a string, by dotted key.
fn settings(conf: &Conf) -> BTreeMap<String, String> {
    let mut tables = vec![(
        String::new(),
        conf.effective.parse::<toml::Table>().unwrap_or_default(),
    )];
    let mut settings = BTreeMap::new();
    while let Some((prefix, table)) = tables.pop() {
        for (key, value) in table {
            match value {
                toml::Value::Table(table) => tables.push((format!("{prefix}{key}."), table)),
                toml::Value::String(text) => drop(settings.insert(format!("{prefix}{key}"), text)),
                _ => {}
            }
        }
    }
    settings
}

fn check_certificate(key: &str, path: &Path, contents: Contents) -> Result<Finding> {
    let mut findings = Vec::new();
    for der in pem::certificates(path)? {
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
        let [from, until] = [parsed.validity().not_before, parsed.validity().not_after];
        findings.push(check_validity(
            key,
            from.timestamp(),
            until.timestamp(),
            unix_ms() / 1000,
        ));
    }
    // Report the worst result for a chain, and the best for a CA bundle, which may contain expired CAs.
    findings.sort_by_key(|finding| finding.level);
    Ok(findings.swap_remove(if contents == Contents::Chain {
        findings.len() - 1
    } else {
        0
    }))
}

/// Checks a certificate's validity period. All times are Unix seconds.
fn check_validity(key: &str, from: i64, until: i64, now: i64) -> Finding {
    let renews_itself = key == NODE_CERTIFICATE;
    let key = key.to_owned();
    let left = until - now;
    let at = humantime::format_rfc3339_seconds(
        UNIX_EPOCH + Duration::from_secs(until.max(0).unsigned_abs()),
    )
    .to_string();
    if now < from {
        Check::Certificates.error(Problem::CertificateNotValidYet { key })
    } else if left < 0 {
        Check::Certificates.error(Problem::CertificateExpired {
            key,
            at,
            renews_itself,
        })
    } else {
        // Short-lived certificates are normally renewed with a third of their lifetime left, so warn only at a quarter.
        let level = Level::Warning.when(left < RENEWAL_SECONDS.min((until - from) / 4));
        Check::Certificates.found(
            level,
            Problem::CertificateExpiring {
                key,
                at,
                renews_itself,
            },
        )
    }
}

fn check_secret(key: &str, path: &Path) -> Result<Option<Finding>> {
    let is_public = fs::metadata(path)?.permissions().mode() & 0o006 != 0;
    let key = key.to_owned();
    Ok(is_public.then(|| Check::Certificates.warning(Problem::SecretPublic { key })))
}

/// Checks that the directory `path`, which messages call `key`, is writable and has space.
pub fn check_disk(key: &str, path: &Path) -> Result<Finding> {
    // The node creates missing directories.
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
    let key = key.to_owned();
    if let Err(error) = access(existing, Access::WRITE_OK) {
        let error = error.to_string();
        return Ok(Check::Disk.error(Problem::DirectoryNotWritable { key, error }));
    }
    let stats = statvfs(existing)?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    let total = stats.f_blocks.saturating_mul(stats.f_frsize);
    let space = format!("{} of {}", HumanBytes(free), HumanBytes(total));
    if free < DISK_BYTES_MIN {
        return Ok(Check::Disk.error(Problem::DiskFull { key, space }));
    }
    let level = Level::Warning.when(free < DISK_BYTES_LOW.min(total / 10));
    Ok(Check::Disk.found(level, Problem::DiskLow { key, space }))
}

/// Checks that a stopped node could bind its ports.
pub fn check_ports_free(spec: &NodeSpec) -> Vec<Finding> {
    let check = |(key, value): (String, String)| {
        let address: SocketAddr = value.parse().ok()?;
        let tcp = || TcpListener::bind(address).map(drop);
        let udp = || UdpSocket::bind(address).map(drop);
        let bound = match key.as_str() {
            "hub.listen" | "link.listen" => udp(),
            "--port" => tcp(),
            key if key.ends_with(".dns") => tcp().and(udp()),
            key if key.ends_with(".http") || key.ends_with("listen") => tcp(),
            _ => return None,
        };
        Some(match bound {
            Ok(()) => Check::Ports.ok(format!("{address} ({key}) is free")),
            Err(error) => Check::Ports.error(Problem::PortInUse {
                key,
                address: address.to_string(),
                error: error.to_string(),
            }),
        })
    };
    let mut all = settings(&spec.conf);
    for (key, address) in [
        ("--port", spec.tcp_address()),
        ("hub.listen", spec.hub_address()),
        ("link.listen", spec.relay_address()),
    ] {
        all.extend(address.map(|address| (key.to_owned(), address.to_string())));
    }
    all.into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_rated_by_their_remaining_lifetime() {
        for (lifetime, day, level) in [
            (365, -1, Level::Critical),
            (365, 300, Level::Ok),
            (365, 340, Level::Warning),
            (365, 366, Level::Critical),
            (7, 4, Level::Ok),
            (7, 6, Level::Warning),
        ] {
            let found = check_validity(
                NODE_CERTIFICATE,
                0,
                lifetime * DAY_SECONDS,
                day * DAY_SECONDS,
            );
            assert_eq!(found.level, level, "day {day} of {lifetime}");
        }
    }
}
