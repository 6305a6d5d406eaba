//! Writes a sample with the binary under test, and reads one back.
//!
//! | file | contents |
//! |---|---|
//! | `machines.tar.gz` | the directories of the stopped machines, the archive, two clients' certificates and a token |
//! | `keys.json`, `arbiter.json` | the keys of the home's etcd and of the arbiter |
//! | `answers.json` | what that release has answered to [`data::check`] |

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::{Client, PASSWORD},
    installation::{ARBITER_PORT, SITE_ETCD_PORT},
    process::stdout_of,
    users,
    wait::poll,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    data::{self, Answers},
    dump::{self, Dump},
    machines::{Machines, NAMES},
};

/// Only the former home has this write.
pub(crate) const LOST_KEY: &str = "sample/lost";

/// Has a reusable token for gateways in the region `af`.
pub(crate) const TOKEN_FILE: &str = "token";

/// Follows the node's working directory, so that the stored setting is right wherever the sample is unpacked.
const ARCHIVE: &str = "file:///proc/self/cwd/archive";

pub(crate) fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("formats/samples")
}

pub(crate) struct Sample(PathBuf);

impl Sample {
    pub(crate) fn stored(format: u8) -> Self {
        Self(directory().join(format.to_string()))
    }

    pub(crate) fn keys(&self) -> Result<Dump> {
        self.read("keys.json")
    }

    pub(crate) fn arbiter(&self) -> Result<Dump> {
        self.read("arbiter.json")
    }

    pub(crate) fn answers(&self) -> Result<Answers> {
        self.read("answers.json")
    }

    fn read(&self, name: &str) -> Result<serde_json::Map<String, Value>> {
        let file = self.0.join(name);
        let text = fs::read(&file).with_context(|| file.display().to_string())?;
        Ok(serde_json::from_slice(&text)?)
    }

    pub(crate) fn unpack(&self, machines: Machines) -> Result<Machines> {
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--no-same-owner", "--file"])
            .arg(self.0.join("machines.tar.gz"));
        stdout_of(tar.current_dir(machines.dir()))?;
        machines.relocate()?;
        Ok(machines)
    }

    /// Runs an installation with data of every kind, and stores the sample in `dir`. The binary must have `format`.
    pub(crate) async fn write(mut machines: Machines, format: u8, dir: &Path) -> Result<Self> {
        let result = async {
            set_up(&mut machines, format).await?;
            lose_a_write(&mut machines).await?;
            fill_and_stop(&mut machines, format).await
        }
        .await;
        let documents = machines.explain(result)?;
        fs::create_dir_all(dir)?;
        for (name, document) in documents {
            fs::write(dir.join(name), format!("{:#}\n", json!(document)))?;
        }
        // etcd preallocates its files, so most of their bytes are zeros.
        let mut tar = Command::new("tar");
        tar.args([
            "--create",
            "--gzip",
            "--sparse",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
        ])
        .args([
            "--exclude=*.log",
            "--exclude=*.tmp",
            "--exclude=env",
            "--file",
        ])
        .arg(dir.join("machines.tar.gz"))
        .args(NAMES)
        .args(["archive", "app", "revoked", TOKEN_FILE]);
        stdout_of(tar.current_dir(machines.dir()))?;
        Ok(Self(dir.to_owned()))
    }
}

async fn set_up(machines: &mut Machines, format: u8) -> Result<()> {
    fs::create_dir(machines.dir().join("archive"))?;
    fs::write(machines.dir().join("users"), "app:secret\n")?;
    machines.init("us", &format!("--archive {ARCHIVE}")).await?;
    let (acl, catalog) = match format {
        1 => ("gateway.consul.acl", "meridian/v1/consul"),
        _ => ("gateway.acl", "meridian/v1/catalog"),
    };
    let mut settings = format!(
        "config set {acl}.default_policy=deny move.home_lease=10s \
         gateway.zookeeper.sasl.users_file=users \
         quotas.queries.prefix={catalog}/query/ quotas.queries.keys={} local_reads.prefixes={catalog}/acl/",
        data::QUERIES
    );
    for (protocol, listen) in [
        ("consul", "http=:8500"),
        ("nacos", "listen=:8848"),
        ("zookeeper", "listen=:2181"),
    ] {
        for setting in [listen, "allow_plaintext=true"] {
            settings += &format!(" gateway.{protocol}.{setting}");
        }
    }
    machines.run("us", &settings).await?;
    machines.start("us")?;
    machines.wait_until_ready("us").await?;
    for client in ["app", "revoked"] {
        machines
            .run("us", &format!("credentials {client} --days 3650"))
            .await?;
    }
    machines.run("us", "credentials revoked --revoke").await?;
    let client = home_client(machines, "")?;
    users::add(&client, "root", "root").await?;
    users::add_reader(&client, "reader", &["sample/plain"]).await?;
    client.auth_enable(Default::default()).await?;
    for (name, role) in [
        ("eu", "site"),
        ("ap", "witness"),
        ("sa", "gateway"),
        ("me", "gateway"),
    ] {
        let token = token(machines, &format!("--{role} {name}")).await?;
        machines.join(name, &token).await?;
        if name == "sa" {
            // The sites keep TLS, and show which certificates work.
            let plaintext = "config set --region sa gateway.etcd.allow_plaintext=true";
            machines.run("us", plaintext).await?;
        }
        if NAMES.contains(&name) {
            machines.start(name)?;
        }
    }
    machines.run("us", "remove me/me-1").await?;
    let token = token(machines, "--gateway af --reusable").await?;
    fs::write(machines.dir().join(TOKEN_FILE), token)?;
    machines.wait_for_protection().await
}

async fn token(machines: &Machines, options: &str) -> Result<String> {
    let printed = machines
        .run("us", &format!("token --json {options}"))
        .await?;
    let printed: Value = serde_json::from_str(&printed)?;
    Ok(printed["tokens"][0]["token"]
        .as_str()
        .context("no token")?
        .to_owned())
}

fn home_client(machines: &Machines, login: &str) -> Result<Client> {
    let identity = machines.dir().join("app/client");
    let address = machines.address("us");
    Client::connect(&format!(
        "https://{login}{address}:2379#{}",
        identity.display()
    ))
}

/// Moves the home to `eu` in a failover that loses a write, and lets `us` save that write.
async fn lose_a_write(machines: &mut Machines) -> Result<()> {
    machines.stop("eu", Signal::KILL).await?;
    let client = home_client(machines, &format!("root:{PASSWORD}@"))?;
    poll("the home continues alone", || client.write(LOST_KEY, "1")).await?;
    machines.stop("us", Signal::KILL).await?;
    machines.start("eu")?;
    let fail_over = || machines.run("eu", "move failover --to eu --accept-loss any");
    poll("eu takes over", fail_over).await?;
    machines.start("us")?;
    machines.wait_for_protection().await
}

async fn fill_and_stop(machines: &mut Machines, format: u8) -> Result<[(&'static str, Dump); 3]> {
    machines.wait_until_ready("sa").await?;
    let ports = machines.ports("sa");
    data::write(&ports).await?;
    let password = match format {
        1 => data::DEVELOPER.to_owned(),
        _ => {
            machines
                .run("sa", "logins create shop --write dev --read public")
                .await?
        }
    };
    let answers = data::answers(&ports, password.trim()).await?;
    data::check(&ports, &answers).await?;
    poll("an ephemeral node is created", || {
        data::write_ephemeral(&ports)
    })
    .await?;
    let home = machines.member("eu", SITE_ETCD_PORT, &format!("root:{PASSWORD}@"))?;
    let keys = poll("the frontends have stored everything", || async {
        let keys = dump::take(&home, &Client::connect(&ports.etcd)?).await?;
        data::check_stored(&keys)?;
        Ok(keys)
    })
    .await?;
    let arbiter = machines.member("eu", ARBITER_PORT, "")?;
    let arbiter = dump::take(&arbiter, &arbiter).await?;
    let revision = home.revision().await?;
    poll("the archive has everything", || async {
        let archive = &machines.admin_json("eu", "/status.json").await?["archive"];
        let windows = archive["windows"].as_array().context("no archive")?;
        let has_revision = |window: &Value| window["last"].as_i64() >= Some(revision);
        ensure!(windows.iter().any(has_revision), "{archive}");
        Ok(())
    })
    .await?;
    for name in ["sa", "us", "eu", "ap"] {
        machines.stop(name, Signal::TERM).await?;
    }
    Ok([
        ("keys.json", keys),
        ("arbiter.json", arbiter),
        ("answers.json", answers),
    ])
}
