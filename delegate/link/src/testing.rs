//! Fixtures for the tests of this crate and of the crates that use it: a certificate authority, endpoints, a connected pair
//! of links, and log capture.

#![allow(
    missing_docs,
    clippy::new_without_default,
    clippy::unwrap_used,
    reason = "only tests use it"
)]

use std::{
    fs,
    io::Write,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use meridian_runtime::{TaskGroup, tls::pem};
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::{
    Congestion, Endpoint, Link, LinkConfig, StreamKind, WINDOW_BYTES, identity::member_line_of,
    name::NodeName,
};

pub const TIMEOUT: Duration = Duration::from_secs(40);

/// Waits until `condition` holds.
pub async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

pub fn stream_kinds() -> impl Iterator<Item = StreamKind> {
    (0..256).filter_map(|byte: i32| StreamKind::try_from(byte).ok())
}

pub fn node(region: &str, name: &str) -> NodeName {
    NodeName {
        region: region.to_owned(),
        name: name.to_owned(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CertKind {
    Hub,
    Member,
}

/// A certificate authority in a temporary directory.
pub struct Authority {
    dir: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("ca.crt"), issuer.pem()).unwrap();
        Self { dir, issuer }
    }

    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    pub fn issue(&self, name: &NodeName, kind: CertKind) -> LinkConfig {
        self.issue_with(name, kind, |_| {})
    }

    pub fn issue_expired(&self, name: &NodeName, kind: CertKind) -> LinkConfig {
        self.issue_with(name, kind, |params| {
            params.not_before = date_time_ymd(2023, 1, 1);
            params.not_after = date_time_ymd(2024, 1, 1);
        })
    }

    pub fn issue_with(
        &self,
        name: &NodeName,
        kind: CertKind,
        change: impl FnOnce(&mut CertificateParams),
    ) -> LinkConfig {
        let mut names = vec!["node.meridian.internal".to_owned()];
        if kind == CertKind::Hub {
            names.push("hub.meridian.internal".to_owned());
        }
        let mut params = CertificateParams::new(names).unwrap();
        let uri = format!("meridian://{name}");
        let uri = SanType::URI(uri.as_str().try_into().unwrap());
        params.subject_alt_names.push(uri);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let stem = format!("{}-{}", name.region, name.name);
        let write = |extension: &str, text: String| -> PathBuf {
            let path = self.dir.path().join(format!("{stem}.{extension}"));
            fs::write(&path, text).unwrap();
            path
        };
        LinkConfig {
            members: None,
            ca: write("ca.crt", self.pem()),
            cert: write("crt", certificate.pem()),
            key: write("key", key.serialize_pem()),
            window_bytes: WINDOW_BYTES,
            congestion: Congestion::default(),
            failure_grace: std::time::Duration::ZERO,
            router: Default::default(),
        }
    }
}

/// Returns the line of [`LinkConfig::members`] that admits the node of `config`.
pub fn member_line_for(config: &LinkConfig) -> String {
    member_line_of(&pem::certificates(&config.cert).unwrap()[0]).unwrap()
}

pub struct TestEndpoint {
    pub endpoint: Arc<Endpoint>,
    pub address: String,
    pub tasks: TaskGroup,
}

impl TestEndpoint {
    pub fn open(config: &LinkConfig, me: &NodeName) -> Self {
        let tasks = TaskGroup::root(me.name.clone());
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let endpoint = Endpoint::open(Some(listen), config, me, &tasks).unwrap();
        let address = endpoint.local_addr().to_string();
        Self {
            endpoint: Arc::new(endpoint),
            address,
            tasks,
        }
    }

    pub async fn accept(&self) -> Link {
        let accepted = tokio::time::timeout(TIMEOUT, self.endpoint.accept()).await;
        accepted.expect("a peer connects").unwrap()
    }
}

pub struct LinkPair {
    pub authority: Authority,
    pub hub: TestEndpoint,
    pub node: TestEndpoint,
    /// The node's end.
    pub link: Link,
    /// The hub's end.
    pub accepted: Link,
}

impl LinkPair {
    pub async fn new() -> Self {
        Self::with_window(WINDOW_BYTES).await
    }

    pub async fn with_window(window_bytes: u64) -> Self {
        let authority = Authority::new();
        let hub_name = node("us", "hub-1");
        let node_name = node("eu", "gw-1");
        let config = |config: LinkConfig| LinkConfig {
            window_bytes,
            ..config
        };
        let hub = config(authority.issue(&hub_name, CertKind::Hub));
        let member = config(authority.issue(&node_name, CertKind::Member));
        let hub = TestEndpoint::open(&hub, &hub_name);
        let member = TestEndpoint::open(&member, &node_name);
        let link = member.endpoint.connect_hub(&hub.address).await.unwrap();
        let accepted = hub.accept().await;
        Self {
            authority,
            hub,
            node: member,
            link,
            accepted,
        }
    }
}

/// Captures this thread's warnings and errors while the guard exists.
#[derive(Clone, Default)]
pub struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    pub fn begin() -> (Self, tracing::subscriber::DefaultGuard) {
        let logged = Self::default();
        let writer = logged.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::WARN)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        (logged, tracing::subscriber::set_default(subscriber))
    }

    /// Returns and clears the captured lines.
    pub fn text(&self) -> String {
        String::from_utf8(std::mem::take(&mut self.0.lock())).unwrap()
    }
}

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns seeded random bytes.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}

/// Calls `test` on `rounds` random mutations of `seeds`.
pub fn mutate(seeds: &[Vec<u8>], rounds: u64, mut test: impl FnMut(&[u8])) {
    let mut random = fastrand::Rng::with_seed(3);
    for _ in 0..rounds {
        let mut bytes = seeds[random.usize(..seeds.len())].clone();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..=bytes.len());
            match random.u8(..6) {
                0 if at < bytes.len() => bytes[at] ^= 1 << random.u8(..8),
                1 => bytes.truncate(at),
                2 => bytes.insert(at, random.u8(..)),
                3 if at < bytes.len() => {
                    bytes[at] = *random.choice(&[0, 0x7f, 0x80, 0xff]).unwrap()
                }
                4 => {
                    let donor = &seeds[random.usize(..seeds.len())];
                    let from = random.usize(..=donor.len());
                    bytes.truncate(at);
                    bytes.extend_from_slice(&donor[from..]);
                }
                _ => bytes.splice(at..at, [0xff; 9]).for_each(drop),
            }
        }
        test(&bytes);
    }
}
