//! `/v1/query*`: prepared queries, written, read, explained and executed.
//!
//! Invariant: an execution is answered from the replica as it is, unless `consistent` asks for more: it
//! never waits for a region. Statuses and texts are Consul's.

mod execute;
mod write;

use http::{Method, StatusCode};
use serde::Serialize;

use crate::{
    catalog::{Index, Topic},
    door::Store,
    http::{Response, Request, ApiError, Shown, read},
    query::{Definition, Prepared, is_uuid},
};

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    // Queries are of all regions; a region that is not known is a mistake all the same.
    store.request_region(request)?;
    if let Some(name) = rest.strip_suffix("/execute") {
        return execute::execute(store, request, name).await;
    }
    if let Some(name) = rest.strip_suffix("/explain") {
        return execute::explain(store, request, name).await;
    }
    match (&request.method, rest) {
        (&Method::POST, _) => write::create(store, request).await,
        (&Method::PUT, id) => write::update(store, request, id).await,
        (&Method::DELETE, id) => write::delete(store, id).await,
        (_, "") => list(store, request).await,
        (_, id) => get(store, request, id).await,
    }
}

/// A definition as it is shown.
#[derive(Serialize)]
struct Entry<'a> {
    #[serde(flatten)]
    definition: &'a Definition,
    #[serde(rename = "CreateIndex")]
    create: u64,
    #[serde(rename = "ModifyIndex")]
    modify: u64,
}

impl<'a> Entry<'a> {
    fn of(prepared: &'a Prepared, definition: &'a Definition) -> Self {
        Self {
            definition,
            create: prepared.indexes.create,
            modify: prepared.indexes.modify,
        }
    }
}

async fn list(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let look = |index: &Index, _: &_| {
        let all: Vec<_> = index.queries().all().cloned().collect();
        Ok(Shown::at(index.queries_index(), all))
    };
    read(store, request, Topic::Queries, look, |all| {
        let entries = all.iter().map(|one| Entry::of(one, &one.definition));
        Ok(Response::json(&entries.collect::<Vec<_>>()))
    })
    .await
}

async fn get(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    if !is_uuid(id) {
        return Err(ApiError::internal(
            "failed prepared query lookup: index error: UUID must be 36 characters",
        ));
    }
    let look = |index: &Index, _: &_| {
        let one = index.queries().by_id(id).cloned();
        Ok(Shown {
            index: index.queries_index(),
            found: one.is_some(),
            what: one,
        })
    };
    read(store, request, Topic::Queries, look, |one| match one {
        Some(one) => Ok(Response::json(&[Entry::of(&one, &one.definition)])),
        None => Ok(Response::text(StatusCode::NOT_FOUND, "Query not found")),
    })
    .await
}
