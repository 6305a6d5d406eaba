//! Runs a simulated machine: its `init` or `join`, and then its node, with the parts connected as the binary connects them.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use anyhow::{Result, bail};
use meridian_conf::Inherited;
use meridian_macros::async_trait;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{
    secs,
    state::{Env, Run, State},
};
use crate::{
    ClientCa, Directory, Driver, Health, HubRequest, Key, LocalNode, LocalRecord, Machine,
    PublicKey, Record, RecordFollower, Refusal, Reply, Role,
    etcd::MemberOptions,
    hub::Hub,
    protocol::{CONNECT_TIMEOUT, Caller, HubAddress, Network},
    server::{Responder, Server},
    settings::progress::MachineReport,
};

impl Run {
    /// Runs `work` in the node's process. The result is an error if the process crashes first.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        self.process.enter(|| {
            self.tasks
                .spawn("work", async { _ = sender.send(work.await) })
        });
        result
    }
}

impl Env {
    /// Sets the machine up if necessary, and runs its node until the machine is removed. `boot` is one moment on both the
    /// virtual clock and the wall clock.
    pub(super) async fn run_node(self, boot: (Instant, i64), tasks: TaskGroup) -> Result<()> {
        let dir = self.directory();
        if !dir.has(Directory::CONFIG) {
            self.set_up(&dir).await?;
        }
        let env = Arc::new(self.clone());
        let machine = env.clone();
        let clock = move || {
            boot.1
                + boot.0.elapsed().as_millis() as i64
                + machine.state.lock().hosts[machine.host].clock_error_ms
        };
        let local = LocalRecord::open_with(dir, env.clone(), Box::new(clock)).await?;
        local
            .dir
            .store_settings(&local.dir.settings_with_secrets(&local.me)?)?;
        let record = local.get();
        let driver = Driver::start_with(
            local.clone(),
            MemberOptions::default(),
            env.clone(),
            env.clone(),
            tasks.child("etcd"),
        )?;
        if local.me.role == Role::Site {
            let mut hub: Arc<dyn Hub> = env;
            if self.lock()?.data.is_some() {
                hub = self.start_site(&record, &tasks).await?;
            }
            hub.observe_epoch(record.recovery_epoch());
            driver.attach_hub(hub);
            self.lock()?.run(self.host).hub = Some(record);
        }
        driver.open_editor(Arc::new(AnySettings));
        driver.exchange.publish(MachineReport::default());
        self.lock()?.run(self.host).driver = Some(driver.clone());
        driver.run(Box::new(self.clone()), &tasks).await?;
        self.lock()?.run(self.host).hub = None;
        driver.stop().await;
        Ok(())
    }

    pub(super) fn directory(&self) -> Directory {
        Directory::on(Arc::new(self.clone()), "/node".into())
    }

    pub(super) fn machine(&self) -> Machine {
        self.state.lock().hosts[self.host].machine.clone()
    }

    async fn set_up(&self, dir: &Directory) -> Result<()> {
        if !dir.has(Directory::CA_KEY) {
            dir.write(Directory::CA_KEY, Key::generate()?.to_pem())?;
        }
        let client_ca = dir.key(Directory::CA_KEY)?.client_ca()?;
        let mut machine = self.machine();
        let secret = self.lock()?.hosts[self.host].secret.clone();
        if let Some(secret) = secret {
            let caller = Caller {
                key: &dir.key(Directory::NODE_KEY)?,
                // Any key will do, because the simulated network does not check the root.
                root: &machine.key.clone(),
            };
            let hubs = self.lock()?.hub_addresses();
            let request = HubRequest::Join {
                secret: secret.clone(),
                format: Record::FORMAT,
                machine,
                client_ca,
            };
            dir.install(self.call_any(caller, &hubs, &request, secs(3_600)).await?)?;
            dir.keep_token(&secret)?;
        } else {
            machine.state.has_started = true;
            machine.state.founds_site = true;
            dir.create(Record {
                first: machine.region.clone(),
                client_cas: vec![ClientCa::new(Some(machine.key.clone()), client_ca)],
                machines: vec![machine],
                ..Record::default()
            })?;
        }
        dir.write(Directory::CONFIG, "")
    }
}

impl State {
    /// Lets `hub` handle a request that has come from `from`. Returns `None` if the request does not arrive.
    pub(super) fn serve(
        &self,
        from: usize,
        key: PublicKey,
        hub: usize,
        request: HubRequest,
    ) -> Option<oneshot::Receiver<Result<Reply, Refusal>>> {
        let run = self.hosts[hub]
            .run
            .as_ref()
            .filter(|run| run.hub.is_some())?;
        let server = Server {
            machine: run.driver.as_ref()?.as_hub().ok()?,
            password_file: None,
        };
        let is_reachable = self.hosts[from].side == self.hosts[hub].side;
        if !is_reachable {
            return None;
        }
        Some(run.spawn(async move { server.respond(&key, Some(ip_address(from)), request).await }))
    }

    fn hub_addresses(&self) -> Vec<HubAddress> {
        let hubs = self
            .hosts
            .iter()
            .map(|host| &host.machine)
            .filter(|machine| machine.role == Role::Site);
        hubs.map(|hub| (hub.address(hub.port), None)).collect()
    }
}

#[async_trait]
impl Network for Env {
    async fn call(
        &self,
        caller: Caller<'_>,
        (address, _): &HubAddress,
        request: &HubRequest,
    ) -> Result<Reply, Refusal> {
        let lie = self
            .lock()
            .ok()
            .and_then(|state| state.lie(self.host, address, request));
        if let Some(lie) = lie {
            sleep(secs(1)).await;
            return lie;
        }
        let response = self.lock().ok().and_then(|state| {
            let hub = state.resolve(self.host, address)?;
            state.serve(self.host, caller.key.public(), hub, request.clone())
        });
        if let Some(response) = response
            && let Ok(reply) = response.await
        {
            sleep(secs(1).mul_f64(fastrand::f64() / 5.0)).await;
            if self.state.lock().resolve(self.host, address).is_some() {
                return reply;
            }
        }
        sleep(CONNECT_TIMEOUT).await;
        Err(Refusal::Unavailable(format!("{address} does not respond")))
    }

    async fn resolve(&self, name: &str) -> Vec<IpAddr> {
        if name == BALANCER_NAME {
            return vec![BALANCER_IP.into()];
        }
        let state = self.state.lock();
        let host = state
            .hosts
            .iter()
            .position(|host| *host.machine.host == *name);
        host.map(ip_address).into_iter().collect()
    }

    /// No machine refuses a connection, because a simulated machine whose node does not run is switched off.
    async fn refuses(&self, _: &str) -> bool {
        false
    }
}

/// A load balancer that only DNS knows.
pub(super) const BALANCER_NAME: &str = "balancer.example.org";
pub(super) const BALANCER_IP: [u8; 4] = [10, 1, 0, 9];

pub(super) fn ip_address(host: usize) -> IpAddr {
    [192, 0, 2, u8::try_from(host).unwrap()].into()
}

/// A node that exchanges settings, but does not run with them. The tests of `rollout::plan` simulate how settings are applied.
struct AnySettings;

#[async_trait]
impl LocalNode for AnySettings {
    async fn check(&self, _: Inherited, _: bool) -> Result<()> {
        Ok(())
    }

    async fn probe_bucket(&self, _: &meridian_site::BucketAddress) -> Result<()> {
        Ok(())
    }

    fn reload(&self) -> Result<()> {
        Ok(())
    }

    fn overrides(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn health(&self) -> Health {
        Health::Good
    }

    async fn has_valid_password(&self) -> Option<bool> {
        None
    }

    async fn switch_over(&self, _: &str) -> Result<()> {
        bail!("only a rollout asks for that")
    }
}

#[async_trait]
impl RecordFollower for Env {
    async fn apply(&mut self, record: &Record) -> Result<()> {
        assert!(
            !record.uses_arbiter_cluster || record.arbiter().count() > 0,
            "the arbiter has no member"
        );
        let site = self.lock()?.run(self.host).site.clone();
        let old = self
            .lock()?
            .run(self.host)
            .hub
            .as_mut()
            .map(|old| std::mem::replace(old, Arc::new(record.clone())));
        if let Some((site, old)) = site.zip(old) {
            self.reconfigure_site(&site, &old, record).await?;
        }
        Ok(())
    }
}
