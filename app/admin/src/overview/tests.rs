//! Tests the verdict and the findings that follow from status documents.

mod cards;

use meridian_home::{Durability, EndpointStatus};
use meridian_keyspace::Revision;
use meridian_link::NodeName;
use meridian_problems::Origin;
use meridian_relay::{LinkRole, LinkStatus, NodeDocument, PeerStatus};
use meridian_revlog::Epoch;
use meridian_revlog::topology::{Phase, Topology};
use meridian_site::{
    ElectionRole, FailoverStatus, MoveKind, MoveStatus, RecordStatus, SiteStatus, Stage, Takeover,
};
use meridian_standby::status::{MirrorStatus, State};
use serde_json::json;

use super::{Survivability::*, *};
use crate::{Check, ListedMachine, MachineRole, NodeStatus};

const NOW: u64 = 1_800_000_000;
const NOW_MS: i64 = NOW as i64 * 1000;
const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const US: usize = 0;
const EU: usize = 1;
const AP: usize = 2;

/// The status of each region's hub, if it responds. The home is `us`.
struct Hubs([Option<NodeStatus>; 3]);

type Fault = fn(&mut Hubs);

impl Hubs {
    fn healthy(failover: &FailoverStatus) -> Self {
        Self(REGIONS.map(|region| {
            let mut status = NodeStatus::default();
            let mut site = SiteStatus {
                region: region.to_owned(),
                stage: Stage::Leading,
                record: Some(record()),
                failover: failover.clone(),
                ..SiteStatus::default()
            };
            let mut link = LinkStatus {
                role: LinkRole::Hub,
                ..LinkStatus::default()
            };
            if region != "us" {
                (site.stage, link.role) = (Stage::Following, LinkRole::Delegate);
                status.mirror = Some(MirrorStatus {
                    state: State::Following,
                    ..MirrorStatus::default()
                });
                status.takeover = Some(Takeover {
                    revision: 48,
                    loss_seconds: Some(0.5),
                    ..Takeover::default()
                });
            }
            site.election.role = ElectionRole::Elected;
            (
                status.engine.epoch,
                status.engine.home_has_leader,
                status.host.time_ms,
            ) = (Epoch::FIRST, true, NOW_MS);
            (status.site, status.link) = (Some(site), Some(link));
            Some(status)
        }))
    }

    fn node(&mut self, index: usize) -> &mut NodeStatus {
        self.0[index].as_mut().unwrap()
    }

    fn site(&mut self, index: usize) -> &mut SiteStatus {
        self.node(index).site.as_mut().unwrap()
    }

    fn takeover(&mut self, index: usize) -> &mut Takeover {
        self.node(index).takeover.as_mut().unwrap()
    }

    fn fail_reads(&mut self) {
        for status in self.0.iter_mut().flatten() {
            (status.engine.home_has_leader, status.engine.home_error) =
                (false, Some("no response".into()));
        }
    }

    fn lose_home(&mut self) {
        self.fail_reads();
        self.0[US] = None;
    }

    /// An installation whose sites have three machines each. Only the elected hubs send their status.
    fn installed() -> Self {
        let mut hubs = Self::healthy(&with_arbiter());
        for at in [US, EU, AP] {
            let site = hubs.site(at);
            site.machines = Some(3);
            site.election.is_exclusive = true;
            site.election.hubs = ["hub", "second", "third"].map(String::from).into();
            site.etcd.endpoints.push(member(true));
        }
        hubs
    }

    fn lose_quorum(&mut self, index: usize) {
        let site = self.site(index);
        site.election.role = ElectionRole::Waiting;
        site.election.is_exclusive = false;
        site.etcd.endpoints[0].healthy = false;
    }

    fn lose_majority(&mut self, index: usize) {
        self.lose_quorum(index);
        self.site(index).election.hubs.retain(|name| name == "hub");
    }

    fn diverge(&mut self, index: usize) {
        self.site(index).mirror = Some(MirrorStatus {
            state: State::Diverged,
            ..MirrorStatus::default()
        });
    }

    fn lose_arbiter(&mut self) {
        for status in self.0.iter_mut().flatten() {
            status.site.as_mut().unwrap().failover.arbiter_reachable = false;
        }
    }

    /// Returns the machines on which `recover` is advised.
    fn recoveries(&self) -> Vec<String> {
        let mut all = self.assess().attention;
        all.retain(|found| found.command.as_deref() == Some("meridian recover --dry-run"));
        all.into_iter().filter_map(|found| found.run_on).collect()
    }

    fn pause_for_switchover(&mut self) {
        self.node(US).link.as_mut().unwrap().hub_role = Some("paused".into());
        self.site(US).record.as_mut().unwrap().phase = Phase::HandedOver {
            to: "eu".into(),
            id: String::new(),
        };
        self.site(US).moving = Some(MoveStatus {
            kind: MoveKind::Switchover,
            to: "eu".into(),
            id: String::new(),
            begun_unix: NOW,
            steps: Vec::new(),
            ended: None,
        });
    }

    /// Lets ten minutes pass in which nothing recovers. A move reports that it is overdue.
    fn wait(&mut self) {
        for status in self.0.iter_mut().flatten() {
            let site = status.site.as_mut().unwrap();
            (site.stage_seconds, site.moving) = (600, None);
            status.engine.home_silent_ms = if status.engine.home_has_leader {
                0
            } else {
                600_000
            };
        }
    }

    fn documents(&self) -> Vec<NodeDocument> {
        let all = REGIONS.iter().zip(&self.0);
        all.filter_map(|(region, status)| Some(document(region, true, status.as_ref()?)))
            .collect()
    }

    /// The observer has seen all hubs healthy before, which must not influence its verdict.
    fn observe(&self, others: Vec<NodeDocument>) -> Observation {
        let mut observation = Observation {
            topology: Some(record()),
            ..Observation::default()
        };
        for documents in [
            Self::healthy(&with_arbiter()).documents(),
            [others, self.documents()].concat(),
        ] {
            observation.restart(NOW);
            observation.add(documents, NOW_MS - 2000..=NOW_MS + 2000);
        }
        observation
    }

    fn assess(&self) -> Overview {
        assess(&self.observe(Vec::new()))
    }
}

fn record() -> RecordStatus {
    let sites = REGIONS.map(|region| (region.to_owned(), Vec::new())).into();
    RecordStatus::from(&Topology::first("us", Revision::new(1), 1, sites))
}

fn document(region: &str, is_hub: bool, status: &NodeStatus) -> NodeDocument {
    NodeDocument {
        node: NodeName {
            region: region.into(),
            name: "hub".into(),
        },
        is_hub,
        document: Ok(serde_json::to_string(status).unwrap()),
    }
}

fn member(healthy: bool) -> EndpointStatus {
    EndpointStatus {
        url: "a".into(),
        version: None,
        revision: Some(48),
        healthy,
        last_error: None,
        warning: None,
    }
}

fn full_disk() -> Finding {
    Check::Disk.error(Problem::DiskFull {
        key: "the disk".into(),
        space: "0 B".into(),
    })
}

fn disconnected_eu() -> Problem {
    Problem::StandbyDisconnected {
        standby: "eu".into(),
    }
}

fn repairing() -> Problem {
    Problem::Repairing {
        activity: "copying".into(),
    }
}

/// The problem of a machine whose own etcd member has ended.
fn ended_member(origin: Origin) -> Problem {
    Problem::MemberFailed {
        is_of_arbiter: origin == Origin::Arbiter,
        reason: "etcd ended".into(),
        origin: Some(origin),
    }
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
        home_lease_seconds: 2.0,
        takeover_seconds: 8.0,
        ..FailoverStatus::default()
    }
}

fn after(failover: &FailoverStatus, fault: Fault) -> Hubs {
    let mut hubs = Hubs::healthy(failover);
    fault(&mut hubs);
    hubs
}

/// `expected` has the answer, the level, the successor, and whether nothing would be lost.
#[track_caller]
fn check(failover: &FailoverStatus, fault: Fault, expected: (Survivability, Level, &str, bool)) {
    let verdict = after(failover, fault).assess().verdict;
    let successor = verdict.successor.as_deref().unwrap_or_default();
    assert_eq!(
        (verdict.answer, verdict.level, successor, verdict.lossless),
        expected,
        "{verdict:?}"
    );
}

fn advises_failover(overview: &Overview) -> bool {
    let mut commands = overview
        .attention
        .iter()
        .filter_map(|finding| finding.command.as_ref());
    commands.any(|command| command.contains("failover"))
        || overview.verdict.detail.contains("operator")
}

#[test]
fn only_a_usable_standby_counts() {
    let plain = &FailoverStatus::default();
    check(plain, |_| {}, (Manual, Level::Ok, "eu", false));
    let faults: [fn(&mut Hubs, usize); 5] = [
        |hubs, at| hubs.0[at] = None,
        |hubs, at| hubs.node(at).takeover = None,
        |hubs, at| hubs.site(at).election.role = ElectionRole::Waiting,
        |hubs, at| hubs.takeover(at).obstacle = Some("diverged".into()),
        |hubs, at| hubs.takeover(at).stopped = Some("blocked".into()),
    ];
    for fault in faults {
        let mut hubs = Hubs::healthy(plain);
        fault(&mut hubs, EU);
        assert_eq!(hubs.assess().verdict.successor.as_deref(), Some("ap"));
        fault(&mut hubs, AP);
        assert_eq!(hubs.assess().verdict.answer, No);
    }
    check(
        plain,
        |hubs| {
            [EU, AP]
                .into_iter()
                .for_each(|at| hubs.takeover(at).loss_seconds = Some(60.0))
        },
        (Manual, Level::Warning, "eu", false),
    );
    // After the loss of the home, a stopped mirror misses nothing more.
    let stopped: Fault = |hubs| {
        (hubs.0[EU], hubs.takeover(AP).stopped) = (None, Some("blocked".into()));
        hubs.lose_home();
    };
    check(plain, stopped, (HomeDown, Level::Critical, "ap", false));
}

#[test]
fn automatic_failover_needs_the_arbiter_and_the_standby_that_it_names() {
    let arbiter = &with_arbiter();
    check(arbiter, |_| {}, (Automatic, Level::Ok, "ap", true));
    check(
        arbiter,
        |hubs| hubs.0[AP] = None,
        (Manual, Level::Warning, "eu", false),
    );
    check(
        arbiter,
        |hubs| hubs.site(AP).failover.in_sync = None,
        (Manual, Level::Warning, "ap", true),
    );
    check(
        arbiter,
        |hubs| hubs.takeover(AP).needs_operator = Some("went back".into()),
        (Manual, Level::Warning, "ap", false),
    );
    check(
        arbiter,
        |hubs| hubs.site(AP).failover.arbiter_reachable = false,
        (No, Level::Critical, "ap", true),
    );
    check(
        arbiter,
        |hubs| hubs.site(US).failover.arbiter_reachable = false,
        (No, Level::Warning, "ap", true),
    );
    check(
        arbiter,
        Hubs::lose_home,
        (HomeDown, Level::Critical, "ap", true),
    );
    check(
        arbiter,
        |hubs| hubs.site(US).direct_writes = 1,
        (Automatic, Level::Warning, "ap", false),
    );
    let asynchronous = FailoverStatus {
        durability: Durability::Home,
        ..with_arbiter()
    };
    check(&asynchronous, |_| {}, (Automatic, Level::Ok, "ap", false));
}

#[test]
fn without_an_arbiter_failover_is_lossless_only_if_every_standby_is_usable_and_synchronous() {
    check(&synchronous(true), |_| {}, (Manual, Level::Ok, "eu", true));
    check(
        &synchronous(true),
        |hubs| hubs.0[AP] = None,
        (No, Level::Warning, "eu", false),
    );
    let catch_up: Fault = |hubs| {
        [EU, AP]
            .into_iter()
            .for_each(|at| hubs.takeover(at).loss_seconds = Some(3600.0))
    };
    check(
        &synchronous(false),
        catch_up,
        (Manual, Level::Warning, "eu", false),
    );
    let outage: Fault = |hubs| {
        hubs.takeover(AP).revision = 49;
        hubs.lose_home();
    };
    check(
        &synchronous(true),
        outage,
        (HomeDown, Level::Critical, "ap", true),
    );
    check(
        &synchronous(false),
        outage,
        (HomeDown, Level::Critical, "ap", false),
    );
}

#[test]
fn every_view_shows_a_problem_that_any_hub_knows() {
    let faults: [(Fault, usize, &str); 8] = [
        (|hubs| hubs.site(US).direct_writes = 3, US, "directly"),
        (
            |hubs| {
                hubs.site(US).problems.push(Problem::RevisionsLost {
                    standby: "eu".into(),
                })
            },
            US,
            "lost revisions",
        ),
        (
            |hubs| hubs.node(US).engine.home.endpoints.push(member(false)),
            US,
            "home member a",
        ),
        (
            |hubs| hubs.site(EU).etcd.endpoints.push(member(false)),
            EU,
            "local etcd member a",
        ),
        (
            |hubs| hubs.takeover(EU).obstacle = Some("no certificate".into()),
            EU,
            "no certificate",
        ),
        (
            |hubs| hubs.node(EU).mirror.as_mut().unwrap().state = State::Blocked,
            EU,
            "BLOCKED",
        ),
        (
            |hubs| hubs.node(AP).host.findings.push(full_disk()),
            AP,
            "disk is full",
        ),
        (
            |hubs| {
                hubs.site(AP).takeover = Some(Takeover {
                    needs_operator: Some("no auth".into()),
                    ..Takeover::default()
                })
            },
            AP,
            "no auth",
        ),
    ];
    for (fault, at, text) in faults {
        let mut hubs = after(&with_arbiter(), fault);
        let overview = hubs.assess();
        let doctor = review(&hubs.observe(Vec::new()), None, Vec::new());
        let is_listed = |all: &[ReportItem]| {
            all.iter()
                .any(|found| found.level == Level::Critical && found.text.contains(text))
        };
        assert!(
            overview.verdict.level >= Level::Warning,
            "{text}: {:?}",
            overview.verdict
        );
        assert!(
            is_listed(&overview.attention) && is_listed(&doctor),
            "{text}: {doctor:?}"
        );
        assert!(
            Problem::join(&hubs.node(at).find_problems()).contains(text),
            "{text}"
        );
    }
}

#[test]
fn a_transient_verdict_asks_for_no_operator_and_does_not_last() {
    let faults: [Fault; 8] = [
        |hubs| {
            hubs.lose_home();
            hubs.0[AP] = None;
        },
        |hubs| {
            hubs.fail_reads();
            hubs.site(US).failover.in_sync = None;
            hubs.site(US).etcd.endpoints.push(member(true));
        },
        Hubs::lose_home,
        Hubs::pause_for_switchover,
        |hubs| {
            hubs.fail_reads();
            hubs.site(US).failover.lease_seconds = Some(0.0);
        },
        |hubs| {
            hubs.fail_reads();
            hubs.site(US).behind_standby = Some("ap".into());
        },
        |hubs| {
            hubs.lose_home();
            (hubs.site(AP).stage, hubs.node(AP).takeover) = (Stage::Promoting, None);
        },
        |hubs| {
            hubs.site(EU).stage = Stage::TakingOver;
            hubs.pause_for_switchover();
        },
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut hubs = after(&with_arbiter(), fault);
        let overview = hubs.assess();
        assert!(
            overview.verdict.is_transient && !advises_failover(&overview),
            "{number}: {overview:?}"
        );
        hubs.wait();
        let Overview {
            verdict, attention, ..
        } = hubs.assess();
        assert!(
            !verdict.is_transient && verdict.level == Level::Critical,
            "{number}: {verdict:?}"
        );
        assert!(
            attention[0].command.is_some() && !verdict.detail.contains("takes over"),
            "{number}: {verdict:?}"
        );
    }
}

#[test]
fn failover_is_not_advised_while_the_home_is_running() {
    let no_standby_in_sync = FailoverStatus {
        in_sync: None,
        ..with_arbiter()
    };
    assert!(advises_failover(
        &after(&no_standby_in_sync, Hubs::lose_home).assess()
    ));
    let renewing = after(&no_standby_in_sync, |hubs| {
        hubs.lose_home();
        hubs.site(EU).failover.home_renews = true;
    });
    // The elected hub's port is unreachable, and its sibling responds.
    let sibling = after(&FailoverStatus::default(), |hubs| {
        hubs.fail_reads();
        hubs.site(US).election.role = ElectionRole::Waiting;
        hubs.site(US).etcd.endpoints.push(member(true));
    });
    for mut hubs in [renewing, sibling] {
        hubs.wait();
        let overview = hubs.assess();
        assert!(
            overview.verdict.answer == HomeDown && !advises_failover(&overview),
            "{overview:?}"
        );
    }
}

#[test]
fn recover_is_advised_on_the_machine_where_it_helps() {
    let faults: [(Fault, &[&str]); 10] = [
        (Hubs::lose_home, &[]),
        (|hubs| hubs.lose_quorum(EU), &[]),
        (|hubs| hubs.site(US).failover.arbiter_reachable = false, &[]),
        (Hubs::lose_arbiter, &["us/hub"]),
        (|hubs| hubs.lose_majority(EU), &["eu/hub"]),
        (|hubs| hubs.diverge(AP), &[]),
        (
            |hubs| {
                hubs.diverge(AP);
                hubs.node(AP).host.free_disk_bytes = Some(1 << 40);
            },
            &["ap/hub"],
        ),
        (
            |hubs| {
                hubs.0[EU..].fill(None);
                hubs.lose_arbiter();
                hubs.fail_reads();
                hubs.site(US).failover.lease_seconds = Some(0.0);
            },
            &["us/hub"],
        ),
        (
            |hubs| {
                hubs.lose_home();
                hubs.lose_arbiter();
                hubs.lose_majority(EU);
            },
            &["ap/hub"],
        ),
        (
            |hubs| {
                hubs.lose_home();
                hubs.lose_arbiter();
                hubs.lose_majority(EU);
                hubs.site(EU).etcd.endpoints[0].revision = Some(49);
            },
            &["eu/hub"],
        ),
    ];
    for (number, (fault, expected)) in faults.into_iter().enumerate() {
        let mut hubs = Hubs::installed();
        fault(&mut hubs);
        hubs.wait();
        assert_eq!(hubs.recoveries(), expected, "{number}");
    }
}

#[test]
fn lossy_failover_is_not_advised_while_a_minority_of_the_home_runs() {
    for is_automatic in [false, true] {
        let mut hubs = Hubs::installed();
        for at in [US, EU, AP] {
            hubs.site(at).failover.automatic = is_automatic;
            hubs.site(at).failover.in_sync = None;
        }
        hubs.lose_majority(US);
        hubs.site(US).etcd.endpoints[0].revision = Some(60);
        hubs.fail_reads();
        hubs.wait();
        assert_eq!(hubs.recoveries(), ["us/hub"]);
        let attention = hubs.assess().attention;
        let mut commands = attention.iter().flat_map(|found| &found.command);
        assert!(!commands.any(|command| command.contains("failover")));
    }
}

#[test]
fn recover_is_not_advised_while_a_majority_of_the_home_may_be_electing() {
    let mut hubs = Hubs::installed();
    hubs.lose_arbiter();
    hubs.lose_quorum(US);
    hubs.fail_reads();
    assert!(hubs.assess().verdict.is_transient && hubs.recoveries().is_empty());
    hubs.wait();
    assert_eq!(hubs.recoveries().len(), 1);
}

#[test]
fn recover_is_not_advised_while_a_majority_of_the_arbiter_may_be_electing() {
    let mut hubs = Hubs::installed();
    hubs.lose_arbiter();
    hubs.fail_reads();
    hubs.0[US] = None;
    let advises_recover = |hubs: &Hubs| {
        let mut observation = hubs.observe(Vec::new());
        observation.set_machines(seats());
        let attention = assess(&observation).attention;
        let mut commands = attention.iter().flat_map(|found| &found.command);
        commands.any(|command| command.contains("recover"))
    };
    assert!(!advises_recover(&hubs));
    hubs.wait();
    assert!(advises_recover(&hubs));
}

#[test]
fn a_partitioned_node_does_not_report_that_the_home_is_down() {
    check(
        &with_arbiter(),
        |hubs| hubs.0[US] = None,
        (Unknown, Level::Unknown, "", false),
    );
    check(
        &with_arbiter(),
        |hubs| hubs.0.fill(None),
        (Unknown, Level::Critical, "", false),
    );
}

#[test]
fn differences_between_nodes_are_reported_under_their_check() {
    let faults: [(Fault, Option<Check>); 7] = [
        (|hubs| hubs.node(EU).host.time_ms += 2_500, None),
        (
            |hubs| hubs.node(EU).host.time_ms += 4_000,
            Some(Check::Clocks),
        ),
        (
            |hubs| hubs.node(EU).host.time_ms = i64::MIN,
            Some(Check::Clocks),
        ),
        (
            |hubs| hubs.node(EU).version = "0.0.1".into(),
            Some(Check::Versions),
        ),
        (
            |hubs| hubs.node(EU).witness_versions = [("sa/w".into(), "0.0.1".into())].into(),
            Some(Check::Versions),
        ),
        (
            |hubs| {
                for at in [US, EU] {
                    hubs.node(at)
                        .host
                        .shared_settings
                        .insert("move.durability".into(), REGIONS[at].into());
                }
            },
            Some(Check::Configuration),
        ),
        (
            |hubs| {
                hubs.node(EU).link.as_mut().unwrap().peers.push(PeerStatus {
                    mtu: Some(1200),
                    ..PeerStatus::default()
                })
            },
            Some(Check::Mtu),
        ),
    ];
    for (fault, expected) in faults {
        let attention = after(&with_arbiter(), fault).assess().attention;
        let warnings = attention
            .iter()
            .filter(|found| found.level >= Level::Warning);
        assert_eq!(
            warnings.map(|found| found.check).collect::<Vec<_>>(),
            expected.as_slice(),
            "{attention:?}"
        );
    }
}

#[test]
fn a_hostile_gateway_cannot_change_the_verdict_or_control_a_terminal() {
    let mut hubs = Hubs::healthy(&with_arbiter());
    let mut forged = hubs.node(AP).clone();
    let reason = "\u{1b}[2J\u{202e}`rm -rf /`".repeat(100);
    forged.site.as_mut().unwrap().problems = vec![Problem::SiteNotWritable { reason }; 100];
    forged.repairs = vec![
        repairing(),
        ended_member(Origin::Member("a".into())),
        Problem::MachinesDown {
            machines: vec!["us/hub".into()],
            reason: None,
        },
        Problem::OutOfMemory {
            sites: vec!["far".into(); 10_000],
        },
    ];
    forged.site.as_mut().unwrap().stage = Stage::Promoting;
    let advised = full_disk().advise(Remedy::FailOver("hostile".into()), Some("hostile"));
    forged.host.findings.push(advised);
    forged.mirror.as_mut().unwrap().home_revision = i64::MIN;
    forged.history = serde_json::from_value(serde_json::json!([
        [u64::MAX, vec![1e308; 7]],
        [0, vec![-1; 7]]
    ]))
    .unwrap();
    let others = || {
        ["us", "ap", "new\u{1b}"]
            .map(|region| document(region, false, &forged))
            .into()
    };
    assert_eq!(assess(&hubs.observe(others())).verdict.level, Level::Ok);
    hubs.0[EU..].fill(None);
    let overview = assess(&hubs.observe(others()));
    assert_eq!(
        (overview.verdict.answer, overview.home_hub.as_deref()),
        (No, Some("us/hub"))
    );
    let json = serde_json::to_string(&overview).unwrap();
    assert!(json.contains("rm -rf") && json.len() < 10_000, "{json}");
    assert!(
        !["\\u001b", "\u{202e}", "hostile"]
            .iter()
            .any(|part| json.contains(part)),
        "{json}"
    );
}

#[test]
fn older_etcd_is_reported_before_a_move_and_after_it() {
    for older in [US, EU] {
        let mut hubs = Hubs::healthy(&with_arbiter());
        for at in [US, EU] {
            let version = if at == older { "3.5.37" } else { "3.7.5" };
            let member = json!({"version": version, "is_leader": true, "db_bytes": 0, "db_in_use": 0, "errors": []});
            let health = json!({"members": [{"Ok": member}], "urls": []});
            hubs.site(at).health = serde_json::from_value(health).unwrap();
        }
        let expected = format!("{}'s etcd (3.5.37) is older", REGIONS[older]);
        let all = hubs.assess().attention;
        let found = all
            .iter()
            .filter(|finding| finding.text.starts_with(&expected));
        assert_eq!(found.count(), 1, "{all:?}");
    }
}

#[test]
fn help_links_lead_to_sections_that_the_admin_port_serves() {
    let mut hubs = after(&with_arbiter(), Hubs::lose_home);
    hubs.node(EU).host.findings.push(full_disk());
    let attention = hubs.assess().attention;
    assert_eq!(attention.len(), 2, "{attention:?}");
    for item in attention {
        let code = item.code.unwrap();
        let html = crate::server::help::render(&code).unwrap();
        assert!(html.contains(&format!(">{code}</h3>")), "{html}");
    }
}

#[test]
fn verdict_is_never_green_above_a_critical_item() {
    let faults: [fn(&mut NodeStatus); 3] = [
        |gateway| gateway.link.as_mut().unwrap().via = Some("eu/hub".into()),
        |gateway| gateway.host.findings.push(full_disk()),
        |gateway| gateway.engine.home_error = Some("no response".into()),
    ];
    for fault in faults {
        let mut gateway = NodeStatus {
            link: Some(LinkStatus::default()),
            ..NodeStatus::default()
        };
        gateway.host.time_ms = NOW_MS;
        fault(&mut gateway);
        let mut observation = Hubs::installed().observe(vec![document("sa", false, &gateway)]);
        // Only the gateway itself lets its own problem change the verdict.
        for (observer, verdict, item) in [
            ("sa/hub", Level::Warning, Level::Critical),
            ("us/hub", Level::Ok, Level::Warning),
        ] {
            observation.observer = observer.into();
            let overview = assess(&observation);
            let levels = (overview.verdict.level, overview.attention[0].level);
            assert_eq!(levels, (verdict, item), "{overview:?}");
            let doctor = review(&observation, None, Vec::new());
            assert!(doctor.iter().any(|item| item.level == Level::Critical));
            assert_eq!(doctor.last().unwrap().code.as_deref(), Some("verdict"));
        }
    }
}

#[test]
fn witness_has_the_state_that_the_hubs_report() {
    let witness = ListedMachine {
        name: "sa/w".into(),
        region: "sa".into(),
        role: MachineRole::Witness,
        has_started: true,
        in_arbiter: true,
        ..ListedMachine::default()
    };
    let contact = |runs| std::collections::BTreeMap::from([(witness.name.clone(), runs)]);
    let forged = NodeStatus {
        contacts: contact(true),
        ..NodeStatus::default()
    };
    for (reported, is_missed, is_reachable, state) in [
        (contact(true), false, false, "ready"),
        (contact(true), true, true, "ready"),
        (contact(true), true, false, "no response"),
        (contact(false), false, false, "no response"),
        ([].into(), false, false, "no status"),
    ] {
        let mut hubs = Hubs::installed();
        hubs.node(EU).contacts = reported;
        hubs.site(EU).failover.arbiter_lacks_member = is_missed;
        let mut observation = hubs.observe(vec![document("af", false, &forged)]);
        observation.set_machines(vec![ListedMachine {
            is_reachable: Some(is_reachable),
            ..witness.clone()
        }]);
        let overview = assess(&observation);
        let region = overview.regions.last().unwrap();
        assert_eq!(region.role, RegionRole::Witness);
        assert_eq!(region.nodes[0].state, state);
        let needs_attention = overview
            .attention
            .iter()
            .any(|found| found.nodes == ["sa/w"]);
        assert_eq!(needs_attention, state == "no response");
    }
}

#[test]
fn witness_that_does_not_vote_is_not_ready_even_before_the_arbiter_is_in_use() {
    let mut hubs = Hubs::installed();
    for at in [US, EU, AP] {
        hubs.site(at).failover.automatic = false;
    }
    hubs.node(EU).unready_witnesses.push("sa/w".into());
    let mut observation = hubs.observe(Vec::new());
    observation.set_machines(vec![ListedMachine {
        name: "sa/w".into(),
        region: "sa".into(),
        role: MachineRole::Witness,
        has_started: true,
        in_arbiter: true,
        is_reachable: Some(true),
        ..ListedMachine::default()
    }]);
    let overview = assess(&observation);
    assert_eq!(overview.regions.last().unwrap().nodes[0].state, "not ready");
    let mut attention = overview.attention.iter();
    assert!(attention.any(|found| found.nodes == ["sa/w"]));

    // Without an elected hub, nothing shows that the arbiter is new. It is more likely lost with the sites.
    for hub in &mut observation.nodes {
        hub.status.site.as_mut().unwrap().election.role = ElectionRole::Waiting;
    }
    let attention = assess(&observation).attention;
    assert!(attention.iter().all(|found| found.nodes != ["sa/w"]));
}

/// Returns the headline and the consequences of each item.
fn items(hubs: &Hubs) -> Vec<String> {
    let describe = |found: ReportItem| {
        [vec![found.headline()], found.consequences]
            .concat()
            .join(" > ")
    };
    hubs.assess().attention.into_iter().map(describe).collect()
}

#[test]
fn problem_is_listed_under_its_cause_and_only_under_that() {
    let faults: [(Fault, &[&str]); 5] = [
        (
            |_| {},
            &[
                "us/hub: standby site eu is not connected",
                "us/hub: automatic failover and repair are paused",
            ],
        ),
        (
            |hubs| hubs.0[EU] = None,
            &[
                "eu/hub does not respond > standby site eu is not connected",
                "us/hub: automatic failover and repair are paused",
            ],
        ),
        (
            |hubs| hubs.0[AP] = None,
            &[
                "ap/hub does not respond",
                "us/hub: standby site eu is not connected",
                "us/hub: automatic failover and repair are paused",
            ],
        ),
        (
            |hubs| hubs.lose_quorum(EU),
            &[
                "eu: local etcd member a is unhealthy: not connected > standby site eu is not connected",
                "us/hub: automatic failover and repair are paused",
            ],
        ),
        (
            |hubs| hubs.node(EU).repairs.push(repairing()),
            &[
                "eu/hub: this site is being repaired: copying > standby site eu is not connected",
                "us/hub: automatic failover and repair are paused",
            ],
        ),
    ];
    for (fault, expected) in faults {
        let mut hubs = Hubs::installed();
        hubs.site(US).stage_seconds = 60;
        hubs.site(US).problems = vec![disconnected_eu(), Problem::FailoverPaused];
        fault(&mut hubs);
        assert_eq!(items(&hubs), expected);
    }
}

#[test]
fn restart_in_a_rollout_is_no_loss() {
    let mut hubs = Hubs::installed();
    hubs.0[EU] = None;
    hubs.node(US).rollout = Some(crate::Rollout {
        applied: 1,
        machines: 3,
        restarting: vec!["eu/hub".into()],
    });
    let attention = hubs.assess().attention;
    assert!(attention[0].level == Level::Warning && attention[0].command.is_none());
    assert!(
        attention[1]
            .text
            .ends_with("1 of 3 machines, and is restarting eu/hub")
    );
}

#[test]
fn doctor_does_not_advise_itself() {
    let mut hubs = Hubs::installed();
    hubs.site(AP).failover.arbiter_reachable = false;
    for (node, expected) in [("us/hub", true), ("ap/hub", false)] {
        let all = review(
            &hubs.observe(Vec::new()),
            Some((node, &HostReport::default())),
            Vec::new(),
        );
        assert_eq!(all.iter().any(|found| found.command.is_some()), expected);
    }
}

#[test]
fn failed_member_of_the_arbiter_is_named_although_its_machine_responds() {
    let faults: [(Fault, &str); 2] = [
        (
            |hubs| hubs.node(US).unready_witnesses.push("sa/w".into()),
            "sa/w: its member of the arbiter does not work > the arbiter has fewer than three working members, so it would fail with a region",
        ),
        (
            |hubs| hubs.node(EU).repairs.push(ended_member(Origin::Arbiter)),
            "eu/hub: this node's arbiter etcd member: etcd ended > the arbiter has fewer than three working members, so it would fail with a region",
        ),
    ];
    for (fault, expected) in faults {
        let mut hubs = Hubs::installed();
        for at in [US, EU, AP] {
            hubs.site(at).failover.arbiter_lacks_member = true;
            hubs.site(at).problems.push(Problem::ArbiterLacksMember);
        }
        fault(&mut hubs);
        assert_eq!(items(&hubs), [expected]);
    }
}

#[test]
fn arbiter_lacks_the_member_of_a_silent_hub_before_the_sites_notice() {
    for in_arbiter in [false, true] {
        let mut hubs = Hubs::installed();
        hubs.0[AP] = None;
        let mut observation = hubs.observe(Vec::new());
        observation.set_machines(vec![ListedMachine {
            name: "ap/hub".into(),
            region: "ap".into(),
            role: MachineRole::Site,
            has_started: true,
            in_arbiter,
            ..ListedMachine::default()
        }]);
        let overview = assess(&observation);
        assert_eq!(overview.verdict.answer == No, in_arbiter);
        let [item] = &overview.attention[..] else {
            panic!("one item is expected: {:?}", overview.attention);
        };
        let mut consequences = item.consequences.iter();
        assert_eq!(
            consequences.any(|text| text.starts_with("the arbiter has fewer than three")),
            in_arbiter
        );
    }
}

#[test]
fn no_second_recovery_is_advised_during_a_restore() {
    let mut hubs = Hubs::installed();
    hubs.lose_arbiter();
    hubs.lose_quorum(EU);
    hubs.site(US).problems.push(Problem::HomeOutdated);
    hubs.node(EU).is_recovering = true;
    let expected = "eu/hub: a recovery or a restore is making eu the home > writes and the other sites wait for it";
    assert_eq!(items(&hubs), [expected]);
}

#[test]
fn sites_that_are_short_of_space_are_one_item() {
    let mut hubs = Hubs::installed();
    for at in [US, EU, AP] {
        let site = REGIONS[at].to_owned();
        hubs.site(at).problems.push(Problem::OutOfSpace {
            site,
            is_managed: true,
        });
    }
    let attention = hubs.assess().attention;
    assert_eq!(attention.len(), 1);
    assert_eq!(attention[0].consequences.len(), 2);
}

#[test]
fn stopped_rollout_names_the_machine_on_which_the_settings_have_failed() {
    let mut hubs = Hubs::installed();
    for (at, text) in [(US, "waits"), (EU, "the port is in use"), (AP, "waits")] {
        let problem = Problem::SettingsNotApplied {
            reason: text.into(),
            origin: Some(Origin::SettingsOf("eu/hub".into())),
        };
        hubs.node(at).repairs.push(problem);
    }
    assert_eq!(items(&hubs), ["eu/hub: settings: the port is in use"]);
}

#[test]
fn home_that_renews_its_lease_is_not_said_to_have_lost_its_machines() {
    for renews in [false, true] {
        let mut hubs = Hubs::installed();
        hubs.lose_home();
        hubs.site(EU).failover.home_renews = renews;
        hubs.wait();
        let mut machines = seats();
        machines.push(ListedMachine {
            name: "us/second".into(),
            in_arbiter: false,
            ..machines[US].clone()
        });
        let mut observation = hubs.observe(Vec::new());
        observation.set_machines(machines);
        let text = serde_json::to_string(&assess(&observation).attention).unwrap();
        assert_eq!(text.contains("so it cannot serve"), !renews, "{text}");
    }
}

/// Returns the three hubs as the machines of the arbiter.
fn seats() -> Vec<ListedMachine> {
    let seat = |region: &str| ListedMachine {
        name: format!("{region}/hub"),
        region: region.into(),
        role: MachineRole::Site,
        has_started: true,
        in_arbiter: true,
        ..ListedMachine::default()
    };
    REGIONS.map(seat).into()
}

#[test]
fn neither_recover_nor_remove_is_advised_for_machines_that_respond() {
    let faults: [Fault; 3] = [
        |_| {},
        Hubs::fail_reads,
        |hubs| {
            hubs.fail_reads();
            hubs.site(US).failover.lease_seconds = Some(0.0);
        },
    ];
    let mut observations = Vec::new();
    for fault in faults {
        let mut hubs = Hubs::installed();
        hubs.lose_arbiter();
        fault(&mut hubs);
        hubs.wait();
        observations.push(hubs.observe(Vec::new()));
    }
    let mut hubs = Hubs::installed();
    hubs.0[EU] = None;
    observations.push(hubs.observe(vec![NodeDocument {
        document: Err("timed out".into()),
        ..document("eu", true, &NodeStatus::default())
    }]));
    for mut observation in observations {
        observation.set_machines(seats());
        let attention = assess(&observation).attention;
        let mut commands = attention.iter().filter_map(|found| found.command.as_ref());
        let is_harmless =
            |command: &String| !command.contains("recover") && !command.contains("remove");
        assert!(
            !attention.is_empty() && commands.all(is_harmless),
            "{attention:?}"
        );
    }
}

#[test]
fn round_trip_that_is_too_long_for_the_lease_names_the_setting() {
    for (round_trip, lease, command) in [
        (0.35, 2.0, None),
        (0.6, 2.0, Some("meridian config set move.home_lease=4s")),
        (0.6, 4.0, None),
    ] {
        let mut hubs = Hubs::installed();
        let failover = &mut hubs.site(EU).failover;
        (
            failover.arbiter_round_trip_seconds,
            failover.home_lease_seconds,
        ) = (round_trip, lease);
        let overview = hubs.assess();
        let first = overview.attention.first();
        assert_eq!(
            first.and_then(|finding| finding.command.as_deref()),
            command
        );
        assert_eq!(
            overview.verdict.level,
            Level::Warning.when(command.is_some())
        );
    }
}

#[test]
fn no_failover_is_promised_if_the_arbiter_would_wait_for_a_very_slow_disk() {
    for (at, seconds, is_promised) in [(AP, 0.2, true), (AP, 1.2, false), (US, 1.2, true)] {
        for is_witness in [false, true] {
            let mut hubs = Hubs::installed();
            hubs.site(EU).failover.arbiter_round_trip_seconds = seconds * 3.0;
            let mut machines = seats();
            if is_witness {
                (machines[at].name, machines[at].role) = ("w".into(), MachineRole::Witness);
                machines[at].is_reachable = Some(true);
                hubs.node(EU).slow_witnesses.insert("w".into(), seconds);
            } else {
                let node = hubs.node(at);
                (node.disk_sync_seconds, node.has_slow_disk) = (Some(seconds), true);
            }
            let mut observation = hubs.observe(Vec::new());
            observation.set_machines(machines);
            let overview = assess(&observation);
            let is_automatic = overview.verdict.answer == Survivability::Automatic;
            assert_eq!(is_automatic, is_promised, "{:?}", overview.verdict);
            let [cause] = &overview.attention[..] else {
                panic!("{:?}", overview.attention);
            };
            assert!(cause.text.contains("its disk is slow"), "{cause:?}");
        }
    }
}

#[test]
fn full_or_slow_disk_is_the_cause_of_what_its_machine_fails_to_do() {
    let faults: [(Fault, &str); 3] = [
        (
            |hubs| {
                hubs.node(EU).host.findings.push(full_disk());
                hubs.node(EU)
                    .repairs
                    .push(ended_member(Origin::Member("a".into())));
                hubs.site(US).problems.push(disconnected_eu());
            },
            "eu/hub: the disk is full: it has 0 B free",
        ),
        (
            |hubs| {
                let node = hubs.node(EU);
                (node.disk_sync_seconds, node.has_slow_disk) = (Some(0.3), true);
            },
            "eu/hub: its disk is slow: an fsync takes 300 ms",
        ),
        (
            |hubs| {
                hubs.node(US).slow_witnesses.insert("sa/w".into(), 0.2);
                hubs.node(EU).slow_witnesses.insert("sa/w".into(), 0.2);
                hubs.lose_arbiter();
            },
            "sa/w: its disk is slow: an fsync takes 200 ms",
        ),
    ];
    for (fault, expected) in faults {
        let mut hubs = Hubs::installed();
        for at in [US, EU] {
            let problem = Problem::ArbiterUnavailable {
                error: "timed out".into(),
            };
            hubs.site(at).problems.push(problem);
        }
        fault(&mut hubs);
        let mut machines = seats();
        machines[AP].in_arbiter = false;
        machines.push(ListedMachine {
            name: "sa/w".into(),
            region: "sa".into(),
            role: MachineRole::Witness,
            is_reachable: Some(true),
            ..machines[US].clone()
        });
        let mut observation = hubs.observe(Vec::new());
        observation.set_machines(machines);
        let overview = assess(&observation);
        let headlines: Vec<_> = overview
            .attention
            .iter()
            .map(ReportItem::headline)
            .collect();
        assert_eq!(headlines, [expected]);
        assert!(overview.attention[0].command.is_none());
        assert!(overview.verdict.level >= Level::Warning);
    }
}

#[test]
fn keys_that_outgrow_the_memory_name_the_node_and_do_not_let_a_gateway_change_the_verdict() {
    for (mebibytes, level) in [
        (300, None),
        (500, Some(Level::Warning)),
        (800, Some(Level::Critical)),
    ] {
        let mut gateway = NodeStatus::default();
        gateway.host.time_ms = NOW_MS;
        (gateway.engine.replica_bytes, gateway.host.memory_bytes) =
            (mebibytes << 20, Some(1 << 30));
        let mut observation = Hubs::installed().observe(vec![document("sa", false, &gateway)]);
        assert_eq!(assess(&observation).verdict.level, Level::Ok);
        observation.observer = "sa/hub".into();
        let overview = assess(&observation);
        let found = overview.attention.first();
        let text =
            format!("sa/hub: the keys take {mebibytes} MiB of the node's 1024 MiB of memory");
        assert_eq!(
            found.map(|item| (item.level, item.headline())),
            level.map(|level| (level, text))
        );
    }
}

#[test]
fn unusable_bucket_is_one_finding_with_the_providers_error() {
    let url = "s3://bucket/meridian";
    let failover = FailoverStatus {
        arbiter_bucket: Some(url.into()),
        ..with_arbiter()
    };
    for affected in [&[AP][..], &[US, EU, AP]] {
        let mut hubs = Hubs::healthy(&failover);
        for &hub in affected {
            let site = hubs.site(hub);
            site.failover.arbiter_reachable = false;
            site.problems.push(Problem::ArbiterBucketUnavailable {
                url: url.into(),
                error: format!("SignatureDoesNotMatch after {hub} ms"),
            });
        }
        let all = hubs.assess().attention;
        let first = all.first().unwrap();
        assert!(first.text.contains("SignatureDoesNotMatch"), "{all:?}");
        assert!(first.consequences.is_empty(), "{all:?}");
    }
}
