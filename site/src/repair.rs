//! Rebuilds the state file of a stopped site after its topology record was damaged.
//!
//! Nothing is written to etcd here. The home's hub replaces the record there when it starts.

use meridian_home::{
    CallError,
    cluster::{Cluster, RangeRead, is_compacted},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_revlog::{
    Epoch,
    topology::{EPOCH_MAX, KEY, KeyVersion, Phase, Rejection, Topology, Validity},
};

use crate::{
    config::SiteConfig,
    record::{cannot_sign, is_standby, with_timeout},
    state::{StateError, StateFile},
};

/// How many earlier values of the topology key are examined.
const HISTORY_MAX: usize = 100;

/// Why a site cannot be repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The site's cluster did not answer.
    #[error("cannot read this site's etcd cluster ([home]): {0}")]
    Call(#[from] CallError),
    /// The state file cannot be written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The hub's certificate is not valid.
    #[error("{}", cannot_sign(.0))]
    Sign(#[from] Rejection),
    /// A repair must not move the home.
    #[error(
        "an authentic record of epoch {epoch} makes {home} the home. Use `meridian move failover` to \
         change that, or revoke the certificate that signed the record"
    )]
    OtherHome {
        /// The record's epoch.
        epoch: Epoch,
        /// The region that it names.
        home: String,
    },
}

/// A planned repair of one site.
#[derive(Debug)]
pub struct Repair {
    /// The record to store in the state file. If `None`, the site later receives one from the home.
    pub record: Option<Topology>,
    /// What the operator must check before the repair is applied.
    pub warnings: Vec<String>,
    state: StateFile,
}

impl Repair {
    /// Plans the repair, given that `home` is the current home. Changes nothing.
    pub async fn plan(
        config: &SiteConfig,
        cluster: &Cluster,
        home: &str,
    ) -> Result<Self, RepairError> {
        let SiteConfig { region, trust, .. } = config;
        let state = StateFile::open_for_repair(config.state_dir.as_deref())?;
        let mut records = history(cluster).await?;
        records.extend(state.get().record);
        records.retain(|record| record.epoch.get().max(record.turn) < EPOCH_MAX);
        records.sort_by_key(|record| std::cmp::Reverse(record.order()));
        let is_authentic = |record: &&Topology| trust.check(record, Validity::Now).is_ok();
        let authentic = records.iter().find(is_authentic).cloned();
        let mut warnings = Vec::new();
        let record = match authentic {
            Some(record) if home == region && record.next_home() != home => {
                let (epoch, home) = (record.epoch, record.next_home().to_owned());
                return Err(RepairError::OtherHome { epoch, home });
            }
            Some(record) if home != region && record.leads(region) => {
                warnings.push(format!(
                    "the newest authentic record here makes {region} the home: start the hub of \
                     {home} first, or this site will accept writes"
                ));
                None
            }
            Some(record) => Some(record),
            None if home != region => None,
            None => {
                if let Some(newest) = records.first().filter(|newest| !newest.leads(home)) {
                    let (epoch, other) = (newest.epoch, newest.next_home());
                    warnings.push(format!(
                        "an unverified record of epoch {epoch} makes {other:?} the home"
                    ));
                }
                if is_standby(cluster).await? {
                    warnings.push("this site's cluster has a standby's marker lease".to_owned());
                }
                let record = match records.iter().find(|record| record.home == home) {
                    Some(record) => record.with_phase(Phase::Open),
                    None => {
                        warnings.push(
                            "no usable record is left, so epochs restart at 1 and clients may see \
                             a new cluster id: repair every site and restart every gateway"
                                .to_owned(),
                        );
                        let cluster_id = with_timeout(cluster.read_index()).await?.cluster_id;
                        Topology::first(home, Revision::new(1), cluster_id, config.sites.clone())
                    }
                };
                let record = record.with_sites(&config.sites);
                Some(trust.sign(record, KeyVersion::default())?)
            }
        };
        Ok(Self {
            record,
            warnings,
            state,
        })
    }

    /// Replaces the state file, and keeps the old one as `site.json.bak`.
    pub async fn apply(self) -> Result<(), StateError> {
        self.state.reset(self.record).await
    }
}

/// The well-formed values of the topology key, back to its last deletion or compaction.
async fn history(cluster: &Cluster) -> Result<Vec<Topology>, CallError> {
    let mut read = RangeRead::of(KeyRange::from_wire(KEY, &[]));
    let mut records = Vec::new();
    for _ in 0..HISTORY_MAX {
        let page = match with_timeout(cluster.range(read.clone())).await {
            Err(error) if is_compacted(&error) => break,
            page => page?,
        };
        let Some(stored) = page.records.first() else {
            break;
        };
        records.extend(Topology::parse(stored.fields().value));
        read.at = Some(stored.mod_revision().previous());
    }
    Ok(records)
}
