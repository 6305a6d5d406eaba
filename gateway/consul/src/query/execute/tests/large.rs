//! 10,000 services with five instances each over three regions, and a template that finds them all.
#![allow(clippy::print_stdout, reason = "it tells how long it took")]

use std::time::Instant;

use serde_json::Value;

use super::*;
use crate::keys;

const SERVICES: usize = 10_000;
const INSTANCES: usize = 5;
const NODES: usize = 500;
const REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// Where an instance is: each tenth service has none in us.
fn region(service: usize, instance: usize) -> &'static str {
    match service % 10 {
        0 => REGIONS[1 + instance % 2],
        _ => REGIONS[instance % 3],
    }
}

fn is_passing(service: usize, instance: usize) -> bool {
    !(service + instance).is_multiple_of(50)
}

fn name(service: usize) -> String {
    format!("svc-{service:05}")
}

fn node(service: usize, instance: usize) -> String {
    format!("n{:03}", (service * INSTANCES + instance) % NODES)
}

fn check(service: usize, instance: usize, status: &str) -> (Vec<u8>, Value) {
    let (node, id) = (
        node(service, instance),
        format!("{}-{instance}", name(service)),
    );
    let key = keys::check(region(service, instance), &node, &format!("service:{id}"));
    let value = json!({"Node": node, "CheckID": format!("service:{id}"), "ServiceID": id,
                       "ServiceName": name(service), "Status": status});
    (key, value)
}

fn records() -> Vec<(Vec<u8>, Value)> {
    let mut records = Vec::new();
    for region in REGIONS {
        for n in 0..NODES {
            let node = format!("n{n:03}");
            let address = format!("10.0.{}.{}", n / 250, n % 250 + 1);
            let value = json!({"Node": node, "Address": address});
            records.push((keys::node(region, &node), value));
        }
    }
    for (service, instance) in (0..SERVICES).flat_map(|s| (0..INSTANCES).map(move |i| (s, i))) {
        let (node, name) = (node(service, instance), name(service));
        let id = format!("{name}-{instance}");
        let value = json!({"Node": node, "ID": id, "Service": name, "Port": 8000 + instance,
                           "Tags": ["v1"], "Meta": {"version": "1"}});
        records.push((keys::service(region(service, instance), &node, &id), value));
        let status = match is_passing(service, instance) {
            true => "passing",
            false => "critical",
        };
        records.push(check(service, instance, status));
    }
    let id = "00000001-0000-4000-8000-000000000000";
    let template = json!({"ID": id, "Name": "svc-", "Template": {"Type": "name_prefix_match"},
        "Service": {"Service": "${name.full}", "OnlyPassing": true, "Failover": {"NearestN": 2}}});
    records.push((keys::query(id), template));
    records
}

/// The region that is to answer, and with how many instances.
fn wanted(service: usize) -> (&'static str, usize) {
    let passing = |of: &str| {
        let here = (0..INSTANCES).filter(|i| region(service, *i) == of);
        here.filter(|i| is_passing(service, *i)).count()
    };
    let found = REGIONS.map(|region| (region, passing(region)));
    let first = found.into_iter().find(|(_, count)| *count > 0);
    first.expect("some instance passes")
}

/// Bytes of this process in memory.
fn resident() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * 4096
}

#[test]
fn fifty_thousand_instances_are_found_by_one_template() {
    let records = records();
    let count = records.len();
    let before = (Instant::now(), resident());
    let world = Fixture::loaded(StalePolicy::Last, records);
    println!(
        "{count} records loaded in {:?}, {} MiB",
        before.0.elapsed(),
        resident().saturating_sub(before.1) >> 20
    );
    world.catalog.read(|index| {
        let instances = |region: &str| {
            let services = index.region(region).expect("a region").services();
            services.map(|entry| entry.instances().len()).sum::<usize>()
        };
        let all = REGIONS.map(instances);
        assert_eq!(all.iter().sum::<usize>(), SERVICES * INSTANCES, "{all:?}");
        assert_eq!(index.invalid_records(), 0);
    });
    let began = Instant::now();
    for service in 0..SERVICES {
        let executed = run(&world, &world.resolve(&name(service)), OPTIONS);
        let (region, count) = wanted(service);
        assert_eq!(&*executed.region, region, "{}", name(service));
        assert_eq!(executed.instances.len(), count, "{}", name(service));
    }
    println!("{SERVICES} executed in {:?}", began.elapsed());

    // One instance of one service fails: nothing else is touched by it.
    let at = |service: usize| {
        world.catalog.read(|index| {
            let of = index.region("us").expect("us");
            of.service_index(&name(service))
        })
    };
    let (before, others) = (at(7), at(8));
    let began = Instant::now();
    let (key, value) = check(7, 0, "critical");
    world.put(key, &value);
    println!("one change in {:?}", began.elapsed());
    assert!(at(7) > before && at(8) == others);
    let executed = run(&world, &world.resolve(&name(7)), OPTIONS);
    assert_eq!(executed.instances.len(), wanted(7).1 - 1);
}
