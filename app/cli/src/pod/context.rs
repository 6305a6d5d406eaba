//! The pod in which this process runs, and the events that it reports.

use std::{
    fs,
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result};
use clap::{Args, Command, ValueEnum};
use futures_util::future::join_all;
use meridian_admin::client::DEFAULT_DIR;
use meridian_installation::Directory;
use serde_json::json;
use tokio::{net::TcpStream, time::timeout};

use super::{api::Api, values::Values};
use crate::setup::PORT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Shorter problems are part of every start. It is also the least time between two reports.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// Kubernetes deletes an event after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Args)]
#[group(skip)]
pub(crate) struct Options {
    /// The part of the release to which the pod belongs
    #[arg(long)]
    component: Component,
    /// The pod's name
    #[arg(long)]
    name: String,
    /// The pod's UID
    #[arg(long)]
    uid: String,
    /// The file that the chart derives from its values. Changes apply while the node runs
    #[arg(long, value_name = "FILE")]
    values: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Component {
    Site,
    Witness,
    Gateways,
}

pub(super) struct Pod {
    options: Options,
    /// The name of its StatefulSet, which for a site is that of the release. A gateway has its own name here.
    pub(super) release: String,
    pub(super) ordinal: u64,
    pub(super) dir: Directory,
}

impl Pod {
    pub(super) fn new(options: Options) -> Result<Self> {
        let parts = options.name.rsplit_once('-');
        let (release, ordinal) = match options.component {
            Component::Gateways => (options.name.clone(), 0),
            Component::Site | Component::Witness => parts
                .and_then(|(release, ordinal)| {
                    Some((release.to_owned(), ordinal.parse::<u64>().ok()?))
                })
                .context("--name must be that of a StatefulSet's pod, such as meridian-0")?,
        };
        Ok(Self {
            options,
            release,
            ordinal,
            dir: Directory::new(DEFAULT_DIR.as_ref())?,
        })
    }

    pub(super) fn component(&self) -> Component {
        self.options.component
    }

    pub(super) fn values(&self) -> Result<Values> {
        let file = &self.options.values;
        let read = || anyhow::Ok(serde_json::from_slice::<Values>(&fs::read(file)?)?);
        read().with_context(|| {
            let file = file.display();
            format!("cannot read {file}. Use the chart and the image of the same version")
        })
    }

    /// The name of the Secret that shows that the release has had an installation. It also lists what the pods have applied.
    pub(super) fn state_secret(&self) -> String {
        format!("{}-state", self.release)
    }

    /// Parses this machine's options, followed by `more`.
    pub(super) fn parse_options<T: Args>(&self, values: &Values, more: &[String]) -> Result<T> {
        let own = [
            format!("--name={}", self.options.name),
            format!("--address={}", self.host(values, self.ordinal)),
        ];
        let words = own.iter().chain(&values.machine_options).chain(more);
        let command = T::augment_args(Command::new("values").no_binary_name(true));
        let matches = command
            .args_override_self(true)
            .try_get_matches_from(words)?;
        Ok(T::from_arg_matches(&matches)?)
    }

    fn host(&self, values: &Values, ordinal: u64) -> String {
        format!("{}-{ordinal}.{}", self.release, values.domain)
    }

    /// Whether a node runs in any of the site's pods with these ordinals.
    pub(super) async fn finds_node(&self, values: &Values, ordinals: Range<u64>) -> bool {
        let mut attempts = Vec::new();
        for ordinal in ordinals {
            let address = (self.host(values, ordinal), PORT);
            attempts.push(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)));
        }
        let results = join_all(attempts).await;
        results.iter().any(|result| matches!(result, Ok(Ok(_))))
    }

    /// Logs a problem that lasts, and adds it to `kubectl events`, as often as `limit` allows.
    pub(super) async fn warn(&self, limit: &mut ReportLimit, reason: &str, problem: &str) {
        if limit.allows(problem) {
            tracing::warn!(reason, "{problem}");
            if let Err(error) = self.report(reason, problem).await {
                tracing::warn!("cannot report that as an event: {error:#}");
            }
        }
    }

    /// Adds a warning to `kubectl events` and `kubectl describe pod`.
    pub(super) async fn report(&self, reason: &str, message: &str) -> Result<()> {
        let Options { name, uid, .. } = &self.options;
        let api = Api::new()?;
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let event = json!({
            "metadata": { "generateName": format!("{name}.") },
            "involvedObject": { "apiVersion": "v1", "kind": "Pod", "namespace": api.namespace, "name": name, "uid": uid },
            "source": { "component": "meridian" },
            "type": "Warning",
            "reason": reason,
            "message": message,
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        api.create_event(event).await
    }
}

/// Limits the reports of a problem that lasts.
#[derive(Default)]
pub(super) struct ReportLimit {
    /// The time of the last report, or of the problem's start.
    since: Option<Instant>,
    reported: String,
}

impl ReportLimit {
    pub(super) fn allows(&mut self, problem: &str) -> bool {
        let delay = if problem == self.reported {
            REPORT_INTERVAL
        } else {
            REPORT_DELAY
        };
        let is_due = self.since.get_or_insert_with(Instant::now).elapsed() >= delay;
        if is_due {
            self.since = Some(Instant::now());
            problem.clone_into(&mut self.reported);
        }
        is_due
    }
}
