//! Writes the script that starts a machine's managed etcd member as plain etcd, after `meridian leave --all`.
//!
//! The plain etcd takes over the port and the certificates of the machine's gateway, so the gateway's clients keep working.

use std::path::Path;

use anyhow::{Context, Result};
use meridian_conf::{ClientAuth, Conf, ServerTls};

use crate::{
    clients::DAY_MS,
    directory::{CERTIFICATE, Directory},
    disk::blocking,
    duties::Driver,
    etcd::{api::minor, files::DATA, find_etcd},
    keys::split_certificates,
};

/// The file in a machine's directory that starts its member as plain etcd.
pub const PLAIN_ETCD_SCRIPT: &str = "run-etcd";

/// The CAs of the clients of plain etcd.
const CLIENT_CAS: &str = "etcd-clients-ca.crt";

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
        words.extend(client_flags(dir, conf)?);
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
fn client_flags(dir: &Directory, conf: &Conf) -> Result<Vec<String>> {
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
    flags.push(format!("--cert-file={}", tls.identity.cert.display()));
    flags.push(format!("--key-file={}", tls.identity.key.display()));
    // Configure a client CA only if certificates were required before. With a CA, etcd demands a certificate from every
    // client, which would lock out the clients that have only a password.
    let has_certificate_users = gateway.auth.client_cert_auth;
    let needs_certificates = has_certificate_users || tls.client_auth == Some(ClientAuth::Required);
    if needs_certificates && let Some(ca) = &tls.client_ca {
        dir.write(CLIENT_CAS, trusted_clients(ca, tls)?)?;
        let file = dir.path(CLIENT_CAS);
        flags.push(format!("--trusted-ca-file={}", file.display()));
        if has_certificate_users {
            flags.push("--client-cert-auth".to_owned());
        }
    }
    Ok(flags)
}

/// Returns the clients' CAs, followed by etcd's own certificate. etcd serves JSON by calling itself with that certificate,
/// so it must trust that certificate too.
fn trusted_clients(ca: &Path, tls: &ServerTls) -> Result<String> {
    let read = |path: &Path| {
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let chain = read(&tls.identity.cert)?;
    let own = split_certificates(&chain).next().unwrap_or_default();
    Ok(format!("{}\n{own}", read(ca)?))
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
