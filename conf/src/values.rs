//! Parsers for the value types that several tables use.

use std::{
    fmt,
    fs::File,
    io,
    net::SocketAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use toml::Value;

use crate::address::{Endpoint, HostPort, is_word};
use meridian_advice::Advice;
use meridian_runtime::secrets::HIDDEN;

const NAME: &str =
    "1 to 63 letters, digits, dots, dashes or underscores, starting with a letter or digit";

/// What a value is, as far as `meridian config` has to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any other string.
    Text,
    /// A number or a boolean.
    Literal,
    /// `IP:PORT`.
    Address,
    /// A path on each machine.
    Path,
    /// A file that the node reads.
    File,
    /// A string that is never shown.
    Secret,
}

/// The input of a parser.
pub(crate) struct RawValue<'a> {
    /// A parser may replace this with the form that `meridian config check` should print.
    pub(crate) value: &'a mut Value,
    /// True for environment variables and defaults, which are strings whatever the key's type.
    pub(crate) is_untyped: bool,
    pub(crate) dir: &'a Path,
}

impl RawValue<'_> {
    pub(crate) fn text(&self) -> Result<&str, String> {
        self.value.as_str().ok_or_else(|| wrong_type(self.value))
    }
}

/// Each error has the index of the list entry that it refers to, if any.
type ParseResult<T> = Result<T, Vec<(Option<usize>, String)>>;

/// Checks a value, and converts it.
pub struct Parser<T> {
    /// Describes the valid values, for error messages and the reference.
    pub(crate) expected: String,
    pub(crate) kind: Kind,
    pub(crate) is_list: bool,
    pub(crate) parse: Box<dyn Fn(RawValue<'_>) -> ParseResult<T>>,
}

impl<T> Parser<T> {
    pub(crate) fn new(
        expected: impl Into<String>,
        parse: impl Fn(RawValue<'_>) -> Result<T, String> + 'static,
    ) -> Self {
        Self {
            expected: expected.into(),
            kind: Kind::Text,
            is_list: false,
            parse: Box::new(move |raw| parse(raw).map_err(|problem| vec![(None, problem)])),
        }
    }

    fn of_kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }
}

pub(crate) fn wrong_type(value: &Value) -> String {
    let found = match value {
        Value::Integer(_) => "number",
        Value::Array(_) => "list",
        other => other.type_str(),
    };
    format!("is a {found}")
}

/// Quotes a value for an error message, unless it may contain a password.
fn quoted(text: &str) -> String {
    if text.contains('@') {
        "the value".to_owned()
    } else {
        format!("{text:?}")
    }
}

/// A string that `parse` accepts.
pub fn string<T>(
    expected: impl Into<String>,
    parse: impl Fn(&str) -> Option<T> + 'static,
) -> Parser<T> {
    Parser::new(expected, move |raw| {
        let text = raw.text()?;
        parse(text).ok_or_else(|| format!("{} is not valid", quoted(text)))
    })
}

/// A string for which `is_valid` is true.
pub fn string_if(expected: &str, is_valid: fn(&str) -> bool) -> Parser<String> {
    string(expected, move |text| {
        is_valid(text).then(|| text.to_owned())
    })
}

/// A non-empty list without duplicates. A single value is a list of one. In environment variables,
/// commas separate the entries.
pub fn list<T: PartialEq + 'static>(entry: Parser<T>) -> Parser<Vec<T>> {
    let expected = format!("a list, each entry {}", entry.expected);
    let parse = move |raw: RawValue<'_>| {
        let mut values = match raw.value.clone() {
            Value::Array(values) => values,
            Value::String(text) if raw.is_untyped => {
                text.split(',').map(|entry| entry.trim().into()).collect()
            }
            single => vec![single],
        };
        let mut list = Vec::new();
        let mut errors = Vec::new();
        if values.is_empty() {
            errors.push((None, "is empty".to_owned()));
        }
        for (index, value) in values.iter_mut().enumerate() {
            match (entry.parse)(RawValue {
                value,
                is_untyped: raw.is_untyped,
                dir: raw.dir,
            }) {
                Ok(parsed) if !list.contains(&parsed) => list.push(parsed),
                Ok(_) => errors.push((Some(index), "is a duplicate".to_owned())),
                Err(inner) => errors.extend(inner.into_iter().map(|(_, text)| (Some(index), text))),
            }
        }
        *raw.value = Value::Array(values);
        if errors.is_empty() {
            Ok(list)
        } else {
            Err(errors)
        }
    };
    Parser {
        expected,
        kind: entry.kind,
        is_list: true,
        parse: Box::new(parse),
    }
}

/// One of these words.
pub fn one_of<T: Copy>(choices: &'static [(&'static str, T)]) -> Parser<T> {
    let names: Vec<_> = choices.iter().map(|(name, _)| quoted(name)).collect();
    string(names.join(" or "), move |text| {
        Some(choices.iter().find(|(name, _)| *name == text)?.1)
    })
}

/// Checks the name of a node or region. The error quotes the name and describes the valid ones.
pub fn check_name(text: &str) -> Result<(), String> {
    // 63 is the maximum length of a DNS label.
    if text.len() <= 63 && is_word(text, ".-_") && is_word(&text[..1], "") {
        Ok(())
    } else {
        Err(format!("{text:?} is not valid; expected {NAME}"))
    }
}

/// A name that passes [`check_name`].
pub fn name() -> Parser<String> {
    string_if(NAME, |text| check_name(text).is_ok())
}

/// `IP:PORT`.
pub fn address() -> Parser<SocketAddr> {
    string("IP:PORT", |text| text.parse().ok()).of_kind(Kind::Address)
}

pub(crate) fn endpoint() -> Parser<Endpoint> {
    from_str("http://HOST:PORT or https://HOST:PORT")
}

pub(crate) fn host_port() -> Parser<HostPort> {
    from_str("HOST:PORT")
}

fn from_str<T: std::str::FromStr<Err: fmt::Display> + 'static>(expected: &str) -> Parser<T> {
    Parser::new(expected, |raw| {
        let text = raw.text()?;
        text.parse()
            .map_err(|error| format!("{} {error}", quoted(text)))
    })
}

/// True or false.
pub fn boolean() -> Parser<bool> {
    Parser::new("true or false", |raw| {
        if raw.is_untyped
            && let Ok(parsed) = raw.text()?.parse()
        {
            *raw.value = Value::Boolean(parsed);
        }
        raw.value.as_bool().ok_or_else(|| wrong_type(raw.value))
    })
    .of_kind(Kind::Literal)
}

/// An integer.
pub fn number(range: RangeInclusive<u64>) -> Parser<u64> {
    let expected = format!("an integer from {} to {}", range.start(), range.end());
    Parser::new(expected, move |raw| {
        if raw.is_untyped
            && let Ok(parsed) = raw.text()?.parse()
        {
            *raw.value = Value::Integer(parsed);
        }
        let Value::Integer(number) = *raw.value else {
            return Err(wrong_type(raw.value));
        };
        let valid = u64::try_from(number).ok().filter(|n| range.contains(n));
        valid.ok_or_else(|| format!("{number} is out of range"))
    })
    .of_kind(Kind::Literal)
}

/// A duration such as "10s".
pub fn duration(min: &'static str, max: &'static str) -> Parser<Duration> {
    string(format!("a duration from {min:?} to {max:?}"), move |text| {
        let [min, value, max] = [min, text, max].map(|text| humantime::parse_duration(text).ok());
        (min?..=max?).contains(&value?).then_some(value?)
    })
}

pub(crate) fn timeout() -> Parser<Duration> {
    duration("10ms", "1h")
}

/// A path that need not exist.
pub fn path() -> Parser<PathBuf> {
    Parser::new("a path", resolve).of_kind(Kind::Path)
}

/// A file that can be read. An installation copies it to its machines.
pub fn file() -> Parser<PathBuf> {
    Parser::new("the path of a readable file", |raw| {
        let (dir, name) = (raw.dir, raw.text()?.to_owned());
        let path = resolve(raw)?;
        match File::open(&path).and_then(|file| file.metadata()) {
            Ok(metadata) if metadata.is_file() => Ok(path),
            Ok(_) => Err(format!("{} is not a file", path.display())),
            Err(error) => Err(unreadable(dir, &name, &error)),
        }
    })
    .of_kind(Kind::File)
}

/// Says why the file `name`, which is relative to `dir`, cannot be read. It quotes only what looks like a path.
pub fn unreadable(dir: &Path, name: &str, error: &io::Error) -> String {
    let path = dir.join(name);
    if meridian_runtime::secrets::is_path(dir, name) {
        format!("{} cannot be read ({error})", path.display())
    } else {
        format!("the file that it names cannot be read ({error})")
    }
}

fn resolve(raw: RawValue<'_>) -> Result<PathBuf, String> {
    if raw.text()?.is_empty() {
        return Err("is empty".to_owned());
    }
    let path = raw.dir.join(raw.text()?);
    *raw.value = path.display().to_string().into();
    Ok(path)
}

/// A string that is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret itself.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

/// A string that is never shown.
pub fn secret() -> Parser<Secret> {
    Parser::new("8 or more ASCII characters without spaces", |raw| {
        let text = raw.text()?.to_owned();
        *raw.value = HIDDEN.into();
        if text == HIDDEN {
            Err(format!(
                "is the placeholder that `{}` prints",
                Advice::Config
            ))
        } else if text.len() < 8 || !text.chars().all(|c| c.is_ascii_graphic()) {
            Err("is not valid".to_owned())
        } else {
            Ok(Secret(text))
        }
    })
    .of_kind(Kind::Secret)
}
