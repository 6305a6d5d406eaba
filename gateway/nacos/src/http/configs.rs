//! Configs and namespaces over HTTP.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::HeaderValue;
use meridian_catalog::{draft::Draft, keys::scan, model::or_default, permissions::Access};
use meridian_runtime::limits::{self, Resource, ResponseKind};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::request::{Request, Response, Version, coded, json_response, text_response};
use crate::{
    call::Call,
    configs::{self, Attributes, Audience, Config, Listener, Publication},
    error::{Kind, Result, ensure},
    listing,
    names::{self, CONFIGS, ConfigName, NAMESPACES, PUBLIC, Variant},
};

/// A long poll ends this much before its client gives up, within these bounds.
const POLL_MARGIN: Duration = Duration::from_millis(500);
const POLL_MIN: Duration = Duration::from_secs(10);
const POLL_MAX: Duration = Duration::from_secs(600);

const DESCRIPTION_BYTES_MAX: usize = 1024;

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
    json!({
        "tenant": tenant, "group": group, "dataId": data_id,
        "content": config.text(), "md5": config.header.md5, "type": config.kind(), "modifyTime": config.header.modified,
        "encryptedDataKey": config.header.attributes.encrypted_data_key, "betaIps": config.header.attributes.beta_ips,
    })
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
async fn readable(
    call: &Call<'_>,
    prefix: &str,
) -> Result<Vec<(ConfigName, meridian_keyspace::Record)>> {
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

async fn search(call: &Call<'_>, request: &Request) -> Result<Response> {
    let page = request.page()?;
    let [group, data_id] = ["group", "dataId"]
        .map(|field| names::word(field, or_default(request.text(field), "*"), "_-:.*", 256));
    let patterns = ["", group?, data_id?];
    let mut found = readable(
        call,
        &[names::namespace(request.text("tenant"))?, "/"].concat(),
    )
    .await?;
    found.retain(|(name, _)| {
        patterns
            .iter()
            .zip(name.parts())
            .all(|(pattern, part)| matches(pattern, part))
    });
    let total = found.len();
    let shown: Vec<_> = page.of(found).collect();
    limits::reserve_response(
        shown
            .iter()
            .map(|(_, it)| 2 * it.fields().value.len() + 1024)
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
    ensure!(
        request.text("grayName").is_empty(),
        Invalid,
        "grayName is not supported; use betaIps or tag"
    );
    let publication = Publication {
        content: request.text("content"),
        attributes: Attributes {
            kind: request.text("type").to_owned(),
            encrypted_data_key: request.text("encryptedDataKey").to_owned(),
            beta_ips: request.header_or_text("betaIps").to_owned(),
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
    let audience = audience(call, request);
    let view = call.client.view().await?;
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
        let mut listener = Listener::new(
            call,
            &view,
            ConfigName::new(tenant, group, data_id)?,
            audience.clone(),
        )?;
        let separator = if tenant.is_empty() { "" } else { "%02" };
        let key = format!("{data_id}%02{group}{separator}{tenant}%01").replace(':', "%3A");
        if listener.md5 != md5 {
            changed += &key;
        }
        waiting.push(async move {
            listener.changed(call.client).await;
            key
        });
        limits::yield_if_due().await;
    }
    drop(view);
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
    changed.extend((!changed.is_empty()).then_some('\n'));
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

pub(super) async fn put_namespace(call: &Call<'_>, request: &Request) -> Result<Response> {
    let key = namespace_key(call, request, "customNamespaceId")?;
    let texts = ["namespaceName", "namespaceDesc"].map(|field| request.text(field));
    ensure!(
        texts.iter().all(|it| it.len() <= DESCRIPTION_BYTES_MAX),
        Invalid,
        "namespaceName and namespaceDesc must have at most {DESCRIPTION_BYTES_MAX} bytes"
    );
    let plan = |draft: &mut Draft| {
        draft.put_json(key.clone(), &texts);
        Ok(())
    };
    call.write(plan).await?;
    Ok(request.version.data(true))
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
