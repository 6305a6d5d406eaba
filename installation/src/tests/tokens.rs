//! What the holder of a reusable token can do to the record. These tests need no simulation.

use anyhow::{Context, Result, ensure};

use super::planted::{Bug, assert_found};
use crate::{Grant, Invitation, Key, Machine, Record, Role, record::tests::machine};

/// etcd's default limit for a request, less the room for the clients' certificates.
const RECORD_BYTES_MAX: usize = 768 << 10;

fn token(hash: u8, region: &str, role: Role) -> Invitation {
    Invitation {
        hash: vec![hash],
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
        site_address: (role == Role::Witness).then(|| format!("{host}:65535").parse().unwrap()),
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
        // The first ones leave again.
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
