//! Tests the lockout, which takes write access away from clients that use a site's etcd directly while that site is not the home.
//!
//! The simulated scenarios check when sites apply it. The last test checks that it keeps those clients out of a real etcd.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{authpb::Permission, etcdserverpb::AuthRoleGetResponse};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_home::{
    Call, CallError, Method,
    cluster::{Cluster, Credentials, WriteOp},
};
use meridian_keyspace::LeaseId;
use meridian_runtime::TaskGroup;
use meridian_testkit::{Etcd, Release};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Checked, SMALL,
    etcd::Interference,
    ms, simulate,
    world::{EU, US, World, assert_refused, switchover},
};
use crate::{DIRECT_ROLE, Stage, serve::lockout::Lockout};

/// The state of [`DIRECT_ROLE`], the role of those clients, in one simulated cluster.
#[derive(Default)]
struct Role {
    may_write: bool,
    loses_next_response: bool,
}

impl Role {
    fn respond(&mut self, call: &Call) -> Option<Result<Bytes, CallError>> {
        match call.method {
            Method::AuthRoleGet => {}
            Method::AuthRoleGrantPermission => self.may_write = true,
            Method::AuthRoleRevokePermission => self.may_write = false,
            _ => return None,
        }
        if call.method == Method::AuthRoleGrantPermission
            && std::mem::take(&mut self.loses_next_response)
        {
            return Some(Err(CallError::connection_lost()));
        }
        let everything = Permission {
            perm_type: 2,
            key: vec![0].into(),
            range_end: vec![0].into(),
        };
        let perm = Vec::from_iter(self.may_write.then_some(everything));
        Some(Ok(Call::encode(
            call.method,
            &AuthRoleGetResponse { header: None, perm },
        )
        .message))
    }
}

/// Runs `script` on two sites with lockout, and checks that they never both accept direct writes.
fn with_lockout(script: impl AsyncFnOnce(&World, &[Arc<Mutex<Role>>; 2]) -> Checked) {
    let run = simulate(SMALL, 1, async |world| {
        *world.configure.lock() = Some(Box::new(|config| config.lockout = true));
        let roles: [Arc<Mutex<Role>>; 2] = Default::default();
        let _rules = [US, EU].map(|site| {
            *world.etcd[site].has_auth.lock() = true;
            let role = roles[site].clone();
            world.etcd[site]
                .intercept(move |call| role.lock().respond(call).map(Interference::Respond))
        });
        world.settle().await?;
        assert_eq!(writable(&roles), [true, false]);
        tokio::select! {
            result = async { script(world, &roles).await?; world.settle().await } => result,
            Ok(()) = world.until("", || writable(&roles) == [true, true]) => Err("both clusters accept direct writes".to_owned()),
        }
    });
    assert_eq!(run.result, Ok(()), "{}", run.log);
}

fn writable(roles: &[Arc<Mutex<Role>>; 2]) -> [bool; 2] {
    roles.each_ref().map(|role| role.lock().may_write)
}

#[test]
fn only_the_home_accepts_direct_writes_and_an_unanswered_grant_prevents_a_switchover() {
    with_lockout(async |world, roles| {
        roles[EU].lock().loses_next_response = true;
        world.switch_over(US, EU).await?;
        assert_eq!(writable(roles), [false, true]);
        world.settle().await?;
        assert_refused(world.switch_over(EU, US).await, "unacknowledged grant");
        world.settle().await?;
        assert_eq!(writable(roles), [false, true]);
        Ok(())
    });
}

#[test]
fn rollback_unlocks_direct_clients_even_after_a_crash() {
    with_lockout(async |world, roles| {
        for crashes in [false, true] {
            let stalled = world.stall_at_fence(EU);
            let pause = async {
                world
                    .until("us is locked", || writable(roles) == [false, false])
                    .await
                    .unwrap();
                if crashes {
                    drop(world.hub(US).crash());
                }
            };
            assert!(
                tokio::join!(
                    world.command(US, switchover(EU, Some(ms(700))), false),
                    pause
                )
                .0
                .is_err()
            );
            world
                .until_site(US, "leads", |status| status.stage == Stage::Leading)
                .await?;
            assert_eq!(writable(roles), [true, false]);
            drop(stalled);
            world.settle().await?;
        }
        Ok(())
    });
}

#[test]
fn switchover_needs_authentication_at_both_sites() {
    with_lockout(async |world, _| {
        let has_auth = |site: usize, has_auth| *world.etcd[site].has_auth.lock() = has_auth;
        // Disable authentication after the switchover's checks have passed.
        let slow = world.etcd[US].intercept(|call| {
            let is_txn = call.method == Method::KvTxn;
            is_txn.then_some(Interference::Delay(ms(100)))
        });
        let disables = async {
            world
                .until_site(US, "pauses", |status| status.stage == Stage::Writing)
                .await
                .unwrap();
            has_auth(US, false);
        };
        assert_refused(
            tokio::join!(world.switch_over(US, EU), disables).0,
            "could not be locked out",
        );
        drop(slow);
        assert_refused(world.switch_over(US, EU).await, "authentication disabled");
        has_auth(US, true);
        has_auth(EU, false);
        world
            .until("eu reports it", || {
                world.hub(EU).driver().unwrap().status().health.auth == Some(false)
            })
            .await?;
        assert_refused(
            world.switch_over(US, EU).await,
            "eu's etcd has authentication disabled",
        );
        has_auth(EU, true);
        Ok(())
    });
}

#[tokio::test]
async fn etcd_rejects_direct_writes_exactly_while_they_are_locked_out() {
    let etcd = Etcd::single(Release::newest().unwrap()).await.unwrap();
    let tasks = TaskGroup::root("test");
    let add_role = format!("role add {DIRECT_ROLE}");
    let grant_role = format!("user grant-role app {DIRECT_ROLE}");
    for command in [
        "user add root:secret",
        "user add app:secret",
        "user grant-role root root",
        &add_role,
        &grant_role,
        "auth enable",
    ] {
        etcd.etcdctl(&command.split(' ').collect::<Vec<_>>())
            .unwrap();
    }
    let home = RemoteHome::connect(RemoteConfig::of(etcd.endpoints()), &tasks).unwrap();
    let [root, app] = ["root", "app"]
        .map(|user| Cluster::new(home.clone(), Some(Credentials::new(user, "secret"))));
    let lockout = Lockout::new(Some(root));
    let write = async || {
        let key = "key".into();
        let value = Bytes::new();
        let lease = LeaseId::NONE;
        app.transact(&[], &[WriteOp::Put { key, value, lease }])
            .await
            .map(drop)
            .map_err(|error| error.message)
    };
    let steps = async {
        for _ in 0..2 {
            let deadline = Instant::now() + ms(60_000);
            lockout.allow_unlock();
            lockout.unlock().await;
            while let Err(error) = write().await {
                assert!(Instant::now() < deadline, "{error}");
            }
            lockout.lock(deadline).await.unwrap();
            assert_refused(write().await, "permission denied");
        }
    };
    tokio::select! {
        () = steps => {}
        () = lockout.run() => unreachable!(),
    }
}
