//! Reads TOML tables key by key.
//!
//! Unlike serde, it continues after an error, so that one run shows every problem. A method that
//! returns `None` has reported at least one problem.

use std::collections::BTreeMap;

use meridian_runtime::secrets::hide_secrets;
use toml::{Table, Value};

use crate::{
    input::{Environment, NodeKind},
    values::{Kind, Parser, RawValue, wrong_type},
};

/// Declares structs and a `read` function for each.
///
/// In each field, the expression after `=` calls a method of [`Key`]. `checked by METHOD` validates the
/// struct once all of its fields are valid.
#[macro_export]
macro_rules! tables {
    ($(
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident $(checked by $check:ident)? {
            $( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $method:ident $arguments:tt, )+
        }
    )+) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $visibility struct $name {
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        impl $name {
            /// Reads the table. Returns `None` if it has reported a problem.
            $visibility fn read(section: &mut $crate::Section<'_>) -> Option<Self> {
                let ($($field,)+) = ($(
                    section.key(stringify!($field), concat!($($doc),+)).$method $arguments,
                )+);
                Some(Self { $( $field: $field?.into(), )+ }) $( .inspect(|table| table.$check(section)) )?
            }
        }
    )+};
}
pub(crate) use tables;

/// One pass over a configuration.
#[derive(Default)]
pub(crate) struct Reader {
    environment: Environment,
    /// The variable that sets each overridden key path.
    overrides: BTreeMap<String, String>,
    /// Whether absent tables are read too, to list every key for the reference.
    visits_all: bool,
    pub(crate) tables: Vec<TableInfo>,
    pub(crate) problems: Vec<String>,
}

pub(crate) struct TableInfo {
    pub(crate) path: String,
    pub(crate) doc: &'static str,
    pub(crate) keys: Vec<KeyInfo>,
}

pub(crate) struct KeyInfo {
    pub(crate) name: String,
    pub(crate) doc: &'static str,
    pub(crate) expected: String,
    pub(crate) kind: Kind,
    pub(crate) is_list: bool,
    pub(crate) fallback: Fallback,
    /// The effective value.
    pub(crate) value: Option<Value>,
}

/// What applies if a key is absent.
pub(crate) enum Fallback {
    Error,
    Nothing,
    /// A default value, in the syntax of an environment variable.
    Text(String),
}

impl Reader {
    pub(crate) fn new(environment: Environment) -> Self {
        let mut overrides = BTreeMap::new();
        for variable in environment.variables.keys() {
            if let Some(path) = variable.to_lowercase().strip_prefix("meridian__") {
                overrides.insert(path.replace("__", "."), variable.clone());
            }
        }
        Self {
            environment,
            overrides,
            ..Self::default()
        }
    }

    /// Returns a reader for a machine of a site, which can have every shared setting.
    pub(crate) fn of_site() -> Self {
        let mut reader = Self::default();
        reader.environment.inherited.kind = NodeKind::Site;
        reader
    }

    /// Returns every table and key that `read` supports.
    pub(crate) fn describe<T>(read: impl Read<T>) -> Vec<TableInfo> {
        let mut reader = Self {
            visits_all: true,
            ..Self::of_site()
        };
        reader.environment.host_name = Some("HOSTNAME".to_owned());
        reader.read(String::new(), "", Table::new(), read);
        reader.tables
    }

    /// Reads the table at `path` and reports its unknown keys.
    pub(crate) fn read<T>(
        &mut self,
        path: String,
        doc: &'static str,
        table: Table,
        read: impl Read<T>,
    ) -> Option<T> {
        let index = self.tables.len();
        let keys = Vec::new();
        self.tables.push(TableInfo { path, doc, keys });
        let mut section = Section {
            reader: self,
            index,
            unread: table,
            known: Vec::new(),
        };
        let value = read(&mut section);
        for key in section.unread_keys() {
            let fix = match suggest(&key, &section.known) {
                Some(known) => format!("did you mean {known}?"),
                None => format!("expected one of {}", section.known.join(", ")),
            };
            section.report(&key, format!("is not a known key; {fix}"));
        }
        value
    }
}

/// Returns the closest known key, allowing one typo per three letters.
pub(crate) fn suggest<'a>(key: &str, known: &'a [String]) -> Option<&'a String> {
    let distance = |known: &&String| strsim::osa_distance(&key.to_lowercase(), known);
    let closest = known.iter().min_by_key(distance)?;
    (distance(&closest) <= (key.len() / 3).max(1)).then_some(closest)
}

/// Returns what `read` produces from an empty table.
pub fn defaults<T>(read: impl Read<T>) -> T {
    let value = Reader::default().read(String::new(), "", Table::new(), read);
    value.expect("every key of the table has a valid default")
}

/// A function that reads a `T` from a section.
pub trait Read<T>: FnOnce(&mut Section<'_>) -> Option<T> {}

impl<T, F: FnOnce(&mut Section<'_>) -> Option<T>> Read<T> for F {}

/// A table that is being read.
pub struct Section<'r> {
    reader: &'r mut Reader,
    /// Position in [`Reader::tables`].
    index: usize,
    unread: Table,
    known: Vec<String>,
}

impl<'r> Section<'r> {
    /// Declares a key of this table, with its description.
    pub fn key<'s>(&'s mut self, name: &'s str, doc: &'static str) -> Key<'s, 'r> {
        Key {
            section: self,
            name,
            doc,
        }
    }

    pub(crate) fn node_kind(&self) -> NodeKind {
        self.reader.environment.inherited.kind
    }

    /// Returns the value of a key that has not been read yet.
    pub(crate) fn peek(&self, key: &str) -> Option<&Value> {
        self.unread.get(key)
    }

    pub(crate) fn unread_keys(&self) -> Vec<String> {
        self.unread.keys().cloned().collect()
    }

    /// Reports `message` if `key` is present.
    pub(crate) fn forbid(&mut self, key: &str, message: &str) {
        if self.unread.remove(key).is_some() {
            self.report(key, message);
        }
    }

    /// Reports a problem. `message` has the form "problem; fix".
    pub fn report(&mut self, key: &str, message: impl AsRef<str>) {
        let path = self.path(key);
        let mut line = format!("{path}: {}", hide_secrets(message.as_ref()));
        let prefix = format!("{}.", path.split('[').next().unwrap_or(&path));
        let mut overrides = self.reader.overrides.iter();
        if let Some((_, variable)) =
            overrides.find(|(key, _)| format!("{key}.").starts_with(&prefix))
        {
            line += &format!(" (set by {variable})");
        }
        self.reader.problems.push(line);
    }

    pub(crate) fn path(&self, key: &str) -> String {
        match self.reader.tables[self.index].path.as_str() {
            "" => key.to_owned(),
            table => format!("{table}.{key}"),
        }
    }

    fn keys(&mut self) -> &mut Vec<KeyInfo> {
        &mut self.reader.tables[self.index].keys
    }
}

/// A key that is about to be read.
pub struct Key<'s, 'r> {
    pub(crate) section: &'s mut Section<'r>,
    name: &'s str,
    pub(crate) doc: &'static str,
}

impl Key<'_, '_> {
    /// Reads a value that must be set.
    pub fn required<T>(self, parser: Parser<T>) -> Option<T> {
        self.value(Fallback::Error, parser)?
    }

    /// Reads a value that may be absent.
    pub fn optional<T>(self, parser: Parser<T>) -> Option<Option<T>> {
        self.value(Fallback::Nothing, parser)
    }

    /// Reads a value, or `default` in the syntax of an environment variable.
    pub fn or<T>(self, default: impl ToString, parser: Parser<T>) -> Option<T> {
        self.value(Fallback::Text(default.to_string()), parser)?
    }

    /// Reads a list that may be absent.
    pub fn or_empty<T>(self, list: Parser<Vec<T>>) -> Option<Vec<T>> {
        self.optional(list).map(Option::unwrap_or_default)
    }

    pub(crate) fn or_host_name<T>(self, parser: Parser<T>) -> Option<T> {
        let name = self.section.reader.environment.host_name.clone();
        self.value(name.map_or(Fallback::Error, Fallback::Text), parser)?
    }

    /// Reads a nested table. An absent table is read as an empty one.
    pub fn table<T>(mut self, read: impl Read<T>) -> Option<T> {
        let path = self.section.path(self.name);
        let table = match self.take() {
            None => Table::new(),
            Some(Value::Table(table)) => table,
            Some(other) => {
                let message = format!("{}; expected the table [{path}]", wrong_type(&other));
                self.section.report(self.name, message);
                return None;
            }
        };
        self.section.reader.read(path, self.doc, table, read)
    }

    /// Reads a nested table that may be absent.
    pub fn optional_table<T>(mut self, read: impl Read<T>) -> Option<Option<T>> {
        if self.section.peek(self.name).is_some() || self.section.reader.visits_all {
            return self.table(read).map(Some);
        }
        self.take();
        Some(None)
    }

    /// Reads a table that is optional only if one of the tables `others`, which must be read later, is present.
    pub(crate) fn table_unless<T>(
        self,
        mut others: impl Iterator<Item = &'static str>,
        read: impl Read<T>,
    ) -> Option<Option<T>> {
        if others.any(|other| self.section.peek(other).is_some()) {
            self.optional_table(read)
        } else {
            self.table(read).map(Some)
        }
    }

    /// Reads keys of the enclosing table.
    pub fn flatten<T>(self, read: impl Read<T>) -> Option<T> {
        read(self.section)
    }

    /// Reads keys of the enclosing table that must be set together or not at all.
    pub fn all_or_none<T>(self, read: impl Read<T>) -> Option<Option<T>> {
        let section = self.section;
        let unread = section.unread.len();
        let problems = section.reader.problems.len();
        let first = section.keys().len();
        let value = read(section);
        if section.unread.len() < unread {
            return value.map(Some);
        }
        section.reader.problems.truncate(problems);
        for key in &mut section.keys()[first..] {
            key.fallback = Fallback::Nothing;
        }
        Some(None)
    }

    fn take(&mut self) -> Option<Value> {
        self.section.known.push(self.name.to_owned());
        self.section.unread.remove(self.name)
    }

    fn value<T>(mut self, fallback: Fallback, parser: Parser<T>) -> Option<Option<T>> {
        let mut value = self.take();
        let Self { section, name, doc } = self;
        let is_untyped =
            value.is_none() || section.reader.overrides.contains_key(&section.path(name));
        if let Fallback::Text(default) = &fallback {
            value.get_or_insert_with(|| default.as_str().into());
        }
        let dir = &section.reader.environment.dir;
        let result = match (&mut value, &fallback) {
            (Some(value), _) => (parser.parse)(RawValue {
                value,
                is_untyped,
                dir,
            })
            .map(Some),
            (None, Fallback::Error) => Err(vec![(None, "is missing".to_owned())]),
            (None, _) => Ok(None),
        };
        let expected = parser.expected;
        for (index, problem) in result.as_ref().err().into_iter().flatten() {
            let key = index.map_or(name.to_owned(), |index| format!("{name}[{index}]"));
            section.report(&key, format!("{problem}; expected {expected}"));
        }
        let name = name.to_owned();
        section.keys().push(KeyInfo {
            name,
            doc,
            expected,
            kind: parser.kind,
            is_list: parser.is_list,
            fallback,
            value,
        });
        result.ok()
    }
}
