//! A Kubernetes control plane whose home is killed again and again. `cargo xtask suite kubernetes` runs it.
//!
//! An API server runs in each of the first two regions. The controller manager uses one and the scheduler the
//! other. All keep their default timeouts.

mod namespace;

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use http::{HeaderValue, Method, header::CONTENT_TYPE};
use meridian_runtime::{
    http_client::{HttpClient, secure},
    tls,
};
use meridian_tests::{
    campaign::env_number,
    installation::{Installation, Plan, REGIONS},
    pki::Authority,
    plain_http, ports,
    process::Process,
    wait::{TIMEOUT, eventually, poll, within},
};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::sleep};

const OBJECTS: &str = "/api/v1/namespaces/default";
const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const LEADERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [ResponseStarted, ResponseComplete]
rules: [{level: Metadata, verbs: [list, watch]}]";

/// Connections per API server that create the Events.
const LOADERS: usize = 16;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// How long each kill is observed at least. Longer than the 15 s after which a component loses its leadership.
const OBSERVATION: Duration = Duration::from_secs(20);

#[derive(Clone)]
struct Api {
    address: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
}

impl Api {
    async fn connect(&self) -> Result<HttpClient> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        Ok(HttpClient::new(secure(socket, "127.0.0.1", self.tls.clone()).await?).await?)
    }

    /// Keeps the connection in `open` unless the request fails.
    async fn send(
        &self,
        open: &mut Option<HttpClient>,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Bytes> {
        let mut client = match open.take() {
            Some(client) => client,
            None => self.connect().await?,
        };
        let mut request = plain_http::request(self.address, method, path, body.into())?;
        if request.method() == Method::PATCH {
            let kind = HeaderValue::from_static("application/merge-patch+json");
            request.headers_mut().insert(CONTENT_TYPE, kind);
        }
        let response = within(TIMEOUT, path, plain_http::send(&mut client, request)).await??;
        ensure!(response.status.is_success(), "{path}: {:?}", response.body);
        *open = Some(client);
        Ok(response.body)
    }

    async fn call(&self, method: Method, path: &str, body: String) -> Result<Bytes> {
        self.send(&mut None, method, path, body).await
    }

    async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.call(Method::GET, path, String::new()).await?,
        )?)
    }

    async fn list(&self, kind: &str) -> Result<Vec<Value>> {
        let mut items = Vec::new();
        let mut next = Some(String::new());
        while let Some(token) = next {
            let mut page = self
                .get(&format!("{OBJECTS}/{kind}?limit=400&continue={token}"))
                .await?;
            items.append(page["items"].as_array_mut().context("no items")?);
            next = page["metadata"]["continue"].as_str().map(str::to_owned);
        }
        Ok(items)
    }

    /// Creates an Event, which Kubernetes stores with a lease.
    async fn create_event(&self, open: &mut Option<HttpClient>, name: &str) -> Result<()> {
        let event = json!({
            "metadata": {"name": name}, "reason": "Test", "message": "x".repeat(200),
            "involvedObject": {"kind": "ConfigMap", "namespace": "default", "name": name},
        });
        self.send(
            open,
            Method::POST,
            &format!("{OBJECTS}/events"),
            event.to_string(),
        )
        .await
        .map(drop)
    }
}

struct ControlPlane {
    apis: Vec<Api>,
    processes: Vec<(String, Process)>,
    dir: PathBuf,
}

/// What a failover must not change.
#[derive(Debug, PartialEq)]
struct Invariants {
    leaders: Vec<(Value, Value)>,
    /// By API server.
    cache_initializations: Vec<f64>,
}

impl ControlPlane {
    async fn start(sites: &Installation) -> Result<Self> {
        let dir = sites.dir().to_owned();
        let authority = Authority::new(sites.dir(), "kubernetes-ca")?;
        let ca = authority.file();
        let identity = authority.issue_named("admin", 1)?;
        let login = tls::Identity {
            cert: identity.cert.clone(),
            key: identity.key.clone(),
        };
        let tls = tls::client_config(Some(&ca), Some(login))?.current();
        let [ca, cert, key] = [&ca, &identity.cert, &identity.key].map(|path| path.display());
        let mut this = Self {
            apis: Vec::new(),
            processes: Vec::new(),
            dir: dir.clone(),
        };
        fs::write(dir.join("audit.yaml"), AUDIT_POLICY)?;
        let dir = dir.display();
        let (root, client) = sites.credentials();
        let [etcd_ca, etcd_cert, etcd_key] =
            [&root, &client.cert, &client.key].map(|path| path.display());
        for (region, name) in REGIONS[..2].iter().enumerate() {
            let [address] = ports::free()?;
            let flags = format!(
                "--etcd-cafile={etcd_ca} --etcd-certfile={etcd_cert} --etcd-keyfile={etcd_key} \
                 --etcd-servers=https://{} --secure-port={} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
                 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16 --tls-cert-file={cert} \
                 --tls-private-key-file={key} --client-ca-file={ca} --service-account-issuer=https://test \
                 --service-account-key-file={cert} --service-account-signing-key-file={key} \
                 --audit-policy-file={dir}/audit.yaml --audit-log-path={dir}/audit-{name}.log",
                sites.gateways[region].client_address(),
                address.port(),
            );

            let api = Api {
                address,
                tls: tls.clone(),
            };
            let is_ready = || async {
                sleep(WRITE_INTERVAL).await;
                api.call(Method::GET, "/readyz", String::new())
                    .await
                    .map(drop)
            };
            this.spawn("kube-apiserver", name, &flags)?
                .wait_ready(is_ready)
                .await?;
            this.apis.push(api);
        }
        for (region, program) in LEADERS.iter().enumerate() {
            let file = format!("{dir}/{program}.yaml");
            let server = this.apis[region].address;
            let config = json!({
                "apiVersion": "v1", "kind": "Config", "current-context": "test",
                "clusters": [{"name": "test", "cluster": {"server": format!("https://{server}"), "certificate-authority": ca.to_string()}}],
                "users": [{"name": "test", "user": {"client-certificate": cert.to_string(), "client-key": key.to_string()}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            });
            fs::write(&file, config.to_string())?;
            this.spawn(
                program,
                REGIONS[region],
                &format!("--kubeconfig={file} --secure-port=0"),
            )?;
        }
        let node =
            json!({"metadata": {"name": "node"}, "status": {"allocatable": {"pods": "1000"}}});
        this.apis[0]
            .call(Method::POST, "/api/v1/nodes", node.to_string())
            .await?;
        let labels = json!({"app": "test"});
        let set = json!({"metadata": {"name": "test"}, "spec": {
            "replicas": 0, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {
                "containers": [{"name": "test", "image": "test"}], "tolerations": [{"operator": "Exists"}],
            }},
        }});
        this.apis[0]
            .call(Method::POST, REPLICA_SETS, set.to_string())
            .await?;
        eventually(START_TIMEOUT, "the controllers start", || this.schedule(1)).await?;
        Ok(this)
    }

    fn spawn(&mut self, program: &str, region: &str, flags: &str) -> Result<&mut Process> {
        let name = format!("{region}-{program}");
        let path = meridian_tests::release::tools_dir()
            .join("kubernetes/bin")
            .join(program);
        let log = self.dir.join(format!("{name}.log"));
        let process = Process::start(&name, &path, flags.split(' '), &[], &log)?;
        self.processes.push((name, process));
        Ok(&mut self.processes.last_mut().expect("it was just added").1)
    }

    /// Waits until the controller manager has created this many pods, and the scheduler has assigned them.
    async fn schedule(&self, pods: usize) -> Result<()> {
        let api = &self.apis[0];
        let path = format!("{REPLICA_SETS}/test");
        let scale = || {
            api.call(
                Method::PATCH,
                &path,
                json!({"spec": {"replicas": pods}}).to_string(),
            )
        };
        poll("the replica set is scaled", scale).await?;
        poll("the pods are scheduled", || async {
            let found = api.list("pods").await?;
            let scheduled = found
                .iter()
                .filter(|pod| pod["spec"]["nodeName"] == "node")
                .count();
            ensure!(scheduled == pods, "{scheduled} of {pods}");
            Ok(())
        })
        .await
    }

    /// Fails if a component has exited.
    async fn invariants(&mut self) -> Result<Invariants> {
        for (name, process) in &mut self.processes {
            ensure!(
                process.exit_status()?.is_none(),
                "{name} has exited:\n{}",
                process.log_tail()
            );
        }
        let mut leaders = Vec::new();
        let mut cache_initializations = Vec::new();
        for name in LEADERS {
            let lease = &self.apis[0].get(&format!("{LEASES}/{name}")).await?["spec"];
            leaders.push((
                lease["holderIdentity"].clone(),
                lease["acquireTime"].clone(),
            ));
        }
        for api in &self.apis {
            let page = api.call(Method::GET, "/metrics", String::new()).await?;
            let samples = str::from_utf8(&page)?
                .lines()
                .filter(|line| line.starts_with("apiserver_watch_cache_initializations_total"));
            let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            cache_initializations.push(
                values
                    .reduce(|a, b| a + b)
                    .context("no watch cache metric")?,
            );
        }
        Ok(Invariants {
            leaders,
            cache_initializations,
        })
    }

    /// Returns the requests with which informers have loaded all objects of a kind, by API server. Other lists
    /// have no resource version and no page size of 500.
    fn informer_lists(&self) -> Result<Vec<Vec<String>>> {
        let of_region = |region: &&str| {
            let log = fs::read_to_string(self.dir.join(format!("audit-{region}.log")))?;
            let entries = log
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let lists = entries.filter_map(|entry| {
                let uri = entry["requestURI"].as_str()?;
                let is_list = entry["verb"] == "list"
                    && (uri.contains("resourceVersion=") || uri.contains("limit=500"));
                if is_list || uri.contains("sendInitialEvents=true") {
                    Some(format!("{} {uri}", entry["userAgent"]))
                } else {
                    None
                }
            });
            Ok(lists.collect())
        };
        REGIONS[..2].iter().map(of_region).collect()
    }
}

/// The creation of a ConfigMap.
struct Write {
    region: usize,
    name: String,
    started: Instant,
    ended: Instant,
    is_acknowledged: bool,
}

/// Creates ConfigMaps and Events forever.
async fn write_constantly(api: Api, region: usize, writes: &Mutex<Vec<Write>>) {
    let mut open = None;
    let path = format!("{OBJECTS}/configmaps");
    for number in 0..u64::MAX {
        let name = format!("change-{region}-{number}");
        let started = Instant::now();
        let body = json!({"metadata": {"name": name}}).to_string();
        let is_acknowledged = api.send(&mut open, Method::POST, &path, body).await.is_ok();
        writes.lock().expect("no writer panics").push(Write {
            region,
            name: name.clone(),
            started,
            ended: Instant::now(),
            is_acknowledged,
        });
        let _ = api.create_event(&mut open, &name).await;
        sleep(WRITE_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kubernetes; run `cargo xtask suite kubernetes`"]
async fn control_plane_does_not_notice_failovers() -> Result<()> {
    let mut sites = Installation::start(&Plan::three_sites()?.managed().with_defaults()).await?;
    let result = run(&mut sites).await;
    sites.explain(result)
}

async fn run(sites: &mut Installation) -> Result<()> {
    let events: usize = env_number("MERIDIAN_EVENTS").context("MERIDIAN_EVENTS is not set")?;
    let kills: usize = env_number("MERIDIAN_KILLS").context("MERIDIAN_KILLS is not set")?;
    let mut plane = ControlPlane::start(sites).await?;
    let apis = plane.apis.clone();
    let started = Instant::now();
    let loaders = (0..LOADERS * 2).map(async |loader| {
        let mut open = None;
        for number in (loader..events).step_by(LOADERS * 2) {
            // The load can saturate a small machine, so that a request fails with an unknown outcome.
            let name = format!("event-{number}");
            let started = Instant::now();
            while let Err(error) = apis[loader % 2].create_event(&mut open, &name).await
                && !error.to_string().contains("AlreadyExists")
            {
                ensure!(started.elapsed() < TIMEOUT, error);
                sleep(WRITE_INTERVAL).await;
            }
        }
        anyhow::Ok(())
    });
    try_join_all(loaders).await?;
    println!("created {events} Events in {:.0?}", started.elapsed());

    let writes = Mutex::default();
    let writers = (0..2).map(|region| write_constantly(apis[region].clone(), region, &writes));
    tokio::select! {
        result = kill_homes(sites, &mut plane, kills, &writes) => result?,
        _ = join_all(writers) => unreachable!("the writers never end"),
    }

    let writes = writes.into_inner()?;
    let acknowledged: Vec<_> = writes
        .iter()
        .filter(|write| write.is_acknowledged)
        .collect();
    for api in &apis {
        let stored = api.list("configmaps").await?;
        let names: BTreeSet<_> = stored
            .iter()
            .filter_map(|map| map["metadata"]["name"].as_str())
            .collect();
        for Write { name, .. } in &acknowledged {
            ensure!(names.contains(&**name), "the ConfigMap {name} is lost");
        }
    }
    let stored = apis[0].list("events").await?;
    let names = stored
        .iter()
        .filter_map(|event| event["metadata"]["name"].as_str());
    let count = names.filter(|name| name.starts_with("event-")).count();
    ensure!(count == events, "{count} of {events} Events are left");
    println!(
        "\nNo component exited or lost its leadership, no watch cache was rebuilt, and no informer listed again.\n\
         All {events} Events and all {} acknowledged ConfigMaps exist.",
        acknowledged.len()
    );
    let expected = plane.invariants().await?;
    namespace::delete_and_restore(sites, &apis).await?;
    let found = plane.invariants().await?;
    ensure!(found == expected, "expected {expected:?}, found {found:?}");
    Ok(())
}

/// Prints the time line. All times count from the kill.
async fn kill_homes(
    sites: &mut Installation,
    plane: &mut ControlPlane,
    kills: usize,
    writes: &Mutex<Vec<Write>>,
) -> Result<()> {
    // Some informers start well after their component.
    sleep(OBSERVATION).await;
    let expected = plane.invariants().await?;
    let lists = plane.informer_lists()?;
    ensure!(
        lists.iter().all(|of_region| !of_region.is_empty()),
        "the audit log shows no informer"
    );
    let mut home = sites.settle().await?.home;
    println!(
        "\n| kill | home | first write in us | in eu | failed writes | new pod scheduled | old home is a standby |"
    );
    println!("|---|---|---|---|---|---|---|");
    for kill in 1..=kills {
        sites.hubs[home].process.kill();
        let killed = Instant::now();
        if let Err(error) = plane.schedule(kill + 1).await {
            // A component that has exited is the more useful error.
            return plane.invariants().await.and(Err(error));
        }
        let scheduled = killed.elapsed();
        sleep(OBSERVATION.saturating_sub(scheduled)).await;

        sites.repair()?;
        let former = std::mem::replace(&mut home, sites.settle().await?.home);
        {
            let writes = writes.lock().expect("no writer panics");
            let first = |region| {
                // The write that the kill has interrupted may have been acknowledged before it.
                let mut later = writes
                    .iter()
                    .filter(|write| write.region == region && write.started > killed);
                let write = later
                    .find(|write| write.is_acknowledged)
                    .context("no write has succeeded")?;
                anyhow::Ok(write.ended - killed)
            };
            let failed = writes
                .iter()
                .filter(|write| write.ended > killed && !write.is_acknowledged)
                .count();
            println!(
                "| {kill} | {} to {} | {:.1?} | {:.1?} | {failed} | {scheduled:.1?} | {:.0?} |",
                REGIONS[former],
                REGIONS[home],
                first(0)?,
                first(1)?,
                killed.elapsed(),
            );
        }
        let found = plane.invariants().await?;
        ensure!(found == expected, "expected {expected:?}, found {found:?}");
        for (before, after) in lists.iter().zip(plane.informer_lists()?) {
            let new = &after[before.len()..];
            ensure!(new.is_empty(), "informers have listed again: {new:#?}");
        }
    }
    Ok(())
}
