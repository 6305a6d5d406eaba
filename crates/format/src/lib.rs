//! The version check of stored formats (decision 0056). `docs/reference/formats.md` lists the formats.
//!
//! The module that owns a format declares one [`Format`], and reads every stored value through it. The version is checked before the
//! contents, so a value of a later release is never mistaken for a damaged one, nor read in part.

use std::fmt;

use serde::{
    Deserializer,
    de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor},
};

/// How a stored format marks its version, and the newest version that this release reads.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// The field at the top level of a JSON object that has the version.
    marker: &'static str,
    newest: u32,
}

/// Why a stored value cannot be read. The message lacks a subject, so callers prepend the name of the file or key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FormatError {
    #[error("has format {found}, but this release reads only formats up to {newest}")]
    Newer { found: u64, newest: u32 },
    // The parser's own message is left out, because it may quote a secret.
    #[error("is damaged at line {line}, column {column}")]
    Damaged { line: usize, column: usize },
}

impl Format {
    /// A format that no release has marked yet. A value without a marker has format 2 or older, and the first change adds
    /// `"format": 3`.
    pub const UNMARKED: Self = Self::new("format", 2);

    /// Describes a format whose version is in the field `marker`.
    pub const fn new(marker: &'static str, newest: u32) -> Self {
        Self { marker, newest }
    }

    /// The newest version that this release reads.
    pub const fn newest(self) -> u32 {
        self.newest
    }

    /// Fails if `version` is too new.
    pub fn check(self, version: u64) -> Result<(), FormatError> {
        if version > self.newest.into() {
            return Err(FormatError::Newer {
                found: version,
                newest: self.newest,
            });
        }
        Ok(())
    }

    /// Fails if `json` is marked with a version that is too new. Anything without a marker passes.
    pub fn check_marker(self, json: &[u8]) -> Result<(), FormatError> {
        let mut parser = serde_json::Deserializer::from_slice(json);
        match parser.deserialize_map(MarkerVisitor(self.marker)) {
            Ok(Some(version)) => self.check(version),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Checks the version of `json`, and parses it.
    pub fn decode<T: DeserializeOwned>(self, json: &[u8]) -> Result<T, FormatError> {
        self.check_marker(json)?;
        serde_json::from_slice(json).map_err(|error| FormatError::Damaged {
            line: error.line(),
            column: error.column(),
        })
    }
}

impl FormatError {
    /// Returns a message with the `name` of the file or key, the problem and the fix. `repair` is the fix for a damaged value.
    pub fn explain(self, name: impl fmt::Display, repair: impl fmt::Display) -> String {
        match self {
            Self::Newer { .. } => format!("{name} {self}. Run the release that has written it"),
            Self::Damaged { .. } => format!("{name} {self}. {repair}"),
        }
    }
}

/// Finds the number in one field of an object, without building the other fields.
struct MarkerVisitor(&'static str);

impl<'de> Visitor<'de> for MarkerVisitor {
    type Value = Option<u64>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut version = None;
        while let Some(name) = fields.next_key::<String>()? {
            if name == self.0 {
                version = fields.next_value::<serde_json::Value>()?.as_u64();
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(version)
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, collections::BTreeMap};

    use serde_json::Value;

    use super::*;

    #[test]
    fn newer_version_is_refused_whether_or_not_its_contents_parse() {
        let newer = FormatError::Newer {
            found: 3,
            newest: 2,
        };
        let json = br#"{"first": [1], "format": 3}"#;
        assert_eq!(Format::UNMARKED.decode::<Value>(json), Err(newer));
        assert_eq!(Format::UNMARKED.decode::<Vec<u8>>(json), Err(newer));
    }

    #[test]
    fn only_a_number_at_the_top_level_is_a_marker() {
        for json in [
            r#"{"format": 2}"#,
            r#"{"v": 3}"#,
            r#"{"inner": {"format": 3}}"#,
            r#"{"format": ["10.0.0.1"]}"#,
            "[3, 3]",
            r#""format""#,
        ] {
            assert_matches!(
                Format::UNMARKED.decode::<Value>(json.as_bytes()),
                Ok(_),
                "{json}"
            );
        }
    }

    #[test]
    fn message_about_damage_names_the_fix_and_quotes_nothing() {
        let read = Format::UNMARKED.decode::<BTreeMap<String, u8>>(br#"{"key": "secret"}"#);
        assert_eq!(
            read.unwrap_err().explain("keys.json", "Delete it"),
            "keys.json is damaged at line 1, column 16. Delete it"
        );
    }
}
