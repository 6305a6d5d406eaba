//! ACLs after all sites are taken back to an archive.

use anyhow::Result;
use meridian_gateway_zookeeper::{
    digest_identity,
    proto::{Acl, ClientRequest, Error, NewNode},
};
use meridian_tests::{
    expect::same,
    installation::{Installation, Plan},
    wait::poll,
};

use crate::{fixture::*, moves::add_gateway};

const BOB: &str = "bob:secret";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_was_deleted_after_the_archives_end_returns_closed() -> Result<()> {
    let mut sites = Installation::start(&Plan::one_site(&[])?.managed()).await?;
    let address = add_gateway(&mut sites, "us", "20s").await?;
    let hub = sites.site("us");
    let move_archive = async |name: &str| {
        let dir = sites.dir().join(name);
        std::fs::create_dir(&dir)?;
        let url = format!("file://{}", dir.display());
        hub.run(&["config", "set", &format!("archive.url={url}")])
            .await?;
        anyhow::Ok(url)
    };
    let key = hub.dir.join("archive.key").display().to_string();
    let wait_until_archived = async |url: &str| {
        let revision = hub.site_etcd()?.revision().await?.to_string();
        let command = [
            "restore",
            "--from",
            url,
            "--key-file",
            &key,
            "--to-revision",
            &revision,
            "--dry-run",
        ];
        poll("it is archived", || hub.run(&command)).await?;
        anyhow::Ok(revision)
    };
    let as_bob = async |requests: &[ClientRequest]| {
        let mut client = connect(address).await?;
        run(&mut client, &[login(BOB)]).await?;
        run(&mut client, requests).await?;
        anyhow::Ok(client)
    };
    let protected = |path| {
        let acl = vec![Acl {
            permissions: Acl::ALL,
            identity: digest_identity(BOB.as_bytes()),
        }];
        let node = NewNode {
            acl,
            ..node(path, PERSISTENT)
        };
        ClientRequest::Create { node }
    };

    let old = move_archive("old").await?;
    as_bob(&[protected("/kept"), protected("/early"), protected("/late")]).await?;
    let good = wait_until_archived(&old).await?;
    as_bob(&[delete("/early")]).await?;
    wait_until_archived(&old).await?;
    wait_until_archived(&move_archive("new").await?).await?;
    // The old archive cannot show whether Bob still had access at the deletion.
    as_bob(&[delete("/late")]).await?;

    hub.run(&[
        "restore",
        "--all-sites",
        "--yes",
        "--from",
        &old,
        "--to-revision",
        &good,
    ])
    .await?;
    poll("the nodes are back", || async {
        let mut bob = as_bob(&[get("/kept"), get("/early")]).await?;
        same(
            "the error",
            code(&mut bob, get("/late")).await?,
            Error::NoAuth as i32,
        )
    })
    .await
}
