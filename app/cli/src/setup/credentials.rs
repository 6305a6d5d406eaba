//! `meridian credentials`: the certificates of clients, and the root that they trust.

use std::{
    fs,
    os::unix::fs::{MetadataExt, lchown},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use meridian_advice::Advice;
use meridian_conf::HIDDEN;
use meridian_installation::{
    Clients, Directory, HubRequest, Key, Machine, Record, Refusal, RequestedKey, Role,
    SettingsRequest, Summary,
};
use meridian_runtime::unix_ms;
use meridian_standby::bootstrap::bundled_program;
use serde_json::json;

use super::{HUB_TIMEOUT, token::date, wait_for_machines};
use crate::command::{report, show_warning};

/// A certificate is also issued while there is no home.
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
#[group(skip)]
#[command(group = ArgGroup::new("action").conflicts_with_all(["out", "region", "days", "csr"]))]
pub(crate) struct Options {
    /// The client's name, which becomes the certificate's common name
    #[arg(required_unless_present_any = ["list", "rotate_root", "retire_root"])]
    name: Option<String>,
    /// The new directory for the files [default: the client's name]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// A region whose gateways the client uses (repeatable) [default: this machine's]
    #[arg(long)]
    region: Vec<String>,
    /// Validity period
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(Clients::DAYS_MAX)))]
    days: u32,
    /// Certify the key in this signing request (PEM), instead of creating one
    #[arg(long, value_name = "FILE")]
    csr: Option<PathBuf>,
    /// Revoke all certificates with this name, and close their connections. The name can get new ones
    #[arg(long, group = "action")]
    revoke: bool,
    /// List the clients, and when their certificates expire
    #[arg(long, group = "action", conflicts_with = "name")]
    list: bool,
    /// Create a new root CA, for clients to trust besides the old one, and a new key for the archive. The etcd members restart
    #[arg(long, group = "action", conflicts_with = "name")]
    rotate_root: bool,
    /// Stop using the old root. Clients that lack the new one can no longer connect
    #[arg(long, group = "action", conflicts_with = "name")]
    retire_root: bool,
}

pub(super) async fn run(dir: &Directory, options: &Options) -> Result<()> {
    ensure!(
        dir.record()?.1.role == Role::Site,
        "only a machine with the role site has a CA. Run the command there"
    );
    ensure!(dir.departure().is_none(), Refusal::Removed);
    match &options.name {
        Some(name) if options.revoke => revoke(dir, name).await,
        Some(name) => issue(dir, name, options).await,
        None if options.rotate_root => rotate_root(dir).await,
        None if options.retire_root => retire_root(dir).await,
        None => list(dir).await,
    }
}

async fn issue(dir: &Directory, name: &str, options: &Options) -> Result<()> {
    meridian_conf::check_name(name).or_else(|problem| bail!("the name {problem}"))?;
    let (record, me) = dir.record()?;
    let endpoints = if options.region.is_empty() {
        endpoints(dir, &record, &[me.region])?
    } else {
        endpoints(dir, &record, &options.region)?
    };
    let out = Directory::new(options.out.as_deref().unwrap_or(name.as_ref()))?;
    let [ca, cert, key, env] =
        ["ca.crt", "client.crt", "client.key", "env"].map(|file| out.path(file));
    ensure!(
        [&ca, &cert, &env].iter().all(|file| !file.exists())
            && (options.csr.is_some() || !key.exists()),
        "{} has credentials or a file named env, which would be lost. Choose another --out",
        out.path("").display()
    );
    let days = options.days;
    let mut private = None;
    let (certificate, entry) = match &options.csr {
        Some(file) => {
            let read = || RequestedKey::from_pem(&fs::read(file)?);
            let requested =
                read().with_context(|| format!("cannot use --csr {}", file.display()))?;
            dir.certify_client(&requested, name, days)?
        }
        None => dir.certify_client(&private.insert(Key::generate()?).public(), name, days)?,
    };
    fs::create_dir_all(out.path("")).context("cannot create the directory of --out")?;
    add_to_list(dir, &record, entry).await?;
    let files = [("CACERT", &ca), ("CERT", &cert), ("KEY", &key)];
    let quoted =
        |path: &std::path::Path| format!("'{}'", path.display().to_string().replace('\'', "'\\''"));
    let mut script = format!("export ETCDCTL_ENDPOINTS='{}'\n", endpoints.join(","));
    script.extend(files.map(|(name, path)| format!("export ETCDCTL_{name}={}\n", quoted(path))));
    if let Some(tools) = bundled_program("etcdctl")
        .as_ref()
        .and_then(|program| program.parent())
    {
        script += &format!("export PATH=\"$PATH\":{}\n", quoted(tools));
    }
    out.write("env", script)?;
    out.write("client.crt", &certificate)?;
    let written = match &private {
        Some(private) => {
            out.write("client.key", private.to_pem())?;
            "ca.crt, client.crt, client.key and env"
        }
        None => "ca.crt, client.crt and env, which expects the key in client.key,",
    };
    out.write("ca.crt", dir.read(Directory::ROOT)?)?;
    report(
        &format!(
            "Wrote {written} to {}. They are valid for {days} days.\nEndpoints: {}\nFor etcdctl, run: . {}",
            out.path("").display(),
            endpoints.join(","),
            env.display()
        ),
        json!({
            "endpoints": endpoints, "ca": ca, "cert": cert, "key": key, "env": env,
            "pem": { "ca": out.read("ca.crt")?, "cert": certificate, "key": private.map(|key| key.to_pem()) },
        }),
    );
    Ok(())
}

/// Adds a new certificate to the record, or leaves that to this machine's node.
async fn add_to_list(dir: &Directory, record: &Record, new: Clients) -> Result<()> {
    let request = HubRequest::AddClients(new.clone());
    match tokio::time::timeout(LISTING_TIMEOUT, dir.call(&request, Duration::ZERO)).await {
        Ok(Ok(reply)) => {
            let listed = reply
                .record
                .context("the site sent no record")?
                .clients
                .certificates;
            ensure!(
                new.certificates
                    .keys()
                    .all(|serial| listed.contains_key(serial)),
                "this machine has missed a revocation of that name. Start its node, and repeat the command"
            );
            return Ok(());
        }
        Ok(Err(refusal @ (Refusal::Rejected(_) | Refusal::Removed))) => bail!(refusal),
        // The installation has not started yet.
        _ if record.version == 0 => {}
        _ => show_warning(
            "the home does not respond. This machine's node lists the certificate later. Until then, it is refused if its \
                 name was revoked before, or if this machine is removed",
        ),
    }
    let file = dir.keep_unlisted(&new)?;
    if rustix::process::geteuid().is_root() {
        lchown(file, Some(fs::metadata(dir.path(""))?.uid()), None)?;
    }
    Ok(())
}

fn endpoints(dir: &Directory, record: &Record, regions: &[String]) -> Result<Vec<String>> {
    let mut endpoints = Vec::new();
    for region in regions {
        let serves =
            |machine: &&Machine| machine.region == *region && machine.role != Role::Witness;
        let mut gateways: Vec<_> = record.machines.iter().filter(serves).collect();
        // A client must get the same keys at all its endpoints.
        if gateways
            .iter()
            .any(|gateway| gateway.grant.prefixes.is_empty())
        {
            gateways.retain(|gateway| gateway.grant.prefixes.is_empty());
        }
        ensure!(
            !gateways.is_empty(),
            "--region {region} has no gateway. `{}` lists the machines",
            Advice::Status
        );
        for gateway in gateways {
            // The gateways behind a load balancer come and go.
            let granted = gateway
                .grant
                .hosts
                .first()
                .and_then(|host| host.parse().ok());
            let host = granted.unwrap_or_else(|| gateway.host.clone());
            let url = format!(
                "{}://{}",
                dir.client_scheme(gateway)?,
                host.with_port(gateway.client_port)
            );
            if !endpoints.contains(&url) {
                endpoints.push(url);
            }
        }
    }
    Ok(endpoints)
}

async fn list(dir: &Directory) -> Result<()> {
    let record = match dir
        .call(&HubRequest::FETCH, Duration::ZERO)
        .await
        .map(|reply| reply.record)
    {
        Ok(Some(record)) => record,
        Ok(None) | Err(_) => {
            show_warning("no site responds, so this list may be outdated");
            dir.record()?.0
        }
    };
    if record.client_cas.iter().any(|ca| !ca.is_listed()) {
        show_warning(
            "certificates from your own CA are not listed. They can be revoked by name too",
        );
    }
    let clients = dir.known_clients(record)?;
    let revoked = clients
        .revoked
        .iter()
        .map(|(name, revocation)| (name, revocation.time, "revoked"));
    let issued = clients.certificates.values().map(|certificate| {
        (
            &certificate.name,
            certificate.expires,
            if certificate.expires > unix_ms() {
                "valid"
            } else {
                "expired"
            },
        )
    });
    let mut rows: Vec<_> = revoked.chain(issued).collect();
    rows.sort();
    let mut text = format!("{:<24} {:<8} VALID UNTIL", "NAME", "STATE");
    let mut described = Vec::new();
    for (name, end, state) in rows {
        let end = date(end).unwrap_or_default();
        text += &format!("\n{name:<24} {state:<8} {end}");
        described.push(json!({ "name": name, "state": state, "valid_until": end }));
    }
    report(&text, json!({ "clients": described }));
    Ok(())
}

async fn revoke(dir: &Directory, name: &str) -> Result<()> {
    let was_listed = dir.record()?.0.lists_client(name);
    let record = change(dir, HubRequest::RevokeClient(name.to_owned())).await?;
    if !was_listed {
        show_warning("no listed certificate has this name, so check its spelling");
    }
    if record.allows_password_clients {
        show_warning(
            "clients can also connect without a certificate. Change this one's etcd password, if it has one",
        );
    }
    for setting in settings(dir).await.allowing_plaintext() {
        show_warning(&format!(
            "{setting} lets clients connect without a certificate, so this does not keep {name} out. Unset it, or change the client's password"
        ));
    }
    report(
        &format!(
            "Revoked the certificates of {name}. Their open connections close within two seconds."
        ),
        json!({ "revoked": name }),
    );
    Ok(())
}

async fn rotate_root(dir: &Directory) -> Result<()> {
    let record = change(dir, HubRequest::RotateRoot).await?;
    let steps = rotation_steps(dir, &record, &operators_secrets(dir).await).join("\n");
    show_roots(
        dir,
        &record,
        &format!("has the old and the new root.\n{steps}"),
    )
}

/// Returns what the operator does after a rotation has begun. `secrets` is the result of [`operators_secrets`].
pub(super) fn rotation_steps(dir: &Directory, record: &Record, secrets: &[String]) -> Vec<String> {
    let mut steps = Vec::new();
    let key = dir.path(Directory::ARCHIVE_KEY);
    if secrets.iter().any(|name| name == "archive.key_file") {
        steps.push(format!(
            "Replace your key of the archive first: `{}`, with new values.",
            Advice::ConfigSetTo(&"archive.url=URL archive.key_file=FILE")
        ));
    } else if key.exists() {
        steps.push(format!(
            "Copy {} to its safe place again: it has a new key, without which later backups cannot be restored.",
            key.display()
        ));
    }
    if !record.endorsement.is_empty() {
        steps.push("Let your own CA certify the new root: repeat your init command with --issuer-cert and --issuer-key.".to_owned());
        steps.push(
            "Clients that trust your own CA accept the old root even after it is retired, because your CA has certified \
             it. If its key has leaked, let them trust only Meridian's ca.crt, or replace your CA."
                .to_owned(),
        );
    }
    steps.push(format!(
        "Give {} to all clients, and replace any reusable tokens. Then run `{credentials_retire_root}`.",
        dir.path(Directory::ROOT).display(), credentials_retire_root = Advice::CredentialsRetireRoot
    ));
    steps
}

/// Returns the names of the settings that are files or secrets.
pub(super) async fn operators_secrets(dir: &Directory) -> Vec<String> {
    let hidden = settings(dir)
        .await
        .values
        .into_iter()
        .filter(|(_, value)| value.contains(HIDDEN));
    hidden.map(|(name, _)| name).collect()
}

/// Empty if no hub responds.
async fn settings(dir: &Directory) -> Summary {
    let request = HubRequest::Settings(SettingsRequest::Show);
    let reply = dir.call(&request, Duration::ZERO).await.ok();
    reply.and_then(|reply| reply.summary).unwrap_or_default()
}

async fn retire_root(dir: &Directory) -> Result<()> {
    let record = change(dir, HubRequest::RetireRoot(dir.newest_root()?)).await?;
    if !record.invitations.is_empty() {
        show_warning(&format!(
            "`join` refuses the tokens from before the rotation, because they name the old root. But the sites still accept \
             their secrets, so revoke them. `{}` lists them",
            Advice::TokenList
        ));
    }
    show_roots(
        dir,
        &record,
        "has only the new root.\nGive that file to all clients again. Until then they still trust the old root.",
    )
}

/// Prints `text` after the name of the CA file.
fn show_roots(dir: &Directory, record: &Record, text: &str) -> Result<()> {
    let file = dir.path(Directory::ROOT);
    let roots = dir.roots_in(record)?;
    ensure!(
        dir.read(Directory::ROOT)? == roots,
        "the change is stored, but {} is outdated. Start this machine's node, and repeat the command",
        file.display()
    );
    report(
        &format!("{} {text}", file.display()),
        json!({ "ca": file, "pem": { "ca": roots } }),
    );
    Ok(())
}

/// Changes the record, and waits until the machines follow it.
async fn change(dir: &Directory, request: HubRequest) -> Result<Record> {
    let record = dir
        .call(&request, HUB_TIMEOUT)
        .await?
        .record
        .context("the site sent no record")?;
    wait_for_machines(dir, &record, None).await?;
    Ok(record)
}
