//! Far regions and bursts of work, none of which is an outage.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use meridian_etcd_api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutRequest,
};
use meridian_home::{Call, Method, cluster::Cluster};
use meridian_revlog::Epoch;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::{
    Checked, SMALL,
    etcd::{Interference, is_write},
    faults::Fault,
    ms,
    network::Heal,
    scenario,
    world::{EU, Mode, REGIONS, SA, Setup, US, World},
};

const AUTOMATIC: Setup = Setup {
    mode: Mode::Continue,
    has_arbiter: true,
    ..SMALL
};

/// Returns the standby that would take over without a loss, if the reports of the home and of that standby promise this.
fn protector(world: &World) -> Option<usize> {
    let home = world.status(world.home()?)?.failover;
    let region = home.in_sync.as_deref()?;
    let site = REGIONS.iter().position(|name| *name == region)?;
    let standby = world.status(site)?;
    let takeover = standby.takeover?;
    let is_protected = home.lease_seconds > Some(0.0)
        && home.arbiter_reachable
        && standby.failover.arbiter_reachable
        && standby.failover.in_sync == home.in_sync
        && (takeover
            .obstacle
            .or(takeover.needs_operator)
            .or(takeover.stopped))
        .is_none();
    is_protected.then_some(site)
}

/// Waits until the home is protected. Fails unless the same standby protects it all the time during `work`.
async fn stays_protected(world: &World, work: impl Future<Output = Checked>) -> Checked {
    let is_protected = || protector(world).is_some();
    world.until("the home is protected", is_protected).await?;
    let standby = protector(world);
    let changes = async {
        while protector(world) == standby {
            sleep(ms(20)).await;
        }
    };
    tokio::select! {
        result = work => result,
        () = changes => Err(format!("{standby:?} no longer protects the home")),
    }
}

/// Loses the home's region, and requires that its protector takes over. The invariants check that no write is lost.
async fn expect_failover(world: &World) -> Checked {
    let home = world.home().ok_or("there is no home")?;
    let _lost = Fault::CrashSite.inject(world, home).await;
    let has_moved = || world.home().is_some_and(|new| new != home);
    world.until("a standby takes over", has_moved).await?;
    world.resumes(|node| node.region != home).await?;
    *world.rebuilds.lock() = true;
    Ok(())
}

/// Makes the arbiter as slow as a far follower, which asks its leader and sometimes has to wait for an earlier read.
fn use_far_follower(world: &World) -> Heal {
    let round_trip = world.setup.round_trip;
    world.arbiter.intercept(move |call| {
        let delay = round_trip.mul_f64(1.0 + fastrand::f64() * 1.5);
        (call.method != Method::MaintenanceStatus).then_some(Interference::Delay(delay))
    })
}

#[test]
fn far_regions_keep_their_standby_and_fail_over() {
    for sites in [2, 3] {
        let setup = Setup {
            sites,
            round_trip: ms(350),
            pace: Some(ms(1_000)),
            ..AUTOMATIC
        };
        scenario(setup, async |world| {
            let _noise = world.network.add_noise(0.01, ms(20));
            let _follower = use_far_follower(world);
            let pause = async {
                sleep(ms(60_000)).await;
                Ok(())
            };
            stays_protected(world, pause).await?;
            expect_failover(world).await
        });
    }
}

/// Writes keys whose deletion is a revision of 8 MB. Returns the request for that.
async fn prepare_large_delete(client: &Cluster) -> DeleteRangeRequest {
    for number in 0..16 {
        let put = PutRequest {
            key: format!("large/{number}/{}", "x".repeat(500_000)).into(),
            ..PutRequest::default()
        };
        client.call::<()>(Method::KvPut, &put).await.unwrap();
    }
    DeleteRangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..DeleteRangeRequest::default()
    }
}

fn client(world: &World) -> Cluster {
    Cluster::new(world.gateway(SA).engine().unwrap().home().clone(), None)
}

fn delay_writes(world: &World, site: usize, delay: Duration) -> Heal {
    world.etcd[site].intercept(move |call| is_write(call).then_some(Interference::Delay(delay)))
}

#[test]
fn standby_that_works_on_a_large_revision_stays_in_sync() {
    scenario(AUTOMATIC, async |world| {
        let client = client(world);
        let delete = prepare_large_delete(&client).await;
        let _slow = delay_writes(world, EU, ms(3_500));
        let deleting = async {
            let result = client.call::<()>(Method::KvDeleteRange, &delete).await;
            result.map_err(|error| error.to_string())
        };
        stays_protected(world, deleting).await
    });
}

#[test]
fn standby_that_fails_during_a_large_revision_is_dropped() {
    for fault in [Fault::Isolate, Fault::FreezeHub] {
        scenario(AUTOMATIC, async |world| {
            let client = client(world);
            let delete = prepare_large_delete(&client).await;
            let _failed = fault.inject(world, EU).await;
            let started = Instant::now();
            let result = client.call::<()>(Method::KvDeleteRange, &delete).await;
            assert!(
                result.is_ok() && started.elapsed() < ms(4_500),
                "{result:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn logins_that_are_repeated_after_a_move_take_turns_and_fail_no_write() {
    const LOGIN_TIME: Duration = ms(100);
    let at_once = (std::thread::available_parallelism().unwrap().get() / 2).max(1);
    // The last of them waits for much longer than a hub's permission to send a write lasts.
    let users = at_once * 150;
    scenario(AUTOMATIC, async |world| {
        world.switch_over(US, EU).await?;
        world.settle().await?;
        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let noted = arrivals.clone();
        let _logins = world.etcd[EU].intercept(move |call| {
            (call.method == Method::AuthAuthenticate).then(|| {
                noted.lock().push(Instant::now());
                let response = AuthenticateResponse {
                    token: "new".into(),
                    ..AuthenticateResponse::default()
                };
                Interference::RespondAfter(LOGIN_TIME, response.encode_to_vec().into())
            })
        });
        let site = world.hub(EU).site().unwrap();
        let writes = (0..users).map(async |number| {
            let (name, token) = (format!("user-{number}"), format!("old-{number}"));
            let login = AuthenticateRequest {
                name: name.clone(),
                password: "secret".into(),
            };
            let logins = &site.parts.users.logins;
            logins.add(Epoch::FIRST, name, &login.encode_to_vec(), token.as_bytes());
            let put = PutRequest {
                key: "logged-in".into(),
                ..PutRequest::default()
            };
            let mut call = Call::encode(Method::KvPut, &put);
            call.metadata.insert("token", token.parse().unwrap());
            site.home().unary(call).await.map_err(|it| it.to_string())
        });
        let writing = async {
            join_all(writes)
                .await
                .into_iter()
                .try_for_each(|it| it.map(drop))
        };
        stays_protected(world, writing).await?;
        let arrivals = arrivals.lock();
        assert_eq!(arrivals.len(), users);
        let mut turns = arrivals.windows(at_once + 1);
        assert!(turns.all(|turn| turn[at_once] - turn[0] >= LOGIN_TIME));
        Ok(())
    });
}
