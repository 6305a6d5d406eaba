//! Sessions and watches across gateways, restarts and broken links.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use meridian_gateway_zookeeper::client::Client;
use meridian_gateway_zookeeper::proto::{
    ClientRequest, ConnectRequest, Error, EventType, Stat, WatchLists,
};
use meridian_testkit::wait::{POLL_INTERVAL, TIMEOUT, eventually};
use meridian_tests::wan::{Conditions, Gate, TcpWan};

use crate::fixture::*;

fn event(kind: EventType, path: &str) -> (i32, String) {
    (kind as i32, path.to_owned())
}

#[tokio::test]
async fn session_moves_between_gateways_and_misses_no_event() -> Result<()> {
    let etcd = start_etcd().await?;
    let ((mut first, a), (_second, b)) = tokio::try_join!(
        start_gateway(etcd.endpoint(0), ""),
        start_gateway(etcd.endpoint(0), "")
    )?;
    for _ in 0..20 {
        run(&mut connect(a).await?, &[watch("/"), sync()]).await?;
    }
    assert_eq!(
        first.connect()?.revision().await?,
        1,
        "opening a session writes nothing"
    );

    let mut client = connect(a).await?;
    run(
        &mut client,
        &[create("/lock", EPHEMERAL), create("/dir", PERSISTENT)],
    )
    .await?;
    first.restart()?;
    let mut other = connect(b).await?;
    run(
        &mut other,
        &[
            create("/brief", PERSISTENT),
            delete("/brief"),
            create("/dir/x", PERSISTENT),
        ],
    )
    .await?;

    let mut moved = open(b, &client.session, false).await?;
    let lists = WatchLists {
        last_zxid: client.session.last_zxid,
        exists: vec!["/brief".to_owned()],
        ..WatchLists::default()
    };
    run(
        &mut moved,
        &[ClientRequest::SetWatches2 {
            lists,
            persistent: Vec::new(),
            recursive: vec!["/dir".to_owned()],
        }],
    )
    .await?;
    assert_eq!(
        moved.events,
        [
            event(EventType::Created, "/brief"),
            event(EventType::Created, "/dir/x")
        ]
    );

    let thief = ConnectRequest {
        password: vec![7; 16].into(),
        ..moved.session.clone()
    };
    assert_eq!(open(a, &thief, false).await?.session.timeout_ms, 0);
    let mut back = open(a, &moved.session, false).await?;
    assert!(
        run(&mut moved, &[delete("/lock")]).await.is_err(),
        "the previous connection can still write"
    );
    assert_eq!(
        back.call(watch("/lock"))
            .await?
            .parse::<Stat>()?
            .ephemeral_owner,
        client.session.session
    );

    let check = ClientRequest::CheckWatches {
        path: "/lock".to_owned(),
        kind: 2,
    };
    assert_eq!(
        code(&mut other, check.clone()).await?,
        Error::NoWatcher as i32
    );
    run(&mut other, &[watch("/lock"), check]).await?;
    run(&mut back, &[ClientRequest::CloseSession]).await?;
    assert_eq!(
        other.next_event().await?,
        event(EventType::Deleted, "/lock")
    );
    assert_eq!(open(b, &client.session, false).await?.session.timeout_ms, 0);
    Ok(())
}

#[tokio::test]
async fn ended_session_without_ephemeral_nodes_resumes_on_no_gateway() -> Result<()> {
    let etcd = start_etcd().await?;
    let ((_first, a), (_second, b)) = tokio::try_join!(
        start_gateway(etcd.endpoint(0), ""),
        start_gateway(etcd.endpoint(0), "")
    )?;
    let mut closed = connect(a).await?;
    let mut idle = connect(a).await?;
    let expired = open(a, &new_session(1000), false).await?;
    run(&mut closed, &[ClientRequest::CloseSession]).await?;
    assert_eq!(open(b, &closed.session, false).await?.session.timeout_ms, 0);
    let prefix = "meridian/v1/zookeeper/";
    let tombstone = format!("{prefix}closed/{:016x}", expired.session.session);
    eventually(TIMEOUT, "the silent session expires", || async {
        ensure!(
            !etcd
                .etcdctl(&["get", "--keys-only", &tombstone])?
                .trim()
                .is_empty()
        );
        Ok(())
    })
    .await?;
    assert_eq!(
        open(b, &expired.session, false).await?.session.timeout_ms,
        0
    );

    // What a purge leaves of the tombstone: a time after the session's start.
    let mut moved = open(b, &idle.session, false).await?;
    etcd.etcdctl(&["del", &tombstone])?;
    etcd.etcdctl(&["put", &format!("{prefix}purged"), "00000000"])?;
    run(&mut moved, &[sync()]).await?;
    assert_eq!(
        open(b, &expired.session, false).await?.session.timeout_ms,
        0
    );
    idle = open(b, &moved.session, false).await?;
    run(&mut idle, &[sync()]).await.map(drop)
}

#[tokio::test]
async fn silent_sessions_empty_containers_and_ttl_nodes_expire() -> Result<()> {
    let etcd = start_etcd().await?;
    let (_gateway, address) =
        start_gateway(etcd.endpoint(0), "container_check_interval = \"250ms\"").await?;
    let mut observer = connect(address).await?;
    let container = |path| ClientRequest::CreateContainer {
        node: node(path, 4),
    };
    let ttl = |path, ttl_ms| ClientRequest::CreateTtl {
        node: node(path, 5),
        ttl_ms,
    };
    run(
        &mut observer,
        &[
            container("/unused"),
            container("/locks"),
            ttl("/long", 600_000),
            ttl("/short", 100),
            watch("/locks"),
        ],
    )
    .await?;

    let reader = open(address, &new_session(2000), false).await?;
    let mut holder = open(address, &new_session(2000), false).await?;
    let last_contact = Instant::now();
    run(&mut holder, &[create("/locks/a", EPHEMERAL)]).await?;
    assert_eq!(
        observer.next_event().await?,
        event(EventType::Deleted, "/locks")
    );
    assert!(
        (2..8).contains(&last_contact.elapsed().as_secs()),
        "expired after {:?}",
        last_contact.elapsed()
    );
    let children = observer
        .call(ClientRequest::GetChildren {
            path: "/".to_owned(),
            watch: false,
        })
        .await?;
    assert_eq!(
        children.parse::<Vec<String>>()?,
        ["long", "unused", "zookeeper"]
    );
    for client in [reader, holder] {
        assert_eq!(
            open(address, &client.session, false)
                .await?
                .session
                .timeout_ms,
            0
        );
    }
    Ok(())
}

#[tokio::test]
async fn cut_off_gateway_keeps_only_read_only_clients_and_silences_a_lock_holder_before_it_expires()
-> Result<()> {
    let etcd = start_etcd().await?;
    let wan = TcpWan::start(etcd.address(0)).await?;
    let ((_near, near), (_far, far)) = tokio::try_join!(
        start_gateway(etcd.endpoint(0), ""),
        start_gateway(wan.endpoint(), "")
    )?;
    let mut waiter = connect(near).await?;
    let mut strict = connect(far).await?;
    let mut reader = open(far, &new_session(40_000), true).await?;
    let mut holder = open(far, &new_session(3000), true).await?;
    run(&mut holder, &[create("/lock", EPHEMERAL)]).await?;
    for client in [&mut waiter, &mut reader] {
        run(client, &[sync(), watch("/lock")]).await?;
    }

    wan.set(Conditions::default().with_gate(Gate::Cut));
    let cut = Instant::now();
    let last_reply = async {
        let mut last_reply = Instant::now();
        let mut pings = tokio::time::interval(POLL_INTERVAL);
        let deadline = last_reply + TIMEOUT;
        while last_reply < deadline && holder.call(ClientRequest::Ping).await.is_ok() {
            last_reply = Instant::now();
            pings.tick().await;
        }
        last_reply
    };
    let (last_reply, released) = tokio::join!(last_reply, async {
        waiter.next_event().await.map(|_| Instant::now())
    });
    // Two thirds of the timeout, less a margin for scheduling.
    let silence = released?.saturating_duration_since(last_reply);
    assert!(
        silence > Duration::from_millis(1700),
        "the holder got a reply {silence:?} before it lost the lock"
    );

    // A client that needs a current view is sent away, but not by an outage as short as a failover.
    let mut pings = tokio::time::interval(POLL_INTERVAL);
    while strict.call(ClientRequest::Ping).await.is_ok() {
        ensure!(cut.elapsed() < TIMEOUT, "the client is still connected");
        pings.tick().await;
    }
    ensure!(cut.elapsed() > Duration::from_secs(8));
    let stream = tokio::net::TcpStream::connect(far).await?;
    let refused = Client::connect(stream, strict.session.clone(), false).await;
    ensure!(refused.is_err());

    run(&mut reader, &[get("/lock")]).await?;
    let mut newcomer = open(far, &new_session(40_000), true).await?;
    assert!(newcomer.read_only);
    run(&mut newcomer, &[get("/lock")]).await?;
    assert_eq!(
        code(&mut newcomer, create("/x", PERSISTENT)).await?,
        Error::NotReadOnly as i32
    );
    assert_eq!(send_raw(far, b"isro").await?, b"ro");

    wan.set(Conditions::default());
    assert_eq!(
        reader.next_event().await?,
        event(EventType::Deleted, "/lock")
    );
    assert_eq!(
        open(far, &holder.session, false).await?.session.timeout_ms,
        0
    );
    run(
        &mut open(far, &newcomer.session, false).await?,
        &[create("/x", PERSISTENT)],
    )
    .await?;
    Ok(())
}

#[tokio::test]
async fn concurrent_sequential_creates_keep_each_clients_order_and_reach_etcd() -> Result<()> {
    let etcd = start_etcd().await?;
    let ((_first, a), (_second, b)) = tokio::try_join!(
        start_gateway(etcd.endpoint(0), ""),
        start_gateway(etcd.endpoint(0), "")
    )?;
    let clients = [a, b, a, b].map(async |address| {
        let responses = run(
            &mut connect(address).await?,
            &vec![create("/q", SEQUENTIAL); 2000],
        )
        .await?;
        let names = responses
            .iter()
            .map(|response| response.parse())
            .collect::<Result<Vec<String>, _>>()?;
        ensure!(names.is_sorted() && responses.is_sorted_by_key(|response| response.header.xid));
        Ok(names)
    });
    let mut names = try_join_all(clients).await?.concat();
    names.sort();
    assert!(
        names
            .into_iter()
            .eq((0..8000).map(|number| format!("/q{number:010}")))
    );
    eventually(TIMEOUT, "a checkpoint stores the last node", || async {
        let value = etcd.etcdctl(&[
            "get",
            "--print-value-only",
            "meridian/v1/zookeeper/data/q0000007999",
        ])?;
        ensure!(value.trim() == "value");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn pings_are_answered_while_a_write_waits_for_the_home() -> Result<()> {
    let etcd = start_etcd().await?;
    let (_gateway, address) = start_gateway(etcd.endpoint(0), "").await?;
    let mut client = connect(address).await?;
    etcd.pause(0)?;
    let requests = [
        frame((1, create("/x", PERSISTENT))),
        frame((-2, ClientRequest::Ping)),
    ]
    .concat();
    assert_eq!(client.exchange(&requests, 1).await?[0].header.xid, -2);
    etcd.resume(0)?;
    assert_eq!(client.exchange(&[], 1).await?[0].parse::<String>()?, "/x");
    Ok(())
}
