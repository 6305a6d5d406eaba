//! Tests the copying of etcd's users, roles and passwords between two real clusters.
//!
//! Only a snapshot contains the hashes of passwords. So the tests also check that a cache predicts most changes without a snapshot.

use std::sync::Arc;

use meridian_etcd_api::{authpb, etcdserverpb as pb};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_home::{
    Call, Home, Method,
    cluster::{Cluster, Credentials},
};
use meridian_runtime::TaskGroup;
use meridian_standby::users::{UserStore, UsersError};
use meridian_testkit::{Etcd, EtcdConfig, Release};

fn random_change(rng: &mut fastrand::Rng) -> Call {
    let mut pick = |names: &[&str]| names[rng.usize(..names.len())].to_owned();
    let name = pick(&["ann", "bob"]);
    let role = pick(&["app", "meridian-direct"]);
    let password = pick(&["one", "two"]);
    let key = pick(&["a", "b"]).into();
    let range_end = pick(&["", "c", "d"]).into();
    match rng.u8(..16) {
        0 | 1 => {
            let options = Some(authpb::UserAddOptions {
                no_password: rng.u8(..4) == 0,
            });
            Call::encode(
                Method::AuthUserAdd,
                &pb::AuthUserAddRequest {
                    name,
                    password,
                    options,
                    ..Default::default()
                },
            )
        }
        2 => Call::encode(Method::AuthUserDelete, &pb::AuthUserDeleteRequest { name }),
        3 | 4 => Call::encode(
            Method::AuthUserChangePassword,
            &pb::AuthUserChangePasswordRequest {
                name,
                password,
                ..Default::default()
            },
        ),
        5 | 6 => Call::encode(
            Method::AuthUserGrantRole,
            &pb::AuthUserGrantRoleRequest { user: name, role },
        ),
        7 => Call::encode(
            Method::AuthUserRevokeRole,
            &pb::AuthUserRevokeRoleRequest { name, role },
        ),
        8 | 9 => Call::encode(Method::AuthRoleAdd, &pb::AuthRoleAddRequest { name: role }),
        10 => Call::encode(Method::AuthRoleDelete, &pb::AuthRoleDeleteRequest { role }),
        11 => Call::encode(
            Method::AuthRoleRevokePermission,
            &pb::AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end,
            },
        ),
        12 => Call::encode(
            if rng.bool() {
                Method::AuthEnable
            } else {
                Method::AuthDisable
            },
            &(),
        ),
        _ => {
            let perm = Some(authpb::Permission {
                perm_type: rng.i32(0..3),
                key,
                range_end,
            });
            Call::encode(
                Method::AuthRoleGrantPermission,
                &pb::AuthRoleGrantPermissionRequest { name: role, perm },
            )
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_and_standby_follow_any_sequence_of_changes() {
    let config = EtcdConfig::new(Release::newest().unwrap(), 1).flag("--bcrypt-cost=4");
    let servers = tokio::try_join!(Etcd::start(&config), Etcd::start(&config)).unwrap();
    let tasks = TaskGroup::root("test");
    servers.0.etcdctl(&["user", "add", "root:secret"]).unwrap();
    servers
        .0
        .etcdctl(&["user", "grant-role", "root", "root"])
        .unwrap();
    let [home, standby] = [&servers.0, &servers.1].map(|etcd| {
        RemoteHome::connect(RemoteConfig::of(etcd.endpoints()), &tasks).unwrap() as Arc<dyn Home>
    });
    let connect =
        |etcd: &Arc<dyn Home>| Cluster::new(etcd.clone(), Some(Credentials::new("root", "secret")));
    let stored = async |etcd| UserStore::new(connect(etcd)).read().await.unwrap();
    let client = connect(&home);
    let mut rng = fastrand::Rng::with_seed(1);
    let source = UserStore::new(client.clone());
    let copy = UserStore::new(connect(&standby));
    let mut snapshots = 0;
    for step in 0..300 {
        snapshots += u32::from(source.observe().await.unwrap().users.is_none());
        let (version, users) = source.read().await.unwrap();
        if rng.u8(..10) == 0 {
            assert!(users == stored(&home).await.1, "step {step}: {users:?}");
            copy.copy((version, &users), || true).await.unwrap();
            let (reached, copied) = stored(&standby).await;
            assert!(users == copied, "step {step}: {users:?} {copied:?}");
            assert!(
                !version.enabled || reached.revision + 2 >= version.revision,
                "{reached:?} {version:?}"
            );
        }
        let metadata = client.login_metadata().await.unwrap();
        let _ = client
            .users()
            .forward(
                &*home,
                Call {
                    metadata,
                    ..random_change(&mut rng)
                },
            )
            .await;
    }
    // Two changes can need a snapshot: granting a range again, and setting the password of a user that has no password.
    assert!(snapshots < 30, "{snapshots} changes were not predicted");

    let (mut version, users) = source.read().await.unwrap();
    let mut changed_users = (*users).clone();
    changed_users.passwords.insert("root".into(), String::new());
    (version.enabled, changed_users.inventory.enabled) = (true, true);
    let result = copy.copy((version, &changed_users), || true).await;
    std::assert_matches!(result, Err(UsersError::LocksOut));
    assert!(stored(&standby).await.1.passwords["root"] == users.passwords["root"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_read_although_a_client_keeps_changing_them() {
    let config = EtcdConfig::new(Release::newest().unwrap(), 1);
    let etcd = Etcd::start(&config).await.unwrap();
    let tasks = TaskGroup::root("test");
    let home: Arc<dyn Home> =
        RemoteHome::connect(RemoteConfig::of(etcd.endpoints()), &tasks).unwrap();
    let cluster = Cluster::new(home.clone(), None);
    let store = UserStore::new(cluster.clone());
    let change = async {
        for number in 0..u64::MAX {
            let name = number.to_string();
            let call = Call::encode(Method::AuthRoleAdd, &pb::AuthRoleAddRequest { name });
            cluster.users().forward(&*home, call).await.unwrap();
        }
    };
    let read = async {
        for _ in 0..20 {
            cluster.users().discard();
            store.read().await.unwrap();
            assert!(store.observe().await.unwrap().users.is_some());
        }
    };
    tokio::select! {
        () = change => unreachable!(),
        () = read => {}
    }
}
