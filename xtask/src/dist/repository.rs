//! Where a release is published. No other file knows an address of the project.

use std::env;

use super::release::VERSION;

/// GitHub Actions sets this to `OWNER/NAME`.
pub(super) const VARIABLE: &str = "GITHUB_REPOSITORY";

pub(super) const REGISTRY: &str = "ghcr.io";

pub(super) struct Repository(pub(super) String);

impl Repository {
    /// Returns `None` for a build that will not be published.
    pub(super) fn from_env() -> Option<Self> {
        env::var(VARIABLE).ok().map(Self)
    }

    pub(super) fn url(&self) -> String {
        format!("https://github.com/{}", self.0)
    }

    /// The directory of this release's files.
    pub(super) fn downloads(&self) -> String {
        format!("{}/releases/download/v{VERSION}", self.url())
    }

    /// The name of the image, without a tag.
    pub(super) fn image(&self) -> String {
        format!("{REGISTRY}/{}", self.0.to_lowercase())
    }
}
