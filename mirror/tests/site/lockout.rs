//! Clients that write to the etcds themselves, as users of the role that a site's lockout is about.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use meridian_home::cluster::{Cluster, Credentials};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::site::machine::Stage;
use meridian_mirror::site::{DIRECT_ROLE, Progress};

use super::{
    etcd::Etcd,
    faulty::{Fault, Faulty},
    world::{EU, TIMEOUT, US, World, commits, is_at, finish, try_put},
};

/// How often a level is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn user(name: &str) -> Credentials {
    Credentials {
        user: name.to_owned(),
        password: "secret".to_owned(),
    }
}

/// Authentication as an operator enables it, with `app`, a user of the role; a permission is left from
/// an earlier life.
pub(super) fn enable(etcd: &Etcd, root: &Credentials) {
    let named = |user: &str, password: &str| format!("{user}:{password}");
    let (name, app) = (root.user.as_str(), user("app"));
    etcd.etcdctl(&["role", "add", "root"]);
    etcd.etcdctl(&["user", "add", &named(name, &root.password)]);
    etcd.etcdctl(&["user", "grant-role", name, "root"]);
    etcd.etcdctl(&["role", "add", DIRECT_ROLE]);
    etcd.etcdctl(&["role", "grant-permission", DIRECT_ROLE, "readwrite", "a", "z"]);
    etcd.etcdctl(&["user", "add", &named("app", &app.password)]);
    etcd.etcdctl(&["user", "grant-role", "app", DIRECT_ROLE]);
    etcd.etcdctl(&["auth", "enable"]);
}

/// Two sites at work, and `app` at each of the two etcds.
async fn running() -> Option<(World, [Cluster; 2])> {
    let world = World::of(Some(user("root"))).await?;
    world.start(US);
    world.start(EU);
    world.leads(US).await;
    world.assert_parity(US).await;
    let direct = [US, EU].map(|at| world.as_user(at, user("app")));
    wait_locked(&world, EU).await;
    Some((world, direct))
}

/// What a direct client is told: the revision, or why not. A token is renewed once by itself.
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
async fn wait_locked(world: &World, at: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let role = world.sides[at].cluster.role(DIRECT_ROLE).await.unwrap();
        if role
            .as_ref()
            .is_some_and(|permissions| permissions.is_empty())
        {
            return;
        }
        assert!(Instant::now() < deadline, "{role:?}: {}", world.describe());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_done(outcome: &Progress) -> bool {
    matches!(outcome, Progress::Done { .. })
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_clients_can_write_only_at_the_home() {
    let Some((world, direct)) = running().await else {
        return;
    };
    assert_denied(&direct[EU]).await;
    for (from, to) in [(US, EU), (EU, US)] {
        write(&direct[from], "before").await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(write_until_stopped(direct[from].clone(), stop.clone()));
        let outcome = world.switchover(from, to).await;
        assert!(is_done(&outcome), "{outcome:?}");
        let base = Revision::new(world.leads(to).await.base);
        // At once: it is let in before the hub leads.
        let first = write(&direct[to], "after").await.unwrap();
        assert!(first > base, "{first}, {base}");
        assert_denied(&direct[from]).await;
        stop.store(true, Ordering::Release);
        let acked = writing.await.unwrap();
        assert!(!acked.is_empty());
        // Each that was acknowledged is in the new home, before it began.
        let there = commits(&world.sides[to].cluster, base).await;
        for at in acked {
            assert!(at < base, "{at}, {base}");
            let wrote = there.iter().find(|(revision, _)| *revision == at);
            let (_, records) = wrote.unwrap();
            assert!(records[0].key().starts_with(b"on-"), "{records:?}");
        }
        world.assert_parity(to).await;
    }
    let none = |at: usize| world.status(at).problem.is_none();
    world
        .eventually("no problem", || none(US) && none(EU))
        .await;
    world.stop().await;
}

/// Writes until it is stopped; the revisions that were acknowledged.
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
    let Some((world, direct)) = running().await else {
        return;
    };
    world.sides[EU].hub.hides_position.send_replace(true);
    write(&direct[US], "before").await.unwrap();
    let lines = world
        .site(US)
        .switchover("eu", false, Some(Duration::from_secs(4)));
    wait_locked(&world, US).await;
    assert_denied(&direct[US]).await;
    let (_, outcome) = finish(lines).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("the mirror of eu was at")),
        "{outcome:?}"
    );
    write(&direct[US], "after").await.unwrap();
    assert_denied(&direct[EU]).await;
    // One that is not even undone, because the hub has ended: the next one does it.
    let lines = world.site(US).switchover("eu", false, Some(TIMEOUT));
    wait_locked(&world, US).await;
    world.kill(US).await;
    drop(lines);
    assert_denied(&direct[US]).await;
    world.start(US);
    world.leads(US).await;
    write(&direct[US], "later").await.unwrap();
    world.assert_parity(US).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_lockout_rolls_back() {
    let Some((world, _)) = running().await else {
        return;
    };
    let off = ["--user", "root:secret", "auth", "disable"];
    let in_flight = world.sides[US].hub.enter().unwrap();
    let lines = world.site(US).switchover("eu", false, Some(TIMEOUT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.sides[US].etcd.etcdctl(&off);
    drop(in_flight);
    let (_, outcome) = finish(lines).await;
    let is_reported = |why: &str| why.contains("authentication off");
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if is_reported(why)),
        "{outcome:?}"
    );
    world.leads(US).await;
    let reports = || world.status(US).problem.is_some_and(|why| is_reported(&why));
    world.eventually("the status says so", reports).await;
    // That it is undone is told before the record says so, too.
    let until = Instant::now() + TIMEOUT;
    let outcome = loop {
        let (_, outcome) = finish(world.site(US).switchover("eu", true, None)).await;
        let is_early = matches!(&outcome, Progress::Failed { why, .. } if why.contains("under way"));
        if !is_early || Instant::now() > until {
            break outcome;
        }
    };
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if is_reported(why)),
        "{outcome:?}"
    );
    world.write("goes", "on").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_with_unknown_outcome_rolls_back() {
    let Some(mut world) = World::of(Some(user("root"))).await else {
        return;
    };
    let us = &mut world.sides[US].cluster;
    let unanswered = Arc::new(LostGrantResponse(AtomicBool::new(true)));
    let home = Faulty(us.home().clone(), unanswered);
    *us = Cluster::new(Arc::new(home), Some(user("root")));
    world.start(US);
    world.start(EU);
    world.leads(US).await;
    world.wait_caught_up(US).await;
    let outcome = world.switchover(US, EU).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("may be given")),
        "{outcome:?}"
    );
    let direct = world.as_user(US, user("app"));
    write(&direct, "after").await.unwrap();
    world.stop().await;
}

/// The answer to the first permission that is given gets lost.
struct LostGrantResponse(AtomicBool);

impl Fault for LostGrantResponse {
    fn loses(&self, method: &str) -> bool {
        method == "AuthRoleGrantPermission" && self.0.swap(false, Ordering::AcqRel)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_to_a_site_without_authentication_is_refused() {
    let Some((world, _)) = running().await else {
        return;
    };
    let eu = &world.sides[EU].etcd;
    eu.etcdctl(&["--user", "root:secret", "auth", "disable"]);
    let is_reported = || world.site(EU).fitness().auth == Some(false);
    world.eventually("eu tells that it is off", is_reported).await;
    let outcome = world.switchover(US, EU).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("authentication off")),
        "{outcome:?}"
    );
    assert!(world.sides[US].hub.leads().is_some());
    world.stop().await;
}
