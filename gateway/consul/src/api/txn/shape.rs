//! What a transaction answers.

use serde_json::{Value, json};

use super::{Problem, Ran};
use crate::{
    api::kv::Pair,
    model::{
        Check, Indexes, Node, Service,
        wire::{CheckJson, NodeJson, ServiceJson},
    },
    write::StoredValue,
};

/// The answer to one that changes nothing.
pub(super) fn failure(problems: &[Problem]) -> Value {
    json!({"Results": null, "Errors": problems})
}

/// The answer to one that is made.
pub(super) fn success(results: &[Ran], revision: u64, region: &str) -> Value {
    let shown: Vec<Value> = results
        .iter()
        .map(|result| shown(result, revision, region))
        .collect();
    json!({"Results": shown, "Errors": null})
}

fn shown(result: &Ran, revision: u64, region: &str) -> Value {
    let indexes = |found: &StoredValue| Indexes {
        create: if found.create == 0 {
            revision
        } else {
            found.create
        },
        modify: if found.modify == 0 {
            revision
        } else {
            found.modify
        },
    };
    match result {
        Ran::Pair(key, found, true) => json!({"KV": Pair::of(key, found).made_at(revision)}),
        Ran::Pair(key, found, false) => json!({"KV": Pair::bare(key, found).made_at(revision)}),
        Ran::Node(record, found) => {
            let node = Node {
                region: region.to_owned(),
                record: record.clone(),
                indexes: indexes(found),
            };
            json!({"Node": NodeJson::new(&node)})
        }
        Ran::Service(record, found) => {
            let service = Service {
                region: region.to_owned(),
                record: (**record).clone(),
                indexes: indexes(found),
            };
            json!({"Service": ServiceJson::new(&service)})
        }
        Ran::Check(record, found) => {
            let check = Check {
                region: region.to_owned(),
                record: (**record).clone(),
                indexes: indexes(found),
            };
            let mut shown = json!({"Check": CheckJson::new(&check)});
            if check.record.service_tags.is_none() {
                // An empty list elsewhere, but not here.
                shown["Check"]["ServiceTags"] = Value::Null;
            }
            shown
        }
    }
}
