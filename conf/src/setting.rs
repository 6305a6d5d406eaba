//! Single keys, as `meridian config` names them.

use std::{collections::BTreeMap, path::Path, sync::LazyLock};

use toml::{Table, Value};

use crate::{
    address::is_word,
    input::LoadError,
    node::{documented, read_file, read_root},
    protection::is_protection,
    protocol::{renamed_key, renamed_to, scope_of},
    scope::{Scope, is_within},
    section::{Reader, suggest},
    values::Kind,
};
use meridian_advice::Advice;
use meridian_runtime::secrets::{HIDDEN, hide_secrets};

/// A quota's keys are listed under `quotas.NAME`.
static ALL: LazyLock<BTreeMap<String, Setting>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    for table in documented() {
        for key in table.keys {
            let path = format!("{}.{}", table.path, key.name);
            let setting = Setting {
                scope: scope_of(&path),
                kind: key.kind,
                is_list: key.is_list,
                default: key.value,
            };
            all.insert(path, setting);
        }
    }
    all
});

/// A key that `meridian config set` accepts.
#[derive(Debug)]
pub struct Setting {
    /// [`Scope::Installation`] or [`Scope::Region`].
    pub scope: Scope,
    /// The kind of its value, or of the entries of its list.
    pub kind: Kind,
    is_list: bool,
    /// What applies while its table is used and it is not set.
    pub default: Option<Value>,
}

impl Setting {
    /// Looks a key up. The error names the key and the fix.
    pub fn find(key: &str) -> Result<&'static Self, String> {
        let (listed, quota) = listed_form(key);
        let problem = match ALL.get(&listed) {
            Some(setting) if setting.scope != Scope::Machine => return Ok(setting),
            Some(_) => {
                "is specific to a machine; put it into meridian.toml there, and restart that node"
                    .to_owned()
            }
            None if let Some(present) = renamed_key(key) => renamed_to(&present),
            None => {
                let known: Vec<_> = Self::all()
                    .map(|(known, _)| known.replace("NAME", quota))
                    .collect();
                match suggest(key, &known) {
                    Some(similar) => format!("is not a known key; did you mean {similar}?"),
                    None => format!(
                        "is not a known key; `{}` lists them",
                        Advice::ConfigShowDefaults
                    ),
                }
            }
        };
        // What does not look like a key may be a misplaced secret.
        let is_shown = key.len() <= 128 && is_word(key, "._-/");
        Err(format!(
            "{}: {problem}",
            if is_shown { key } else { HIDDEN }
        ))
    }

    /// Returns all settings, ordered by key.
    pub fn all() -> impl Iterator<Item = (&'static String, &'static Self)> {
        ALL.iter()
            .filter(|(_, setting)| setting.scope != Scope::Machine)
    }

    /// Like [`Self::find`], but `path` may also name a table.
    pub fn check_path(path: &str) -> Result<(), String> {
        let (listed, _) = listed_form(path);
        if Self::all().any(|(key, _)| is_within(key, &listed)) {
            Ok(())
        } else {
            Self::find(path).map(drop)
        }
    }

    /// Whether `key` protects something with this `value`, so that it may be unset only by its name.
    pub fn protects(key: &str, value: &Value) -> bool {
        let default = Self::find(key)
            .ok()
            .and_then(|known| known.default.as_ref());
        is_protection(key, value, default)
    }

    /// Converts the text on a command line. A list has commas between its entries, or TOML's syntax.
    pub fn parse(&self, text: &str) -> Value {
        match text.parse() {
            Ok(Value::Array(list)) if self.is_list => list.into(),
            _ if self.is_list => text.split(',').map(str::trim).collect::<Vec<_>>().into(),
            Ok(value) if self.kind == Kind::Literal => value,
            _ => text.into(),
        }
    }

    /// Converts the text of a file, which has one value on each line. Returns `None` if it has none, or too many.
    pub fn parse_lines(&self, text: &str) -> Option<Value> {
        let values: Vec<_> = meridian_runtime::text::entries(text).collect();
        match values[..] {
            [] => None,
            _ if self.is_list => Some(values.into()),
            [single] => Some(single.into()),
            _ => None,
        }
    }

    /// Checks a value by itself, without the keys that it depends on. An address may have the form `:PORT`.
    pub fn check(&self, key: &str, value: &Value) -> Result<(), String> {
        let mut table = Table::new();
        match self.port_only(value) {
            Some(port) => insert(&mut table, key, format!("127.0.0.1:{port}").into()),
            None => insert(&mut table, key, value.clone()),
        }
        let mut reader = Reader::of_site();
        reader.read(String::new(), "", table, read_root);
        let is_about_value = |line: &String| {
            line.strip_prefix(key)
                .is_some_and(|rest| rest.starts_with([':', '[']) && rest.contains("; expected "))
        };
        reader
            .problems
            .into_iter()
            .find(is_about_value)
            .map_or(Ok(()), Err)
    }

    /// Returns the port if `value` is a listen address of the form `:PORT`.
    pub fn port_only(&self, value: &Value) -> Option<u16> {
        if self.kind != Kind::Address || self.is_list {
            return None;
        }
        let text = value.as_str()?;
        text.strip_prefix(':')?.parse().ok()
    }

    /// Formats a value for people. A secret is hidden.
    pub fn display(&self, value: &Value) -> String {
        match value {
            _ if self.kind == Kind::Secret => HIDDEN.to_owned(),
            Value::String(text) => hide_secrets(text),
            other => hide_secrets(&other.to_string()),
        }
    }
}

/// Replaces the name of a quota with `NAME`. Also returns that name.
fn listed_form(path: &str) -> (String, &str) {
    let mut parts: Vec<_> = path.split('.').collect();
    let name = match &mut parts[..] {
        ["quotas", name, ..] if is_word(name, "-_") => std::mem::replace(name, "NAME"),
        _ => "NAME",
    };
    (parts.join("."), name)
}

/// Sets a dotted key, and creates the tables on its path.
pub fn insert(table: &mut Table, key: &str, value: Value) {
    let Some((name, rest)) = key.split_once('.') else {
        table.insert(key.to_owned(), value);
        return;
    };
    if let Value::Table(inner) = table.entry(name).or_insert(Table::new().into()) {
        insert(inner, rest, value);
    }
}

/// Returns the values in `table` by their dotted keys. An empty table counts as a value.
pub fn flatten(table: Table) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    for (name, value) in table {
        match value {
            Value::Table(inner) if !inner.is_empty() => all.extend(
                flatten(inner)
                    .into_iter()
                    .map(|(key, value)| (format!("{name}.{key}"), value)),
            ),
            value => drop(all.insert(name, value)),
        }
    }
    all
}

/// Returns the settings that a machine's own file or the environment overrides, with their displayed values.
pub fn overrides(path: &Path) -> Result<BTreeMap<String, String>, LoadError> {
    let (text, environment) = read_file(path)?;
    let table = environment.merge_with(&text, path)?;
    let display = |(key, value): (String, Value)| {
        let shown = Setting::find(&key).ok()?.display(&value);
        Some((key, shown))
    };
    Ok(flatten(table).into_iter().filter_map(display).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(assignment: &str) -> Result<(), String> {
        let (key, text) = assignment.split_once('=').unwrap();
        let setting = Setting::find(key)?;
        setting.check(key, &setting.parse(text))
    }

    #[test]
    fn text_gets_the_type_of_its_key() {
        for assignment in [
            "quotas.team.keys=1",
            "quotas.team.prefix=1",
            "etcd.flags=--max-txn-ops=256,--snapshot-count=10",
            "etcd.flags=['--feature-gates=A=true,B=true']",
        ] {
            assert_eq!(check(assignment), Ok(()));
        }
    }

    #[test]
    fn errors_name_the_fix() {
        for (assignment, fix) in [
            ("quotas.team.kyes=1", "did you mean quotas.team.keys?"),
            ("quotas.team.keys=many", "expected an integer"),
            ("quotas.a/b.keys=1", "is not a known key"),
            ("move.durability=sync", "expected \"home\" or \"standby\""),
            ("etcd.flags=--force-new-cluster", "Meridian itself"),
            ("move.first=eu", "is not a known key"),
            ("etcd.binary=/bin/sh", "meridian.toml"),
        ] {
            let error = check(assignment).unwrap_err();
            assert!(error.contains(fix), "{error}");
        }
    }
}
