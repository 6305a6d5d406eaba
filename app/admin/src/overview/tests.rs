//! Tests the overview that is built from status documents.

use meridian_delegate::{NodeDocument, NodeName};
use meridian_home::Durability;
use meridian_keyspace::Revision;
use meridian_mirror::status::{MirrorStatus, State};
use meridian_revlog::topology::Topology;
use meridian_site::FailoverStatus;
use serde_json::{Value, json};

use super::{
    history::{History, Sample},
    model::{Level, Survivability},
    *,
};

const NOW: u64 = 1_800_000_000;
const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const US: usize = 0;
const EU: usize = 1;
const AP: usize = 2;

/// The status of each region's hub, or null if it does not respond. The home is `us`.
type Hubs = [Value; 3];

fn healthy(failover: &FailoverStatus) -> Hubs {
    let mirror = MirrorStatus {
        state: State::Following,
        home_revision: 50,
        mirrored_revision: 48,
        ..MirrorStatus::default()
    };
    REGIONS.map(|region| {
        json!({
            "epoch": 1, "revision": 50, "home_has_leader": true,
            "link": {"role": if region == "us" { "hub" } else { "delegate" }},
            "mirror": (region != "us").then_some(&mirror),
            "fitness": {"members": [{"Ok": {"version": "3.6.0", "db_bytes": 1, "db_in_use": 1, "errors": []}}], "signing_problem": null},
            "overview": {"failover": failover, "incomplete_seconds": 0.5},
        })
    })
}

fn lose_home(hubs: &mut Hubs) {
    hubs.iter_mut()
        .for_each(|hub| hub["home_has_leader"] = json!(false));
    hubs[US] = Value::Null;
}

fn document(region: &str, name: &str, is_hub: bool, status: &Value) -> NodeDocument {
    NodeDocument {
        node: NodeName {
            region: region.into(),
            name: name.into(),
        },
        is_hub,
        document: Ok(status.to_string()),
    }
}

/// The observer has seen all hubs healthy before, which must not influence its verdict.
fn observe(hubs: &Hubs, mut others: Vec<NodeDocument>) -> Overview {
    let sites = REGIONS.map(|region| (region.to_owned(), Vec::new())).into();
    let mut observation = Observation {
        topology: Some(Topology::first("us", Revision::new(1), 1, sites)),
        ..Observation::default()
    };
    let documents = |hubs: &Hubs| {
        Vec::from_iter(
            REGIONS
                .iter()
                .zip(hubs)
                .map(|(region, status)| document(region, "hub", true, status)),
        )
    };
    observation.update(NOW, documents(&healthy(&with_arbiter())));
    others.extend(documents(hubs));
    observation.update(NOW, others);
    assess(&observation)
}

fn with_arbiter() -> FailoverStatus {
    FailoverStatus {
        automatic: true,
        arbiter_reachable: true,
        in_sync: Some("ap".into()),
        ..synchronous(false)
    }
}

fn synchronous(waits_for_standby: bool) -> FailoverStatus {
    FailoverStatus {
        durability: Durability::Standby,
        waits_for_standby,
        ..FailoverStatus::default()
    }
}

/// `expected` has the answer, the level, the successor, and whether nothing would be lost.
#[track_caller]
fn check(
    failover: &FailoverStatus,
    fault: impl Fn(&mut Hubs),
    expected: (Survivability, Level, &str, bool),
) {
    let mut hubs = healthy(failover);
    fault(&mut hubs);
    let verdict = observe(&hubs, Vec::new()).verdict;
    let successor = verdict.successor.as_deref().unwrap_or_default();
    assert_eq!(
        (verdict.answer, verdict.level, successor, verdict.lossless),
        expected,
        "{verdict:?}"
    );
}

#[test]
fn only_a_usable_standby_counts() {
    let plain = &FailoverStatus::default();
    check(
        plain,
        |_| {},
        (Survivability::Manual, Level::Ok, "eu", false),
    );
    for (pointer, value) in [
        ("", Value::Null),
        ("/mirror/state", json!("diverged")),
        ("/mirror/state", json!("blocked")),
        ("/mirror/mirrored_revision", json!(0)),
        ("/mirror/mode", json!("logical")),
        ("/fitness/signing_problem", json!("expired")),
        ("/fitness/members/0", json!({"Err": "timed out"})),
        ("/fitness/members/0/Ok/errors", json!(["alarm:NOSPACE"])),
        (
            "/fitness/members/0/Ok/errors",
            json!(["etcdserver: no leader"]),
        ),
    ] {
        let damage = |hub: &mut Value| *hub.pointer_mut(pointer).unwrap() = value.clone();
        check(
            plain,
            |hubs| damage(&mut hubs[EU]),
            (Survivability::Manual, Level::Ok, "ap", false),
        );
        check(
            plain,
            |hubs| hubs[EU..].iter_mut().for_each(damage),
            (Survivability::No, Level::Critical, "", false),
        );
    }
    let lag = |hubs: &mut Hubs| {
        hubs.iter_mut()
            .for_each(|hub| hub["overview"]["incomplete_seconds"] = json!(60))
    };
    check(
        plain,
        lag,
        (Survivability::Manual, Level::Warning, "eu", false),
    );
}

#[test]
fn automatic_failover_needs_the_arbiter_and_the_standby_that_it_names() {
    let arbiter = &with_arbiter();
    let cut = |index: usize| {
        move |hubs: &mut Hubs| {
            hubs[index]["overview"]["failover"]["arbiter_reachable"] = json!(false)
        }
    };
    check(
        arbiter,
        |_| {},
        (Survivability::Automatic, Level::Ok, "ap", true),
    );
    check(
        arbiter,
        |hubs| hubs[AP] = Value::Null,
        (Survivability::Manual, Level::Warning, "eu", false),
    );
    check(
        arbiter,
        |hubs| hubs[AP]["overview"]["failover"]["in_sync"] = Value::Null,
        (Survivability::Manual, Level::Warning, "ap", true),
    );
    check(
        arbiter,
        cut(AP),
        (Survivability::No, Level::Critical, "ap", true),
    );
    check(
        arbiter,
        cut(US),
        (Survivability::No, Level::Warning, "ap", true),
    );
    check(
        arbiter,
        lose_home,
        (Survivability::HomeDown, Level::Critical, "ap", true),
    );
    let asynchronous = FailoverStatus {
        durability: Durability::Home,
        ..with_arbiter()
    };
    check(
        &asynchronous,
        |_| {},
        (Survivability::Automatic, Level::Ok, "ap", false),
    );
}

#[test]
fn without_an_arbiter_failover_is_lossless_only_if_every_standby_is_usable_and_synchronous() {
    check(
        &synchronous(true),
        |_| {},
        (Survivability::Manual, Level::Ok, "eu", true),
    );
    check(
        &synchronous(true),
        |hubs| hubs[AP] = Value::Null,
        (Survivability::No, Level::Warning, "eu", false),
    );
    let catch_up = |hubs: &mut Hubs| {
        hubs.iter_mut()
            .for_each(|hub| hub["overview"]["incomplete_seconds"] = json!(3600))
    };
    check(
        &synchronous(false),
        catch_up,
        (Survivability::Manual, Level::Warning, "eu", false),
    );
    let outage = |hubs: &mut Hubs| {
        hubs[AP]["mirror"]["mirrored_revision"] = json!(49);
        lose_home(hubs);
    };
    check(
        &synchronous(true),
        outage,
        (Survivability::HomeDown, Level::Critical, "ap", true),
    );
    check(
        &synchronous(false),
        outage,
        (Survivability::HomeDown, Level::Critical, "ap", false),
    );
}

#[test]
fn a_home_without_its_role_or_lease_is_down_only_when_reads_fail() {
    let faults: [fn(&mut Hubs); 2] = [
        |hubs| hubs[US]["overview"]["failover"]["lease_seconds"] = json!(0),
        |hubs| {
            hubs[US]["link"]["role"] = json!("delegate");
            hubs.iter_mut().for_each(|hub| hub["epoch"] = json!(0));
        },
    ];
    for fault in faults {
        let mut hubs = healthy(&with_arbiter());
        fault(&mut hubs);
        assert_eq!(
            observe(&hubs, Vec::new()).verdict.answer,
            Survivability::Unknown
        );
        hubs[US]["home_has_leader"] = json!(false);
        assert_eq!(
            observe(&hubs, Vec::new()).verdict.answer,
            Survivability::HomeDown
        );
    }
}

#[test]
fn a_partitioned_node_does_not_report_that_the_home_is_down() {
    check(
        &with_arbiter(),
        |hubs| hubs[US] = Value::Null,
        (Survivability::Unknown, Level::Unknown, "", false),
    );
    check(
        &with_arbiter(),
        |hubs| hubs.fill(Value::Null),
        (Survivability::Unknown, Level::Critical, "", false),
    );
}

#[test]
fn a_hostile_gateway_cannot_change_the_verdict_or_control_a_terminal() {
    let [home, _, mut forged] = healthy(&with_arbiter());
    forged["problems"] = json!(vec!["\u{1b}[2J\u{202e}`rm -rf /`".repeat(100); 100]);
    forged["mirror"]["home_revision"] = json!(i64::MIN);
    forged["overview"]["history"] = json!([[u64::MAX, vec![1e308; 5]], [0, vec![-1; 5]]]);
    let others = ["us", "ap", "new\u{1b}"].map(|region| document(region, "hub", false, &forged));
    let overview = observe(&[home, Value::Null, Value::Null], others.into());
    assert_eq!(
        (overview.verdict.answer, overview.home_hub.as_deref()),
        (Survivability::No, Some("us/hub"))
    );
    let json = serde_json::to_string(&overview).unwrap();
    assert!(
        json.contains("rm -rf")
            && !json.contains("\\u001b")
            && !json.contains('\u{202e}')
            && json.len() < 10_000,
        "{json}"
    );
}

#[test]
fn charts_cover_an_hour_keep_peaks_and_add_up_rates() {
    let mut history = History::default();
    let sample = |time: u64| Sample {
        lag_ms: Some(if time == NOW - 1000 { 900.0 } else { 1.0 }),
        writes: Some(time * 5),
        ..Sample::default()
    };
    for time in (NOW - 7200..=NOW).step_by(2) {
        history.push(time, sample(time - 2), sample(time), 2.0);
    }
    let sent = history.downsample(NOW);
    let all = history::charts(vec![("eu", &sent), ("eu", &sent)], NOW);
    assert_eq!((all.times[0], all.times.len()), (NOW - 3600, 120));
    assert!(all.charts[0].series[0].values.contains(&Some(900.0)));
    assert_eq!(all.charts[2].series[0].values, [Some(10.0); 120]);
}

#[test]
fn help_links_lead_to_sections_that_the_admin_port_serves() {
    for (file, section) in attention::SECTIONS {
        let (_, text) = crate::FILES
            .iter()
            .find(|(path, _)| *path == format!("/docs/{file}"))
            .expect(file);
        assert!(
            text.contains(&format!("# {section}\n")),
            "{file} has no section {section:?}"
        );
    }
}
