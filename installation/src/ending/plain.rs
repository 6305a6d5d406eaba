//! Writes the script that starts a machine's managed etcd member as plain etcd, after `meridian leave --all`.
//!
//! The plain etcd takes over the port and the certificates of the machine's gateway, so the gateway's clients keep working.

use std::path::Path;

use anyhow::{Context, Result};
use meridian_conf::{Conf, ServerTls};
use meridian_runtime::tls::pem;
use rcgen::SerialNumber;

use super::clients::{checked_tls, trusted_cas, uses_record};
use crate::{
    clients::DAY_MS,
    directory::{CERTIFICATE, Directory},
    disk::blocking,
    duties::Driver,
    etcd::{files::DATA, find_etcd, minor},
    keys::{Key, split_certificates},
    record::Record,
};

/// The file in a machine's directory that starts its member as plain etcd.
pub const PLAIN_ETCD_SCRIPT: &str = "run-etcd";

/// The CAs of the clients of plain etcd.
const CLIENT_CAS: &str = "etcd-clients-ca.crt";

/// The revoked certificates of those clients.
const CLIENT_CRL: &str = "etcd-clients.crl";

/// Nothing renews the machine's certificate any more, so its last certificate is valid for this many days longer than usual.
const CERTIFICATE_DAYS: i64 = 3_650;

/// Writes the script and its files. Returns the command that runs it, unless the site's etcd is external.
pub(super) async fn prepare(driver: &Driver, conf: &Conf) -> Result<Option<String>> {
    let Some(launch) = driver.site_launch() else {
        return Ok(None);
    };
    let local = &driver.local;
    let dir = &local.dir;
    let binary = find_etcd(launch.binary.as_deref()).await?;
    blocking(|| {
        let issued = local.now() + CERTIFICATE_DAYS * DAY_MS;
        dir.write(CERTIFICATE, dir.certify(&local.get(), &local.me, issued)?)?;

        let mut words = vec![binary.path.display().to_string()];
        words.extend(client_flags(dir, conf, &local.get(), local.now())?);
        let data = launch.dir.join(launch.kind.name()).join(DATA);
        words.extend(launch.plain_arguments(minor(&binary.version).unwrap_or_default(), &data));
        let words: Vec<_> = words.iter().map(|word| quote(word)).collect();
        let script = format!(
            "#!/bin/sh\n# Starts the etcd member of {}. It needs etcd {}, or a later patch release.\nexec {}\n",
            local.me.id(),
            binary.version,
            words.join(" \\\n    ")
        );
        dir.write(PLAIN_ETCD_SCRIPT, script)?;
        let path = dir.path(PLAIN_ETCD_SCRIPT).display().to_string();
        Ok(Some(format!("sh {}", quote(&path))))
    })
}

/// Returns the flags for a client port like that of the gateway.
fn client_flags(dir: &Directory, conf: &Conf, record: &Record, now: i64) -> Result<Vec<String>> {
    let gateway = conf.gateway.as_ref().context("it has no gateway")?;
    let etcd = gateway.etcd.as_ref().context("it serves no etcd clients")?;
    let scheme = if etcd.port.tls.is_some() {
        "https"
    } else {
        "http"
    };
    let advertised = etcd
        .advertise
        .urls(etcd.port.listen, etcd.port.tls.as_ref());
    let mut flags = vec![
        format!("--listen-client-urls={scheme}://{}", etcd.port.listen),
        format!("--advertise-client-urls={}", advertised.join(",")),
    ];
    let Some(tls) = &etcd.port.tls else {
        return Ok(flags);
    };
    for (flag, file, copy) in [
        ("cert-file", &tls.identity.cert, "etcd-server.crt"),
        ("key-file", &tls.identity.key, "etcd-server.key"),
    ] {
        let contents =
            std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let plain = meridian_runtime::tls::pem::normalize(&contents);
        // Unlike the gateway, etcd reads no file with a byte-order mark or with indented lines.
        let mut file = file.clone();
        if plain.trim_end().as_bytes() != contents.trim_ascii_end() {
            dir.write(copy, plain)?;
            file = dir.path(copy);
        }
        flags.push(format!("--{flag}={}", file.display()));
    }
    if let Some(tls) = checked_tls(conf) {
        dir.write(CLIENT_CAS, trusted_clients(dir, tls, record, now)?)?;
        let file = dir.path(CLIENT_CAS);
        flags.push(format!("--trusted-ca-file={}", file.display()));
        if gateway.auth.client_cert_auth {
            flags.push("--client-cert-auth".to_owned());
        }
        if let Some(lists) = &tls.client_crl {
            dir.write(CLIENT_CRL, merged_revocations(lists)?)?;
            flags.push(format!(
                "--client-crl-file={}",
                dir.path(CLIENT_CRL).display()
            ));
        }
    }
    Ok(flags)
}

/// Returns the clients' CAs, followed by etcd's own certificate. etcd serves JSON by calling itself with that certificate,
/// so it must trust that certificate too.
fn trusted_clients(dir: &Directory, tls: &ServerTls, record: &Record, now: i64) -> Result<String> {
    let read = |path: &Path| {
        std::fs::read(path)
            .map(|bytes| meridian_runtime::tls::pem::normalize(&bytes))
            .with_context(|| format!("cannot read {}", path.display()))
    };
    let cas = match &tls.client_ca {
        Some(ca) if !uses_record(dir, tls) => read(ca)?,
        Some(_) | None => trusted_cas(record, now)?,
    };
    let chain = read(&tls.identity.cert)?;
    let own = split_certificates(&chain).next().unwrap_or_default();
    Ok(format!("{cas}\n{own}"))
}

/// Returns one list with the serial numbers of all lists in a PEM file. etcd reads only one list, in DER.
fn merged_revocations(file: &Path) -> Result<Vec<u8>> {
    let mut serials = Vec::new();
    for der in pem::revocation_lists(file)? {
        let (_, list) = x509_parser::parse_x509_crl(&der)
            .with_context(|| format!("{} has a malformed revocation list", file.display()))?;
        let revoked = list.iter_revoked_certificates();
        serials.extend(revoked.map(|entry| SerialNumber::from_slice(entry.raw_serial())));
    }
    Key::generate()?.revocation_list(serials.into_iter())
}

/// Makes `word` one word for the shell.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.,:=@".contains(c);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
