//! Moves the records of format 1 to the current prefix.
//!
//! Each step is one guarded transaction, and the next steps follow from the stored keys alone. So every gateway can
//! run the migration, several can do so at once, and any of them can be killed. A record is written and deleted
//! together, so a record that a client deletes later cannot come back.
//!
//! The values are copied as they are. This module reads the few fields that it needs by their stored names, so that
//! it keeps working when the types of the records change.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use meridian_engine::Level;
use meridian_keyspace::{SharedKeyspace, txn::TXN_OPS_MAX};
use meridian_runtime::Backoff;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    CURRENT, FORMAT_1_KINDS, FORMAT_1_PREFIX, FormatError, KEY, StoredFormat, Version,
    format_1_path,
};
use crate::{
    catalog::Topic,
    draft::{Draft, StoredValue},
    error::{Error, Result},
    keys::{self, TokenSet},
    model::to_json,
    stamp::Stamp,
    store::Store,
};

/// A record needs at most five guards, and the version needs one.
const STEP_RECORDS_MAX: usize = (TXN_OPS_MAX - 1) / 5;

/// A third of etcd's default limit on a request. A larger record is a step by itself.
const STEP_BYTES_MAX: usize = 512 << 10;

const CONCURRENT_STEPS_MAX: usize = 16;
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The pauses after a failure. A conflict usually means that another gateway is doing the work.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

const ANONYMOUS_TOKEN: &str = "acl/token/00000000-0000-0000-0000-000000000002";

/// What a policy, role or prepared query of format 1 gets after its name, if a newer one has that name.
const NAME_SUFFIX: &str = "-format-1";

/// One transaction.
#[derive(Debug)]
pub(super) enum Step {
    /// Records the version 1, and moves what must apply before anything else.
    Begin,
    /// Suspends these tokens of the current format.
    Suspend(Vec<Vec<u8>>),
    /// Moves these keys of format 1.
    Move(Vec<Vec<u8>>),
    /// Records the current version.
    Finish,
}

/// What the migration does next.
#[derive(Debug)]
pub(super) enum Next {
    Nothing,
    /// These gateways still serve format 1. They would lose their ACLs, and end their sessions.
    WaitFor(Vec<String>),
    /// These steps can run in any order.
    Run(Vec<Step>),
}

/// Migrates whenever the replica has keys of format 1, which a restore can bring back at any time. Never returns.
pub(crate) async fn run(store: Arc<Store>) {
    let waiter = store.catalog.waiter([Topic::Format]);
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let report = |problem: Option<String>| {
        let previous = std::mem::replace(&mut *store.migration_problem.lock(), problem.clone());
        if let Some(problem) = problem.filter(|problem| Some(problem) != previous.as_ref()) {
            tracing::warn!("{problem}");
        }
    };
    loop {
        match advance(&store).await {
            Ok(Progress::Done) => {
                report(None);
                waiter.changed().await;
            }
            Ok(Progress::Made) => {
                report(None);
                backoff.reset();
            }
            Ok(Progress::Blocked(gateways)) => {
                report(Some(format!(
                    "The catalog cannot be migrated while these gateways run an older release: {}. Stop or upgrade them",
                    gateways.join(", ")
                )));
                sleep(RETRY_DELAY_MAX / 4).await;
            }
            Err(Error::Conflicts | Error::ReplicaLoading) => backoff.pause().await,
            Err(error) => {
                report(Some(format!(
                    "The catalog cannot be migrated from an older release: {error}. Check that this gateway \
                     reaches the home, and may write {FORMAT_1_PREFIX} and {} there",
                    keys::PREFIX
                )));
                backoff.pause().await;
            }
        }
    }
}

enum Progress {
    Done,
    Made,
    Blocked(Vec<String>),
}

async fn advance(store: &Store) -> Result<Progress> {
    let format = store.catalog.read(|index| index.format);
    if format.first_old.is_none() && format.check() != Err(FormatError::Migrating) {
        return Ok(Progress::Done);
    }
    let keyspace = store.admit_replica(Level::Linearizable).await?.keyspace;
    let format = store.catalog.read(|index| index.format);
    let steps = match next(&keyspace, &format) {
        Next::Nothing => return Ok(Progress::Done),
        Next::WaitFor(gateways) => return Ok(Progress::Blocked(gateways)),
        Next::Run(steps) => steps,
    };
    let commit = |step| commit(store, Arc::clone(&keyspace), step);
    let mut results = stream::iter(steps)
        .map(commit)
        .buffer_unordered(CONCURRENT_STEPS_MAX);
    while let Some(result) = results.next().await {
        result?;
    }
    Ok(Progress::Made)
}

async fn commit(store: &Store, keyspace: Arc<SharedKeyspace>, step: Step) -> Result<()> {
    let mut draft = Draft::new(Arc::clone(&keyspace));
    step.plan(&keyspace, &mut draft)?;
    let (guards, ops) = draft.into_transaction(&store.catalog)?;
    let transaction = store.engine.cluster().transact(&guards, &ops);
    let response = timeout(STEP_TIMEOUT, transaction).await;
    if !response.map_err(|_| Error::TimedOut)??.succeeded {
        return Err(Error::Conflicts);
    }
    match step {
        Step::Begin => tracing::info!("migrating the catalog from format 1"),
        Step::Finish => tracing::info!("catalog migrated to format {CURRENT}"),
        Step::Suspend(_) | Step::Move(_) => {}
    }
    Ok(())
}

pub(super) fn next(keyspace: &Arc<SharedKeyspace>, format: &StoredFormat) -> Next {
    let Ok(version) = format.version.transpose() else {
        return Next::Nothing;
    };
    let mut gateways = Vec::new();
    let announced = old_key("gateway/");
    keys::scan(keyspace, &announced, |record| {
        if !record.fields().lease.is_none() {
            gateways.push(record.key()[announced.len()..].escape_ascii().to_string());
        }
    });
    if !gateways.is_empty() {
        return Next::WaitFor(gateways);
    }
    if version.is_none() && format.began_in_format_1() {
        return Next::Run(vec![Step::Begin]);
    }
    let old = FORMAT_1_KINDS.map(|kind| old_key(&format!("{kind}/")));
    let mut steps = Vec::from_iter(batches(keyspace, &old, |_, _| true).map(Step::Move));
    if let Some(version) = version.filter(|version| version.format < CURRENT) {
        if version.has_two_sets_of_tokens {
            let tokens = [current_key("acl/token/")];
            steps.extend(batches(keyspace, &tokens, needs_confirmation).map(Step::Suspend));
        }
        if steps.is_empty() {
            steps.push(Step::Finish);
        }
    }
    if steps.is_empty() {
        Next::Nothing
    } else {
        Next::Run(steps)
    }
}

/// Groups the keys under `prefixes` whose key and value are `wanted`, so that each group fits into a transaction.
fn batches(
    keyspace: &Arc<SharedKeyspace>,
    prefixes: &[Vec<u8>],
    wanted: fn(&[u8], &[u8]) -> bool,
) -> impl Iterator<Item = Vec<Vec<u8>>> + use<> {
    let mut batches: Vec<Vec<Vec<u8>>> = Vec::new();
    let mut bytes = 0;
    for prefix in prefixes {
        keys::scan(keyspace, prefix, |record| {
            let (key, value) = (record.key(), record.fields().value);
            if !wanted(key, value) {
                return;
            }
            // The key is also in the guards and in the deletion.
            let size = 5 * key.len() + value.len();
            bytes += size;
            match batches.last_mut() {
                Some(last) if last.len() < STEP_RECORDS_MAX && bytes <= STEP_BYTES_MAX => {
                    last.push(key.to_vec());
                }
                Some(_) | None => {
                    batches.push(vec![key.to_vec()]);
                    bytes = size;
                }
            }
        });
    }
    batches.into_iter()
}

impl Step {
    /// Fails with [`Error::Conflicts`] if another gateway has made the step obsolete.
    pub(super) fn plan(&self, keyspace: &SharedKeyspace, draft: &mut Draft) -> Result<()> {
        let stored = draft.get(KEY.as_bytes());
        let version = stored.map(|stored| Version::decode(&stored.value));
        let version = version.transpose()?;
        let migration = version.filter(|version| version.format < CURRENT);
        match (self, migration) {
            (Self::Begin, _) if version.is_none() => begin(keyspace, draft),
            (Self::Move(old), _) => {
                // Tokens that an old gateway has written after the migration were never known to the operator.
                let are_trusted = migration.is_some_and(|version| !version.has_two_sets_of_tokens);
                for key in old {
                    move_record(draft, key, are_trusted);
                }
            }
            (Self::Suspend(tokens), Some(_)) => {
                for key in tokens {
                    suspend(draft, key);
                }
            }
            (Self::Finish, Some(migration)) => finish(draft, migration)?,
            (Self::Begin | Self::Suspend(_) | Self::Finish, _) => return Err(Error::Conflicts),
        }
        Ok(())
    }
}

/// If format 2 was served without the ACLs of format 1, anyone could bootstrap a second time. No record shows who
/// has created a token since, or whether an older token was created again and then deleted. So if both formats
/// have had tokens, the operator must confirm those of both.
fn begin(keyspace: &SharedKeyspace, draft: &mut Draft) {
    let mut has_had_tokens = |key: fn(&str) -> Vec<u8>| {
        draft.exists(&key("acl/bootstrap")) || keys::count(keyspace, &key("acl/token/")) > 0
    };
    let has_two_sets_of_tokens = has_had_tokens(old_key) && has_had_tokens(current_key);
    if has_two_sets_of_tokens {
        suspend(draft, &current_key(ANONYMOUS_TOKEN));
    }
    // The first two close the gateways that serve format 2 already. The anonymous token cannot wait for a
    // confirmation, because its rules may deny what the default policy allows.
    for path in ["acl/settings", "acl/bootstrap", ANONYMOUS_TOKEN] {
        move_record(draft, &old_key(path), true);
    }
    let version = Version {
        format: 1,
        has_two_sets_of_tokens,
    };
    draft.put_json(KEY.into(), &version);
}

fn finish(draft: &mut Draft, migration: Version) -> Result<()> {
    let mut is_done = FORMAT_1_KINDS
        .iter()
        .all(|kind| draft.list(&old_key(&format!("{kind}/"))).is_empty());
    if migration.has_two_sets_of_tokens {
        let tokens = draft.list(&current_key("acl/token/"));
        is_done &= !tokens
            .iter()
            .any(|(key, token)| needs_confirmation(key, &token.value));
    }
    if !is_done {
        return Err(Error::Conflicts);
    }
    draft.put_json(KEY.into(), &json!({ "format": CURRENT }));
    Ok(())
}

/// Only an operator can create a login, and [`begin`] has dealt with the anonymous token.
fn needs_confirmation(key: &[u8], token: &[u8]) -> bool {
    let is_login =
        serde_json::from_slice(token).is_ok_and(|token: Value| token["Login"].is_object());
    !is_login && key != current_key(ANONYMOUS_TOKEN)
}

fn suspend(draft: &mut Draft, key: &[u8]) {
    if let Some(token) = draft.get(key) {
        let id = &key[current_key("acl/token/").len()..];
        draft.put_verbatim(keys::unconfirmed_token(TokenSet::Second, id), token.value);
        draft.delete(key);
    }
}

/// Deletes a key of format 1, and stores its value under the current prefix unless a newer record is there.
fn move_record(draft: &mut Draft, key: &[u8], are_tokens_trusted: bool) {
    let (Some(path), Some(StoredValue { value, .. })) = (format_1_path(key), draft.get(key)) else {
        return;
    };
    draft.delete(key);
    let target = [keys::PREFIX.as_bytes(), path].concat();
    // These were on the leases of gateways that have stopped, or ordered the changes in their memory.
    if matches!(keys::kind(&target), b"gateway" | b"heard" | b"removed") {
        return;
    }
    if let Some(id) = path.strip_prefix(b"acl/token/")
        && !are_tokens_trusted
    {
        return draft.put_verbatim(keys::unconfirmed_token(TokenSet::First, id), value);
    }
    let current = draft.get(&target);
    let value = if keys::is_catalog_record(&target) {
        let removal = draft.get(&keys::removed(&target));
        let newest = current
            .iter()
            .chain(&removal)
            .map(|record| record.stamp)
            .max();
        let is_newest = Some(Stamp::of(&value)) > newest;
        (is_newest && !has_lost_its_parent(draft, &target, &value)).then_some(value)
    } else if let Some(current) = current {
        (path == b"acl/settings").then(|| stricter_settings(&value, &current.value).into())
    } else {
        Some(rename_if_taken(draft, &target, &value).map_or(value, Into::into))
    };
    if let Some(value) = value {
        draft.put_verbatim(target, value);
    }
}

/// Settings that cannot be read count as those that deny by default.
fn stricter_settings(old: &[u8], current: &[u8]) -> Vec<u8> {
    let both: [Value; 2] =
        [old, current].map(|value| serde_json::from_slice(value).unwrap_or_default());
    to_json(&json!({
        "AllowsByDefault": both.iter().all(|settings| settings["AllowsByDefault"] == true),
        "ChecksKeyLists": both.iter().any(|settings| settings["ChecksKeyLists"] == true),
    }))
}

/// Whether the node or the service that a record belongs to was removed after the record was written.
fn has_lost_its_parent(draft: &mut Draft, key: &[u8], value: &[u8]) -> bool {
    let names = keys::names(key).unwrap_or_default();
    let [region, node, ..] = &names[..] else {
        return false;
    };
    let (region, node) = (region.as_str(), node.as_str());
    let record: Value = serde_json::from_slice(value).unwrap_or_default();
    let service = record["ServiceID"]
        .as_str()
        .map(|id| keys::service(region, node, id));
    let mut parents = service.into_iter().chain([keys::node(region, node)]);
    parents.any(|parent| {
        let removal = draft.get(&keys::removed(&parent));
        removal.is_some_and(|removal| removal.stamp > Stamp::of(value))
    })
}

/// Returns a policy, role or prepared query under another name, if another one has its name. Its id stays, by which
/// tokens link to it and clients can execute it.
fn rename_if_taken(draft: &mut Draft, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let names = keys::names(key)?;
    let names: Vec<_> = names.iter().map(keys::Lowercase::as_str).collect();
    // The key that reserves a name has the id of its owner: for an ACL record in JSON, and for a query as it is.
    let (id, owner) = match (keys::kind(key), &names[..]) {
        (b"acl", ["policy" | "role", id]) => (id, to_json(id)),
        (b"query", [.., id]) => (id, id.as_bytes().to_vec()),
        _ => return None,
    };
    let reservation = |name: &str| match (keys::kind(key), &names[..]) {
        (b"acl", [kind, _]) => keys::acl_name(kind, &name.to_lowercase()),
        (_, [region, _]) => keys::query_name(Some(region), name),
        _ => keys::query_name(None, name),
    };
    let mut record: Value = serde_json::from_slice(value).ok()?;
    let name = record["Name"].as_str().filter(|name| !name.is_empty())?;
    let mut is_free = |name: &str| {
        let reserved = draft.get(&reservation(name));
        reserved.is_none_or(|reserved| reserved.value == owner)
    };
    if is_free(name) {
        return None;
    }
    let mut name = [name, NAME_SUFFIX].concat();
    if !is_free(&name) {
        name = format!("{name}-{id}");
    }
    draft.put_verbatim(reservation(&name), owner.into());
    record["Name"] = name.into();
    Some(to_json(&record))
}

fn old_key(path: &str) -> Vec<u8> {
    [FORMAT_1_PREFIX, path].concat().into()
}

fn current_key(path: &str) -> Vec<u8> {
    [keys::PREFIX, path].concat().into()
}
