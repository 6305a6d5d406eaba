//! Configs and namespaces over HTTP.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::HeaderValue;
use meridian_catalog::{draft::Draft, keys::scan, model::or_default, permissions::Access};
use meridian_keyspace::Record;
use meridian_runtime::limits::{self, Resource, ResponseKind};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::request::{Request, Response, Version, coded, json_response, text_response};
use crate::{
    call::Call,
    configs::{self, Attributes, Audience, Config, DESCRIPTIONS, ListenerBatch, Publication},
    error::{Kind, Result, ensure},
    listing,
    names::{self, CONFIGS, ConfigName, NAMESPACES, PUBLIC, Variant},
};

/// A long poll ends this much before its client gives up, within these bounds.
const POLL_MARGIN: Duration = Duration::from_millis(500);
const POLL_MIN: Duration = Duration::from_secs(10);
const POLL_MAX: Duration = Duration::from_secs(600);

const DESCRIPTION_BYTES_MAX: usize = 1024;
const FILTER_BYTES_MAX: usize = 1024;

fn name(request: &Request) -> Result<ConfigName> {
    let group = request.either("group", "groupName");
    ensure!(
        !group.is_empty(),
        Missing,
        "group is missing; the usual one is DEFAULT_GROUP"
    );
    ConfigName::new(
        request.either("tenant", "namespaceId"),
        group,
        request.text("dataId"),
    )
}

fn audience(call: &Call<'_>, request: &Request) -> Audience {
    let forwarded = request
        .header("x-forwarded-for")
        .split(',')
        .next()
        .unwrap_or_default();
    Audience::new(
        call.client,
        or_default(forwarded.trim(), request.header("x-real-ip")),
        request.header("vipserver-tag"),
    )
}

pub(super) async fn get(call: &Call<'_>, request: &Request) -> Result<Response> {
    if !request.text("search").is_empty() {
        return search(call, request).await;
    }
    let name = name(request)?;
    let is_beta = request.flag("beta")? == Some(true);
    if is_beta || request.text("show") == "all" {
        call.require_config(name.path(), Access::Read)?;
        let config = Config::read(
            &call.client.view().await?,
            &name,
            if is_beta {
                Variant::Beta
            } else {
                Variant::Main
            },
        );
        let details = json!(config.map(|config| details(&name, &config)));
        return Ok(json_response(&if is_beta {
            console(details)
        } else {
            details
        }));
    }
    let audience = audience(call, request);
    let (config, variant) = match configs::get(call, &name, &audience, request.text("tag")).await {
        Err(error) if error.kind == Kind::NotFound && request.version == Version::V3 => {
            return Ok(coded(error.kind.http().1, &error.message));
        }
        found => found?,
    };
    if request.version == Version::V3 {
        let mut fields = json!(config.response(variant));
        fields["resultCode"] = 200.into();
        fields["errorCode"] = 0.into();
        fields["success"] = true.into();
        return Ok(request.version.data(fields));
    }
    let mut response = request.version.data(config.text());
    for (name, value) in [
        ("content-md5", &*config.header.md5),
        ("config-type", config.kind()),
        (
            "encrypted-data-key",
            &config.header.attributes.encrypted_data_key,
        ),
        ("isbeta", if variant == Variant::Beta { "true" } else { "" }),
    ] {
        if !value.is_empty()
            && let Ok(value) = HeaderValue::from_str(value)
        {
            response.headers_mut().insert(name, value);
        }
    }
    Ok(response)
}

fn details(name: &ConfigName, config: &Config) -> Value {
    let [tenant, group, data_id] = name.parts();
    let mut details = json!({
        "tenant": tenant, "group": group, "dataId": data_id,
        "content": config.text(), "md5": config.header.md5, "type": config.kind(), "modifyTime": config.header.modified,
        "encryptedDataKey": config.header.attributes.encrypted_data_key, "betaIps": config.header.attributes.beta_ips,
    });
    for (field, _) in DESCRIPTIONS {
        let shown = if field == "srcUser" {
            "createUser"
        } else {
            field
        };
        details[shown] = config.header.attributes.description(field).into();
    }
    details
}

/// Wraps a result as the paths for Nacos' console do.
fn console(data: Value) -> Value {
    json!({"code": 200, "message": "ok", "data": data})
}

/// Whether `text` matches a pattern in which `*` stands for anything. An empty pattern matches everything.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, last)) = pattern.rsplit_once('*') else {
        return pattern.is_empty() || pattern == text;
    };
    let mut parts = start.split('*');
    let rest = text.strip_prefix(parts.next().unwrap_or_default());
    let rest =
        rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)));
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// Returns the main variants under a prefix that the client may read.
async fn readable(call: &Call<'_>, prefix: &str) -> Result<Vec<(ConfigName, Record)>> {
    let view = call.client.view().await?;
    limits::expect_long_work().await;
    let grant = call.grant()?;
    let mut found = Vec::new();
    scan(
        &view.keyspace,
        [CONFIGS, prefix].concat().as_bytes(),
        |record| {
            if let Some((name, Variant::Main)) = ConfigName::parse(&record.key()[CONFIGS.len()..]) {
                found.push((name, record.clone()));
            }
        },
    );
    found.retain(|(name, _)| grant.may_read_config(&call.store.region, name.path()));
    Ok(found)
}

/// The filters of a search. An empty filter matches every config.
struct Search<'a> {
    /// Whether `*` in the group and the dataId stands for anything.
    is_blurred: bool,
    group: &'a str,
    data_id: &'a str,
    app_name: &'a str,
    /// A config must have one of these tags.
    tags: Vec<&'a str>,
    /// A config must have one of these types.
    types: Vec<&'a str>,
    /// A pattern for the whole content.
    content: &'a str,
}

impl<'a> Search<'a> {
    fn new(request: &'a Request) -> Result<Self> {
        let mode = request.text("search");
        ensure!(
            matches!(mode, "blur" | "accurate"),
            Invalid,
            "search must be blur or accurate"
        );
        let filter = |name: &str, other: &str| -> Result<&'a str> {
            let text = request.either(name, other);
            ensure!(
                text.len() <= FILTER_BYTES_MAX,
                Invalid,
                "{name} must have at most {FILTER_BYTES_MAX} bytes"
            );
            Ok(text)
        };
        Ok(Self {
            is_blurred: mode == "blur",
            group: filter("group", "groupName")?,
            data_id: filter("dataId", "dataId")?,
            app_name: filter("appName", "appName")?,
            tags: list(filter("config_tags", "configTags")?).collect(),
            types: list(filter("types", "type")?).collect(),
            content: filter("config_detail", "configDetail")?,
        })
    }

    fn matches(&self, name: &ConfigName, record: &Record) -> bool {
        let [_, group, data_id] = name.parts();
        for (pattern, part) in [(self.group, group), (self.data_id, data_id)] {
            let is_match = if self.is_blurred {
                matches(pattern, part)
            } else {
                pattern.is_empty() || pattern == part
            };
            if !is_match {
                return false;
            }
        }
        let config = Config::of(record);
        let attributes = &config.header.attributes;
        let mut tags = list(attributes.description("configTags"));
        (self.app_name.is_empty() || self.app_name == attributes.description("appName"))
            && (self.tags.is_empty() || tags.any(|tag| self.tags.contains(&tag)))
            && (self.types.is_empty() || self.types.contains(&config.kind()))
            && (self.content.is_empty() || matches(self.content, &config.text()))
    }
}

/// Splits a list with commas.
fn list(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split(',').map(str::trim);
    items.filter(|item| !item.is_empty())
}

async fn search(call: &Call<'_>, request: &Request) -> Result<Response> {
    let page = request.page()?;
    let search = Search::new(request)?;
    let namespace = names::namespace(request.either("tenant", "namespaceId"))?;
    let mut found = readable(call, &[namespace, "/"].concat()).await?;
    found.retain(|(name, record)| search.matches(name, record));
    let total = found.len();
    let shown: Vec<_> = page.of(found).collect();
    limits::reserve_response(
        shown
            .iter()
            .map(|(_, record)| 2 * record.fields().value.len() + 1024)
            .sum(),
        ResponseKind::Other,
    )?;
    let items: Vec<_> = shown
        .iter()
        .map(|(name, record)| details(name, &Config::of(record)))
        .collect();
    let pages = total.div_ceil(page.size.max(1) as usize);
    Ok(json_response(
        &json!({"totalCount": total, "pageNumber": page.number, "pagesAvailable": pages, "pageItems": items}),
    ))
}

pub(super) async fn publish(call: &Call<'_>, request: &Request) -> Result<Response> {
    let mut descriptions = BTreeMap::new();
    for (field, in_v1) in DESCRIPTIONS {
        if request.has(field) || request.has(in_v1) {
            descriptions.insert(field.to_owned(), request.either(field, in_v1).to_owned());
        }
    }
    let publication = Publication {
        content: request.text("content"),
        attributes: Attributes {
            kind: request.text("type").to_owned(),
            encrypted_data_key: request.text("encryptedDataKey").to_owned(),
            beta_ips: request.header_or_text("betaIps").to_owned(),
            descriptions,
        },
        tag: request.text("tag"),
        expected_md5: request.header_or_text("casMd5"),
    };
    configs::publish(call, &name(request)?, publication).await?;
    Ok(request.version.data(true))
}

pub(super) async fn remove(call: &Call<'_>, request: &Request) -> Result<Response> {
    if request.flag("beta")? == Some(true) {
        return end_beta(call, request).await;
    }
    configs::remove(call, &name(request)?, Variant::of_tag(request.text("tag"))?).await?;
    Ok(request.version.data(true))
}

pub(super) async fn end_beta(call: &Call<'_>, request: &Request) -> Result<Response> {
    configs::remove(call, &name(request)?, Variant::Beta).await?;
    Ok(match request.version {
        Version::V1 => json_response(&console(true.into())),
        later => later.data(true),
    })
}

/// Responds with the configs whose MD5 differs, as soon as there is one.
pub(super) async fn poll(call: &Call<'_>, request: &Request) -> Result<Response> {
    // Some clients encode the list twice. No name has a percent sign.
    let list =
        percent_encoding::percent_decode_str(request.text("Listening-Configs")).decode_utf8_lossy();
    ensure!(!list.is_empty(), Missing, "Listening-Configs is missing");
    let entries = list.split_terminator('\u{1}');
    let _watches = call
        .client
        .account
        .charge(Resource::Watches, entries.clone().count())?;
    let mut batch = ListenerBatch::new(call, audience(call, request)).await?;
    let mut changed = String::new();
    let mut waiting = FuturesUnordered::new();
    for entry in entries {
        let (data_id, group, md5, tenant) = match entry.splitn(4, '\u{2}').collect::<Vec<_>>()[..] {
            [data_id, group, md5] => (data_id, group, md5, ""),
            [data_id, group, md5, tenant] => (data_id, group, md5, tenant),
            _ => {
                return Err(Kind::Invalid.because(
                    "each entry of Listening-Configs must have a dataId, a group and an MD5",
                ));
            }
        };
        let name = ConfigName::new(tenant, group, data_id);
        let Some((mut listener, is_changed)) = batch.add(name, md5) else {
            continue;
        };
        let separator = if tenant.is_empty() { "" } else { "%02" };
        let key = format!("{data_id}%02{group}{separator}{tenant}%01").replace(':', "%3A");
        if is_changed {
            changed += &key;
        }
        waiting.push(async move {
            listener.changed(call.client).await;
            key
        });
        limits::yield_if_due().await;
    }
    batch.finish()?;
    if changed.is_empty()
        && request.header("long-pulling-timeout-no-hangup") != "true"
        && let Ok(millis) = request.header("long-pulling-timeout").parse()
    {
        let wait = Duration::from_millis(millis)
            .saturating_sub(POLL_MARGIN)
            .clamp(POLL_MIN, POLL_MAX);
        let first = timeout(
            wait,
            call.store.draining.run_until_cancelled(waiting.next()),
        )
        .await;
        changed.extend(first.ok().flatten().flatten());
    }
    if !changed.is_empty() {
        changed.push('\n');
    }
    Ok(text_response(changed))
}

/// Lists the namespaces that were created or are in use.
pub(super) async fn namespaces(call: &Call<'_>, _: &Request) -> Result<Response> {
    let mut all = BTreeMap::from([(PUBLIC.to_owned(), (0, None))]);
    for (name, _) in readable(call, "").await? {
        all.entry(name.parts()[0].to_owned()).or_default().0 += 1;
    }
    for service in listing::services(call, |_| true).await? {
        all.entry(service.namespace).or_default();
    }
    let grant = call.grant()?;
    scan(
        &call.client.view().await?.keyspace,
        NAMESPACES.as_bytes(),
        |record| {
            let id = String::from_utf8_lossy(&record.key()[NAMESPACES.len()..]);
            if grant.may_read_config(&call.store.region, &format!("{id}/")) {
                all.entry(id.into_owned()).or_default().1 =
                    serde_json::from_slice::<[String; 2]>(record.fields().value).ok();
            }
        },
    );
    let describe = |(id, (count, texts)): (String, (u64, Option<[String; 2]>))| {
        let [title, description] = texts.unwrap_or_default();
        json!({"namespace": id, "namespaceShowName": or_default(&title, &id), "namespaceDesc": description, "configCount": count})
    };
    Ok(json_response(&console(
        all.into_iter().map(describe).collect(),
    )))
}

/// Returns the key of the namespace that a request may write.
fn namespace_key(call: &Call<'_>, request: &Request, field: &str) -> Result<Vec<u8>> {
    ensure!(
        !request.text(field).is_empty(),
        Missing,
        "{field} is missing"
    );
    let id = names::namespace(request.text(field))?;
    call.require_config(&format!("{id}/"), Access::Write)?;
    Ok([NAMESPACES, id].concat().into())
}

/// As in Nacos, the response is `false` if the namespace was created before, and its title stays.
pub(super) async fn create_namespace(call: &Call<'_>, request: &Request) -> Result<Response> {
    let key = namespace_key(call, request, "customNamespaceId")?;
    let texts = namespace_texts(request, "namespaceName")?;
    let mut is_new = false;
    let plan = |draft: &mut Draft| {
        is_new = !draft.exists(&key);
        if is_new {
            draft.put_json(key.clone(), &texts);
        }
        Ok(())
    };
    call.write(plan).await?;
    Ok(request.version.data(is_new))
}

/// A namespace can be in use without having been created, so this also gives such a namespace its title.
pub(super) async fn update_namespace(call: &Call<'_>, request: &Request) -> Result<Response> {
    let key = namespace_key(call, request, "namespace")?;
    let texts = namespace_texts(request, "namespaceShowName")?;
    let plan = |draft: &mut Draft| {
        draft.put_json(key.clone(), &texts);
        Ok(())
    };
    call.write(plan).await?;
    Ok(request.version.data(true))
}

/// Returns the title and the description of a namespace.
fn namespace_texts<'a>(request: &'a Request, title_field: &str) -> Result<[&'a str; 2]> {
    let texts = [title_field, "namespaceDesc"].map(|field| request.text(field));
    ensure!(
        texts.iter().all(|text| text.len() <= DESCRIPTION_BYTES_MAX),
        Invalid,
        "{title_field} and namespaceDesc must have at most {DESCRIPTION_BYTES_MAX} bytes"
    );
    Ok(texts)
}

/// As in Nacos, its configs stay.
pub(super) async fn delete_namespace(call: &Call<'_>, request: &Request) -> Result<Response> {
    call.delete(&namespace_key(call, request, "namespaceId")?)
        .await?;
    Ok(request.version.data(true))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn star_matches_any_text() {
        for pattern in ["", "*", "app.yaml", "app*", "*.yaml", "a*p*l", "**p.y**"] {
            assert!(matches(pattern, "app.yaml"), "{pattern}");
        }
        for pattern in ["app", "*app", "p*", "app.y*yaml"] {
            assert!(!matches(pattern, "app.yaml"), "{pattern}");
        }
    }
}
