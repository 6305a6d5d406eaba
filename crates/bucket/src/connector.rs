//! Builds the HTTP clients of a bucket: which CAs they trust, how they resolve names, and which requests avoid a proxy.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use async_trait::async_trait;
use meridian_runtime::{
    dns,
    tls::{self, Reloading, TlsError},
};
use object_store::{
    Certificate, ClientConfigKey, ClientOptions, Error,
    client::{
        DnsError, DnsFuture, DnsResolver, HttpClient, HttpConnector, HttpError, HttpRequest,
        HttpResponse, HttpService, ReqwestConnector,
    },
};
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The CA of a bucket's server. The server's own certificate will do if it is self-signed.
#[derive(Clone, Debug)]
pub enum PrivateCa {
    /// A PEM file, which is read again when it changes.
    File(PathBuf),
    /// PEM text.
    Pem(String),
}

/// Trusts the system's CAs. On a system that has none, and next to a private CA, it trusts Mozilla's.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    pub(crate) ca: Option<PrivateCa>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed = |store, error: &dyn std::fmt::Display| Error::Generic {
            store,
            source: error.to_string().into(),
        };
        let usual = match &self.ca {
            None => connect_publicly(options)?,
            Some(PrivateCa::File(file)) => ReloadingClient::new(file.clone(), options.clone())
                .map(HttpClient::new)
                .map_err(|error| failed("CA", &error))?,
            Some(PrivateCa::Pem(text)) => connect_with_pem(text, options)
                .map(HttpClient::new)
                .map_err(|error| failed("CA", &error))?,
        };
        let direct = reqwest::Client::builder().no_proxy().tls_certs_only([]);
        let direct = with_timeouts(direct, options).and_then(|builder| Ok(builder.build()?));
        let direct = direct.map_err(|error| failed("HTTP client", &error))?;
        Ok(HttpClient::new(Router { usual, direct }))
    }
}

/// Sends the requests for the machine's role past any proxy. A proxy would respond with its own machine's role, or not at all.
#[derive(Debug)]
struct Router {
    usual: HttpClient,
    direct: reqwest::Client,
}

#[async_trait]
impl HttpService for Router {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let uri = request.uri();
        if uri.scheme_str() == Some("http") && uri.host().is_some_and(is_on_this_machine) {
            self.direct.call(request).await
        } else {
            self.usual.execute(request).await
        }
    }
}

/// Whether `host` is where a cloud gives a machine or a pod its credentials.
fn is_on_this_machine(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(ip)) => ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.segments().starts_with(&[0xfd00, 0xec2]),
        Err(_) => host == "metadata.google.internal",
    }
}

fn connect_publicly(options: &ClientOptions) -> object_store::Result<HttpClient> {
    let mut options = options.clone().with_dns_resolver(Arc::new(Resolver));
    let connector = ReqwestConnector::default();
    connector.connect(&options).or_else(|_| {
        for root in TLS_SERVER_ROOT_CERTS {
            options = options.with_root_certificate(Certificate::from_der(root)?);
        }
        connector.connect(&options)
    })
}

fn connect_with_pem(text: &str, options: &ClientOptions) -> Result<reqwest::Client> {
    let config = tls::client_builder_from_pem(text, TLS_SERVER_ROOT_CERTS)
        .ok_or("the file contains no usable CA certificate")?
        .with_no_client_auth();
    build_client(
        reqwest::Client::builder().tls_backend_preconfigured(config),
        options,
    )
}

/// Falls back on a server's last addresses. The DNS servers may be in the region whose loss the arbiter has to confirm.
#[derive(Debug)]
struct Resolver;

async fn addresses_of(host: String) -> std::result::Result<Vec<SocketAddr>, DnsError> {
    // The client replaces this port with that of the URL.
    Ok(dns::resolve(&format!("{host}:0")).await?)
}

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let found = addresses_of(host.to_owned());
        Box::pin(async move {
            let addresses: Vec<IpAddr> = found.await?.iter().map(SocketAddr::ip).collect();
            Ok(addresses)
        })
    }
}

impl reqwest::dns::Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        let found = addresses_of(name.as_str().to_owned());
        Box::pin(async move {
            let addresses: reqwest::dns::Addrs = Box::new(found.await?.into_iter());
            Ok(addresses)
        })
    }
}

/// A client for a server with a private CA. Unlike the library's, it reloads the file and accepts a self-signed certificate.
#[derive(Debug)]
struct ReloadingClient(Reloading<reqwest::Client>);

impl ReloadingClient {
    fn new(ca: PathBuf, options: ClientOptions) -> std::result::Result<Self, TlsError> {
        let client = Reloading::new(vec![ca.clone()], move || {
            let config = tls::client_builder(&ca, TLS_SERVER_ROOT_CERTS)?.with_no_client_auth();
            let builder = reqwest::Client::builder().tls_backend_preconfigured(config);
            build_client(builder, &options).map_err(|error| {
                TlsError::new(&ca, error, "check the bucket's settings in the environment")
            })
        });
        client.map(Self)
    }
}

fn with_timeouts(
    mut builder: reqwest::ClientBuilder,
    options: &ClientOptions,
) -> Result<reqwest::ClientBuilder> {
    if let Some(time) = options.get_config_value(&ClientConfigKey::Timeout) {
        builder = builder.timeout(humantime::parse_duration(&time)?);
    }
    if let Some(time) = options.get_config_value(&ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(humantime::parse_duration(&time)?);
    }
    Ok(builder)
}

fn build_client(
    builder: reqwest::ClientBuilder,
    options: &ClientOptions,
) -> Result<reqwest::Client> {
    let option = |key| options.get_config_value(&key);
    let mut builder = with_timeouts(builder, options)?;
    if let Some(url) = option(ClientConfigKey::ProxyUrl) {
        let excluded = option(ClientConfigKey::ProxyExcludes).unwrap_or_default();
        builder = builder
            .proxy(reqwest::Proxy::all(url)?.no_proxy(reqwest::NoProxy::from_string(&excluded)));
    }
    let allows_http = option(ClientConfigKey::AllowHttp).is_some_and(|value| value == "true");
    let builder = builder.dns_resolver(Arc::new(Resolver));
    Ok(builder.https_only(!allows_http).build()?)
}

#[async_trait]
impl HttpService for ReloadingClient {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        self.0.current().call(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_machines_own_credential_services_avoid_the_proxy() {
        for host in [
            "169.254.169.254",
            "169.254.170.23",
            "[fd00:ec2::23]",
            "metadata.google.internal",
        ] {
            assert!(is_on_this_machine(host), "{host}");
        }
        for host in [
            "s3.example.org",
            "10.0.0.1",
            "[fd00::1]",
            "169.254.example.org",
        ] {
            assert!(!is_on_this_machine(host), "{host}");
        }
    }
}
