//! Typed reads.

use bytes::Bytes;
use meridian_embedded::EmbeddedHome;
use meridian_etcd_api::Method;
use meridian_etcd_api::etcdserverpb as pb;
use meridian_home::cluster::Cluster;
use meridian_runtime::TaskGroup;

async fn put(cluster: &Cluster, times: usize) {
    for _ in 0..times {
        let request = pb::PutRequest {
            key: Bytes::from_static(b"a"),
            ..Default::default()
        };
        let _: pb::PutResponse = cluster.call(Method::KvPut, &request).await.unwrap();
    }
}

async fn compact(cluster: &Cluster, revision: i64) {
    let request = pb::CompactionRequest {
        revision,
        physical: true,
    };
    let _: pb::CompactionResponse = cluster.call(Method::KvCompact, &request).await.unwrap();
}

#[tokio::test]
async fn compacted_revision_reports_the_last_compaction() {
    let tasks = TaskGroup::root("test");
    let home = EmbeddedHome::start(&tasks);
    let cluster = Cluster::new(home, None);
    let compacted = async || cluster.compacted_revision().await.unwrap().get();

    assert_eq!(compacted().await, 0, "empty cluster");
    put(&cluster, 9).await;
    assert_eq!(compacted().await, 0, "never compacted");
    compact(&cluster, 4).await;
    assert_eq!(compacted().await, 4);
    put(&cluster, 1).await;
    compact(&cluster, 11).await;
    assert_eq!(compacted().await, 11, "compacted at the current revision");
}
