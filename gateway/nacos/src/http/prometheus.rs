//! The instances as targets for Prometheus' `http_sd_configs`, under the paths and with the labels that Nacos has.

use std::collections::BTreeMap;

use meridian_catalog::{catalog::Instance, model::to_json, nodes::host_port, store::Store};
use meridian_runtime::limits::{self, ResponseKind};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::{
    naming::registered,
    request::{Request, Response, Version},
};
use crate::{
    call::Call,
    error::{Kind, Result},
    listing::{self, Host},
    names::ServiceName,
};

/// Lists this region's instances of the services that the client may read, also unhealthy and disabled ones.
pub(super) async fn targets(call: &Call<'_>, request: &Request) -> Result<Response> {
    let segments: Vec<_> = request
        .path()
        .split('/')
        .map(|segment| percent_decode_str(segment).decode_utf8_lossy())
        .collect();
    let segments: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
    let (namespace, name) = match segments[..] {
        [_] => (None, None),
        [_, "namespaceId", namespace] => (Some(namespace), None),
        [_, "namespaceId", namespace, "service", name] => (Some(namespace), Some(name)),
        _ => {
            return Err(Kind::UnknownType.because(
                "the path is unknown; use /nacos/prometheus[/namespaceId/NAMESPACE[/service/NAME]]",
            ));
        }
    };
    let is_wanted = |service: &ServiceName| {
        namespace.is_none_or(|namespace| service.namespace == namespace)
            && name.is_none_or(|name| service.name == name)
    };
    let mut groups = Vec::new();
    let mut bytes = 0;
    for service in listing::services(call, is_wanted).await? {
        let listing = registered(call, &service, "").await?;
        bytes += listing.bytes(call.store);
        // The tree of JSON values takes several times the memory of its text.
        limits::reserve_response(4 * bytes, ResponseKind::Other)?;
        let instances = listing.instances.iter();
        groups.extend(instances.map(|instance| target_group(call.store, instance)));
        limits::yield_if_due().await;
    }
    Ok(Version::V1.encoded(to_json(&groups)))
}

fn target_group(store: &Store, instance: &Instance) -> Value {
    let record = &instance.service.record;
    let mut labels = BTreeMap::<String, &str>::new();
    for (name, value) in record.meta.iter() {
        labels.insert(label_name(name), value);
    }
    labels.insert(
        "__meta_clusterName".to_owned(),
        &Host::of(store, instance).cluster,
    );
    let address = instance.address();
    let port = u16::try_from(record.port).unwrap_or(0);
    let target = host_port(address.trim_matches(['[', ']']), port);
    json!({"targets": [target], "labels": labels})
}

/// Makes a name of metadata a valid label, because one invalid label makes Prometheus reject the whole list.
fn label_name(name: &str) -> String {
    let valid = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    if valid.starts_with(|first: char| !first.is_ascii_digit()) {
        valid
    } else {
        format!("_{valid}")
    }
}
