//! Moves with authentication enabled: users, tokens, and watches that each have one stream.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    authpb::UserAddOptions,
    etcdserverpb::{self as pb, WatchCreateRequest},
};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    installation::{Installation, Machine, NODE_USER, Plan, REGIONS, Roles},
    release::Release,
    request,
    users::{self, PASSWORD},
    wait::{TIMEOUT, poll, within},
    watcher::{Watcher, compare, home_events},
    watching::{self, WatchStream},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use crate::{
    load::{PREFIX, Writer},
    permit, with_roles, without_faults,
};

#[tokio::test]
async fn users_and_tokens_follow_the_home() -> Result<()> {
    with_roles(Plan::three_sites()?.with_users(), check_users).await
}

#[tokio::test]
async fn hubs_are_prepared_for_authentication_that_is_enabled_directly_at_etcd() -> Result<()> {
    let _permit = permit().await;
    let sites = Installation::start(&Plan::one_site(&[])?).await?;
    let etcd = sites.site("us").site_etcd()?;
    poll("the hubs have a user before root exists", || async {
        let name = "meridian:hub".to_owned();
        ensure!(etcd.user_get(pb::AuthUserGetRequest { name }).await?.roles == ["root"]);
        Ok(())
    })
    .await?;
    let root = users::enable(sites.cluster("us")).await?;
    let before = root.write("before", "").await?;
    // The hub stores a token in etcd.
    sites.site("us").run(&["token", "--gateway", "eu"]).await?;
    ensure!(root.write("after", "").await? > before + 1);
    Ok(())
}

#[tokio::test]
async fn verdict_names_the_homes_jwts_until_the_standby_accepts_them() -> Result<()> {
    let _permit = permit().await;
    let dir = tempfile::tempdir()?;
    let flag = users::jwt_flag(dir.path(), "1h")?;
    let mut cluster = Cluster::start(&EtcdConfig::new(Release::newest()?, 1).flag(&flag)).await?;
    users::add(&users::enable(&cluster).await?, NODE_USER, "root").await?;
    cluster.log_in_as_root();
    // Only the first site has an external cluster.
    let plan = Plan::two_sites()?.without_gateways().with_users();
    let sites = Installation::launch(&plan, vec![cluster]).await?;
    let wait_for = async |text: &str, is_named: bool| {
        let found = poll("the verdict changes", || async {
            let verdict = sites.site("us").overview().await?["verdict"].to_string();
            ensure!(
                verdict.contains("Yes") && verdict.contains(text) == is_named,
                "{verdict}"
            );
            Ok(())
        });
        sites.explain(found.await)
    };
    wait_for("--auth-token", true).await?;

    let other_key = dir.path().join("other.key");
    fs::write(&other_key, "another secret")?;
    let other_flag = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        other_key.display()
    );
    let set = async |flag: &str| {
        let setting = format!("etcd.flags=['{flag}']");
        sites.site("eu").run(&["config", "set", &setting]).await
    };
    set(&flag).await?;
    wait_for("--auth-token", false).await?;
    // The standby needs two changes to copy a user with a password.
    users::add(&sites.site("us").site_etcd()?, "late", "root").await?;
    wait_for("higher auth revision", true).await?;
    set(&other_flag).await?;
    wait_for("--auth-token", true).await
}

async fn check_users(sites: &mut Installation, Roles { home, in_sync, .. }: Roles) -> Result<()> {
    let third = 3 - home - in_sync;
    let admin = sites.gateways[home].connect()?;
    for user in ["ann", "bob", "eve", "fired", "reset"] {
        users::add_reader(&admin, user, &["a", "b"]).await?;
    }
    let without_password = pb::AuthUserAddRequest {
        name: "cert".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    admin.user_add(without_password).await?;

    // Changes that bypass the hub, at the home and at a standby, while another standby is away.
    sites.hubs[third].process.kill();
    users::set_password(&sites.hubs[home].site_etcd()?, "eve", "direct").await?;
    users::add(&sites.hubs[in_sync].site_etcd()?, "intruder", "root").await?;
    users::add(&admin, "late", "ann").await?;
    sites.repair()?;
    wait_for_equal_users(sites, home, ("eve", "direct")).await?;

    // The standbys do not have the nodes' new password yet, so they must not store it.
    let password = sites.hubs[home].dir.join("settings/home.password_file");
    fs::write(&password, "rotated")?;
    users::set_password(&sites.hubs[home].site_etcd()?, NODE_USER, "rotated").await?;
    let is_refused = |status: &serde_json::Value| {
        status["takeover"]["needs_operator"]
            .to_string()
            .contains("users")
    };
    sites.hubs[in_sync]
        .wait_until("the standby refuses to take over", is_refused)
        .await?;
    sites.hubs[home]
        .wait_until("no standby is in sync", |status| {
            status["failover"]["in_sync"].is_null()
        })
        .await?;
    let setting = format!("home.password_file={}", password.display());
    sites.hubs[home].run(&["config", "set", &setting]).await?;
    wait_for_equal_users(sites, home, (NODE_USER, "rotated")).await?;
    sites.settle().await?;

    // These clients never log in again, and continue at a gateway that has not seen their login.
    let mut holders = Vec::new();
    let gateway = sites.gateways[third].connect_anonymously()?;
    for user in ["ann", "bob", "fired", "reset"] {
        let token = users::token(&sites.gateways[home].connect_anonymously()?, user).await?;
        holders.push(gateway.with("token", &token)?);
    }
    users::reset_password(&admin, "reset").await?;
    users::revoke(&admin, "ann", "b", "").await?;
    users::delete(&admin, "fired").await?;
    let mut expected = users::describe(&admin).await?;
    users::set_password(&admin, "bob", "new").await?;
    sites.hubs[home].process.kill();
    sites.clusters[home].kill(0);
    let check = async |sites: &Installation, expected: &[String]| {
        sites.gateways[third].write("a", "moved").await?;
        let found = users::describe(&sites.gateways[third].connect()?).await?;
        expect::same("users", &found[..], expected)?;
        for (password, is_valid) in [("new", true), (PASSWORD, false)] {
            expect::same(
                password,
                users::accepts(&gateway, "bob", password).await?,
                is_valid,
            )?;
        }
        holders[0].range(request::get("a")).await?;
        let lease = holders[0].grant(60).await?;
        let mut renewals = holders[0]
            .stream::<_, pb::LeaseKeepAliveResponse>("/etcdserverpb.Lease/LeaseKeepAlive");
        renewals.send(pb::LeaseKeepAliveRequest { id: lease });
        ensure!(renewals.next().await?.ttl > 0);
        ensure!(holders[0].range(request::get("b")).await.is_err());
        for ended in &holders[1..] {
            let error = poll("the new home decides on the token", || async {
                match ended.lease_grant(request::lease(60)).await {
                    Err(status) if status.code() == tonic::Code::Unavailable => Err(status.into()),
                    result => Ok(result.err().map(|status| status.code())),
                }
            })
            .await?;
            expect::same("an ended token", error, Some(tonic::Code::Unauthenticated))?;
        }
        anyhow::Ok(())
    };
    check(sites, &expected)
        .await
        .context("after the failover")?;

    sites.repair()?;
    let second = sites.settle().await?.home;
    users::add(&sites.hubs[second].site_etcd()?, "last", "ann").await?;
    expected = users::describe(&sites.hubs[second].site_etcd()?).await?;
    let args = [
        "move",
        "switchover",
        "--to",
        REGIONS[home],
        "--allow-direct-writes",
    ];
    poll("a switchover succeeds", || sites.hubs[second].run(&args)).await?;
    check(sites, &expected)
        .await
        .context("after the switchover")?;

    sites.settle().await?;
    admin.auth_disable(pb::AuthDisableRequest {}).await?;
    sites.hubs[home].process.kill();
    sites.clusters[home].kill(0);
    poll("anyone can write", || gateway.write("a", "open"))
        .await
        .map(drop)
}

/// Waits until all clusters have the home's users, and accept this login.
async fn wait_for_equal_users(
    sites: &Installation,
    home: usize,
    (user, password): (&str, &str),
) -> Result<()> {
    for (region, name) in REGIONS.iter().enumerate() {
        poll(&format!("{name} has the home's users"), || async {
            let home = sites.hubs[home].site_etcd()?;
            let standby = sites.hubs[region].site_etcd()?;
            ensure!(users::accepts(&standby, user, password).await?);
            expect::same(
                "users",
                users::describe(&standby).await?,
                users::describe(&home).await?,
            )
        })
        .await?;
    }
    Ok(())
}

/// Each target has issued no token yet.
const MOVES: [(&str, &str); 2] = [("us", "eu"), ("eu", "ap")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_watches_survive_switchovers() -> Result<()> {
    let _permit = permit().await;
    // Synchronous, because the new home must let the mirrors log in before it has released anything.
    let mut plan = Plan::three_sites()?.with_users().set("move.lockout = true");
    plan.peer_ports = true;
    without_faults(plan, check_watches).await
}

async fn check_watches(sites: &Installation) -> Result<()> {
    let from = sites.write_marker("us").await?;
    let nodes = sites.gateways.iter();
    let followers = nodes
        .clone()
        .map(|node| Watcher::on_one_stream(&node.region, &node.endpoint(), PREFIX, from));
    let followers: Vec<Watcher> = followers.collect();
    let writers: Vec<Writer> = nodes
        .map(|node| Writer::start(&node.region, &node.endpoint()))
        .collect();
    let (mut old, _) = WatchStream::start(&sites.gateways[2].connect()?, quiet()).await?;
    users::add_reader(&sites.gateways[2].connect()?, "ann", &["a"]).await?;
    let gateway = sites.gateways[2].connect_anonymously()?;
    let ann = users::login(&gateway, "ann").await?;
    let (mut limited, _) = WatchStream::start(&ann, watching::of_key("a")).await?;
    for (home, to) in MOVES {
        sites.switch_over(home, to, &[]).await?;
        for region in REGIONS {
            sites.write_marker(region).await?;
        }
    }
    let mut last = 0;
    let mut written = 0;
    for writer in writers {
        let report = writer.end().await?;
        report.assert_all_acknowledged()?;
        written += report.acknowledged.len();
        last = last.max(report.acknowledged.last().map_or(0, |write| write.revision));
    }
    let home: Client = sites.site("ap").site_etcd()?;
    let truth = home_events(&home, PREFIX, from, last).await?;
    expect::same("revisions made", truth.len(), written)?;
    for follower in followers {
        let name = follower.name.clone();
        let seen = follower.wait_for(last, TIMEOUT).await;
        let all = follower.stop().await.with_context(|| sites.log_tails())?;
        seen?;
        compare(&name, &all, &truth)?;
    }
    // The new home's permissions apply, also to a watch whose token it has never seen.
    users::wait_for_local_reads(&users::login(&gateway, "ann").await?, "a").await?;
    home.put(request::put("a", "1")).await?;
    limited.events(1).await?;
    users::revoke(&home, "ann", "a", "").await?;
    let revoked = limited.next().await?;
    ensure!(
        revoked.cancel_reason.ends_with("permission denied"),
        "{revoked:?}"
    );
    // A stream keeps the token that it was opened with.
    old.create(quiet());
    let created = old.next().await?;
    ensure!(created.created && !created.canceled, "{created:?}");
    // A lockout gives one role other permissions at each site.
    sites.site("us").run_verify().await?.expect_success()?;
    Ok(())
}

fn quiet() -> WatchCreateRequest {
    watching::of_prefix(&"quiet/".into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_client_keeps_its_watches() -> Result<()> {
    let _permit = permit().await;
    without_faults(Plan::two_sites()?.with_users(), check_go_client).await
}

async fn check_go_client(sites: &Installation) -> Result<()> {
    let node = &sites.gateways[1];
    let from = sites.write_marker("us").await?;
    let mut go = Go::start(sites, node)?;
    go.send(&format!("watch go/1 --rev={from}\n")).await?;
    node.connect()?.put(request::put("go/1", "before")).await?;
    expect::same("seen", go.next_event().await?, "go/1 before".to_owned())?;
    sites.switch_over("us", "eu", &[]).await?;
    // The stream's token is from us.
    go.send(&format!("watch go/2 --rev={from}\n")).await?;
    node.connect()?.put(request::put("go/2", "after")).await?;
    expect::same("seen", go.next_event().await?, "go/2 after".to_owned())?;
    node.connect()?.put(request::put("go/1", "after")).await?;
    expect::same("seen", go.next_event().await?, "go/1 after".to_owned())
}

/// `etcdctl watch -i`: one client, with all watches on one stream.
struct Go {
    _process: Child,
    input: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Go {
    fn start(sites: &Installation, node: &Machine) -> Result<Self> {
        let (ca, identity) = sites.credentials();
        let mut command = Command::new(&Release::newest()?.etcdctl);
        command
            .args(["watch", "-i", "--dial-timeout=30s", "--endpoints"])
            .arg(node.client_address().to_string())
            .env("ETCDCTL_CACERT", ca)
            .env("ETCDCTL_CERT", identity.cert)
            .env("ETCDCTL_KEY", identity.key)
            .env("ETCDCTL_USER", format!("root:{PASSWORD}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut process = command.spawn().context("start etcdctl")?;
        let input = process.stdin.take().context("its input")?;
        let lines = process.stdout.take().context("its output")?;
        Ok(Self {
            _process: process,
            input,
            lines: BufReader::new(lines).lines(),
        })
    }

    async fn send(&mut self, input: &str) -> Result<()> {
        self.input.write_all(input.as_bytes()).await?;
        Ok(self.input.flush().await?)
    }

    /// The next event: its kind, its key and its value are a line each.
    async fn next_event(&mut self) -> Result<String> {
        let mut line = async || {
            let next = within(TIMEOUT, "an event", self.lines.next_line()).await??;
            next.context("etcdctl has ended")
        };
        let kind = line().await?;
        ensure!(kind == "PUT", "{kind}");
        Ok(format!("{} {}", line().await?, line().await?))
    }
}
