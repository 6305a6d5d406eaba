//! The overview of an installation, which the status page and `meridian top` show.
//!
//! Each node sends a status `report`, including its `history`, to other nodes on request. The node that an
//! operator queries combines the reports into the state of the `installation`, and builds the `model` from it.
//! There is no I/O here.

mod attention;
pub mod history;
mod installation;
pub mod model;
mod regions;
pub mod report;
mod verdict;

use installation::InstallationState;
use model::Overview;
use report::Observation;

/// Builds the overview from the collected reports.
pub fn assess(observation: &Observation) -> Overview {
    let installation = InstallationState::new(observation);
    let histories = observation
        .nodes
        .values()
        .map(|node| (&*node.region, &node.report.overview.history));
    Overview {
        generated_unix: observation.now_unix,
        node: observation.observer.clone(),
        home: installation.home.map(str::to_owned),
        home_hub: installation.home_hub.map(|hub| hub.name.clone()),
        epoch: installation.epoch,
        revision: installation.revision,
        verdict: verdict::verdict(&installation),
        key_figures: verdict::key_figures(&installation),
        attention: attention::findings(&installation),
        regions: regions::regions(&installation),
        moves: regions::moves(observation),
        history: history::charts(histories.collect(), observation.now_unix),
    }
}

#[cfg(test)]
mod tests;
