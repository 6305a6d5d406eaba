//! Reads and writes sealed objects in a directory or a bucket.
//!
//! An object has a prefix ([`MAGIC`], whether it has a key, a salt, the length of the header), a header and a body.
//! The header and the body are sealed separately with AES-256-GCM, so that a reader can fetch the header alone. The
//! object's key follows from the archive's key, the salt and the name. An archive without a key uses the empty
//! one, which detects damage but hides nothing.
//!
//! After a key has been replaced, its file also has the former ones, which only open objects.

use std::{
    any::Any,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac,
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use meridian_bucket::{PrivateCa, connect};
use meridian_format::Format;
use meridian_home::CallError;
use meridian_runtime::{
    secrets::hide_secrets,
    tls::{Reloading, TlsError},
};
use object_store::{Error, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use crate::format::{Body, Header, parse_log_name, to_json};

/// The last byte is the version of the object's format, as a digit. Every format keeps the prefix and the sealing of the header,
/// so that a reader can tell a newer object from a damaged one.
const MAGIC: &[u8; 4] = b"MRA1";
const FORMAT: Format = Format::new("", (MAGIC[3] - b'0') as u32);
const SALT_BYTES: usize = 24;
const PREFIX_BYTES: usize = MAGIC.len() + 1 + SALT_BYTES + 4;
const TAG_BYTES: usize = 16;
const KEY_BYTES_MIN: usize = 32;

/// Precedes each former key in a key file.
const FORMER_KEY: &[u8] = b"\nformer ";

/// Several times the largest header.
const HEADER_BYTES_MAX: u64 = 32 << 10;

/// Enough for an object of the usual size at 3 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(30);
/// For objects below one MiB, so that a lost request delays the log less.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for a million objects.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// Few, because the archiver repeats requests itself, and reports why.
const RETRIES: usize = 2;

pub(crate) const CONCURRENT_REQUESTS: usize = 16;

/// Words with which buckets say that an object is too young to be deleted.
const LOCKED: [&str; 4] = ["retention", "immutable", "object lock", "worm protected"];

/// Words with which file systems and S3 servers say that there is no space left.
const FULL: [&str; 5] = [
    "no space left",
    "quota exceeded",
    "quotaexceeded",
    "storagefull",
    "insufficient storage",
];

pub(crate) const MISSING: &str = "is missing";
pub(crate) const FOREIGN: &str = "belongs to another archive";
pub(crate) const ALTERED: &str = "is truncated or altered, or was written with another key";

/// Why an archive cannot be written or read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveError {
    /// An operator must change a setting or the request.
    #[error("{0}")]
    Invalid(String),
    /// The directory or the bucket has failed. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The home has failed. A retry may succeed.
    #[error("cannot read the home: {0}")]
    Home(String),
    /// The object with this name cannot be used, for this reason.
    #[error("object {0} {1}")]
    Damaged(String, &'static str),
    /// The archive has another owner, which the text names.
    #[error("{0}")]
    Owned(String),
    /// The archive can be taken over if its owner stays silent for longer.
    #[error("{0}")]
    OwnerMayBeAlive(String),
}

impl ArchiveError {
    pub(crate) fn in_step(self, step: &str) -> Self {
        Self::Unavailable(format!("failed to {step}: {self}"))
    }

    pub(crate) fn is_full(&self) -> bool {
        let text = self.to_string().to_lowercase();
        FULL.iter().any(|words| text.contains(words))
    }

    pub(crate) fn from_panic(panic: Box<dyn Any + Send>) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let message = text.or(panic.downcast_ref::<&str>().copied());
        Self::Unavailable(format!(
            "internal error: {}",
            message.unwrap_or("no message")
        ))
    }
}

pub(crate) type Result<T = (), E = ArchiveError> = std::result::Result<T, E>;

impl From<CallError> for ArchiveError {
    fn from(error: CallError) -> Self {
        if error.is_auth_required() {
            Self::Invalid(format!("{error}. The node's etcd user needs the role root"))
        } else {
            Self::Home(error.to_string())
        }
    }
}

/// A directory or a bucket, and the key of its objects. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(crate) url: String,
    objects: Arc<dyn ObjectStore>,
    /// Returns the contents of the key file.
    key_file: Arc<dyn Fn() -> Arc<Vec<u8>> + Send + Sync>,
    pub(crate) has_key: bool,
}

impl Store {
    /// Reads the key, and checks the URL. `ca` is a PEM file with more CAs to trust. Sends no request.
    ///
    /// The key file is read again when it changes.
    pub fn open(url: &str, key_file: Option<&Path>, ca: Option<&Path>) -> Result<Self> {
        let Some(file) = key_file.map(Path::to_owned) else {
            return Self::with_key(url, None, ca);
        };
        let contents = Reloading::new(vec![file.clone()], move || {
            let unusable = |problem| TlsError::new(&file, problem, "name the archive's key");
            let contents = fs::read(&file).map_err(|error| unusable(error.to_string()))?;
            let contents = decode_keys(&contents);
            check_key(&contents).map_err(unusable)?;
            Ok(contents)
        });
        let contents = contents
            .map_err(|error| ArchiveError::Invalid(format!("cannot use the key: {error}")))?;
        let store = Self::with_key(url, Some(&contents.current()), ca)?;
        Ok(Self {
            key_file: Arc::new(move || contents.current()),
            ..store
        })
    }

    /// Like [`Self::open`], with the contents of a key file.
    pub fn with_key(url: &str, key: Option<&[u8]>, ca: Option<&Path>) -> Result<Self> {
        let key = key.map(decode_keys);
        let key = key.as_deref();
        if let Some(Err(problem)) = key.map(check_key) {
            return Err(ArchiveError::Invalid(format!(
                "cannot use the key: {problem}"
            )));
        }
        let ca = ca.map(|file| PrivateCa::File(file.to_owned()));
        let objects = catch_unwind(|| connect(url, ca, RETRIES))
            .unwrap_or_else(|panic| Err(ArchiveError::from_panic(panic).into()))
            .map_err(|error| {
                ArchiveError::Invalid(format!("cannot use {}: {error}", hide_secrets(url)))
            })?;
        Ok(Self::new(url, objects, key))
    }

    pub(crate) fn new(url: &str, objects: Arc<dyn ObjectStore>, key: Option<&[u8]>) -> Self {
        let contents = Arc::new(key.unwrap_or_default().to_vec());
        Self {
            url: url.to_owned(),
            objects,
            has_key: key.is_some(),
            key_file: Arc::new(move || contents.clone()),
        }
    }

    /// Tries each kind of request on an object of its own. Returns the bucket's time.
    pub(crate) async fn probe(&self) -> Result<u64> {
        let name = probe_name();
        let create = || async {
            self.create_empty(&name)
                .await
                .map_err(|error| error.in_step("create an object with a conditional put"))
        };
        create().await?;
        let steps = async {
            let read = self.get::<()>(&name).await;
            read.map_err(|error| error.in_step("read an object"))?;
            if create().await? {
                return Err(ArchiveError::Invalid(format!(
                    "{} ignores the condition of a conditional put, so archivers would overwrite each other",
                    self.url
                )));
            }
            self.written_ms(&name).await
        };
        let result = steps.await;
        match self.delete(vec![name]).await {
            Err(error) if !is_locked(&error) => result.and(Err(error.in_step("delete an object"))),
            _ => result,
        }
    }

    /// Reads the bucket's clock, by writing an object.
    pub(crate) async fn now_ms(&self) -> Result<u64> {
        let name = probe_name();
        self.create_empty(&name).await?;
        let result = self.written_ms(&name).await;
        // A bucket that refuses deletions can still take the log.
        let _ = self.delete(vec![name]).await;
        result
    }

    async fn create_empty(&self, name: &str) -> Result<bool> {
        let sealed = self.seal(name, &(), Body::default()).await;
        self.create(name, &sealed).await
    }

    /// When the bucket received an object, by its own clock.
    pub(crate) async fn written_ms(&self, name: &str) -> Result<u64> {
        let read = async { self.objects.head(&name.into()).await };
        Ok(modified_ms(&self.request(name, SHORT_TIMEOUT, read).await?))
    }

    /// Lists the objects in `log` or `data`.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<ObjectMeta>> {
        let listed = async {
            self.objects
                .list(Some(&directory.into()))
                .try_collect()
                .await
        };
        self.request(directory, LIST_TIMEOUT, listed).await
    }

    pub(crate) async fn header<H: DeserializeOwned>(&self, name: &str) -> Result<H> {
        Ok(self.unseal_header(name, &self.start_of(name).await?)?.0)
    }

    pub(crate) async fn get<H: DeserializeOwned + Send + 'static>(
        &self,
        name: &str,
    ) -> Result<(H, Body)> {
        let read = async { self.objects.get(&name.into()).await?.bytes().await };
        let bytes = self.request(name, TIMEOUT, read).await?;
        let this = self.clone();
        let name = name.to_owned();
        blocking(move || {
            let (header, end) = this.unseal_header(&name, &bytes)?;
            let body = this.unseal(&name, &bytes, 1, &bytes[end..]);
            let body = body.and_then(|body| Body::decode(&body));
            Ok((header, body.ok_or(ArchiveError::Damaged(name, ALTERED))?))
        })
        .await
    }

    /// Returns the contents of an object, for [`Self::create`].
    pub(crate) async fn seal(&self, name: &str, header: &impl Serialize, body: Body) -> Bytes {
        let header = to_json(header);
        let mut salt = [0; SALT_BYTES];
        aws_lc_rs::rand::fill(&mut salt).expect("the system has random numbers");
        let len = ((header.len() + TAG_BYTES) as u32).to_be_bytes();
        let prefix = [&MAGIC[..], &[self.has_key.into()], &salt, &len].concat();
        let key = object_key(split_keys(&(self.key_file)())[0], name, &prefix);
        blocking(move || {
            let mut parts = [prefix, header, body.encode()];
            for (index, part) in (0..).zip(&mut parts[1..]) {
                let sealed = key.seal_in_place_append_tag(nonce(index), Aad::empty(), part);
                sealed.expect("an object is far below the cipher's limit");
            }
            parts.concat().into()
        })
        .await
    }

    /// Stores an object. Returns false if another one has that name. Can be repeated after an error.
    pub(crate) async fn create(&self, name: &str, sealed: &Bytes) -> Result<bool> {
        let put = async {
            match self
                .objects
                .put_opts(&name.into(), sealed.clone().into(), PutMode::Create.into())
                .await
            {
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
                Err(error @ Error::NotFound { .. }) => Err(Error::Generic {
                    store: "bucket",
                    source: error.into(),
                }),
                result => result.map(|_| true),
            }
        };
        let limit = if sealed.len() < 1 << 20 {
            SHORT_TIMEOUT
        } else {
            TIMEOUT
        };
        Ok(self.request(name, limit, put).await?
            || self
                .start_of(name)
                .await?
                .starts_with(&sealed[..PREFIX_BYTES]))
    }

    pub(crate) async fn delete(&self, names: Vec<String>) -> Result {
        let delete = |name: String| async move {
            match self
                .request(&name, TIMEOUT, self.objects.delete(&name.as_str().into()))
                .await
            {
                Err(ArchiveError::Damaged(..)) => Ok(()),
                result => result,
            }
        };
        stream::iter(names)
            .map(delete)
            .buffered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
    }

    async fn start_of(&self, name: &str) -> Result<Bytes> {
        let read = async {
            let path = name.into();
            let options = GetOptions::new().with_range(Some(0..HEADER_BYTES_MAX));
            match self.objects.get_opts(&path, options).await {
                Ok(found) => found.bytes().await,
                Err(error @ Error::NotFound { .. }) => Err(error),
                // No range is valid for an empty object.
                Err(_) if self.objects.head(&path).await?.size == 0 => Ok(Bytes::new()),
                Err(error) => Err(error),
            }
        };
        self.request(name, SHORT_TIMEOUT, read).await
    }

    async fn request<T>(
        &self,
        name: &str,
        limit: Duration,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T> {
        let caught = AssertUnwindSafe(timeout(limit, request)).catch_unwind();
        let problem = match caught.await.map_err(ArchiveError::from_panic)? {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(Error::NotFound { .. })) => {
                return Err(ArchiveError::Damaged(name.to_owned(), MISSING));
            }
            Ok(Err(error)) => explain(&error),
            Err(_) => format!("no response within {} s", limit.as_secs()),
        };
        Err(ArchiveError::Unavailable(format!(
            "cannot access {name} in {}: {problem}",
            self.url
        )))
    }

    /// Returns the header, and the offset of the body.
    fn unseal_header<H: DeserializeOwned>(&self, name: &str, object: &[u8]) -> Result<(H, usize)> {
        let read = || {
            let len = u32::from_be_bytes(*object.get(..PREFIX_BYTES)?.last_chunk()?);
            let end = PREFIX_BYTES + len as usize;
            let header = self.unseal(name, object, 0, object.get(PREFIX_BYTES..end)?)?;
            Some((header, end))
        };
        let problem = match (object.strip_prefix(MAGIC), self.has_key) {
            (Some([0, ..]), true) => "is not encrypted, but a key is given",
            (Some([1, ..]), false) => "is encrypted, but no key is given",
            _ => ALTERED,
        };
        let damaged = || ArchiveError::Damaged(name.to_owned(), problem);
        let (header, end) = read().ok_or_else(damaged)?;
        // The seal covers the version. A newer object must not count as damaged, because readers go on without a damaged object.
        FORMAT
            .check(object[MAGIC.len() - 1].saturating_sub(b'0').into())
            .map_err(|error| {
                ArchiveError::Invalid(format!(
                    "in {}, the object {name} {error}. Run the release that has written it",
                    self.url
                ))
            })?;
        Ok((serde_json::from_slice(&header).map_err(|_| damaged())?, end))
    }

    /// Whether the current key is text with a space or a line break in it.
    pub(crate) fn is_key_wrapped(&self) -> bool {
        let file = (self.key_file)();
        let key = split_keys(&file)[0];
        let has_only_former_keys = key.starts_with(FORMER_KEY.trim_ascii_start());
        !has_only_former_keys
            && str::from_utf8(key).is_ok_and(|key| key.contains(char::is_whitespace))
    }

    fn unseal(&self, name: &str, object: &[u8], index: u8, part: &[u8]) -> Option<Vec<u8>> {
        split_keys(&(self.key_file)()).into_iter().find_map(|key| {
            let mut part = part.to_vec();
            let len = object_key(key, name, &object[..PREFIX_BYTES])
                .open_in_place(nonce(index), Aad::empty(), &mut part)
                .ok()?
                .len();
            part.truncate(len);
            Some(part)
        })
    }
}

/// Returns the contents of a key file without their byte-order mark, as UTF-8. A file that is not text is a key as it is.
///
/// The bytes of a marked file remain a former key, because release 0.5.0 has sealed objects with them.
fn decode_keys(file: &[u8]) -> Vec<u8> {
    match meridian_runtime::text::decode(file) {
        Ok(text) if text.as_bytes() != file => [text.as_bytes(), FORMER_KEY, file].concat(),
        Ok(_) | Err(_) => file.to_vec(),
    }
}

/// Returns the current key in a key file, followed by the former ones.
fn split_keys(mut file: &[u8]) -> Vec<&[u8]> {
    let mut keys = Vec::new();
    while let Some(end) = file
        .windows(FORMER_KEY.len())
        .position(|bytes| bytes == FORMER_KEY)
    {
        keys.push(file[..end].trim_ascii());
        file = &file[end + FORMER_KEY.len()..];
    }
    keys.push(file.trim_ascii());
    keys
}

fn check_key(file: &[u8]) -> Result<(), String> {
    if split_keys(file)[0].len() < KEY_BYTES_MIN {
        return Err(format!(
            "it has fewer than {KEY_BYTES_MIN} bytes. Create one with `openssl rand -hex 32`"
        ));
    }
    Ok(())
}

fn object_key(archive_key: &[u8], name: &str, prefix: &[u8]) -> LessSafeKey {
    let archive_key = hmac::Key::new(hmac::HMAC_SHA256, archive_key);
    let key = hmac::sign(&archive_key, &[prefix, name.as_bytes()].concat());
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("both have 32 bytes"))
}

/// Describes an error, with the fix for those that are common in an archive.
fn explain(error: &Error) -> String {
    let mut text = meridian_bucket::explain(error, "--archive-ca or archive.ca");
    if text.contains("Read-only file system") {
        text += ". The systemd service can write below /mnt, /srv and /var/backups. \
                 For another directory, add ReadWritePaths=DIRECTORY with `systemctl edit meridian`, and restart it";
    } else if text.contains("Permission denied (os error") {
        text += ". Make the node's user the owner of that directory and its files";
    } else if matches!(error, Error::InvalidPath { .. }) {
        text += ". Remove that object";
    }
    text
}

/// Reads an object, and the decrypted parts of one, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let store = Store::new("", Arc::new(object_store::memory::InMemory::new()), None);
    let _ = store.unseal_header::<Header>("name", input);
    let _ = serde_json::from_slice::<Header>(input).map(|header| header.position());
    let _ = parse_log_name(&String::from_utf8_lossy(input));
    let compressed = zstd::bulk::compress(input, 1).expect("the level is valid");
    if let Some(body) = Body::decode(&compressed) {
        let again = Body::decode(&body.encode()).expect("an encoded body is valid");
        assert!(again.records == body.records);
    }
}

/// Each key seals one header and one body.
fn nonce(index: u8) -> Nonce {
    Nonce::assume_unique_for_key([index; 12])
}

fn probe_name() -> String {
    format!("probe-{:032x}", fastrand::u128(..))
}

fn is_locked(error: &ArchiveError) -> bool {
    let text = error.to_string().to_lowercase();
    LOCKED.iter().any(|word| text.contains(word))
}

pub(crate) fn modified_ms(meta: &ObjectMeta) -> u64 {
    meta.last_modified.timestamp_millis().max(0) as u64
}

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // Another thread would make the simulation depend on real time.
    if cfg!(test) {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn replaced_key_opens_no_later_object_and_its_successor_opens_all() -> Result {
        let objects = Arc::new(InMemory::new());
        let old = Store::new("", objects.clone(), Some(b"old\n"));
        let new = Store::new("", objects, Some(b"new\nformer old\nformer first"));
        old.create_empty("earlier").await?;
        new.create_empty("later").await?;
        new.get::<()>("earlier").await?;
        new.get::<()>("later").await?;
        let stolen = old.get::<()>("later").await;
        assert!(matches!(stolen, Err(ArchiveError::Damaged(_, ALTERED))));
        Ok(())
    }

    #[tokio::test]
    async fn key_file_from_windows_opens_what_its_text_or_its_bytes_have_sealed() -> Result {
        let marked = "\u{feff}new\r\nformer old\r\n";
        let wide: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [marked.as_bytes(), &wide] {
            for sealed_with in [&b"new"[..], b"old", file] {
                let objects = Arc::new(InMemory::new());
                Store::new("", objects.clone(), Some(sealed_with))
                    .create_empty("object")
                    .await?;
                Store::new("", objects, Some(&decode_keys(file)))
                    .get::<()>("object")
                    .await?;
            }
        }
        Ok(())
    }

    #[tokio::test]
    async fn object_of_a_later_release_is_told_from_a_damaged_one() -> Result {
        let store = Store::new("", Arc::new(InMemory::new()), Some(b"key"));
        let mut object = store.seal("damaged", &(), Body::default()).await.to_vec();
        object[3] = b'3';
        store.create("damaged", &object.clone().into()).await?;
        let damaged = store.header::<()>("damaged").await;
        assert!(matches!(damaged, Err(ArchiveError::Damaged(_, ALTERED))));

        object.truncate(PREFIX_BYTES);
        let mut header = to_json(&());
        let key = object_key(b"key", "newer", &object);
        key.seal_in_place_append_tag(nonce(0), Aad::empty(), &mut header)
            .unwrap();
        store
            .create("newer", &[object, header].concat().into())
            .await?;
        let newer = store.header::<()>("newer").await;
        assert!(
            matches!(newer, Err(ArchiveError::Invalid(text)) if text.contains("newer has format 3"))
        );
        Ok(())
    }
}
