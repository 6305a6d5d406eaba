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
    door::Door,
    http::{Answer, Ask, Refusal, Shown, read},
    query::{Definition, Prepared, is_uuid},
};

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    // Queries are of all regions; a region that is not known is a mistake all the same.
    door.region(ask)?;
    if let Some(name) = rest.strip_suffix("/execute") {
        return execute::execute(door, ask, name).await;
    }
    if let Some(name) = rest.strip_suffix("/explain") {
        return execute::explain(door, ask, name).await;
    }
    match (&ask.method, rest) {
        (&Method::POST, _) => write::create(door, ask).await,
        (&Method::PUT, id) => write::update(door, ask, id).await,
        (&Method::DELETE, id) => write::delete(door, id).await,
        (_, "") => list(door, ask).await,
        (_, id) => get(door, ask, id).await,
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

async fn list(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let look = |index: &Index, _: &_| {
        let all: Vec<_> = index.queries().all().cloned().collect();
        Ok(Shown::at(index.queries_index(), all))
    };
    read(door, ask, Topic::Queries, look, |all| {
        let entries = all.iter().map(|one| Entry::of(one, &one.definition));
        Ok(Answer::json(&entries.collect::<Vec<_>>()))
    })
    .await
}

async fn get(door: &Door, ask: &Ask, id: &str) -> Result<Answer, Refusal> {
    if !is_uuid(id) {
        return Err(Refusal::internal(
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
    read(door, ask, Topic::Queries, look, |one| match one {
        Some(one) => Ok(Answer::json(&[Entry::of(&one, &one.definition)])),
        None => Ok(Answer::text(StatusCode::NOT_FOUND, "Query not found")),
    })
    .await
}
