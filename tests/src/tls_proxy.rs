//! Lets the plaintext clients of all protocols use ports that require TLS.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Result;
use meridian_testkit::Identity;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};
use tokio_rustls::TlsConnector;

/// Keeps the clients of a dead server from spinning.
const REFUSAL_DELAY: Duration = Duration::from_millis(300);

/// Local ports, which close when this is dropped.
#[derive(Debug, Default)]
pub struct TlsProxies(JoinSet<()>);

impl TlsProxies {
    /// Returns an address at which each connection becomes a TLS connection to `server`.
    pub async fn add(
        &mut self,
        server: SocketAddr,
        ca: &Path,
        identity: Option<&Identity>,
    ) -> Result<SocketAddr> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let builder = ClientConfig::builder_with_provider(meridian_runtime::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some(Identity { cert, key }) => builder.with_client_auth_cert(
                CertificateDer::pem_file_iter(cert)?.collect::<Result<_, _>>()?,
                PrivateKeyDer::from_pem_file(key)?,
            )?,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        self.0.spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("the test may open files");
                tokio::spawn(forward(client, server, config.clone()));
            }
        });
        Ok(address)
    }
}

async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    mut config: ClientConfig,
) -> Result<()> {
    let mut start = [0; 3];
    client.peek(&mut start).await?;
    if start == *b"PRI" {
        config.alpn_protocols = vec!["h2".into()];
    }
    let Ok(stream) = TcpStream::connect(server).await else {
        sleep(REFUSAL_DELAY).await;
        return Ok(());
    };
    client.set_nodelay(true)?;
    stream.set_nodelay(true)?;
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(server.ip().into(), stream).await?;
    copy_bidirectional(&mut client, &mut stream).await?;
    Ok(())
}
