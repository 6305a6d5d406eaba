//! Checks a URL and the environment, and builds the client of a directory or a bucket.

use std::{path::PathBuf, sync::Arc};

use object_store::{
    Certificate, ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    client::{HttpClient, HttpConnector, ReqwestConnector},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Trusts a private CA, and the system's CAs. On a system that has none, it trusts Mozilla's.
#[derive(Debug)]
struct Connector(Vec<Certificate>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connector = ReqwestConnector::default();
        let mut roots = self.0.clone();
        match connector.connect(options) {
            Ok(client) if roots.is_empty() => return Ok(client),
            Ok(_) => {}
            Err(_) => {
                for root in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
                    roots.push(Certificate::from_der(root)?);
                }
            }
        }
        connector.connect(
            &roots
                .into_iter()
                .fold(options.clone(), ClientOptions::with_root_certificate),
        )
    }
}

pub(crate) fn connect(url: &str, ca: Option<&std::path::Path>) -> Result<Arc<dyn ObjectStore>> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if scheme == "file" && rest.starts_with('/') {
        return directory(rest);
    }
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (bucket, path) = location.split_once('/').unwrap_or((location, ""));
    let connector = Connector(ca.map(read_ca).transpose()?.unwrap_or_default());
    // The archiver repeats requests itself, and reports why.
    let retry = RetryConfig {
        max_retries: 2,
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
            "the endpoint {text:?}, from the URL or the environment, must be https://HOST[:PORT] or http://HOST[:PORT]"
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

fn read_ca(file: &std::path::Path) -> Result<Vec<Certificate>> {
    let name = file.display();
    let pem = std::fs::read(file).map_err(|error| format!("cannot read the CA {name}: {error}"))?;
    match Certificate::from_pem_bundle(&pem) {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(format!("the CA {name} has no certificate in PEM format").into()),
    }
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
            let error = connect(url, None).unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
        let url = "s3://b/p?endpoint=http://[::1]:9000&region=us-east-1";
        assert!(connect(url, None).is_ok());
        assert!(connect(url, Some("/dev/null".as_ref())).is_err());
        assert!(s3(AmazonS3Builder::new().with_endpoint("host:9000"), "").is_err());
    }
}
