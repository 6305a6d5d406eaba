//! `meridian import zookeeper`: moves data from ZooKeeper to Meridian.

mod copy;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use clap::{CommandFactory, FromArgMatches, Parser};
use meridian_frontend::command::{Command, ImportProgress, Output};
use meridian_runtime::{connect, tls};
use serde_json::json;
use tokio::time::timeout;

use self::copy::{Pass, Totals};
use crate::{
    acl::digest_identity,
    client::{Client, Transport},
    proto::{ClientRequest, ConnectRequest, Identity},
    sasl::parse_login,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Copy a ZooKeeper tree to a gateway, and compare both trees
#[derive(Parser)]
#[command(name = "zookeeper")]
struct Import {
    /// A server of the ZooKeeper ensemble
    #[arg(long, value_name = "HOST:PORT")]
    from: String,
    /// The ZooKeeper port of a gateway
    #[arg(long, value_name = "HOST:PORT")]
    to: String,
    /// File with the USER:PASSWORD of the source's superuser
    #[arg(long, value_name = "FILE")]
    from_auth_file: Option<PathBuf>,
    /// Log in to the source with SASL DIGEST-MD5, as the USER:PASSWORD in this file
    #[arg(long, value_name = "FILE")]
    from_sasl_file: Option<PathBuf>,
    /// Log in to the source with Kerberos, using the newest service ticket in this credential cache
    #[arg(long, value_name = "FILE", conflicts_with = "from_sasl_file")]
    from_ticket_cache: Option<PathBuf>,
    /// File with the USER:PASSWORD that matches gateway.zookeeper.super_digest
    #[arg(long, value_name = "FILE")]
    to_auth_file: Option<PathBuf>,
    /// Connect to the source with TLS, and trust this CA
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Connect to the gateway with TLS, and trust this CA
    #[arg(long, value_name = "FILE")]
    to_ca: Option<PathBuf>,
    /// Client certificate for TLS connections
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Only compare the trees
    #[arg(long, conflicts_with_all = ["dry_run", "overwrite"])]
    check: bool,
    /// Import even if the target has nodes, and replace those with the same path
    #[arg(long)]
    overwrite: bool,
}

pub(crate) fn command() -> Command {
    Command {
        definition: Import::command(),
        run: |arguments, output| {
            Box::pin(async move { Import::from_arg_matches(&arguments)?.run(output).await })
        },
    }
}

/// Print gateway.zookeeper.super_digest for a login
#[derive(Parser)]
#[command(name = "zookeeper-digest")]
struct Digest {
    /// File that contains USER:PASSWORD
    file: PathBuf,
}

pub(crate) fn digest_command() -> Command {
    Command {
        definition: Digest::command(),
        run: |arguments, output| {
            Box::pin(async move {
                let file = Digest::from_arg_matches(&arguments)?.file;
                let digest = digest_identity(&read_login(&file)?).id;
                (output.report)(&digest, json!({ "super_digest": digest }));
                Ok(())
            })
        },
    }
}

impl Import {
    async fn run(&self, output: Output) -> Result<()> {
        ensure!(
            self.cert.is_none() || self.from_ca.is_some() || self.to_ca.is_some(),
            "--cert is set, but neither connection uses TLS. Pass --from-ca or --to-ca."
        );
        let source = self
            .connect(
                &self.from,
                self.from_ca.as_deref(),
                self.from_auth_file.as_deref(),
            )
            .await;
        let source =
            &mut source.with_context(|| format!("cannot connect to {} (--from)", self.from))?;
        if let Some(file) = &self.from_sasl_file {
            let login = String::from_utf8(read_login(file)?.into())?;
            let (user, password) = login.split_once(':').unwrap_or_default();
            let result = source.log_in_with_password(user, password).await;
            result.with_context(|| format!("cannot log in to {} (--from-sasl-file)", self.from))?;
        } else if let Some(file) = &self.from_ticket_cache {
            let cache = std::fs::read(file).map_err(|error| {
                anyhow::Error::msg(meridian_conf::values::unreadable(
                    "".as_ref(),
                    &file.to_string_lossy(),
                    &error,
                ))
            })?;
            let result = source.log_in_with_ticket(cache.into()).await;
            result
                .with_context(|| format!("cannot log in to {} (--from-ticket-cache)", self.from))?;
        }
        let target = self
            .connect(
                &self.to,
                self.to_ca.as_deref(),
                self.to_auth_file.as_deref(),
            )
            .await;
        let target =
            &mut target.with_context(|| format!("cannot connect to {} (--to)", self.to))?;
        if !self.check {
            self.check_target(target).await?;
            run_pass(Pass::Inspect, source, target, output).await?;
            if self.dry_run {
                (output.note)("Dry run: nothing was written.");
                return Ok(());
            }
            run_pass(Pass::Copy, source, target, output).await?;
        }
        run_pass(Pass::Compare, source, target, output).await?;
        (output.note)("The trees are equal.");
        Ok(())
    }

    async fn check_target(&self, target: &mut Client) -> Result<()> {
        let root = || "/".to_owned();
        let requests = [
            ClientRequest::WhoAmI,
            ClientRequest::Sync { path: root() },
            ClientRequest::GetChildren {
                path: root(),
                watch: false,
            },
        ];
        let responses = target.pipeline(&requests).await?;
        ensure!(
            responses[0]
                .parse::<Vec<Identity>>()?
                .iter()
                .any(|identity| identity.scheme == "super"),
            "not logged in as the superuser of {}. Set gateway.zookeeper.super_digest there, and pass --to-auth-file.",
            self.to
        );
        let is_empty = responses[2].parse::<Vec<String>>()? == ["zookeeper"];
        ensure!(
            is_empty || self.overwrite,
            "{} already has nodes. Pass --overwrite to import anyway.",
            self.to
        );
        Ok(())
    }

    async fn connect(
        &self,
        address: &str,
        ca: Option<&Path>,
        login: Option<&Path>,
    ) -> Result<Client> {
        let socket = timeout(CONNECT_TIMEOUT, connect::tcp(address)).await??;
        socket.set_nodelay(true)?;
        let mut stream: Box<dyn Transport> = Box::new(socket);
        if ca.is_some() {
            let identity = self
                .cert
                .clone()
                .zip(self.key.clone())
                .map(|(cert, key)| tls::Identity { cert, key });
            let mut config = Arc::unwrap_or_clone(tls::client_config(ca, identity)?.current());
            config.alpn_protocols.clear();
            let server: meridian_conf::HostPort =
                address.parse().with_context(|| format!("{address:?}"))?;
            let handshake = tokio_rustls::TlsConnector::from(Arc::new(config))
                .connect(server.host().to_owned().try_into()?, stream);
            stream = Box::new(
                timeout(CONNECT_TIMEOUT, handshake)
                    .await?
                    .map_err(|error| anyhow!(tls::describe(&error)))?,
            );
        }
        let mut client = Client::connect(
            stream,
            ConnectRequest {
                timeout_ms: 60_000,
                ..ConnectRequest::default()
            },
            false,
        )
        .await?;
        if let Some(file) = login {
            let login = ClientRequest::Auth {
                kind: 0,
                scheme: "digest".to_owned(),
                credentials: read_login(file)?,
            };
            ensure!(
                client.call(login).await?.header.error == 0,
                "the login in {} was rejected",
                file.display()
            );
        }
        Ok(client)
    }
}

async fn run_pass(
    pass: Pass,
    source: &mut Client,
    target: &mut Client,
    output: Output,
) -> Result<()> {
    let (verb, advice) = match pass {
        Pass::Inspect => ("Checked", "Nothing was written."),
        Pass::Copy => (
            "Copied",
            "Fix them, and run the import again with --overwrite.",
        ),
        Pass::Compare => (
            "Compared",
            "The trees differ. Make sure that no application writes to either.",
        ),
    };
    let summary = |totals: Totals| {
        let size = indicatif::HumanBytes(totals.bytes);
        format!(
            "{verb} {} nodes ({size}), skipped {} ephemeral",
            totals.nodes, totals.ephemerals
        )
    };
    let mut shown = ImportProgress::start(output);
    let progress = |totals, problems: &[String]| {
        problems.iter().for_each(|problem| shown.problem(problem));
        shown.update(|| summary(totals));
    };
    let totals = copy::run(pass, source, target, progress)
        .await
        .context("a connection failed")?;
    let result = json!({
        "pass": verb.to_lowercase(),
        "nodes": totals.nodes,
        "bytes": totals.bytes,
        "ephemerals": totals.ephemerals,
        "problems": totals.problems,
    });
    (output.report)(&summary(totals), result);
    ensure!(
        totals.problems == 0,
        "problems found: {}. {advice}",
        totals.problems
    );
    Ok(())
}

fn read_login(file: &Path) -> Result<Bytes> {
    let text = meridian_runtime::text::read(file).map_err(|error| {
        anyhow::Error::msg(meridian_conf::values::unreadable(
            "".as_ref(),
            &file.to_string_lossy(),
            &error,
        ))
    })?;
    let lines = meridian_runtime::text::entries(&text);
    match &lines.map(parse_login).collect::<Vec<_>>()[..] {
        [Some((user, password))] => Ok(format!("{user}:{password}").into()),
        _ => anyhow::bail!("{} must contain USER:PASSWORD, on one line", file.display()),
    }
}
