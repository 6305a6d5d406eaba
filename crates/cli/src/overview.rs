//! The overview of an installation, which the status page and `meridian top` show.
//!
//! Every node keeps its own `history` and adds it to the `report` that it sends to other nodes. The node that
//! an operator queries derives the `situation` from all reports, and from that the `model`. There is no I/O here.

mod attention;
pub(crate) mod history;
pub(crate) mod model;
mod regions;
pub(crate) mod report;
mod situation;
mod verdict;

use model::Overview;
use report::Observation;
use situation::InstallationState;

/// Builds the overview from the collected reports.
pub(crate) fn assess(observation: &Observation) -> Overview {
    let situation = InstallationState::new(observation);
    let histories = observation
        .nodes
        .values()
        .map(|node| (&*node.region, &node.report.overview.history));
    Overview {
        generated_unix: observation.now_unix,
        node: observation.observer.clone(),
        home: situation.home.map(str::to_owned),
        home_hub: situation.home_hub.map(|hub| hub.name.clone()),
        epoch: situation.epoch,
        revision: situation.revision,
        verdict: verdict::verdict(&situation),
        facts: verdict::facts(&situation),
        attention: attention::findings(&situation),
        regions: regions::regions(&situation),
        moves: regions::moves(observation),
        history: history::charts(histories.collect(), observation.now_unix),
    }
}

#[cfg(test)]
mod tests;
