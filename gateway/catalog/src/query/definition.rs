//! The definition of a prepared query: its fields, validation and templates.
//!
//! Templates support a subset of HIL: `${name.full}`, `${name.prefix}`, `${name.suffix}`, `${agent.segment}`,
//! `${match(N)}`, and `$${` for a literal `${`.

use std::{collections::BTreeMap, time::Duration};

use regex_lite::Captures;
use serde::{Deserialize, Serialize};

use crate::{
    duration::parse_duration,
    error::{Error, Result},
    model::is_default,
    regex::compile_regex,
};

macro_rules! invalid {
    ($($text:tt)+) => { Error::InvalidQuery(format!($($text)+)) };
}

macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => { crate::error::ensure!($condition, invalid!($($text)+)) };
}

const NAME_PREFIX_MATCH: &str = "name_prefix_match";

/// Consul's placeholder for a redacted token.
const HIDDEN: &str = "<hidden>";

const META_KEY_MAX: usize = 128;
const MATCH_GROUP_MAX: usize = 1000;

/// A prepared query as a client defines it.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    #[serde(rename = "ID")]
    pub id: String,
    /// The name, or the name prefix of a template.
    #[serde(rename = "Name")]
    pub name: String,
    /// If set, the query is deleted when this session ends.
    #[serde(rename = "Session")]
    pub session: String,
    #[serde(rename = "Token")]
    pub token: String,
    #[serde(rename = "Template")]
    pub template: TemplateOptions,
    #[serde(rename = "Service")]
    pub service: ServiceQuery,
    #[serde(rename = "DNS")]
    pub dns: DnsOptions,
    #[serde(rename = "Meridian", skip_serializing_if = "is_default")]
    pub meridian: Extensions,
    /// Whether its author could not write the services that have its name. In Consul a query changes no service, so such
    /// a query must not answer for one in another protocol. The gateway sets this, and Consul's API does not show it.
    #[serde(rename = "IsConsulOnly", skip_serializing_if = "is_default")]
    pub is_consul_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TemplateOptions {
    /// Empty, or `name_prefix_match`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Applied to the requested name, including its prefix. `${match(N)}` expands to capture group N.
    #[serde(rename = "Regexp")]
    pub regexp: String,
    #[serde(rename = "RemoveEmptyTags")]
    pub remove_empty_tags: bool,
}

/// Which instances a query returns.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceQuery {
    #[serde(rename = "Service")]
    pub service: String,
    #[serde(rename = "SamenessGroup", skip_serializing_if = "String::is_empty")]
    pub sameness_group: String,
    #[serde(rename = "Failover")]
    pub failover: Failover,
    #[serde(rename = "OnlyPassing")]
    pub only_passing: bool,
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// A node, `_agent` or `_ip`.
    #[serde(rename = "Near")]
    pub near: String,
    /// Required tags, and excluded ones with the prefix `!`.
    #[serde(rename = "Tags")]
    pub tags: Option<Vec<String>>,
    #[serde(rename = "NodeMeta")]
    pub node_meta: Option<BTreeMap<String, String>>,
    #[serde(rename = "ServiceMeta")]
    pub service_meta: Option<BTreeMap<String, String>>,
    #[serde(rename = "Connect")]
    pub connect: bool,
    #[serde(rename = "Peer", skip_serializing_if = "String::is_empty")]
    pub peer: String,
}

/// The regions to try if the first has no instance.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failover {
    /// How many of the nearest regions to try.
    #[serde(rename = "NearestN")]
    pub nearest_n: i64,
    /// Regions to try after those.
    #[serde(rename = "Datacenters")]
    pub datacenters: Option<Vec<String>>,
    #[serde(rename = "Targets", skip_serializing_if = "Option::is_none")]
    pub targets: Option<Vec<Target>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Target {
    /// Cluster peering is not supported, so a target with a peer is skipped.
    #[serde(rename = "Peer", skip_serializing_if = "String::is_empty")]
    pub peer: String,
    #[serde(rename = "Datacenter")]
    pub datacenter: String,
    #[serde(rename = "Partition", skip_serializing_if = "String::is_empty")]
    pub partition: String,
    #[serde(rename = "Namespace", skip_serializing_if = "String::is_empty")]
    pub namespace: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsOptions {
    #[serde(rename = "TTL", default)]
    pub ttl: String,
}

/// Options that Consul does not have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extensions {
    /// Allows blocking queries on `/execute`.
    #[serde(rename = "Watch")]
    pub watch: bool,
    /// Returns the instances of all candidate regions, not only of the first region that has any.
    #[serde(rename = "Merge")]
    pub merge: bool,
    /// Returns instances of the failover regions only.
    #[serde(rename = "SkipLocal")]
    pub skip_local: bool,
    /// Makes the query available in all datacenters.
    #[serde(rename = "Global", skip_serializing_if = "is_default")]
    pub global: bool,
}

impl Definition {
    /// Whether its name is a prefix.
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// Validates everything that does not depend on other records, with Consul's error messages.
    pub fn validate(&self) -> Result<()> {
        ensure!(
            !self.name.is_empty() || !self.session.is_empty() || self.is_template(),
            "Must be bound to a session"
        );
        ensure!(
            self.token != HIDDEN,
            "Bad Token '{HIDDEN}', it looks like a query definition with a redacted token was submitted"
        );
        self.service.validate()?;
        self.dns_ttl()
            .map_err(|error| invalid!("Bad DNS TTL '{}': {error}", self.dns.ttl))?;
        self.render("")
            .map_err(|error| invalid!("Bad Template: failed compiling template: {error}"))?;
        Ok(())
    }

    /// Parses `DNS.TTL`.
    pub fn dns_ttl(&self) -> Result<Option<Duration>, String> {
        if self.dns.ttl.is_empty() {
            return Ok(None);
        }
        let nanos = u64::try_from(parse_duration(&self.dns.ttl)?).map_err(|_| "must be >=0")?;
        Ok(Some(Duration::from_nanos(nanos)))
    }

    /// Fills in the template for a requested name. Returns `None` if the query is not a template. Errors do not
    /// depend on the name.
    pub fn render(&self, name: &str) -> Result<Option<ServiceQuery>> {
        if !self.is_template() {
            return Ok(None);
        }
        let options = &self.template;
        ensure!(
            options.kind == NAME_PREFIX_MATCH,
            "Bad Template.Type '{}'",
            options.kind
        );
        // Compiled for each use, so that a stored query takes no more memory than its text.
        let groups = match options.regexp.as_str() {
            "" => None,
            regexp => compile_regex(regexp)
                .map_err(|error| invalid!("Bad Regexp: {error}"))?
                .captures(name),
        };
        let mut service = self.service.clone();
        for (field, text) in service.template_fields() {
            let rendered = self.interpolate(text, name, groups.as_ref());
            *text = rendered
                .map_err(|error| invalid!("Bad format '{text}' in Service.{field}: {error}"))?;
        }
        if options.remove_empty_tags
            && let Some(tags) = &mut service.tags
        {
            tags.retain(|tag| !tag.is_empty());
        }
        Ok(Some(service))
    }

    fn interpolate(
        &self,
        mut text: &str,
        name: &str,
        groups: Option<&Captures<'_>>,
    ) -> Result<String, String> {
        let mut output = String::new();
        while let Some((literal, rest)) = text.split_once("${") {
            output.push_str(literal);
            if literal.ends_with('$') {
                output.push('{');
                text = rest;
                continue;
            }
            let (variable, rest) = rest.split_once('}').ok_or("missing \"}\"")?;
            output.push_str(match variable.trim() {
                "name.full" => name,
                "name.prefix" => &self.name,
                // Case-sensitive as in Consul, although the lookup is not.
                "name.suffix" => name.strip_prefix(&self.name).unwrap_or(name),
                "agent.segment" => "",
                other => {
                    let supported =
                        "name.full, name.prefix, name.suffix, agent.segment or match(N)";
                    let group = match_group(other)
                        .ok_or_else(|| format!("{other:?} is not supported; use {supported}"))?;
                    groups
                        .and_then(|groups| groups.get(group))
                        .map_or("", |found| found.as_str())
                }
            });
            text = rest;
        }
        Ok(output + text)
    }
}

/// Parses `match(N)`.
fn match_group(call: &str) -> Option<usize> {
    let argument = call
        .strip_prefix("match")?
        .trim_start()
        .strip_prefix('(')?
        .strip_suffix(')')?;
    argument
        .trim()
        .parse()
        .ok()
        .filter(|group| *group <= MATCH_GROUP_MAX)
}

impl ServiceQuery {
    fn validate(&self) -> Result<()> {
        const ENTERPRISE: &str = "is a Consul Enterprise feature and is not supported";
        let failover = &self.failover;
        let nearest = self.failover.nearest_n;
        ensure!(
            !self.service.is_empty(),
            "Must provide a Service name to query"
        );
        ensure!(self.sameness_group.is_empty(), "SamenessGroup {ENTERPRISE}");
        ensure!(nearest >= 0, "Bad NearestN '{nearest}', must be >= 0");
        for target in failover.targets.iter().flatten() {
            ensure!(
                nearest == 0 && failover.datacenters.as_ref().is_none_or(Vec::is_empty),
                "Targets cannot be populated with NearestN or Datacenters"
            );
            ensure!(
                target.partition.is_empty() && target.namespace.is_empty(),
                "a target's Partition or Namespace {ENTERPRISE}"
            );
        }
        for key in self.node_meta.iter().flat_map(BTreeMap::keys) {
            let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            let context = format!("Bad NodeMeta: Couldn't load metadata pair ('{key}', '')");
            ensure!(!key.is_empty(), "Bad NodeMeta: Key cannot be blank");
            ensure!(
                key.chars().all(is_valid),
                "{context}: Key contains invalid characters"
            );
            ensure!(
                key.len() <= META_KEY_MAX,
                "{context}: Key is too long (limit: {META_KEY_MAX} characters)"
            );
        }
        Ok(())
    }

    /// Returns every string that may contain variables, with the name of its field.
    fn template_fields(&mut self) -> Vec<(&'static str, &mut String)> {
        let mut fields = vec![
            ("Service", &mut self.service),
            ("Near", &mut self.near),
            ("Peer", &mut self.peer),
        ];
        for (field, list) in [
            ("Tags", &mut self.tags),
            ("IgnoreCheckIDs", &mut self.ignore_check_ids),
            ("Failover.Datacenters", &mut self.failover.datacenters),
        ] {
            fields.extend(list.iter_mut().flatten().map(|text| (field, text)));
        }
        for target in self.failover.targets.iter_mut().flatten() {
            fields.push(("Failover.Targets.Peer", &mut target.peer));
            fields.push(("Failover.Targets.Datacenter", &mut target.datacenter));
        }
        for (field, map) in [
            ("NodeMeta", &mut self.node_meta),
            ("ServiceMeta", &mut self.service_meta),
        ] {
            fields.extend(map.iter_mut().flatten().map(|(_, text)| (field, text)));
        }
        fields
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn named() -> Definition {
        Definition {
            name: "q".to_owned(),
            service: ServiceQuery {
                service: "web".to_owned(),
                ..ServiceQuery::default()
            },
            ..Definition::default()
        }
    }

    #[track_caller]
    fn error_after(change: impl FnOnce(&mut Definition)) -> String {
        let mut definition = named();
        change(&mut definition);
        match definition.validate() {
            Ok(_) => panic!("accepted: {definition:?}"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn invalid_definitions_get_consuls_errors() {
        assert!(named().validate().is_ok());
        assert_eq!(
            error_after(|q| q.name.clear()),
            "Must be bound to a session"
        );
        assert_eq!(
            error_after(|q| q.service.service.clear()),
            "Must provide a Service name to query"
        );
        assert_eq!(
            error_after(|q| q.service.failover.nearest_n = -1),
            "Bad NearestN '-1', must be >= 0"
        );
        assert!(error_after(|q| q.dns.ttl = "10".to_owned()).starts_with("Bad DNS TTL '10'"));
        assert!(error_after(|q| q.dns.ttl = "-1s".to_owned()).contains("must be >=0"));
        assert!(error_after(|q| q.token = HIDDEN.to_owned()).contains("<hidden>"));
        assert!(
            error_after(|q| q.template.kind = "other".to_owned()).contains("Bad Template.Type")
        );
        assert!(
            error_after(|q| q.service.node_meta = Some([("a b".to_owned(), String::new())].into()))
                .contains("invalid characters")
        );
        assert!(
            error_after(|q| {
                q.service.failover.nearest_n = 1;
                q.service.failover.targets = Some(vec![Target::default()]);
            })
            .contains("Targets cannot be populated")
        );
    }

    #[test]
    fn a_template_with_no_name_is_a_catch_all() {
        let mut definition = named();
        definition.name.clear();
        definition.template.kind = "name_prefix_match".to_owned();
        assert!(definition.validate().is_ok());
    }

    #[test]
    fn json_has_consuls_fields() {
        let json = serde_json::to_value(named()).expect("it serializes");
        assert_eq!(
            json,
            serde_json::json!({
                "ID": "", "Name": "q", "Session": "", "Token": "",
                "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": false},
                "Service": {"Service": "web", "Failover": {"NearestN": 0, "Datacenters": null},
                    "OnlyPassing": false, "IgnoreCheckIDs": null, "Near": "", "Tags": null,
                    "NodeMeta": null, "ServiceMeta": null, "Connect": false},
                "DNS": {"TTL": ""},
            })
        );
    }

    fn definition(name: &str, service: &str, tags: &[&str]) -> Definition {
        Definition {
            name: name.to_owned(),
            template: TemplateOptions {
                kind: NAME_PREFIX_MATCH.to_owned(),
                regexp: "^geo-db-(.*?)-([^\\-]+?)$".to_owned(),
                remove_empty_tags: true,
            },
            service: ServiceQuery {
                service: service.to_owned(),
                tags: Some(tags.iter().map(|tag| (*tag).to_owned()).collect()),
                ..ServiceQuery::default()
            },
            ..Definition::default()
        }
    }

    fn rendered(definition: &Definition, name: &str) -> ServiceQuery {
        definition.render(name).unwrap().unwrap()
    }

    #[test]
    fn names_and_groups_are_filled_in() {
        let query = definition(
            "geo-db",
            "mysql-${match(1)}",
            &["${match(2)}", "${match(9)}", "x"],
        );
        let found = rendered(&query, "geo-db-customer-primary");
        assert_eq!(found.service, "mysql-customer");
        assert_eq!(found.tags, Some(vec!["primary".to_owned(), "x".to_owned()]));
        let other = rendered(&query, "geo-db");
        assert_eq!(other.service, "mysql-");
    }

    #[test]
    fn all_service_strings_are_interpolated() {
        let mut query = definition(
            "p-",
            "${name.suffix}",
            &["${name.full}", "${ name.prefix }"],
        );
        query.service.near = "${name.suffix}-node".to_owned();
        query.service.ignore_check_ids = Some(vec!["c-${name.suffix}".to_owned()]);
        query.service.node_meta =
            Some([("${name.full}".to_owned(), "${name.suffix}".to_owned())].into());
        query.service.failover = Failover {
            nearest_n: 1,
            datacenters: Some(vec!["dc-${name.suffix}".to_owned()]),
            targets: None,
        };
        let found = rendered(&query, "p-web");
        assert_eq!(found.service, "web");
        assert_eq!(found.tags, Some(vec!["p-web".to_owned(), "p-".to_owned()]));
        assert_eq!(found.near, "web-node");
        assert_eq!(found.ignore_check_ids, Some(vec!["c-web".to_owned()]));
        assert_eq!(
            found.node_meta,
            Some([("${name.full}".to_owned(), "web".to_owned())].into())
        );
        assert_eq!(found.failover.datacenters, Some(vec!["dc-web".to_owned()]));
        assert_eq!(found.failover.nearest_n, 1);
    }

    #[test]
    fn suffix_is_case_sensitive() {
        let query = definition("Geo-", "${name.suffix}", &[]);
        assert_eq!(rendered(&query, "Geo-db").service, "db");
        assert_eq!(rendered(&query, "geo-db").service, "geo-db");
    }

    #[test]
    fn double_dollar_is_an_escape_and_unsupported_hil_is_rejected() {
        let query = definition("p", "a$${name.full}-$5", &[]);
        assert_eq!(rendered(&query, "pq").service, "a${name.full}-$5");
        for text in [
            "${1+1}",
            "${name.other}",
            "${match(x)}",
            "${match(-1)}",
            "${",
            "${name.full",
            "${}",
            "${match(1) + 1}",
        ] {
            let error = definition("p", text, &[]).validate().expect_err(text);
            assert!(error.to_string().contains("Service.Service"), "{error}");
        }
    }

    #[test]
    fn a_bad_expression_is_refused() {
        let mut query = definition("p", "x", &[]);
        query.template.regexp = "(".to_owned();
        assert!(
            query
                .validate()
                .unwrap_err()
                .to_string()
                .contains("Bad Regexp")
        );
    }

    proptest! {
        #[test]
        fn valid_templates_render_for_every_name(text in ".{0,40}", name in ".{0,40}") {
            let query = definition("p", &text, &[]);
            if query.validate().is_ok() {
                let service = rendered(&query, &name).service;
                prop_assert!(text.contains("${") || service == text, "a literal was changed");
            }
        }
    }
}
