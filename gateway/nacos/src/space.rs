//! The configs under their names, for history, undo and the status page.

use bytes::Bytes;
use meridian_catalog::model::to_json;
use meridian_history::{
    Edit, Error, Item, Selection, Space, Versions, Written, protocol::Descriptions,
    write_with_versions,
};
use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, LeaseId, Record};
use meridian_macros::async_trait;

use crate::{
    configs::{ATTRIBUTE_BYTES_MAX, Attributes, Config, known_type},
    names::{CONFIGS, ConfigName, Variant},
    versions::KEPT,
};

/// Nacos' clients encrypt a config whose dataId starts with this.
const ENCRYPTED_PREFIX: &str = "cipher-";

/// The descriptions that Nacos' ZIP files have.
const FILE_DESCRIPTIONS: [&str; 3] = ["appName", "configTags", "desc"];

pub(crate) struct Configs;

#[async_trait]
impl Space for Configs {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(CONFIGS.as_bytes())]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = record.key().strip_prefix(CONFIGS.as_bytes())?;
        let config = Config::of(record);
        let attributes = &config.header.attributes;
        let mut label = config.kind().to_owned();
        if !attributes.beta_ips.is_empty() {
            label += &format!(", for {}", attributes.beta_ips.escape_debug());
        }
        // An undo restores these, so its plan must show them.
        for (field, text) in &attributes.descriptions {
            label += &format!(", {field} \"{text}\"");
        }
        let item = Item {
            label,
            attributes: to_json(&config.header.attributes).into(),
            value: config.content,
            stored: Item::of(record).value,
            ..Item::of(record)
        };
        Some((name.to_vec(), item))
    }

    fn versions(&self) -> Option<Versions> {
        Some(KEPT)
    }

    fn with_value(&self, name: &[u8], before: Option<&Item>, value: Bytes) -> Result<Item, Error> {
        let refuse = |text: &str| Err(Error::Other(text.to_owned()));
        let Some((name, variant)) = ConfigName::parse(name) else {
            return refuse(
                "the name must be NAMESPACE/GROUP/DATAID, such as public/DEFAULT_GROUP/app.yaml, and its parts may have only letters, digits and _-:.",
            );
        };
        if is_encrypted(&name, before) {
            return refuse(
                "only clients can encrypt this config, so they could not read a value from here. Publish it with a client",
            );
        } else if !str::from_utf8(&value).is_ok_and(|text| !text.trim().is_empty()) {
            return refuse("a Nacos config must be UTF-8, and not blank");
        } else if variant == Variant::Beta && before.is_none() {
            return refuse(
                "a beta needs addresses; publish it through the Nacos API, with betaIps",
            );
        }
        let extension = name
            .path()
            .rsplit('.')
            .next()
            .unwrap_or_default()
            .replace("yml", "yaml");
        let attributes = Attributes {
            kind: known_type(&extension).to_owned(),
            ..Attributes::default()
        };
        let new = Item {
            attributes: to_json(&attributes).into(),
            ..Item::default()
        };
        Ok(Item {
            value,
            ..before.cloned().unwrap_or(new)
        })
    }

    fn file_attribute(&self, item: &Item) -> String {
        known_type(&attributes_of(item).kind).to_owned()
    }

    fn with_file_attribute(&self, item: Item, attribute: &str) -> Result<Item, Error> {
        let attributes = Attributes {
            kind: known_type(attribute).to_owned(),
            ..attributes_of(&item)
        };
        Ok(Item {
            attributes: to_json(&attributes).into(),
            ..item
        })
    }

    fn descriptions(&self, item: &Item) -> Descriptions {
        let mut descriptions = attributes_of(item).descriptions;
        descriptions.retain(|field, _| FILE_DESCRIPTIONS.contains(&&**field));
        descriptions
    }

    fn with_descriptions(&self, item: Item, new: &Descriptions) -> Result<Item, Error> {
        let mut attributes = attributes_of(&item);
        for (field, text) in new {
            if !FILE_DESCRIPTIONS.contains(&&**field) || text.len() > ATTRIBUTE_BYTES_MAX {
                return Err(Error::Other(format!(
                    "descriptions: use only {}, with at most {ATTRIBUTE_BYTES_MAX} bytes each",
                    FILE_DESCRIPTIONS.join(", ")
                )));
            }
            attributes.descriptions.insert(field.clone(), text.clone());
        }
        attributes.descriptions.retain(|_, text| !text.is_empty());
        Ok(Item {
            attributes: to_json(&attributes).into(),
            ..item
        })
    }

    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let target = |edit: &Edit| {
            let content = edit.after.as_ref().map(|after| {
                let attributes = attributes_of(after);
                (Config::encode(&after.value, attributes), LeaseId::NONE)
            });
            ([CONFIGS.as_bytes(), &edit.name].concat(), content)
        };
        write_with_versions(cluster, edits, &target, &KEPT).await
    }
}

fn is_encrypted(name: &ConfigName, stored: Option<&Item>) -> bool {
    let [_, _, data_id] = name.parts();
    let has_key = stored.is_some_and(|item| !attributes_of(item).encrypted_data_key.is_empty());
    data_id.starts_with(ENCRYPTED_PREFIX) || has_key
}

fn attributes_of(item: &Item) -> Attributes {
    serde_json::from_slice(&item.attributes).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_config_gets_no_plaintext() {
        let stored_with = |key: &str| {
            let attributes = Attributes {
                encrypted_data_key: key.to_owned(),
                ..Attributes::default()
            };
            Item {
                attributes: to_json(&attributes).into(),
                ..Item::default()
            }
        };
        for (name, before, is_accepted) in [
            ("a/b/cipher-aes-c", None, false),
            ("a/b/cipher-aes-c", Some(stored_with("")), false),
            ("a/b/cipher-aes-c@beta", Some(stored_with("key")), false),
            ("a/b/c", Some(stored_with("key")), false),
            ("a/b/c", Some(stored_with("")), true),
            ("cipher-a/cipher-b/c", None, true),
        ] {
            let result = Configs.with_value(name.as_bytes(), before.as_ref(), "plain".into());
            assert_eq!(result.is_ok(), is_accepted, "{name}");
        }
    }
}
