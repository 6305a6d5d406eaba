//! Reads small objects, and replaces them with a compare-and-swap.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_macros::async_trait;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, memory::InMemory};

pub use object_store::UpdateVersion as ObjectVersion;

use crate::{
    client::{connect, explain},
    connector::PrivateCa,
};

/// Whoever can write to the bucket could otherwise make a reader download gigabytes.
const OBJECT_BYTES_MAX: u64 = 4 << 10;

/// The error codes with which the providers say that the bucket itself is missing. Their status is that of a missing object.
const NO_BUCKET: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];

/// The library panics if a credential is not valid in an HTTP header.
const PANICKED: &str = "the bucket's settings or credentials in the environment are malformed";

/// An object that exists.
pub struct Object {
    /// The condition for replacing it.
    pub version: ObjectVersion,
    /// `None` if it has more than 4 KiB.
    pub contents: Option<Bytes>,
}

/// A bucket's objects. A request is sent once, and has no timeout. An error is a message for an operator.
#[async_trait]
pub trait ConditionalStore: Send + Sync {
    /// Returns `None` if there is no such object.
    async fn get(&self, name: &str) -> Result<Option<Object>, String>;

    /// Writes an object if it has the version `expected`, or without one if it does not exist. Returns the new
    /// version, or `None` if the condition is false. After an error, the write may still be applied.
    async fn put(
        &self,
        name: &str,
        contents: Bytes,
        expected: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String>;

    /// Deletes an object.
    async fn delete(&self, name: &str) -> Result<(), String>;
}

/// Checks `url` and the environment, and returns a client. `ca` is the PEM text of a private CA. Sends no request.
pub fn open(url: &str, ca: Option<&str>) -> Result<Arc<dyn ConditionalStore>, String> {
    // A repeated write would fail its own condition if the first attempt had been applied.
    let retries = 0;
    let ca = ca.map(|pem| PrivateCa::Pem(pem.to_owned()));
    let objects = catch_unwind(|| connect(url, ca, retries)).map_err(|_| PANICKED)?;
    Ok(Arc::new(Client(
        objects.map_err(|error| error.to_string())?,
    )))
}

/// Returns an empty bucket in this process.
pub fn in_memory() -> Arc<dyn ConditionalStore> {
    Arc::new(Client(Arc::new(InMemory::new())))
}

struct Client(Arc<dyn ObjectStore>);

#[async_trait]
impl ConditionalStore for Client {
    async fn get(&self, name: &str) -> Result<Option<Object>, String> {
        send(async {
            let found = match ObjectStoreExt::get(&self.0, &name.into()).await {
                Err(error @ Error::NotFound { .. }) if !lacks_bucket(&error) => return Ok(None),
                result => result?,
            };
            let version = ObjectVersion {
                e_tag: found.meta.e_tag.clone(),
                version: found.meta.version.clone(),
            };
            let mut contents = None;
            if found.meta.size <= OBJECT_BYTES_MAX {
                contents = Some(found.bytes().await?);
            }
            Ok(Some(Object { version, contents }))
        })
        .await
    }

    async fn put(
        &self,
        name: &str,
        contents: Bytes,
        expected: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        let mode = expected.map_or(PutMode::Create, PutMode::Update);
        send(async {
            let path = name.into();
            match self.0.put_opts(&path, contents.into(), mode.into()).await {
                Ok(written) => Ok(Some(written.into())),
                Err(error) if lacks_bucket(&error) => Err(error),
                Err(
                    Error::AlreadyExists { .. }
                    | Error::Precondition { .. }
                    | Error::NotFound { .. },
                ) => Ok(None),
                Err(error) => Err(error),
            }
        })
        .await
    }

    async fn delete(&self, name: &str) -> Result<(), String> {
        send(async { ObjectStoreExt::delete(&self.0, &name.into()).await }).await
    }
}

async fn send<T>(request: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
    let result = AssertUnwindSafe(request).catch_unwind().await;
    result
        .map_err(|_| PANICKED)?
        .map_err(|error| explain(&error, "--arbiter-ca or arbiter.ca"))
}

fn lacks_bucket(error: &Error) -> bool {
    let text = error.to_string();
    NO_BUCKET.iter().any(|code| text.contains(code))
}
