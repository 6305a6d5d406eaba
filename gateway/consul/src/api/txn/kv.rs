//! The KV verbs of a transaction.

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{KvOp, Ran};
use crate::{api::kv::verbs, door::Store, http::ApiError, write::Draft};

/// Plans one operation on KV.
pub(super) fn run(store: &Store, draft: &mut Draft, op: &KvOp) -> Result<Vec<Ran>, String> {
    let value = BASE64_STANDARD.decode(&op.value);
    let value = value.map_err(|error| format!("failed to decode the value: {error}"))?;
    let key = op.key.as_bytes();
    let asked = verbs::Asked {
        key,
        value: &value,
        flags: op.flags,
    };
    let at = store.kv_key_of(key);
    let refused = |refusal: ApiError| refusal.text;
    let name = &op.key;
    match op.verb.as_str() {
        "set" => verbs::set(store, draft, asked),
        "cas" => {
            if !verbs::cas(store, draft, asked, op.index) {
                return Err(format!("failed to set key {name:?}, index is stale"));
            }
        }
        "lock" => {
            if !verbs::lock(store, draft, asked, &op.session).map_err(refused)? {
                return Err(format!("failed to lock key {name:?}, lock is already held"));
            }
        }
        "unlock" => {
            if !verbs::unlock(store, draft, asked, &op.session) {
                return Err(format!(
                    "failed to unlock key {name:?}, lock isn't held, or is held by another session"
                ));
            }
        }
        "delete" => {
            draft.delete(&at);
            return Ok(Vec::new());
        }
        "delete-cas" => {
            if !verbs::delete_cas(store, draft, key, op.index) {
                return Err(format!("failed to delete key {name:?}, index is stale"));
            }
            return Ok(Vec::new());
        }
        "delete-tree" => {
            for (stored, _) in draft.list(&at) {
                draft.delete(&stored);
            }
            return Ok(Vec::new());
        }
        "get" => {
            let found = draft
                .get(&at)
                .ok_or_else(|| format!("key {name:?} doesn't exist"))?;
            return Ok(vec![Ran::Pair(key.to_vec(), found, true)]);
        }
        "get-or-empty" => {
            let found = draft
                .get(&at)
                .map(|found| Ran::Pair(key.to_vec(), found, true));
            return Ok(found.into_iter().collect());
        }
        "get-tree" => {
            let skip = store.config.kv_prefix.len();
            let all = draft.list(&at).into_iter();
            return Ok(all
                .map(|(k, found)| Ran::Pair(k[skip..].to_vec(), found, true))
                .collect());
        }
        "check-session" | "check-index" | "check-not-exists" => return checked(draft, &at, op),
        verb => return Err(format!("unknown KV verb {verb:?}")),
    }
    let found = draft
        .get(&at)
        .ok_or_else(|| format!("key {name:?} doesn't exist"))?;
    Ok(vec![Ran::Pair(key.to_vec(), found, false)])
}

fn checked(draft: &mut Draft, at: &[u8], op: &KvOp) -> Result<Vec<Ran>, String> {
    let name = &op.key;
    let found = draft.get(at);
    if op.verb == "check-not-exists" {
        return match found {
            Some(_) => Err(format!("key {name:?} exists")),
            None => Ok(Vec::new()),
        };
    }
    let found = found.ok_or_else(|| format!("failed to check key {name:?}, doesn't exist"))?;
    let entry = crate::kv::Entry::decode(&found.value);
    if op.verb == "check-session" && !entry.session.eq_ignore_ascii_case(&op.session) {
        return Err(format!(
            "failed session check for key {name:?}, current session {:?} != {:?}",
            entry.session, op.session
        ));
    }
    if op.verb == "check-index" && found.modify != op.index {
        return Err(format!(
            "failed index check for key {name:?}, current modify index {} != {}",
            found.modify, op.index
        ));
    }
    Ok(vec![Ran::Pair(op.key.clone().into_bytes(), found, false)])
}
