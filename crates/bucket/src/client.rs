//! Checks a URL and the environment, and builds the client of a directory or a bucket.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use async_trait::async_trait;
use meridian_runtime::{
    dns,
    secrets::hide_secrets,
    tls::{self, Reloading, TlsError},
};
use object_store::{
    Certificate, ClientConfigKey, ClientOptions, Error, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    client::{
        DnsError, DnsFuture, DnsResolver, HttpClient, HttpConnector, HttpError, HttpRequest,
        HttpResponse, HttpService, ReqwestConnector,
    },
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The CA of a bucket's server. The server's own certificate will do if it is self-signed.
#[derive(Clone, Debug)]
pub enum PrivateCa {
    /// A PEM file, which is read again when it changes.
    File(PathBuf),
    /// PEM text.
    Pem(String),
}

/// Trusts the system's CAs. On a system that has none, and next to a private CA, it trusts Mozilla's.
#[derive(Debug)]
struct Connector {
    ca: Option<PrivateCa>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let private = match &self.ca {
            None => return connect_publicly(options),
            Some(PrivateCa::File(file)) => ReloadingClient::new(file.clone(), options.clone())
                .map(HttpClient::new)
                .map_err(|error| error.to_string()),
            Some(PrivateCa::Pem(text)) => connect_with_pem(text, options)
                .map(HttpClient::new)
                .map_err(|error| error.to_string()),
        };
        private.map_err(|error| Error::Generic {
            store: "CA",
            source: error.into(),
        })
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

fn build_client(
    mut builder: reqwest::ClientBuilder,
    options: &ClientOptions,
) -> Result<reqwest::Client> {
    let option = |key| options.get_config_value(&key);
    if let Some(time) = option(ClientConfigKey::Timeout) {
        builder = builder.timeout(humantime::parse_duration(&time)?);
    }
    if let Some(time) = option(ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(humantime::parse_duration(&time)?);
    }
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

/// Returns a client that repeats a failed request up to `retries` times. Sends no request.
///
/// # Errors
/// If the URL, the CA or the provider's environment variables are unusable.
pub fn connect(url: &str, ca: Option<PrivateCa>, retries: usize) -> Result<Arc<dyn ObjectStore>> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if scheme == "file" && rest.starts_with('/') {
        return directory(rest);
    }
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (bucket, path) = location.split_once('/').unwrap_or((location, ""));
    let connector = Connector { ca };
    let retry = RetryConfig {
        max_retries: retries,
        ..RetryConfig::default()
    };
    let objects: Box<dyn ObjectStore> = match scheme {
        "s3" => {
            let builder = s3(AmazonS3Builder::from_env(), query)?.with_bucket_name(bucket);
            Box::new(
                builder
                    .with_http_connector(connector)
                    .with_retry(retry)
                    .build()?,
            )
        }
        "gs" | "az" if !query.is_empty() => return Err("only s3:// has options".into()),
        "gs" => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            check_endpoint(builder.get_config_value(&GoogleConfigKey::BaseUrl))?;
            Box::new(
                builder
                    .with_http_connector(connector)
                    .with_retry(retry)
                    .build()?,
            )
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            check_endpoint(builder.get_config_value(&AzureConfigKey::Endpoint))?;
            if let Some(account) = builder.get_config_value(&AzureConfigKey::AccountName) {
                check_name("account", &account)?;
            }
            Box::new(
                builder
                    .with_http_connector(connector)
                    .with_retry(retry)
                    .build()?,
            )
        }
        _ => return Err("it must start with file:///, s3://, gs:// or az://".into()),
    };
    check_name("bucket", bucket)?;
    Ok(Arc::new(PrefixStore::new(objects, Path::parse(path)?)))
}

/// Describes an error with its cause, which the library's message omits for a failed connection. `ca_setting` is how
/// an operator names a private CA.
pub fn explain(error: &Error, ca_setting: &str) -> String {
    let mut text: String = hide_secrets(&error.to_string()).chars().take(400).collect();
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    if !error.to_string().contains(&cause) {
        text += ": ";
        text.extend(hide_secrets(&cause).chars().take(400));
    }
    if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
        format!("{text}. Name the server's CA with {ca_setting}")
    } else if text.contains("/latest/api/token") {
        // Without a key in the environment, the library asks EC2's metadata service for the machine's role.
        format!("{text}. Outside EC2, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    } else {
        tls::describe(&text)
    }
}

fn directory(path: &str) -> Result<Arc<dyn ObjectStore>> {
    if path.contains('?') {
        return Err("a directory has no options".into());
    }
    // An object's path cannot contain `..`.
    let mut dir = PathBuf::new();
    for part in std::path::Path::new(path).components() {
        dir.push(part);
        dir = dir.canonicalize().unwrap_or(dir);
    }
    let files = LocalFileSystem::new().with_fsync(true);
    Ok(Arc::new(PrefixStore::new(
        files,
        Path::from_absolute_path(dir)?,
    )))
}

/// Adds the URL's options to those from the environment, and checks the result.
fn s3(mut builder: AmazonS3Builder, query: &str) -> Result<AmazonS3Builder> {
    use AmazonS3ConfigKey::{
        ContainerCredentialsFullUri, Endpoint, MetadataEndpoint, Region, S3Endpoint, StsEndpoint,
    };

    for option in query.split('&').filter(|option| !option.is_empty()) {
        builder = match option.split_once('=') {
            Some(("endpoint", url)) => builder.with_endpoint(url).with_config(S3Endpoint, url),
            Some(("region", region)) => builder.with_region(region),
            _ => return Err("the only options are endpoint and region".into()),
        };
    }
    for key in [
        Endpoint,
        S3Endpoint,
        StsEndpoint,
        MetadataEndpoint,
        ContainerCredentialsFullUri,
    ] {
        check_endpoint(builder.get_config_value(&key))?;
    }
    if let Some(region) = builder.get_config_value(&Region) {
        check_name("region", &region)?;
    }
    Ok(builder.with_allow_http(true))
}

fn check_endpoint(endpoint: Option<String>) -> Result {
    let is_valid = |uri: http::Uri| {
        let host = uri.host().unwrap_or_default();
        let has_only_host = uri.authority().is_some_and(|authority| authority == host);
        matches!(uri.scheme_str(), Some("http" | "https"))
            && !host.is_empty()
            && (has_only_host || uri.port().is_some())
    };
    match endpoint {
        Some(text) if !text.parse().is_ok_and(is_valid) || url::Url::parse(&text).is_err() => Err(format!(
            "the endpoint {:?}, from the URL or the environment, must be https://HOST[:PORT] or http://HOST[:PORT]",
            hide_secrets(&text)
        ).into()),
        _ => Ok(()),
    }
}

fn check_name(what: &str, name: &str) -> Result {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(format!(
            "the {what} {name:?} must consist of letters, digits, '-', '.' and '_'"
        )
        .into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_option_is_named() {
        for (url, expected) in [
            ("s3://b/p?endpoint=127.0.0.1:9000", "the endpoint"),
            ("s3://b/p?endpoint=http://host:99999", "the endpoint"),
            ("s3://b/p?region=us east", "the region"),
            ("s3://a b/p", "the bucket"),
            ("gs://b/p?region=us", "only s3://"),
        ] {
            let error = connect(url, None, 0).unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
        let url = "s3://b/p?endpoint=http://[::1]:9000&region=us-east-1";
        assert!(connect(url, None, 0).is_ok());
        for ca in [
            PrivateCa::File("/dev/null".into()),
            PrivateCa::Pem(String::new()),
        ] {
            assert!(connect(url, Some(ca), 0).is_err());
        }
        assert!(s3(AmazonS3Builder::new().with_endpoint("host:9000"), "").is_err());
    }
}
