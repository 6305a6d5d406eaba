//! Signs a topology record for the next write of its key.

use bytes::Bytes;
use meridian_home::{
    CallError, Fate,
    cluster::{Expect, FoldOp, Step},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology::{KEY, KeyVersion, Rejection, Topology};
use tonic::Code;

use super::{Parts, own::within};
use crate::reserved::GUARD;

/// Returns the signed record and the mod revision that its write must compare, or `None` if the key
/// has changed since `expect`. A forged value does not count as a change: it is overwritten.
///
/// `takes` is set for the first record of an epoch, which is written at its base revision.
pub(super) async fn prepare(
    parts: &Parts,
    record: Topology,
    expect: Revision,
    takes: bool,
) -> Result<Option<(Topology, Revision)>, CallError> {
    let (cluster, trust) = (&parts.own.cluster, &parts.config.trust);
    if !trust.signs() {
        return Ok(Some((record, expect)));
    }
    let (key, expect) = match within(cluster.get(KEY)).await?.1 {
        Some(stored)
            if stored.mod_revision() == expect
                || trust.read_own_key(&stored, &parts.config.region).is_none() =>
        {
            (KeyVersion::of(&stored).next(), stored.mod_revision())
        }
        Some(_) => return Ok(None),
        None if expect != Revision::ZERO => return Ok(None),
        None if takes => (KeyVersion::created_at(Revision::new(record.base)), expect),
        // The signature covers the create revision, which is not known before the key exists.
        None => {
            let created = within(cluster.step(&[&create_empty()])).await?;
            if created.taken.is_none() {
                return Ok(None);
            }
            let revision = created.facts.revision;
            (KeyVersion::created_at(revision).next(), revision)
        }
    };
    let failed = |why| CallError::new(Code::FailedPrecondition, cannot_sign(&why), Fate::NotSent);
    Ok(Some((trust.sign(record, key).map_err(failed)?, expect)))
}

/// The error message of a hub whose own signature would be rejected.
pub(super) fn cannot_sign(why: &Rejection) -> String {
    format!("this hub cannot sign the topology record with link.cert: {why}")
}

fn create_empty() -> Step {
    let key = Bytes::from_static(KEY);
    Step {
        expect: vec![Expect {
            key: key.clone(),
            mod_revision: Revision::ZERO,
            version: None,
            value: None,
        }],
        ops: vec![
            FoldOp::Put {
                key,
                value: Bytes::new(),
                lease: LeaseId::NONE,
            },
            FoldOp::Delete {
                key: Bytes::from_static(GUARD),
            },
        ],
    }
}
