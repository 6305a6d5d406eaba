//! Create, update and delete.
//!
//! Invariant: a query and the key that reserves its name are written in one transaction, so no two
//! queries have one name, whoever writes where.

use serde_json::json;

use crate::{
    api::kv::verbs::count_lock,
    door::Store,
    http::{Response, Request, ApiError},
    keys,
    query::{Definition, is_uuid},
    sessions::new_id,
    write::{Draft, write},
};

pub(super) async fn create(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let definition: Definition = request.decoded()?;
    if !definition.id.is_empty() {
        return Err(ApiError::internal(
            "ID must be empty when creating a new prepared query",
        ));
    }
    let id = new_id();
    let definition = checked(definition, &id)?;
    write(store, |draft| put(store, draft, &definition, None)).await?;
    Ok(Response::json(&json!({ "ID": id })))
}

pub(super) async fn update(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    let definition: Definition = request.decoded()?;
    let id = id.to_lowercase();
    let definition = checked(definition, &id)?;
    write(store, |draft| {
        let before = existing(draft, &id, "modify")?;
        put(store, draft, &definition, Some(&before))
    })
    .await?;
    Ok(Response::ok())
}

pub(super) async fn delete(store: &Store, id: &str) -> Result<Response, ApiError> {
    let id = id.to_lowercase();
    write(store, |draft| {
        let before = existing(draft, &id, "delete")?;
        draft.delete(&keys::query(&id));
        release_name(draft, &before);
        Ok(())
    })
    .await?;
    Ok(Response::ok())
}

fn checked(definition: Definition, id: &str) -> Result<Definition, ApiError> {
    let refused = definition.validate().err();
    match refused {
        Some(refused) => Err(ApiError::internal(format!(
            "Invalid prepared query: {refused}"
        ))),
        None => Ok(Definition {
            id: id.to_owned(),
            ..definition
        }),
    }
}

/// The definition that has this id.
fn existing(draft: &mut Draft, id: &str, verb: &str) -> Result<Definition, ApiError> {
    let found = draft.get(&keys::query(id));
    let found = found.and_then(|found| serde_json::from_slice(&found.value).ok());
    found.ok_or_else(|| {
        ApiError::internal(format!("Cannot {verb} non-existent prepared query: '{id}'"))
    })
}

/// Writes a definition and reserves its name.
fn put(
    store: &Store,
    draft: &mut Draft,
    definition: &Definition,
    before: Option<&Definition>,
) -> Result<(), ApiError> {
    let Definition {
        id, name, session, ..
    } = definition;
    if !session.is_empty() {
        let found = store.catalog.read(|index| index.session(session).cloned());
        let found = found.filter(|found| {
            let key = keys::session(&found.region, &found.record.id);
            !found.record.ending && draft.get(&key).is_some()
        });
        let Some(found) = found else {
            return Err(ApiError::internal(format!("invalid session {session:?}")));
        };
        count_lock(draft, &found.region, &found.record.id);
    }
    if is_uuid(name) && draft.get(&keys::query(name)).is_some() && !name.eq_ignore_ascii_case(id) {
        let text = format!("name '{name}' aliases an existing query ID");
        return Err(ApiError::internal(text));
    }
    if let Some(before) = before {
        release_name(draft, before);
    }
    if let Some(key) = name_key(definition) {
        let owner = name_owner(draft, &key).or_else(|| unreserved_owner(store, draft, name));
        if owner.is_some_and(|holder| holder != *id) {
            return Err(ApiError::internal(match name.as_str() {
                "" => "a query template with an empty name already exists".to_owned(),
                name => format!("name '{name}' aliases an existing query name"),
            }));
        }
        draft.put(key, id.clone().into_bytes());
    }
    let value = serde_json::to_vec(definition).unwrap_or_default();
    draft.put(keys::query(id), value);
    Ok(())
}

/// Who holds a name: a key that was left by a query that ended with its session counts for nothing.
fn name_owner(draft: &mut Draft, key: &[u8]) -> Option<String> {
    let found = draft.get(key)?;
    let id = String::from_utf8(found.value.to_vec()).ok()?;
    draft.get(&keys::query(&id)).map(|_| id)
}

/// Who has a name without having reserved it: a query that was written past the API.
fn unreserved_owner(store: &Store, draft: &mut Draft, name: &str) -> Option<String> {
    let found = store.catalog.read(|index| {
        let found = index.queries().by_name(name)?;
        Some(found.definition.id.clone())
    })?;
    draft.get(&keys::query(&found)).map(|_| found)
}

/// Gives a name back, if it is this query's.
fn release_name(draft: &mut Draft, definition: &Definition) {
    let Some(key) = name_key(definition) else {
        return;
    };
    let is_owner = draft
        .get(&key)
        .is_some_and(|found| found.value == definition.id.as_bytes());
    if is_owner {
        draft.delete(&key);
    }
}

/// The key that reserves the name; none for a query that has none.
fn name_key(definition: &Definition) -> Option<Vec<u8>> {
    let named = !definition.name.is_empty() || definition.is_template();
    named.then(|| keys::query_name(&definition.name))
}
