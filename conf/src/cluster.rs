//! Connection settings of an etcd cluster: `[home]` and `[mirror.standby]`.

use std::path::PathBuf;

use crate::{
    address::{Endpoint, Scheme},
    section::{Section, tables},
    values::{endpoint, file, list, string_if},
};

tables! {
    /// An etcd cluster.
    pub struct Cluster checked by check {
        /// Client URLs, one for each member.
        endpoints: Vec<Endpoint> = required(list(endpoint())),
        /// The node's own credentials. They are never used for an etcd client's requests.
        login: Option<Login> = all_or_none(Login::read),
        /// TLS settings for `https` endpoints.
        tls: Option<ClientTls> = optional_table(ClientTls::read),
        /// The members' peer ports, which make mirroring into this cluster several times faster.
        /// WARNING: access to them gives full control of the cluster.
        peers: Option<Peers> = optional_table(Peers::read),
    }

    /// The peer ports of a cluster.
    pub struct Peers {
        /// Peer URLs, in the same order as the client URLs.
        endpoints: Vec<Endpoint> = required(list(endpoint())),
        /// TLS settings for `https` peer URLs. The certificate must be from the members' peer CA.
        tls: Option<ClientTls> = optional_table(ClientTls::read),
    }

    /// The credentials of an etcd user.
    pub struct Login {
        /// An etcd user with the role root, if the cluster has authentication enabled.
        user: String = required(string_if("a user name", |name| !name.is_empty())),
        /// File that contains the password of `user`.
        password_file: PathBuf = required(file()),
    }

    /// The TLS settings of a client.
    pub struct ClientTls {
        /// Trusted CA certificates (PEM). Defaults to the system's CAs.
        ca: Option<PathBuf> = optional(file()),
        /// The client certificate.
        identity: Option<FilePair> = all_or_none(FilePair::read),
    }

    /// A certificate and its private key.
    pub struct FilePair {
        /// Certificate chain (PEM) that this node presents.
        cert: PathBuf = required(file()),
        /// Private key (PEM) of `cert`.
        key: PathBuf = required(file()),
    }
}

impl Cluster {
    fn check(&self, section: &mut Section<'_>) {
        const UNUSED: &str = "has no effect without an https endpoint; use https:// or remove it";
        let is_plaintext = |urls: &[Endpoint]| urls.iter().all(|url| url.scheme() == Scheme::Http);
        if self.tls.is_some() && is_plaintext(&self.endpoints) {
            section.report("tls", UNUSED);
        }
        let Some(peers) = &self.peers else { return };
        if peers.tls.is_some() && is_plaintext(&peers.endpoints) {
            section.report("peers.tls", UNUSED);
        }
        if peers.endpoints.len() != self.endpoints.len() {
            section.report(
                "peers.endpoints",
                "has the wrong length; list one peer URL for each client URL, in the same order",
            );
        }
    }
}
