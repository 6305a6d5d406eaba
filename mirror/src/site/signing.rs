//! Signs a topology record for the next write of its key.

use bytes::Bytes;
use meridian_home::{
    CallError, Outcome,
    cluster::{ExpectedKey, WriteOp, Step},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology::{KEY, KeyVersion, Rejection, Topology};
use tonic::Code;

use super::{Context, own::with_timeout};
use crate::reserved::GUARD;

/// Returns the signed record and the mod revision that its write must compare, or `None` if the key
/// has changed since `expect`. A forged value does not count as a change: it is overwritten.
///
/// `takes` is set for the first record of an epoch, which is written at its base revision.
pub(super) async fn prepare(
    cx: &Context,
    record: Topology,
    expect: Revision,
    takes_over: bool,
) -> Result<Option<(Topology, Revision)>, CallError> {
    let (cluster, trust) = (&cx.local.cluster, &cx.config.trust);
    if !trust.signs() {
        return Ok(Some((record, expect)));
    }
    let (key, expect) = match with_timeout(cluster.get(KEY)).await?.1 {
        Some(stored)
            if stored.mod_revision() == expect
                || trust.read_own_key(&stored, &cx.config.region).is_none() =>
        {
            (KeyVersion::of(&stored).next(), stored.mod_revision())
        }
        Some(_) => return Ok(None),
        None if expect != Revision::ZERO => return Ok(None),
        None if takes_over => (KeyVersion::created_at(Revision::new(record.base)), expect),
        // The signature covers the create revision, which is not known before the key exists.
        None => {
            let created = with_timeout(cluster.step(&[&create_empty()])).await?;
            if created.taken.is_none() {
                return Ok(None);
            }
            let revision = created.header.revision;
            (KeyVersion::created_at(revision).next(), revision)
        }
    };
    let failed = |reason| CallError::new(Code::FailedPrecondition, cannot_sign(&reason), Outcome::NotSent);
    Ok(Some((trust.sign(record, key).map_err(failed)?, expect)))
}

/// The error message of a hub whose own signature would be rejected.
pub(super) fn cannot_sign(reason: &Rejection) -> String {
    format!("this hub cannot sign the topology record with link.cert: {reason}")
}

fn create_empty() -> Step {
    let key = Bytes::from_static(KEY);
    Step {
        expect: vec![ExpectedKey {
            key: key.clone(),
            mod_revision: Revision::ZERO,
            version: None,
            value: None,
        }],
        ops: vec![
            WriteOp::Put {
                key,
                value: Bytes::new(),
                lease: LeaseId::NONE,
            },
            WriteOp::Delete {
                key: Bytes::from_static(GUARD),
            },
        ],
    }
}
