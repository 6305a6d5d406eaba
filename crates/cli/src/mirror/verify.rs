//! What `meridian mirror verify` shows: its progress, and its report as text.
//!
//! Invariant: the first line says whether it is proven. It asks nobody: who reads the lines of a
//! verification hands them in.

use std::fmt::Write;

use indicatif::{ProgressBar, ProgressStyle};
use meridian_mirror::verify::{AuthComparison, HashReport, HashComparison, Progress, Report};

use crate::Exit;

/// Progress on a terminal; nothing where there is none.
pub(crate) struct Sight {
    bar: ProgressBar,
}

impl Sight {
    /// Nothing is shown yet.
    pub(crate) fn new() -> Self {
        let bar = ProgressBar::no_length();
        bar.set_style(style("{spinner} {msg}"));
        Self { bar }
    }

    /// Shows one step.
    pub(crate) fn show(&self, progress: &Progress) {
        match progress {
            Progress::Begun {
                home,
                standby,
                keys,
            } => {
                self.bar.reset();
                if let Some(keys) = keys {
                    self.bar.set_length(*keys);
                    self.bar.set_style(style(
                        "{msg} [{bar:30}] {pos}/{len} keys, {per_sec}, {eta} left",
                    ));
                }
                self.bar.set_message(if home == standby {
                    format!("comparing at revision {home}")
                } else {
                    format!("comparing the home at {home} with the standby at {standby}")
                });
            }
            Progress::Compared { keys, differences } => {
                self.bar.set_position(*keys);
                if *differences > 0 {
                    self.bar.set_message(format!("{differences} keys DIFFER"));
                }
            }
            Progress::BeginsAgain { place, revision } => self.bar.println(format!(
                "revision {revision} was compacted away on the {place}; it begins again"
            )),
            Progress::Hash(step) => self.bar.println(format!("HashKV: {step}")),
        }
    }

    /// Takes the bar away.
    pub(crate) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is one of ours")
}

/// Proven is well; different and undecided are not.
pub(crate) fn outcome(report: &Report) -> Exit {
    if report.is_proven() {
        Exit::Success
    } else {
        Exit::Failure
    }
}

/// The whole report.
pub(crate) fn text(report: &Report) -> String {
    let mut text = String::new();
    push(&mut text, &report.result());
    push(&mut text, &sides(report));
    for difference in &report.differences {
        push(&mut text, &format!("  {difference}"));
    }
    let unlisted = report.counts.keys - report.differences.len() as u64;
    if unlisted > 0 {
        push(&mut text, &format!("  and {unlisted} more keys"));
    }
    auth(&mut text, &report.auth);
    match &report.hashkv {
        HashComparison::NotAsked | HashComparison::Failed { .. } => {}
        HashComparison::Compared(hashes) => members(&mut text, hashes),
    }
    let again = match report.began_again {
        0 => String::new(),
        times => format!("; begun again {times} times, as history was compacted"),
    };
    push(&mut text, &format!("took {:.1} s{again}", report.seconds));
    text
}

fn sides(report: &Report) -> String {
    let side = |place: &str, keys: u64, revision: i64, digest: &str| {
        format!("{place:<8} {keys} keys at revision {revision}, sha256 {digest}\n")
    };
    let home = side(
        "home",
        report.home_keys,
        report.home_revision,
        &report.home_digest,
    );
    let standby = side(
        "standby",
        report.standby_keys,
        report.standby_revision,
        &report.standby_digest,
    );
    (home + &standby).trim_end().to_owned()
}

fn auth(text: &mut String, seen: &AuthComparison) {
    match seen {
        AuthComparison::NotCompared => {}
        AuthComparison::Compared {
            home_users,
            standby_users: _,
            drift,
        } if drift.is_empty() => push(
            text,
            &format!("users and roles are the same ({home_users} users); passwords cannot be read"),
        ),
        AuthComparison::Compared { drift, .. } => {
            push(
                text,
                "users and roles differ; they are not mirrored, so make them equal by hand:",
            );
            for line in drift {
                push(text, &format!("  {line}"));
            }
        }
        AuthComparison::Unread { place, reason } => push(
            text,
            &format!("users and roles of the {place} could not be read: {reason}"),
        ),
    }
}

fn members(text: &mut String, hashes: &HashReport) {
    for member in &hashes.members {
        let place = member.place.to_string();
        push(
            text,
            &format!(
                "  {place:<8} member {:<16} etcd {:<8} hash {} (compacted at {})",
                member.member, member.version, member.hash, member.compact_revision
            ),
        );
    }
    for silent in &hashes.silent {
        push(text, &format!("  not asked: {silent}"));
    }
    push(
        text,
        "the same with etcd's own tool, until either cluster is compacted further:",
    );
    for command in &hashes.commands {
        push(text, &format!("  {command}"));
    }
}

fn push(text: &mut String, line: &str) {
    writeln!(text, "{line}").expect("a String takes all text");
}

#[cfg(test)]
mod tests;
