//! Reads `arbiter.url` and `arbiter.ca` from the shared settings. They name the bucket that serves as the arbiter, which
//! makes failover automatic.

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_site::BucketAddress;
use toml::Value;

use super::{SharedSettings, Values};
use crate::keys::only_certificates;

pub(super) const URL: &str = "arbiter.url";
const CA: &str = "arbiter.ca";

/// The size limits of the URL and of the CA. The installation's record contains both, and must stay below etcd's request limit.
const URL_BYTES_MAX: usize = 1 << 10;
const CA_BYTES_MAX: usize = 16 << 10;

/// Returns the address of the bucket at `url`. `ca_file` is the contents of a PEM file.
pub fn bucket_address(url: &str, ca_file: Option<&[u8]>) -> Result<BucketAddress> {
    ensure!(
        meridian_conf::is_bucket_url(url) && url.len() <= URL_BYTES_MAX,
        "the URL must start with s3://, gs:// or az://, contain no credentials, and have at most {URL_BYTES_MAX} bytes"
    );
    let ca = ca_file.map(|file| only_certificates(&meridian_runtime::tls::pem::normalize(file)));
    ensure!(
        ca.as_ref().is_none_or(|text| text.len() <= CA_BYTES_MAX),
        "the CA file has more than 16 KiB of certificates. Keep only those of the server's own CA"
    );
    let url = url.to_owned();
    Ok(BucketAddress { url, ca })
}

/// Returns the bucket that `values` name, if any.
pub(crate) fn wanted_bucket(values: &Values) -> Result<Option<BucketAddress>> {
    let text = |key| values.get(key).and_then(Value::as_str);
    let Some(url) = text(URL) else {
        return Ok(None);
    };
    let ca_file = text(CA).map(|encoded| BASE64_STANDARD.decode(encoded));
    let address = bucket_address(url, ca_file.transpose()?.as_deref());
    address.map(Some).context(URL)
}

impl SharedSettings {
    /// Stores the bucket that `meridian init` was given.
    pub(crate) fn set_bucket_option(&mut self, bucket: &BucketAddress) {
        self.set_option(URL, &bucket.url);
        if let Some(pem) = &bucket.ca {
            self.set_option(CA, &BASE64_STANDARD.encode(pem));
        }
    }
}
