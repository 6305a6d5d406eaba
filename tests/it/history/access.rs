//! An undo or a restore gives nobody access back, unless the operator asks for that.

use std::{collections::BTreeSet, fs, net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result};
use http::Method;
use meridian_gateway_zookeeper::{
    digest_identity,
    proto::{Acl, ClientRequest, Identity, NewNode},
};
use meridian_tests::{
    cluster::Cluster, expect::same, gateway::GatewayPlan, release::Release, wait::poll,
};

use super::{
    protocols::{Everything, create},
    run,
};

const NO_AUTH: i32 = -102;

/// Returns the gateway, and the URL of its archive.
async fn start_with_archive(home: &Cluster) -> Result<(Everything, String)> {
    fs::create_dir_all(home.dir().join("archive"))?;
    let url = format!("file://{}/archive", home.dir().display());
    let mut plan = GatewayPlan::new(home.endpoints());
    for (key, value) in [("URL", &*url), ("ALLOW_UNENCRYPTED", "true")] {
        let variable = format!("MERIDIAN__ARCHIVE__{key}");
        plan.env.push((variable, value.into()));
    }
    Ok((Everything::start(home, plan, "").await?, url))
}

/// Returns the home's revision.
async fn wait_until_archived(home: &Cluster, admin: SocketAddr, url: &str) -> Result<i64> {
    let revision = home.connect(0)?.revision().await?;
    let check = format!("restore --from {url} --to-revision {revision} --dry-run");
    poll("it is archived", || async { run(admin, &check, 0, "") }).await?;
    Ok(revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_keeps_a_narrowed_acl() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let mut ann = all.zookeeper("ann:secret").await?;
    create(&mut ann, "/a", 0).await?;
    let good = home.connect(0)?.revision().await?;
    let acl = vec![Acl {
        permissions: Acl::ALL,
        identity: Identity::new("ip", "10.0.0.1"),
    }];
    let (path, version) = ("/a".to_owned(), -1);
    let data = Some("changed".into());
    for request in [
        ClientRequest::SetData {
            path: path.clone(),
            data,
            version,
        },
        ClientRequest::SetAcl {
            path: path.clone(),
            acl,
            version,
        },
    ] {
        same("the error", ann.call(request).await?.header.error, 0)?;
    }
    let undo = format!("undo --zookeeper /a --to-revision {good} --yes");
    for (flag, expected, error) in [
        ("", "keep their present access rules", NO_AUTH),
        ("", "see --include-access", NO_AUTH),
        (" --include-access", "Changed 1", 0),
    ] {
        run(all.gateway.admin, &format!("{undo}{flag}"), 0, expected)?;
        let read = ClientRequest::GetData {
            path: path.clone(),
            watch: false,
        };
        same(expected, ann.call(read).await?.header.error, error)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_node_returns_with_its_last_acl() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, url) = start_with_archive(&home).await?;
    let admin = all.gateway.admin;
    let wait_for_archive = || wait_until_archived(&home, admin, &url);
    let mut ann = all.zookeeper("ann:secret").await?;
    create(&mut ann, "/a", 0).await?;
    let good = wait_for_archive().await?;
    let (path, version) = ("/a".to_owned(), -1);
    let narrow = ClientRequest::SetAcl {
        path: path.clone(),
        acl: vec![Acl {
            permissions: Acl::ALL,
            identity: Identity::new("ip", "10.0.0.1"),
        }],
        version,
    };
    same("the error", ann.call(narrow).await?.header.error, 0)?;
    let undo = format!("undo --zookeeper /a --to-revision {good} --yes");
    for (flag, error) in [("", NO_AUTH), (" --include-access", 0)] {
        let delete = ClientRequest::Delete {
            path: path.clone(),
            version,
        };
        same("the error", ann.call(delete).await?.header.error, 0)?;
        wait_for_archive().await?;
        let file = home.dir().join(format!("snapshot{error}"));
        let restore = format!(
            "restore --from {url} --to-revision {good} --snapshot {}{}",
            file.display(),
            flag.replace("include-access", "old-users")
        );
        run(admin, &restore, 0, "Restored")?;
        let is_narrow = String::from_utf8_lossy(&fs::read(file)?).contains("10.0.0.1");
        same(&restore, is_narrow, error == NO_AUTH)?;

        run(admin, &format!("{undo}{flag}"), 0, "Changed 1")?;
        let read = ClientRequest::GetData {
            path: path.clone(),
            watch: false,
        };
        same(flag, ann.call(read).await?.header.error, error)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_was_deleted_in_a_gap_returns_only_with_include_access() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, url) = start_with_archive(&home).await?;
    create(&mut all.zookeeper("ann:secret").await?, "/a", 0).await?;
    let good = wait_until_archived(&home, all.gateway.admin, &url).await?;
    drop(all);

    let unarchived = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let delete = ClientRequest::Delete {
        path: "/a".to_owned(),
        version: -1,
    };
    let deleted = unarchived
        .zookeeper("ann:secret")
        .await?
        .call(delete)
        .await?;
    same("the error", deleted.header.error, 0)?;
    drop(unarchived);
    let client = home.connect(0)?;
    client.compact_at(client.write("later", "").await?).await?;

    let (all, url) = start_with_archive(&home).await?;
    let admin = all.gateway.admin;
    all.zookeeper("ann:secret").await?;
    wait_until_archived(&home, admin, &url).await?;
    let undo = format!("undo --zookeeper /a --to-revision {good} --yes");
    run(admin, &undo, 1, "has a gap")?;
    run(admin, &format!("{undo} --include-access"), 0, "Changed 1")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_needs_old_users_if_the_log_after_its_revision_is_lost() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, url) = start_with_archive(&home).await?;
    let admin = all.gateway.admin;
    let mut ann = all.zookeeper("ann:secret").await?;
    create(&mut ann, "/a", 0).await?;
    let good = wait_until_archived(&home, admin, &url).await?;
    let objects = || {
        let entries = fs::read_dir(home.dir().join("archive/log"))?;
        entries
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<BTreeSet<_>>>()
    };
    let earlier = objects()?;
    create(&mut ann, "/b", 0).await?;
    wait_until_archived(&home, admin, &url).await?;
    let lost = &objects()? - &earlier;
    create(&mut ann, "/c", 0).await?;
    wait_until_archived(&home, admin, &url).await?;
    drop(all);
    let restore = format!("restore --from {url} --to-revision {good} --dry-run");

    // A single damaged object at the end can have a revocation too.
    let number = |path: &PathBuf| path.to_str()?.rsplit('-').next()?.parse::<u64>().ok();
    let next = objects()?
        .iter()
        .filter_map(number)
        .max()
        .context("no log")?
        + 1;
    let damaged = home
        .dir()
        .join(format!("archive/log/{next:012}-{next:012}"));
    fs::write(&damaged, "")?;
    run(admin, &restore, 1, "--old-users")?;
    fs::remove_file(damaged)?;

    lost.iter().try_for_each(fs::remove_file)?;
    run(admin, &restore, 1, "could undo a revocation")?;
    run(admin, &format!("{restore} --old-users"), 0, "")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_gives_earlier_data_neither_to_a_revoked_user_nor_to_the_next_owner() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let only = |login: &str| {
        vec![Acl {
            permissions: Acl::ALL,
            identity: digest_identity(login.as_bytes()),
        }]
    };
    let mut ann = all.zookeeper("ann:secret").await?;
    let mut bob = all.zookeeper("bob:secret").await?;
    for (path, next_acl) in [("/a", Acl::world(Acl::ALL)), ("/b", only("bob:secret"))] {
        let new = |data: &'static str, acl| ClientRequest::Create {
            node: NewNode {
                path: path.to_owned(),
                data: Some(data.into()),
                acl,
                flags: 0,
            },
        };
        let created = ann.call(new("old", only("ann:secret"))).await?;
        same("the error", created.header.error, 0)?;
        let good = home.connect(0)?.revision().await?;
        let (path, version) = (path.to_owned(), -1);
        let revoke = ClientRequest::SetAcl {
            path: path.clone(),
            acl: only("eve:secret"),
            version,
        };
        let delete = ClientRequest::Delete {
            path: path.clone(),
            version,
        };
        for request in [revoke, delete, new("new", next_acl)] {
            same("the error", ann.call(request).await?.header.error, 0)?;
        }
        let undo = format!("undo --zookeeper {path} --to-revision {good} --yes");
        run(all.gateway.admin, &undo, 0, "Changed 1")?;
        for client in [&mut ann, &mut bob] {
            let read = ClientRequest::GetData {
                path: path.clone(),
                watch: false,
            };
            same(&path, client.call(read).await?.header.error, NO_AUTH)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_keeps_a_token_deleted() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let mut plan = GatewayPlan::new(home.endpoints());
    let setting = (
        "MERIDIAN__GATEWAY__ACL__DEFAULT_POLICY".into(),
        "deny".into(),
    );
    plan.env.push(setting);
    let all = Everything::start(&home, plan, "").await?;
    let token = all.consul(Method::PUT, "acl/token", "{}").await?;
    let path = format!(
        "acl/token/{}",
        token["AccessorID"].as_str().context("no id")?
    );
    let good = home.connect(0)?.revision().await?;
    all.consul(Method::DELETE, &path, "").await?;

    let admin = all.gateway.admin;
    let undo = format!(
        "undo --prefix meridian/v1/catalog/acl/token/ --include-reserved --to-revision {good} --yes"
    );
    run(admin, &undo, 0, "see --include-access")?;
    same(
        "the token exists",
        all.consul(Method::GET, &path, "").await.is_ok(),
        false,
    )?;
    run(admin, &format!("{undo} --include-access"), 0, "Changed 1")?;
    poll("the token is back", || all.consul(Method::GET, &path, "")).await?;
    Ok(())
}
