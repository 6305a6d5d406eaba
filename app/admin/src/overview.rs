//! Judges an installation: whether it would survive the loss of a region, and what needs attention.
//!
//! `installation` combines the documents of an [`Observation`]. `verdict`, `recovery`, `findings` and `regions`
//! derive the `model` from that. There is no I/O here.

mod archive;
mod findings;
mod installation;
mod model;
mod recovery;
mod regions;
mod verdict;

use std::cmp::Reverse;

pub use findings::{MTU_FIX, etcd_bugs};
use installation::Installation;
pub use model::*;

use crate::{Finding, HostReport, Level, Observation, history};

const ATTENTION_MAX: usize = 50;

/// Builds what the status page and `meridian status` show.
pub fn assess(observation: &Observation) -> Overview {
    let installation = Installation::new(observation);
    let (verdict, mut findings) = judge(&installation, None);
    findings.retain(|finding| !matches!(finding.level, Level::Ok | Level::Unknown));
    findings.sort_by_key(|finding| Reverse(finding.level));
    let histories = observation
        .nodes
        .iter()
        .filter_map(|node| Some((&*node.region, node.status.history.as_ref()?)));
    let mut key_figures = verdict::key_figures(&installation, &verdict);
    key_figures.extend(archive::key_figure(observation));
    Overview {
        generated_unix: observation.now_unix,
        node: observation.observer.clone(),
        home: installation.home.map(str::to_owned),
        home_hub: installation.home_hub.map(|hub| hub.name.clone()),
        epoch: installation.epoch,
        revision: installation.revision,
        key_figures,
        verdict,
        attention: Finding::merge(findings, ATTENTION_MAX),
        regions: regions::regions(&installation),
        moves: regions::moves(observation),
        history: history::charts(histories.collect(), observation.now_unix),
    }
}

/// Returns the result of every check for `meridian doctor`, including the verdict and the checks that passed.
///
/// `local` is a node's name, and the report that the caller has made for that node's configuration.
pub fn review(observation: &Observation, local: Option<(&str, &HostReport)>) -> Vec<Finding> {
    let installation = Installation::new(observation);
    if observation.responding().next().is_none() {
        return findings::of_nodes(&installation, local, false);
    }
    let (verdict, mut findings) = judge(&installation, local);
    // To run without a standby is a choice, and no fault.
    let is_choice = verdict.answer == Survivability::No && installation.has_no_standby();
    let text = format!(
        "would the service survive the loss of a region? {}. {}",
        verdict.title, verdict.detail
    );
    findings.push(crate::Check::Health.found(
        if is_choice {
            Level::Notice
        } else {
            verdict.level
        },
        text,
    ));
    findings
}

fn judge(
    installation: &Installation<'_>,
    local: Option<(&str, &HostReport)>,
) -> (Verdict, Vec<Finding>) {
    let (mut verdict, advice) = verdict::decide(installation);
    if installation.is_paused() {
        verdict.level = verdict.level.max(Level::Warning);
        verdict.detail += " Automatic failover and repair are paused.";
    }
    let hides_outage = verdict.is_transient || verdict.answer == Survivability::HomeDown;
    let findings = findings::of_nodes(installation, local, hides_outage);
    // The verdict is not green while a node that a failover depends on has a problem.
    let successor = installation.successor().map(|next| next.node);
    let matters = |name: &String| {
        let node = installation
            .observation
            .nodes
            .binary_search_by(|node| node.name.cmp(name));
        let node = node
            .ok()
            .map(|index| &installation.observation.nodes[index]);
        node.is_some_and(|node| node.site().is_some())
            || successor.is_some_and(|node| node.name == *name)
    };
    let is_serious = |found: &&Finding| match found.level {
        Level::Critical => found.nodes.iter().any(matters),
        level => {
            level == Level::Warning
                && found.check == crate::Check::Configuration
                && found.nodes.is_empty()
        }
    };
    if let Some(found) = findings
        .iter()
        .find(is_serious)
        .filter(|_| verdict.level == Level::Ok)
    {
        let node = found
            .nodes
            .first()
            .map_or(String::new(), |node| format!("{node}: "));
        verdict.level = Level::Warning;
        verdict.detail += &format!(" But this needs attention: {node}{}", found.text);
    }
    let recoveries = recovery::of_protection(installation).into_iter();
    (verdict, recoveries.chain(advice).chain(findings).collect())
}

#[cfg(test)]
mod tests;
