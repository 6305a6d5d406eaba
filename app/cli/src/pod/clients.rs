//! Keeps a client's credentials in a Secret, with the keys that cert-manager uses.
//!
//! Only a site issues certificates. A region without one has a copy of the Secret. If renewals keep the key, the site
//! publishes each certificate in the record, and that region's gateways put it into their copy.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use meridian_installation::{Clients, Directory, HubRequest, Key};
use meridian_runtime::tls::pem::parse_certificate;
use meridian_runtime::{tls::fingerprint, unix_ms};

use super::{
    api::{Api, Secret},
    values::WantedClient,
};
use crate::setup::record_at_home;

const DAY_MS: i64 = 86_400_000;

#[derive(Debug, PartialEq, Eq)]
enum Validity {
    Current,
    /// There is no valid certificate, or it has less than a third of its time left.
    Due,
    /// The same for a certificate that is listed, and whose key stays.
    DueWithSameKey,
    Revoked,
}

pub(super) async fn reconcile(dir: &Directory, api: &Api, client: &WantedClient) -> Result<()> {
    let mut secret = api.secret_in(&client.namespace, &client.secret).await?;
    let id = secret.get("tls.crt").and_then(id_of);
    let (mut record, _) = dir.record()?;
    if validity(client, id.as_deref(), &record.clients, unix_ms()) != Validity::Current {
        record = record_at_home(dir, Duration::ZERO).await?;
    }
    match validity(client, id.as_deref(), &record.clients, unix_ms()) {
        Validity::Current => {}
        Validity::Due => issue(dir, api, client, &mut secret, Key::generate()?).await?,
        Validity::DueWithSameKey => {
            let key = key_of(&secret).or_else(|_| Key::generate())?;
            issue(dir, api, client, &mut secret, key).await?;
        }
        // A thief may still be able to read the Secret.
        Validity::Revoked => bail!(
            "its certificate was revoked. For a new one, remove tls.crt from the Secret {}/{}",
            client.namespace,
            client.secret
        ),
    }
    secret.set("ca.crt", dir.read(Directory::ROOT)?);
    api.store(&mut secret).await
}

/// Puts the newest certificate for its key into the copy of a client's Secret.
pub(super) async fn update_copy(dir: &Directory, api: &Api, client: &WantedClient) -> Result<()> {
    let mut secret = api.secret_in(&client.namespace, &client.secret).await?;
    let advice = format!(
        "Set clients.{}.keepKey=true in a site's release, and copy its Secret to {}/{}",
        client.name, client.namespace, client.secret
    );
    let key = key_of(&secret).with_context(|| format!("the Secret has no usable key. {advice}"))?;
    let (record, _) = dir.record()?;
    let newest = record.clients.newest_for(&key.public());
    let pem = newest.and_then(|certificate| certificate.pem.clone());
    let pem = pem.with_context(|| format!("no site renews its certificate. {advice}"))?;
    secret.set("tls.crt", pem);
    secret.set("ca.crt", dir.read(Directory::ROOT)?);
    api.store(&mut secret).await
}

fn key_of(secret: &Secret) -> Result<Key> {
    Key::from_pem(secret.get("tls.key").context("tls.key is missing")?)
}

async fn issue(
    dir: &Directory,
    api: &Api,
    client: &WantedClient,
    secret: &mut Secret,
    key: Key,
) -> Result<()> {
    let (certificate, mut entry) = dir.certify_client(&key.public(), &client.name, client.days)?;
    if client.keep_key {
        for listed in entry.certificates.values_mut() {
            listed.pem = Some(certificate.clone());
        }
    }
    let id = id_of(&certificate).context("the certificate is malformed")?;
    secret.set("tls.crt", certificate);
    secret.set("tls.key", key.to_pem());
    api.check_writable(secret).await?;
    let reply = dir
        .call(&HubRequest::AddClients(entry), Duration::ZERO)
        .await?;
    ensure!(
        reply
            .record
            .is_some_and(|record| record.clients.certificates.contains_key(&id)),
        "this machine has missed a revocation of that name"
    );
    tracing::info!(
        name = client.name,
        days = client.days,
        "client certificate issued"
    );
    Ok(())
}

fn id_of(pem: &str) -> Option<String> {
    fingerprint(&parse_certificate(pem).ok()?)
}

/// `id` is that of the certificate in the Secret.
fn validity(client: &WantedClient, id: Option<&str>, listed: &Clients, now_ms: i64) -> Validity {
    let margin = i64::from(client.days) * DAY_MS / 3;
    match id.map(|id| listed.certificates.get(id)) {
        Some(Some(certificate)) if certificate.name == client.name => {
            let lasts = certificate.expires > now_ms + margin;
            match (client.keep_key, lasts) {
                (false, true) => Validity::Current,
                (false, false) => Validity::Due,
                (true, true) if certificate.pem.is_some() => Validity::Current,
                (true, _) => Validity::DueWithSameKey,
            }
        }
        Some(None) if listed.revoked.contains_key(&client.name) => Validity::Revoked,
        Some(_) | None => Validity::Due,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Validity::*, *};

    #[test]
    fn certificate_is_renewed_before_it_expires_but_not_after_a_revocation() {
        let listed = json!({
            "certificates": {
                "new": { "name": "app", "expires": 90 * DAY_MS, "days": 90, "ca": "", "after": 1 },
                "published": { "name": "app", "expires": 90 * DAY_MS, "days": 90, "ca": "", "after": 1, "pem": "" },
            },
            "revoked": { "app": { "time": 1, "until": 0 } },
        });
        let listed = serde_json::from_value(listed).unwrap();
        for (name, keep_key, id, day, expected) in [
            ("app", false, Some("new"), 59, Current),
            ("app", false, Some("new"), 61, Due),
            ("app", false, Some("old"), 0, Revoked),
            ("app", false, None, 0, Due),
            ("other", false, Some("new"), 0, Due),
            ("other", false, Some("foreign"), 0, Due),
            ("app", true, Some("published"), 59, Current),
            ("app", true, Some("published"), 61, DueWithSameKey),
            ("app", true, Some("new"), 0, DueWithSameKey),
            ("app", true, Some("old"), 0, Revoked),
            ("other", true, Some("published"), 0, Due),
        ] {
            let client = WantedClient {
                name: name.to_owned(),
                namespace: String::new(),
                secret: String::new(),
                days: 90,
                keep_key,
            };
            assert_eq!(
                validity(&client, id, &listed, day * DAY_MS),
                expected,
                "{name}, {id:?}, {day}"
            );
        }
    }
}
