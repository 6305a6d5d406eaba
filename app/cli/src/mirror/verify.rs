//! `meridian mirror verify`. The node that runs the mirror does the work, if it is up.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin::{client, verification::Line};
use meridian_advice::Advice;
use meridian_node::{HomeClient, NodeSpec, Verification, VerifyRequest};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    status::{Mode, StatusTracker},
    verify::{AuthComparison, VerifyProgress, VerifyReport},
};

use super::PATH;
use crate::command::{
    Exit, block_on, read_config, {self},
};

#[derive(Args)]
#[command(after_help = "\
Reads all keys of both clusters, each at one revision, while writes continue. Sites do this by themselves every day.

Exit codes: 0 the clusters are equal, 1 they differ or could not be compared.

Examples:
  meridian mirror verify
  # Repeat until Ctrl-C, printing one line per run
  meridian mirror verify --continuous
  # Verify the mirror or standby site that has this configuration
  meridian mirror verify --config standby.toml")]
pub(crate) struct Options {
    #[command(flatten)]
    admin: client::AdminClient,
    /// Configuration file of the node. If the node is not running, connect to both clusters
    /// directly
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,
    /// Repeat until Ctrl-C
    #[arg(long)]
    continuous: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let request = VerifyRequest {
        continuous: options.continuous,
    };
    let spec = match options.config.as_deref().map(read_config) {
        Some(None) => return Ok(Exit::InvalidConfig),
        spec => spec.flatten(),
    };
    let mut printer = Printer::new(options.continuous);
    block_on(async |tasks| {
        let verifying = async {
            match &spec {
                Some(spec) => {
                    verify_from_config(&options.admin, spec, request, &mut printer, tasks).await
                }
                None => verify_on_node(&options.admin, request, &mut printer).await,
            }
        };
        tokio::select! {
            ended = verifying => ended,
            stop = tokio::signal::ctrl_c() => stop.context("cannot wait for Ctrl-C"),
        }
    })?;
    printer.finish()
}

async fn verify_on_node(
    admin: &client::AdminClient,
    request: VerifyRequest,
    printer: &mut Printer,
) -> Result<()> {
    let path = format!("/mirror/verify?{}", request.query());
    client::stream_lines(admin, &path, &mut |line| printer.print(line)).await
}

async fn verify_from_config(
    admin: &client::AdminClient,
    spec: &NodeSpec,
    request: VerifyRequest,
    printer: &mut Printer,
    tasks: &TaskGroup,
) -> Result<()> {
    if spec.conf.mirror.is_none() && spec.layout.site().is_none() {
        bail!("this node is neither a mirror nor a site's machine. Run the command at the standby");
    }
    let admin = admin.or_configured(&spec.conf.admin)?;
    if client::get(&admin, PATH).await.is_ok() {
        return verify_on_node(&admin, request, printer).await;
    }
    let verification = verification(spec, tasks)?;
    let tracker = StatusTracker::new(spec.conf.node.name.clone(), Mode::Parity);
    let mut lines = verification.start(request, &tracker, tasks);
    while let Some(line) = lines.recv().await {
        printer.print(line.trim_end())?;
    }
    Ok(())
}

fn verification(spec: &NodeSpec, tasks: &TaskGroup) -> Result<Verification> {
    let HomeClient { home, .. } = HomeClient::open(spec, tasks)?;
    if let Some(mirror) = spec.conf.mirror.as_ref() {
        let standby = meridian_node::connect_cluster(&mirror.standby, tasks)
            .context("cannot use [mirror.standby]")?;
        return Verification::new(mirror, &home, &standby);
    }
    let own = meridian_node::site_cluster(spec, tasks)?.context("a site needs [home]")?;
    Ok(Verification::between(&home, &own))
}

/// Prints progress and reports, and determines the exit code.
struct Printer {
    bar: ProgressBar,
    continuous: bool,
    /// `Ok(false)` once any report has failed to prove the clusters equal. Otherwise the result of
    /// the last run: `Ok(true)`, or `Err` with the reason why it did not finish.
    all_equal: Result<bool, String>,
}

impl Printer {
    fn new(continuous: bool) -> Self {
        Self {
            bar: ProgressBar::new_spinner(),
            continuous,
            all_equal: Err("the verification was interrupted".to_owned()),
        }
    }

    fn print(&mut self, line: &str) -> Result<()> {
        let (text, value) = match serde_json::from_str(line) {
            // A newer node can send lines that this release cannot parse.
            Err(_) => return Ok(()),
            Ok(Line::Progress(progress)) => return self.draw(progress),
            Ok(Line::Failed { reason }) => {
                if self.all_equal != Ok(false) {
                    self.all_equal = Err(reason.clone());
                }
                if !self.continuous {
                    return Ok(());
                }
                (
                    format!("verification failed: {reason}"),
                    serde_json::json!({ "error": reason }),
                )
            }
            Ok(Line::Ended { report }) => {
                self.all_equal = Ok(report.is_proven() && self.all_equal != Ok(false));
                let text = if self.continuous && report.is_proven() {
                    report.result()
                } else {
                    describe(&report)
                };
                (text, serde_json::to_value(report)?)
            }
        };
        self.bar.finish_and_clear();
        command::report(&text, value);
        Ok(())
    }

    fn draw(&self, progress: VerifyProgress) -> Result<()> {
        match progress {
            VerifyProgress::Started {
                home,
                standby,
                keys,
            } => {
                self.bar.reset();
                if let Some(keys) = keys {
                    let template = "{msg} [{bar:30}] {pos}/{len} keys, {per_sec}, {eta} left";
                    self.bar.set_style(ProgressStyle::with_template(template)?);
                    self.bar.set_length(keys);
                }
                self.bar.set_message(if home == standby {
                    format!("comparing at revision {home}")
                } else {
                    format!("comparing the home at {home} with the standby at {standby}")
                });
            }
            VerifyProgress::Compared { keys, differences } => {
                self.bar.set_position(keys);
                if differences > 0 {
                    self.bar.set_message(format!("{differences} keys DIFFER"));
                }
            }
            VerifyProgress::Restarted { side, revision } => self.bar.println(format!(
                "the {side} compacted revision {revision}; starting over"
            )),
        }
        Ok(())
    }

    fn finish(self) -> Result<Exit> {
        self.bar.finish_and_clear();
        match self.all_equal {
            Ok(true) => Ok(Exit::Success),
            Ok(false) => Ok(Exit::Failure),
            Err(reason) => bail!("{reason}"),
        }
    }
}

fn describe(report: &VerifyReport) -> String {
    let mut lines = vec![
        report.result(),
        format!(
            "home     {} keys at revision {}, sha256 {}",
            report.home_keys, report.home_revision, report.home_digest
        ),
        format!(
            "standby  {} keys at revision {}, sha256 {}",
            report.standby_keys, report.standby_revision, report.standby_digest
        ),
    ];
    lines.extend(report.differences.iter().map(indented));
    let unlisted = report.counts.keys - report.differences.len() as u64;
    if unlisted > 0 {
        lines.push(format!("  and {unlisted} more keys"));
    }
    match &report.auth {
        AuthComparison::NotCompared => {}
        AuthComparison::Compared {
            home_users, drift, ..
        } if drift.is_empty() => {
            lines.push(format!("users and roles are the same ({home_users} users)"))
        }
        AuthComparison::Compared { drift, .. } => {
            lines.push(if report.mirrors_users {
                format!(
                    "users and roles differ; `{}` shows why they are not copied:",
                    Advice::Status
                )
            } else {
                "users and roles differ; a mirror at parity copies them if mirror.users is set:"
                    .into()
            });
            lines.extend(drift.iter().map(indented));
        }
        AuthComparison::Unreadable { side, reason } => lines.push(format!(
            "cannot read the {side}'s users and roles: {reason}"
        )),
    }
    if let count @ 1.. = report.restarts {
        lines.push(format!("started over {count} times because of compactions"));
    }
    lines.push(format!("took {:.1} s", report.seconds));
    lines.join("\n")
}

fn indented(line: impl std::fmt::Display) -> String {
    format!("  {line}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit_after(lines: &[&str]) -> Result<Exit, String> {
        let mut printer = Printer::new(false);
        lines.iter().for_each(|line| printer.print(line).unwrap());
        printer.finish().map_err(|error| error.to_string())
    }

    #[test]
    fn only_complete_and_equal_reports_succeed() {
        let mut report = VerifyReport::default();
        let equal = Line::from_result(&Ok(report.clone())).to_json();
        report.counts.keys = 1;
        let different = Line::from_result(&Ok(report)).to_json();
        let progress = r#"{"line":"compared","keys":3,"differences":0}"#;
        let failed = r#"{"line":"failed","reason":"down"}"#;
        assert_eq!(
            exit_after(&["{\"line\":\"new\"}", &equal]),
            Ok(Exit::Success)
        );
        assert_eq!(exit_after(&[&different, &equal]), Ok(Exit::Failure));
        assert_eq!(exit_after(&[progress, failed]), Err("down".to_owned()));
        assert!(exit_after(&[progress]).is_err());

        let mut continuous = Printer::new(true);
        continuous.print(&equal).unwrap();
        continuous.print(failed).unwrap();
        assert_eq!(continuous.finish().unwrap_err().to_string(), "down");
    }

    #[test]
    fn wildcard_admin_address_is_reached_on_loopback() {
        for (listen, url) in [
            ("0.0.0.0:1", "http://127.0.0.1:1"),
            ("[::]:1", "http://[::1]:1"),
            ("10.0.0.7:1", "http://10.0.0.7:1"),
        ] {
            let admin = meridian_conf::Admin {
                listen: meridian_conf::AdminAddress::Tcp(listen.parse().unwrap()),
                metrics_listen: None,
                token_file: None,
                operators: Vec::new(),
                allow_developers: false,
                tls: None,
                browsers: Default::default(),
            };
            let client = client::AdminClient::default()
                .or_configured(&admin)
                .unwrap();
            assert_eq!(client.to_string(), url);
        }
    }
}
