//! Moves with authentication enabled: users, tokens, and watches that each have one stream.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    authpb::UserAddOptions,
    etcdserverpb::{self as pb, WatchCreateRequest},
};
use meridian_tests::{
    client::Client,
    deployment::{
        Component::{self, Etcd, Gateway},
        Deployment, NODE_USER, Roles, poll,
    },
    expect,
    link::Node,
    regions::{Watcher, compare, home_events},
    release::Release,
    request,
    sites::{Access, REGIONS, STAGE_TIMEOUT, Sites, SitesPlan},
    users::{self, PASSWORD},
    wait::within,
    watching::{self, WatchStream},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use crate::{
    failover::check_watch_cancellation,
    load::{PREFIX, Writer},
    permit, without_faults_with_auth,
};

const HUB: Component = Component::Hub(0);

#[tokio::test]
async fn users_and_tokens_follow_the_home() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Deployment::start_with_users(1, "durability = \"standby\"", None).await?;
    let result = check_users(&mut sites).await;
    result.with_context(|| sites.keep_logs())
}

async fn check_users(sites: &mut Deployment) -> Result<()> {
    let Roles { home, in_sync, .. } = sites.settle().await?;
    let (third, admin) = (3 - home - in_sync, sites.connect(home, Gateway)?);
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
    sites.server(third, HUB).kill();
    users::set_password(&sites.connect(home, Etcd)?, "eve", "direct").await?;
    users::add(&sites.connect(in_sync, Etcd)?, "intruder", "root").await?;
    users::add(&admin, "late", "ann").await?;
    sites.repair()?;
    wait_for_equal_users(sites, home, ("eve", "direct")).await?;

    // The standbys do not have the nodes' new password yet, so they must not store it.
    sites.set_node_password(home, "rotated")?;
    users::set_password(&sites.connect(home, Etcd)?, NODE_USER, "rotated").await?;
    let is_refused = |status: &serde_json::Value| {
        status["takeover"]["needs_operator"]
            .to_string()
            .contains("users")
    };
    sites
        .wait_until(in_sync, "the standby refuses to take over", is_refused)
        .await?;
    sites
        .wait_until(home, "no standby is in sync", |status| {
            status["failover"]["in_sync"].is_null()
        })
        .await?;
    for region in [in_sync, third] {
        sites.set_node_password(region, "rotated")?;
    }
    wait_for_equal_users(sites, home, (NODE_USER, "rotated")).await?;
    sites.settle().await?;

    // These clients never log in again, and continue at a gateway that has not seen their login.
    let (mut holders, gateway) = (Vec::new(), sites.connect_anonymously(third, Gateway)?);
    for user in ["ann", "bob", "fired", "reset"] {
        let token = users::token(&sites.connect_anonymously(home, Gateway)?, user).await?;
        holders.push(gateway.with("token", &token)?);
    }
    users::reset_password(&admin, "reset").await?;
    users::revoke(&admin, "ann", "b", "").await?;
    users::delete(&admin, "fired").await?;
    let mut expected = users::describe(&admin).await?;
    users::set_password(&admin, "bob", "new").await?;
    for part in [HUB, Etcd] {
        sites.server(home, part).kill();
    }
    let check = async |sites: &Deployment, expected: &[String]| {
        sites.write(third, "a", "moved").await?;
        let found = users::describe(&sites.connect(third, Gateway)?).await?;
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
            let error = ended
                .lease_grant(request::lease(60))
                .await
                .err()
                .map(|status| status.code());
            expect::same("an ended token", error, Some(tonic::Code::Unauthenticated))?;
        }
        anyhow::Ok(())
    };
    check(sites, &expected)
        .await
        .context("after the failover")?;

    sites.repair()?;
    let second = sites.settle().await?.home;
    users::add(&sites.connect(second, Etcd)?, "last", "ann").await?;
    expected = users::describe(&sites.connect(second, Etcd)?).await?;
    let args = ["switchover", "--to", REGIONS[home], "--allow-direct-writes"];
    poll("a switchover succeeds", || sites.run_move(second, &args)).await?;
    check(sites, &expected)
        .await
        .context("after the switchover")?;

    sites.settle().await?;
    admin.auth_disable(pb::AuthDisableRequest {}).await?;
    for part in [HUB, Etcd] {
        sites.server(home, part).kill();
    }
    poll("anyone can write", || gateway.write("a", "open"))
        .await
        .map(drop)
}

/// Waits until all clusters have the home's users, and accept this login.
async fn wait_for_equal_users(
    sites: &Deployment,
    home: usize,
    (user, password): (&str, &str),
) -> Result<()> {
    for (region, name) in REGIONS.iter().enumerate() {
        poll(&format!("{name} has the home's users"), || async {
            let (home, standby) = (sites.connect(home, Etcd)?, sites.connect(region, Etcd)?);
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
    without_faults_with_auth(check_watches).await
}

async fn check_watches(sites: &Sites) -> Result<()> {
    let from = sites.write_marker("us").await?;
    let nodes = sites.nodes.iter();
    let followers = nodes
        .clone()
        .map(|node| Watcher::on_one_stream(&node.region, &node.endpoint(), PREFIX, from));
    let followers: Vec<Watcher> = followers.collect();
    let writers: Vec<Writer> = nodes
        .map(|node| Writer::start(&node.region, &node.endpoint()))
        .collect();
    let (mut old, _) = WatchStream::start(&sites.nodes[2].connect()?, quiet()).await?;
    users::add_reader(&sites.nodes[2].connect()?, "ann", &["a"]).await?;
    let gateway = Client::connect(&format!("http://{}", sites.nodes[2].client))?;
    let ann = users::login(&gateway, "ann").await?;
    let (mut limited, _) = WatchStream::start(&ann, watching::of_key("a")).await?;
    for (home, to) in MOVES {
        let moved = sites
            .site(home)
            .run_move(&["switchover", "--to", to])
            .await?;
        println!(
            "{}",
            moved.expect_success().with_context(|| sites.log_tails())?
        );
        sites.wait_settled(to).await?;
        for region in REGIONS {
            sites.write_marker(region).await?;
        }
    }
    let (mut last, mut written) = (0, 0);
    for writer in writers {
        let report = writer.end().await?;
        report.assert_all_acknowledged()?;
        written += report.acknowledged.len();
        last = last.max(report.acknowledged.last().map_or(0, |write| write.revision));
    }
    let home: Client = sites.site("ap").cluster.connect(0)?;
    let truth = home_events(&home, PREFIX, from, last).await?;
    expect::same("revisions made", truth.len(), written)?;
    for follower in followers {
        let name = follower.name.clone();
        let seen = follower.wait_for(last, STAGE_TIMEOUT).await;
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
async fn only_authenticated_watches_that_saw_a_lost_revision_are_cancelled() -> Result<()> {
    let _permit = permit().await;
    let plan = SitesPlan {
        access: Access::Users,
        ..SitesPlan::new(1)
    };
    check_watch_cancellation(Sites::start(&plan).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_client_keeps_its_watches() -> Result<()> {
    let _permit = permit().await;
    without_faults_with_auth(check_go_client).await
}

async fn check_go_client(sites: &Sites) -> Result<()> {
    let (node, from) = (&sites.nodes[1], sites.write_marker("us").await?);
    let mut go = Go::start(node)?;
    go.send(&format!("watch go/1 --rev={from}\n")).await?;
    node.connect()?.put(request::put("go/1", "before")).await?;
    expect::same("seen", go.next_event().await?, "go/1 before".to_owned())?;
    let moved = sites
        .site("us")
        .run_move(&["switchover", "--to", "eu"])
        .await?;
    moved.expect_success().with_context(|| sites.log_tails())?;
    sites.wait_settled("eu").await?;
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
    fn start(node: &Node) -> Result<Self> {
        let mut command = Command::new(&Release::newest()?.etcdctl);
        command
            .args(["watch", "-i", "--dial-timeout=30s", "--endpoints"])
            .arg(node.client.to_string())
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
            let next = within(STAGE_TIMEOUT, "an event", self.lines.next_line()).await??;
            next.context("etcdctl has ended")
        };
        let kind = line().await?;
        ensure!(kind == "PUT", "{kind}");
        Ok(format!("{} {}", line().await?, line().await?))
    }
}
