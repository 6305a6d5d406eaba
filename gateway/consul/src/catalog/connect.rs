//! Connect-capable endpoints of a service: instances that speak it themselves, and proxies for it.
//!
//! Found by a walk over a region's services, as only mesh users ask for them.

use std::sync::Arc;

use serde_json::Value;

use super::{Catalog, Instance, Instances};

/// What a proxy's registration calls itself.
const PROXY: &str = "connect-proxy";

impl Catalog {
    /// The connect-capable endpoints of a service in a region, unfiltered, and the index of what was
    /// looked at.
    pub fn connect_instances(&self, region: &str, service: &str) -> (Instances, u64) {
        self.read(|index| {
            let Some(region) = index.region(region) else {
                return (Instances::default(), index.floor());
            };
            let instances = region.services().flat_map(|entry| entry.instances().iter());
            let capable = instances.filter(|instance| serves(instance, service));
            let found: Vec<Arc<Instance>> = capable.cloned().collect();
            (Arc::new(found), region.services_index())
        })
    }
}

fn serves(instance: &Instance, service: &str) -> bool {
    let record = &instance.service().record;
    let field = |of: &Option<Value>, name: &str| of.as_ref()?.get(name).cloned();
    if record.kind == PROXY {
        let of = field(&record.proxy, "DestinationServiceName");
        return of
            .as_ref()
            .and_then(Value::as_str)
            .is_some_and(|of| of.eq_ignore_ascii_case(service));
    }
    let native = field(&record.connect, "Native");
    record.service.eq_ignore_ascii_case(service)
        && native.and_then(|native| native.as_bool()) == Some(true)
}
