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
use meridian_mirror::site::{DIRECT, Progress};

use super::{
    etcd::Etcd,
    faulty::{Fault, Faulty},
    world::{EU, LIMIT, US, World, commits, is_at, last, try_put},
};

/// How often a level is looked at.
const LOOK: Duration = Duration::from_millis(5);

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
    etcd.etcdctl(&["role", "add", DIRECT]);
    etcd.etcdctl(&["role", "grant-permission", DIRECT, "readwrite", "a", "z"]);
    etcd.etcdctl(&["user", "add", &named("app", &app.password)]);
    etcd.etcdctl(&["user", "grant-role", "app", DIRECT]);
    etcd.etcdctl(&["auth", "enable"]);
}

/// Two sites at work, and `app` at each of the two etcds.
async fn running() -> Option<(World, [Cluster; 2])> {
    let world = World::of(Some(user("root"))).await?;
    world.start(US);
    world.start(EU);
    world.leads(US).await;
    world.level(US).await;
    let direct = [US, EU].map(|at| world.as_user(at, user("app")));
    is_shut(&world, EU).await;
    Some((world, direct))
}

/// What a direct client is told: the revision, or why not. A token is renewed once by itself.
async fn write(direct: &Cluster, key: &str) -> Result<Revision, String> {
    let put = try_put(direct, key, "direct", LeaseId::NONE).await;
    put.map_err(|error| error.message)
}

async fn is_refused(direct: &Cluster) {
    let told = write(direct, "refused").await;
    assert!(
        matches!(&told, Err(why) if why.contains("permission denied")),
        "{told:?}"
    );
}

/// Waits until the role has no permission at a cluster.
async fn is_shut(world: &World, at: usize) {
    let deadline = Instant::now() + LIMIT;
    loop {
        let role = world.sides[at].cluster.role(DIRECT).await.unwrap();
        if role
            .as_ref()
            .is_some_and(|permissions| permissions.is_empty())
        {
            return;
        }
        assert!(Instant::now() < deadline, "{role:?}: {}", world.told());
        tokio::time::sleep(LOOK).await;
    }
}

fn is_done(ended: &Progress) -> bool {
    matches!(ended, Progress::Done { .. })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_client_writes_where_the_home_is_and_nowhere_else() {
    let Some((world, direct)) = running().await else {
        return;
    };
    is_refused(&direct[EU]).await;
    for (from, to) in [(US, EU), (EU, US)] {
        write(&direct[from], "before").await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(on_and_on(direct[from].clone(), stop.clone()));
        let ended = world.switchover(from, to).await;
        assert!(is_done(&ended), "{ended:?}");
        let base = Revision::new(world.leads(to).await.base);
        // At once: it is let in before the hub leads.
        let first = write(&direct[to], "after").await.unwrap();
        assert!(first > base, "{first}, {base}");
        is_refused(&direct[from]).await;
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
        world.level(to).await;
    }
    let none = |at: usize| world.status(at).problem.is_none();
    world
        .eventually("no problem", || none(US) && none(EU))
        .await;
    world.stop().await;
}

/// Writes until it is stopped; the revisions that were acknowledged.
async fn on_and_on(direct: Cluster, stop: Arc<AtomicBool>) -> Vec<Revision> {
    let mut acked = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            break;
        }
        if let Ok(at) = write(&direct, &format!("on-{number}")).await {
            acked.push(at);
        }
        tokio::time::sleep(LOOK).await;
    }
    acked
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_that_is_undone_lets_direct_clients_in_again() {
    let Some((world, direct)) = running().await else {
        return;
    };
    world.sides[EU].hub.is_deaf.send_replace(true);
    write(&direct[US], "before").await.unwrap();
    let lines = world
        .site(US)
        .switchover("eu", false, Some(Duration::from_secs(4)));
    is_shut(&world, US).await;
    is_refused(&direct[US]).await;
    let (_, ended) = last(lines).await;
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if why.contains("the mirror of eu was at")),
        "{ended:?}"
    );
    write(&direct[US], "after").await.unwrap();
    is_refused(&direct[EU]).await;
    // One that is not even undone, because the hub has ended: the next one does it.
    let lines = world.site(US).switchover("eu", false, Some(LIMIT));
    is_shut(&world, US).await;
    world.kill(US).await;
    drop(lines);
    is_refused(&direct[US]).await;
    world.start(US);
    world.leads(US).await;
    write(&direct[US], "later").await.unwrap();
    world.level(US).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_that_cannot_lock_them_out_is_undone_and_says_why() {
    let Some((world, _)) = running().await else {
        return;
    };
    let off = ["--user", "root:secret", "auth", "disable"];
    let under_way = world.sides[US].hub.enter().unwrap();
    let lines = world.site(US).switchover("eu", false, Some(LIMIT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.sides[US].etcd.etcdctl(&off);
    drop(under_way);
    let (_, ended) = last(lines).await;
    let is_told = |why: &str| why.contains("authentication off");
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if is_told(why)),
        "{ended:?}"
    );
    world.leads(US).await;
    let tells = || world.status(US).problem.is_some_and(|why| is_told(&why));
    world.eventually("the status says so", tells).await;
    // That it is undone is told before the record says so, too.
    let until = Instant::now() + LIMIT;
    let ended = loop {
        let (_, ended) = last(world.site(US).switchover("eu", true, None)).await;
        let is_early = matches!(&ended, Progress::Failed { why, .. } if why.contains("under way"));
        if !is_early || Instant::now() > until {
            break ended;
        }
    };
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if is_told(why)),
        "{ended:?}"
    );
    world.write("goes", "on").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permission_that_may_be_given_yet_undoes_a_switchover() {
    let Some(mut world) = World::of(Some(user("root"))).await else {
        return;
    };
    let us = &mut world.sides[US].cluster;
    let unanswered = Arc::new(Unanswered(AtomicBool::new(true)));
    let home = Faulty(us.home().clone(), unanswered);
    *us = Cluster::new(Arc::new(home), Some(user("root")));
    world.start(US);
    world.start(EU);
    world.leads(US).await;
    world.level_soon(US).await;
    let ended = world.switchover(US, EU).await;
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if why.contains("may be given")),
        "{ended:?}"
    );
    let direct = world.as_user(US, user("app"));
    write(&direct, "after").await.unwrap();
    world.stop().await;
}

/// The answer to the first permission that is given gets lost.
struct Unanswered(AtomicBool);

impl Fault for Unanswered {
    fn loses(&self, method: &str) -> bool {
        method == "AuthRoleGrantPermission" && self.0.swap(false, Ordering::AcqRel)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_with_authentication_does_not_go_where_it_is_off() {
    let Some((world, _)) = running().await else {
        return;
    };
    let eu = &world.sides[EU].etcd;
    eu.etcdctl(&["--user", "root:secret", "auth", "disable"]);
    let is_told = || world.site(EU).fitness().auth == Some(false);
    world.eventually("eu tells that it is off", is_told).await;
    let ended = world.switchover(US, EU).await;
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if why.contains("authentication off")),
        "{ended:?}"
    );
    assert!(world.sides[US].hub.leads().is_some());
    world.stop().await;
}
