//! The four read levels, with a normal, a slow and a failed network, on one gateway and across two.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{RangeRequest, RangeResponse};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    expect,
    gateway::{Gateway, GatewayPlan},
    release::Release,
    request,
    wait::{TIMEOUT, eventually, within},
    wan::{Network, TcpWan},
};
use tonic::{Code, Response, Status};

use crate::region::{REJECTION_TIMEOUT, Region, local, plan};

const LOCAL_READS_TIMEOUT: Duration = Duration::from_secs(30);

async fn read(client: &Client, request: RangeRequest) -> Result<Response<RangeResponse>, Status> {
    client.unary("/etcdserverpb.KV/Range", request).await
}

fn metadata<'a>(response: &'a Response<RangeResponse>, name: &str) -> Result<&'a str> {
    let value = response
        .metadata()
        .get(name)
        .with_context(|| format!("no {name} in the response's metadata"))?;
    Ok(value.to_str()?)
}

#[tokio::test]
async fn response_reports_staleness_and_source() -> Result<()> {
    let region = Region::start("").await?;
    let client = region.gateway.connect()?;
    client.write("k", "v").await?;
    for request in [request::get("k"), local("k")] {
        let response = read(&client, request).await?;
        expect::same(
            "served by",
            metadata(&response, "meridian-served-by")?,
            "local",
        )?;
        let staleness: u64 = metadata(&response, "meridian-staleness-ms")?.parse()?;
        ensure!(staleness < 30_000, "{staleness} ms stale without any delay");
    }
    Ok(())
}

#[tokio::test]
async fn linearizable_sees_every_acknowledged_write() -> Result<()> {
    let region = Region::start("").await?;
    region.wan.set(Network::Delay(Duration::from_millis(15)));
    let home = region.home()?;
    let client = region.gateway.connect()?;
    for n in 0..40 {
        home.write("k", n.to_string()).await?;
        let response = client.range(request::get("k")).await?;
        expect::same(
            "value",
            &response.kvs[0].value[..],
            n.to_string().as_bytes(),
        )?;
    }
    Ok(())
}

#[tokio::test]
async fn session_in_the_future_is_refused_in_time() -> Result<()> {
    let region = Region::start("").await?;
    let session = region
        .gateway
        .connect()?
        .with("meridian-min-revision", "1000000")?;
    let response = within(
        REJECTION_TIMEOUT,
        "a response",
        session.range(request::get("k")),
    )
    .await?;
    ensure!(response.is_err(), "answered {response:?}");
    Ok(())
}

#[tokio::test]
async fn bounded_waits_or_refuses_when_too_stale() -> Result<()> {
    let region = Region::start("").await?;
    let client = region.gateway.connect()?;
    client.write("k", "v").await?;
    let bounded = client.with("meridian-max-staleness", "800ms")?;
    // The read correctly fails if the test machine has just stalled.
    let response = eventually(TIMEOUT, "a bounded read is answered", || {
        read(&bounded, request::get("k"))
    })
    .await?;
    ensure!(
        metadata(&response, "meridian-staleness-ms")?.parse::<u64>()? <= 800,
        "too stale"
    );
    region.wan.set(Network::Blackhole);
    eventually(REJECTION_TIMEOUT, "bounded reads are refused", || async {
        match read(&bounded, request::get("k")).await {
            Ok(response) => {
                let staleness: u64 = metadata(&response, "meridian-staleness-ms")?.parse()?;
                ensure!(staleness <= 800, "answered {staleness} ms stale");
                anyhow::bail!("still served")
            }
            Err(status) => expect::same("code", status.code(), Code::Unavailable),
        }
    })
    .await?;
    region.wan.set(Network::Normal);
    eventually(TIMEOUT, "bounded reads are answered again", || {
        bounded.range(request::get("k"))
    })
    .await
    .map(drop)
}

#[tokio::test]
async fn malformed_level_is_refused() -> Result<()> {
    let region = Region::start("").await?;
    let client = region.gateway.connect()?;
    for (name, value) in [
        ("meridian-min-revision", "soon"),
        ("meridian-max-staleness", "never"),
    ] {
        let response = client.with(name, value)?.range(request::get("k")).await;
        expect::refused_with(response, Code::InvalidArgument, |text| text.contains(name))?;
    }
    Ok(())
}

#[tokio::test]
async fn only_serializable_reads_succeed_without_the_network() -> Result<()> {
    for network in [Network::Cut, Network::Blackhole] {
        let region = Region::start("").await?;
        let client = region.gateway.connect()?;
        client.write("k", "v").await?;
        expect::same("before", client.range(request::get("k")).await?.count, 1)?;
        region.wan.set(network);
        let started = Instant::now();
        let (strict, write) = tokio::join!(
            client.range(request::get("k")),
            client.put(request::put("k", "w"))
        );
        ensure!(
            started.elapsed() < REJECTION_TIMEOUT,
            "refused only after {:?}",
            started.elapsed()
        );
        expect::refused_with(strict, Code::Unavailable, |_| true)?;
        expect::refused_with(write, Code::Unavailable, |_| true)?;
        // These would take minutes if each contacted the home.
        let reads = async {
            for _ in 0..100 {
                let response = read(&client, local("k")).await?;
                ensure!(response.get_ref().count == 1, "the key is gone");
                expect::same(
                    "served by",
                    metadata(&response, "meridian-served-by")?,
                    "local",
                )?;
            }
            Ok(())
        };
        within(LOCAL_READS_TIMEOUT, "local reads", reads).await??;
        region.wan.set(Network::Normal);
        eventually(TIMEOUT, "linearizable reads succeed again", || {
            client.range(request::get("k"))
        })
        .await?;
    }
    Ok(())
}

/// Two gateways of one home. The far one is behind a slow network.
struct TwoGateways {
    near: Client,
    far: Client,
    _gateways: [Gateway; 2],
    wan: TcpWan,
    _cluster: Cluster,
}

const DELAY: Duration = Duration::from_millis(40);

impl TwoGateways {
    async fn start() -> Result<Self> {
        let cluster = Cluster::single(Release::newest()?).await?;
        let wan = TcpWan::start(cluster.address(0)).await?;
        let near = Gateway::start(&GatewayPlan::new(cluster.endpoints())).await?;
        let far = GatewayPlan {
            node: "gw-2".to_owned(),
            region: "us".to_owned(),
            ..plan(&wan, "")
        };
        let far = Gateway::start(&far).await?;
        wan.set(Network::Delay(DELAY));
        Ok(Self {
            near: near.connect()?,
            far: far.connect()?,
            _gateways: [near, far],
            wan,
            _cluster: cluster,
        })
    }
}

#[tokio::test]
async fn session_carries_a_write_from_one_gateway_to_the_other() -> Result<()> {
    let gateways = TwoGateways::start().await?;
    let near = &gateways.near;
    let far = &gateways.far;
    let mut behind = 0;
    for n in 0..25 {
        let put = near.put(request::put("k", n.to_string())).await?;
        let at = expect::revision(put.header.as_ref())?;
        // Without a session, the far gateway may return an older state.
        let bare = far.range(local("k")).await?;
        behind += usize::from(expect::revision(bare.header.as_ref())? < at);
        let session = far.with("meridian-min-revision", &at.to_string())?;
        let response = session.range(local("k")).await?;
        ensure!(
            expect::revision(response.header.as_ref())? >= at,
            "behind {at}"
        );
        expect::same(
            "value",
            &response.kvs[0].value[..],
            n.to_string().as_bytes(),
        )?;
    }
    ensure!(
        behind > 0,
        "the far gateway was never behind, so the test is inconclusive"
    );
    Ok(())
}

#[tokio::test]
async fn session_is_refused_when_the_other_side_is_unreachable() -> Result<()> {
    let gateways = TwoGateways::start().await?;
    gateways.far.range(request::get("k")).await?;
    gateways.wan.set(Network::Blackhole);
    let put = gateways.near.put(request::put("k", "v")).await?;
    let at = expect::revision(put.header.as_ref())?;
    let session = gateways
        .far
        .with("meridian-min-revision", &at.to_string())?;
    ensure!(
        session.range(local("k")).await.is_err(),
        "the read returned a state older than the session"
    );
    // Reads without a session still succeed.
    gateways.far.range(local("k")).await?;
    gateways.wan.set(Network::Normal);
    eventually(TIMEOUT, "the session is served again", || {
        session.range(local("k"))
    })
    .await?;
    Ok(())
}
