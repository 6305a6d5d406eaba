//! Judges an installation: whether it would survive the loss of a region, and what needs attention.
//!
//! `installation` combines the documents of an [`Observation`]. `verdict`, `recovery`, `findings`, `causes` and `regions`
//! derive the `model` from that. There is no I/O here.

mod archive;
mod causes;
mod etcd;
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
    let (verdict, mut findings) = judge(&installation, None, Vec::new());
    findings.retain(|finding| !matches!(finding.level, Level::Ok | Level::Unknown));
    // The causes come first already. One with consequences stays there, even if it ends by itself.
    findings.sort_by_key(|found| {
        Reverse(
            found
                .level
                .max(Level::Critical.when(!found.consequences.is_empty())),
        )
    });
    let histories = observation
        .nodes
        .iter()
        .filter_map(|node| Some((&*node.region, node.status.history.as_ref()?)));
    Overview {
        generated_unix: observation.now_unix,
        node: observation.observer.clone(),
        home: installation.home.map(str::to_owned),
        home_hub: installation.home_hub.map(|hub| hub.name.clone()),
        epoch: installation.epoch,
        revision: installation.revision,
        key_figures: verdict::key_figures(&installation, &verdict),
        backup: archive::key_figure(observation),
        verdict,
        regions: regions::regions(&installation, &findings),
        attention: Finding::merge(findings, ATTENTION_MAX),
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
) -> Vec<Finding> {
    let installation = Installation::new(observation);
    if observation.responding().next().is_none() {
        return [probes, findings::of_nodes(&installation, local, false)].concat();
    }
    let (verdict, mut findings) = judge(&installation, local, probes);
    // The caller has just made these checks here.
    for finding in &mut findings {
        let is_here =
            local.is_some_and(|(name, _)| finding.run_on.as_ref().is_none_or(|node| node == name));
        finding
            .command
            .take_if(|command| is_here && command == findings::DOCTOR);
    }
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
            format!(" But this needs attention: {}", found.headline())
        };
    }
    (verdict, findings)
}

/// Whether the verdict must not be green beside `found`. What a gateway reports never counts, because it may be hostile.
fn affects_failover(installation: &Installation<'_>, found: &Finding) -> bool {
    let successor = installation.successor().map(|next| &next.node.name);
    let matters = |name: &String| {
        let node = installation.observation.node(name);
        node.is_none_or(|node| node.site().is_some()) || successor == Some(name)
    };
    match found.level {
        Level::Critical => {
            found.names_nodes || found.nodes.is_empty() || found.nodes.iter().any(matters)
        }
        Level::Warning => {
            !found.consequences.is_empty()
                || (found.help.as_deref() == Some(findings::SLOW)
                    && found.nodes.iter().any(matters))
                || (found.check == crate::Check::Configuration && found.nodes.is_empty())
        }
        Level::Ok | Level::Notice | Level::Unknown => false,
    }
}

#[cfg(test)]
mod tests;
