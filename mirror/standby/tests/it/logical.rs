//! The fixtures for the tests of logical mirrors, which copy selected prefixes into a cluster with its own revisions.
//!
//! The tests are in the submodules.

mod copy;
mod loops;
mod outages;
mod refusals;

use std::{collections::BTreeMap, time::Duration};

use meridian_keyspace::{Record, Revision};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Source, Standby,
    leases::LeaseKeeper,
    logical::{self, LogicalConfig, LogicalError, Rules},
    status::{Mode, State, StatusTracker},
};
use meridian_testkit::Release;

use crate::support::{TIMEOUT, TestCluster, eventually};

const HOLD: Duration = Duration::from_secs(3600);

struct Clusters {
    home: TestCluster,
    standby: TestCluster,
}

impl Clusters {
    async fn start(release: &'static Release, standby_members: usize) -> Self {
        let (home, standby) = tokio::join!(
            TestCluster::etcd(release),
            TestCluster::with_members(release, standby_members)
        );
        Self { home, standby }
    }

    fn embedded() -> Self {
        Self {
            home: TestCluster::embedded(),
            standby: TestCluster::embedded(),
        }
    }

    fn source(&self) -> Source {
        self.home.as_source()
    }

    fn target(&self) -> Standby {
        self.standby.as_standby()
    }

    fn config(&self, name: &str, rules: Rules) -> LogicalConfig {
        LogicalConfig::new(name, rules, HOLD)
    }

    fn mirror(&self, name: &str, rules: Rules) -> RunningMirror {
        self.mirror_with(self.config(name, rules))
    }

    fn mirror_with(&self, config: LogicalConfig) -> RunningMirror {
        RunningMirror::start(config, &self.home, &self.standby)
    }

    /// Waits for the mirror to catch up, then compares all keys.
    async fn assert_mirrored(&self, mirror: &RunningMirror, rules: &Rules, foreign_keys: &[&str]) {
        let at = self.home.revision().await;
        mirror.wait_for_revision(at).await;
        let map = |record: &Record| {
            let target = rules.target(record.key())?;
            let fields = record.fields();
            Some((target, (fields.value.to_vec(), fields.lease)))
        };
        let expected: BTreeMap<_, _> = self.home.all().await.iter().filter_map(map).collect();
        let actual = self.standby.all().await;
        let mut actual: BTreeMap<_, _> = actual
            .iter()
            .map(|r| {
                (
                    r.key().to_vec(),
                    (r.fields().value.to_vec(), r.fields().lease),
                )
            })
            .collect();
        for key in foreign_keys {
            assert!(actual.remove(key.as_bytes()).is_some(), "{key} is gone");
        }
        let name = mirror.tracker.status().name;
        let checkpoint = self.standby.checkpoint(&name).await.unwrap();
        assert_eq!(checkpoint.keys, expected.len() as i64);
        let missing: Vec<_> = expected
            .keys()
            .filter(|k| !actual.contains_key(*k))
            .collect();
        let extra: Vec<_> = actual
            .keys()
            .filter(|k| !expected.contains_key(*k))
            .collect();
        assert!(
            missing.is_empty() && extra.is_empty(),
            "{missing:?} {extra:?}"
        );
        assert!(actual == expected, "values or leases differ");
    }

    async fn stop(self) {
        self.home.stop().await;
        self.standby.stop().await;
    }
}

struct RunningMirror {
    tracker: StatusTracker,
    tasks: TaskGroup,
    running: tokio::task::JoinHandle<LogicalError>,
}

impl RunningMirror {
    fn start(config: LogicalConfig, home: &TestCluster, standby: &TestCluster) -> Self {
        let tracker = StatusTracker::new(config.name.clone(), Mode::Logical);
        let tasks = TaskGroup::root("mirror");
        let leases = LeaseKeeper::start(Some(&config.name), home, standby, HOLD, &tasks);
        let running = logical::run(
            config,
            home.as_source(),
            standby.as_standby(),
            leases,
            tracker.clone(),
        );
        Self {
            tracker,
            tasks,
            running: tokio::spawn(running),
        }
    }

    async fn wait_for_revision(&self, revision: Revision) {
        eventually("the mirror has caught up", async || {
            let status = self.tracker.status();
            assert!(!self.running.is_finished(), "it ended: {}", status.reason);
            status.state == State::Following && status.mirrored_revision >= revision.get()
        })
        .await;
    }

    async fn wait_for_state(&self, state: State) {
        eventually("the mirror has the expected state", async || {
            self.tracker.status().state == state
        })
        .await;
    }

    async fn wait_for_error(mut self) -> LogicalError {
        tokio::time::timeout(TIMEOUT, &mut self.running)
            .await
            .unwrap()
            .unwrap()
    }

    async fn kill(mut self) {
        self.running.abort();
        let _ = (&mut self.running).await;
        self.tasks.clone().stop(TIMEOUT).await;
    }
}

impl Drop for RunningMirror {
    fn drop(&mut self) {
        self.running.abort();
        self.tasks.token().cancel();
    }
}
