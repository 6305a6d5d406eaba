//! Tests what the cards of the regions say, and the commands beside them.

use super::*;
use crate::Supervisor;

/// Observes the three sites, with a witness and a gateway in `sa`. `seats` are the regions of the arbiter.
fn observe(hubs: &Hubs, seats: &[&str]) -> Observation {
    let gateway = NodeStatus {
        role: crate::Role::Gateway,
        ..NodeStatus::default()
    };
    let mut observation = hubs.observe(vec![document("sa", false, &gateway)]);
    let machine = |name: &str, role| ListedMachine {
        name: name.to_owned(),
        region: name[..2].to_owned(),
        role,
        has_started: true,
        in_arbiter: role != MachineRole::Gateway && seats.contains(&&name[..2]),
        is_reachable: Some(true),
        ..ListedMachine::default()
    };
    let sites = ["us/hub", "eu/hub", "ap/hub"].map(|name| machine(name, MachineRole::Site));
    let others = [
        machine("sa/hub", MachineRole::Gateway),
        machine("sa/w", MachineRole::Witness),
    ];
    observation.set_machines(sites.into_iter().chain(others).collect());
    "us/hub".clone_into(&mut observation.observer);
    observation
}

fn card<'a>(overview: &'a Overview, name: &str) -> &'a Region {
    overview
        .regions
        .iter()
        .find(|region| region.name == name)
        .unwrap()
}

#[test]
fn card_promises_writes_only_if_the_home_keeps_its_lease() {
    let (stop, go) = ("writes stop", "writes continue");
    let lose_eu: Fault = |hubs| hubs.0[EU] = None;
    let with_bucket: Fault = |hubs| {
        hubs.0[EU] = None;
        hubs.site(US).failover.arbiter_bucket = Some("s3://arbiter".into());
    };
    let cases: [(Fault, &[&str], [&str; 2]); 7] = [
        (
            |hubs| {
                hubs.node(AP).repairs.push(ended_member(Origin::Arbiter));
                hubs.site(US).failover.arbiter_lacks_member = true;
                hubs.0[EU] = None;
            },
            &["us", "ap", "sa"],
            [go, stop],
        ),
        (|_| {}, &["us", "eu", "sa"], [go, go]),
        (lose_eu, &["us", "eu", "sa"], [go, stop]),
        (lose_eu, &["us", "eu", "ap"], [stop, go]),
        (lose_eu, &["us", "ap", "sa"], [go, go]),
        (Hubs::lose_arbiter, &["us", "eu", "sa"], [stop, go]),
        (
            with_bucket,
            &[],
            [go, "writes stop if the arbiter's bucket is there"],
        ),
    ];
    for (fault, seats, expected) in cases {
        let overview = assess(&observe(&after(&with_arbiter(), fault), seats));
        let lines = ["ap", "sa"].map(|name| card(&overview, name).if_lost.as_deref().unwrap());
        assert_eq!(lines, expected, "{seats:?}");
        assert_eq!(
            overview.verdict.answer == No,
            expected.contains(&stop),
            "{:?}",
            overview.verdict
        );
    }
}

#[test]
fn stalled_standby_shows_what_it_has_stored() {
    let stalls: [Fault; 3] = [
        |hubs| hubs.takeover(EU).revision = 0,
        |hubs| hubs.takeover(EU).loss_seconds = Some(60.0),
        |hubs| hubs.site(EU).election.role = ElectionRole::Waiting,
    ];
    for stall in stalls {
        let mut hubs = Hubs::installed();
        for at in [US, EU] {
            hubs.node(at).engine.revision = 148;
        }
        let mirror = hubs.node(EU).mirror.as_mut().unwrap();
        (mirror.home_revision, mirror.mirrored_revision) = (48, 48);
        stall(&mut hubs);
        let overview = hubs.assess();
        let eu = card(&overview, "eu");
        assert!(
            eu.lag.as_ref().unwrap().starts_with("100 revisions"),
            "{eu:?}"
        );
        assert_eq!(eu.nodes[0].revision, Some(48));
    }
}

#[test]
fn command_for_a_stopped_machine_starts_it_in_its_directory() {
    let default = "/var/lib/meridian";
    for (dir, supervisor, expected) in [
        (default, None, Some("meridian run")),
        (
            default,
            Some(Supervisor::Systemd),
            Some("systemctl start meridian"),
        ),
        (default, Some(Supervisor::Kubernetes), None),
        ("/srv/eu", None, Some("meridian run --dir /srv/eu")),
        (
            "/srv/my node",
            None,
            Some("meridian run --dir '/srv/my node'"),
        ),
        ("/srv/$(reboot)", None, Some("meridian run --dir DIR")),
        ("/a' ; reboot '", None, Some("meridian run --dir DIR")),
        ("--stolen", None, Some("meridian run --dir DIR")),
    ] {
        let mut hubs = Hubs::installed();
        hubs.node(US).host.dir = Some("/srv/us".into());
        hubs.0[EU] = None;
        let mut observation = observe(&hubs, &["us", "ap", "sa"]);
        let stopped = observation
            .nodes
            .iter_mut()
            .find(|node| node.name == "eu/hub");
        let host = &mut stopped.unwrap().status.host;
        (host.dir, host.supervisor) = (Some(dir.to_owned()), supervisor);
        let item = assess(&observation).attention.remove(0);
        assert_eq!(
            (item.command.as_deref(), item.run_on.as_deref()),
            (expected, Some("eu/hub"))
        );
        assert!(
            item.fix
                .unwrap()
                .contains("`meridian remove eu/hub --dir /srv/us` on us/hub")
        );
    }
}

#[test]
fn standby_that_has_just_thawed_promises_nothing() {
    let thawed: Fault = |hubs| {
        hubs.0[EU] = None;
        hubs.site(AP).failover.record_age_seconds = 4.0;
        hubs.lose_home();
    };
    check(
        &with_arbiter(),
        thawed,
        (HomeDown, Level::Critical, "ap", false),
    );
}
