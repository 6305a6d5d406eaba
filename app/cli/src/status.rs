//! `meridian status`: the verdict, one line for each machine, and what needs attention.

mod mirror;
mod node;
pub(crate) mod overview;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use console::{Term, style, truncate_str};
use meridian_admin::{
    Level, NodeStatus, Role,
    client::{self, AdminClient},
    overview::Overview,
    printable::{parse_printable, printable_line, printable_truncated},
};
use meridian_advice::Advice;
use meridian_installation::{Directory, Machine, Record};
use serde_json::{Map, Value, json};

use self::overview::{table, with_symbol, wrap};
use crate::command::{Exit, Rows, Signals, is_json, report, show_formatted};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args)]
#[command(after_help = "\
It also works while the home is down. The exit code shows only whether the node responded; that of \
`meridian doctor` shows problems.

Examples:
  meridian status --watch
  # Query a node on another machine
  meridian status --admin 10.0.0.7:19379 \\
      --admin-ca ca.crt --admin-token-file token
  # Fail a script unless a standby would take over by itself
  meridian status --json | jq -e '.overview.verdict.answer == \"automatic\"'")]
pub(crate) struct Options {
    /// Refresh every 2 seconds until Ctrl-C
    #[arg(short, long)]
    watch: bool,
    /// Also show regions, traffic, past moves, and this node's links, mirror and etcd
    #[arg(short, long)]
    details: bool,
    /// Print only the token for logging in to this node's status page. It changes when the node restarts
    #[arg(long, conflicts_with_all = ["watch", "details"])]
    print_token: bool,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) async fn run(mut options: Options) -> Result<Exit> {
    crate::dev::select_if_alone(&mut options.admin).await;
    let options = &options;
    if options.print_token {
        let token = options.admin.local_token().await?;
        report(&token, json!({ "token": token }));
        return Ok(Exit::Success);
    }
    if !options.watch {
        show_formatted(&load(options).await?.join("\n"));
        return Ok(Exit::Success);
    }
    let mut signals = Signals::listen()?;
    tokio::select! {
        _ = signals.next() => Ok(Exit::Success),
        result = watch(options) => result,
    }
}

/// Returns the installation and this machine, if `admin` selects a directory that has them.
pub(crate) fn local_record(admin: &AdminClient) -> Option<(Record, Machine)> {
    Directory::new(admin.config()?.parent()?)
        .ok()?
        .record()
        .ok()
}

/// Continues while the node is unreachable. Ends when the output is closed.
async fn watch(options: &Options) -> Result<Exit> {
    let output = Term::stdout();
    let screen = if output.is_term() && !is_json() {
        Some(Screen::open(output.clone())?)
    } else {
        None
    };
    loop {
        let lines = load(options).await.unwrap_or_else(|error| {
            if is_json() {
                vec![json!({ "unreachable": format!("{error:#}") }).to_string()]
            } else {
                headline(Level::Critical, &format!("{error:#}. Retrying."))
            }
        });
        let written = match &screen {
            Some(screen) => screen.draw(lines),
            None => output.write_line(&lines.join("\n")),
        };
        if written.is_err() {
            return Ok(Exit::Success);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Returns the lines to print. They have no control characters from a node.
async fn load(options: &Options) -> Result<Vec<String>> {
    let admin = &options.admin;
    ensure!(
        !local_record(admin).is_some_and(|(record, _)| record.has_ended),
        "the installation is ending or has ended. `{}` finishes that, and shows what is left to do",
        Advice::LeaveAll
    );
    let text = client::get(admin, "/status.json").await?;
    let overview = client::get_json::<Overview>(admin, "/overview.json").await;
    let invalid = || format!("{admin} is not the admin port of a node that runs this release");
    if !is_json() {
        let status = parse_printable::<NodeStatus>(&text)
            .ok()
            .filter(|status| !status.version.is_empty());
        return Ok(render(options, &status.with_context(invalid)?, &overview));
    }
    let mut document: Map<String, Value> = serde_json::from_str(&text).with_context(invalid)?;
    let mut overview = json!(overview.ok());
    if let Some(fields) = overview.as_object_mut()
        && !options.details
    {
        fields.remove("history");
    }
    document.insert("overview".to_owned(), overview);
    if let Some((record, _)) = local_record(admin) {
        document.insert("machines".to_owned(), json!(record.machines));
    }
    Ok(vec![if options.watch {
        serde_json::to_string(&document)?
    } else {
        serde_json::to_string_pretty(&document)?
    }])
}

fn render(options: &Options, status: &NodeStatus, overview: &Result<Overview>) -> Vec<String> {
    let has_verdict =
        status.link.is_some() || status.takeover.is_some() || status.role == Role::Witness;
    let mut lines = match (overview, &status.not_serving) {
        (Ok(overview), _) if has_verdict => overview::verdict(&overview.verdict, width()),
        (Err(error), _) if has_verdict => {
            headline(Level::Unknown, &format!("No verdict: {error:#}"))
        }
        (_, Some(reason)) => headline(
            Level::Critical,
            &format!("This node is not ready: {reason}"),
        ),
        (_, None) if status.problems.is_empty() => headline(Level::Ok, "This node is ready"),
        (_, None) => headline(Level::Warning, "This node is ready, but degraded"),
    };
    let mut rows = Rows::default();
    if let Ok(overview) = overview {
        lines.extend(overview::summary(overview, width()));
    } else {
        let machines = local_record(&options.admin)
            .into_iter()
            .flat_map(|(record, _)| record.machines);
        let cells = machines.map(|machine| {
            [
                machine.id().to_string(),
                machine.role.to_string(),
                machine.host.into(),
            ]
            .map(|cell| printable_line(&cell))
        });
        lines.extend(table(["MACHINE", "ROLE", "ADDRESS"], cells));
        rows.add_each("PROBLEM", &status.problems);
    }
    if options.details {
        lines.extend(overview.iter().flat_map(overview::details));
        rows = node::page(status);
    } else if let (Some(own), None) = (&status.mirror, &status.site) {
        mirror::add_rows(&mut rows, own);
    }
    lines.extend(table(
        [""],
        rows.text().lines().map(|line| [printable_line(line)]),
    ));
    lines
}

fn headline(level: Level, text: &str) -> Vec<String> {
    wrap(&with_symbol(level, &printable_truncated(text)), width())
}

/// Only a terminal gets wrapped text, so that `grep` finds whole messages.
fn width() -> usize {
    Term::stdout()
        .size_checked()
        .map_or(usize::MAX, |(_, width)| width.into())
}

/// The terminal's alternate screen, without a cursor. Dropping it restores both.
struct Screen(Term);

impl Screen {
    fn open(terminal: Term) -> std::io::Result<Self> {
        terminal.write_str("\x1b[?1049h\x1b[?25l")?;
        Ok(Self(terminal))
    }

    fn draw(&self, mut lines: Vec<String>) -> std::io::Result<()> {
        let (height, width) = self.0.size();
        let height = usize::from(height);
        let width = usize::from(width);
        if lines.len() > height {
            lines.truncate(height.saturating_sub(1));
            lines.push(
                style(format!("… `{}` prints everything", Advice::Status))
                    .dim()
                    .to_string(),
            );
        }
        let lines: Vec<_> = lines
            .iter()
            .map(|line| truncate_str(line, width.saturating_sub(1), "…"))
            .collect();
        self.0
            .write_str(&format!("\x1b[H{}\x1b[J", lines.join("\x1b[K\n")))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.0.write_str("\x1b[?25h\x1b[?1049l");
    }
}
