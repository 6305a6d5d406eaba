//! What a configuration is read from: a file, the environment, and an installation's settings.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use toml::{Table, Value};

/// What a node is. That decides which tables its file may have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeKind {
    /// A gateway, a mirror or both, beside an etcd cluster and in no installation.
    #[default]
    Standalone,
    /// A machine of a site.
    Site,
    /// A gateway behind hubs.
    Gateway,
    /// Only a member of the arbiter.
    Witness,
}

/// What an installation supplies to one of its machines. The default is that of a standalone node.
#[derive(Clone, Debug, Default)]
pub struct Inherited {
    /// What the machine has joined as.
    pub kind: NodeKind,
    /// The settings that apply unless the machine's own file overrides them.
    pub values: Table,
}

/// The inputs of a configuration other than its file.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// Environment variables. Only those that start with `MERIDIAN__` are used.
    pub variables: BTreeMap<String, String>,
    /// The default of `node.name`.
    pub host_name: Option<String>,
    /// The base of relative paths.
    pub dir: PathBuf,
    /// What the node's installation supplies.
    pub inherited: Inherited,
}

impl Environment {
    /// Returns the inherited values, overridden by `text` and then by the variables. `path` is used only in errors.
    pub(crate) fn merge_with(&self, text: &str, path: &Path) -> Result<Table, LoadError> {
        // The library's message for a syntax error quotes the text, which may contain a secret.
        parse_toml(text, path)?;
        let variables = config::Environment::with_prefix("MERIDIAN")
            .separator("__")
            .source(Some(self.variables.clone().into_iter().collect()));
        let own = config::Config::builder()
            .add_source(config::File::from_str(text, config::FileFormat::Toml))
            .add_source(variables)
            .build()
            .and_then(config::Config::try_deserialize)
            .map_err(|error| LoadError::Invalid(path.to_owned(), vec![error.to_string()]))?;
        let mut all = self.inherited.values.clone();
        merge(&mut all, own);
        Ok(all)
    }
}

/// An error from loading the configuration file at a path.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error("{0}: cannot be read ({1})")]
    Unreadable(PathBuf, io::Error),
    /// The file is not TOML. Has the line, the column and the parser's message.
    #[error("{0}:{1}:{2}: {3}")]
    Syntax(PathBuf, usize, usize, String),
    /// Keys are missing or invalid. Has one line for each problem.
    #[error("{}: invalid configuration:\n  {}", .0.display(), .1.join("\n  "))]
    Invalid(PathBuf, Vec<String>),
}

/// Parses any TOML. `path` is used only in errors, which never quote the text: it may contain a secret.
pub fn parse_toml(text: &str, path: &Path) -> Result<Table, LoadError> {
    text.parse::<Table>().map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let before = text.get(..offset).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        LoadError::Syntax(path.into(), line, column, error.message().trim().into())
    })
}

/// Overrides the values in `into`, table by table.
pub fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(into)), Value::Table(from)) => merge(into, from),
            (_, value) => drop(into.insert(key, value)),
        }
    }
}
