//! A small catalog to try things with: `meridian dev --demo-services`.
//!
//! Invariant: written like anybody's registrations, each the same every time, so that a second
//! start changes nothing.

use serde_json::json;

use crate::{
    api::catalog::{Registration, register},
    door::FrontendReader,
    keys,
    model::{CheckRecord, ServiceRecord, Status, StringMap},
    write::write,
};

/// The query of all regions that the demo has: `web`, near first.
const QUERY_ID: &str = "5eed0000-0000-4000-8000-000000000001";

/// A region's instances: service, port, tags, and how many.
const SERVICES: [(&str, i64, &[&str], usize); 3] = [
    ("web", 8080, &["v1", "http"], 3),
    ("api", 9090, &["v2", "grpc"], 2),
    ("cache", 6379, &["redis"], 1),
];

impl FrontendReader {
    /// Registers the demo's nodes, services and checks of this gateway's region, and its query.
    /// `third` tells the regions' addresses apart: 10.THIRD.0.N.
    ///
    /// # Errors
    /// What the home or the replica says.
    pub async fn seed_demo(&self, subnet: u8) -> Result<(), String> {
        let (store, region) = (self.store(), self.store().region());
        for (n, registration) in registrations(region, subnet).into_iter().enumerate() {
            let written = write(store, |draft| {
                register(draft, region, &registration)?;
                if n == 0 {
                    draft.put(keys::query(QUERY_ID), query());
                    draft.put(keys::query_name("web"), QUERY_ID.into());
                }
                Ok(())
            });
            written.await.map_err(|error| error.text)?;
        }
        Ok(())
    }
}

fn query() -> Vec<u8> {
    let definition = json!({
        "ID": QUERY_ID, "Name": "web",
        "Service": {"Service": "web", "Failover": {"NearestN": 2}},
        "DNS": {"TTL": "5s"},
    });
    definition.to_string().into_bytes()
}

fn registrations(region: &str, subnet: u8) -> Vec<Registration> {
    let mut all = Vec::new();
    for (service, port, tags, count) in SERVICES {
        for n in 1..=count {
            let host = all.len() + 1;
            let node = format!("demo-{region}-{service}-{n}");
            // One that is ill, to be seen left out.
            let is_failing = service == "web" && n == 3;
            let (status, output) = match is_failing {
                true => (Status::Critical, "connection refused"),
                false => (Status::Passing, "ok"),
            };
            let id = format!("{service}-{n}");
            all.push(Registration {
                node,
                address: format!("10.{subnet}.0.{host}"),
                node_meta: StringMap::from([("zone".to_owned(), format!("{region}-{n}"))]),
                checks: vec![CheckRecord {
                    check_id: format!("service:{id}"),
                    name: format!("{service} answers"),
                    status,
                    output: output.to_owned(),
                    service_id: id.clone(),
                    ..CheckRecord::default()
                }],
                service: Some(ServiceRecord {
                    id,
                    service: service.to_owned(),
                    tags: Some(tags.iter().map(|tag| (*tag).to_owned()).collect()),
                    port,
                    ..ServiceRecord::default()
                }),
                ..Registration::default()
            });
        }
    }
    all
}
