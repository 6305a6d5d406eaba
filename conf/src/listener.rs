//! `[admin]`, and the settings and checks that all listeners share.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use crate::{
    address::is_word,
    cluster::FilePair,
    section::{Key, Section, tables},
    values::{Parser, address, boolean, file, list, one_of, string, string_if},
};

tables! {
    /// The admin port.
    pub struct Admin checked by check {
        /// Listen address. A non-loopback address requires TLS.
        listen: AdminAddress = or("127.0.0.1:19379", admin_address()),
        /// A further port that serves only `/metrics`, `/healthz`, `/readyz`, `/serving` and `/available`, to anyone and without TLS.
        metrics_listen: Option<SocketAddr> = optional(address()),
        /// File with the operators' bearer tokens, one per line.
        token_file: Option<PathBuf> = optional(file()),
        /// Common names of the operators' client certificates.
        operators: Vec<String> = or_empty(list(string_if("a common name", |_| true))),
        /// Lets developers use the data page with their own token or etcd user. They need no client certificate for it.
        allow_developers: bool = or(false, boolean()),
        /// TLS on the admin port.
        // Client certificates are optional by default, because health probes have none.
        tls: Option<ServerTls> = optional_table(|tls| server_tls_with(tls, ClientAuth::Optional)),
        /// Restrictions on web browsers.
        browsers: Browsers = flatten(Browsers::read),
    }

    /// The TLS settings of a listener.
    pub struct ServerTls {
        /// The server's certificate.
        identity: FilePair = flatten(FilePair::read),
        /// CA certificates (PEM) that verify client certificates.
        client_ca: Option<PathBuf> = optional(file()),
        /// Whether clients need a certificate if `client_ca` is set. Defaults to "optional" on the
        /// admin port and to "required" elsewhere.
        client_auth: Option<ClientAuth> = optional(one_of(CLIENT_AUTH)),
        /// Revocation lists (PEM) for client certificates.
        client_crl: Option<PathBuf> = optional(file()),
    }

    /// The web pages and host names that an HTTP port accepts.
    #[derive(Default)]
    pub struct Browsers {
        /// Origins of the web pages that may call this port.
        allowed_origins: Vec<String> = or_empty(list(string("SCHEME://HOST[:PORT] or *", origin))),
        /// Additional names accepted in the `Host` header. With TLS, the default is to accept all.
        allowed_hosts: Vec<String> = or_empty(list(string("NAME, *.DOMAIN or *", host_pattern))),
    }
}

/// The settings that the port of every protocol has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The path of its table.
    pub table: String,
    /// The path of the key that has `listen`.
    pub key: String,
    /// Its address.
    pub listen: SocketAddr,
    /// Its certificates.
    pub tls: Option<ServerTls>,
    /// Whether it may be reachable from other machines without TLS.
    pub allow_plaintext: bool,
    /// Restrictions on web browsers.
    pub browsers: Browsers,
}

/// The reference describes these only for the first [`Port`].
pub(crate) const PORT_KEYS: [&str; 3] = ["allow_plaintext", "allowed_origins", "allowed_hosts"];

impl Key<'_, '_> {
    /// Reads a [`Port`] from the enclosing table. Its address has the key `name`.
    pub fn port(self, name: &str, default: &str) -> Option<Port> {
        let section = self.section;
        let listen = section.key(name, self.doc).or(default, address());
        let tls = section
            .key("tls", "TLS for clients.")
            .optional_table(server_tls);
        let doc = "Allows non-loopback addresses without TLS.";
        let allow_plaintext = section.key("allow_plaintext", doc).or(false, boolean());
        let browsers = Browsers::read(section);
        Some(Port {
            table: section.path("").trim_end_matches('.').to_owned(),
            key: section.path(name),
            listen: listen?,
            tls: tls?,
            allow_plaintext: allow_plaintext?,
            browsers: browsers?,
        })
    }
}

impl Port {
    /// Describes it for the checks of all listeners.
    pub fn listener(&self) -> Listener {
        let table = &self.table;
        let fix = format!("add [{table}.tls], or set {table}.allow_plaintext = true");
        let is_restricted = self.tls.is_none() && !self.allow_plaintext;
        Listener::new(&self.key, Some(self.listen), is_restricted.then_some(&fix))
    }
}

/// Whether a client must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients without a certificate are rejected.
    Required,
    /// A certificate is verified if the client presents one.
    Optional,
}

const CLIENT_AUTH: &[(&str, ClientAuth)] = &[
    ("required", ClientAuth::Required),
    ("optional", ClientAuth::Optional),
];

/// Where the admin port listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// `ADDRESS:PORT`.
    Tcp(SocketAddr),
    /// `unix:PATH`.
    Unix(PathBuf),
}

impl AdminAddress {
    /// Returns the TCP address, if it is one.
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl Admin {
    fn check(&self, section: &mut Section<'_>) {
        // The CA may also issue certificates to nodes and applications, so operators must be listed by name.
        let has_ca = self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
        if has_ca && self.operators.is_empty() {
            section.report(
                "operators",
                "is missing; list the common names of the operators' client certificates",
            );
        }
        if !has_ca && !self.operators.is_empty() {
            section.report(
                "operators",
                "has no effect without a CA; set admin.tls.client_ca",
            );
        }
        if self.tls.is_some() && self.listen.tcp().is_none() {
            section.report(
                "tls",
                "has no effect on a Unix socket; remove it, or listen on a TCP address",
            );
        }
    }
}

/// Reads and checks the TLS settings of a client port.
pub fn server_tls(section: &mut Section<'_>) -> Option<ServerTls> {
    server_tls_with(section, ClientAuth::Required)
}

fn server_tls_with(section: &mut Section<'_>, default: ClientAuth) -> Option<ServerTls> {
    if section.peek("client_ca").is_none() {
        for key in ["client_auth", "client_crl"] {
            section.forbid(key, "has no effect without a CA; set client_ca");
        }
    }
    let mut tls = ServerTls::read(section)?;
    if tls.client_ca.is_some() {
        tls.client_auth.get_or_insert(default);
    }
    Some(tls)
}

fn admin_address() -> Parser<AdminAddress> {
    Parser::new("IP:PORT or unix:PATH", |raw| {
        let text = raw.text()?;
        let address = match (text.parse(), text.strip_prefix("unix:")) {
            (Ok(address), _) => AdminAddress::Tcp(address),
            (_, None | Some("")) => return Err(format!("{text:?} is not valid")),
            (_, Some(path)) => AdminAddress::Unix(raw.dir.join(path)),
        };
        *raw.value = address.to_string().into();
        Ok(address)
    })
}

/// Returns the origin as a browser sends it: in lowercase and without a default port.
fn origin(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    match text.split_once("://") {
        Some((scheme, host)) if !host.is_empty() && !host.contains(['/', '*', '@', ' ']) => {
            let default_port = if scheme == "https" { ":443" } else { ":80" };
            Some(text.trim_end_matches(default_port).to_owned())
        }
        _ => (text == "*").then_some(text),
    }
}

fn host_pattern(text: &str) -> Option<String> {
    let mut labels = text.strip_prefix("*.").unwrap_or(text).split('.');
    (text == "*" || labels.all(|label| is_word(label, "-_"))).then(|| text.to_ascii_lowercase())
}

/// Requires the key `advertise` if `listen` is a wildcard address.
pub fn check_advertised(section: &mut Section<'_>, listen: SocketAddr, is_set: bool) {
    if listen.ip().is_unspecified() && !is_set {
        section.report("advertise", format!("is missing, and other machines cannot connect to {listen}; set the address that they use"));
    }
}

/// A TCP listener.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The path of its key.
    pub key: String,
    /// `None` if it is disabled.
    pub address: Option<SocketAddr>,
    /// The fix to suggest if that is not a loopback address. `None` allows any address.
    pub restriction: Option<String>,
}

impl Listener {
    /// Describes a listener.
    pub fn new(key: &str, address: Option<SocketAddr>, restriction: Option<&str>) -> Self {
        Self {
            key: key.to_owned(),
            address,
            restriction: restriction.map(str::to_owned),
        }
    }
}

/// Checks that no listeners share a port, and that none exposes plaintext by accident.
pub(crate) fn check_listeners(root: &mut Section<'_>, listeners: Vec<Listener>) {
    let mut taken = Vec::new();
    for Listener {
        key,
        address,
        restriction,
    } in listeners
    {
        let Some(address) = address else { continue };
        if let Some((other, at)) = taken.iter().find(|(_, at)| conflict(*at, address)) {
            root.report(
                &key,
                format!("{address} is taken by {other} ({at}); change one of the ports"),
            );
        }
        if let Some(fix) = restriction
            && !address.ip().to_canonical().is_loopback()
        {
            root.report(
                &key,
                format!("{address} is reachable from other machines and has no TLS; {fix}"),
            );
        }
        taken.push((key, address));
    }
}

fn conflict(a: SocketAddr, b: SocketAddr) -> bool {
    // On Linux, [::] also binds the IPv4 port.
    let covers =
        |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    a.port() == b.port() && a.port() != 0 && (covers(a.ip(), b.ip()) || covers(b.ip(), a.ip()))
}
