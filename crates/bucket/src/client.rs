//! Checks a URL and the environment, and builds the client of a directory or a bucket.

use std::{path::PathBuf, sync::Arc};

use meridian_runtime::{secrets::hide_secrets, tls};
use object_store::{
    Error, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};

use crate::{
    connector::{Connector, PrivateCa, Result},
    credentials::lasting,
};

/// Words in an error, and what to do about it.
const FIXES: [(&str, &str); 6] = [
    // Without a key in the environment, the library asks EC2's metadata service for the machine's role.
    (
        "/latest/api/token",
        "Outside EC2, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
    (
        "incorrectly configured region",
        "Add the bucket's region to the URL, as in ?region=eu-west-1",
    ),
    (
        "AuthorizationHeaderMalformed",
        "Add the bucket's region to the URL, as in ?region=eu-west-1",
    ),
    ("with Object Lock", "Remove checksum=none from the URL"),
    (
        "x-amz-checksum-sha256",
        "If the server has no checksums, add checksum=none to the URL's options",
    ),
    (
        "Unable to rename file",
        "The file system must have hard links. SMB and mounted buckets have none, so name the bucket itself",
    ),
];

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
            let builder = builder.with_http_connector(connector).with_retry(retry);
            let credentials = lasting(builder.clone().build()?.credentials());
            Box::new(builder.with_credentials(credentials).build()?)
        }
        "gs" | "az" if !query.is_empty() => return Err("only s3:// has options".into()),
        "gs" => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            check_endpoint(builder.get_config_value(&GoogleConfigKey::BaseUrl))?;
            let builder = builder.with_http_connector(connector).with_retry(retry);
            let credentials = lasting(builder.clone().build()?.credentials());
            Box::new(builder.with_credentials(credentials).build()?)
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            check_endpoint(builder.get_config_value(&AzureConfigKey::Endpoint))?;
            if let Some(account) = builder.get_config_value(&AzureConfigKey::AccountName) {
                check_name("account", &account)?;
            }
            let builder = builder.with_http_connector(connector).with_retry(retry);
            let credentials = lasting(builder.clone().build()?.credentials());
            Box::new(builder.with_credentials(credentials).build()?)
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
    } else if let Some((_, fix)) = FIXES
        .iter()
        .find(|(words, _)| format!("{error} {cause}").contains(words))
    {
        format!("{text}. {fix}")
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

    let mut has_checksums = true;
    for option in query.split('&').filter(|option| !option.is_empty()) {
        builder = match option.split_once('=') {
            Some(("endpoint", url)) => builder.with_endpoint(url).with_config(S3Endpoint, url),
            Some(("region", region)) => builder.with_region(region),
            Some(("checksum", "none")) => {
                has_checksums = false;
                builder
            }
            _ => return Err("the only options are endpoint, region and checksum=none".into()),
        };
    }
    // A bucket with Object Lock refuses an upload without a checksum.
    if has_checksums
        && builder
            .get_config_value(&AmazonS3ConfigKey::Checksum)
            .is_none()
    {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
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
        // The library knows only the domain amazonaws.com.
        let endpoints = [Endpoint, S3Endpoint].map(|key| builder.get_config_value(&key));
        if region.starts_with("cn-") && endpoints == [None, None] {
            builder = builder.with_endpoint(format!("https://s3.{region}.amazonaws.com.cn"));
        }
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
    fn uploads_have_a_checksum_and_china_has_its_own_domain() {
        let value = |query, key| {
            s3(AmazonS3Builder::new(), query)
                .unwrap()
                .get_config_value(&key)
        };
        assert_eq!(
            value("", AmazonS3ConfigKey::Checksum).as_deref(),
            Some("sha256")
        );
        assert_eq!(value("checksum=none", AmazonS3ConfigKey::Checksum), None);
        assert_eq!(value("region=eu-west-1", AmazonS3ConfigKey::Endpoint), None);
        assert_eq!(
            value("region=cn-north-1", AmazonS3ConfigKey::Endpoint).as_deref(),
            Some("https://s3.cn-north-1.amazonaws.com.cn")
        );
    }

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
