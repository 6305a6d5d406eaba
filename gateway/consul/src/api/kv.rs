//! `/v1/kv/*`. Each entry is one etcd key. It belongs to a datacenter, unless it is under a global prefix.

use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_engine::View;
use serde::Serialize;

use super::{blocking::read_optional, request::ApiRequest, response::Response};
use crate::{
    acl::{Access, Resource},
    catalog::{CatalogIndex, Topic},
    draft::{Draft, StoredValue},
    error::{Result, api_error, ensure},
    keys,
    kv::{Entry, with_same_lock},
    model::Indexes,
    records::{Records, kv_layout},
    sessions,
    store::Store,
};

/// A KV entry in a response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EntryJson {
    lock_index: u64,
    key: String,
    flags: u64,
    pub(super) value: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    session: String,
    #[serde(flatten)]
    indexes: Indexes,
}

impl EntryJson {
    pub(super) fn new(key: &[u8], stored: &StoredValue) -> Self {
        let entry = Entry::decode(&stored.value);
        Self {
            lock_index: entry.lock_index,
            key: String::from_utf8_lossy(key).into_owned(),
            flags: entry.flags,
            value: (!entry.value.is_empty()).then(|| BASE64_STANDARD.encode(entry.value)),
            session: entry.session.to_owned(),
            indexes: stored.indexes,
        }
    }
}

/// The condition of a write, and its effect on the entry's lock.
#[derive(Clone, Copy)]
pub(super) enum PutMode<'a> {
    /// Always succeeds, and keeps the lock.
    Set,
    Cas(u64),
    Lock(&'a str),
    Unlock(&'a str),
}

/// Writes an entry. Returns false if the condition of `mode` is not met.
pub(super) fn put_entry(
    (store, region): (&Store, &str),
    draft: &mut Draft,
    name: &str,
    value: &[u8],
    flags: u64,
    mode: PutMode<'_>,
) -> Result<bool> {
    let layout = kv_layout(store, region);
    let key = layout.key(name);
    let stored = draft.get(&key).unwrap_or_default();
    let mut entry = Entry {
        flags,
        value,
        ..Entry::decode(&stored.value)
    };
    match mode {
        PutMode::Set => {}
        PutMode::Cas(index) if draft.has_index(&key, index) => {}
        PutMode::Unlock(id) if !id.is_empty() && entry.session.eq_ignore_ascii_case(id) => {
            entry.session = ""
        }
        PutMode::Cas(_) | PutMode::Unlock(_) => return Ok(false),
        PutMode::Lock(id) => {
            ensure!(!id.is_empty(), "missing session");
            let is_global = layout.is_global(name.as_bytes());
            let session = sessions::find_live(store, draft, id, is_global)
                .ok_or_else(|| api_error!("invalid session {id:?}"))?;
            // A region's gateways must know of its sessions' global locks, also during a cut.
            ensure!(
                session.region == if is_global { &store.region } else { region },
                "invalid session {id:?}: it belongs to the datacenter {}; acquire the key there",
                session.region
            );

            if !entry.session.eq_ignore_ascii_case(id) {
                if !entry.session.is_empty() || draft.exists(&layout.delay_key(&key)) {
                    return Ok(false);
                }
                entry.lock_index = entry.lock_index.wrapping_add(1);
                sessions::count_lock(draft, &session);
                // In some recipes each contender locks a key of its own, and the oldest key wins.
                draft.is_ranked |= stored.indexes.create == 0;
                draft.takes_lock = true;
                draft.takes_global_lock |= is_global;
            }
            entry.session = id;
        }
    }
    draft.put(key, entry.encode());
    Ok(true)
}

/// Deletes a key if it has this modify index. A missing key counts as success.
pub(super) fn delete_cas(draft: &mut Draft, key: &[u8], index: u64) -> bool {
    !draft.exists(key) || (draft.has_index(key, index) && draft.delete(key))
}

pub(super) async fn get(request: &ApiRequest) -> Result<Response> {
    if request.has("keys") || request.has("recurse") {
        return list(request).await;
    }
    let name = request.required_name("key name")?;
    let key = kv_layout(&request.store, &request.region()?).key(name);
    let require_read = || {
        request
            .permissions()
            .require(Resource::Key, name, Access::Read)
    };
    require_read()?;
    let query = |catalog: &CatalogIndex, view: &View| {
        let mut stored = None;
        view.keyspace
            .get_into(&key, |record| stored = record.map(StoredValue::of));
        let index = stored
            .as_ref()
            .map_or(Records::of(catalog).kv.index, |stored| {
                stored.indexes.modify
            });
        (stored, index)
    };
    let response = read_optional(
        request,
        Topic::Key(key.clone()),
        query,
        |stored| match stored {
            None => Response::not_found(),
            // The headers keep a browser from running the value as a page.
            Some(StoredValue { value, .. }) if request.has("raw") => {
                Response::new("text/plain", value.slice_ref(Entry::decode(&value).value))
                    .with_header("x-content-type-options", "nosniff")
                    .with_header("content-security-policy", "sandbox")
            }
            Some(stored) => Response::json(&[EntryJson::new(name.as_bytes(), &stored)]),
        },
    )
    .await?;
    require_read().map(|()| response)
}

async fn list(request: &ApiRequest) -> Result<Response> {
    let permissions = request.permissions();
    if permissions.authorizer.settings.checks_key_lists {
        permissions.require(Resource::Key, &request.name, Access::List)?;
    }
    let layout = kv_layout(&request.store, &request.region()?);
    let prefix = &request.name;
    let ranges = layout.ranges(prefix);
    let query = |index: &CatalogIndex, view: &View| {
        let mut records = Vec::new();
        for range in &ranges {
            keys::scan(&view.keyspace, range, |record| {
                records.extend(layout.name(record.key()).map(|_| record.clone()))
            });
        }
        if ranges.len() > 1 {
            records.sort_by(|a, b| layout.name(a.key()).cmp(&layout.name(b.key())));
        }
        let deletions = ranges
            .iter()
            .map(|range| Records::of(index).kv.last_deletion(range));
        match records
            .iter()
            .map(|record| record.mod_revision().get() as u64)
            .max()
        {
            None => (None, Records::of(index).kv.index),
            Some(_) if prefix.is_empty() => (Some(records), Records::of(index).kv.index),
            Some(newest) => (Some(records), deletions.fold(newest, u64::max)),
        }
    };
    read_optional(
        request,
        ranges
            .iter()
            .cloned()
            .map(Topic::Prefix)
            .collect::<Vec<_>>(),
        query,
        |records| {
            let permissions = request.permissions();
            let mut entries = records
                .iter()
                .flatten()
                .filter_map(|record| Some((layout.name(record.key())?, record)))
                .filter(|(name, _)| {
                    permissions.shows(Resource::Key, &String::from_utf8_lossy(name))
                })
                .peekable();
            if entries.peek().is_none() && !(request.has("keys") && prefix.is_empty()) {
                return Response::not_found();
            }
            if !request.has("keys") {
                return Response::list(
                    entries.map(|(name, record)| EntryJson::new(name, &StoredValue::of(record))),
                );
            }
            // Consul accepts the misspelling, and clients use it.
            let separator = request
                .non_empty("separator")
                .or(request.non_empty("seperator"));
            let mut names: Vec<_> = entries
                .map(|(name, _)| {
                    let name = String::from_utf8_lossy(name);
                    let end = separator.and_then(|s| {
                        Some(prefix.len() + name.get(prefix.len()..)?.find(s)? + s.len())
                    });
                    name[..end.unwrap_or(name.len())].to_owned()
                })
                .collect();
            names.dedup();
            Response::json(&names)
        },
    )
    .await
}

pub(super) async fn put(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let name = request.required_name("key name")?;
    at_most_one(request, &["acquire", "cas", "release"])?;
    let flags = number(request, "flags")?.unwrap_or(0);
    let mode = match (
        number(request, "cas")?,
        request.param("acquire"),
        request.param("release"),
    ) {
        (Some(index), _, _) => PutMode::Cas(index),
        (_, Some(session), _) => PutMode::Lock(session),
        (_, _, Some(session)) => PutMode::Unlock(session),
        _ => PutMode::Set,
    };
    request.check_size("kv_max_value_size")?;
    let region = request.region()?;
    let plan = |draft: &mut Draft| {
        let succeeded = put_entry((store, &region), draft, name, &request.body, flags, mode)?;
        if matches!(mode, PutMode::Set) {
            draft.replace_any(&kv_layout(store, &region).key(name), with_same_lock);
        }
        Ok(Response::json(&succeeded))
    };
    store.write(request, plan).await
}

pub(super) async fn delete(request: &ApiRequest) -> Result<Response> {
    if !request.has("recurse") {
        request.required_name("key name")?;
    }
    at_most_one(request, &["cas", "recurse"])?;
    let layout = kv_layout(&request.store, &request.region()?);
    if request.has("recurse") {
        request.permissions().require_tree(&request.name)?
    } else {
        request
            .permissions()
            .require_write(Resource::Key, &request.name)?
    }
    let key = layout.key(&request.name);
    let cas = number(request, "cas")?;
    let plan = |draft: &mut Draft| {
        match cas {
            Some(index) => return Ok(delete_cas(draft, &key, index)),
            None if request.has("recurse") => layout
                .ranges(&request.name)
                .into_iter()
                .for_each(|range| draft.delete_all_unread(range)),
            None => draft.delete_unread(key.clone()),
        }
        Ok(true)
    };
    Ok(Response::json(&request.store.write(request, plan).await?))
}

fn number(request: &ApiRequest, name: &'static str) -> Result<Option<u64>> {
    let parse = |text: &str| {
        text.parse()
            .map_err(|_| api_error!("strconv.ParseUint: parsing {text:?}: invalid syntax"))
    };
    request.param(name).map(parse).transpose()
}

fn at_most_one(request: &ApiRequest, names: &[&'static str]) -> Result<()> {
    let given: Vec<_> = names
        .iter()
        .filter_map(|name| Some(format!("{name}={}", request.param(name)?)))
        .collect();
    ensure!(
        given.len() < 2,
        BAD_REQUEST,
        "Conflicting flags: {}",
        given.join("&")
    );
    Ok(())
}
