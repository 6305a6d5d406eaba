//! A list of a cluster's leases that is not older than a revision.
//!
//! A list is one member's, and the member that is asked next may be another. Invariant: the list taken is of a
//! member that had told before to be at the revision.

use std::collections::BTreeMap;

use meridian_home::{CallError, ResponseHeader, Outcome};
use meridian_keyspace::{LeaseId, Revision};
use tonic::Code;

/// Lists asked for, one after another: of seven members, the most that etcd advises, one has answered twice
/// after eight, and a few may lag.
const LISTS_MAX: usize = 12;

/// The leases that `list` tells, once it is not older than `written`.
pub(crate) async fn since<F>(
    written: Revision,
    mut list: impl FnMut() -> F,
) -> Result<Vec<LeaseId>, CallError>
where
    F: Future<Output = Result<(ResponseHeader, Vec<LeaseId>), CallError>>,
{
    let mut told = BTreeMap::new();
    for _ in 0..LISTS_MAX {
        let (facts, ids) = list().await?;
        let before = told.insert(facts.member_id, facts.revision);
        if before.is_some_and(|before| before >= written) {
            return Ok(ids);
        }
    }
    let text = "the members' lists of leases are old";
    Err(CallError::new(Code::Unavailable, text, Outcome::Rejected))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members answer in turn, each at its revision, with a list that tells whose it is.
    async fn asked(revisions: &[i64]) -> Result<Vec<LeaseId>, CallError> {
        let mut turns = (1..).zip(revisions).cycle();
        let list = || {
            let (member, revision) = turns.next().unwrap();
            let facts = ResponseHeader {
                member_id: member,
                revision: Revision::new(*revision),
                ..ResponseHeader::default()
            };
            std::future::ready(Ok((facts, vec![LeaseId::new(member.cast_signed())])))
        };
        since(Revision::new(10), list).await
    }

    #[tokio::test]
    async fn a_member_is_believed_when_it_had_told_before_to_be_there() {
        assert_eq!(asked(&[10]).await.unwrap(), [LeaseId::new(1)]);
        assert_eq!(asked(&[12, 11, 10]).await.unwrap(), [LeaseId::new(1)]);
        // The first two lag.
        assert_eq!(asked(&[9, 8, 10]).await.unwrap(), [LeaseId::new(3)]);
        assert!(asked(&[9, 9, 9]).await.is_err());
    }
}
