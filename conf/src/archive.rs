//! `[archive]`: where a node stores snapshots and the log.

use std::{path::PathBuf, time::Duration};

use crate::{
    arbiter::is_bucket_url,
    section::{Section, tables},
    values::{boolean, duration, file, string_if},
};

const URLS: &str = "file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";

tables! {
    /// The archive.
    pub struct Archive checked by check {
        /// The directory or bucket. Credentials come from the provider's usual environment variables.
        url: String = required(string_if(URLS, is_archive_url)),
        /// File with a secret of at least 32 bytes, with which the node encrypts the archive. A restore needs it too.
        key_file: Option<PathBuf> = optional(file()),
        /// CA certificates (PEM) of the bucket's server, if it has a private CA.
        ca: Option<PathBuf> = optional(file()),
        /// Allows an archive without `key_file`. Anyone who can read its directory or bucket then gets all data.
        allow_unencrypted: bool = or(false, boolean()),
        /// How far back a restore can go.
        retention: Duration = or("7days", duration("10s", "10years")),
    }
}

impl Archive {
    fn check(&self, section: &mut Section<'_>) {
        if self.key_file.is_none() && !self.allow_unencrypted {
            section.report(
                "key_file",
                "is missing, so the archive would get all data unencrypted; create one with `openssl rand -hex 32`, \
                 and use it with an empty archive. To continue an unencrypted archive, set allow_unencrypted = true",
            );
        }
    }
}

/// Whether `text` has the form of `archive.url`.
pub fn is_archive_url(text: &str) -> bool {
    text.starts_with("file:///") || is_bucket_url(text)
}
