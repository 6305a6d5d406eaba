//! `POST /move` on the admin port: the query, and the JSON lines of the response.
#![allow(missing_docs, reason = "documented only where the name is not enough")]

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use meridian_runtime::TaskGroup;
use meridian_site::{
    AcceptedLoss, Blob, LostRevision, LostTail, LostTailError, MoveProgress, MoveRequest, Site,
    SiteHandle,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

const LINES_MAX: usize = 64;
/// The limit of `--max-pause`, which is higher than that of `move.max_pause`.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

#[derive(Args, Clone, Debug, Default, PartialEq)]
pub struct Switchover {
    /// Region that becomes the home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// Roll back if writes would be paused for longer than this [default: move.max_pause of the hub]
    #[arg(long, value_name = "TIME", value_parser = parse_pause)]
    max_pause: Option<Duration>,
    /// Proceed although clients wrote to the home's etcd directly in the last 5 minutes. Whatever they
    /// write there after the switchover is lost
    #[arg(long)]
    allow_direct_writes: bool,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args, Clone, Debug, Default, PartialEq)]
pub struct Failover {
    /// Region that becomes the home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// Accept the loss of at most this many revisions (1000revs) or this much time (30s). To set both
    /// limits, write 1000revs,30s. "any" accepts every loss, even an unknown one
    #[arg(long, value_name = "LOSS", value_parser = parse_loss)]
    accept_loss: Option<AcceptedLoss>,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The command followed by its flags, such as `failover&to=eu&accept_loss=30s&dry_run`.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    Switchover(Switchover),
    Failover(Failover),
    Acknowledge,
    LostTail,
    /// `pause` if true, and otherwise `resume`.
    Pause(bool),
}

impl Query {
    /// Returns the site that has to run the command, unless any can.
    pub fn site(self, home: Option<String>) -> Option<String> {
        match self {
            Self::Switchover(_) => home,
            Self::Failover(args) => Some(args.to),
            Self::Acknowledge | Self::LostTail | Self::Pause(_) => None,
        }
    }
}

impl FromStr for Query {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split('&').filter(|part| !part.is_empty());
        let command = parts.next().unwrap_or_default();
        let mut switchover = Switchover::default();
        let mut failover = Failover::default();
        for part in parts {
            match part.split_once('=') {
                Some(("to", region)) => {
                    (switchover.to, failover.to) = (region.into(), region.into())
                }
                Some(("max_pause", time)) => {
                    let time = parse_pause(time);
                    switchover.max_pause = Some(time.map_err(|error| format!("{part}: {error}"))?);
                }
                Some(("accept_loss", loss)) => failover.accept_loss = Some(parse_loss(loss)?),
                None if part == "allow_direct_writes" => switchover.allow_direct_writes = true,
                None if part == "dry_run" => (switchover.dry_run, failover.dry_run) = (true, true),
                _ => return Err(format!("unknown option {part:?}")),
            }
        }
        match command {
            "switchover" | "failover" if failover.to.is_empty() => Err("to= is missing".into()),
            "switchover" => Ok(Self::Switchover(switchover)),
            "failover" => Ok(Self::Failover(failover)),
            "acknowledge" if !failover.dry_run => Ok(Self::Acknowledge),
            "lost-tail" => Ok(Self::LostTail),
            "pause" | "resume" if !failover.dry_run => Ok(Self::Pause(command == "pause")),
            other => Err(format!(
                "{other:?} is not switchover, failover, pause, resume or lost-tail"
            )),
        }
    }
}

impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dry_run = match self {
            Self::Switchover(args) => {
                write!(f, "switchover&to={}", args.to)?;
                if let Some(pause) = args.max_pause {
                    write!(f, "&max_pause={}ms", pause.as_millis())?;
                }
                if args.allow_direct_writes {
                    f.write_str("&allow_direct_writes")?;
                }
                args.dry_run
            }
            Self::Failover(args) => {
                write!(f, "failover&to={}", args.to)?;
                if let Some(loss) = args.accept_loss {
                    write!(f, "&accept_loss={}", format_loss(loss))?;
                }
                args.dry_run
            }
            Self::Acknowledge => return f.write_str("acknowledge"),
            Self::LostTail => return f.write_str("lost-tail"),
            Self::Pause(true) => return f.write_str("pause"),
            Self::Pause(false) => return f.write_str("resume"),
        };
        f.write_str(if dry_run { "&dry_run" } else { "" })
    }
}

fn parse_pause(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|time| *time <= PAUSE_MAX)
        .ok_or_else(|| "expected a duration of up to 1h, such as 30s".to_owned())
}

fn parse_loss(text: &str) -> Result<AcceptedLoss, String> {
    let time = |text| humantime::parse_duration(text).ok();
    let count = |text: &str| {
        let number = text.strip_suffix("revs").or(text.strip_suffix("rev"))?;
        number.trim().parse().ok()
    };
    let both = |first, second| Some(AcceptedLoss::Both(count(first)?, time(second)?));
    let loss = match text.split_once(',') {
        _ if text == "any" => Some(AcceptedLoss::Any),
        Some((first, second)) => both(first, second).or(both(second, first)),
        None => count(text)
            .map(AcceptedLoss::Revisions)
            .or(time(text).map(AcceptedLoss::Age)),
    };
    loss.ok_or("expected revisions (1000revs), a time (30s), both (1000revs,30s) or any".into())
}

fn format_loss(loss: AcceptedLoss) -> String {
    match loss {
        AcceptedLoss::Revisions(revisions) => format!("{revisions}revs"),
        AcceptedLoss::Age(time) => format!("{}ms", time.as_millis()),
        AcceptedLoss::Both(revisions, time) => format!("{revisions}revs,{}ms", time.as_millis()),
        AcceptedLoss::Any => "any".to_owned(),
    }
}

/// One line of the response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "kebab-case")]
pub enum Line {
    Lost(LostRevision),
    /// The last line of a complete lost tail.
    End {
        revisions: u64,
        keys: u64,
    },
    /// The number of files and directories that the status no longer reports.
    Acknowledged {
        acknowledged: usize,
    },
    #[serde(untagged)]
    Progress(MoveProgress),
}

impl Line {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("serializing plain data cannot fail") + "\n"
    }

    pub fn is_last(&self) -> bool {
        !matches!(self, Self::Lost(_) | Self::Progress(MoveProgress::Step(_)))
    }

    pub fn is_failure(&self) -> bool {
        matches!(self, Self::Progress(MoveProgress::Failed { .. }))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Progress(MoveProgress::Step(step)) => {
                write!(f, "{:>7} ms  {}", step.elapsed_ms, step.text)
            }
            Self::Progress(MoveProgress::Done {
                text,
                pause_ms,
                elapsed_ms,
                ..
            }) => {
                write!(f, "{elapsed_ms:>7} ms  {text}")?;
                pause_ms.map_or(Ok(()), |ms| write!(f, "; writes waited {ms} ms"))
            }
            Self::Progress(MoveProgress::Failed {
                why, what_to_do, ..
            }) => write!(f, "{why}. {what_to_do}"),
            Self::Acknowledged { acknowledged } => write!(
                f,
                "saved tails and data directories acknowledged on this node: {acknowledged}"
            ),
            Self::End { revisions, keys } => {
                let verb = if *revisions == 1 {
                    "revision is"
                } else {
                    "revisions are"
                };
                write!(f, "{revisions} {verb} lost (keys changed: {keys})")
            }
            Self::Lost(lost) => {
                write!(f, "revision {}", lost.revision)?;
                lost.keys.iter().try_for_each(|change| {
                    let old = change.old.as_ref().map_or("(absent)".into(), quoted);
                    let new = change.new.as_ref().map_or("(deleted)".into(), quoted);
                    let note = match change.overwritten {
                        Some(true) => " (since changed at the new home)",
                        Some(false) => "",
                        None => " (not compared with the new home)",
                    };
                    write!(f, "\n    {}: {old} -> {new}{note}", quoted(&change.key))
                })
            }
        }
    }
}

fn quoted(Blob(bytes): &Blob) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("base64:{}", BASE64_STANDARD.encode(bytes)),
    }
}

/// Returns the driver of an elected hub, or why there is none.
pub fn driver(hub: &Site) -> Result<SiteHandle, String> {
    hub.driver().ok_or_else(|| {
        let problem = hub.why_undetermined();
        format!("this site's role is not determined yet: {problem}")
    })
}

/// Handles a query at a site's hub, and returns the lines of the response.
pub fn serve(
    query: &str,
    hub: &Arc<Site>,
    tasks: &TaskGroup,
) -> Result<mpsc::Receiver<String>, String> {
    let (output, lines) = mpsc::channel(LINES_MAX);
    let mut progress = match query.parse()? {
        Query::Pause(is_paused) => {
            let hub = hub.clone();
            tasks.spawn("pause", async move {
                let outcome = Line::Progress(hub.set_paused(is_paused).await);
                let _ = output.send(outcome.to_json()).await;
            });
            return Ok(lines);
        }
        Query::Switchover(args) => {
            let request = MoveRequest::Switchover {
                to: args.to,
                max_pause: args.max_pause,
                allow_direct_writes: args.allow_direct_writes,
            };
            driver(hub)?.start_move(request, args.dry_run)
        }
        Query::Failover(args) => {
            let here = &hub.config().region;
            let to = args.to;
            if to != *here {
                return Err(format!(
                    "this machine is in {here}. Run the command on a machine of {to}"
                ));
            }
            let accept_loss = args.accept_loss;
            driver(hub)?.start_move(MoveRequest::Failover { accept_loss }, args.dry_run)
        }
        Query::LostTail => {
            let task = send_lost_tail(Some(driver(hub)?), Vec::new(), output);
            let stop = tasks.token();
            tasks.spawn("lost-tail", async move {
                stop.run_until_cancelled(task).await;
            });
            return Ok(lines);
        }
        Query::Acknowledge => return Err("this node does not repair its site".to_owned()),
    };
    tasks.spawn("move-lines", async move {
        while let Some(line) = progress.recv().await.map(Line::Progress) {
            if output.send(line.to_json()).await.is_err() || line.is_last() {
                return;
            }
        }
    });
    Ok(lines)
}

/// Handles a query about what repairs on this node have `saved`. Returns `None` for any other query.
pub fn serve_saved(
    query: &str,
    saved: Vec<LostTail>,
    acknowledge: impl FnOnce() -> anyhow::Result<usize> + Send + 'static,
    tasks: &TaskGroup,
) -> Option<mpsc::Receiver<String>> {
    let (output, lines) = mpsc::channel(LINES_MAX);
    let query = query.parse::<Query>().ok()?;
    if query == Query::LostTail && !saved.is_empty() {
        let stop = tasks.token();
        tasks.spawn("lost-tail", async move {
            stop.run_until_cancelled(send_lost_tail(None, saved, output))
                .await;
        });
        return Some(lines);
    }
    if query == Query::Acknowledge {
        tasks.spawn("acknowledge", async move {
            let line = match acknowledge() {
                Ok(acknowledged) => Line::Acknowledged { acknowledged },
                Err(error) => Line::Progress(MoveProgress::Failed {
                    why: format!("{error:#}"),
                    what_to_do: "Fix that and retry".to_owned(),
                    elapsed_ms: 0,
                }),
            };
            let _ = output.send(line.to_json()).await;
        });
        Some(lines)
    } else {
        None
    }
}

/// Lists the `tails`, and the one in the cluster of `site`.
async fn send_lost_tail(
    site: Option<SiteHandle>,
    mut tails: Vec<LostTail>,
    output: mpsc::Sender<String>,
) {
    let mut revisions = 0;
    let mut keys = 0;
    let list = async {
        if let Some(site) = site {
            tails.push(site.lost_tail().await?);
        }
        for mut tail in tails {
            while !output.is_closed()
                && let Some(page) = tail.next().await?
            {
                for lost in page {
                    revisions += 1;
                    keys += lost.keys.len() as u64;
                    let _ = output.send(Line::Lost(lost).to_json()).await;
                }
            }
        }
        Ok(())
    };
    let last = match list.await {
        Ok(()) | Err(LostTailError::NotDiverged) => Line::End { revisions, keys },
        Err(error) => Line::Progress(MoveProgress::Failed {
            why: format!("the list is incomplete: {error}"),
            what_to_do: error.fix().to_owned(),
            elapsed_ms: 0,
        }),
    };
    let _ = output.send(last.to_json()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_round_trip_and_invalid_ones_are_rejected() {
        for text in [
            "switchover&to=eu&max_pause=700ms&allow_direct_writes&dry_run",
            "failover&to=eu&accept_loss=7revs,30ms",
            "failover&to=eu&accept_loss=any&dry_run",
            "lost-tail",
        ] {
            assert_eq!(text.parse::<Query>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "failover",
            "failover&to=eu&dryrun",
            "failover&to=eu&force",
            "switchover&to=eu&max_pause=18446744073709551615s",
            "failover&to=eu&accept_loss=7",
        ] {
            assert!(text.parse::<Query>().is_err(), "{text}");
        }
    }

    #[test]
    fn line_format_is_stable() {
        for (json, text) in [
            (
                r#"{"line":"lost","revision":7,"time_unix":null,"keys":[{"key":"k","old":null,"new":{"base64":"/w=="},"overwritten":false}]}"#,
                "revision 7\n    \"k\": (absent) -> base64:/w==",
            ),
            (
                r#"{"line":"step","step":"fence","text":"x","elapsed_ms":1}"#,
                "      1 ms  x",
            ),
        ] {
            let line: Line = serde_json::from_str(json).unwrap();
            assert_eq!(
                (line.to_json().trim_end(), &*line.to_string()),
                (json, text)
            );
        }
    }
}
