//! `meridian history` and `meridian undo`. The node does the work, and escapes all text that comes from clients.

use std::{ffi::OsString, io::Write, os::unix::ffi::OsStrExt};

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use imara_diff::{Algorithm, BasicLineDiffPrinter, Diff, InternedInput, UnifiedDiffConfig};
use meridian_admin::client::{self, AdminClient};
use meridian_advice::Advice;
use meridian_history::protocol::{
    Command, HistoryRequest, KeyChange, Line, Names, PATH, Period, SHOWN_BYTES_MAX, Undo, Value,
};
use meridian_runtime::escape;

use crate::{
    command::{Exit, is_json, report, show_note},
    protocols::{Flags, KeyNames},
};

/// The number of unchanged lines that a diff shows before and after each change.
const DIFF_CONTEXT_LINES: u32 = 2;

#[derive(Args)]
#[command(
    group = ArgGroup::new("keys").args(["key", "prefix"]).required(true).multiple(true),
    after_help = "Examples:\n  meridian history app/config\n  meridian history --prefix app/ --since 10m"
)]
pub(crate) struct HistoryOptions {
    /// Start at this revision, time (2026-05-04T12:30:00Z) or duration ago (10m)
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// End at this revision, time or duration ago
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Args)]
#[command(
    group = ArgGroup::new("point").args(["to", "to_revision", "revision"]).required(true),
    group = ArgGroup::new("keys").args(["key", "prefix", "revision"]).required(true).multiple(true),
    after_help = "Examples:\n  meridian undo --prefix app/ --to 10m\n  meridian undo --revision 1042\n  meridian undo --prefix app/ --revision last\n\n\
        Exits with 1 if a key changes between the confirmation and its write."
)]
pub(crate) struct UndoOptions {
    /// Return to this time (2026-05-04T12:30:00Z) or duration ago (10m)
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Return to this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    to_revision: Option<i64>,
    /// Revert only what these revisions changed: 7, or 7,10-12, or 7.2 for one of its writes, or `last` for the latest change of the keys
    #[arg(long, value_name = "REVISIONS")]
    revision: Option<String>,
    /// Include keys with a lease or a lock. A key whose lease has ended returns without one
    #[arg(long)]
    include_leased: bool,
    /// Also put earlier ACLs, tokens and policies back, even if that gives someone access again
    #[arg(long)]
    include_access: bool,
    /// Show the difference; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Args)]
struct Target {
    /// One key
    key: Option<OsString>,
    /// All keys with this prefix, or with KEY as their prefix
    #[arg(long, num_args = 0..=1)]
    prefix: Option<Option<OsString>>,
    #[command(flatten)]
    protocol: Flags<KeyNames>,
    /// The datacenter, for a protocol whose keys are regional [default: the node's region]
    #[arg(long, value_name = "NAME", requires = "regional")]
    datacenter: Option<String>,
    /// Include Meridian's own keys, under meridian/. Only for the node's user on its machine
    #[arg(long, conflicts_with = "protocol")]
    include_reserved: bool,
    /// Show sizes instead of values
    #[arg(long)]
    no_values: bool,
    /// Show at most this many changes
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    limit: usize,
    /// etcd user to act as, if etcd's authentication is on. Asks for a missing password
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        env = "MERIDIAN_USER",
        hide_env_values = true
    )]
    user: Option<String>,
    #[command(flatten)]
    admin: AdminClient,
}

impl Target {
    fn request(&self, command: Command) -> Result<HistoryRequest> {
        let prefix = self.prefix.as_ref().and_then(Option::as_ref);
        ensure!(
            prefix.is_none() || self.key.is_none(),
            "give either a key or a prefix"
        );
        ensure!(
            self.prefix != Some(None) || self.key.is_some(),
            "--prefix needs a value; use '' for all keys"
        );
        let key = self
            .key
            .as_ref()
            .or(prefix)
            .map_or(&[][..], |key| key.as_bytes());
        let login = self.user.as_deref().map(|user| match user.split_once(':') {
            Some((user, password)) => Ok((user.to_owned(), password.to_owned())),
            None => {
                let terminal = console::Term::stderr();
                ensure!(terminal.is_term(), "--user has no password, and there is no terminal to ask on; set MERIDIAN_USER=NAME:PASSWORD");
                terminal.write_str("Password: ")?;
                Ok((user.to_owned(), terminal.read_secure_line()?))
            }
        });
        Ok(HistoryRequest {
            command,
            names: self
                .protocol
                .chosen()
                .map_or(Names::Etcd, |name| Names::Protocol(name.to_owned())),
            datacenter: self.datacenter.clone(),
            key: escape(key),
            prefix: self.prefix.is_some() || self.key.is_none(),
            values: !self.no_values,
            reserved: self.include_reserved,
            limit: Some(self.limit),
            login: login.transpose()?,
            ..HistoryRequest::default()
        })
    }

    /// Returns the revision of the latest change to the keys of `request`.
    async fn last_revision(&self, request: &HistoryRequest) -> Result<String> {
        let request = HistoryRequest {
            command: Command::History(Period::default()),
            values: false,
            limit: Some(1),
            ..request.clone()
        };
        let mut revision = None;
        let mut notes = String::new();
        let mut each = |text: &str| {
            match parse_line(text)? {
                Line::Change(change) => revision = change.write_name(),
                Line::Note { text } => notes += &format!("{text} "),
                Line::Failed { why, .. } => bail!("{why}"),
                _ => {}
            }
            Ok(())
        };
        client::post(&self.admin, PATH, serde_json::to_vec(&request)?, &mut each).await?;
        revision.context(format!(
            "--revision last: the history has no change of these keys. {notes}See `{}`",
            Advice::History
        ))
    }

    /// Sends a request and prints its lines. Returns the last one, and the number of changes.
    async fn send(&self, request: &HistoryRequest) -> Result<(Line, usize)> {
        let mut last = None;
        let mut changes = 0;
        let mut each = |text: &str| {
            let line = parse_line(text)?;
            match &line {
                Line::Change(change) => {
                    changes += 1;
                    report(&describe(change), &line);
                }
                Line::Skipped { key, reason } => report(&format!("skip    {key}: {reason}"), &line),
                Line::Note { text } => show_note(text),
                Line::Progress { done, total } if *done > 0 => {
                    show_note(&format!("{done} of {total} keys"))
                }
                Line::Progress { .. }
                | Line::Key { .. }
                | Line::Earlier { .. }
                | Line::Datacenter { .. }
                | Line::Current { .. }
                | Line::Entry { .. }
                | Line::Title { .. }
                | Line::Listener { .. }
                | Line::Owner { .. }
                | Line::Lock { .. }
                | Line::Service { .. }
                | Line::Query { .. }
                | Line::Instance(_)
                | Line::Answer { .. } => {}
                Line::Failed { why, .. } => bail!("{why}"),
                Line::End { .. } | Line::Planned { .. } | Line::Done { .. } => last = Some(line),
            }
            Ok(())
        };
        client::post(&self.admin, PATH, serde_json::to_vec(request)?, &mut each).await?;
        Ok((
            last.context("the connection to the node ended early")?,
            changes,
        ))
    }
}

fn parse_line(text: &str) -> Result<Line> {
    serde_json::from_str(text)
        .context("the node sent an invalid line; check that it runs the same release")
}

pub(crate) async fn history(
    HistoryOptions {
        since,
        until,
        mut target,
    }: HistoryOptions,
) -> Result<Exit> {
    crate::dev::select_if_alone(&mut target.admin).await;
    let request = target.request(Command::History(Period {
        since,
        until,
        count: None,
    }))?;
    if target.send(&request).await?.1 == 0 {
        show_note(if request.prefix {
            "No changes found."
        } else {
            "No changes found. For the keys that start with this name, add --prefix."
        });
    }
    Ok(Exit::Success)
}

pub(crate) async fn undo(mut options: UndoOptions) -> Result<Exit> {
    crate::dev::select_if_alone(&mut options.target.admin).await;
    let target = &options.target;
    let mut undo = Undo {
        to: options
            .to_revision
            .map(|revision| revision.to_string())
            .or(options.to.clone()),
        revisions: options.revision.clone(),
        leased: options.include_leased,
        access: options.include_access,
        ..Undo::default()
    };
    let mut request = target.request(Command::Undo(undo.clone()))?;
    if options.revision.as_deref() == Some("last") {
        // With a number, the confirmation and the printed commands mean the same change after further writes.
        undo.revisions = Some(target.last_revision(&request).await?);
        request.command = Command::Undo(undo.clone());
    }
    let (line, _) = target.send(&request).await?;
    let Line::Planned {
        plan,
        time,
        puts,
        deletes,
        skipped,
    } = &line
    else {
        bail!("the node sent no plan")
    };
    let point = match (plan.to, &undo.revisions) {
        (Some(to), _) => format!("--to-revision {to}"),
        (None, revisions) => format!(
            "--revision {}",
            quote(revisions.as_deref().unwrap_or_default())
        ),
    };
    let goal = match (plan.to, time) {
        (Some(to), Some(time)) => format!("To return to revision {to} ({time})"),
        (Some(to), None) => format!("To return to revision {to} (made at an unknown time)"),
        (None, _) => "To revert".to_owned(),
    };
    report(
        &format!("{goal}: {puts} to put, {deletes} to delete, {skipped} skipped."),
        &line,
    );
    if options.dry_run || puts + deletes == 0 {
        show_note("Nothing was changed.");
        return Ok(Exit::Success);
    }
    if !options.yes {
        let mut answer = String::new();
        let mut stderr = std::io::stderr();
        write!(stderr, "Make these changes? [y/N] ")?;
        std::io::stdin().read_line(&mut answer)?;
        ensure!(
            matches!(&*answer.trim().to_lowercase(), "y" | "yes"),
            "not confirmed, so nothing was changed. Answer y, or pass --yes"
        );
    }

    let all = format!("--to-revision {}", plan.at);
    let before = request.clone();
    let command = |point: &str| command_line(&options, &before, point);
    show_note(&format!(
        "If this is interrupted, continue with: {}",
        command(&point)
    ));
    undo.confirm = Some(plan.clone());
    request.command = Command::Undo(undo);
    let sent = target.send(&request).await;
    let (line, _) = sent.with_context(|| {
        format!(
            "the undo has not finished, and may have changed some keys after revision {}",
            plan.at
        )
    })?;
    let Line::Done {
        changed,
        skipped,
        revisions,
    } = &line
    else {
        bail!("the node sent no result")
    };
    report(
        &format!("Changed {changed} keys, skipped {skipped}."),
        &line,
    );
    if *changed > 0 {
        let point = revisions
            .as_ref()
            .map_or(all, |revisions| format!("--revision {}", quote(revisions)));
        if revisions.is_none() {
            show_note("The next command also reverts what other clients have changed since.");
        }
        show_note(&format!("To undo this: {}", command(&point)));
    }
    Ok(if *skipped == 0 {
        Exit::Success
    } else {
        Exit::Failure
    })
}

/// Returns the command that undoes the same keys to another point.
fn command_line(
    UndoOptions {
        target,
        include_leased,
        include_access,
        ..
    }: &UndoOptions,
    request: &HistoryRequest,
    point: &str,
) -> String {
    let flags = [
        if request.prefix && !(request.key.is_empty() && point.starts_with("--revision")) {
            Some(format!("--prefix={}", quote(&request.key)))
        } else {
            None
        },
        Some(point.to_owned()),
        target.protocol.chosen().map(|name| format!("--{name}")),
        target
            .datacenter
            .as_ref()
            .map(|name| format!("--datacenter {}", quote(&escape(name.as_bytes())))),
        include_leased.then(|| "--include-leased".to_owned()),
        include_access.then(|| "--include-access".to_owned()),
        target
            .include_reserved
            .then(|| "--include-reserved".to_owned()),
        request
            .login
            .as_ref()
            .map(|(user, _)| format!("--user {}", quote(&escape(user.as_bytes())))),
        Some(format!("--admin {}", target.admin)),
        (!request.prefix).then(|| format!("-- {}", quote(&request.key))),
    ];
    format!(
        "meridian undo {}",
        flags.into_iter().flatten().collect::<Vec<_>>().join(" ")
    )
}

/// Quotes escaped text for bash or zsh, whose `$'…'` reverses the escapes.
fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/_-.,:@".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("$'{}'", text.replace('\'', "\\x27"))
    }
}

/// Returns a heading and an indented diff. No value can look like a heading.
fn describe(change: &KeyChange) -> String {
    if is_json() {
        return String::new();
    }
    let KeyChange {
        operation,
        key,
        before,
        after,
        ..
    } = change;
    let mut text = format!("{operation:<6}  {key}");
    if let Some(revision) = change.write_name() {
        text = format!(
            "{:<24}  revision {revision}  {text}",
            change.time.as_deref().unwrap_or("time unknown")
        );
    }
    if let Some(author) = &change.author {
        let parts = ["by", "from", "in", "through"]
            .into_iter()
            .zip(author.fields());
        let parts = parts
            .filter(|(_, field)| !field.is_empty())
            .map(|(word, field)| format!("{word} {field}"));
        text += &format!("\n  {}", parts.collect::<Vec<_>>().join(" "));
    }
    let [old, new] = [before, after].map(|value| value.as_ref().map(lines).unwrap_or_default());
    text + &diff(&old, &new)
}

/// Returns the changed lines and those around them, each after a line break. `...` stands for the lines in between.
fn diff(old: &str, new: &str) -> String {
    let input = InternedInput::new(old, new);
    // This variant settles for a longer diff if the shortest one takes too long to find.
    let diff = Diff::compute(Algorithm::Myers, &input);
    let mut config = UnifiedDiffConfig::default();
    config.context_len(DIFF_CONTEXT_LINES);
    let printer = BasicLineDiffPrinter(&input.interner);
    let unified = diff.unified_diff(&printer, config, &input).to_string();
    let mut text = String::new();
    // The first line is the header of the first hunk.
    for line in unified.split_terminator('\n').skip(1) {
        match line.split_at(1) {
            ("@", _) => text += "\n    ...",
            (sign, content) => text += &format!("\n  {sign} {content}"),
        }
    }
    text
}

/// Returns what stands for a value in a diff.
fn lines(
    Value {
        size,
        text,
        binary,
        label,
        ..
    }: &Value,
) -> String {
    let content = match text {
        Some(text) if !binary && *size > SHOWN_BYTES_MAX => {
            format!("{text}\n(the start of {size} bytes)\n")
        }
        Some(text) if !binary => format!("{text}\n"),
        Some(_) | None => format!("({size} bytes)\n"),
    };
    if label.is_empty() {
        content
    } else {
        format!("({label})\n{content}")
    }
}
