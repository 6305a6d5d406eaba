//! Templates: the part of HIL that prepared queries are written in.
//!
//! Literals, `${name.full}`, `${name.prefix}`, `${name.suffix}`, `${agent.segment}`, `${match(N)}`, and
//! `$${` for a literal `${`. Invariant: a template that was made renders for every name. Arithmetic and
//! conditionals, which HIL has too, are refused when a query is written.

use std::collections::BTreeMap;

use super::definition::{Definition, ServiceQuery, Target};
use crate::pattern;

/// The one type of template there is.
const NAME_PREFIX_MATCH: &str = "name_prefix_match";

/// Groups that `match(N)` may ask for: more than any expression that is written by hand has.
const GROUP_MAX: usize = 1000;

/// Why a template does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// Another type than the one.
    #[error("failed compiling template: Bad Template.Type '{0}'")]
    Kind(String),
    /// No regular expression.
    #[error("failed compiling template: Bad Regexp: {0}")]
    Regexp(String),
    /// What is in `${…}` is not understood.
    #[error("failed compiling template: Bad format '{text}' in Service{path}: {problem}")]
    Format {
        /// As written.
        text: String,
        /// Which field.
        path: &'static str,
        /// What is wrong.
        problem: String,
    },
    /// It names no service for the bare prefix, and would not for any name.
    #[error("failed compiling template: the service's name renders to nothing")]
    Nameless,
}

/// What a name gives to a template.
#[derive(Clone, Copy, Debug)]
pub struct Names<'a> {
    /// The name that was asked for.
    pub full: &'a str,
    /// The template's own.
    pub prefix: &'a str,
}

/// What a definition looks for, ready to be rendered.
#[derive(Clone, Debug)]
pub struct Template {
    /// None for a query that is no template.
    compiled: Option<Compiled>,
}

#[derive(Clone, Debug)]
struct Compiled {
    /// Compiled for each use, so that a stored query takes no more memory than its text.
    regexp: Option<String>,
    remove_empty_tags: bool,
    service: Text,
    near: Text,
    peer: Text,
    tags: Option<Vec<Text>>,
    ignore_check_ids: Option<Vec<Text>>,
    datacenters: Option<Vec<Text>>,
    targets: Option<Vec<(Text, Text)>>,
    node_meta: Option<BTreeMap<String, Text>>,
    service_meta: Option<BTreeMap<String, Text>>,
}

/// A service query with no template left in it.
pub type Rendered = ServiceQuery;

#[derive(Clone, Debug)]
struct Text(Vec<Part>);

#[derive(Clone, Debug, PartialEq)]
enum Part {
    Literal(String),
    Full,
    Prefix,
    Suffix,
    Segment,
    Match(usize),
}

impl Template {
    /// Compiles what a definition says.
    ///
    /// # Errors
    /// Why it cannot be compiled. A definition that is no template has nothing to compile.
    pub fn new(definition: &Definition) -> Result<Self, TemplateError> {
        let rule = &definition.template;
        if rule.kind.is_empty() {
            return Ok(Self { compiled: None });
        }
        if rule.kind != NAME_PREFIX_MATCH {
            return Err(TemplateError::Kind(rule.kind.clone()));
        }
        let regexp = match rule.regexp.as_str() {
            "" => None,
            text => {
                pattern::compile(text).map_err(TemplateError::Regexp)?;
                Some(text.to_owned())
            }
        };
        let service = &definition.service;
        let list = |list: &Option<Vec<String>>, path| -> Result<Option<Vec<Text>>, TemplateError> {
            let compile = |list: &Vec<String>| list.iter().map(|t| Text::new(t, path)).collect();
            list.as_ref().map(compile).transpose()
        };
        let map = |map: &Option<BTreeMap<String, String>>, path| {
            let compile = |map: &BTreeMap<String, String>| {
                map.iter()
                    .map(|(key, text)| Ok((key.clone(), Text::new(text, path)?)))
                    .collect::<Result<BTreeMap<_, _>, TemplateError>>()
            };
            map.as_ref().map(compile).transpose()
        };
        let targets = |targets: &Vec<Target>| {
            targets
                .iter()
                .map(|target| {
                    Ok((
                        Text::new(&target.peer, ".Failover.Targets.Peer")?,
                        Text::new(&target.datacenter, ".Failover.Targets.Datacenter")?,
                    ))
                })
                .collect::<Result<Vec<_>, TemplateError>>()
        };
        Ok(Self {
            compiled: Some(Compiled {
                regexp,
                remove_empty_tags: rule.remove_empty_tags,
                service: Text::new(&service.service, ".Service")?,
                near: Text::new(&service.near, ".Near")?,
                peer: Text::new(&service.peer, ".Peer")?,
                tags: list(&service.tags, ".Tags")?,
                ignore_check_ids: list(&service.ignore_check_ids, ".IgnoreCheckIDs")?,
                datacenters: list(&service.failover.datacenters, ".Failover.Datacenters")?,
                targets: service.failover.targets.as_ref().map(targets).transpose()?,
                node_meta: map(&service.node_meta, ".NodeMeta")?,
                service_meta: map(&service.service_meta, ".ServiceMeta")?,
            }),
        })
    }

    /// Whether there is anything to render.
    pub fn is_template(&self) -> bool {
        self.compiled.is_some()
    }

    /// Renders for the bare prefix, as Consul does when a query is written. With what is understood here
    /// nothing can fail for one name and not for another.
    pub(super) fn trial(&self, prefix: &str) -> Result<(), TemplateError> {
        let Some(compiled) = &self.compiled else {
            return Ok(());
        };
        let names = Names {
            full: prefix,
            prefix,
        };
        let empty = compiled.service.0.is_empty();
        match compiled.service.render(names, None) {
            rendered if rendered.is_empty() && empty => Err(TemplateError::Nameless),
            _ => Ok(()),
        }
    }

    /// What is looked for under a name. `plain` is the definition's own, of which all that is no text
    /// is taken.
    pub fn render(&self, plain: &ServiceQuery, names: Names<'_>) -> Rendered {
        let mut rendered = plain.clone();
        let Some(compiled) = &self.compiled else {
            return rendered;
        };
        let groups = compiled
            .regexp
            .as_ref()
            .and_then(|regexp| pattern::compile(regexp).ok()?.captures(names.full));
        let one = |text: &Text| text.render(names, groups.as_ref());
        let list = |list: &Option<Vec<Text>>| {
            let texts = list.as_ref()?;
            Some(texts.iter().map(&one).collect::<Vec<_>>())
        };
        let map = |map: &Option<BTreeMap<String, Text>>| {
            let texts = map.as_ref()?;
            let pairs = texts.iter().map(|(key, text)| (key.clone(), one(text)));
            Some(pairs.collect::<BTreeMap<_, _>>())
        };
        rendered.service = one(&compiled.service);
        rendered.near = one(&compiled.near);
        rendered.peer = one(&compiled.peer);
        rendered.tags = list(&compiled.tags);
        rendered.ignore_check_ids = list(&compiled.ignore_check_ids);
        rendered.failover.datacenters = list(&compiled.datacenters);
        rendered.node_meta = map(&compiled.node_meta);
        rendered.service_meta = map(&compiled.service_meta);
        let targets = rendered.failover.targets.iter_mut().flatten();
        let texts = compiled.targets.iter().flatten();
        for (target, (peer, datacenter)) in targets.zip(texts) {
            target.peer = one(peer);
            target.datacenter = one(datacenter);
        }
        if compiled.remove_empty_tags {
            let tags = rendered.tags.iter_mut();
            tags.for_each(|tags| tags.retain(|tag| !tag.is_empty()));
        }
        rendered
    }
}

impl Text {
    fn new(text: &str, path: &'static str) -> Result<Self, TemplateError> {
        parts(text)
            .map(Self)
            .map_err(|problem| TemplateError::Format {
                text: text.to_owned(),
                path,
                problem,
            })
    }

    fn render(&self, names: Names<'_>, groups: Option<&regex_lite::Captures<'_>>) -> String {
        let mut rendered = String::new();
        for part in &self.0 {
            rendered.push_str(match part {
                Part::Literal(text) => text,
                Part::Full => names.full,
                Part::Prefix => names.prefix,
                // Trimmed as it is written, unlike the look-up, which does not mind the case.
                Part::Suffix => names.full.strip_prefix(names.prefix).unwrap_or(names.full),
                Part::Segment => "",
                Part::Match(group) => groups
                    .and_then(|groups| groups.get(*group))
                    .map_or("", |found| found.as_str()),
            });
        }
        rendered
    }
}

/// Splits a text into what is literal and what is filled in.
fn parts(text: &str) -> Result<Vec<Part>, String> {
    let mut parts = Vec::new();
    let mut literal = String::new();
    let mut rest = text;
    while let Some(at) = rest.find("${") {
        let (before, from) = rest.split_at(at);
        if let Some(kept) = before.strip_suffix('$') {
            literal.push_str(kept);
            literal.push_str("${");
            rest = &from[2..];
            continue;
        }
        literal.push_str(before);
        let end = from
            .find('}')
            .ok_or_else(|| "\"${\" without its \"}\"".to_owned())?;
        if !literal.is_empty() {
            parts.push(Part::Literal(std::mem::take(&mut literal)));
        }
        parts.push(part(from[2..end].trim())?);
        rest = &from[end + 1..];
    }
    literal.push_str(rest);
    if !literal.is_empty() {
        parts.push(Part::Literal(literal));
    }
    Ok(parts)
}

fn part(inside: &str) -> Result<Part, String> {
    match inside {
        "name.full" => return Ok(Part::Full),
        "name.prefix" => return Ok(Part::Prefix),
        "name.suffix" => return Ok(Part::Suffix),
        "agent.segment" => return Ok(Part::Segment),
        _ => {}
    }
    let argument = inside
        .strip_prefix("match")
        .and_then(|rest| rest.trim_start().strip_prefix('('))
        .and_then(|rest| rest.strip_suffix(')'));
    match argument.map(|argument| argument.trim().parse::<usize>()) {
        Some(Ok(group)) if group <= GROUP_MAX => Ok(Part::Match(group)),
        Some(_) => Err(format!(
            "match() takes a number up to {GROUP_MAX}, not {inside:?}"
        )),
        None => Err(format!(
            "{inside:?} is not understood: there are name.full, name.prefix, name.suffix, agent.segment and match(N)"
        )),
    }
}

#[cfg(test)]
mod tests;
