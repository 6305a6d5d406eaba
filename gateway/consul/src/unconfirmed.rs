//! The ACL tokens that a migration has suspended until an operator confirms them (decision 0057).
//!
//! **The caller must have checked that an operator asks.**

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use meridian_catalog::permissions::UnconfirmedToken;
use meridian_engine::Level;
use meridian_keyspace::{LeaseId, txn::TXN_OPS_MAX};

use crate::{
    acl::{AclRecord, Acls, Kind},
    api::acl::write::name_key,
    draft::Draft,
    keys,
    logins::Operator,
    model::to_json,
    records::Records,
    store::Store,
};

/// A token needs four guards.
const BATCH_TOKENS_MAX: usize = TXN_OPS_MAX / 4;

/// A third of etcd's default limit on a request.
const BATCH_BYTES_MAX: usize = 512 << 10;

struct Suspended {
    /// `SET.ACCESSOR`.
    name: String,
    key: Vec<u8>,
    bytes: usize,
    record: AclRecord,
}

/// Returns all suspended tokens, without their secrets.
pub async fn list(store: &Store) -> Result<Vec<UnconfirmedToken>> {
    let tokens = read(store).await?;
    let describe = |token: &Suspended| {
        let record = &token.record;
        let created = UNIX_EPOCH + Duration::from_nanos(record.created);
        UnconfirmedToken {
            name: token.name.clone(),
            description: record.description.clone(),
            created: humantime::format_rfc3339_seconds(created).to_string(),
            rights: store
                .catalog
                .read(|index| rights(&Records::of(index).acls, record)),
        }
    };
    Ok(tokens.iter().map(describe).collect())
}

/// Makes the selected tokens work. Returns how many do, and the names of those that stay suspended because a working
/// token has the same accessor id or secret.
pub async fn accept(store: &Store, selected: &[String]) -> Result<(usize, Vec<String>)> {
    let tokens = select(store, selected).await?;
    let mut conflicts = Vec::new();
    for batch in batches(&tokens) {
        let plan = |draft: &mut Draft| {
            let refused = batch.iter().filter(|token| !activate(draft, token));
            Ok(refused.map(|token| token.name.clone()).collect::<Vec<_>>())
        };
        conflicts.extend(store.write(&Operator, plan).await?);
    }
    Ok((tokens.len() - conflicts.len(), conflicts))
}

/// Deletes the selected tokens, and returns their number.
pub async fn reject(store: &Store, selected: &[String]) -> Result<usize> {
    let tokens = select(store, selected).await?;
    for batch in batches(&tokens) {
        let plan = |draft: &mut Draft| {
            for token in batch {
                draft.delete(&token.key);
                if !is_secret_in_use(draft, &token.record) {
                    draft.delete(&name_key(Kind::Token, &token.record.name));
                }
            }
            Ok(())
        };
        store.write(&Operator, plan).await?;
    }
    Ok(tokens.len())
}

/// Returns false if a working token is in the way.
fn activate(draft: &mut Draft, token: &Suspended) -> bool {
    // Read again, because another operator may have rejected it.
    let Some(record) = draft.get_json::<AclRecord>(&token.key) else {
        return false;
    };
    let key = keys::acl(&[Kind::Token.as_str(), &record.id]);
    // The anonymous token cannot be deleted to make room.
    let is_built_in = Kind::Token.built_in(&record.id).is_some();
    if !is_built_in && (draft.exists(&key) || is_secret_in_use(draft, &record)) {
        return false;
    }
    draft.put_json(name_key(Kind::Token, &record.name), &record.id);
    draft.put_leased(key, to_json(&record), LeaseId::NONE);
    draft.delete(&token.key)
}

fn is_secret_in_use(draft: &mut Draft, token: &AclRecord) -> bool {
    let owner = draft.get_json::<String>(&name_key(Kind::Token, &token.name));
    let owner = owner.and_then(|id| draft.get_json(&keys::acl(&[Kind::Token.as_str(), &id])));
    owner.is_some_and(|owner: AclRecord| owner.name == token.name)
}

/// Returns the tokens that have one of these names, or are in one of these sets.
async fn select(store: &Store, selected: &[String]) -> Result<Vec<Suspended>> {
    let matches = |token: &Suspended, wanted: &String| {
        token.name == *wanted || token.name.split('.').next() == Some(wanted)
    };
    let mut tokens = read(store).await?;
    for wanted in selected {
        ensure!(
            tokens.iter().any(|token| matches(token, wanted)),
            "no suspended token has the name or the set {wanted}; take one from the list"
        );
    }
    tokens.retain(|token| selected.iter().any(|wanted| matches(token, wanted)));
    Ok(tokens)
}

async fn read(store: &Store) -> Result<Vec<Suspended>> {
    let keyspace = store.admit(Level::Linearizable).await?.keyspace;
    let mut tokens = Vec::new();
    keys::scan(&keyspace, keys::UNCONFIRMED.as_bytes(), |stored| {
        let (key, value) = (stored.key(), stored.fields().value);
        tokens.push(Suspended {
            name: key[keys::UNCONFIRMED.len()..].escape_ascii().to_string(),
            key: key.to_vec(),
            bytes: value.len(),
            // An invalid record is listed, so that it can be rejected.
            record: serde_json::from_slice(value).unwrap_or_default(),
        });
    });
    Ok(tokens)
}

fn batches(tokens: &[Suspended]) -> impl Iterator<Item = &[Suspended]> {
    let is_small = |token: &Suspended| token.bytes <= BATCH_BYTES_MAX / BATCH_TOKENS_MAX;
    tokens
        .chunk_by(move |left, right| is_small(left) && is_small(right))
        .flat_map(|small| small.chunks(BATCH_TOKENS_MAX))
}

/// Names the roles of a token, its policies with those of the roles, and its identities.
fn rights(acls: &Acls, token: &AclRecord) -> Vec<String> {
    let [roles, policies] = acls.linked(token);
    let linked = [("role", roles), ("policy", policies)];
    let names = linked.iter().flat_map(|(kind, entries)| {
        (entries.iter()).map(move |entry| format!("{kind} {}", entry.record.name))
    });
    let identities = token.identities.iter();
    names
        .chain(identities.map(|(kind, list)| format!("{kind} {list}")))
        .collect()
}
