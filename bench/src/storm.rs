//! Measures the recovery from restarts and bursts, beside one etcd member that gets the same load.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use meridian_etcd_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest, WatchCreateRequest,
};
use meridian_gateway_zookeeper::client::Client as ZooKeeper;
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    hostile::open_session,
    installation::{Group, Installation, Plan, SITES},
    ports,
    release::Release,
    request,
    wait::{eventually, poll},
    watching::{self, WatchStream},
};
use tokio::{net::TcpStream, time::sleep};

use crate::{
    measure::resident_mib,
    report::{BenchReport, Goal},
    servers::Launcher,
};

const OURS: &str = "meridian";
const ETCD: &str = "etcd";

const HOME: &str = "us/us-1";
const STANDBY: &str = "eu/eu-1";
const GATEWAY: &str = "eu/gateway";

const CONCURRENT_CALLS: usize = 64;
const TXN_PUTS: usize = 100;
const WATCH_STREAMS: usize = 20;
const STORM_TIMEOUT: Duration = Duration::from_secs(300);

/// Lets the work of a start or a burst end, and the allocator return its pages.
const SETTLE_DELAY: Duration = Duration::from_secs(20);

pub(crate) async fn run(quick: bool, launcher: &Launcher, report: &BenchReport) -> Result<()> {
    launcher.check_installation_binary()?;
    let size = |full: usize| if quick { full / 5 } else { full };
    report
        .section("watches", watches(size(100_000), report))
        .await;
    report.section("leases", leases(size(10_000), report)).await;
    report
        .section("keepalives", keepalives(size(5_000), report))
        .await;
    report
        .section("zookeeper", zookeeper(size(2_000), report))
        .await;
    report.section("memory", memory(size(20_000), report)).await;
    Ok(())
}

/// Two sites and a witness with the default settings.
async fn start_sites() -> Result<Installation> {
    let plan = Plan::new(&SITES.map(|region| Group::site(region, 1))).with(Group::witness("ap"));
    let sites = Installation::start(&plan).await?;
    sites.wait_for_protection(STANDBY).await?;
    Ok(sites)
}

/// Adds [`GATEWAY`].
async fn add_gateway(sites: &mut Installation, settings: &str) -> Result<()> {
    let gateway = sites.new_gateway("eu", Some("gateway"), &[]).await?;
    gateway.set(settings)?;
    sites.add(gateway).await?;
    sites.ready().await
}

/// Makes `count` calls, some at a time.
async fn for_each<T, F>(count: usize, call: impl FnMut(usize) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    let calls = stream::iter(0..count).map(call);
    calls.buffered(CONCURRENT_CALLS).try_collect().await
}

/// Resumes `count` quiet watches after a restart.
async fn watches(count: usize, report: &BenchReport) -> Result<()> {
    let mut etcd = Cluster::single(Release::newest()?).await?;
    let starts = write_watched_keys(&etcd.connect(0)?, count).await?;
    etcd.kill(0);
    etcd.restart(0)?;
    etcd.wait_healthy(0).await?;
    let theirs = resume_watches(|| etcd.connect(0), &starts).await?;
    drop(etcd);

    let mut sites = start_sites().await?;
    add_gateway(&mut sites, "").await?;
    let starts = write_watched_keys(&sites.client(GATEWAY)?, count).await?;
    sites.machine_mut(GATEWAY).restart().await?;
    sites.ready().await?;
    let ours = resume_watches(|| sites.client(GATEWAY), &starts).await?;
    let gateway = &sites.machine(GATEWAY).process;
    let reads = gateway.metric("meridian_watch_history_reads_total").await?;

    let metric = format!("{count} resumed watches are current after");
    report.compare(
        metric,
        "s",
        [(OURS, ours), (ETCD, theirs)],
        Goal::AtMostTimes(1.0, ETCD),
    );
    report.value("watches at the home for them", "", reads, Goal::AtMost(1.0));
    Ok(())
}

fn watched_key(number: usize) -> String {
    format!("config/{number}")
}

/// Writes the keys, and then 1,000 revisions of other keys. Returns the revision at which a client resumes each key.
async fn write_watched_keys(client: &Client, count: usize) -> Result<Vec<i64>> {
    let revisions = for_each(count / TXN_PUTS, async |txn| {
        let keys = (0..TXN_PUTS).map(|n| watched_key(txn * TXN_PUTS + n));
        let puts = keys.map(|key| request::op_put(key, "1"));
        let header = client.txn(request::txn(puts.collect())).await?.header;
        Ok([header.context("no header")?.revision + 1; TXN_PUTS])
    });
    let starts = revisions.await?.concat();
    for_each(1000, |n| client.write(format!("other/{n}"), vec![0; 1000])).await?;
    Ok(starts)
}

/// Returns the seconds until each stream has confirmed that all its watches are current.
async fn resume_watches(connect: impl Fn() -> Result<Client>, starts: &[i64]) -> Result<f64> {
    let began = Instant::now();
    let resume = async |first: usize| {
        let mut stream = WatchStream::open(&connect()?);
        let numbers = (first..starts.len()).step_by(WATCH_STREAMS);
        for number in numbers.clone() {
            stream.create(WatchCreateRequest {
                start_revision: starts[number],
                ..watching::of_key(watched_key(number))
            });
        }
        for _ in numbers {
            let response = stream.stream.next_within(STORM_TIMEOUT).await?;
            ensure!(response.created && !response.canceled, "{response:?}");
        }
        // etcd ignores this request while a watch lags.
        loop {
            ensure!(began.elapsed() < STORM_TIMEOUT, "the watches still lag");
            stream.request_progress();
            let response = tokio::time::timeout(Duration::from_millis(100), stream.next());
            if let Ok(response) = response.await {
                ensure!(!response?.canceled, "a watch was canceled");
                return Ok((began.elapsed(), stream));
            }
        }
    };
    let streams = try_join_all((0..WATCH_STREAMS).map(resume)).await?;
    let slowest = streams.iter().map(|(took, _)| *took).max();
    Ok(slowest.unwrap_or_default().as_secs_f64())
}

struct Expiry {
    per_second: f64,
    /// How late another client's lease has ended.
    delay_seconds: f64,
    began: Instant,
}

/// Lets `count` leases with a key each end in the same second.
async fn leases(count: usize, report: &BenchReport) -> Result<()> {
    let etcd = Cluster::single(Release::newest()?).await?;
    let theirs = expire_leases(&etcd.connect(0)?, &etcd.connect(0)?, count).await?;
    drop(etcd);

    let sites = start_sites().await?;
    let ours = expire_leases(&sites.client(HOME)?, &sites.client(HOME)?, count).await?;
    wait_until_deleted(&sites.machine(STANDBY).site_etcd()?, "storm/").await?;
    let at_standby = count as f64 / ours.began.elapsed().as_secs_f64();

    for (place, rate) in [("the home", ours.per_second), ("a standby", at_standby)] {
        let metric = format!("{count} leases end at {place}");
        let rates = [(OURS, rate), (ETCD, theirs.per_second)];
        report.compare(metric, "/s", rates, Goal::AtLeastTimes(1.0, ETCD));
    }
    let delays = [(OURS, ours.delay_seconds), (ETCD, theirs.delay_seconds)];
    report.compare(
        "another client's lease ends late by",
        "s",
        delays,
        Goal::AtMost(1.0),
    );
    Ok(())
}

async fn expire_leases(client: &Client, other: &Client, count: usize) -> Result<Expiry> {
    const OTHER_TTL: Duration = Duration::from_secs(5);
    let began = Instant::now() + Duration::from_secs(20) + Duration::from_millis(3) * count as u32;
    let grant = async |client: &Client, key: String, ttl: Duration| {
        let lease = client.grant(ttl.as_secs_f64().round() as i64).await?;
        Ok(client
            .put(PutRequest {
                lease,
                ..request::put(key, "")
            })
            .await?)
    };
    for_each(count, |n| {
        grant(client, format!("storm/{n}"), began - Instant::now())
    })
    .await?;
    // The other lease ends a second into the storm.
    let granted = began + Duration::from_secs(1) - OTHER_TTL;
    ensure!(Instant::now() < granted, "the grants took too long");
    tokio::time::sleep_until(granted.into()).await;
    grant(other, "leader/".to_owned(), OTHER_TTL).await?;
    wait_until_deleted(other, "leader/").await?;
    let delay_seconds = granted.elapsed().saturating_sub(OTHER_TTL).as_secs_f64();
    wait_until_deleted(client, "storm/").await?;
    Ok(Expiry {
        per_second: count as f64 / began.elapsed().as_secs_f64(),
        delay_seconds,
        began,
    })
}

async fn wait_until_deleted(client: &Client, prefix: &'static str) -> Result<()> {
    let count = RangeRequest {
        count_only: true,
        ..request::list(&prefix.into())
    };
    eventually(STORM_TIMEOUT, "the keys are deleted", async || {
        // Counting thousands of keys is work for etcd too.
        sleep(Duration::from_millis(100)).await;
        let left = client.range(count.clone()).await?.count;
        ensure!(left == 0, "{left} are left");
        Ok(())
    })
    .await
}

/// Renews `count` leases on one stream, as etcd's Go client does, while the home's region is lost.
async fn keepalives(count: usize, report: &BenchReport) -> Result<()> {
    const TTL: Duration = Duration::from_secs(15);
    let mut sites = start_sites().await?;
    add_gateway(&mut sites, "").await?;
    let client = sites.client(GATEWAY)?;
    let leases = for_each(count, |_| client.grant(TTL.as_secs().cast_signed())).await?;

    let mut stream = client.stream("/etcdserverpb.Lease/LeaseKeepAlive");
    let mut renew_all = async || {
        for id in leases.iter().copied() {
            stream.send(LeaseKeepAliveRequest { id });
        }
        let mut lost = 0;
        for _ in &leases {
            let response: LeaseKeepAliveResponse = stream.next().await?;
            lost += u32::from(response.ttl <= 0);
        }
        anyhow::Ok(lost)
    };
    ensure!(
        renew_all().await? == 0,
        "leases have ended before the failover"
    );
    sleep(TTL / 3).await;
    let killed = Instant::now();
    sites.kill(&[HOME]).await?;
    let mut lost = renew_all().await?;
    let took = killed.elapsed().as_secs_f64();
    while killed.elapsed() < TTL * 2 {
        sleep(TTL / 3).await;
        lost = renew_all().await?;
    }
    let metric = format!("{count} leases are renewed after the loss of the home");
    report.value(metric, "s", took, Goal::None);
    report.value("leases lost", "", lost.into(), Goal::AtMost(0.0));
    Ok(())
}

/// Reconnects `count` ZooKeeper sessions at once, after their gateway has restarted.
async fn zookeeper(count: usize, report: &BenchReport) -> Result<()> {
    let [address] = ports::free()?;
    let mut sites = start_sites().await?;
    add_gateway(
        &mut sites,
        &format!("[gateway.zookeeper]\nlisten = '{address}'"),
    )
    .await?;
    poll("the first session", || open_session(address)).await?;
    let sessions = for_each(count, |_| open_session(address)).await?;
    sites.machine_mut(GATEWAY).restart().await?;
    sites.ready().await?;

    let began = Instant::now();
    let reconnect = async |old: &ZooKeeper| {
        let stream = TcpStream::connect(address).await?;
        anyhow::Ok(ZooKeeper::connect(stream, old.session.clone(), false).await?)
    };
    let reconnected = sessions
        .iter()
        .map(|old| poll("a session reconnects", || reconnect(old)));
    let reconnected = try_join_all(reconnected).await?;
    let took = began.elapsed().as_secs_f64();
    let pairs = sessions.iter().zip(&reconnected);
    let lost = pairs.filter(|(old, new)| old.session.session != new.session.session);
    let metric = format!("{count} ZooKeeper sessions are back after");
    report.value(metric, "s", took, Goal::None);
    report.value("sessions lost", "", lost.count() as f64, Goal::AtMost(0.0));
    Ok(())
}

/// Measures the largest node when it is empty, after `count` writes to 100 keys, and after their compaction.
async fn memory(count: usize, report: &BenchReport) -> Result<()> {
    const EMPTY_MIB_MAX: f64 = 60.0;
    /// The log keeps the compacted revisions for nodes that lag.
    const COMPACTED_MIB_MAX: f64 = 100.0;
    const VALUE_BYTES: usize = 2000;
    let sites = start_sites().await?;
    let client = sites.client(STANDBY)?;
    let measure = async |state: String, mib_max: f64| {
        sleep(SETTLE_DELAY).await;
        for (role, id) in [("home", HOME), ("standby", STANDBY)] {
            let machine = sites.machine(id);
            let ours = resident_mib(machine.process.id()?)?;
            // The site's member is larger than the arbiter's.
            let mut theirs: f64 = 0.0;
            for pid in machine.member_ids() {
                theirs = theirs.max(resident_mib(pid)?);
            }
            report.compare(
                format!("memory at the {role} {state}"),
                "MiB",
                [(OURS, ours), (ETCD, theirs)],
                Goal::AtMost(mib_max),
            );
        }
        anyhow::Ok(())
    };
    measure("without keys".to_owned(), EMPTY_MIB_MAX).await?;
    let value = || {
        std::iter::repeat_with(|| fastrand::u8(..))
            .take(VALUE_BYTES)
            .collect::<Vec<_>>()
    };
    for_each(count, |n| client.write(format!("key/{}", n % 100), value())).await?;
    let written_mib = ((count * VALUE_BYTES) >> 20) as f64;
    measure(
        format!("after {count} writes of 2 kB"),
        EMPTY_MIB_MAX + 2.0 * written_mib,
    )
    .await?;
    client.compact_at(client.revision().await?).await?;
    measure("after their compaction".to_owned(), COMPACTED_MIB_MAX).await
}
