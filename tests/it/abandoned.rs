//! etcd keeps nothing for a client that has left its gateway.

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    cluster::Cluster,
    gateway::{Gateway, GatewayPlan},
    plain_http,
    release::Release,
    wait::{TIMEOUT, eventually},
    watching::WatchStream,
};

#[tokio::test]
async fn watches_of_old_history_end_at_etcd() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    for value in ["old", "new"] {
        home.connect(0)?.write("key", value).await?;
    }
    let gateway = Gateway::start(&GatewayPlan::new(home.endpoints())).await?;
    let client = gateway.connect()?;
    for _ in 0..5 {
        let create = WatchCreateRequest {
            key: "key".into(),
            start_revision: 1,
            ..Default::default()
        };
        let (mut watch, _) = WatchStream::start(&client, create).await?;
        ensure!(!watch.next().await?.events.is_empty());
    }
    let etcd = home.endpoint(0).trim_start_matches("http://").parse()?;
    eventually(TIMEOUT, "only the replica's watch is left", || async {
        let streams = plain_http::metric(etcd, "etcd_debugging_mvcc_watch_stream_total").await?;
        ensure!(streams == 1.0, "etcd has {streams} watch streams");
        Ok(())
    })
    .await
}
