//! A bucket in memory with its own clock, whose requests take time and can fail.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use async_trait::async_trait;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result, memory::InMemory, path::Path,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{secs, time_of};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Faults {
    /// How many requests of a hundred fail or panic, before or after they take effect.
    pub(super) percent: u8,
    pub(super) ignores_conditions: bool,
    pub(super) refuses_deletions: Option<&'static str>,
    /// How many bytes fit into the bucket.
    pub(super) capacity: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Bucket {
    objects: Arc<InMemory>,
    listing: Arc<Mutex<BTreeMap<Path, ObjectMeta>>>,
    pub(super) faults: Arc<Mutex<Faults>>,
}

impl Bucket {
    pub(super) fn names(&self) -> Vec<String> {
        self.listing.lock().keys().map(Path::to_string).collect()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.listing.lock().values().map(|meta| meta.size).sum()
    }

    /// Lets the bucket take only `bytes` more than it has.
    pub(super) fn leave_free(&self, bytes: u64) {
        self.faults.lock().capacity = Some(self.bytes() + bytes);
    }

    pub(super) async fn remove(&self, name: &str) {
        self.listing.lock().remove(&name.into());
        self.objects.delete(&name.into()).await.unwrap();
    }

    pub(super) async fn overwrite(&self, name: &str, contents: impl Into<PutPayload>) {
        self.store(&name.into(), contents.into(), PutMode::Overwrite)
            .await
            .unwrap();
    }

    async fn store(&self, path: &Path, payload: PutPayload, mode: PutMode) -> Result<PutResult> {
        let result = self.objects.put_opts(path, payload, mode.into()).await?;
        let mut meta = self.objects.head(path).await?;
        meta.last_modified = (UNIX_EPOCH + secs(time_of("bucket").as_secs())).into();
        self.listing.lock().insert(path.clone(), meta);
        Ok(result)
    }

    async fn travel(&self) -> Result<()> {
        sleep(Duration::from_millis(fastrand::u64(1..20))).await;
        if fastrand::u8(..100) >= self.faults.lock().percent {
            return Ok(());
        }
        if fastrand::bool() {
            std::panic::resume_unwind(Box::new("a bug in the library"));
        }
        Err(failure("the connection was lost"))
    }
}

fn failure(text: &str) -> Error {
    Error::Generic {
        store: "simulated",
        source: text.into(),
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated")
    }
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        mut options: PutOptions,
    ) -> Result<PutResult> {
        self.travel().await?;
        if self.faults.lock().ignores_conditions {
            options.mode = PutMode::Overwrite;
        }
        let needed = self.bytes() + payload.content_length() as u64;
        if self
            .faults
            .lock()
            .capacity
            .is_some_and(|capacity| needed > capacity)
        {
            return Err(failure("No space left on device"));
        }
        let result = self.store(path, payload, options.mode).await;
        self.travel().await.and(result)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.travel().await?;
        let mut result = self.objects.get_opts(path, options).await?;
        result.meta = self.listing.lock()[path].clone();
        Ok(result)
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let delete = |this: Self, path: Path| async move {
            this.travel().await?;
            if let Some(reason) = this.faults.lock().refuses_deletions {
                return Err(failure(reason));
            }
            this.remove(path.as_ref()).await;
            Ok(path)
        };
        let this = self.clone();
        paths
            .and_then(move |path| delete(this.clone(), path))
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let this = self.clone();
        let start = prefix.map(Path::to_string).unwrap_or_default();
        let read = async move {
            this.travel().await?;
            let listing = this.listing.lock();
            let found = listing
                .values()
                .filter(|meta| meta.location.as_ref().starts_with(&start));
            Ok::<_, Error>(stream::iter(found.cloned().map(Ok).collect::<Vec<_>>()))
        };
        stream::once(read).try_flatten().boxed()
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(failure("an archive must not need uploads in parts"))
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(failure("an archive must not need delimiters"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failure("an archive must not need copies"))
    }
}
