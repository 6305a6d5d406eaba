//! The home's database file, kept at the hub for a standby that begins.
//!
//! etcd sends its database once, from the begin, to one that stays; over a link that may be cut it is
//! therefore kept in a file here, from which each reader takes it at its own pace and from any byte.
//! Invariants: one is kept at a time; it is served while it still arrives; it is gone an hour after
//! its last reader, and with the process in any case, for its file has no name. Who may have it the
//! home is asked each time. It does not look into it.

mod ask;
mod keep;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use meridian_home::{
    Call, Home, Method,
    cluster::{Cluster, SnapshotDownload},
};
use meridian_runtime::TaskGroup;
use parking_lot::RwLock;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;

pub(crate) use self::ask::ask;
pub use self::ask::{SpoolError, SpoolOffset, SpoolDownload};
use self::keep::Kept;
use crate::{
    calls,
    link::{
        RecvStream, SendStream, StreamError,
        wire::{SpoolHead, SpoolRejection, SpoolReply, SpoolRequest, spool_reply::Body},
    },
};

/// Where it is kept, unless another place is named: the system's place for large files that may go.
pub const SPOOL_DIR: &str = "/var/tmp";

/// For the request, once a stream is opened.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);

/// How long a reader may take to take a mebibyte: at 10 kB/s.
const BLOCK_DEADLINE: Duration = Duration::from_secs(100);

/// etcd appends the SHA-256 of the database.
const HASH_BYTES: u64 = 32;

/// What stays free on the disk: a tenth of the database, which grows while it is sent, and this.
const SPARE_BYTES: u64 = 64 << 20;

/// Between two looks at whether it is still wanted.
const LOOK: Duration = Duration::from_secs(60);

/// The one that is kept.
type Slot = Arc<tokio::sync::Mutex<Option<Arc<Kept>>>>;

/// Keeps the database of one home.
pub(crate) struct Spool {
    home: Arc<dyn Home>,
    dir: RwLock<PathBuf>,
    kept: Slot,
    tasks: TaskGroup,
}

impl Spool {
    pub(crate) fn new(home: Arc<dyn Home>, tasks: TaskGroup) -> Self {
        Self {
            home,
            dir: RwLock::new(SPOOL_DIR.into()),
            kept: Slot::default(),
            tasks,
        }
    }

    pub(crate) fn set_dir(&self, dir: PathBuf) {
        *self.dir.write() = dir;
    }

    /// Serves one reader.
    pub(crate) async fn serve(&self, mut send: SendStream, mut recv: RecvStream) -> Result<(), StreamError> {
        let request: SpoolRequest = recv.message_within(REQUEST_DEADLINE).await?;
        let (id, offset) = (request.id, request.offset);
        let (kept, _reading) = match self.find(request).await {
            Ok(found) => found,
            Err(refused) => {
                tracing::warn!(why = refused.reason, "the home's database is not served");
                send.message(&reply(Body::Refused(refused))).await?;
                send.finish();
                return Ok(());
            }
        };
        let is_rest = kept.id == id && offset <= kept.size;
        let mut at = if is_rest { offset } else { 0 };
        let head = SpoolHead {
            id: kept.id,
            offset: at,
            size: kept.size,
        };
        send.message(&reply(Body::Head(head))).await?;
        while at < kept.size {
            let Some(block) = kept.read(at).await else {
                // It has ended early: dropping the stream says so.
                return Err(StreamError::Ended);
            };
            at += block.len() as u64;
            let sent = timeout(BLOCK_DEADLINE, send.chunks(&mut [block])).await;
            sent.unwrap_or(Err(StreamError::Timeout(BLOCK_DEADLINE)))?;
        }
        send.finish();
        Ok(())
    }

    /// Tells one reader that it is not to be had here.
    pub(crate) async fn refuse(&self, mut send: SendStream, mut recv: RecvStream) {
        let refusing = async {
            let _: SpoolRequest = recv.message_within(REQUEST_DEADLINE).await?;
            let reason = "this hub does not lead: another region is home; name its hub";
            send.message(&reply(Body::Refused(refused(reason)))).await?;
            send.finish();
            Ok::<_, StreamError>(())
        };
        if let Err(error) = refusing.await {
            tracing::debug!(%error, "a refusal was not heard");
        }
    }

    /// The one that was asked for, or that may be had instead; begun if need be.
    async fn find(
        &self,
        request: SpoolRequest,
    ) -> Result<(Arc<Kept>, keep::Reading), SpoolRejection> {
        let metadata = calls::metadata(request.metadata)
            .ok_or_else(|| refused("the credentials are no metadata"))?;
        self.authorize(&metadata).await?;
        // Held while one is begun: who else asks meanwhile shares it.
        let mut current = self.kept.lock().await;
        if let Some(kept) = &*current
            && !kept.has_failed()
            && (kept.id == request.id || kept.is_shared())
        {
            return Ok((Arc::clone(kept), kept.reading()));
        }
        // What is kept goes first: there may be room for one alone.
        *current = None;
        let kept = self.begin(metadata).await?;
        let reading = kept.reading();
        *current = Some(Arc::clone(&kept));
        Ok((kept, reading))
    }

    /// With authentication enabled, whoever may list users may have the database: both need `root`.
    async fn authorize(&self, metadata: &MetadataMap) -> Result<(), SpoolRejection> {
        if !self.home.auth_enabled().await.map_err(cut)? {
            return Ok(());
        }
        let call = Call {
            metadata: metadata.clone(),
            ..Call::new(Method::AuthUserList, Bytes::new())
        };
        match self.home.unary(call).await {
            Ok(_) => Ok(()),
            Err(error) => Err(refused(format!(
                "the home has authentication enabled and answers: {}; a user with the role root may have its database",
                error.message
            ))),
        }
    }

    async fn begin(&self, metadata: MetadataMap) -> Result<Arc<Kept>, SpoolRejection> {
        let home = Cluster::new(Arc::clone(&self.home), None);
        let dir = self.dir.read().clone();
        let status = home.status_as(metadata.clone()).await.map_err(cut)?;
        room(&dir, status.db_size.unsigned_abs())?;
        let mut parts: SnapshotDownload = home.snapshot_as(metadata).await.map_err(cut)?;
        let first = parts.next().await.map_err(cut)?;
        let first = first.ok_or_else(|| passing("the home's snapshot ended before it began"))?;
        let size = first.remaining + first.bytes.len() as u64 + HASH_BYTES;
        let file = tempfile::tempfile_in(&dir).map_err(|error| {
            refused(format!(
                "the hub cannot write in {}: {error}; see to that directory",
                dir.display()
            ))
        })?;
        let (kept, generation) = Kept::new(file, size);
        tracing::info!(id = kept.id, size, dir = %dir.display(), "keeping the home's database");
        let slot = Arc::clone(&self.kept);
        let id = kept.id;
        let life = async move {
            generation.run(first.bytes, parts).await;
            forget_when_idle(slot, id).await;
        };
        self.tasks
            .spawn("spool", crate::until(self.tasks.token(), life));
        Ok(kept)
    }
}

/// Ends when another is kept, or this was wanted no longer.
async fn forget_when_idle(slot: Slot, id: u64) {
    loop {
        tokio::time::sleep(LOOK).await;
        let mut current = slot.lock().await;
        match &*current {
            Some(kept) if kept.id == id && kept.is_idle() => {
                tracing::info!(id, "the home's database is not kept any longer");
                *current = None;
            }
            Some(kept) if kept.id == id => continue,
            Some(_) | None => {}
        }
        return;
    }
}

/// Refused if the disk has too little room.
fn room(dir: &Path, size: u64) -> Result<(), SpoolRejection> {
    let shown = dir.display();
    let told = rustix::fs::statvfs(dir)
        .map_err(|error| refused(format!("the hub cannot look at {shown}: {error}")))?;
    let free = told.f_bavail.saturating_mul(told.f_frsize);
    let wanted = size + size / 10 + SPARE_BYTES;
    if free < wanted {
        return Err(refused(format!(
            "the hub has {free} bytes free in {shown} and needs {wanted} to keep the home's database for you; make room there"
        )));
    }
    Ok(())
}

fn reply(body: Body) -> SpoolReply {
    SpoolReply { body: Some(body) }
}

fn refused(reason: impl Into<String>) -> SpoolRejection {
    SpoolRejection {
        reason: reason.into(),
        retryable: false,
    }
}

fn passing(reason: impl Into<String>) -> SpoolRejection {
    SpoolRejection {
        reason: reason.into(),
        retryable: true,
    }
}

fn cut(error: meridian_home::CallError) -> SpoolRejection {
    use meridian_home::Outcome;
    match error.outcome {
        Outcome::Rejected if error.code != tonic::Code::Unavailable => refused(error.message),
        Outcome::Rejected | Outcome::NotSent | Outcome::Unknown => passing(error.message),
    }
}

#[cfg(test)]
mod tests;
