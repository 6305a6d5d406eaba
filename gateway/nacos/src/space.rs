//! The configs under their names, for history, undo and the status page.

use bytes::Bytes;
use meridian_catalog::model::to_json;
use meridian_history::{
    Edit, Error, Item, Selection, Space, Versions, Written, write_with_versions,
};
use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, LeaseId, Record};
use meridian_macros::async_trait;

use crate::{
    configs::{Attributes, Config, known_type},
    names::{CONFIGS, ConfigName, Variant},
    versions::KEPT,
};

pub(crate) struct Configs;

#[async_trait]
impl Space for Configs {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(CONFIGS.as_bytes())]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = record.key().strip_prefix(CONFIGS.as_bytes())?;
        let config = Config::of(record);
        let item = Item {
            label: match config.header.attributes.beta_ips.as_str() {
                "" => config.kind().to_owned(),
                addresses => format!("{}, for {}", config.kind(), addresses.escape_debug()),
            },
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
                "the name must be NAMESPACE/GROUP/DATAID, such as public/DEFAULT_GROUP/app.yaml",
            );
        };
        if !str::from_utf8(&value).is_ok_and(|text| !text.trim().is_empty()) {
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

    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let target = |edit: &Edit| {
            let content = edit.after.as_ref().map(|after| {
                let attributes = serde_json::from_slice(&after.attributes).unwrap_or_default();
                (Config::encode(&after.value, attributes), LeaseId::NONE)
            });
            ([CONFIGS.as_bytes(), &edit.name].concat(), content)
        };
        write_with_versions(cluster, edits, &target, &KEPT).await
    }
}
