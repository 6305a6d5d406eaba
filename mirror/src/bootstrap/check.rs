//! Whether a standby is a restore of this home: its revision, its number of keys, and a sample of
//! them, all at the standby's own revision.
//!
//! It reads and changes nothing; what is wrong is told with both sides' values.

use std::fmt;

use futures_util::{StreamExt, stream};
use meridian_home::{
    CallError, ResponseHeader,
    cluster::{Cluster, is_compacted},
};
use meridian_keyspace::{KeyRange, Record, Revision};

use super::sample;
use crate::{Source, Standby, hold, reserved};

/// Keys compared.
const SAMPLE_KEYS_MAX: usize = 64;

/// Of these at once: with values of 1.5 MiB on both sides, 24 MiB.
const COMPARED_AT_ONCE: usize = 8;

/// A standby from whose revision the mirror may go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedStandby {
    /// The standby's revision: the mirror goes on with the next.
    pub revision: Revision,
    /// The home's, as it was checked.
    pub home: ResponseHeader,
    /// The standby's, as it was checked.
    pub standby: ResponseHeader,
    /// Keys compared.
    pub sampled: usize,
}

/// One of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The one that is copied from.
    Home,
    /// The one that is copied to.
    Standby,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Home => "home",
            Self::Standby => "standby",
        })
    }
}

/// A key that is not the same on both sides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: Vec<u8>,
    /// At the home.
    pub home: Option<Record>,
    /// At the standby.
    pub standby: Option<Record>,
}

/// Why the mirror cannot go on from where the standby is.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// One of them cannot be asked; it may be asked again.
    #[error("the {side} cannot be asked")]
    Call {
        /// Which.
        side: Side,
        /// Why not.
        source: CallError,
    },
    /// It is no standby of it: it has revisions that the home does not have.
    #[error(
        "the standby is at revision {standby}, ahead of the home at {home}: it is no restore of this home, or was written to by others; begin it again with `meridian mirror bootstrap`"
    )]
    Ahead {
        /// The home's revision.
        home: Revision,
        /// The standby's.
        standby: Revision,
    },
    /// The home has forgotten the history that the standby lacks.
    #[error(
        "the standby is at revision {standby} and the home (at {home}) has compacted its history beyond that: begin the standby again with `meridian mirror bootstrap`; before that, {}",
        hold::KEEP
    )]
    Compacted {
        /// The home's revision.
        home: Revision,
        /// The standby's.
        standby: Revision,
    },
    /// They have different numbers of keys.
    #[error(
        "at revision {at} the home has {home} keys and the standby {standby}: it is no restore of this home; begin it again with `meridian mirror bootstrap`"
    )]
    Count {
        /// Where both were counted.
        at: Revision,
        /// The home's keys.
        home: i64,
        /// The standby's.
        standby: i64,
    },
    /// A key differs.
    #[error(
        "at revision {at} {difference}: the standby is no restore of this home; begin it again with `meridian mirror bootstrap`"
    )]
    Differs {
        /// Where both were read.
        at: Revision,
        /// The key.
        difference: Box<Difference>,
    },
    /// Both are one cluster.
    #[error(
        "the standby's endpoints lead to the home itself (cluster {cluster_id:x}, member {member_id:x}): name the standby's; if it is another cluster with the same ids, restore it with an --initial-cluster-token of its own"
    )]
    SameCluster {
        /// The cluster's id.
        cluster_id: u64,
        /// The member's.
        member_id: u64,
    },
}

impl CheckError {
    /// Whether asking again does not help: the standby must be begun anew (or the endpoints mended).
    pub fn needs_operator(&self) -> bool {
        match self {
            Self::Call { .. } => false,
            Self::Ahead { .. }
            | Self::Compacted { .. }
            | Self::Count { .. }
            | Self::Differs { .. }
            | Self::SameCluster { .. } => true,
        }
    }
}

/// Checks that the standby has at its own revision what the home had there, and that the home's
/// history goes on from it.
///
/// # Errors
/// [`CheckError`].
pub async fn check(source: &Source, standby: &Standby) -> Result<CheckedStandby, CheckError> {
    let (home, standby) = (&source.home, &standby.cluster);
    // The standby first: whatever is replayed meanwhile, the home is not behind what was seen.
    let (behind, _) = of(Side::Standby, standby.get(reserved::GUARD).await)?;
    let (ahead, _) = of(Side::Home, home.get(reserved::GUARD).await)?;
    let at = behind.revision;
    different_clusters(home, ahead, behind).await?;
    if at > ahead.revision {
        return Err(CheckError::Ahead {
            home: ahead.revision,
            standby: at,
        });
    }
    let readable = home.count(&reserved_keys(), Some(at)).await;
    if readable.as_ref().is_err_and(is_compacted) {
        return Err(CheckError::Compacted {
            home: ahead.revision,
            standby: at,
        });
    }
    same_count(home, standby, at).await?;
    let sampled = same_keys(home, standby, at).await?;
    Ok(CheckedStandby {
        revision: at,
        home: ahead,
        standby: behind,
        sampled,
    })
}

/// Whichever member of the home answered, the standby's must be none of them. Cluster ids tell nothing: a
/// home may go by that of the one before it.
async fn different_clusters(home: &Cluster, ahead: ResponseHeader, behind: ResponseHeader) -> Result<(), CheckError> {
    // A copied embedded home has the ids of the one that it was copied from.
    if home.home().describe().kind != "etcd" {
        return Ok(());
    }
    let members = of(Side::Home, home.members().await)?;
    let mut ids = members.iter().map(|member| member.id);
    if behind.member_id == ahead.member_id || ids.any(|id| id == behind.member_id) {
        return Err(CheckError::SameCluster {
            cluster_id: behind.cluster_id,
            member_id: behind.member_id,
        });
    }
    Ok(())
}

async fn same_count(home: &Cluster, standby: &Cluster, at: Revision) -> Result<(), CheckError> {
    let home = of(Side::Home, users_keys(home, at).await)?;
    let standby = of(Side::Standby, users_keys(standby, at).await)?;
    if home != standby {
        return Err(CheckError::Count { at, home, standby });
    }
    Ok(())
}

async fn users_keys(cluster: &Cluster, at: Revision) -> Result<i64, CallError> {
    let all = KeyRange::from_wire(&[0], &[0]);
    let ours = cluster.count(&reserved_keys(), Some(at)).await?;
    Ok(cluster.count(&all, Some(at)).await? - ours)
}

/// Compares the sample; how many keys it had.
async fn same_keys(home: &Cluster, standby: &Cluster, at: Revision) -> Result<usize, CheckError> {
    let mut keys = of(
        Side::Standby,
        sample::keys(standby, at, SAMPLE_KEYS_MAX).await,
    )?;
    keys.retain(|key| !key.starts_with(reserved::PREFIX));
    let sampled = keys.len();
    let mut compared = stream::iter(keys)
        .map(|key| compare(home, standby, at, key))
        .buffer_unordered(COMPARED_AT_ONCE);
    while let Some(same) = compared.next().await {
        same?;
    }
    Ok(sampled)
}

async fn compare(
    home: &Cluster,
    standby: &Cluster,
    at: Revision,
    key: Vec<u8>,
) -> Result<(), CheckError> {
    let (home, standby) = tokio::join!(sample::one(home, at, &key), sample::one(standby, at, &key));
    let (home, standby) = (of(Side::Home, home)?, of(Side::Standby, standby)?);
    if home == standby {
        return Ok(());
    }
    let difference = Difference { key, home, standby };
    Err(CheckError::Differs {
        at,
        difference: Box::new(difference),
    })
}

fn of<T>(side: Side, answer: Result<T, CallError>) -> Result<T, CheckError> {
    answer.map_err(|source| CheckError::Call { side, source })
}

fn reserved_keys() -> KeyRange {
    let mut end = reserved::PREFIX.to_vec();
    // The prefix ends with a slash, which is not the last byte.
    *end.last_mut().expect("the prefix has bytes") += 1;
    KeyRange::from_wire(reserved::PREFIX, &end)
}

/// Bytes of a value that are shown.
const SHOWN_BYTES_MAX: usize = 48;

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.escape_ascii();
        write!(
            f,
            "key \"{key}\" is {} at the home and {} at the standby",
            shown(self.home.as_ref()),
            shown(self.standby.as_ref())
        )
    }
}

fn shown(record: Option<&Record>) -> String {
    let Some(record) = record else {
        return "absent".to_owned();
    };
    let fields = record.fields();
    let value = &fields.value[..fields.value.len().min(SHOWN_BYTES_MAX)];
    format!(
        "\"{}\"{} ({} bytes, create_revision {}, mod_revision {}, version {}, lease {:x})",
        value.escape_ascii(),
        if fields.value.len() > SHOWN_BYTES_MAX {
            "…"
        } else {
            ""
        },
        fields.value.len(),
        fields.create_revision,
        fields.mod_revision,
        fields.version,
        fields.lease.get(),
    )
}
