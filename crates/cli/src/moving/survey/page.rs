//! A survey as a person reads it: who has what, what follows, what to type.

use std::fmt::Write;

use meridian_mirror::survey::{Probe, QuorumLoss, Verdict};

use super::Report;

/// The whole page.
pub(super) fn of(report: &Report<'_>) -> String {
    let mut page = String::new();
    for asked in report.asked {
        line(&mut page, &survivor(asked));
    }
    line(&mut page, "");
    match report.verdict {
        Verdict::Serving { leader } => {
            let leader = leader.map(|leader| format!(", its leader is {leader:x}"));
            let leader = leader.unwrap_or_default();
            let told = format!(
                "The cluster has its quorum{leader}: it serves, and nothing is to be rebuilt."
            );
            line(&mut page, &told);
        }
        Verdict::Lost(lost) => without_leader(&mut page, report, lost),
    }
    page
}

fn survivor(asked: &Probe) -> String {
    let endpoint = &asked.endpoint;
    let seen = match &asked.answer {
        Ok(seen) => seen,
        Err(why) => return format!("{endpoint}  does not answer: {why}"),
    };
    let kind = if seen.is_learner { ", learner" } else { "" };
    let leader = match seen.leader {
        Some(leader) => format!("remembers leader {leader:x}"),
        None => "no leader".to_owned(),
    };
    let errors: Vec<_> = seen
        .errors
        .iter()
        .map(|error| format!("; {error}"))
        .collect();
    format!(
        "{endpoint}  member {:x}{kind}, etcd {}: revision {}, committed {}, applied {}, term {}, {}, {leader}{}",
        seen.member_id,
        seen.version,
        seen.revision,
        seen.committed,
        seen.applied,
        seen.raft_term,
        indicatif::HumanBytes(seen.db_bytes.unsigned_abs()),
        errors.concat(),
    )
}

fn without_leader(page: &mut String, report: &Report<'_>, lost: &QuorumLoss) {
    line(page, &votes(lost));
    let newest = &report.asked[lost.newest];
    let reach = newest
        .answer
        .as_ref()
        .map(|seen| (seen.committed, seen.revision));
    let (committed, revision) = reach.unwrap_or_default();
    line(
        page,
        &format!(
            "{} has the newest data: it knows most of the raft log as committed ({committed}), at revision {revision}. The term says nothing of data.",
            newest.endpoint
        ),
    );
    for other in &lost.behind {
        let endpoint = &report.asked[other.place].endpoint;
        let (entries, revisions) = (other.entries, other.revisions);
        line(
            page,
            &match (entries, revisions) {
                (0, 0) => format!("{endpoint} has the same."),
                (_, _) => {
                    format!("{endpoint} is {entries} entries and {revisions} revisions behind it.")
                }
            },
        );
    }
    beside_standby(page, report, lost, revision);
    for way in report.rebuild.iter().flatten() {
        line(page, "");
        line(page, &format!("{}:", way.what));
        for command in &way.commands {
            line(page, &format!("  {command}"));
        }
    }
    line(page, "");
    line(page, "Or let the standby take over, at its own revision:");
    for command in report.takeover.iter().flatten() {
        line(page, &format!("  {command}"));
    }
}

fn votes(lost: &QuorumLoss) -> String {
    let QuorumLoss {
        voters,
        quorum,
        answered,
        ..
    } = lost;
    match (*voters, answered < quorum) {
        (0, _) => format!("No leader; {answered} members with a vote answered."),
        (_, true) => {
            format!("No quorum: {answered} of {voters} voters answered, {quorum} are needed.")
        }
        (_, false) => format!(
            "No leader, though {answered} of {voters} voters answered and {quorum} are enough: look at the network between them before anything is rebuilt."
        ),
    }
}

fn beside_standby(page: &mut String, report: &Report<'_>, lost: &QuorumLoss, newest: i64) {
    if let Some(why) = &report.standby_error {
        line(page, &format!("The standby's revision is not known: {why}"));
    }
    let (Some(standby), Some(lacks)) = (report.standby_revision, lost.standby_lacks) else {
        return;
    };
    line(
        page,
        &match lacks {
            0 => format!("The standby is at the same revision, {standby}: neither way loses one."),
            1.. => format!(
                "The standby is at {standby}: a rebuild keeps all up to {newest}, the standby lacks {lacks} revisions ({} to {newest}).",
                standby + 1
            ),
            _ => format!(
                "The standby is at {standby}: a rebuild loses {} revisions ({} to {standby}) that the standby has.",
                -lacks,
                newest + 1
            ),
        },
    );
    match &report.changed {
        Some(Ok(changed)) => {
            for key in &changed.keys {
                line(page, &format!("  written since: {key}"));
            }
            if changed.more {
                line(page, "  and more; keys deleted since are not shown");
            }
        }
        Some(Err(why)) => line(
            page,
            &format!("  which keys these are it does not tell: {why}"),
        ),
        None => {}
    }
}

fn line(page: &mut String, text: &str) {
    writeln!(page, "{text}").expect("a String takes all text");
}
