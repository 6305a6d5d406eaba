//! The catalog's service instances, under their names.

use meridian_catalog::{keys::path, model::ServiceRecord};
use meridian_history::{Edit, Error, Item, Selection, Space, Written};
use meridian_home::cluster::Cluster;
use meridian_keyspace::{KeyRange, Record};
use meridian_macros::async_trait;

const AGENTS_REGISTER: &str = "a service is restored by registering it again";

/// The service instances of all regions.
pub(crate) struct Services;

#[async_trait]
impl Space for Services {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(&path("service", &[""]))]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let service: ServiceRecord =
            serde_json::from_slice(record.fields().value).unwrap_or_default();
        let item = Item {
            value: serde_json::to_vec_pretty(&service).ok()?.into(),
            label: format!(
                "{} at {}:{}",
                service.service, service.address, service.port
            ),
            ..Item::of(record)
        };
        Some((
            record
                .key()
                .strip_prefix(&*path("service", &[""]))?
                .to_vec(),
            item,
        ))
    }

    fn refusal(&self, _: &Edit) -> Option<&'static str> {
        Some(AGENTS_REGISTER)
    }

    async fn write(&self, _: &Cluster, _: &[Edit]) -> Result<Written, Error> {
        Err(Error::Other(AGENTS_REGISTER.to_owned()))
    }
}
