//! Tests what the holder of a reusable token can do to the record (the installation's list of machines), such as filling it
//! or hiding a stolen gateway. These tests need no simulation.

use anyhow::{Context, Result, ensure};
use meridian_revlog::Epoch;

use super::planted::{Bug, assert_found};
use crate::{Grant, Invitation, Key, Machine, Record, Role, record::tests::machine};

/// etcd's default limit for a request, less the room for the clients' certificates.
const RECORD_BYTES_MAX: usize = 768 << 10;

fn token(hash: u8, region: &str, role: Role) -> Invitation {
    Invitation {
        hash: vec![hash],
        kept_id: None,
        region: region.to_owned(),
        role,
        expires: Invitation::NEVER,
        is_reusable: true,
        grant: Grant::default(),
    }
}

/// Returns one site, and reusable tokens: the thief's `[1]`, another `[2]` of the same kind, and `[3]` for a site.
fn installation(region: &str, role: Role) -> Result<Record> {
    let mut record = Record::default();
    let hub = machine("us", "hub", Role::Site);
    record.machines.push(hub.clone());
    record.start(&hub.key);
    let tokens = [
        token(1, region, role),
        token(2, region, role),
        token(3, "eu", Role::Site),
    ];
    record.invite(&tokens, 0)?;
    Ok(record)
}

fn admit(record: &mut Record, new: &Machine, hash: u8) -> Result<()> {
    let mut changed = record.next_version(0);
    changed.admit(new, &[hash], &Key::generate()?.client_ca()?, 0, 0)?;
    *record = changed;
    Ok(())
}

/// Returns a machine whose fields are as long as they can be.
fn largest(region: &str, role: Role, number: usize) -> Result<Machine> {
    let name = format!("{number:x<63}");
    let host = format!("{name}.{name}.{name}.{}", &name[..61]);
    Ok(Machine {
        host: host.parse()?,
        site_address: if role == Role::Witness {
            Some(format!("{host}:65535").parse().unwrap())
        } else {
            None
        },
        name,
        ..machine(region, "any", role)
    })
}

fn flood(role: Role) -> Result<()> {
    let region = &"r".repeat(63);
    let mut record = installation(region, role)?;
    for number in 0.. {
        let new = largest(region, role, number)?;
        if admit(&mut record, &new, 1).is_err() {
            break;
        }
        // The first 200 machines leave again.
        if number < 200 {
            record.leave(&new.key, Some("us"))?;
            ensure!(record.has_revoked(&new.key));
        }
    }
    let stored = serde_json::to_string(&serde_json::to_string(&record)?)?;
    ensure!(stored.len() < RECORD_BYTES_MAX, "the record is full");
    admit(&mut record, &machine(region, "honest", role), 2).context("the record is full")?;
    admit(&mut record, &machine("eu", "hub", Role::Site), 3)
}

#[test]
fn token_leaves_room_for_the_machines_of_other_tokens() {
    for role in [Role::Gateway, Role::Witness] {
        assert_found(Bug::LetsATokenFillTheRecord, "is full", || flood(role));
    }
}

/// Before the operator acts, the thief lets `decoys` further gateways join and leave.
fn answer_the_theft_of_a_dropped_gateway(decoys: usize) -> Result<()> {
    let mut record = installation("sa", Role::Gateway)?;
    let stolen = machine("sa", "pod", Role::Gateway);
    admit(&mut record, &stolen, 1)?;
    record.drop_gateways(|_| true);
    // Until the operator acts, a dropped gateway can return.
    admit(&mut record.clone(), &stolen, 1)?;
    for number in 0..decoys {
        let decoy = machine("sa", &format!("decoy-{number}"), Role::Gateway);
        admit(&mut record, &decoy, 1)?;
        record.leave(&decoy.key, Some("us"))?;
    }

    ensure!(record.region_of_forgotten("us/typo").is_none());
    let mut record = record.next_version(0);
    match record.removals_of("sa/pod", false, true) {
        Ok(removals) => record.remove(&removals, None, &[])?,
        Err(error) => {
            let region = record.region_of_forgotten("sa/pod").ok_or(error)?;
            record.remove_forgotten(region)?;
            let once = record.clone();
            record.remove_forgotten(region)?;
            ensure!(record == once, "a repetition has replaced the new root");
        }
    }
    ensure!(record.is_rotating() && record.rotations.frontend_password == record.version);
    for new in [stolen, machine("sa", "other", Role::Gateway)] {
        ensure!(admit(&mut record, &new, 1).is_err(), "the token works");
    }
    Ok(())
}

#[test]
fn theft_of_a_dropped_gateway_can_always_be_answered() {
    for decoys in [0, 100] {
        assert_found(Bug::ForgetsADroppedGateway, "there is no machine", || {
            answer_the_theft_of_a_dropped_gateway(decoys)
        });
    }
    answer_the_theft_of_a_dropped_gateway(1_100).unwrap();
}

#[test]
fn stolen_gateway_cannot_hide_under_another_name() -> Result<()> {
    let mut record = installation("sa", Role::Gateway)?;
    let mut stolen = machine("sa", "pod", Role::Gateway);
    admit(&mut record, &stolen, 1)?;
    record.drop_gateways(|_| true);
    stolen.name = "innocent".to_owned();
    admit(&mut record, &stolen, 1)?;
    let removals = record.removals_of("sa/pod", false, true)?;
    record.remove(&removals, None, &[])?;
    ensure!(record.machine(&stolen.key).is_none() && record.has_revoked(&stolen.key));
    Ok(())
}

/// Does what `meridian remove --stolen` does with the record.
fn remove_stolen(record: &mut Record, id: &str, is_former: bool) -> Result<()> {
    *record = record.next_version(0);
    let removals = record.removals_of(id, is_former, true)?;
    record.remove(&removals, Some((Epoch::FIRST, "us")), &[])
}

fn join_and_leave(record: &mut Record, new: &Machine, hash: u8) -> Result<()> {
    admit(record, new, hash)?;
    *record = record.next_version(0);
    record.leave(&new.key, Some("us"))
}

#[test]
fn stolen_gateway_cannot_hide_behind_a_former_machine_with_its_name() -> Result<()> {
    for (earlier_role, was_stolen) in [
        (Role::Gateway, true),
        (Role::Witness, true),
        (Role::Witness, false),
        (Role::Site, true),
    ] {
        let mut record = installation("sa", earlier_role)?;
        join_and_leave(&mut record, &machine("sa", "pod", earlier_role), 1)?;
        if was_stolen {
            remove_stolen(&mut record, "sa/pod", false)?;
        }
        record.invite(&[token(4, "sa", Role::Gateway)], 0)?;
        join_and_leave(&mut record, &machine("sa", "pod", Role::Gateway), 4)?;
        for number in 0..150 {
            let decoy = machine("sa", &format!("decoy-{number}"), Role::Gateway);
            join_and_leave(&mut record, &decoy, 4)?;
        }

        remove_stolen(&mut record, "sa/pod", false)?;
        let joined = admit(&mut record, &machine("sa", "other", Role::Gateway), 4);
        ensure!(joined.is_err(), "a former {earlier_role} has hidden it");
        let root = record.authorities.next.clone();
        remove_stolen(&mut record, "sa/pod", false)?;
        ensure!(
            root.is_some() && record.authorities.next == root,
            "a repetition has replaced the new root"
        );
    }
    Ok(())
}

#[test]
fn stolen_hub_cannot_hide_behind_a_later_machine_with_its_name() -> Result<()> {
    for later_role in [Role::Gateway, Role::Witness, Role::Site] {
        let mut record = installation("eu", later_role)?;
        join_and_leave(&mut record, &machine("eu", "a", Role::Site), 3)?;
        admit(&mut record, &machine("eu", "a", later_role), 1)?;
        let namesakes = |record: &Record| record.unrevoked_namesakes("eu/a", later_role).count();
        remove_stolen(&mut record, "eu/a", false)?;
        ensure!(namesakes(&record) == 1, "a {later_role} has hidden it");
        remove_stolen(&mut record, "eu/a", true)?;
        ensure!(namesakes(&record) == 0 && record.invitations.is_empty());
    }
    Ok(())
}

#[test]
fn former_witness_loses_its_connections_to_the_arbiter() -> Result<()> {
    let mut record = installation("ap", Role::Witness)?;
    join_and_leave(&mut record, &machine("ap", "a", Role::Witness), 1)?;
    ensure!(record.arbiter_restart == record.version, "when it leaves");
    for (hash, restarts) in [(2, false), (1, true)] {
        record = record.next_version(0);
        record.revoke_tokens(&[token(hash, "ap", Role::Witness).id()]);
        ensure!((record.arbiter_restart == record.version) == restarts);
    }
    Ok(())
}

#[test]
fn host_of_another_token_is_taken_before_a_machine_has_joined_with_it() -> Result<()> {
    let mut record = installation("sa", Role::Gateway)?;
    let mut rival = token(4, "eu", Role::Gateway);
    rival.grant.hosts.push("10.0.0.9".to_owned());
    record.invite(&[rival], 0)?;
    let at_balancer = |region| -> Result<Machine> {
        let mut new = machine(region, "pod", Role::Gateway);
        new.host = "10.0.0.9".parse()?;
        Ok(new)
    };
    ensure!(admit(&mut record, &at_balancer("sa")?, 1).is_err());
    admit(&mut record, &at_balancer("eu")?, 4)
}
