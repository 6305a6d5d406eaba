//! Simulates a thief who uses the keys of one machine before and after its removal, also through a hub that was off during
//! the removal.
//!
//! The checks correspond to the table of what a stolen key can do in `docs/security.md`.

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use meridian_runtime::simulation::setting;
use tokio::time::{sleep, timeout};

use super::{
    Shape, check_all,
    requests::{FORGED_LEVEL, FORGED_TOKEN},
    secs, simulate,
    state::State,
    thief::{ACCOMPLICE, Thief},
    world::World,
};
use crate::{
    Edit, Grant, HubRequest, Invitation, Order, Record, Role, SettingsRequest,
    etcd::Kind,
    fuzz::check_dialable,
    protocol::{RESPONSE_TIMEOUT, token_hash},
    record::ENTRY_BYTES_MAX,
    settings::{ARCHIVE_KEY, FRONTEND_PASSWORD, HUB_PASSWORD, SharedSettings},
};

/// The operator's machine. It is in the first home, and is never stolen.
const OPERATOR: usize = 0;

/// The secret of the gateways' reusable token.
const TOKEN: [u8; 1] = [1];

/// How often a thief tries its reusable token with fields that it has made up.
const JOINS: usize = 40;

/// Each entry has a shape, the hub that a thief may have, and a hub that may be off.
const INSTALLATIONS: [(Shape, usize, usize); 3] = [
    (Shape(&[1, 2], true), 1, 2),
    (Shape(&[1, 1, 1], true), 1, 2),
    (Shape(&[3, 2], true), 4, 3),
];

pub(super) fn run(role: Role, seed: u64) -> Result<()> {
    let (shape, hub, sleeper) = INSTALLATIONS[seed as usize % INSTALLATIONS.len()];
    let script = async |world: &World| {
        let mut random = Rng::with_seed(seed);
        let gateway = add_gateway(world).await?;
        let host = match role {
            Role::Site => hub,
            Role::Witness => shape.machines() - 1,
            Role::Gateway => gateway,
        };
        if role == Role::Witness {
            let secret = world.reusable_token(host).await?;
            world.lock().hosts[host].secret = Some(secret);
        }
        let mut thief = Thief::new(world, host, random.u64(..))?;
        let mut informed: Vec<_> = (0..=gateway).filter(|index| *index != host).collect();
        thief.attack(random.usize(..6)).await?;
        // Wait until the open requests have ended, and the next requests have got the thief's responses.
        sleep(RESPONSE_TIMEOUT + secs(10)).await;
        check_unharmed(&world.lock(), &informed, &thief).context("before the removal")?;
        if role == Role::Gateway {
            world
                .settle()
                .await
                .context("a gateway has stopped the installation")?;
        }

        if role != Role::Site {
            thief.make_up_joins(JOINS).await?;
            check_unharmed(&world.lock(), &informed, &thief).context("after its joins")?;
        }

        let is_off = random.u8(..4) > 0;
        if is_off {
            informed.retain(|index| *index != sleeper);
            world.lose(&[sleeper]);
            sleep(secs(5)).await;
        }
        remove_stolen(world, host)
            .await
            .context("the thief prevents the removal")?;
        thief.is_removed = true;
        let has_removal = |state: &State| check_removed(state, &informed, &thief);
        world.until(secs(60), has_removal).await?;

        // The hub that was off meets the thief first.
        if is_off {
            world.lock().hosts[host].side = 1;
            world.lock().hosts[sleeper].side = 1;
            world.start(&[sleeper]);
            thief.attack(random.usize(1..6)).await?;
            world.lock().hosts.iter_mut().for_each(|host| host.side = 0);
        }
        for _ in 0..random.usize(2..6) {
            thief.attack(1).await?;
            check_unharmed(&world.lock(), &informed, &thief)?;
            check_removed(&world.lock(), &informed, &thief)?;
        }

        world.lose(&[host]);
        if world.until(secs(40), State::check_settled).await.is_err() {
            // A hub that has followed the thief is replaced, and a damaged arbiter too.
            if is_off && role == Role::Site {
                world.lose(&[sleeper]);
                recover_unless_writes_continue(world).await?;
                world.remove(OPERATOR, sleeper).await?;
            }
            world.settle_with_operator().await?;
        }
        let present = world.lock().present();
        check_unharmed(&world.lock(), &present, &thief).context("in the end")?;
        check_removed(&world.lock(), &present, &thief).context("in the end")
    };
    simulate(shape, seed, script).with_context(|| format!("a stolen {role}, seed {seed}"))
}

/// Turns a protocol on, so that gateways get a password, and adds one with a reusable token.
async fn add_gateway(world: &World) -> Result<usize> {
    let edit = Edit {
        set: [("gateway.other.listen".to_owned(), ":8500".into())].into(),
        ..Edit::default()
    };
    world
        .request(OPERATOR, HubRequest::Settings(SettingsRequest::Edit(edit)))
        .await?;
    let token = Invitation {
        hash: token_hash(&TOKEN),
        kept_id: None,
        region: "us".into(),
        role: Role::Gateway,
        expires: Invitation::NEVER,
        is_reusable: true,
        grant: Grant::default(),
    };
    world
        .request(OPERATOR, HubRequest::Invite(vec![token]))
        .await?;
    let gateway = world.add_with(Some(TOKEN.into()), "us", Role::Gateway)?;
    world.settle().await?;
    Ok(gateway)
}

/// Does what `meridian remove --stolen` does, followed by at most one recovery.
async fn remove_stolen(world: &World, host: usize) -> Result<()> {
    let id = world.lock().hosts[host].machine.id().to_string();
    let key = world.lock().hosts[OPERATOR].machine.key.clone();
    let request = HubRequest::Remove {
        id: id.clone(),
        is_stolen: true,
        is_former: false,
    };
    if world
        .request_as(OPERATOR, &key, OPERATOR, request)
        .await
        .is_err()
    {
        let hubs = world.lock().present();
        for hub in hubs.into_iter().filter(|hub| *hub != host) {
            let _ = world
                .request_as(OPERATOR, &key, hub, HubRequest::LockOut(id.clone()))
                .await;
        }
    }
    // The worst that the thief can do now is to take the votes of its etcd members away.
    world.lose(&[host]);
    recover_unless_writes_continue(world).await
}

/// Does what the status advises when the loss of a machine has left the home without its lease.
async fn recover_unless_writes_continue(world: &World) -> Result<()> {
    if world.until(secs(30), State::writing_home).await.is_err() {
        timeout(secs(120), world.recover(OPERATOR)).await??;
    }
    Ok(())
}

fn record_of(state: &State, host: usize) -> Result<Record> {
    Ok(serde_json::from_str(
        state.hosts[host].text("installation.json"),
    )?)
}

/// Checks that these `hosts` run, and have nothing that the thief has made.
fn check_unharmed(state: &State, hosts: &[usize], thief: &Thief<'_>) -> Result<()> {
    ensure!(
        thief.poses_as.is_empty(),
        "the thief has a certificate for {:?}",
        thief.poses_as
    );
    for index in hosts.iter().copied() {
        let host = &state.hosts[index];
        let name = &host.machine.name;
        let record = record_of(state, index)?;
        ensure!(!host.is_gone(), "the thief has stopped {name}");
        ensure!(
            record
                .machines
                .iter()
                .all(|machine| machine.name != ACCOMPLICE),
            "{name} has the thief's record"
        );
        ensure!(
            record
                .invitations
                .iter()
                .all(|token| token.hash != token_hash(&FORGED_TOKEN)),
            "{name} has the thief's token"
        );
        for machine in record.machines.iter().chain(&record.removed) {
            check_dialable(&machine.client_address(Kind::Arbiter))?;
            let bytes = serde_json::to_vec(machine)?.len();
            ensure!(
                bytes <= ENTRY_BYTES_MAX,
                "{} fills the record",
                machine.name
            );
        }
        let witnesses = record
            .machines
            .iter()
            .filter(|machine| machine.role == Role::Witness);
        ensure!(witnesses.count() < 5, "the thief fills the record");
        ensure!(
            !host.text("settings.json").contains(FORGED_LEVEL),
            "{name} has the thief's settings"
        );
    }
    Ok(())
}

/// Checks that these `hosts` refuse the thief, that the home is one of them, and that it has secrets which the thief lacks.
fn check_removed(state: &State, hosts: &[usize], thief: &Thief<'_>) -> Result<()> {
    for index in hosts.iter().copied() {
        let name = &state.hosts[index].machine.name;
        let record = record_of(state, index)?;
        ensure!(
            record.machine(&thief.machine.key).is_none(),
            "{name} has the thief's record, or lacks the removal"
        );
        let role = thief.machine.role;
        let is_stolen = |token: &Invitation| role == Role::Site || token.role == role;
        ensure!(
            !record.invitations.iter().any(is_stolen),
            "{name} accepts the stolen token"
        );
    }
    let home = state
        .home(OPERATOR)
        .context("the thief has stopped the home")?;
    if thief.machine.role == Role::Site && !hosts.contains(&home.host) {
        bail!("the thief has moved the home");
    }
    let settings: SharedSettings =
        serde_json::from_str(state.hosts[OPERATOR].text("settings.json"))?;
    let values = settings.values_for(&state.hosts[OPERATOR].machine);
    for secret in [HUB_PASSWORD, FRONTEND_PASSWORD, ARCHIVE_KEY] {
        let current = values[secret].as_str().and_then(|all| all.lines().next());
        ensure!(
            !thief.seen.contains(current.context("it is empty")?),
            "the thief has {secret}"
        );
    }
    Ok(())
}

fn run_seeds(role: Role) {
    let first = setting("SEED").unwrap_or(1);
    let seeds = first..first + setting("SEEDS").unwrap_or(3);
    check_all(seeds.map(|seed| run(role, seed)));
}

#[test]
fn seeded_theft_of_a_gateway_stays_small() {
    run_seeds(Role::Gateway);
}

#[test]
fn seeded_theft_of_a_witness_stays_small() {
    run_seeds(Role::Witness);
}

#[test]
fn seeded_theft_of_a_hub_ends_with_its_removal() {
    run_seeds(Role::Site);
}

/// The home's only machine is stolen, and goes on renewing its lease with the witness.
pub(super) fn remove_the_running_home() -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        let key = world.lock().hosts[1].machine.key.clone();
        world
            .request_as(1, &key, 1, HubRequest::LockOut("us/us-0".to_owned()))
            .await?;
        world.order(1, Order::Recover).await?;
        world
            .until(secs(30), |state| {
                ensure!(state.hosts[0].is_gone(), "it is not removed");
                Ok(())
            })
            .await?;
        world.settle().await
    })
}

#[test]
fn recovery_replaces_an_arbiter_in_which_a_thief_has_left_a_voter() -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        Thief::new(world, 2, 1)?.add_arbiter_member(false);
        remove_stolen(world, 2).await?;
        world.add("sa", Role::Witness).await?;
        ensure!(world.settle().await.is_err(), "the voter does no harm");
        world.order(OPERATOR, Order::Recover).await?;
        world.settle().await
    })
}

#[test]
fn witness_stays_while_the_home_depends_on_it() -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        world.lose(&[1]);
        sleep(secs(10)).await;
        for via in [OPERATOR, 2] {
            let refusal = world.remove(via, 2).await.err().context("it is removed")?;
            ensure!(
                refusal
                    .to_string()
                    .contains("`meridian remove eu/eu-1` first"),
                refusal
            );
        }
        world.remove(OPERATOR, 1).await?;
        world.remove(OPERATOR, 2).await?;
        world.settle().await
    })
}

#[test]
fn removals_and_revoked_tokens_outlast_a_recovery_on_a_hub_that_has_missed_them() -> Result<()> {
    simulate(Shape(&[1, 1, 1], false), 1, async |world| {
        add_gateway(world).await?;
        let token = record_of(&world.lock(), OPERATOR)?.invitations[0].id();
        world.lose(&[1]);
        world
            .request(OPERATOR, HubRequest::RevokeToken(token))
            .await?;
        remove_stolen(world, 2).await?;
        world.lose(&[0, 2]);
        world.start(&[1]);
        sleep(secs(5)).await;
        world.order(1, Order::Recover).await?;
        world.start(&[0]);
        let is_repeated = |state: &State| {
            let record = record_of(state, 1)?;
            ensure!(
                record.hubs().len() == 2 && record.invitations.is_empty(),
                "{record:?}"
            );
            Ok(())
        };
        world.until(secs(60), is_repeated).await?;
        world.settle().await
    })
}
