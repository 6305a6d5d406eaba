//! Drift of users and roles between real clusters, with and without authentication.

use meridian_mirror::verify::{AuthComparison, Options, Subject, run};

use super::{
    etcd::binaries,
    pair::{Pair, quiet},
    replay::faithful,
};

#[tokio::test(flavor = "multi_thread")]
async fn users_roles_and_permissions_that_differ_are_reported() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 1, faithful).await;
        pair.settle().await;
        for etcd in [&pair.home_etcd, &pair.standby_etcd] {
            etcd.etcdctl(&["role", "add", "root"]);
            etcd.etcdctl(&["user", "add", "root:secret"]);
            etcd.etcdctl(&["user", "grant-role", "root", "root"]);
            etcd.etcdctl(&["role", "add", "app"]);
        }
        let home = &pair.home_etcd;
        home.etcdctl(&["role", "grant-permission", "app", "readwrite", "/a", "/b"]);
        home.etcdctl(&["user", "add", "ann:secret"]);
        home.etcdctl(&["auth", "enable"]);
        let as_root = home.cluster_as("root", &pair.tasks).await;
        let options = Options::of(Subject::Parity);
        let report = run(&as_root, &pair.standby, &options, &quiet)
            .await
            .unwrap();
        assert!(report.is_proven(), "drift is no difference: {report:#?}");
        let AuthComparison::Compared { drift, .. } = &report.auth else {
            panic!("{:?}", report.auth);
        };
        let expected = [
            "authentication is on on the home, off on the standby",
            "user ann is on the home alone",
            "role app has permission readwrite /a to /b on the home alone",
        ];
        assert_eq!(drift, &expected);
        drop(pair.tasks.stop(super::etcd::LIMIT).await);
    }
}
