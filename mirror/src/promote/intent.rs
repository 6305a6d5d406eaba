//! That a promotion is under way or done: one key on the promoted cluster; one for each logical mirror into
//! it, whose leases alone are promoted.
//!
//! Invariant: while the key is there the mirror keeps no leases on this cluster, and whoever promotes
//! goes on at its stage. It names its cluster, for it may come to others by a snapshot or a mirror:
//! there it means nothing.

use meridian_home::cluster::{Cluster, WriteOp, LeaseMove, MoveMarker, RangeRead, is_lease_missing};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use serde::{Deserialize, Serialize};

use super::{PromoteError, PromoteOptions, record, retry::settled};
use crate::{
    leases::{self, LOGICAL_MARKER, Hold, MARKER},
    reserved::{self, MARKER_CHECK, PROMOTION},
};

/// How far a promotion is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Stage {
    /// Some leases have their keys still and are in no record.
    Detaching,
    /// The records have every lease that is not done.
    Granting,
    /// It is complete.
    Done,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Told {
    cluster_id: u64,
    hold_s: i64,
    stage: Stage,
}

/// What is under the key.
enum Found {
    /// Nothing.
    Nothing,
    /// Another cluster's promotion or a malformed value, written at this revision.
    Foreign(Revision),
    /// This cluster's promotion.
    Own(Intent),
}

/// A promotion under way.
#[derive(Clone, Debug)]
pub(super) struct Intent {
    /// Where it is written down.
    key: Vec<u8>,
    told: Told,
    /// When its key was written.
    written: Revision,
}

impl Intent {
    /// Finds the promotion under way, or begins one. From here on the mirror's keeper stops.
    pub(super) async fn begin(
        standby: &Cluster,
        options: &PromoteOptions,
    ) -> Result<Self, PromoteError> {
        let name = options.logical.as_ref().map(|part| part.mirror.as_bytes());
        let key = name.map_or(PROMOTION.to_vec(), reserved::promotion_of);
        if name.is_none() {
            discard_mirrored(standby).await?;
        }
        let intent = match find(standby, &key).await? {
            Found::Own(Self { written, .. }) if written < options.resume_from => {
                reserved::report_ignored(&key, "this site did not start that promotion");
                write_first(standby, options, (key, Some(written))).await?
            }
            Found::Own(intent) => intent,
            Found::Nothing => write_first(standby, options, (key, None)).await?,
            Found::Foreign(written) => write_first(standby, options, (key, Some(written))).await?,
        };
        if intent.stage() == Stage::Done {
            return Err(PromoteError::AlreadyPromoted);
        }
        if let Some(name) = name {
            // Others tell their hold by it, too.
            if !has_others(standby, name).await? {
                settled(|| standby.lease_revoke(LOGICAL_MARKER)).await?;
                settled(|| standby.lease_revoke(MARKER)).await?;
            }
        } else {
            settled(|| standby.lease_revoke(MARKER)).await?;
        }
        Ok(intent)
    }

    /// Writes the next stage down.
    pub(super) async fn go_on(self, standby: &Cluster, stage: Stage) -> Result<Self, PromoteError> {
        let told = Told { stage, ..self.told };
        // The key is written again if someone has changed it: keys are off their leases by now.
        let over = match find(standby, &self.key).await? {
            Found::Own(_) => Some(self.written),
            Found::Foreign(written) => Some(written),
            Found::Nothing => None,
        };
        write(standby, told, (self.key, over)).await
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn stage(&self) -> Stage {
        self.told.stage
    }

    pub(super) fn hold(&self) -> Hold {
        Hold::of_seconds(self.told.hold_s)
    }

    /// A member that has this revision has every lease that was granted before the promotion.
    pub(super) fn written(&self) -> Revision {
        self.written
    }

    /// Whether a lease only tells the hold. That of logical mirrors into a home is on its standby, too, and
    /// is promoted there as any other.
    pub(super) fn is_marker(&self, id: LeaseId) -> bool {
        id == MARKER || (id == LOGICAL_MARKER && self.key != PROMOTION)
    }
}

/// Replaces promotion keys that came from the home with the start of a new promotion.
///
/// A promotion revokes the marker lease before it changes anything. So while that lease exists,
/// there is nothing to resume, whatever the keys contain.
async fn discard_mirrored(standby: &Cluster) -> Result<(), PromoteError> {
    let (first, end) = ([PROMOTION, b"/"].concat(), [PROMOTION, b"0"].concat());
    let read = RangeRead {
        keys_only: true,
        limit: 1,
        ..RangeRead::of(KeyRange::from_wire(PROMOTION, &end))
    };
    let page = settled(|| standby.range(read.clone())).await?;
    if page.records.is_empty() {
        return Ok(());
    }
    let Some(hold) = settled(|| leases::current_hold(standby)).await? else {
        return Ok(());
    };
    // The key of a home that was itself promoted is expected here.
    if matches!(find(standby, PROMOTION).await?, Found::Own(_)) || page.count > 1 {
        reserved::report_ignored(PROMOTION, "no promotion has started on this standby");
    }
    let start = Told {
        cluster_id: page.header.cluster_id,
        hold_s: hold.seconds(),
        stage: Stage::Detaching,
    };
    let put = |key: &'static [u8], value: Vec<u8>, lease| WriteOp::Put {
        key: key.into(),
        value: value.into(),
        lease,
    };
    let ops = [
        WriteOp::DeleteRange {
            key: first.into(),
            end: end.into(),
        },
        put(PROMOTION, record::encode(&start), LeaseId::NONE),
        // Fails the transaction if the marker is gone by now: reading a lease is not linearizable.
        put(MARKER_CHECK, Vec::new(), MARKER),
    ];
    match settled(|| standby.transact(&[], &ops)).await {
        Err(error) if !is_lease_missing(&error) => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Whether this cluster is promoted, or being promoted; or the leases of its logical mirror of this name.
pub(crate) async fn is_promoted(
    cluster: &Cluster,
    mirror: Option<&str>,
) -> Result<bool, PromoteError> {
    let key = mirror.map_or(PROMOTION.to_vec(), |name| {
        reserved::promotion_of(name.as_bytes())
    });
    match find(cluster, &key).await? {
        // A site that hands over the home writes the topology key last, and is a standby after it.
        Found::Own(intent) if mirror.is_none() => {
            let (_, topology) = settled(|| cluster.get(meridian_revlog::topology::KEY)).await?;
            Ok(topology.is_none_or(|topology| topology.mod_revision() < intent.written))
        }
        Found::Own(_) => Ok(true),
        Found::Nothing | Found::Foreign(_) => Ok(false),
    }
}

/// Removes the note of a promotion that is complete: its cluster may be a standby again, and be
/// promoted again.
pub(super) async fn forget(cluster: &Cluster) -> Result<(), PromoteError> {
    let Found::Own(intent) = find(cluster, PROMOTION).await? else {
        return Ok(());
    };
    if intent.stage() != Stage::Done {
        return Ok(());
    }
    let note = MoveMarker::Remove {
        key: PROMOTION.to_vec(),
        written: intent.written,
    };
    let changes = Vec::new();
    let removed = LeaseMove { marker: note, changes };
    settled(|| cluster.move_leases(&removed)).await?;
    Ok(())
}

/// Whether logical mirrors of other names keep leases on this cluster: they have a checkpoint, and are not
/// promoted.
async fn has_others(standby: &Cluster, name: &[u8]) -> Result<bool, PromoteError> {
    let prefix = reserved::checkpoint("");
    // '0' is the byte after '/', with which the prefix ends.
    let end = [&prefix[..prefix.len() - 1], b"0"].concat();
    let read = RangeRead {
        keys_only: true,
        ..RangeRead::of(KeyRange::from_wire(&prefix, &end))
    };
    let page = settled(|| standby.range(read.clone())).await?;
    let names = page
        .records
        .iter()
        .map(|found| &found.key()[prefix.len()..]);
    for other in names.filter(|other| *other != name) {
        let promoted = find(standby, &reserved::promotion_of(other)).await?;
        if !matches!(promoted, Found::Own(_)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn find(cluster: &Cluster, key: &[u8]) -> Result<Found, PromoteError> {
    let (facts, found) = settled(|| cluster.get(key)).await?;
    let Some(found) = found else {
        return Ok(Found::Nothing);
    };
    let fields = found.fields();
    let Ok(told) = serde_json::from_slice::<Told>(fields.value) else {
        reserved::report_ignored(key, "it is malformed");
        return Ok(Found::Foreign(fields.mod_revision));
    };
    let (key, written) = (key.to_vec(), fields.mod_revision);
    Ok(if told.cluster_id == facts.cluster_id {
        Found::Own(Intent { key, told, written })
    } else {
        Found::Foreign(written)
    })
}

async fn write_first(
    standby: &Cluster,
    options: &PromoteOptions,
    (key, over): (Vec<u8>, Option<Revision>),
) -> Result<Intent, PromoteError> {
    let marked = match options.logical {
        None => settled(|| leases::current_hold(standby)).await?,
        Some(_) => settled(|| leases::hold_of_copies(standby)).await?,
    };
    let hold = marked.or(options.hold.map(Hold::of));
    let (facts, _) = settled(|| standby.get(&key)).await?;
    let told = Told {
        cluster_id: facts.cluster_id,
        hold_s: hold.ok_or(PromoteError::NoMarker)?.seconds(),
        stage: Stage::Detaching,
    };
    write(standby, told, (key, over)).await
}

/// Writes over what was written at `over`; what is there then. The answer may have been lost, or
/// another promotion quicker.
async fn write(
    standby: &Cluster,
    told: Told,
    (key, over): (Vec<u8>, Option<Revision>),
) -> Result<Intent, PromoteError> {
    let value = record::encode(&told);
    let note = match over {
        None => MoveMarker::Put {
            key: key.clone(),
            value,
        },
        Some(written) => MoveMarker::Replace {
            key: key.clone(),
            value,
            written,
        },
    };
    let changes = Vec::new();
    let written = LeaseMove { marker: note, changes };
    settled(|| standby.move_leases(&written)).await?;
    match find(standby, &key).await? {
        Found::Own(intent) => Ok(intent),
        Found::Nothing | Found::Foreign(_) => Err(PromoteError::Removed),
    }
}
