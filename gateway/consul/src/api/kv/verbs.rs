//! What each KV verb does to a draft: the endpoint's and those of a transaction.
//!
//! Invariants: a plain write keeps the lock of a locked key; a lock index rises only when a lock is
//! newly taken; a key inside a lock-delay is not locked.

use crate::{door::Store, http::ApiError, keys, kv::Entry, model::SessionRecord, write::Draft};

/// A key and what is to be stored there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) flags: u64,
}

/// Stores a value; a lock on the key stays.
pub(crate) fn set(store: &Store, draft: &mut Draft, asked: Asked<'_>) {
    let at = store.kv_key_of(asked.key);
    let before = draft.get(&at);
    let locked = before
        .as_ref()
        .map(|found| Entry::decode(&found.value))
        .unwrap_or_default();
    let entry = Entry {
        flags: asked.flags,
        value: asked.value,
        ..locked
    };
    draft.put(at, entry.encode());
}

/// Stores a value if the key is as the client knows it: not there for zero.
pub(crate) fn cas(store: &Store, draft: &mut Draft, asked: Asked<'_>, index: u64) -> bool {
    let found = draft.get(&store.kv_key_of(asked.key));
    let same = match found {
        None => index == 0,
        Some(found) => index != 0 && found.modify == index,
    };
    if same {
        set(store, draft, asked);
    }
    same
}

/// Deletes a key if it is as the client knows it.
pub(crate) fn delete_cas(store: &Store, draft: &mut Draft, key: &[u8], index: u64) -> bool {
    let at = store.kv_key_of(key);
    match draft.get(&at) {
        None => true,
        Some(found) if index != 0 && found.modify == index => draft.delete(&at),
        // Zero has no effect, and Consul says so by false.
        Some(_) => false,
    }
}

/// The region of a session that may hold locks; reading it guards the write.
pub(crate) fn live_session(store: &Store, draft: &mut Draft, id: &str) -> Option<String> {
    let region = store
        .catalog
        .read(|index| index.session(id).map(|session| session.region.clone()))?;
    let found = draft.get(&keys::session(&region, id))?;
    let session: SessionRecord = serde_json::from_slice(&found.value).ok()?;
    // One whose TTL has run out is as good as ended: whoever reaps it has not come round yet.
    let alive =
        !session.ending && (session.lease == 0 || draft.get(&keys::alive(&region, id)).is_some());
    alive.then_some(region)
}

/// Counts a newly taken lock, or a query newly bound, so that it and the end of its session cannot both
/// be made unseen by one another.
pub(crate) fn count_lock(draft: &mut Draft, region: &str, session: &str) {
    let key = keys::locks(region, session);
    let before = draft.get(&key);
    let count =
        before.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse::<u64>().ok());
    let next = count.unwrap_or_default().wrapping_add(1);
    draft.put(key, next.to_string().into_bytes());
}

/// Takes a lock and stores a value; false if another has it or a lock-delay runs.
pub(crate) fn lock(
    store: &Store,
    draft: &mut Draft,
    asked: Asked<'_>,
    session: &str,
) -> Result<bool, ApiError> {
    if session.is_empty() {
        return Err(ApiError::internal("missing session"));
    }
    let region = live_session(store, draft, session)
        .ok_or_else(|| ApiError::internal(format!("invalid session {session:?}")))?;
    let at = store.kv_key_of(asked.key);
    let before = draft.get(&at);
    let held = before
        .as_ref()
        .map(|found| Entry::decode(&found.value))
        .unwrap_or_default();
    let again = held.session.eq_ignore_ascii_case(session);
    if !held.session.is_empty() && !again {
        return Ok(false);
    }
    if !again && draft.get(&keys::delay(asked.key)).is_some() {
        return Ok(false);
    }
    let entry = Entry {
        flags: asked.flags,
        lock_index: held.lock_index + u64::from(!again),
        session,
        value: asked.value,
    };
    draft.put(at, entry.encode());
    if !again {
        count_lock(draft, &region, session);
    }
    Ok(true)
}

/// Gives a lock back and stores a value; false if the session does not have it.
pub(crate) fn unlock(store: &Store, draft: &mut Draft, asked: Asked<'_>, session: &str) -> bool {
    let at = store.kv_key_of(asked.key);
    let Some(before) = draft.get(&at) else {
        return false;
    };
    let held = Entry::decode(&before.value);
    if held.session.is_empty() || !held.session.eq_ignore_ascii_case(session) {
        return false;
    }
    let entry = Entry {
        flags: asked.flags,
        lock_index: held.lock_index,
        session: "",
        value: asked.value,
    };
    draft.put(at, entry.encode());
    true
}
