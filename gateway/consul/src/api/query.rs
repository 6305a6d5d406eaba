//! `/v1/query*`: prepared queries. Each belongs to a datacenter, or is global.

use std::sync::Arc;

use meridian_catalog::owners::has_shared_nodes;
use meridian_engine::{Level, View};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    blocking::{ReadOptions, read, read_optional},
    permissions::Permissions,
    request::ApiRequest,
    response::{Response, append_array},
};
use crate::{
    acl::{Access, Resource},
    catalog::{Catalog, CatalogIndex, Topic, Waiter},
    decode::Mode,
    draft::Draft,
    error::{Result, api_error, ensure},
    go,
    json::instance_json,
    keys::{self, Lowercase},
    lookup::{self, QueryOptions, QueryResult, StaleOutcome},
    model::{is_uuid, or_default, random_uuid, to_json},
    query::{Definition, PreparedQuery, ResolveError, ResolvedQuery},
    sessions,
    store::Store,
};

/// The bounds on unnamed queries for a token without `query:write`: their number in a scope, and the size of each.
const UNNAMED_MAX: usize = 1024;
const UNNAMED_BYTES_MAX: usize = 4096;

pub(super) async fn list(request: &ApiRequest) -> Result<Response> {
    let region = request.region()?;
    let query = |index: &CatalogIndex| {
        (
            index
                .queries
                .visible_in(&region)
                .flat_map(|set| set.all().cloned())
                .collect::<Vec<_>>(),
            index.queries_index,
        )
    };
    read(request, Topic::Queries, query, |queries| {
        let permissions = request.permissions();
        let is_manager = permissions.is_manager();
        // The id of an unnamed query is its only protection.
        let is_visible = |query: &&Arc<PreparedQuery>| {
            is_manager
                || acl_name(&query.definition)
                    .is_some_and(|name| permissions.shows(Resource::Query, name))
        };
        Response::list(
            queries
                .iter()
                .filter(is_visible)
                .map(|query| redacted(query, is_manager)),
        )
    })
    .await
}

pub(super) async fn get(request: &ApiRequest) -> Result<Response> {
    ensure!(
        is_uuid(&request.name),
        "failed prepared query lookup: index error: UUID must be 36 characters"
    );
    let region = request.region()?;
    let query = |index: &CatalogIndex, _: &_| {
        (
            index
                .queries
                .visible_in(&region)
                .find_map(|set| set.by_id(&request.name).cloned()),
            index.queries_index,
        )
    };
    read_optional(request, Topic::Queries, query, |query| match query {
        Some(query) => {
            show(request, &query).map_or_else(Response::from, |query| Response::json(&[query]))
        }
        None => {
            let error = request.permissions_of(request.token()).err();
            error
                .unwrap_or_else(|| api_error!(NOT_FOUND, "Query not found"))
                .into()
        }
    })
    .await
}

/// Returns the name that `query` rules apply to. An unnamed query has none.
fn acl_name(definition: &Definition) -> Option<&str> {
    if !definition.name.is_empty() || definition.is_template() {
        Some(&definition.name)
    } else {
        None
    }
}

fn require_write(
    permissions: &Permissions<'_>,
    definition: &Definition,
    is_global: bool,
) -> Result<()> {
    match acl_name(definition) {
        Some(name) if is_global => permissions.require_everywhere(Resource::Query, name),
        Some(name) => permissions.require_write(Resource::Query, name),
        None => Ok(()),
    }
}

/// Nacos clients get the result of a query in place of a service. Once there are any, a change of such a query needs
/// the right to that service too. Consul itself needs only the right to the query.
fn require_services(request: &ApiRequest, old: &Definition, is_global: bool) -> Result<()> {
    let is_harmless = old.is_consul_only
        || acl_name(old).is_none()
        || request.permissions().may_replace_services(old, is_global);
    ensure!(
        is_harmless || !request.store.catalog.read(has_shared_nodes),
        FORBIDDEN,
        "Permission denied: Nacos clients follow this query, so a change needs 'service:write' on {:?}",
        old.name
    );
    Ok(())
}

/// As in Consul, anyone who knows a session's id may write an unnamed query. This keeps them from filling the home.
fn require_room(request: &ApiRequest, scope: Option<&str>, definition: &Definition) -> Result<()> {
    let permissions = request.permissions();
    if acl_name(definition).is_some() || permissions.allows(Resource::Query, "", Access::Write) {
        return Ok(());
    }
    let others = request.store.catalog.read(|index| {
        let all = index
            .queries
            .of(scope)
            .into_iter()
            .flat_map(|set| set.all());
        all.filter(|query| acl_name(&query.definition).is_none())
            .filter(|query| query.definition.id != definition.id)
            .count()
    });
    ensure!(
        others < UNNAMED_MAX && to_json(definition).len() <= UNNAMED_BYTES_MAX,
        FORBIDDEN,
        "Permission denied: more than {UNNAMED_MAX} unnamed queries, or one of more than {UNNAMED_BYTES_MAX} bytes, need 'query:write' on \"\""
    );
    Ok(())
}

/// Returns a query as the request's token may see it.
fn show(request: &ApiRequest, query: &PreparedQuery) -> Result<Value> {
    let permissions = request.permissions();
    let is_manager = permissions.is_manager();
    if let Some(name) = acl_name(&query.definition)
        && !is_manager
    {
        permissions.require(Resource::Query, name, Access::Read)?;
    }
    Ok(redacted(query, is_manager))
}

fn redacted(query: &PreparedQuery, is_manager: bool) -> Value {
    let mut shown = query.clone();
    shown.definition.is_consul_only = false;
    let mut body = json!(shown);
    if !is_manager && !query.definition.token.is_empty() {
        body["Token"] = json!("<hidden>");
    }
    body
}

pub(super) async fn create(request: &ApiRequest) -> Result<Response> {
    let definition: Definition = request.json(Mode::Strict)?;
    // An import keeps the ids, because clients execute queries by them.
    let id = definition.id.to_lowercase();
    let keeps_id = request.has("keep-id") && is_uuid(&id) && request.permissions().is_manager();
    ensure!(
        keeps_id || id.is_empty(),
        "ID must be empty when creating a new prepared query"
    );
    let id = if keeps_id { id } else { random_uuid() };
    let definition = validate(definition, id)?;
    let region = request.region()?;
    // A refusal inside the plan would be confirmed at the home.
    require_write(
        &request.permissions(),
        &definition,
        definition.meridian.global,
    )?;
    let plan = |draft: &mut Draft| {
        let id = &definition.id;
        // Such an id must not replace or hide a query of any region.
        let regions = if keeps_id {
            request.store.known_regions()
        } else {
            Default::default()
        };
        for region in &regions {
            for scope in [Some(region.as_str()), None] {
                let is_taken = draft.exists(&keys::query(scope, id))
                    || draft.exists(&keys::query_name(scope, id));
                ensure!(!is_taken, "ID '{id}' belongs to an existing query");
            }
        }
        put(request, draft, Some(&region), &definition)
    };
    request.store.write(request, plan).await?;
    Ok(Response::json(&json!({"ID": definition.id})))
}

pub(super) async fn update(request: &ApiRequest) -> Result<Response> {
    let definition = validate(request.json(Mode::Strict)?, request.name.to_lowercase())?;
    let region = request.region()?;
    let plan = |draft: &mut Draft| {
        // Consul's clients drop the field `Global`, so a global query stays global.
        let scope = remove(
            request,
            draft,
            &region,
            &definition.id,
            "modify",
            definition.meridian.global,
        )?;
        put(request, draft, scope, &definition)?;
        Ok(Response::default())
    };
    request.store.write(request, plan).await
}

pub(super) async fn delete(request: &ApiRequest) -> Result<Response> {
    let region = request.region()?;
    let plan = |draft: &mut Draft| {
        remove(
            request,
            draft,
            &region,
            &request.name.to_lowercase(),
            "delete",
            true,
        )?;
        Ok(Response::default())
    };
    request.store.write(request, plan).await
}

fn validate(definition: Definition, id: String) -> Result<Definition> {
    definition
        .validate()
        .map_err(|error| api_error!("Invalid prepared query: {error}"))?;
    Ok(Definition { id, ..definition })
}

/// Writes a query together with the key that reserves its name, so that names are unique within its scope.
fn put(
    request: &ApiRequest,
    draft: &mut Draft,
    scope: Option<&str>,
    definition: &Definition,
) -> Result<()> {
    let store = &request.store;
    let scope = if definition.meridian.global {
        None
    } else {
        scope
    };
    require_write(&request.permissions(), definition, scope.is_none())?;
    require_room(request, scope, definition)?;
    let id = &definition.id;
    let name = &definition.name;
    let session = &definition.session;
    if !session.is_empty() {
        let session = sessions::find_live(store, draft, session, false)
            .ok_or_else(|| api_error!("invalid session {session:?}"))?;
        sessions::count_lock(draft, &session);
    }
    let is_other_query = |draft: &mut Draft, other: &str| {
        !other.eq_ignore_ascii_case(id) && draft.exists(&keys::query(scope, other))
    };
    ensure!(
        !is_uuid(name) || !is_other_query(draft, name),
        "name '{name}' aliases an existing query ID"
    );
    if !name.is_empty() || definition.is_template() {
        // Check both the reservation and the index. A reservation outlives a query that was deleted with its
        // session, and a query that was written directly to etcd has no reservation.
        let reserved = draft
            .get(&keys::query_name(scope, name))
            .and_then(|stored| String::from_utf8(stored.value.into()).ok());
        let indexed = store.catalog.read(|index| {
            Some(
                index
                    .queries
                    .of(scope)?
                    .by_name(name)?
                    .definition
                    .id
                    .clone(),
            )
        });
        if reserved
            .iter()
            .chain(&indexed)
            .any(|owner| is_other_query(draft, owner))
        {
            ensure!(
                !name.is_empty(),
                "a query template with an empty name already exists"
            );
            return Err(api_error!("name '{name}' aliases an existing query name"));
        }
        draft.put(keys::query_name(scope, name), id.clone().into());
    }
    let permissions = request.permissions();
    let stored = Definition {
        is_consul_only: !permissions.may_replace_services(definition, scope.is_none()),
        ..definition.clone()
    };
    draft.put_json(keys::query(scope, id), &stored);
    Ok(())
}

/// Frees the name of a query that `region` sees, and with `deletes` the query too. Returns its scope. If the query does
/// not exist, fails with `Cannot <verb> ...`.
fn remove<'a>(
    request: &ApiRequest,
    draft: &mut Draft,
    region: &'a str,
    id: &str,
    verb: &str,
    deletes: bool,
) -> Result<Option<&'a str>> {
    let find = |scope| {
        Some((
            scope,
            draft.get_json::<Definition>(&keys::query(scope, id))?,
        ))
    };
    let found = [Some(region), None].into_iter().find_map(find);
    let (scope, definition) =
        found.ok_or_else(|| api_error!("Cannot {verb} non-existent prepared query: '{id}'"))?;
    require_write(&request.permissions(), &definition, scope.is_none())?;
    require_services(request, &definition, scope.is_none())?;
    let key = keys::query_name(scope, &definition.name);
    if draft.get(&key).is_some_and(|stored| stored.value == id) {
        draft.delete(&key);
    }
    if deletes {
        draft.delete(&keys::query(scope, id));
    }
    Ok(scope)
}

/// The fields that the responses of `execute` and `explain` share.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryMeta {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

impl QueryMeta {
    fn new(options: &ReadOptions<'_>, view: &View) -> Self {
        Self {
            index: 0,
            last_contact: u64::try_from(options.last_contact(view).as_nanos()).unwrap_or(u64::MAX),
            known_leader: options.has_leader(),
            consistency_level: options.consistency,
        }
    }
}

pub(super) async fn execute(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let region = &request.region()?;
    let [limit, connect] = ["limit", "connect"].map(|name| request.non_empty(name).unwrap_or("0"));
    let limit: isize = limit
        .parse()
        .map_err(|_| api_error!("Bad limit: strconv.Atoi: parsing {limit:?}: invalid syntax"))?;
    let connect = go::parse_bool(connect).ok_or_else(|| {
        api_error!(
            "Error parsing 'connect' value: strconv.ParseBool: parsing {connect:?}: invalid syntax"
        )
    })?;
    let near = request.param("near").unwrap_or_default();
    let (options, view, mut query) = prepare(request).await?;
    let mut first_index = None;
    loop {
        let is_watchable = query.prepared.definition.meridian.watch;
        let blocks = is_watchable && options.index > 0;
        let waiter = if blocks {
            let topics = topics(store, &query, region, connect);
            subscribe(&store.catalog, region, &request.name, &query, topics)
        } else {
            None
        };
        if blocks && waiter.is_none() {
            query = resolve(request)?;
            continue;
        }
        let needs_agent =
            or_default(near, &query.service().near) == "_agent" && *region == store.region;
        let agent = needs_agent.then(|| request.agent().name);
        let lookup = QueryOptions {
            region,
            agent: agent.as_deref(),
            near,
            source: Some(request.claimed_address()),
            limit: limit.max(0) as usize,
            connect,
        };
        let permissions = request.permissions_of(query.token().or(request.token()))?;
        let result = lookup::execute(
            &store.catalog,
            &store.regions,
            &|service| permissions.authorizer.may_read(service),
            &query,
            lookup,
        );
        permissions.keep(!result.is_filtered);
        let index = if is_watchable { result.index } else { 1 };
        let has_changed = *first_index.get_or_insert(index) != index
            || index > options.index
            || store
                .catalog
                .read(|catalog| catalog.is_discarded(options.index, index));
        let waiter = if has_changed || options.must_return() {
            None
        } else {
            waiter
        };
        let Some(waiter) = waiter else {
            let response = render(&query, &result, &QueryMeta::new(&options, &view));
            return Ok(options.add_headers(response, &view, index));
        };
        drop((query, result));
        options.wait(&waiter).await;
        query = resolve(request)?;
    }
}

pub(super) async fn explain(request: &ApiRequest) -> Result<Response> {
    let regions = &request.store.regions;
    let first = request.region()?;
    let (options, view, query) = prepare(request).await?;
    let candidates = lookup::candidate_regions(regions, &query, &first).map(|region| {
        json!({
            "Region": &*region,
            "RTTms": regions.rtt(&first, &region).map(|rtt| rtt.as_secs_f64() * 1e3),
            "AgeMs": regions.age(&region).map(|age| age.as_millis() as u64),
            "HasReported": regions.has_reported(&region),
            "TooOld": regions.stale_age(&region).is_some(),
        })
    });
    let mut body = json!(QueryMeta::new(&options, &view));
    body["Query"] = show(request, &query.prepared)?;
    body["Query"]["Service"] = json!(query.service());
    body["Meridian"] = json!({
        "Regions": candidates.collect::<Vec<_>>(),
        "ConsulOnly": query.prepared.definition.is_consul_only,
    });
    Ok(options.add_headers(Response::json(&body), &view, 1))
}

/// Admits the read and finds the query. By default any staleness is accepted, so queries work without the home.
async fn prepare(request: &ApiRequest) -> Result<(ReadOptions<'_>, View, ResolvedQuery)> {
    let mut options = ReadOptions::with_default(request, Some(Level::Serializable))?;
    let view = options.admit().await?;
    let mut query = resolve(request);
    if query.is_err()
        && !["stale", "max_stale", "cached"]
            .into_iter()
            .any(|name| request.has(name))
    {
        // Another gateway may have just created it.
        request.store.try_catch_up(Level::Linearizable).await;
        query = resolve(request);
    }
    Ok((options, view, query?))
}

fn resolve(request: &ApiRequest) -> Result<ResolvedQuery> {
    let region = request.region()?;
    request
        .store
        .catalog
        .read(|index| index.queries.resolve(&region, &request.name))
        .map_err(|error| match error {
            ResolveError::NotFound => api_error!(NOT_FOUND, "{error}"),
            ResolveError::TemplateById | ResolveError::EmptyName => api_error!("{error}"),
        })
}

/// Subscribes to a query's topics. Returns `None` if its definition has changed since `name` was resolved.
fn subscribe<'a>(
    catalog: &'a Catalog,
    region: &str,
    name: &str,
    query: &ResolvedQuery,
    topics: Vec<Topic>,
) -> Option<Waiter<'a>> {
    let waiter = catalog.waiter(topics);
    let current = catalog
        .read(|index| index.queries.resolve(region, name))
        .ok()?;
    Arc::ptr_eq(&current.prepared, &query.prepared).then_some(waiter)
}

fn topics(store: &Store, query: &ResolvedQuery, first: &str, connect: bool) -> Vec<Topic> {
    let service = query.service();
    let topic = |region: Arc<str>| {
        if connect || service.connect {
            Topic::Instances(Lowercase::new(&region))
        } else {
            Topic::Service(Lowercase::new(&region), Lowercase::new(&service.service))
        }
    };
    lookup::candidate_regions(&store.regions, query, first)
        .map(topic)
        .chain([Topic::Queries])
        .collect()
}

/// Builds the body by hand, to reuse the cached JSON of each instance.
fn render(query: &ResolvedQuery, result: &QueryResult, meta: &QueryMeta) -> Response {
    let instances = result
        .instances
        .iter()
        .map(|instance| instance_json(instance));
    let mut body =
        Vec::with_capacity(512 + instances.clone().map(|json| json.len() + 1).sum::<usize>());
    append(&mut body, r#"{"Service":"#, &query.service().service);
    body.extend(br#","Nodes":"#);
    append_array(&mut body, instances);
    let ttl = &query.prepared.definition.dns.ttl;
    append(&mut body, r#","DNS":{"TTL":"#, ttl);
    append(&mut body, r#"},"Datacenter":"#, &*result.region);
    append(&mut body, r#","Failovers":"#, result.failovers);
    body.push(b',');
    body.extend(&to_json(meta)[1..]);
    let response = Response::raw_json(body);
    if result.stale_regions.is_empty() {
        return response;
    }
    let stale = result
        .stale_regions
        .iter()
        .map(|(region, outcome)| match outcome {
            StaleOutcome::Empty => format!("{region};empty"),
            StaleOutcome::Skipped(age) => format!("{region};skipped;age={}ms", age.as_millis()),
            StaleOutcome::Served(age) => format!("{region};served;age={}ms", age.as_millis()),
        });
    response.with_header("x-meridian-regions", stale.collect::<Vec<_>>().join(", "))
}

fn append(body: &mut Vec<u8>, prefix: &str, value: impl Serialize) {
    body.extend(prefix.as_bytes());
    serde_json::to_writer(body, &value).expect("strings and numbers always serialize");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::subscribe;
    use crate::testing::Fixture;

    #[test]
    fn definition_change_before_the_subscription_is_detected() {
        let fixture = Fixture::new();
        let old = fixture.query(json!({"Service": "web"}));
        let new = fixture.query(json!({"Service": "db"}));
        assert!(subscribe(&fixture.catalog, "us", "q", &old, Vec::new()).is_none());
        assert!(subscribe(&fixture.catalog, "us", "q", &new, Vec::new()).is_some());
    }
}
