//! Targets that send their input to a complete gateway in this process, over loopback.
//!
//! This reaches each frontend's decoders and the handlers behind them.

use std::{
    cell::RefCell,
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use meridian_catalog::rtt::NoRttSource;
use meridian_embedded::EmbeddedHome;
use meridian_engine::{Engine, EngineConfig, Mode};
use meridian_etcd_api::{Method, etcdserverpb::PutRequest};
use meridian_frontend::{CatalogUse, Frontend, Protocol, Shared};
use meridian_gateway_consul::{
    Consul,
    dns::{Transport, Zone, ZoneConfig},
};
use meridian_gateway_etcd::Etcd;
use meridian_gateway_nacos::{Nacos, wire};
use meridian_home::{Call, Home};
use meridian_runtime::{TaskGroup, limits::Limiter};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use crate::first_line;

/// Watches, locks and blocking queries never finish, so every input is abandoned after this time.
const INPUT_TIMEOUT: Duration = Duration::from_millis(100);

/// The gateway is replaced after this many inputs, which bounds the data that they leave in it.
const INPUTS_PER_GATEWAY: u32 = 2_000;

const CONFIGURATION: &str = "
node = { name = 'gateway', region = 'us' }
home.endpoints = 'http://127.0.0.1:1'
gateway.etcd.listen = '127.0.0.1:0'
    gateway.nacos.listen = '127.0.0.1:0'
gateway.consul = { http = '127.0.0.1:0', discovery_max_stale = '10s', global_prefixes = 'global/' }";

type FuzzResult<T = ()> = Result<T, Box<dyn Error>>;

/// Raw bytes on the etcd port: HTTP/1.1, or HTTP/2 frames with HPACK.
pub(crate) fn etcd_connection(data: &[u8]) {
    run(async |gateway| {
        let mut stream = connect(gateway.etcd).await?;
        stream.write_all(data).await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut Vec::new()).await?;
        Ok(())
    });
}

/// A JSON route or gRPC path, a newline, and the request message.
pub(crate) fn etcd_request(data: &[u8]) {
    let (path, message) = first_line(data);
    run(async |gateway| {
        if path.starts_with(b"/v3/") {
            return http(gateway.etcd, &[b"POST ", path].concat(), message).await;
        }
        let request = http::Request::post([b"http://localhost", path].concat())
            .header("content-type", "application/grpc")
            .header("grpc-encoding", "gzip")
            .body(())?;
        let (mut client, connection) = h2::client::handshake(connect(gateway.etcd).await?).await?;
        let (response, mut body) = client.send_request(request, false)?;
        let compressed = [u8::from(message.starts_with(&[0x1f, 0x8b]))];
        let frame = [
            &compressed[..],
            &(message.len() as u32).to_be_bytes(),
            message,
        ];
        body.send_data(frame.concat().into(), true)?;
        tokio::select! {
            _ = async { response.await.ok()?.into_body().data().await } => {}
            _ = connection => {}
        }
        Ok(())
    });
}

/// A method and a URL, a newline, and the body.
pub(crate) fn consul_http(data: &[u8]) {
    let (line, body) = first_line(data);
    run(async |gateway| http(gateway.consul, line, body).await);
}

/// Like [`consul_http`].
pub(crate) fn nacos_http(data: &[u8]) {
    let (line, body) = first_line(data);
    run(async |gateway| http(gateway.nacos, line, body).await);
}

/// The type of a request, a newline, and its JSON. Without a type, the rest is the body of the call.
pub(crate) fn nacos_grpc(data: &[u8]) {
    let request = match first_line(data) {
        (b"", body) => Bytes::copy_from_slice(body),
        (kind, json) => wire::Message::new(&String::from_utf8_lossy(kind), json.to_vec()).frame(),
    };
    run(async |gateway| {
        let address = (
            gateway.nacos.ip(),
            gateway.nacos.port() + wire::GRPC_PORT_OFFSET,
        );
        let (mut client, connection) =
            h2::client::handshake(connect(address.into()).await?).await?;
        let mut send = |path: &str, message| -> FuzzResult<_> {
            let head = http::Request::post(format!("http://localhost{path}"))
                .header("content-type", "application/grpc");
            let (response, mut body) = client.send_request(head.body(())?, false)?;
            body.send_data(message, path == wire::REQUEST_PATH)?;
            Ok((response, body))
        };
        let _stream = send(
            wire::STREAM_PATH,
            wire::Message::new("ConnectionSetupRequest", "{}").frame(),
        )?;
        let (response, _body) = send(wire::REQUEST_PATH, request)?;
        tokio::select! {
            _ = async { response.await.ok()?.into_body().data().await } => {}
            _ = connection => {}
        }
        Ok(())
    });
}

/// A DNS packet.
pub(crate) fn dns(data: &[u8]) {
    run(async |gateway| {
        gateway.resolve(data);
        Ok(())
    });
}

/// Writes a key to the home, then reads what the frontends derive from such keys.
pub(crate) fn write_directly(key: Vec<u8>, value: &[u8]) {
    let put = PutRequest {
        key: key.into(),
        value: Bytes::copy_from_slice(value),
        ..PutRequest::default()
    };
    run(async |gateway| {
        gateway
            .home
            .unary(Call::new(Method::KvPut, put.encode_to_vec().into()))
            .await?;
        for path in [
            "health/service/web?consistent&near=n1",
            "query/web/execute",
            "session/list",
            "event/list",
            "coordinate/datacenters",
            "kv/k",
        ] {
            http(gateway.consul, format!("GET /v1/{path}").as_bytes(), b"").await?;
        }
        for path in [
            "ns/instance/list?serviceName=web",
            "cs/configs?group=G&dataId=a",
            "console/namespaces",
        ] {
            http(
                gateway.nacos,
                format!("GET /nacos/v1/{path}").as_bytes(),
                b"",
            )
            .await?;
        }
        gateway.resolve(include_bytes!("../corpus/dns/service"));
        Ok(())
    });
}

fn run(input: impl AsyncFnOnce(&Gateway) -> FuzzResult) {
    thread_local! {
        // Leaked because a runtime cannot be dropped while the thread's locals are destroyed.
        static STATE: &'static RefCell<Option<(Runtime, Gateway, u32)>> = Box::leak(Box::default());
    }
    let mut state = STATE.with(|state| state.borrow_mut());
    let (runtime, gateway, inputs) = state.take().unwrap_or_else(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.expect("a runtime starts");
        let gateway = runtime
            .block_on(Gateway::start())
            .expect("a gateway starts");
        (runtime, gateway, 0)
    });
    // Errors and timeouts are valid reactions to hostile input.
    let _ = runtime.block_on(async { timeout(INPUT_TIMEOUT, input(&gateway)).await });
    if inputs < INPUTS_PER_GATEWAY {
        *state = Some((runtime, gateway, inputs + 1));
    } else {
        runtime.block_on(gateway.tasks.stop(Duration::from_secs(5)));
    }
}

async fn connect(address: SocketAddr) -> FuzzResult<TcpStream> {
    let stream = TcpStream::connect(address)
        .await
        .expect("the gateway is still listening");
    stream.set_nodelay(true)?;
    // Otherwise closed connections use up the local ports.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(stream)
}

async fn http(address: SocketAddr, line: &[u8], body: &[u8]) -> FuzzResult {
    let head = format!(
        " HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = connect(address).await?;
    stream
        .write_all(&[line, head.as_bytes(), body].concat())
        .await?;
    stream.read_u8().await?;
    Ok(())
}

struct Gateway {
    home: Arc<dyn Home>,
    etcd: SocketAddr,
    consul: SocketAddr,
    nacos: SocketAddr,
    zone: Zone,
    tasks: TaskGroup,
    _frontends: [Arc<dyn Frontend>; 3],
}

impl Gateway {
    async fn start() -> FuzzResult<Self> {
        // libFuzzer replaces Rust's `main`, which would ignore SIGPIPE. The handler stays installed.
        drop(signal(SignalKind::pipe())?);
        let tasks = TaskGroup::root("fuzz");
        let home = EmbeddedHome::start(&tasks);
        meridian_conf::register_protocols(Consul.table().into_iter().chain(Nacos.table()));
        let conf = meridian_conf::parse(CONFIGURATION, "fuzz".as_ref(), Default::default())?;
        let etcd = Etcd.open(&conf)?.ok_or("etcd is not configured")?;
        let consul = Consul.open(&conf)?.ok_or("Consul is not configured")?;
        let nacos = Nacos.open(&conf)?.ok_or("Nacos is not configured")?;
        let CatalogUse::Configures(setup) = consul.catalog else {
            return Err("there is no catalog".into());
        };
        let mut setup = *setup;
        // No network is allowed, so generated health checks send no traffic.
        setup.config.checks = Default::default();
        let catalog = setup.catalog.clone();
        let log = home.clone();
        let config = EngineConfig::new("gateway", "us");
        let engine =
            Engine::start_with_derived(config, home.clone(), log, vec![catalog.clone()], &tasks);
        engine.wait_for_mode_change(Mode::Starting).await;

        let running = meridian_catalog::start(setup, &engine, Arc::new(NoRttSource), None, &tasks);
        let shared = Shared {
            protector: Arc::new(|_keys| None),
            engine: &engine,
            limiter: &Limiter::new(Default::default()),
            catalog: Some(&running),
            peers: Arc::new(Vec::new),
            metrics: None,
            tasks: &tasks,
        };
        let frontends = [
            (etcd.start)(&shared)?,
            (consul.start)(&shared)?,
            (nacos.start)(&shared)?,
        ];
        let etcd = frontends[0].status().ports["listen"];
        let consul = frontends[1].status().ports["http"];
        let regions = running.store.regions.clone();
        let zone = Zone::new(ZoneConfig::new("us", "gateway"), catalog, regions, || true)?;
        for seed in [
            &include_bytes!("../corpus/consul-http/catalog-register")[..],
            include_bytes!("../corpus/consul-http/query-create"),
        ] {
            let (line, body) = first_line(seed);
            http(consul, line, body).await?;
        }
        let query = include_bytes!("../corpus/dns/service");
        let mut response = Vec::new();
        zone.answer(
            query,
            Ipv4Addr::LOCALHOST.into(),
            Transport::Udp,
            &mut response,
        );
        assert_eq!(response[3] & 0x0f, 0, "the seed service does not resolve");
        Ok(Self {
            home,
            etcd,
            consul,
            nacos: frontends[2].status().ports["listen"],
            zone,
            tasks,
            _frontends: frontends,
        })
    }

    fn resolve(&self, packet: &[u8]) {
        for (transport, limit) in [(Transport::Udp, 1_232), (Transport::Tcp, 65_535)] {
            let mut response = Vec::new();
            let _ =
                (self.zone).answer(packet, Ipv4Addr::LOCALHOST.into(), transport, &mut response);
            assert!(response.len() <= limit, "{} bytes", response.len());
        }
    }
}
