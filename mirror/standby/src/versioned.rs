//! Reads and writes JSON files with a format version, such as the saved result of a verification.
//!
//! A file with another version is rejected, so that no release misreads the file of another release.

use serde::{Serialize, de::DeserializeOwned, de::Error as _};
use serde_json::{Error, Value};

const VERSION: u32 = 1;

/// Encodes a struct, with the additional field `v`.
pub fn encode(contents: &impl Serialize) -> Result<String, Error> {
    let mut document = serde_json::to_value(contents)?;
    document["v"] = VERSION.into();
    Ok(format!("{document:#}\n"))
}

/// Decodes what [`encode`] has written. Fails if the file has another version.
pub fn decode<T: DeserializeOwned>(reader: impl std::io::Read) -> Result<T, Error> {
    let document: Value = serde_json::from_reader(reader)?;
    match &document["v"] {
        version if *version == VERSION => serde_json::from_value(document),
        version => Err(Error::custom(format!("unsupported version {version}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_version_loads() {
        let loads = |text: &str| decode::<Value>(text.as_bytes()).is_ok();
        let current = encode(&serde_json::json!({ "revision": 7 })).unwrap();
        assert!(loads(&current) && !loads(r#"{"revision": 7}"#));
        assert!(!loads(&current.replace('1', "2")));
    }
}
