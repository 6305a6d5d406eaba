//! Tests gateways that join the simulated installation with a reusable token. They are dropped from the record when they
//! are gone, and join again when they return.

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::{
    Shape,
    node::{BALANCER_IP, BALANCER_NAME},
    secs, simulate,
    state::State,
    world::World,
};
use crate::{
    Grant, HubRequest, Invitation, Record, Role, duties::upkeep::plan::GONE_AFTER,
    keys::check_prefixes, protocol::token_hash, record::tests::machine,
};

/// Creates a reusable token, and returns its id.
async fn invite(world: &World, secret: u8, prefix: &str) -> Result<String> {
    let invitation = Invitation {
        hash: token_hash(&[secret]),
        kept_id: None,
        region: "us".into(),
        role: Role::Gateway,
        expires: Invitation::NEVER,
        is_reusable: true,
        grant: Grant {
            prefixes: vec![prefix.into()],
            hosts: Vec::new(),
        },
    };
    let id = invitation.id();
    world
        .request(0, HubRequest::Invite(vec![invitation]))
        .await?;
    Ok(id)
}

fn add(world: &World) -> Result<usize> {
    world.add_with(Some(vec![1]), "us", Role::Gateway)
}

fn listed_gateways(state: &State) -> Result<Vec<usize>> {
    let record = state.config(state.writing_home()?.host).unwrap();
    let is_listed = |host: &usize| {
        let entry = record.machine(&state.hosts[*host].machine.key);
        entry.is_some_and(|machine| machine.role == Role::Gateway)
    };
    Ok((0..state.hosts.len()).filter(is_listed).collect())
}

fn check_prefix(state: &State, host: usize, prefix: &str) -> Result<()> {
    let certificate = str::from_utf8(&state.hosts[host].files["/node/node.crt"])?;
    check_prefixes(certificate, &[prefix.into()])
}

#[test]
fn gateways_that_are_gone_are_dropped_and_can_return_after_a_failover() -> Result<()> {
    simulate(Shape(&[1, 1], true), 1, async |world| {
        invite(world, 1, "a/").await?;
        let permanent = world.add("us", Role::Gateway).await?;
        let running = add(world)?;
        let tunnelled = add(world)?;
        let cut_off = add(world)?;
        let stopped = add(world)?;
        let removed = add(world)?;
        world.settle().await?;
        world.lose(&[permanent, stopped, removed]);
        world.remove(0, removed).await?;
        world.lock().hosts[cut_off].side = 1;
        world.lock().hosts[tunnelled].side = 1;
        world.lock().tunnels.push(format!("us/us-{tunnelled}"));
        sleep(GONE_AFTER - secs(60)).await;
        ensure!(listed_gateways(&world.lock())?.len() == 5);
        let running_version = || world.lock().driver(running).unwrap().record().version;
        sleep(secs(120)).await;
        ensure!(listed_gateways(&world.lock())? == [permanent, running, tunnelled]);
        let version = running_version();
        sleep(GONE_AFTER).await;
        ensure!(
            running_version() == version,
            "a running gateway was dropped"
        );

        world.lock().kill(0, Some(secs(60)));
        for host in &mut world.lock().hosts {
            host.side = 0;
            // All certificates have expired.
            host.clock_error_ms = 100 * 86_400_000;
        }
        world.start(&[stopped, removed]);
        world.settle().await?;
        ensure!(
            listed_gateways(&world.lock())? == [permanent, running, tunnelled, cut_off, stopped]
        );
        check_prefix(&world.lock(), running, "a/")?;
        check_prefix(&world.lock(), stopped, "a/")
    })
}

#[test]
fn dropped_gateway_needs_a_valid_token_and_gets_its_prefixes() -> Result<()> {
    simulate(Shape(&[1], false), 1, async |world| {
        let id = invite(world, 1, "a/").await?;
        let kept = add(world)?;
        let dropped = add(world)?;
        world.settle().await?;
        let revoke = HubRequest::RevokeToken(id);
        ensure!(world.request(kept, revoke.clone()).await.is_err());
        world.request(0, revoke).await?;
        world.lock().kill(dropped, Some(GONE_AFTER + secs(60)));
        sleep(GONE_AFTER + secs(120)).await;
        ensure!(listed_gateways(&world.lock())? == [kept]);
        let driver = world.lock().driver(dropped).unwrap();
        ensure!(meridian_problems::Problem::join(&driver.problems()).contains("`meridian join`"));

        invite(world, 2, "b/").await?;
        driver.local.dir.keep_token(&[2])?;
        world.settle().await?;
        ensure!(driver.problems().is_empty());
        world
            .until(secs(30), |state| check_prefix(state, dropped, "b/"))
            .await
    })
}

#[test]
fn gateway_joins_after_a_crash_at_any_step_and_a_long_pause() -> Result<()> {
    simulate(Shape(&[1], false), 1, async |world| {
        invite(world, 1, "a/").await?;
        let mut gateways = Vec::new();
        // The fuse crashes a machine after that many steps. Each round allows one more step, until a round leaves the fuse unused.
        while world.lock().fuse.take().is_none() {
            world.lock().fuse = Some(gateways.len());
            world.lock().is_fuse_fatal = true;
            let gateway = add(world)?;
            sleep(secs(5)).await;
            world.lose(&[gateway]);
            gateways.push(gateway);
            if world.lock().hosts[0].is_gone() {
                world.start(&[0]);
                world.settle().await?;
            }
        }
        sleep(GONE_AFTER + secs(60)).await;
        ensure!(listed_gateways(&world.lock())?.is_empty());
        world.start(&gateways);
        world.settle().await?;
        ensure!(listed_gateways(&world.lock())? == gateways);
        Ok(())
    })
}

#[test]
fn gateway_gets_no_certificate_for_the_private_address_of_a_balancer() -> Result<()> {
    simulate(Shape(&[], false), 1, async |world| {
        let hub = world.add("us", Role::Site).await?;
        world.lock().hosts[hub].machine.site_address =
            Some(format!("{BALANCER_NAME}:7379").parse()?);
        world.settle().await?;
        invite(world, 1, "tenant/").await?;
        for (ip, is_admitted) in [(BALANCER_IP, false), ([10, 1, 0, 10], true)] {
            let mut new = machine("us", "tenant", Role::Gateway);
            new.host = std::net::IpAddr::from(ip).into();
            let key = new.key.clone();
            let request = HubRequest::Join {
                secret: vec![1],
                machine: new,
                client_ca: String::new(),
                format: Record::FORMAT,
            };
            let refusal = world.request_as(hub, &key, hub, request).await.err();
            ensure!(refusal.is_none() == is_admitted, "{ip:?}: {refusal:?}");
        }
        Ok(())
    })
}
