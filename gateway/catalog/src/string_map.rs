//! A compact map for metadata.

use std::{collections::BTreeMap, mem};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Metadata or tagged addresses, ordered by name. In JSON it is an object.
///
/// Every instance in the catalog has one, usually with a few entries that never change. A `BTreeMap` would allocate
/// over 500 bytes for its first entry, so this is a sorted list, and each change builds a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StringMap(Box<[(String, String)]>);

impl StringMap {
    /// Returns the value of `name`.
    pub fn get(&self, name: &str) -> Option<&String> {
        let position = self.0.binary_search_by_key(&name, |(name, _)| name).ok()?;
        Some(&self.0[position].1)
    }

    /// Returns the names and values, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().map(|(name, value)| (name, value))
    }

    /// Whether it has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<BTreeMap<String, String>> for StringMap {
    fn from(map: BTreeMap<String, String>) -> Self {
        let mut entries = Vec::with_capacity(map.len());
        entries.extend(map);
        Self(entries.into())
    }
}

/// The last value of a name counts.
impl FromIterator<(String, String)> for StringMap {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(entries: I) -> Self {
        entries.into_iter().collect::<BTreeMap<_, _>>().into()
    }
}

/// A new value replaces the old one of its name.
impl Extend<(String, String)> for StringMap {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, entries: I) {
        *self = mem::take(self).into_iter().chain(entries).collect();
    }
}

impl IntoIterator for StringMap {
    type Item = (String, String);
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Serialize for StringMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for StringMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::StringMap;

    #[test]
    fn names_are_ordered_and_the_last_value_counts() {
        let mut map: StringMap = serde_json::from_str(r#"{"c":"1","a":"2","c":"3"}"#).unwrap();
        map.extend([("b", "4"), ("a", "5")].map(|(name, value)| (name.into(), value.into())));
        assert_eq!(
            serde_json::to_string(&map).unwrap(),
            r#"{"a":"5","b":"4","c":"3"}"#
        );
        let values = ["a", "b", "c", "d"].map(|name| map.get(name).map(String::as_str));
        assert_eq!(values, [Some("5"), Some("4"), Some("3"), None]);
    }
}
