//! The admin port of a witness. A witness has no links, so it reports only on itself.

use std::{future::ready, sync::Arc, time::Instant};

use anyhow::{Context, Result};
use futures_util::FutureExt;
use meridian_admin::{
    NodeStatus, Observation, Role, overview,
    server::{self, AdminServer, Documents, Routes},
};
use meridian_history::protocol::Line;
use meridian_installation::{Driver, Health};
use meridian_link::NodeName;
use meridian_relay::NodeDocument;
use meridian_runtime::{TaskGroup, telemetry::Metrics, unix_ms, unix_secs};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::mpsc};

use crate::{
    NodeSpec,
    config::node_name,
    host, listener,
    metrics::{describe_metrics, publish_health},
    status::{add_disk_speed, etcd_metrics, listed_machines},
};

/// The running admin port of a witness.
pub struct Witness {
    state: Arc<State>,
    admin: AdminServer,
}

struct State {
    name: NodeName,
    driver: Arc<Driver>,
    started: Instant,
    /// The fields of the status that are constant, or that background tasks refresh.
    stored: Mutex<NodeStatus>,
}

impl Witness {
    /// Opens the port.
    pub fn start(
        spec: &NodeSpec,
        driver: &Arc<Driver>,
        metrics: Metrics,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let port = listener::bind_admin(&spec.conf.admin)?;
        let access = listener::admin_access(spec)?;
        describe_metrics();
        metrics.start_upkeep(tasks);
        tasks.watch_threads("the witness");
        let state = Arc::new(State {
            name: node_name(&spec.conf),
            driver: driver.clone(),
            started: Instant::now(),
            stored: Mutex::new(NodeStatus {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                role: Role::Witness,
                admin_tls: spec.conf.admin.tls.is_some(),
                ..NodeStatus::default()
            }),
        });
        let admin = server::serve(port, access, state.routes(metrics, tasks.clone()))
            .context("cannot start the admin port")?;
        state.stored.lock().admin = admin.address();
        let checked = state.clone();
        let store = move |report| checked.stored.lock().host = report;
        tasks.spawn_until_stopped("host-checks", host::monitor(Arc::new(spec.clone()), store));
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            region = spec.conf.node.region,
            admin = admin.address().map(tracing::field::display),
            "witness started"
        );
        Ok(Self { state, admin })
    }

    /// Returns why `/readyz` fails, if it does.
    pub fn not_ready(&self) -> Option<String> {
        self.state.not_ready()
    }

    /// Closes the port.
    pub async fn stop(self) {
        if tokio::task::spawn_blocking(|| self.admin.stop())
            .await
            .is_err()
        {
            tracing::error!("the admin port did not stop");
        }
    }
}

impl State {
    fn not_ready(&self) -> Option<String> {
        self.driver.not_ready(Health::Good)
    }

    fn status(&self) -> NodeStatus {
        let mut status = self.stored.lock().clone();
        status.engine.node.clone_from(&self.name.name);
        status.engine.region.clone_from(&self.name.region);
        status.uptime_seconds = self.started.elapsed().as_secs();
        status.not_ready = self.not_ready();
        status.not_serving.clone_from(&status.not_ready);
        status.ready = status.not_ready.is_none();
        status.repairs = self.driver.problems();
        add_disk_speed(&mut status, &self.driver);
        status.host.time_ms = unix_ms();
        status.list_problems();
        status
    }

    fn documents(&self) -> Option<Documents> {
        let started = unix_ms();
        let own = NodeDocument {
            node: self.name.clone(),
            is_hub: false,
            document: Ok(serde_json::to_string(&self.status()).ok()?),
        };
        let mut observation = Observation {
            now_unix: unix_secs(),
            observer: self.name.to_string(),
            incomplete: Some("a witness has no links".to_owned()),
            machines: listed_machines(&self.driver.record()),
            ..Observation::default()
        };
        observation.add(vec![own], started..=unix_ms());
        Some(Documents {
            all: serde_json::to_vec(&observation).ok()?.into(),
            overview: serde_json::to_vec(&overview::assess(&observation))
                .ok()?
                .into(),
        })
    }

    fn routes(self: &Arc<Self>, metrics: Metrics, tasks: TaskGroup) -> Routes {
        let driver = self.driver.clone();
        let [probed, available, scraped, own, observer] = std::array::from_fn(|_| self.clone());
        Routes {
            key_names: Vec::new(),
            stall: Box::new(move || tasks.stall().or_else(|| driver.stall())),
            not_ready: Box::new(move || probed.not_ready()),
            not_serving: Box::new(|| Some("a witness serves no clients".to_owned())),
            not_available: Box::new(move || available.not_ready()),
            metrics: Box::new(metrics.with_collector(move || publish_health(&scraped.status()))),
            etcd_metrics: etcd_metrics(Some(self.driver.clone())),
            status: Box::new(move || own.status()),
            collect: Box::new(move || ready(observer.documents()).boxed()),
            actions: Vec::new(),
            keys: Arc::new(|_, _| {
                let (output, lines) = mpsc::channel(1);
                let why = "a witness has no keys. Use another machine".to_owned();
                let _ = output.try_send(Line::Failed {
                    why,
                    needs_login: false,
                });
                lines
            }),
            runtime: Handle::current(),
        }
    }
}
