//! The lockout of clients that write to etcd directly.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use meridian_home::cluster::{Cluster, Credentials};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::site::Stage;
use meridian_mirror::site::{DIRECT_ROLE, Progress};

use super::{
    faulty::{Fault, Faulty},
    fixture::{EU, Fixture, Moves, TIMEOUT, US, commits, finish, is_at, try_put},
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn user(name: &str) -> Credentials {
    Credentials {
        user: name.to_owned(),
        password: "secret".to_owned(),
    }
}

/// Returns the sites, and a direct client of each cluster.
async fn running() -> (Fixture, [Cluster; 2]) {
    let fixture = Fixture::of(Some(user("root"))).await.started().await;
    let direct = [US, EU].map(|at| fixture.as_user(at, user("app")));
    wait_locked(&fixture, EU).await;
    (fixture, direct)
}

async fn write(direct: &Cluster, key: &str) -> Result<Revision, String> {
    let put = try_put(direct, key, "direct", LeaseId::NONE).await;
    put.map_err(|error| error.message)
}

async fn assert_denied(direct: &Cluster) {
    let reported = write(direct, "refused").await;
    assert!(
        matches!(&reported, Err(why) if why.contains("permission denied")),
        "{reported:?}"
    );
}

/// Waits until the role has no permission at a cluster.
async fn wait_locked(fixture: &Fixture, at: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let role = fixture.sides[at].cluster.role(DIRECT_ROLE).await.unwrap();
        if role
            .as_ref()
            .is_some_and(|permissions| permissions.is_empty())
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{role:?}: {}",
            fixture.describe()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_done(outcome: &Progress) -> bool {
    matches!(outcome, Progress::Done { .. })
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_clients_can_write_only_at_the_home() {
    let (fixture, direct) = running().await;
    assert_denied(&direct[EU]).await;
    for (from, to) in [(US, EU), (EU, US)] {
        write(&direct[from], "before").await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(write_until_stopped(direct[from].clone(), stop.clone()));
        let outcome = fixture.switchover(from, to).await;
        assert!(is_done(&outcome), "{outcome:?}");
        let base = Revision::new(fixture.leads(to).await.base);
        // No wait is needed: the role is unlocked before the hub leads.
        let first = write(&direct[to], "after").await.unwrap();
        assert!(first > base, "{first}, {base}");
        assert_denied(&direct[from]).await;
        stop.store(true, Ordering::Release);
        let acked = writing.await.unwrap();
        assert!(!acked.is_empty());
        // The new home has every acknowledged write.
        let there = commits(&fixture.sides[to].cluster, base).await;
        for at in acked {
            assert!(at < base, "{at}, {base}");
            let wrote = there.iter().find(|(revision, _)| *revision == at);
            let (_, records) = wrote.unwrap();
            assert!(records[0].key().starts_with(b"on-"), "{records:?}");
        }
        fixture.assert_parity(to).await;
    }
    let none = |at: usize| fixture.status(at).problem.is_none();
    fixture
        .eventually("no problem", || none(US) && none(EU))
        .await;
    fixture.stop().await;
}

/// Returns the acknowledged revisions.
async fn write_until_stopped(direct: Cluster, stop: Arc<AtomicBool>) -> Vec<Revision> {
    let mut acked = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            break;
        }
        if let Ok(at) = write(&direct, &format!("on-{number}")).await {
            acked.push(at);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    acked
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_unlocks_direct_clients() {
    let (fixture, direct) = running().await;
    fixture.sides[EU].hub.hides_position.send_replace(true);
    write(&direct[US], "before").await.unwrap();
    let lines = fixture
        .site(US)
        .switchover("eu", false, Some(Duration::from_secs(4)));
    wait_locked(&fixture, US).await;
    assert_denied(&direct[US]).await;
    let (_, outcome) = finish(lines).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("eu reached only")),
        "{outcome:?}"
    );
    write(&direct[US], "after").await.unwrap();
    assert_denied(&direct[EU]).await;
    // If the hub crashes during the pause, it unlocks after its restart.
    let lines = fixture.site(US).switchover("eu", false, Some(TIMEOUT));
    wait_locked(&fixture, US).await;
    fixture.kill(US).await;
    drop(lines);
    assert_denied(&direct[US]).await;
    fixture.start(US);
    fixture.leads(US).await;
    write(&direct[US], "later").await.unwrap();
    fixture.assert_parity(US).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_lockout_rolls_back() {
    let (fixture, _) = running().await;
    let off = ["--user", "root:secret", "auth", "disable"];
    let in_flight = fixture.sides[US].hub.enter().unwrap();
    let lines = fixture.site(US).switchover("eu", false, Some(TIMEOUT));
    fixture
        .eventually("the pause", || is_at(&fixture, US, Stage::Draining))
        .await;
    fixture.sides[US].etcd.etcdctl(&off).unwrap();
    drop(in_flight);
    let (_, outcome) = finish(lines).await;
    let is_reported = |why: &str| why.contains("authentication disabled");
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if is_reported(why)),
        "{outcome:?}"
    );
    fixture.leads(US).await;
    let reports = || {
        fixture
            .status(US)
            .problem
            .is_some_and(|why| is_reported(&why))
    };
    fixture
        .eventually("the status reports the problem", reports)
        .await;
    // The topology record may still be being written.
    let until = Instant::now() + TIMEOUT;
    let outcome = loop {
        let (_, outcome) = finish(fixture.site(US).switchover("eu", true, None)).await;
        let is_early =
            matches!(&outcome, Progress::Failed { why, .. } if why.contains("in progress"));
        if !is_early || Instant::now() > until {
            break outcome;
        }
    };
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if is_reported(why)),
        "{outcome:?}"
    );
    fixture.write("goes", "on").await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_with_unknown_outcome_rolls_back() {
    let mut fixture = Fixture::of(Some(user("root"))).await;
    let us = &mut fixture.sides[US].cluster;
    let unanswered = Arc::new(LostGrantResponse(AtomicBool::new(true)));
    let home = Faulty(us.home().clone(), unanswered);
    *us = Cluster::new(Arc::new(home), Some(user("root")));
    fixture.start(US);
    fixture.start(EU);
    fixture.leads(US).await;
    fixture.wait_caught_up(US).await;
    let outcome = fixture.switchover(US, EU).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("unacknowledged grant")),
        "{outcome:?}"
    );
    let direct = fixture.as_user(US, user("app"));
    write(&direct, "after").await.unwrap();
    fixture.stop().await;
}

struct LostGrantResponse(AtomicBool);

impl Fault for LostGrantResponse {
    fn drops_response(&self, method: &str) -> bool {
        method == "AuthRoleGrantPermission" && self.0.swap(false, Ordering::AcqRel)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_to_a_site_without_authentication_is_refused() {
    let (fixture, _) = running().await;
    let eu = &fixture.sides[EU].etcd;
    eu.etcdctl(&["--user", "root:secret", "auth", "disable"])
        .unwrap();
    let is_reported = || fixture.site(EU).health().auth == Some(false);
    fixture.eventually("eu reports it", is_reported).await;
    let outcome = fixture.switchover(US, EU).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("authentication disabled")),
        "{outcome:?}"
    );
    assert!(fixture.sides[US].hub.leads().is_some());
    fixture.stop().await;
}
