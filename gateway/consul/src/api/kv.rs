//! `/v1/kv/*`: one etcd key for each Consul key, of all regions.

pub(crate) mod verbs;

use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_engine::View;
use meridian_keyspace::{KeySpan, RangeQuery, Record, shared::Step};
use serde::Serialize;

use crate::{
    catalog::{Index, Topic},
    door::Store,
    http::{Response, Request, ApiError, Shown, read},
    keys,
    kv::Entry,
    write::{StoredValue, write},
};

/// Bytes of a value, as Consul bounds them.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 10;

pub(crate) async fn answer(store: &Store, request: &Request, key: &str) -> Result<Response, ApiError> {
    store.request_region(request)?;
    match request.method {
        Method::PUT => put(store, request, key).await,
        Method::DELETE => delete(store, request, key).await,
        _ if request.has("keys") => list_keys(store, request, key).await,
        _ if request.has("recurse") => list(store, request, key).await,
        _ => get(store, request, key).await,
    }
}

/// An entry as Consul shows it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Pair {
    lock_index: u64,
    key: String,
    flags: u64,
    value: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    session: String,
    create_index: u64,
    pub(crate) modify_index: u64,
}

impl Pair {
    /// Of a key and what is stored there.
    pub(crate) fn of(key: &[u8], found: &StoredValue) -> Self {
        use base64::{Engine, prelude::BASE64_STANDARD};
        let entry = Entry::decode(&found.value);
        let value = (!entry.value.is_empty()).then(|| BASE64_STANDARD.encode(entry.value));
        Self {
            value,
            ..Self::bare(key, found)
        }
    }

    /// The same without its value, as answers to writes have it.
    pub(crate) fn bare(key: &[u8], found: &StoredValue) -> Self {
        let entry = Entry::decode(&found.value);
        Self {
            lock_index: entry.lock_index,
            key: String::from_utf8_lossy(key).into_owned(),
            flags: entry.flags,
            value: None,
            session: entry.session.to_owned(),
            create_index: found.create,
            modify_index: found.modify,
        }
    }

    /// With the revision of the write that has just been made, where it made this.
    pub(crate) fn made_at(mut self, revision: u64) -> Self {
        if self.create_index == 0 {
            self.create_index = revision;
        }
        if self.modify_index == 0 {
            self.modify_index = revision;
        }
        self
    }
}

fn found(record: &Record) -> StoredValue {
    let fields = record.fields();
    StoredValue {
        value: Bytes::copy_from_slice(fields.value),
        create: fields.create_revision.get() as u64,
        modify: fields.mod_revision.get() as u64,
    }
}

async fn get(store: &Store, request: &Request, key: &str) -> Result<Response, ApiError> {
    if key.is_empty() {
        return Err(ApiError::bad_request("Missing key name"));
    }
    let at = store.kv_key(key);
    let look = |index: &Index, view: &View| {
        let mut taken = None;
        view.keyspace
            .get_into(&at, |record| taken = record.map(found));
        let table = index.kv_index();
        let shown = taken.as_ref().map_or(table, |found| found.modify);
        Ok(Shown {
            index: shown,
            found: taken.is_some(),
            what: taken,
        })
    };
    let topic = Topic::Key(key.as_bytes().to_vec());
    read(store, request, topic, look, |taken| {
        let Some(taken) = taken else {
            return Ok(Response::empty(StatusCode::NOT_FOUND));
        };
        if request.has("raw") {
            let value = Entry::decode(&taken.value).value;
            return Ok(Response::raw(taken.value.slice_ref(value)));
        }
        Ok(Response::json(&[Pair::of(key.as_bytes(), &taken)]))
    })
    .await
}

/// All keys that begin so, with what is stored, and the index of the prefix.
fn taken(store: &Store, prefix: &str, index: &Index, view: &View) -> Shown<Vec<(Vec<u8>, Record)>> {
    let from = store.kv_key(prefix);
    let skip = store.config.kv_prefix.len();
    let end = keys::prefix_end(&from);
    let mut all = Vec::new();
    let mut newest = 0;
    if let Ok(mut scan) = view
        .keyspace
        .scan(RangeQuery::of(KeySpan::from_wire(&from, &end)))
    {
        let mut sink = |record: &Record| {
            newest = newest.max(record.mod_revision().get() as u64);
            all.push((record.key()[skip..].to_vec(), record.clone()));
        };
        while scan.step(&mut sink) == Step::More {}
    }
    let at = match prefix {
        _ if prefix.is_empty() || all.is_empty() => index.kv_index(),
        prefix => newest.max(index.last_deletion(prefix.as_bytes())),
    };
    Shown {
        index: at,
        found: !all.is_empty(),
        what: all,
    }
}

async fn list(store: &Store, request: &Request, prefix: &str) -> Result<Response, ApiError> {
    let look = |index: &Index, view: &View| Ok(taken(store, prefix, index, view));
    read(
        store,
        request,
        Topic::Prefix(prefix.as_bytes().to_vec()),
        look,
        |all| {
            if all.is_empty() {
                return Ok(Response::empty(StatusCode::NOT_FOUND));
            }
            let pairs = all
                .iter()
                .map(|(key, record)| Pair::of(key, &found(record)));
            Ok(Response::json(&pairs.collect::<Vec<_>>()))
        },
    )
    .await
}

async fn list_keys(store: &Store, request: &Request, prefix: &str) -> Result<Response, ApiError> {
    // The misspelling is Consul's own, and clients use it.
    let separator = request.non_empty("separator").or_else(|| request.non_empty("seperator"));
    let look = |index: &Index, view: &View| Ok(taken(store, prefix, index, view));
    read(
        store,
        request,
        Topic::Prefix(prefix.as_bytes().to_vec()),
        look,
        |all| {
            if all.is_empty() && !prefix.is_empty() {
                return Ok(Response::empty(StatusCode::NOT_FOUND));
            }
            let mut names: Vec<String> = Vec::with_capacity(all.len());
            for (key, _) in &all {
                let key = String::from_utf8_lossy(key);
                let rest = key.get(prefix.len()..).unwrap_or_default();
                let cut = separator.and_then(|s| Some(prefix.len() + rest.find(s)? + s.len()));
                let name = cut.map_or(&*key, |end| &key[..end]);
                if names.last().is_none_or(|last| last != name) {
                    names.push(name.to_owned());
                }
            }
            Ok(Response::json(&names))
        },
    )
    .await
}

fn number(request: &Request, name: &str) -> Result<Option<u64>, ApiError> {
    let Some(text) = request.param(name) else {
        return Ok(None);
    };
    let parsed = text.parse().map(Some);
    parsed.map_err(|_| {
        ApiError::internal(format!(
            "strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

fn conflicts(request: &Request, flags: &[&str]) -> Result<(), ApiError> {
    let given: Vec<_> = flags.iter().filter(|flag| request.has(flag)).collect();
    if given.len() < 2 {
        return Ok(());
    }
    let mut shown: Vec<_> = given
        .iter()
        .map(|flag| format!("{flag}={}", request.param(flag).unwrap_or_default()))
        .collect();
    shown.sort();
    Err(ApiError::bad_request(format!(
        "Conflicting flags: {}",
        shown.join("&")
    )))
}

async fn put(store: &Store, request: &Request, key: &str) -> Result<Response, ApiError> {
    if key.is_empty() {
        return Err(ApiError::bad_request("Missing key name"));
    }
    conflicts(request, &["cas", "acquire", "release"])?;
    let flags = number(request, "flags")?.unwrap_or_default();
    let cas = number(request, "cas")?;
    let size = request.body.len();
    if size > VALUE_BYTES_MAX {
        let text = format!(
            "Request body({size} bytes) too large, max size: {VALUE_BYTES_MAX} bytes. See https://www.consul.io/docs/agent/options.html#kv_max_value_size."
        );
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let asked = verbs::Asked {
        key: key.as_bytes(),
        value: &request.body,
        flags,
    };
    let written = write(store, |draft| {
        match (cas, request.param("acquire"), request.param("release")) {
            (Some(index), _, _) => Ok(verbs::cas(store, draft, asked, index)),
            (None, Some(session), _) => verbs::lock(store, draft, asked, session),
            (None, None, Some(session)) => Ok(verbs::unlock(store, draft, asked, session)),
            (None, None, None) => {
                verbs::set(store, draft, asked);
                Ok(true)
            }
        }
    })
    .await?;
    Ok(Response::json(&written.told))
}

async fn delete(store: &Store, request: &Request, key: &str) -> Result<Response, ApiError> {
    let recurse = request.has("recurse");
    if key.is_empty() && !recurse {
        return Err(ApiError::bad_request("Missing key name"));
    }
    conflicts(request, &["recurse", "cas"])?;
    let cas = number(request, "cas")?;
    let written = write(store, |draft| {
        if recurse {
            draft.delete_all(&store.kv_key(key));
            return Ok(true);
        }
        match cas {
            Some(index) => Ok(verbs::delete_cas(store, draft, key.as_bytes(), index)),
            None => {
                draft.delete(&store.kv_key(key));
                Ok(true)
            }
        }
    })
    .await?;
    Ok(Response::json(&written.told))
}
