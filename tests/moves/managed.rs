//! Sites whose nodes run etcd themselves, and repair it without an operator.

use std::{fs, net::SocketAddr, os::unix::fs::FileExt, path::PathBuf};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{LeaseTimeToLiveRequest, MemberListRequest, PutRequest};
use meridian_testkit::{
    ports,
    process::clean_command,
    release::Release,
    wait::{TIMEOUT, eventually},
};
use meridian_tests::{
    client::Client,
    gateway::binary,
    link::NodeProcess,
    pki::{Authority, NodeCertificate},
    request,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{assert_equal, permit};

struct Machine {
    node: NodeProcess,
    dir: PathBuf,
    gateway: Client,
    /// Its member of the site's cluster, and that member's client port.
    etcd: Client,
    address: SocketAddr,
}

/// Starts one hub with a member for each entry of `regions`. The first is the home. With `arbiter`, the last machine
/// also runs the arbiter, and writes are synchronous.
fn start(dir: &TempDir, regions: &[&str], arbiter: bool) -> Result<(Authority, Vec<Machine>)> {
    let authority = Authority::new(dir.path(), "ca")?;
    let names = [
        "127.0.0.1",
        "hub.meridian.internal",
        "arbiter.meridian.internal",
    ];
    let (ca, identity) = (authority.file(), authority.issue_for("etcd", &names)?);
    let tls = format!(
        "ca = {ca:?}\ncert = {:?}\nkey = {:?}",
        identity.cert, identity.key
    );
    let all = regions
        .iter()
        .map(|_| ports::free::<6>())
        .collect::<Result<Vec<_>>>()?;
    let [arbiter_client, arbiter_peer] = ports::free()?;
    let list = |region: &str, port: usize, except: usize| {
        let machines = (0..all.len()).filter(|at| regions[*at] == region && *at != except);
        Vec::from_iter(machines.map(|at| all[at][port].to_string()))
    };
    let mut machines = Vec::new();
    for (at, (region, [hub, client, peer, relay, gateway, admin])) in
        regions.iter().zip(&all).enumerate()
    {
        let (name, dir) = (format!("m{at}"), dir.path().join(format!("m{at}")));
        let link = authority.issue_node(&NodeCertificate::hub(region, &name))?;
        let others = Some(list(region, 1, at)).filter(|others| !others.is_empty());
        let mut config = format!(
            "[node]\nname = {name:?}\nregion = {region:?}\n[admin]\nlisten = '{admin}'\n[hub]\nlisten = '{hub}'\n\
             [gateway.etcd]\nlisten = '{gateway}'\n[link]\nca = {ca:?}\ncert = {:?}\nkey = {:?}\n\
             [home]\nendpoints = ['https://{client}']\n[home.tls]\n{tls}\n\
             [etcd]\ndir = 'etcd'\nbinary = {:?}\n{tls}\n[etcd.site]\nclient = '{client}'\npeer = '{peer}'\n{}\n\
             [move.sites]\nus = {:?}\neu = {:?}\n[move]\nfirst = 'us'\npeer_wait = '1s'\nstate_dir = 'state'\nlisten = '{relay}'\n",
            link.cert,
            link.key,
            Release::newest()?.etcd,
            others
                .map(|others| format!("others = {others:?}"))
                .unwrap_or_default(),
            list("us", 0, usize::MAX),
            list("eu", 0, usize::MAX),
        );
        let mut permits = Vec::from_iter((at == 0).then_some("site"));
        if arbiter {
            config += &format!(
                "durability = 'standby'\n[move.arbiter]\nendpoints = ['https://{arbiter_client}']\n[move.arbiter.tls]\n{tls}\n"
            );
        }
        if arbiter && at + 1 == regions.len() {
            config +=
                &format!("[etcd.arbiter]\nclient = '{arbiter_client}'\npeer = '{arbiter_peer}'\n");
            permits.push("arbiter");
        }
        fs::create_dir_all(&dir)?;
        for member in permits.iter().map(|kind| dir.join("etcd").join(kind)) {
            fs::create_dir_all(&member)?;
            fs::write(member.join("permit"), "Empty")?;
        }
        let mut node = NodeProcess::prepare((region, &name), *admin, &config, &dir)?;
        node.launch()?;
        machines.push(Machine {
            node,
            dir,
            gateway: Client::connect(&format!("http://{gateway}"))?,
            etcd: Client::connect_tls(&format!("https://{client}"), &ca, Some(&identity))?,
            address: *client,
        });
    }
    Ok((authority, machines))
}

impl Machine {
    fn member(&self, path: &str) -> PathBuf {
        self.dir.join("etcd/site").join(path)
    }

    async fn until<T>(&self, what: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
        let result = eventually(TIMEOUT, what, || check()).await;
        result.with_context(|| self.node.log_tail())
    }

    async fn write(&self, key: &'static str) -> Result<i64> {
        self.until("a write succeeds", async || {
            self.gateway.write(key, "1").await
        })
        .await
    }

    async fn status_is(&self, what: &str, check: impl Fn(&Value) -> bool) -> Result<()> {
        self.until(what, async || {
            let status = self.node.status().await?;
            ensure!(check(&status), "{}", status["problems"]);
            Ok(())
        })
        .await
    }

    async fn reports(&self, text: &str) -> Result<()> {
        self.status_is(text, |status| status["problems"].to_string().contains(text))
            .await
    }

    /// Waits until this machine's member has a new write of `home`, and everything before it.
    async fn follows(&self, home: &Machine) -> Result<()> {
        let revision = home.write("marker").await?;
        self.until("the member equals the home", async || {
            assert_equal(&self.etcd, &home.etcd, revision).await
        })
        .await
    }

    async fn has_voters(&self, count: usize) -> Result<()> {
        self.until("all members vote", async || {
            let members = self
                .etcd
                .member_list(MemberListRequest::default())
                .await?
                .members;
            ensure!(
                members.iter().filter(|member| !member.is_learner).count() == count,
                "{members:?}"
            );
            Ok(())
        })
        .await
    }

    /// Kills the node, and waits until its etcd has ended too.
    async fn kill(&mut self) -> Result<()> {
        self.node.kill();
        let is_free = async || Ok(fs::File::open(self.member("lock"))?.try_lock()?);
        self.until("etcd ends with its node", is_free).await
    }

    async fn run_move(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(clean_command(&binary()));
        let run = command
            .arg("move")
            .args(arguments)
            .arg(format!("--admin={}", self.node.admin))
            .output()
            .await?;
        let output = String::from_utf8([run.stdout, run.stderr].concat())?;
        ensure!(run.status.success(), "{output}");
        Ok(output)
    }

    async fn take_over(&self, region: &str) -> Result<()> {
        let failover = ["failover", "--to", region, "--accept-loss", "any"];
        self.until("the failover succeeds", async || {
            self.run_move(&failover).await.map(drop)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_saves_its_lost_writes_and_rewinds_although_it_is_killed() -> Result<()> {
    let (_permit, dir) = (permit().await, TempDir::new()?);
    let (authority, mut machines) = start(&dir, &["us", "eu"], false)?;
    let [us, eu] = &mut machines[..] else {
        unreachable!()
    };
    us.write("first").await?;
    let lease = us.gateway.grant(600).await?;
    us.gateway
        .put(PutRequest {
            lease,
            ..request::put("leased", "1")
        })
        .await?;
    eu.follows(us).await?;
    let gateway = authority.issue("gateway")?;
    let stranger = Client::connect_tls(
        &format!("https://{}", us.address),
        &authority.file(),
        Some(&gateway),
    )?;
    ensure!(
        stranger.revision().await.is_err(),
        "any certificate of the CA opens etcd"
    );

    eu.kill().await?;
    us.gateway.revoke(lease).await?;
    us.write("lost").await?;
    us.kill().await?;
    eu.node.launch()?;
    eu.take_over("eu").await?;
    eu.write("new").await?;

    eu.run_move(&["pause"]).await?;
    us.node.launch()?;
    us.reports("waits: repairs are paused").await?;
    eu.run_move(&["resume"]).await?;
    for step in ["work/rewind/snapshot.db", "previous"] {
        us.node.launch()?;
        let is_reached = || us.member(step).exists() || us.member("previous").exists();
        us.until(step, async || is_reached().then_some(()).context("missing"))
            .await?;
        us.kill().await?;
    }
    us.node.launch()?;
    us.follows(eu).await?;
    let keys = us
        .etcd
        .lease_time_to_live(LeaseTimeToLiveRequest {
            id: lease,
            keys: true,
        })
        .await?
        .keys;
    ensure!(
        keys == ["leased"],
        "the revoked lease has the keys {keys:?}"
    );
    us.reports("lost-writes-").await?;
    let tail = us.run_move(&["lost-tail"]).await?;
    ensure!(
        tail.contains("\"lost\": (absent) -> \"1\"") && tail.contains("2 revisions are lost"),
        "{tail}"
    );
    us.run_move(&["lost-tail", "--acknowledge"]).await?;
    us.status_is("nothing is wrong", |status| {
        status["problems"] == Value::Array(Vec::new())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_lost_disk_is_replaced_but_never_by_an_empty_home() -> Result<()> {
    let (_permit, dir) = (permit().await, TempDir::new()?);
    let (_, mut machines) = start(&dir, &["us", "eu"], false)?;
    let [us, eu] = &mut machines[..] else {
        unreachable!()
    };
    eu.follows(us).await?;

    eu.kill().await?;
    let database = fs::File::options()
        .write(true)
        .open(eu.member("data/member/snap/db"))?;
    database.write_all_at(&[0xff; 16384], 0)?;
    eu.node.launch()?;
    eu.follows(us).await?;
    eu.reports("kept-1").await?;

    us.kill().await?;
    fs::remove_dir_all(us.dir.join("etcd"))?;
    us.node.launch()?;
    us.reports("it is still the home").await?;
    ensure!(!us.member("data").exists(), "an empty home has started");
    eu.take_over("eu").await?;
    us.follows(eu).await
}

#[tokio::test(flavor = "multi_thread")]
async fn site_of_three_members_is_in_sync_again_after_an_automatic_failover() -> Result<()> {
    let (_permit, dir) = (permit().await, TempDir::new()?);
    let (_, machines) = start(&dir, &["us", "us", "us", "eu"], true)?;
    let (eu, us) = machines.split_last().context("no machine")?;
    let is_in_sync = |region| move |status: &Value| status["site"]["failover"]["in_sync"] == region;
    us[0].has_voters(3).await?;
    eu.follows(&us[0]).await?;
    eu.status_is("eu is in sync", is_in_sync("eu")).await?;

    // Like a write that was in flight when the hubs stopped.
    us.iter().try_for_each(|machine| machine.node.freeze())?;
    us[0].etcd.write("unseen", "1").await?;
    eu.write("new").await?;
    us.iter().try_for_each(|machine| machine.node.thaw())?;
    eu.status_is("us is in sync", is_in_sync("us")).await?;
    for machine in us {
        machine.follows(eu).await?;
        machine.has_voters(3).await?;
        machine
            .status_is("nothing waits", |status| {
                status["repairs"] == Value::Array(Vec::new())
            })
            .await?;
    }
    Ok(())
}
