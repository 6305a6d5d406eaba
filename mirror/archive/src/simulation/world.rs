//! Archivers of one home, their faults, and the comparison of restores with the model.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use meridian_history::Past;
use meridian_home::cluster::Cluster;
use meridian_revlog::topology::Trust;
use meridian_runtime::{TaskGroup, simulation::Process};
use meridian_standby::bootstrap::Image;
use tokio::time::sleep;

use super::{
    bucket::Bucket,
    etcd::{Etcd, Keys},
    secs, set_clock, true_ms,
};
use crate::{
    Archive, ArchiveStatus, Archiver, Owner, Plan, Source, Store, Target,
    format::{log_name, parse_log_name},
    store::Result,
};

pub(super) struct Node {
    process: Arc<Process>,
    archiver: Arc<Archiver>,
    tasks: TaskGroup,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill();
    }
}

pub(super) struct World {
    pub(super) bucket: Bucket,
    pub(super) archive: Archive,
    pub(super) etcd: Arc<Etcd>,
    pub(super) owner: Option<Owner>,
    pub(super) retention: Duration,
    pub(super) nodes: Vec<Node>,
}

impl World {
    pub(super) async fn new(bucket: Bucket, restored_from: Option<u64>) -> Self {
        Self {
            archive: Archive::new(Store::new("bucket", Arc::new(bucket.clone()), Some(b"key"))),
            bucket,
            etcd: Etcd::start().await,
            owner: Some(Owner {
                id: fastrand::u64(..),
                restored_from,
            }),
            retention: secs(400),
            nodes: Vec::new(),
        }
    }

    /// Starts a node, or crashes and restarts it.
    pub(super) fn start(&mut self, name: &str) {
        self.nodes.retain(|node| node.process.name != name);
        let [for_state, for_position, for_users] = [(); 3].map(|()| self.etcd.clone());
        let source = Source {
            node: name.to_owned(),
            owner: self.owner.clone(),
            installation: Box::new(move || Some(for_state.model.lock().installation.clone())),
            log: self.etcd.clone(),
            home: Cluster::new(self.etcd.clone(), None),
            trust: Trust::insecure(),
            position: Box::new(move || for_position.model.lock().position),
            stamps: self.etcd.clone(),
            hub_users: Box::new(move || Box::pin(std::future::ready(Some(for_users.users())))),
        };
        let process = Process::new(name.to_owned(), Ipv4Addr::LOCALHOST.into());
        let tasks = TaskGroup::root(name);
        let archiver = process
            .enter(|| Archiver::start(self.archive.store.clone(), source, self.retention, &tasks));
        self.nodes.push(Node {
            process,
            archiver,
            tasks,
        });
    }

    pub(super) fn status(&self) -> ArchiveStatus {
        self.nodes[0].archiver.status()
    }

    pub(super) async fn work(&self, writes: usize) {
        for _ in 0..writes {
            self.etcd.write().await;
            sleep(Duration::from_millis(fastrand::u64(1..8_000))).await;
        }
    }

    /// Makes revisions that take about ten times as much space as an empty object, without a pause.
    pub(super) async fn burst(&self) {
        for _ in 0..1_000 {
            self.etcd.write().await;
        }
    }

    /// Returns an installation that was restored from the archive. Its revisions are higher, and it has no node yet.
    pub(super) async fn successor(&self) -> Self {
        let (plan, _) = self.restore(Target::Latest).await.unwrap();
        let next = Self::new(self.bucket.clone(), Some(plan.end)).await;
        while next.etcd.revision() < plan.revision + 20 {
            next.etcd.write().await;
        }
        next
    }

    /// Injects a random fault. `machine` is the one whose clock goes wrong.
    pub(super) async fn disturb(&mut self, machine: &'static str) {
        let name = fastrand::choice(self.bucket.names()).unwrap();
        let fault = fastrand::u8(..13);
        println!(
            "{}: fault {fault} at revision {}, {name}",
            true_ms(),
            self.etcd.revision()
        );
        match fault {
            0 => self.start(fastrand::choice(["a", "b"]).unwrap()),
            1 => {
                let process = &fastrand::choice(&self.nodes).unwrap().process;
                process.set_frozen(true);
                self.work(fastrand::usize(1..30)).await;
                process.set_frozen(false);
            }
            2 => {
                self.bucket.faults.lock().percent = fastrand::u8(5..=100);
                self.work(8).await;
                self.bucket.faults.lock().percent = 0;
            }
            3 => self.etcd.lose(self.work(4)).await,
            4 | 5 => set_clock(
                machine,
                fastrand::choice([0, 0, 30, -30, 3_600, -90_000_000]).unwrap(),
            ),
            6 => self.bucket.remove(&name).await,
            7 => self.bucket.overwrite(&name, "foreign").await,
            8 => {
                let end = self
                    .bucket
                    .names()
                    .iter()
                    .filter_map(|name| parse_log_name(name))
                    .map(|(_, last)| last)
                    .filter(|last| *last < 1 << 30)
                    .max();
                let number = end.unwrap_or(0) + fastrand::choice([1, 2, 1 << 30]).unwrap();
                self.bucket
                    .overwrite(&log_name(number, number), "foreign")
                    .await;
            }
            9 => {
                self.nodes.clear();
                self.work(20).await;
                if fastrand::bool() {
                    let revision = self.etcd.model.lock().position.revision;
                    self.etcd.cluster().compact(revision, false).await.unwrap();
                }
                self.start("a");
                self.start("b");
            }
            10 => {
                let mut drill = self.successor().await;
                drill.owner.take_if(|_| fastrand::bool());
                drill.start("a");
                drill.work(12).await;
                assert!(!drill.status().is_restorable, "a drill has the archive");
            }
            11 => {
                self.bucket.leave_free(fastrand::u64(..5_000));
                self.work(30).await;
                self.bucket.faults.lock().capacity = None;
            }
            _ => self.etcd.change_all_but_keys().await,
        }
    }

    /// Restores, and compares the keys with the model's.
    pub(super) async fn restore(&self, target: Target) -> Result<(Plan, Image)> {
        let (plan, image) = self.archive.restore(target, None, &|_, _| ()).await?;
        let fields = image.records.iter().map(|record| record.fields());
        let keys: Keys = fields
            .map(|record| {
                (
                    record.key.to_vec(),
                    (record.value.to_vec(), record.mod_revision.get()),
                )
            })
            .collect();
        assert_eq!(
            Some(&keys),
            self.etcd
                .model
                .lock()
                .revisions
                .get(&plan.revision)
                .map(|(_, keys)| keys),
            "wrong keys for {target:?}"
        );
        Ok((plan, image))
    }

    /// Returns whether `target` was restored. If so, it must be the revision at `time_ms`.
    pub(super) async fn restores_time(&self, target: Target, time_ms: u64) -> bool {
        let Ok((plan, _)) = self.restore(target).await else {
            return false;
        };
        let model = self.etcd.model.lock();
        let at = |time_ms| {
            model
                .revisions
                .iter()
                .rfind(|(_, (made_ms, _))| *made_ms <= time_ms)
                .map(|(revision, _)| *revision)
        };
        assert!(
            (at(time_ms - 10)..=at(time_ms + 10)).contains(&Some(plan.revision)),
            "wrong revision for {target:?}: {plan:?}, not {:?}",
            at(time_ms)
        );
        true
    }

    /// Gives the archive a minute to heal. Then it must have the home's state, and all that any status promises.
    pub(super) async fn check(&self) {
        sleep(secs(60)).await;
        let (plan, image) = self
            .restore(Target::Latest)
            .await
            .expect("the archive has not healed");
        let model = self.etcd.model.lock().clone();
        assert_eq!(plan.revision, self.etcd.revision(), "{:?}", self.status());
        assert_eq!(plan.owner, self.owner.as_ref().map(|owner| owner.id));
        assert_eq!(plan.installation.as_deref(), Some(&*model.installation));
        assert!(!format!("{plan:?}").contains("secret"));
        assert_eq!(image.leases, model.leases);
        assert_eq!(image.users, model.users);
        for node in &self.nodes {
            let status = node.archiver.status();
            assert!(
                node.tasks.failure().is_none() && status.is_restorable,
                "{status:?}"
            );
            assert!(!status.describe_test().contains("differ"), "{status:?}");
            for window in &status.windows {
                for revision in [
                    window.first,
                    fastrand::i64(window.first..=window.last),
                    window.last,
                ] {
                    let restored = self
                        .restore(Target::Revision(revision))
                        .await
                        .map(|(plan, _)| plan.revision);
                    // The oldest revisions can expire between two listings.
                    let oldest = self.archive.reach().await.unwrap()[0].first.get();
                    let has_expired = revision < oldest
                        && Duration::from_millis(true_ms() - model.revisions[&oldest].0)
                            > self.retention;
                    match restored {
                        Ok(found) => assert_eq!(found, revision),
                        Err(error) => assert!(has_expired, "{error}: {status:?}"),
                    }
                }
            }
        }
    }
}
