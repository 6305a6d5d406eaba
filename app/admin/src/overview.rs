//! Judges an installation: whether it would survive the loss of a region, and what needs attention.
//!
//! `installation` combines the documents of an [`Observation`]. `verdict`, `loss`, `outage`, `recovery`, `findings`, `causes` and `regions`
//! derive the `model` from that. There is no I/O here.

mod archive;
mod causes;
mod commands;
mod etcd;
mod findings;
mod installation;
mod loss;
mod model;
mod outage;
mod recovery;
mod regions;
mod verdict;

use std::cmp::Reverse;

use installation::Installation;
use meridian_problems::{Problem, Remedy};
pub use model::*;

use crate::{Finding, HostReport, Level, Observation, ReportItem, history};

const ATTENTION_MAX: usize = 50;

/// Builds what the status page and `meridian status` show.
pub fn assess(observation: &Observation) -> Overview {
    let installation = Installation::new(observation);
    let (verdict, mut findings) = judge(&installation, None, Vec::new());
    findings.retain(|finding| !matches!(finding.level, Level::Ok | Level::Unknown));
    let regions = regions::regions(&installation, &findings);
    // A green verdict leaves only the critical findings of gateways, which may be hostile and so must not change it. What
    // does not work there is no outage of the installation.
    if verdict.level == Level::Ok {
        for finding in &mut findings {
            finding.level = finding.level.min(Level::Warning);
        }
    }
    // The causes come first already. One with consequences stays there, even if it ends by itself.
    findings.sort_by_key(|found| {
        Reverse(
            found
                .level
                .max(Level::Critical.when(!found.consequences.is_empty())),
        )
    });
    let mut attention = ReportItem::merge(findings.iter().map(Finding::report), ATTENTION_MAX);
    for item in &mut attention {
        commands::complete(observation, item);
    }
    let histories = observation
        .nodes
        .iter()
        .filter_map(|node| Some((&*node.region, node.status.history.as_ref()?)));
    Overview {
        generated_unix: observation.now_unix,
        node: observation.observer.clone(),
        home: installation.home.map(str::to_owned),
        home_hub: installation.home_hub.map(|hub| hub.name.clone()),
        home_hub_option: (installation.home_hub)
            .map_or_default(|hub| commands::dir_option(observation, &hub.name)),
        epoch: installation.epoch,
        revision: installation.revision,
        key_figures: verdict::key_figures(&installation, &verdict),
        backup: archive::key_figure(observation),
        verdict,
        regions,
        attention,
        moves: regions::moves(observation),
        history: history::charts(histories.collect(), observation.now_unix),
    }
}

/// Returns the result of every check for `meridian doctor`, including the verdict and the checks that passed.
///
/// `local` is a node's name, and the report that the caller has made for that node's configuration. `probes` are the
/// results of the caller's own connections.
pub fn review(
    observation: &Observation,
    local: Option<(&str, &HostReport)>,
    probes: Vec<Finding>,
) -> Vec<ReportItem> {
    let installation = Installation::new(observation);
    if observation.responding().next().is_none() {
        let findings = [probes, findings::of_nodes(&installation, local, false)].concat();
        return findings.iter().map(Finding::report).collect();
    }
    let (verdict, mut findings) = judge(&installation, local, probes);
    let has_error = findings.iter().any(|found| found.level == Level::Critical);
    // To run without a standby is a choice, and no fault.
    let is_choice = verdict.answer == Survivability::No && installation.has_no_standby();
    let level = if is_choice || (has_error && verdict.level == Level::Ok) {
        Level::Notice
    } else {
        verdict.level
    };
    let Verdict { title, detail, .. } = verdict;
    findings.push(crate::Check::Health.found(level, Problem::Verdict { title, detail }));
    let report = |finding: &Finding| {
        let mut item = finding.report();
        commands::complete(observation, &mut item);
        let is_here =
            local.is_some_and(|(name, _)| finding.run_on.as_ref().is_none_or(|node| node == name));
        // The caller has just made these checks here.
        if is_here && finding.remedy.as_ref().is_some_and(Remedy::is_diagnosis) {
            item.command = None;
        }
        item
    };
    findings.iter().map(report).collect()
}

fn judge(
    installation: &Installation<'_>,
    local: Option<(&str, &HostReport)>,
    probes: Vec<Finding>,
) -> (Verdict, Vec<Finding>) {
    let (mut verdict, advice) = verdict::decide(installation);
    if installation.is_paused() {
        verdict.level = verdict.level.max(Level::Warning);
        verdict.detail += " Automatic failover and repair are paused.";
    }
    if installation.write_problem().is_some() {
        verdict.level = Level::Critical;
        verdict.title += "; but the home has a problem with writes now";
    }
    let hides_outage = verdict.is_transient || verdict.answer == Survivability::HomeDown;
    let found = [
        findings::of_nodes(installation, local, hides_outage),
        probes,
    ]
    .concat();
    let advice = recovery::of_protection(installation)
        .into_iter()
        .chain(advice);
    let findings = causes::group(installation, advice.collect(), found);
    if verdict.level == Level::Ok
        && let Some(found) = findings
            .iter()
            .find(|found| affects_failover(installation, found))
    {
        verdict.level = Level::Warning;
        verdict.detail += &if found.names_nodes {
            " But not all machines respond.".to_owned()
        } else {
            format!(" But this needs attention: {}", found.report().headline())
        };
    }
    (verdict, findings)
}

/// Whether the verdict must not be green beside `found`. What another gateway reports never counts, because it may be hostile.
fn affects_failover(installation: &Installation<'_>, found: &Finding) -> bool {
    let successor = installation.successor().map(|next| &next.node.name);
    let matters = |name: &String| {
        let node = installation.observation.node(name);
        node.is_none_or(|node| node.site().is_some()) || successor == Some(name)
    };
    match found.level {
        Level::Critical => {
            let is_own = found.nodes.contains(&installation.observation.observer);
            is_own || found.names_nodes || found.nodes.is_empty() || found.nodes.iter().any(matters)
        }
        Level::Warning => {
            let is_slow = matches!(
                found.problem(),
                Some(Problem::DiskSlow { .. } | Problem::RoundTripTooLong { .. })
            );
            !found.consequences.is_empty()
                || (is_slow && found.nodes.iter().any(matters))
                || (found.check == crate::Check::Configuration && found.nodes.is_empty())
        }
        Level::Ok | Level::Notice | Level::Unknown => false,
    }
}

#[cfg(test)]
mod tests;
