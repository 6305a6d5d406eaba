//! Tests simulated machines that lose their disks, and then take their former place by joining again with a reusable token.

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::{SHAPES, Shape, check_all, sample, secs, simulate, state::State, world::World};
use crate::{Grant, HubRequest, Invitation, Key, Role, etcd::Kind, protocol::token_hash};

impl World {
    /// Creates a reusable token for the region and the role of `host`, and returns its secret.
    pub(super) async fn reusable_token(&self, host: usize) -> Result<Vec<u8>> {
        let machine = self.lock().hosts[host].machine.clone();
        let secret = machine.id().to_string().into_bytes();
        let invitation = Invitation {
            hash: token_hash(&secret),
            kept_id: None,
            region: machine.region,
            role: machine.role,
            expires: Invitation::NEVER,
            is_reusable: true,
            grant: Grant::default(),
        };
        let home = self.lock().writing_home()?.host;
        self.request(home, HubRequest::Invite(vec![invitation]))
            .await?;
        Ok(secret)
    }

    /// Gives a machine an empty disk. It restarts, and joins with the token that has `secret`.
    pub(super) fn wipe(&self, host: usize, secret: Vec<u8>) -> Result<()> {
        let key = Key::generate()?;
        let state = &mut *self.lock();
        state.kill(host, Some(secs(2)));
        let host = &mut state.hosts[host];
        tracing::info!("{} loses its disk", host.machine.name);
        host.files = [("/node/node.key".to_owned(), key.to_pem().into())].into();
        host.machine.key = key.public();
        host.secret = Some(secret);
        host.topology = None;
        Ok(())
    }

    /// Adds a machine with the name of `host`, at another address.
    fn add_namesake(&self, host: usize, secret: Vec<u8>) -> Result<usize> {
        let (region, old) = {
            let host = &self.lock().hosts[host];
            (host.region, host.machine.clone())
        };
        let new = self.add_with(Some(secret), region, old.role)?;
        self.lock().hosts[new].machine.name = old.name;
        Ok(new)
    }
}

/// When the member of each machine but `except` has started.
fn member_starts(state: &State, except: usize) -> Vec<Option<tokio::time::Instant>> {
    let others = (0..state.hosts.len()).filter(|host| *host != except);
    let starts = others.map(|host| Some(state.member(host, Kind::Site)?.started));
    starts.collect()
}

fn is_listed(state: &State, host: usize) -> Result<bool> {
    let record = state.config(state.writing_home()?.host).unwrap();
    Ok(record.machine(&state.hosts[host].machine.key).is_some())
}

#[test]
fn every_machine_in_turn_joins_again_without_an_operator_or_a_restart_of_others() {
    // Skip the first shape, because the only machine of the only site has nothing to join.
    check_all(SHAPES[1..].iter().step_by(sample(2)).map(|shape| {
        simulate(*shape, 1, async |world| {
            let mut secrets = Vec::new();
            for host in 0..shape.machines() {
                secrets.push(world.reusable_token(host).await?);
            }
            // A hub accepts a token once it has fetched the record that lists it.
            sleep(secs(5)).await;
            for (host, secret) in secrets.into_iter().enumerate() {
                let before = member_starts(&world.lock(), host);
                world.wipe(host, secret)?;
                sleep(secs(5)).await;
                world.settle().await?;
                let state = world.lock();
                ensure!(is_listed(&state, host)?, "{host} has not joined");
                ensure!(
                    member_starts(&state, host) == before,
                    "a member has restarted for {host}"
                );
            }
            Ok(())
        })
    }));
}

#[test]
fn machine_at_another_address_replaces_a_dead_one_whose_key_then_stops_working() {
    check_all([1, 3, 4].map(|old| {
        simulate(Shape(&[3, 1], true), 1, async |world| {
            let secret = world.reusable_token(old).await?;
            world.lose(&[old]);
            let new = world.add_namesake(old, secret)?;
            sleep(secs(5)).await;
            world.settle().await?;
            world.start(&[old]);
            sleep(secs(5)).await;
            world.settle().await?;
            let state = world.lock();
            ensure!(is_listed(&state, new)? && state.hosts[old].is_gone());
            Ok(())
        })
    }));
}

pub(super) fn start_namesakes_of_running_machines() -> Result<()> {
    simulate(Shape(&[3, 1], true), 1, async |world| {
        for old in [1, 3, 4] {
            let secret = world.reusable_token(old).await?;
            let new = world.add_namesake(old, secret)?;
            sleep(secs(60)).await;
            let state = world.lock();
            let is_refused = is_listed(&state, old)? && state.hosts[new].is_gone();
            ensure!(is_refused, "a running machine was replaced");
        }
        Ok(())
    })
}

#[test]
fn running_machine_is_not_replaced() -> Result<()> {
    start_namesakes_of_running_machines()
}

#[test]
fn token_for_one_machine_replaces_none() -> Result<()> {
    simulate(Shape(&[3], false), 1, async |world| {
        world.lose(&[2]);
        sleep(secs(60)).await;
        let new = world.add("us", Role::Site).await?;
        world.lock().hosts[new].machine.name = "us-2".to_owned();
        sleep(secs(60)).await;
        let state = world.lock();
        ensure!(is_listed(&state, 2)? && state.hosts[new].is_gone());
        Ok(())
    })
}

#[test]
fn only_machine_of_the_home_joins_again_only_after_another_site_has_taken_over() -> Result<()> {
    simulate(Shape(&[1, 1], false), 1, async |world| {
        let secret = world.reusable_token(0).await?;
        sleep(secs(5)).await;
        world.wipe(0, secret)?;
        sleep(secs(120)).await;
        ensure!(world.lock().driver(0).is_none(), "it has joined");
        world.recover(1).await?;
        world.settle().await
    })
}
