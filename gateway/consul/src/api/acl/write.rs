//! The writes under `/v1/acl/`.

use std::time::UNIX_EPOCH;

use meridian_engine::Level;
use meridian_keyspace::LeaseId;
use meridian_runtime::limits;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{
    identities::Identities,
    json::{HIDDEN, render},
};
use crate::{
    acl::{self, AclEntry, AclRecord, Kind, MANAGEMENT_ID, Resource},
    api::{request::ApiRequest, response::Response},
    decode::Mode,
    draft::Draft,
    error::{Result, api_error, ensure},
    go, keys,
    model::{Indexes, is_uuid, or_default, random_uuid, to_json},
    policy,
    records::Records,
};

/// Ids with this prefix are built in.
const RESERVED_IDS: &str = "00000000-0000-0000-0000-0000000000";

/// How many expired tokens each write of a token deletes. More than one, so that they cannot pile up.
const SWEEP_MAX: usize = 4;

const IDENTITIES_MAX: usize = 1024;

/// The body of any ACL write.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Input {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    #[serde(rename = "SecretID")]
    secret_id: String,
    bootstrap_secret: String,
    name: String,
    description: String,
    rules: String,
    datacenters: Vec<String>,
    policies: Vec<Link>,
    roles: Vec<Link>,
    local: bool,
    auth_method: String,
    expiration_time: String,
    #[serde(rename = "ExpirationTTL", with = "go::nanos")]
    expiration_ttl: i64,
    // "*" receives all other fields: see `decode::EMBEDDED`.
    #[serde(rename = "*")]
    identities: Identities,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Link {
    #[serde(rename = "ID")]
    id: String,
    name: String,
}

impl Input {
    fn of(request: &ApiRequest) -> Result<Self> {
        match request.body.trim_ascii() {
            [] => Ok(Self::default()),
            _ => request.json(Mode::Strict),
        }
    }

    /// Validates the fields that do not depend on an earlier version of the record.
    fn to_record(&self, request: &ApiRequest, kind: Kind, id: &str) -> Result<AclRecord> {
        let mut record = AclRecord {
            id: id.to_owned(),
            description: self.description.clone(),
            ..AclRecord::default()
        };
        if kind == Kind::Policy {
            let mut rules = policy::parse(&self.rules)
                .map_err(|error| api_error!("Failed to parse ACL rules: {error}"))?;
            rules.datacenters.clone_from(&self.datacenters);
            (record.text, record.rules) = (self.rules.clone(), vec![rules]);
        } else {
            ensure!(
                self.rules.is_empty(),
                "Rules cannot be specified for this {}; link a policy",
                kind.as_str()
            );
            ensure!(
                self.identities.count() <= IDENTITIES_MAX,
                "A {} can have at most {IDENTITIES_MAX} identities",
                kind.as_str()
            );
            (record.rules, record.identities) = self.identities.compile()?;
            record.policies = resolve(request, Kind::Policy, &self.policies)?;
        }
        if kind == Kind::Token {
            ensure!(
                self.auth_method.is_empty(),
                "AuthMethod is not supported: Meridian has no auth methods. Remove that field"
            );
            record.roles = resolve(request, Kind::Role, &self.roles)?;
            record.local_to = if self.local {
                Some(request.region()?)
            } else {
                None
            };
            (record.name, record.created) = (self.secret_id.clone(), acl::now());
            record.expires = self.expiration(record.created)?;
            return Ok(record);
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        let parts = if kind == Kind::Policy { 2 } else { 1 };
        let is_valid = self
            .name
            .splitn(parts, '/')
            .all(|part| !part.is_empty() && part.chars().all(is_allowed));
        let is_reserved =
            self.name.to_lowercase().starts_with("builtin/") && kind.built_in(id).is_none();
        ensure!(
            is_valid && self.name.len() <= 256 && !is_reserved,
            "Invalid {kind:?}: invalid Name. Only alphanumeric characters, '-' and '_' are allowed"
        );
        Ok(AclRecord {
            name: self.name.clone(),
            ..record
        })
    }

    fn expiration(&self, now: u64) -> Result<Option<u64>> {
        // Go encodes a time that is not set as the year 1.
        let time = Some(&self.expiration_time)
            .filter(|time| !time.is_empty() && !time.starts_with("0001-"));
        match (time, self.expiration_ttl) {
            (None, 0) => Ok(None),
            (None, ttl @ 1..) => Ok(Some(now.saturating_add(ttl as u64))),
            (None, _) => Err(api_error!("Token Expiration TTL should be > 0")),
            (Some(time), 0) => parse_time(time).map(Some).ok_or_else(|| {
                api_error!(
                    BAD_REQUEST,
                    "ExpirationTime {time:?} is not an RFC 3339 time"
                )
            }),
            (Some(_), _) => Err(api_error!(
                "Token Expiration TTL and Expiration Time cannot both be set"
            )),
        }
    }
}

/// Creates a record, or replaces the one whose id is in the path.
pub(in crate::api) async fn put(request: &ApiRequest, kind: Kind) -> Result<Response> {
    let input = Input::of(request)?;
    let is_new = request.name.is_empty();
    let word = kind.as_str();
    let given = if kind == Kind::Token {
        &input.accessor_id
    } else {
        &input.id
    };
    let id = or_default(&request.name, or_default(given, &random_uuid())).to_lowercase();
    ensure!(
        given.is_empty() || given.to_lowercase() == id,
        BAD_REQUEST,
        "{kind:?} ID in URL and payload do not match"
    );
    ensure!(
        !is_new || kind == Kind::Token || given.is_empty(),
        BAD_REQUEST,
        "Cannot specify the ID when creating a new {word}"
    );
    ensure!(is_uuid(&id), "Invalid {kind:?}: its ID is not a valid UUID");
    ensure!(
        !is_new || !id.starts_with(RESERVED_IDS),
        "Invalid Token: UUIDs with the prefix {RESERVED_IDS:?} are reserved"
    );
    catch_up(request).await?;
    limits::expect_long_work().await;
    let record = input.to_record(request, kind, &id)?;
    require_scope(request, &record)?;
    let build = |_: &mut Draft, old: Option<&AclRecord>| match (old, is_new) {
        (None, true) if kind == Kind::Token => new_token(record.clone()),
        (None, true) => Ok(record.clone()),
        (Some(old), false) => {
            require_scope(request, old).and_then(|()| updated(kind, old, record.clone()))
        }
        (None, false) => Err(api_error!("Cannot find {word} {id:?}")),
        (Some(_), true) => Err(api_error!("Invalid Token: AccessorID is already in use")),
    };
    Ok(Response::json(&save(request, kind, &id, build).await?))
}

fn new_token(mut token: AclRecord) -> Result<AclRecord> {
    token.name = or_default(&token.name, &random_uuid()).to_owned();
    let is_valid = token.name != HIDDEN
        && token.name.len() <= 256
        && token.name.bytes().all(|byte| byte.is_ascii_graphic());
    ensure!(is_valid, "Invalid Token: SecretID is not a valid UUID");
    ensure!(
        token.expires.is_none_or(|at| at > token.created),
        "ExpirationTime cannot be before CreateTime"
    );
    Ok(token)
}

/// Returns the new version of a record, with the fields that cannot change.
fn updated(kind: Kind, old: &AclRecord, new: AclRecord) -> Result<AclRecord> {
    if kind == Kind::Token {
        // The list of logins must keep showing the rights that each password has.
        ensure!(
            old.login.is_none(),
            "Token {} is a login, which cannot be changed; delete it and create another",
            old.id
        );
        ensure!(
            ["", HIDDEN, &old.name].contains(&new.name.as_str()),
            "Changing a tokens SecretID is not permitted"
        );
        ensure!(
            new.local_to.is_some() == old.local_to.is_some(),
            "cannot toggle local mode of {}",
            old.id
        );
        ensure!(
            new.expires.is_none() || new.expires == old.expires,
            "Cannot change expiration time of {}",
            old.id
        );
        let AclRecord {
            name,
            local_to,
            created,
            expires,
            ..
        } = old.clone();
        return Ok(AclRecord {
            name,
            local_to,
            created,
            expires,
            ..new
        });
    }
    let is_unchanged =
        new.text == old.text && new.rules.iter().all(|rules| rules.datacenters.is_empty());
    ensure!(
        kind.built_in(&old.id).is_none() || is_unchanged,
        "Changing the Rules or Datacenters of the builtin {} policy is not permitted",
        old.name
    );
    Ok(new)
}

pub(in crate::api) async fn clone_token(request: &ApiRequest) -> Result<Response> {
    let input = Input::of(request)?;
    let id = random_uuid();
    catch_up(request).await?;
    let source = request.store.catalog.read(|index| {
        Records::of(index)
            .acls
            .get(Kind::Token, &request.name.to_lowercase())
            .cloned()
    });
    let source = &source
        .ok_or_else(|| api_error!(FORBIDDEN, "token does not exist: ACL not found"))?
        .record;
    require_scope(request, source)?;
    let description = or_default(&input.description, &source.description).to_owned();
    let token = AclRecord {
        id: id.clone(),
        name: random_uuid(),
        description,
        created: acl::now(),
        login: None,
        ..source.clone()
    };
    Ok(Response::json(
        &save(request, Kind::Token, &id, |_, _| Ok(token.clone())).await?,
    ))
}

/// Creates the first management token.
pub(in crate::api) async fn bootstrap(request: &ApiRequest) -> Result<Response> {
    let id = random_uuid();
    let secret = or_default(&Input::of(request)?.bootstrap_secret, &random_uuid()).to_owned();
    ensure!(
        is_uuid(&secret),
        "Invalid Token: BootstrapSecret is not a valid UUID"
    );
    let build = |draft: &mut Draft, _: Option<&AclRecord>| {
        let marker = draft.get(&keys::acl(&["bootstrap"]));
        ensure!(
            marker.is_none() && request.settings.acl.tokens.is_empty(),
            FORBIDDEN,
            "Permission denied: ACL bootstrap no longer allowed (reset index: {})",
            marker.map_or(0, |marker| marker.indexes.create)
        );
        Ok(AclRecord {
            id: id.clone(),
            name: secret.clone(),
            description: "Bootstrap Token (Global Management)".to_owned(),
            policies: vec![MANAGEMENT_ID.to_owned()],
            created: acl::now(),
            ..AclRecord::default()
        })
    };
    let mut body = save(request, Kind::Token, &id, build).await?;
    body.insert("ID".to_owned(), secret.into());
    Ok(Response::json(&body))
}

pub(in crate::api) async fn delete(request: &ApiRequest, kind: Kind) -> Result<Response> {
    let word = kind.as_str();
    let id = request.required_name("ID")?.to_lowercase();
    ensure!(
        kind.built_in(&id).is_none(),
        "Delete operation not permitted on a builtin {word}"
    );
    catch_up(request).await?;
    let plan = |draft: &mut Draft| {
        if let Some(old) = draft.get_json::<AclRecord>(&keys::acl(&[word, id.as_str()])) {
            require_scope(request, &old)?;
        }
        ensure!(
            remove(draft, kind, &id),
            NOT_FOUND,
            "Cannot find {word} to delete"
        );
        Ok(Response::json(&true))
    };
    request.store.write(request, plan).await
}

/// Deletes the shared settings. Gateways whose configuration enables ACLs store theirs again.
pub(in crate::api) async fn delete_settings(request: &ApiRequest) -> Result<Response> {
    catch_up(request).await?;
    request
        .permissions()
        .require_everywhere(Resource::Acl, "")?;
    let plan = |draft: &mut Draft| Ok(Response::json(&draft.delete(&keys::acl(&["settings"]))));
    request.store.write(request, plan).await
}

/// Waits for all earlier changes of ACLs, so that links resolve and a revoked token cannot create another.
async fn catch_up(request: &ApiRequest) -> Result<()> {
    request.store.admit(Level::Linearizable).await?;
    request.permissions().require_write(Resource::Acl, "")
}

/// Requires `acl:write` wherever a record applies: in all datacenters, unless it is a local token of the request's.
fn require_scope(request: &ApiRequest, record: &AclRecord) -> Result<()> {
    let permissions = request.permissions();
    if record.local_to == Some(request.region()?) {
        permissions.require_write(Resource::Acl, "")
    } else {
        permissions.require_everywhere(Resource::Acl, "")
    }
}

/// Writes the record that `build` makes from its current version, and returns it as a response body.
async fn save(
    request: &ApiRequest,
    kind: Kind,
    id: &str,
    build: impl Fn(&mut Draft, Option<&AclRecord>) -> Result<AclRecord>,
) -> Result<Map<String, Value>> {
    let store = &request.store;
    let key = keys::acl(&[kind.as_str(), id]);
    let plan = |draft: &mut Draft| {
        if kind == Kind::Token {
            for expired in store.catalog.read(|index| {
                Records::of(index)
                    .acls
                    .expired()
                    .take(SWEEP_MAX)
                    .cloned()
                    .collect::<Vec<_>>()
            }) {
                remove(draft, kind, &expired);
            }
        }
        let stored = draft.get(&key);
        let old = stored
            .as_ref()
            .and_then(|stored| stored.decode())
            .or_else(|| kind.built_in(id));
        let record = build(draft, old.as_ref())?;
        // The reservation decides between concurrent writes. Built-in records have none.
        let reservation = name_key(kind, &record.name);
        let reserved = draft
            .get_json::<String>(&reservation)
            .filter(|owner| draft.exists(&keys::acl(&[kind.as_str(), owner])));
        let indexed = store.catalog.read(|index| {
            Some(
                Records::of(index)
                    .acls
                    .named(kind, &record.name)?
                    .record
                    .id
                    .clone(),
            )
        });
        if reserved.iter().chain(&indexed).any(|owner| owner != id) {
            ensure!(
                kind != Kind::Token,
                "Invalid Token: SecretID is already in use"
            );
            return Err(api_error!(
                "Invalid {kind:?}: A {kind:?} with Name {:?} already exists",
                record.name
            ));
        }
        if let Some(previous) = old
            .map(|old| name_key(kind, &old.name))
            .filter(|previous| *previous != reservation)
        {
            draft.delete(&previous);
        }
        draft.put_json(reservation, &id);
        draft.put_json(keys::acl(&["bootstrap"]), &true);
        draft.put_leased(key.clone(), to_json(&record), LeaseId::NONE);
        Ok((record, stored.map(|stored| stored.indexes.create)))
    };
    let ((record, created), modify) = store.write_with_revision(request, plan).await?;
    let indexes = Indexes {
        create: created.unwrap_or(modify),
        modify,
    };
    Ok(render(store, kind, &AclEntry { record, indexes }, true))
}

/// Deletes a record and frees its name. Returns whether it existed.
pub(crate) fn remove(draft: &mut Draft, kind: Kind, id: &str) -> bool {
    let key = keys::acl(&[kind.as_str(), id]);
    if let Some(record) = draft.get_json::<AclRecord>(&key) {
        draft.delete(&name_key(kind, &record.name));
    }
    draft.delete(&key)
}

/// Returns the key that reserves a name.
pub(crate) fn name_key(kind: Kind, name: &str) -> Vec<u8> {
    keys::acl_name(kind.as_str(), &kind.normalize(name))
}

/// Returns the distinct ids of the linked records.
fn resolve(request: &ApiRequest, kind: Kind, links: &[Link]) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for Link { id, name } in links {
        let found = request.store.catalog.read(|index| {
            if id.is_empty() {
                Records::of(index).acls.named(kind, name).cloned()
            } else {
                Records::of(index)
                    .acls
                    .get(kind, &id.to_lowercase())
                    .cloned()
            }
        });
        let (field, value) = if id.is_empty() {
            ("name", name)
        } else {
            ("ID", id)
        };
        let found = found
            .ok_or_else(|| api_error!("No such ACL {} with {field} {value:?}", kind.as_str()))?;
        if !ids.contains(&found.record.id) {
            ids.push(found.record.id.clone());
        }
    }
    Ok(ids)
}

/// Parses an RFC 3339 time into nanoseconds of Unix time. Go clients send their local offset.
fn parse_time(text: &str) -> Option<u64> {
    let (local, offset) = match text.strip_suffix('Z') {
        Some(local) => (local, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub(6)?)?,
    };
    let offset = go::parse_duration(&format!("{}m", offset.replace(':', "h"))).ok()?;
    let local = humantime::parse_rfc3339_weak(local)
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?;
    u64::try_from(local.as_nanos())
        .ok()?
        .checked_add_signed(offset.checked_neg()?)
}
