//! Watches across moves with authentication enabled. Each watcher has one stream, whose token is valid only
//! at the home that issued it.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    client::Client,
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
use tonic::Code;

use crate::{
    failover::check_watch_cancellation,
    load::{PREFIX, Writer},
    permit, without_faults_with_auth,
};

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
    for region in REGIONS {
        users::add_reader(&sites.site(region).cluster.connect(0)?, "ann", &["a"]).await?;
    }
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
    // A new watch with the old token ends the stream with the error that makes clients log in again.
    old.create(quiet());
    let (code, text) = old.wait_for_end(STAGE_TIMEOUT).await?;
    ensure!(
        code == Code::Unavailable && text.contains("log in"),
        "{code:?} {text}"
    );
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
async fn go_client_logs_in_again_and_keeps_its_watches() -> Result<()> {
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
    // The stream's token is not valid at eu.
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
