//! Runs a verification for an admin request and streams its progress as lines.
//!
//! It stops when the client disconnects. A slow client may miss progress lines. After a single run, the node
//! waits up to [`READER_TIMEOUT`] for the client to accept the result.

use std::{
    ops::ControlFlow,
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use meridian_admin::{server::Lines, verification::Line};
use meridian_conf::{Mirror as MirrorConf, MirrorMode};
use meridian_home::cluster::Cluster;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Standby,
    status::StatusTracker,
    verify::{
        Options, Subject, VerifyError, VerifyProgress, VerifyReport, {self},
    },
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

const LINES_MAX: usize = 64;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The pause between two runs, each of which reads both clusters completely.
const CONTINUOUS_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time for the client to accept the result.
const READER_TIMEOUT: Duration = Duration::from_secs(30);

/// The options in the request's query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifyRequest {
    /// Repeat until the client disconnects.
    pub continuous: bool,
}

/// The clusters to compare.
#[derive(Clone)]
pub struct Verification {
    subject: Subject,
    mirrors_users: bool,
    home: Cluster,
    standby: Standby,
}

impl FromStr for VerifyRequest {
    type Err = String;

    fn from_str(query: &str) -> Result<Self, String> {
        match query {
            "" => Ok(Self { continuous: false }),
            "continuous" => Ok(Self { continuous: true }),
            other => Err(format!(
                "unknown option {other:?}; the only one is continuous"
            )),
        }
    }
}

impl VerifyRequest {
    /// Returns the query string.
    pub fn query(self) -> &'static str {
        if self.continuous { "continuous" } else { "" }
    }
}

impl Verification {
    /// Compares the standby of `mirror` with the home.
    pub fn new(mirror: &MirrorConf, home: &Cluster, standby: &Standby) -> Result<Self> {
        let subject = match &mirror.mode {
            MirrorMode::Parity => Subject::Parity,
            MirrorMode::Logical { logical } => Subject::Logical {
                name: mirror.name.clone(),
                rules: Arc::new(crate::standby::rules(&logical.rules, &logical.exclude)?),
            },
        };
        Ok(Self {
            subject,
            mirrors_users: mirror.users,
            home: home.clone(),
            standby: standby.clone(),
        })
    }

    /// Compares a standby at parity with its home, including their users.
    pub fn between(home: &Cluster, standby: &Standby) -> Self {
        Self {
            subject: Subject::Parity,
            mirrors_users: true,
            home: home.clone(),
            standby: standby.clone(),
        }
    }

    /// Starts the verification, records its results in `status`, and returns its output.
    pub fn start(
        &self,
        request: VerifyRequest,
        status: &StatusTracker,
        tasks: &TaskGroup,
    ) -> Lines {
        let (sender, lines) = mpsc::channel(LINES_MAX);
        let verification = self.clone();
        let status = status.clone();
        let token = tasks.token();
        tasks.spawn("verification", async move {
            tokio::select! {
                () = verification.run(request, &status, &sender) => {}
                () = sender.closed() => {}
                () = token.cancelled() => {}
            }
        });
        lines
    }

    async fn run(
        &self,
        request: VerifyRequest,
        status: &StatusTracker,
        sender: &mpsc::Sender<String>,
    ) {
        let options = Options {
            mirrors_users: self.mirrors_users,
            ..Options::of(self.subject.clone())
        };
        let reporter = ProgressReporter::new(sender);
        let watcher = |progress| reporter.progress(progress);
        let home = &self.home;
        let standby = &self.standby.cluster;
        if !request.continuous {
            let result = verify::run(home, standby, &options, &watcher).await;
            record_result(status, &result);
            send_line(sender, &Line::from_result(&result)).await;
            return;
        }
        let on_result = |result: &Result<VerifyReport, VerifyError>| {
            record_result(status, result);
            match sender.try_send(Line::from_result(result).to_json()) {
                Ok(()) => ControlFlow::Continue(()),
                // The client has disconnected, or reads so slowly that its queue is full.
                Err(_) => ControlFlow::Break(()),
            }
        };
        verify::continuous(
            home,
            standby,
            &options,
            CONTINUOUS_INTERVAL,
            &watcher,
            on_result,
        )
        .await;
    }
}

struct ProgressReporter<'a> {
    sender: &'a mpsc::Sender<String>,
    last: Mutex<Option<Instant>>,
}

impl<'a> ProgressReporter<'a> {
    fn new(sender: &'a mpsc::Sender<String>) -> Self {
        Self {
            sender,
            last: Mutex::default(),
        }
    }

    fn progress(&self, progress: VerifyProgress) {
        if matches!(progress, VerifyProgress::Compared { .. }) && !self.is_due() {
            return;
        }
        let _ = self.sender.try_send(Line::Progress(progress).to_json());
    }

    fn is_due(&self) -> bool {
        let now = Instant::now();
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|last| now.duration_since(last) >= PROGRESS_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

fn record_result(status: &StatusTracker, result: &Result<VerifyReport, VerifyError>) {
    match result {
        Ok(report) => {
            let differences = report.counts.keys;
            let verdict = report.verdict();
            status.record_verification(report.revision(), differences, verdict, report.result());
        }
        Err(error) => status.record_failed_verification(&error.to_string()),
    }
}

async fn send_line(sender: &mpsc::Sender<String>, line: &Line) {
    let _ = sender.send_timeout(line.to_json(), READER_TIMEOUT).await;
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Revision;
    use meridian_standby::status::{Mode, VerifyVerdict};

    use super::*;

    #[test]
    fn inconclusive_run_replaces_an_equal_result() {
        let status = StatusTracker::new("m", Mode::Parity);
        status.record_verification(Revision::new(7), 0, VerifyVerdict::Equal, "equal");
        let standby = Revision::new(9);
        let home = Revision::new(8);
        record_result(&status, &Err(VerifyError::StandbyAhead { standby, home }));
        let last = status.status().last_verify.unwrap();
        assert_eq!((last.revision, last.verdict), (0, VerifyVerdict::Unproven));
        assert!(
            last.result.contains("the standby is at revision 9"),
            "{last:?}"
        );
    }

    #[test]
    fn inconclusive_run_keeps_known_differences() {
        let status = StatusTracker::new("m", Mode::Parity);
        let differs = VerifyVerdict::Different;
        status.record_verification(Revision::new(7), 12, differs, "12 keys differ");
        let standby = Revision::new(9);
        let home = Revision::new(8);
        record_result(&status, &Err(VerifyError::StandbyAhead { standby, home }));
        let last = status.status().last_verify.unwrap();
        assert_eq!((last.revision, last.differences), (7, 12));
        assert_eq!(last.verdict, differs);
        assert!(last.result.starts_with("DIFFERENT"), "{last:?}");
    }
}
