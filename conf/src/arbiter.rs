//! `[arbiter]`: a bucket that takes the place of a witness.

use std::path::PathBuf;

use crate::{
    section::tables,
    values::{file, string_if},
};

const URLS: &str = "s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";

tables! {
    /// The bucket that is the arbiter.
    pub struct Arbiter {
        /// The bucket. Every machine of a site needs credentials for it, in the provider's usual environment variables.
        /// WARNING: it must be outside all sites, and must not be replicated asynchronously. Meridian cannot detect either.
        url: String = required(string_if(URLS, is_bucket_url)),
        /// CA certificates (PEM) of the bucket's server, if it has a private CA.
        ca: Option<PathBuf> = optional(file()),
    }
}

/// Whether `text` is the URL of a bucket, without credentials.
pub fn is_bucket_url(text: &str) -> bool {
    let has_scheme = ["s3://", "gs://", "az://"]
        .iter()
        .any(|scheme| text.starts_with(scheme));
    has_scheme && !text.contains('@')
}
