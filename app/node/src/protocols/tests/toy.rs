//! A protocol that stores each byte from a client under the name `last`, and then sends it back.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use anyhow::Result;
use meridian_conf::{Conf, Port, ProtocolSettings, ProtocolTable, tables};
use meridian_engine::{Engine, FrontendStatus};
use meridian_frontend::{Frontend, Opened, Protocol, port};
use meridian_home::cluster::WriteOp;
use meridian_runtime::{
    accept::{Connection, Server},
    telemetry::requests::{ProtocolStats, RequestOutcome},
    tls,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

static REQUESTS: ProtocolStats = ProtocolStats::new("toy");
static TABLE: ProtocolTable = ProtocolTable::new("gateway.toy", "A toy.", "toy/", |section| {
    Some(Arc::new(Settings::read(section)?))
});

tables! {
    struct Settings {
        /// Listen address.
        port: Port = port("listen", "127.0.0.1:0"),
    }
}

impl ProtocolSettings for Settings {
    fn port(&self) -> &Port {
        &self.port
    }
}

pub(crate) struct Toy;

impl Protocol for Toy {
    fn name(&self) -> &'static str {
        "Toy"
    }

    fn table(&self) -> Option<&'static ProtocolTable> {
        Some(&TABLE)
    }

    fn open(&self, conf: &Conf) -> Result<Option<Opened>> {
        let Some(Settings { port }) = conf.protocol() else {
            return Ok(None);
        };
        let port = port::open(port, tls::Protocol::Raw)?;
        let address = port.listener.local_addr()?;
        Ok(Some(Opened::new(move |shared| {
            let server = Server::new("toy", shared.tasks);
            let engine = shared.engine.clone();
            server.listen(port.listener, port.tls, shared.limiter, move |client| {
                let serving = serve(engine.clone(), client);
                async { drop(serving.await) }
            });
            Ok(Running(server, address))
        })))
    }
}

struct Running(Server, SocketAddr);

impl Frontend for Running {
    fn status(&self) -> FrontendStatus {
        FrontendStatus::new(&self.0, [("listen", self.1)], [])
    }

    fn server(&self) -> &Server {
        &self.0
    }
}

async fn serve(engine: Arc<Engine>, mut client: Connection) -> Result<()> {
    anyhow::ensure!(!client.account.is_rejected(), "too many connections");
    loop {
        let byte = client.stream.read_u8().await?;
        let mut timer = REQUESTS.start("store", Some(Instant::now()));
        let put = WriteOp::Put {
            key: "toy/last".into(),
            value: vec![byte].into(),
            lease: Default::default(),
        };
        engine.cluster().transact(&[], &[put]).await?;
        timer.finish("stored", RequestOutcome::Ok);
        client.stream.write_u8(byte).await?;
        client.stream.flush().await?;
    }
}
