//! What a drill of a site has to know: how its leases would be promoted, were it to take the home.
//!
//! Invariant: reads only. The site itself may run meanwhile.

use std::path::Path;

use meridian_home::cluster::Cluster;
use meridian_revlog::topology::Trust;

use super::{
    own::{self, NoRecord},
    state::{StateError, StateFile},
};
use crate::promote::PromoteOptions;

/// Why a site cannot be rehearsed.
#[derive(Debug, thiserror::Error)]
pub enum NotRehearsed {
    /// Its own cluster is the home.
    #[error("{0} is home, and a drill rehearses that a standby takes over: run it at another site")]
    Home(String),
    /// Its own cluster is no standby.
    #[error(
        "this site's cluster has no record of where the home is: it is no copy of the home's; begin it with \
         `meridian mirror bootstrap`"
    )]
    NoCopy,
    /// The record.
    #[error("{0}")]
    Record(String),
    /// What the site keeps on disk.
    #[error(transparent)]
    State(#[from] StateError),
}

impl From<NoRecord> for NotRehearsed {
    fn from(error: NoRecord) -> Self {
        Self::Record(error.to_string())
    }
}

/// How the leases of the site of `region`, whose own cluster and folder these are, would be promoted.
///
/// # Errors
/// [`NotRehearsed`]
pub async fn rehearsal(
    local: &Cluster,
    trust: &Trust,
    region: &str,
    state_dir: &Path,
) -> Result<PromoteOptions, NotRehearsed> {
    let (record, _) = own::read(local, trust, region)
        .await?
        .record
        .ok_or(NotRehearsed::NoCopy)?;
    if record.home == region {
        return Err(NotRehearsed::Home(record.home));
    }
    // On another machine it is not there, and nothing is to be made there.
    let unheld = match state_dir.is_dir() {
        true => StateFile::open(state_dir)?.unheld(),
        false => std::collections::BTreeMap::new(),
    };
    Ok(PromoteOptions {
        without_hold: unheld,
        ..PromoteOptions::default()
    })
}
