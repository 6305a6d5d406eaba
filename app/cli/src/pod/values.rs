//! What the chart derives from a release's values. `templates/_values.tpl` writes it.
//!
//! It is a file and not part of the pod's template, because a StatefulSet does not replace a pod while another one waits.

use std::collections::BTreeMap;

use meridian_installation::Role;
use serde::Deserialize;

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Values {
    pub(super) region: String,
    /// The DNS domain of the site's pods.
    pub(super) domain: String,
    /// The names under which clients reach the pods.
    pub(super) hosts: Vec<String>,
    /// Where other regions reach the site or witness, as `HOST[:PORT]`. If it is empty, that is the address of `balancer`.
    pub(super) address: String,
    /// The name of the Service for other regions.
    pub(super) balancer: String,
    /// The options that `init` and `join` share, and their own.
    pub(super) machine_options: Vec<String>,
    pub(super) init_options: Vec<String>,
    pub(super) join_options: Vec<String>,
    /// The Secret with a token from another region. Empty unless the release joins.
    pub(super) join_secret: String,
    /// Identifies the operator's request for a restore. Empty if there is none.
    pub(super) restore: String,
    /// The tokens by their Secret, and by their key in that.
    pub(super) tokens: BTreeMap<String, BTreeMap<String, WantedToken>>,
    pub(super) clients: Vec<WantedClient>,
    /// The settings that this release owns, by region. The empty name has those of the installation.
    pub(super) settings: BTreeMap<String, serde_json::Value>,
    /// All regions in the value `settings`, whoever owns them.
    pub(super) regions_with_settings: Vec<String>,
}

#[derive(PartialEq, Deserialize)]
pub(super) struct WantedToken {
    pub(super) role: Role,
    pub(super) region: String,
    pub(super) hosts: Vec<String>,
}

#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WantedClient {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) secret: String,
    pub(super) days: u32,
    /// Whether a renewal keeps the key and publishes the certificate, so that copies of the Secret can follow.
    pub(super) keep_key: bool,
}

impl Values {
    pub(super) fn joins(&self) -> bool {
        !self.join_secret.is_empty()
    }

    pub(super) fn invites(&self) -> bool {
        let mut tokens = self.tokens.values().flat_map(BTreeMap::values);
        tokens.any(|token| token.region != self.region)
    }
}
