//! Goal: what watches are promised when the home moves holds for the users of a home with authentication enabled.
//!
//! Method: as without users, but each watcher has one stream, with a token that no other home knows. What becomes of a
//! stream that needs another token is asked of Go's client.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    ask,
    client::Client,
    expect,
    link::Node,
    regions::{Follower, compare, truth},
    release::Release,
    sites::{Access, PATIENCE, REGIONS, Sites, SitesPlan},
    users::{self, PASSWORD},
    wait::within,
    watching::{self, Watching},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};
use tonic::Code;

use crate::{
    alone,
    failover::cancels_what_saw_a_loss,
    load::{PREFIX, Writer},
    unhurt_with_users,
};

/// To homes that have given no token yet.
const MOVES: [(&str, &str); 2] = [("us", "eu"), ("eu", "ap")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_users_go_on_across_switchovers() -> Result<()> {
    let _machine = alone().await;
    unhurt_with_users(go_on).await
}

async fn go_on(sites: &Sites) -> Result<()> {
    let from = sites.mark("us").await?;
    let nodes = sites.nodes.iter();
    let followers = nodes
        .clone()
        .map(|node| Follower::on_one_stream(&node.region, &node.endpoint(), PREFIX, from));
    let followers: Vec<Follower> = followers.collect();
    let writers: Vec<Writer> = nodes
        .map(|node| Writer::start(&node.region, &node.endpoint()))
        .collect();
    let (mut old, _) = Watching::start(&sites.nodes[2].connect()?, quiet()).await?;
    for region in REGIONS {
        users::add_reader(&sites.site(region).cluster.connect(0)?, "ann", &["a"]).await?;
    }
    let gateway = Client::connect(&format!("http://{}", sites.nodes[2].client))?;
    let ann = users::login(&gateway, "ann").await?;
    let (mut limited, _) = Watching::start(&ann, watching::of_key("a")).await?;
    for (home, to) in MOVES {
        let moved = sites.site(home).moves(&["switchover", "--to", to]).await?;
        println!("{}", moved.well().with_context(|| sites.log_tails())?);
        sites.settled(to).await?;
        for region in REGIONS {
            sites.mark(region).await?;
        }
    }
    let (mut last, mut written) = (0, 0);
    for writer in writers {
        let told = writer.end().await?;
        told.only_acknowledged()?;
        written += told.acknowledged.len();
        last = last.max(told.acknowledged.last().map_or(0, |write| write.revision));
    }
    let home: Client = sites.site("ap").cluster.connect(0)?;
    let truth = truth(&home, PREFIX, from, last).await?;
    expect::same("revisions made", truth.len(), written)?;
    for follower in followers {
        let name = follower.name.clone();
        let seen = follower.sees(last, PATIENCE).await;
        let all = follower.end().await.with_context(|| sites.log_tails())?;
        seen?;
        compare(&name, &all, &truth)?;
    }
    // The new home's permissions apply, also to a watch whose token it has never seen.
    users::reads_locally(&users::login(&gateway, "ann").await?, "a").await?;
    home.put(ask::put("a", "1")).await?;
    limited.events(1).await?;
    users::revoke(&home, "ann", "a", "").await?;
    let revoked = limited.next().await?;
    ensure!(
        revoked.cancel_reason.ends_with("permission denied"),
        "{revoked:?}"
    );
    // A further watch is asked for with a token that no longer is one: the stream ends in the way after which
    // clients log in, and open their watches again.
    old.create(quiet());
    let (code, text) = old.ends(PATIENCE).await?;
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
async fn of_users_too_only_watches_that_saw_a_lost_revision_are_cancelled() -> Result<()> {
    let _machine = alone().await;
    let plan = SitesPlan {
        access: Access::Users,
        ..SitesPlan::new(1)
    };
    cancels_what_saw_a_loss(Sites::start(&plan).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_go_client_logs_in_for_a_further_watch_and_keeps_those_it_has() -> Result<()> {
    let _machine = alone().await;
    unhurt_with_users(go_watches_on).await
}

async fn go_watches_on(sites: &Sites) -> Result<()> {
    let (node, from) = (&sites.nodes[1], sites.mark("us").await?);
    let mut go = Go::start(node)?;
    go.says(&format!("watch go/1 --rev={from}\n")).await?;
    node.connect()?.put(ask::put("go/1", "before")).await?;
    expect::same("seen", go.sees().await?, "go/1 before".to_owned())?;
    let moved = sites
        .site("us")
        .moves(&["switchover", "--to", "eu"])
        .await?;
    moved.well().with_context(|| sites.log_tails())?;
    sites.settled("eu").await?;
    // Its stream has a token that eu does not know.
    go.says(&format!("watch go/2 --rev={from}\n")).await?;
    node.connect()?.put(ask::put("go/2", "after")).await?;
    expect::same("seen", go.sees().await?, "go/2 after".to_owned())?;
    node.connect()?.put(ask::put("go/1", "after")).await?;
    expect::same("seen", go.sees().await?, "go/1 after".to_owned())
}

/// `etcdctl watch -i`: one client, with all watches on one stream.
struct Go {
    _process: Child,
    words: ChildStdin,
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
        let words = process.stdin.take().context("its input")?;
        let lines = process.stdout.take().context("its output")?;
        Ok(Self {
            _process: process,
            words,
            lines: BufReader::new(lines).lines(),
        })
    }

    async fn says(&mut self, words: &str) -> Result<()> {
        self.words.write_all(words.as_bytes()).await?;
        Ok(self.words.flush().await?)
    }

    /// The next event: its kind, its key and its value are a line each.
    async fn sees(&mut self) -> Result<String> {
        let mut line = async || {
            let next = within(PATIENCE, "an event", self.lines.next_line()).await??;
            next.context("etcdctl has ended")
        };
        let kind = line().await?;
        ensure!(kind == "PUT", "{kind}");
        Ok(format!("{} {}", line().await?, line().await?))
    }
}
