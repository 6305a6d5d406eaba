//! The names of configs and services, and where they are stored.
//!
//! | key under [`PREFIX`] | value |
//! |---|---|
//! | `config/NAMESPACE/GROUP/DATAID` | a config |
//! | the same, then `@beta` or `@tag=TAG` | its variant for some clients |
//! | `version/`, the name of a config or variant, then `#REVISION` | a former version of it |
//! | `service/NAMESPACE/GROUP/NAME` | the settings of a service |
//! | `namespace/NAMESPACE` | the title and description of a namespace |

use meridian_catalog::permissions::{Access, Resource, Rule};
use meridian_runtime::address::is_word;

use crate::error::{Result, ensure};

pub(crate) const PREFIX: &str = "meridian/v1/nacos/";
pub(crate) const CONFIGS: &str = "meridian/v1/nacos/config/";
pub(crate) const VERSIONS: &str = "meridian/v1/nacos/version/";
pub(crate) const SERVICES: &str = "meridian/v1/nacos/service/";
pub(crate) const NAMESPACES: &str = "meridian/v1/nacos/namespace/";

pub(crate) const PUBLIC: &str = "public";
pub(crate) const DEFAULT_GROUP: &str = "DEFAULT_GROUP";
pub(crate) const DEFAULT_CLUSTER: &str = "DEFAULT";

/// What starts the catalog's name of a service outside the default namespace and group.
const MARKER: &str = "ns--";
const SERVICE_BYTES_MAX: usize = 512;

/// Returns `text` if it has up to `limit` letters, digits and `punctuation`.
pub(crate) fn word<'a>(
    field: &str,
    text: &'a str,
    punctuation: &str,
    limit: usize,
) -> Result<&'a str> {
    ensure!(!text.is_empty(), Missing, "{field} is missing");
    ensure!(
        text.len() <= limit && is_word(text, punctuation),
        Invalid,
        "{field} is invalid; use up to {limit} letters, digits and {punctuation}"
    );
    Ok(text)
}

pub(crate) fn namespace(text: &str) -> Result<&str> {
    if text.is_empty() {
        Ok(PUBLIC)
    } else {
        word("namespace", text, "_-", 64)
    }
}

pub(crate) fn group(text: &str) -> Result<&str> {
    if text.is_empty() {
        Ok(DEFAULT_GROUP)
    } else {
        word("group", text, "_-:.", 128)
    }
}

pub(crate) fn cluster(text: &str) -> Result<&str> {
    if text.is_empty() {
        Ok(DEFAULT_CLUSTER)
    } else {
        word("clusterName", text, "_-.", 64)
    }
}

/// Returns the key whose waiters a change of `key` wakes: the config for a variant, and [`VERSIONS`] for any version.
pub(crate) fn topic_of(key: &[u8]) -> &[u8] {
    if key.starts_with(VERSIONS.as_bytes()) {
        return VERSIONS.as_bytes();
    }
    match key.iter().position(|byte| *byte == b'@') {
        Some(end) if key.starts_with(CONFIGS.as_bytes()) => &key[..end],
        Some(_) | None => key,
    }
}

/// A valid `NAMESPACE/GROUP/DATAID`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ConfigName(String);

/// One of the contents of a config.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Variant<'a> {
    Main,
    /// For the clients at some addresses.
    Beta,
    /// For the clients with this tag.
    Tag(&'a str),
}

impl<'a> Variant<'a> {
    pub(crate) fn of_tag(tag: &'a str) -> Result<Self> {
        if tag.is_empty() {
            Ok(Self::Main)
        } else {
            word("tag", tag, "_-:.", 128).map(Self::Tag)
        }
    }
}

impl ConfigName {
    pub(crate) fn new(tenant: &str, group_name: &str, data_id: &str) -> Result<Self> {
        Ok(Self(
            [
                namespace(tenant)?,
                group(group_name)?,
                word("dataId", data_id, "_-:.", 256)?,
            ]
            .join("/"),
        ))
    }

    /// Parses what follows [`CONFIGS`] in a key.
    pub(crate) fn parse(path: &[u8]) -> Option<(Self, Variant<'_>)> {
        let path = str::from_utf8(path).ok()?;
        let (path, variant) = match path.split_once('@') {
            None => (path, Variant::Main),
            Some((path, "beta")) => (path, Variant::Beta),
            Some((path, rest)) => (
                path,
                Variant::of_tag(rest.strip_prefix("tag=").filter(|tag| !tag.is_empty())?).ok()?,
            ),
        };
        let [namespace, group, data_id] = three_parts(path);
        let name = Self::new(namespace, group, data_id).ok()?;
        (name.0 == path).then_some((name, variant))
    }

    pub(crate) fn path(&self) -> &str {
        &self.0
    }

    /// Returns the namespace, the group and the dataId.
    pub(crate) fn parts(&self) -> [&str; 3] {
        three_parts(&self.0)
    }

    pub(crate) fn key(&self, variant: Variant<'_>) -> Vec<u8> {
        let [kind, tag] = match variant {
            Variant::Main => ["", ""],
            Variant::Beta => ["@beta", ""],
            Variant::Tag(tag) => ["@tag=", tag],
        };
        [CONFIGS, &self.0, kind, tag].concat().into()
    }
}

fn three_parts(path: &str) -> [&str; 3] {
    let mut parts = path.splitn(3, '/');
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// A valid name of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ServiceName {
    pub(crate) namespace: String,
    pub(crate) group: String,
    pub(crate) name: String,
    /// `NAME`, `ns--NAMESPACE--NAME` or `ns--NAMESPACE--GROUP--NAME`. No two services have the same, and no namespace's
    /// prefix is that of another, so a rule for that prefix is a right to the namespace.
    pub(crate) in_catalog: String,
}

impl ServiceName {
    /// `name` can have the form `GROUP@@NAME`.
    pub(crate) fn new(tenant: &str, group_name: &str, name: &str) -> Result<Self> {
        let (group_name, name) = name.split_once("@@").unwrap_or((group_name, name));
        let namespace = namespace(tenant)?;
        let group = group(group_name)?;
        ensure!(!name.is_empty(), Missing, "serviceName is missing");
        ensure!(
            name.len() <= SERVICE_BYTES_MAX
                && name.bytes().all(|byte| byte.is_ascii_graphic())
                && !name.starts_with('@')
                && !name.contains("@@"),
            Invalid,
            "serviceName is invalid; use up to {SERVICE_BYTES_MAX} ASCII characters, without blanks and @@"
        );
        let is_marked = name
            .get(..MARKER.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(MARKER));
        let in_catalog = match (namespace, group) {
            (PUBLIC, DEFAULT_GROUP) if !is_marked => name.to_owned(),
            (_, DEFAULT_GROUP) if !name.contains("--") => {
                format!("{MARKER}{}--{name}", escape(namespace))
            }
            _ => format!("{MARKER}{}--{}--{name}", escape(namespace), escape(group)),
        };
        Ok(Self {
            namespace: namespace.to_owned(),
            group: group.to_owned(),
            name: name.to_owned(),
            in_catalog,
        })
    }

    /// Returns the service that has this name in the catalog.
    pub(crate) fn from_catalog(text: &str) -> Option<Self> {
        let name = match text.strip_prefix(MARKER) {
            None => Self::new(PUBLIC, DEFAULT_GROUP, text),
            Some(rest) => {
                let (namespace, rest) = rest.split_once("--")?;
                let (group, name) = rest.split_once("--").unwrap_or((DEFAULT_GROUP, rest));
                Self::new(&namespace.replace('~', "-"), &group.replace('~', "-"), name)
            }
        };
        name.ok().filter(|name| name.in_catalog == text)
    }

    /// Reverses [`Self::settings_key`].
    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        let [namespace, group, name] =
            three_parts(str::from_utf8(key).ok()?.strip_prefix(SERVICES)?);
        Self::new(namespace, group, name).ok()
    }

    pub(crate) fn path(&self) -> String {
        [&*self.namespace, &self.group, &self.name].join("/")
    }

    /// Returns `GROUP@@NAME`.
    pub(crate) fn long(&self) -> String {
        [&self.group, "@@", &self.name].concat()
    }

    pub(crate) fn settings_key(&self) -> Vec<u8> {
        [SERVICES, &self.namespace, "/", &self.group, "/", &self.name]
            .concat()
            .into()
    }
}

/// Returns the rules that grant `access` to the services of one namespace.
pub(crate) fn service_rules(name: &str, access: Access) -> Result<Vec<Rule>> {
    // Clients send an empty name for `public`. From an operator, it is more likely a variable that is not set.
    ensure!(!name.is_empty(), Missing, "namespace is missing");
    let name = namespace(name)?;
    let rule = |prefix: String, access: Option<Access>| Rule {
        resource: Resource::Service,
        prefix,
        access,
    };
    let mut rules = vec![rule(format!("{MARKER}{}--", escape(name)), Some(access))];
    // Most services of `public` have no prefix, so their rule needs an exception for all other namespaces.
    if name == PUBLIC {
        rules.push(rule(String::new(), Some(access)));
        rules.push(rule(MARKER.to_owned(), None));
    }
    Ok(rules)
}

/// Keeps the dashes in a part from being read as the separator after it.
fn escape(part: &str) -> String {
    if part.contains("--") || part.ends_with('-') {
        part.replace('-', "~")
    } else {
        part.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_names_are_reversible_and_keep_namespaces_apart() {
        let parts = [
            PUBLIC,
            DEFAULT_GROUP,
            "a",
            "a-",
            "-a",
            "a--b",
            "-",
            "ns",
            "ns--a--b",
            "NS--a--b",
        ];
        for namespace in parts {
            for group in parts {
                for name in parts {
                    let service = ServiceName::new(namespace, group, name).unwrap();
                    let is_in_a = service.in_catalog.to_lowercase().starts_with("ns--a--");
                    assert_eq!(is_in_a, namespace == "a", "{service:?}");
                    assert_eq!(
                        ServiceName::from_catalog(&service.in_catalog),
                        Some(service)
                    );
                }
            }
        }
    }

    #[test]
    fn rules_of_a_namespace_cover_its_services_and_no_others() {
        let parts = [
            PUBLIC,
            DEFAULT_GROUP,
            "public-",
            "a",
            "a-",
            "-a",
            "ab",
            "a--b",
            "-",
            "ns--a--b",
        ];
        for granted in parts {
            let rules = service_rules(granted, Access::Read).unwrap();
            for namespace in parts {
                for (group, name) in parts
                    .into_iter()
                    .flat_map(|group| parts.map(|name| (group, name)))
                {
                    let service = ServiceName::new(namespace, group, name).unwrap();
                    let access = rules
                        .iter()
                        .filter(|rule| service.in_catalog.starts_with(rule.prefix.as_str()))
                        .max_by_key(|rule| rule.prefix.len())
                        .and_then(|rule| rule.access);
                    assert_eq!(
                        access.is_some(),
                        namespace == granted,
                        "{granted}: {service:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn only_the_stored_spelling_of_a_config_is_a_name() {
        for path in ["a/b/c", "a/b/c@beta", "a/b/c@tag=x"] {
            let (name, variant) = ConfigName::parse(path.as_bytes()).unwrap();
            assert_eq!(name.key(variant), [CONFIGS, path].concat().as_bytes());
        }
        for path in ["/b/c", "a//c", "a/b", "a/b/c/d", "a/b/c@", "a/b/c@tag="] {
            assert_eq!(ConfigName::parse(path.as_bytes()), None, "{path}");
        }
    }
}
