//! The commands that create and change an installation: `init`, `token`, `join`, `credentials`, `leave` and
//! `remove`.

mod archive;
mod machine;
mod token;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use meridian_admin::client::DEFAULT_DIR;
use meridian_installation::{Directory, Key, Machine, Refusal, Request, Role};
use serde_json::json;

use crate::command::{Exit, block_on, report, show_warning};

/// How long a command waits for a hub. That includes the start of the first one.
const HUB_TIMEOUT: Duration = Duration::from_secs(20);

/// How long `leave` waits for the node to drain, to take its etcd members out of their clusters, and to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(crate) struct Dir {
    /// The node's directory
    #[arg(long, value_name = "DIR", env = "MERIDIAN_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Set up the first machine of an installation, with a new etcd cluster or an existing one
    Init {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: Box<machine::Init>,
    },
    /// Create, list or revoke the tokens with which other machines join
    Token {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: token::Options,
    },
    /// Add this machine to an installation
    Join {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: machine::Join,
    },
    /// Create a client's certificate and key, and list the endpoints to use
    Credentials {
        #[command(flatten)]
        dir: Dir,
        /// The client's name, which becomes the certificate's common name
        #[arg(value_parser = name)]
        name: String,
        /// The new directory for the files [default: the client's name]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// A region whose gateways the client uses (repeatable) [default: this machine's]
        #[arg(long)]
        region: Vec<String>,
        /// Validity period
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
    },
    /// Remove this machine from the installation and stop its node. Its data stays on disk
    Leave(Dir),
    /// Remove a dead or stolen machine from the installation, and revoke its certificate
    Remove {
        #[command(flatten)]
        dir: Dir,
        /// The machine
        #[arg(value_name = "REGION/NAME")]
        id: String,
        /// Also revoke all client certificates that the machine has issued, and all reusable tokens
        #[arg(long)]
        revoke_clients: bool,
    },
}

pub(crate) fn execute(command: Command) -> Result<Exit> {
    let open = |Dir { dir }: &Dir| Directory::new(dir);
    match command {
        Command::Init { dir, options } => {
            machine::init(&open(&dir)?, &options, || become_owner(&dir.dir))?
        }
        Command::Join { dir, options } => {
            machine::join(&open(&dir)?, &options, || become_owner(&dir.dir))?
        }
        Command::Token { dir, options } => {
            block_on(async |_| token::run(&open(&dir)?, &options).await)?
        }
        Command::Credentials {
            dir,
            name,
            out,
            region,
            days,
        } => {
            let out = Directory::new(out.as_deref().unwrap_or(name.as_ref()))?;
            credentials(&open(&dir)?, (&name, days), region, &out)?;
        }
        Command::Leave(dir) => {
            become_owner(&dir.dir)?;
            block_on(async |_| leave(&open(&dir)?).await)?;
        }
        Command::Remove {
            dir,
            id,
            revoke_clients,
        } => {
            let request = Request::Remove {
                id: id.clone(),
                revokes_clients: revoke_clients,
            };
            let reply = block_on(async |_| Ok(open(&dir)?.call(&request, HUB_TIMEOUT).await?))?;
            if reply
                .record
                .iter()
                .flat_map(|record| &record.invitations)
                .any(|token| token.is_reusable)
            {
                show_warning(
                    "reusable tokens stay valid. If the machine was stolen, revoke those that it had: see `meridian token --list`",
                );
            }
            show_removed(&id, reply.record);
        }
    }
    Ok(Exit::Success)
}

/// Makes root continue as the owner of `dir`, so that the service can use the new files. No thread may have started.
pub(crate) fn become_owner(dir: &Path) -> Result<()> {
    use rustix::{
        process::{Gid, Uid, geteuid},
        thread,
    };
    if let Ok(owner) = fs::metadata(dir)
        && geteuid().is_root()
        && owner.uid() != 0
    {
        thread::set_thread_groups(&[])?;
        thread::set_thread_gid(Gid::from_raw(owner.gid()))?;
        thread::set_thread_uid(Uid::from_raw(owner.uid()))?;
    }
    Ok(())
}

/// Parses the name of a region, a machine or a client.
pub(crate) fn name(text: &str) -> Result<String, String> {
    meridian_conf::check_name(text).map(|()| text.to_owned())
}

fn credentials(
    dir: &Directory,
    (name, days): (&str, u32),
    mut regions: Vec<String>,
    out: &Directory,
) -> Result<()> {
    let (record, me) = dir.record()?;
    ensure!(
        me.role == Role::Site,
        "only a machine with the role site has a CA. Run the command there"
    );
    if regions.is_empty() {
        regions.push(me.region);
    }
    let mut endpoints = Vec::new();
    for region in &regions {
        let serves =
            |machine: &&Machine| machine.region == *region && machine.role != Role::Witness;
        let mut gateways = Vec::from_iter(record.machines.iter().filter(serves));
        // A client must get the same keys at all its endpoints.
        if gateways.iter().any(|one| one.grant.prefixes.is_empty()) {
            gateways.retain(|one| one.grant.prefixes.is_empty());
        }
        ensure!(
            !gateways.is_empty(),
            "--region {region} has no gateway. `meridian status` lists the machines"
        );
        for one in gateways {
            // The gateways behind a load balancer come and go.
            let host = one.grant.hosts.first().unwrap_or(&one.host).clone();
            let url = format!(
                "https://{}",
                Machine {
                    host,
                    ..one.clone()
                }
                .address(one.client_port)
            );
            if !endpoints.contains(&url) {
                endpoints.push(url);
            }
        }
    }
    let [ca, cert, key, env] =
        ["ca.crt", "client.crt", "client.key", "env"].map(|file| out.path(file));
    ensure!(
        [&ca, &cert, &key, &env].iter().all(|file| !file.exists()),
        "{} has credentials or a file named env, which would be lost. Choose another --out",
        out.path("").display()
    );
    let (issuer, private) = (dir.key(Directory::CA_KEY)?, Key::generate()?);
    fs::create_dir_all(out.path("")).context("cannot create the directory of --out")?;
    let files = [("CACERT", &ca), ("CERT", &cert), ("KEY", &key)];
    let files = files.map(|(name, path)| {
        format!(
            "export ETCDCTL_{name}='{}'\n",
            path.display().to_string().replace('\'', "'\\''")
        )
    });
    out.write(
        "env",
        format!(
            "export ETCDCTL_ENDPOINTS='{}'\n{}",
            endpoints.join(","),
            files.concat()
        ),
    )?;
    out.write(
        "client.crt",
        issuer.certify_client(&private.public(), name, days)?,
    )?;
    out.write("client.key", private.to_pem())?;
    out.write("ca.crt", dir.read(Directory::ROOT)?)?;
    report(
        &format!(
            "Wrote ca.crt, client.crt, client.key and env to {}. They are valid for {days} days.\nEndpoints: {}\nFor etcdctl, run: . {}",
            out.path("").display(),
            endpoints.join(","),
            env.display()
        ),
        json!({
            "endpoints": endpoints, "ca": ca, "cert": cert, "key": key, "env": env,
            "pem": { "ca": out.read("ca.crt")?, "cert": out.read("client.crt")?, "key": private.to_pem() },
        }),
    );
    Ok(())
}

async fn leave(dir: &Directory) -> Result<()> {
    let machine = dir.record()?.1;
    let id = machine.id().to_string();
    let request = Request::Remove {
        id: id.clone(),
        revokes_clients: false,
    };
    let remove = async {
        ensure!(!dir.path(Directory::REMOVED).exists(), Refusal::Removed);
        Ok(dir.call(&request, HUB_TIMEOUT).await?.record)
    };
    let record = match remove.await {
        Err(error) if matches!(error.downcast_ref(), Some(Refusal::Removed)) => None,
        result => result?,
    };
    dir.write(Directory::REMOVED, "")?;
    if machine.role != Role::Gateway {
        wait_for_stop(dir).await?;
    }
    show_removed(&id, record);
    Ok(())
}

/// The node hands over its clients and its roles before it stops, so the machine should stay on until then.
async fn wait_for_stop(dir: &Directory) -> Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while dir.try_lock()?.is_none() {
        ensure!(
            Instant::now() < deadline,
            "this machine is removed, but its node has not stopped. Check its log, and repeat `meridian leave` before you turn it off"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn show_removed(id: &str, record: Option<meridian_installation::Record>) {
    if let Some(record) = record
        && record.has_arbiter
        && record.started().filter(|one| one.state.in_arbiter).count() < 3
    {
        show_warning(
            "the arbiter has fewer than three members, so automatic failover does not survive the loss of a region. Join a site or a witness in a third region",
        );
    }
    report(
        &format!("Removed {id}. Its certificate is revoked, and its node stops if it is running."),
        json!({ "removed": id }),
    );
}
