//! Decides who may write to an archive (decision 0038).

use std::{cmp::Reverse, time::Duration};

use tokio::time::Instant;

use crate::{
    catalog::Archive,
    format::{Header, RESTORED, parse_log_name},
    source::{Comparison, Owner},
    store::{ArchiveError, MISSING, Result, modified_ms},
};

/// An owner that writes nothing for this long is dead. That is three heartbeats, and longer than its other nodes wait.
const SILENCE: Duration = Duration::from_secs(30);

/// A check tries this many of the newest objects before it blames the key.
const CHECKED_OBJECTS_MAX: usize = 16;

/// How a node may continue an archive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// As one of the owner's nodes.
    Own,
    /// In place of the last writer, once that is dead.
    Inherited,
}

/// Fails if a node must not append to `head`.
pub(crate) fn claim(head: &Header, owner: Option<&Owner>, home: &Comparison) -> Result<Claim> {
    let epoch = home.position.epoch;
    let revision = home.position.revision.get();
    let is_restored = revision > head.highest + RESTORED;
    let is_same_cluster = head.cluster_id == home.cluster_id;
    let is_named = match claim_by_name(head, owner)? {
        Some(Claim::Inherited) => return Ok(Claim::Inherited),
        Some(Claim::Own) => true,
        None => false,
    };
    if !is_named && (is_restored || !(is_same_cluster || home.continues)) {
        return Err(ArchiveError::Owned(ownership(head)));
    }
    if home.continues || is_restored || epoch > head.epoch {
        return Ok(Claim::Own);
    }
    if epoch < head.epoch || revision < head.last / 2 {
        return Err(ArchiveError::Invalid(format!(
            "it has reached revision {} of epoch {}, but this node's home is at revision {revision} of epoch {epoch}. \
             If that home is the right one, choose another archive.url",
            head.last, head.epoch
        )));
    }
    // Otherwise the home has lost revisions without a failover, or it is a copy of the real one.
    Ok(if is_same_cluster && (is_named || home.may_continue) {
        Claim::Own
    } else {
        Claim::Inherited
    })
}

/// Returns `None` if the archive names no owner, so that the home's history decides.
fn claim_by_name(head: &Header, owner: Option<&Owner>) -> Result<Option<Claim>> {
    planted!(IgnoresTheOwner, return Ok(Some(Claim::Own)));
    if owner.is_some_and(|owner| head.owner == Some(owner.id)) {
        return Ok(Some(Claim::Own));
    }
    match owner.and_then(|owner| owner.restored_from) {
        Some(id) if id == head.id => Ok(Some(Claim::Inherited)),
        None if head.owner.is_none() => Ok(None),
        _ => Err(ArchiveError::Owned(ownership(head))),
    }
}

fn ownership(head: &Header) -> String {
    let owner = match head.owner {
        Some(id) => format!("installation ({id:016x})"),
        None => format!("cluster ({:x}, at revision {})", head.cluster_id, head.last),
    };
    format!(
        "the archive belongs to another {owner}, whose node {} wrote to it last",
        head.writer
    )
}

impl Archive {
    /// Checks the key, that `owner` may write here, and that the bucket can list, create, read and delete.
    ///
    /// An archive that names no owner belongs to a cluster's history, which only an archiver can compare.
    pub async fn check(&self, owner: Option<&Owner>) -> Result {
        let mut inherited = None;
        let mut newest = self.newest().await?;
        // That object may be a stray one. Only a refusal is worth reading all headers.
        if newest
            .as_ref()
            .is_some_and(|(head, _)| claim_by_name(head, owner).is_err())
            && let Some(head) = self.catalog(Default::default()).await?.chain.last()
        {
            let written_ms = self.store.written_ms(&head.name()).await?;
            newest = Some((Header::clone(&head.header), written_ms));
        }
        if let Some((head, written_ms)) = newest
            && claim_by_name(&head, owner)? == Some(Claim::Inherited)
        {
            inherited = Some((head, written_ms));
        }
        let bucket_ms = self.store.probe().await?;
        inherited.map_or(Ok(()), |(head, written_ms)| {
            self.check_silence(&head, bucket_ms.saturating_sub(written_ms))
        })
    }

    /// Fails with [`ArchiveError::Owned`] if there is an archive here, even one that names no owner.
    pub async fn check_empty(&self) -> Result {
        let newest = self.newest().await?;
        newest.map_or(Ok(()), |(head, _)| {
            Err(ArchiveError::Owned(ownership(&head)))
        })
    }

    /// Fails unless `head` has been the newest object for long enough. `age_ms` is its age by the bucket's clock.
    pub(crate) fn check_silence(&self, head: &Header, age_ms: u64) -> Result {
        planted!(InheritsFromTheLiving, return Ok(()));
        let mut watched = self.watched.lock();
        watched.take_if(|(id, _)| *id != head.id);
        let (_, since) = watched.get_or_insert((head.id, Instant::now()));
        let silence = since.elapsed().max(Duration::from_millis(age_ms));
        if silence < SILENCE {
            return Err(ArchiveError::OwnerMayBeAlive(format!(
                "{}, only {} s ago",
                ownership(head),
                silence.as_secs()
            )));
        }
        Ok(())
    }

    /// The newest header that can be read, and when the bucket received it.
    async fn newest(&self) -> Result<Option<(Header, u64)>> {
        let mut listed = self
            .store
            .list("log")
            .await
            .map_err(|error| error.in_step("list objects"))?;
        listed.retain(|meta| parse_log_name(meta.location.as_ref()).is_some());
        listed.sort_by_cached_key(|meta| {
            parse_log_name(meta.location.as_ref()).map(|(_, last)| Reverse(last))
        });
        let mut result = Ok(None);
        for meta in listed.iter().take(CHECKED_OBJECTS_MAX) {
            match self.store.header(meta.location.as_ref()).await {
                Ok(header) => return Ok(Some((header, modified_ms(meta)))),
                Err(ArchiveError::Damaged(_, MISSING)) => {}
                Err(error @ ArchiveError::Damaged(..)) => result = Err(error),
                Err(error) => return Err(error.in_step("read an object")),
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::BUMP;

    #[test]
    fn only_the_named_owner_continues_after_a_restore_with_the_same_cluster_id() {
        let mut head = Header {
            last: 50,
            highest: 50,
            ..Header::default()
        };
        let restored = Comparison {
            cluster_id: head.cluster_id,
            position: Header {
                last: 50 + BUMP,
                ..head.clone()
            }
            .position(),
            kept: 50,
            continues: false,
            may_continue: true,
        };
        let owner = Owner {
            id: 7,
            restored_from: None,
        };
        for claimant in [None, Some(&owner)] {
            assert!(matches!(
                claim(&head, claimant, &restored),
                Err(ArchiveError::Owned(_))
            ));
        }
        head.owner = Some(owner.id);
        assert!(matches!(
            claim(&head, Some(&owner), &restored),
            Ok(Claim::Own)
        ));
    }
}
