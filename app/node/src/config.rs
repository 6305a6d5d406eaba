//! Converts the configuration into each component's settings, and checks that clients cannot use the node's logins.

use anyhow::{Context, Result, bail};
use meridian_conf::{ClientTls, Cluster, Conf, FilePair, Login, Scheme};
use meridian_engine::{
    EngineConfig,
    auth::AuthConfig,
    quota::{Amounts, Content, QuotaConfig},
};
use meridian_etcd_client::{RemoteConfig, RemoteTls};
use meridian_frontend::login::builtin_frontend_login;
use meridian_home::cluster::{Credentials, FRONTEND_USER, HUB_USER};
use meridian_keyspace::{HistoryLimits, KeyRange, KeyScope};
use meridian_link::NodeName;
use meridian_problems::{LoginKind, Problem};
use meridian_revlog::topology::Trust;
use meridian_runtime::{
    limits::{ClientLimits, Limit, Resource},
    tls::{
        Identity, {self},
    },
};
use parking_lot::Mutex;

use crate::{NodeSpec, protocols::PROTOCOLS};

/// The name of whichever cluster is the home, for [`read_login`].
pub(super) const THE_HOME: &str = "the home";

/// The logins of this process, each with the name of its cluster. All clients of a cluster share one.
static LOGINS: Mutex<Vec<(String, Login, Credentials)>> = Mutex::new(Vec::new());

pub(super) fn node_name(conf: &Conf) -> NodeName {
    NodeName {
        region: conf.node.region.clone(),
        name: conf.node.name.clone(),
    }
}

pub(super) fn remote_config(cluster: &Cluster) -> Result<RemoteConfig> {
    Ok(RemoteConfig {
        tls: cluster.tls.as_ref().map(remote_tls),
        credentials: read_login(
            cluster.login.as_ref(),
            &format!("etcd at {}", cluster.endpoints[0]),
        )?,
        ..RemoteConfig::of(cluster.endpoints.iter().map(ToString::to_string))
    })
}

pub(super) fn remote_tls(tls: &ClientTls) -> RemoteTls {
    let ClientTls { ca, identity } = tls.clone();
    let identity = identity.map(|FilePair { cert, key }| Identity { cert, key });
    RemoteTls { ca, identity }
}

/// Returns the key prefixes that the node's certificate allows. Fails if the node's roles need other keys.
pub(super) fn key_scope(spec: &NodeSpec) -> Result<KeyScope> {
    let Some(links) = spec.layout.links() else {
        return Ok(KeyScope::default());
    };
    let me = node_name(&spec.conf);
    let scope = links.link_config(&spec.conf.link).identity(&me)?.scope;
    if scope.is_restricted() && (spec.conf.mirror.is_some() || spec.layout.site().is_some()) {
        bail!(
            "the certificate is restricted to {scope}, but hubs and mirrors need all keys. Issue one without --prefix."
        );
    }
    Ok(scope)
}

/// The replica's history takes at most this fraction of the node's memory, and so does the compressed log.
const HISTORY_FRACTION: u64 = 8;
const WINDOW_FRACTION: u64 = 32;

/// The log is compressed in groups of 4 MiB, and a reader can start only at the beginning of a group. The minimum fits
/// the current group and the previous one.
const WINDOW_BYTES_MIN: u64 = 8 << 20;
const WINDOW_BYTES_MAX: u64 = 64 << 20;

/// The memory that the node may use.
pub(super) fn memory_bytes(spec: &NodeSpec) -> u64 {
    let limit = meridian_runtime::os::memory_limit().unwrap_or(u64::MAX);
    // The site's etcd runs under the same limit.
    let has_member = spec.layout.site_member().is_some();
    let default = if has_member { limit / 2 } else { limit };
    spec.conf.node.memory_bytes.unwrap_or(default).min(limit)
}

/// The compressed log that is kept for nodes that reconnect. A node that lags by more may need a snapshot.
pub(super) fn window_bytes(spec: &NodeSpec) -> usize {
    to_usize((memory_bytes(spec) / WINDOW_FRACTION).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX))
}

/// The largest response of past revisions that the node takes from etcd in one piece. Decoding it doubles that.
pub(super) fn history_response_bytes(spec: &NodeSpec) -> usize {
    to_usize(memory_bytes(spec) / (2 * HISTORY_FRACTION))
}

pub(super) fn engine_config(spec: &NodeSpec) -> EngineConfig {
    let mut config = EngineConfig {
        quotas: quota_configs(&spec.conf),
        ..EngineConfig::new(spec.conf.node.name.clone(), spec.conf.node.region.clone())
    };
    config.history.bytes =
        (config.history.bytes).min(to_usize(memory_bytes(spec) / HISTORY_FRACTION));
    let Some(gateway) = spec.conf.gateway.as_ref() else {
        return config;
    };
    EngineConfig {
        history: HistoryLimits {
            revisions: to_usize(gateway.replica.history_revisions),
            ..config.history
        },
        auth: AuthConfig {
            max_age: gateway.auth.max_age,
            client_cert_auth: gateway.auth.client_cert_auth,
        },
        progress_interval: (gateway.etcd.as_ref()).map_or(config.progress_interval, |etcd| {
            etcd.progress_notify_interval
        }),
        ..config
    }
}

pub(super) fn quota_configs(conf: &Conf) -> Vec<QuotaConfig> {
    let ranges = |prefix: &String| {
        let name = prefix.strip_prefix('/').unwrap_or(prefix);
        let of_protocols = PROTOCOLS
            .iter()
            .flat_map(|protocol| protocol.quota_ranges(conf, name));
        let mut ranges: Vec<_> = of_protocols.collect();
        let own = (KeyRange::prefix(prefix.as_bytes()), Content::Keys);
        ranges.retain(|(range, _)| !range.span().overlaps(&own.0.span()));
        ranges.push(own);
        ranges
    };
    let config = |(name, quota): (&String, &meridian_conf::Quota)| QuotaConfig {
        name: name.clone(),
        user: quota.user.as_deref().map(Into::into),
        ranges: quota.prefix.iter().flat_map(ranges).collect(),
        limits: Amounts {
            keys: quota.keys,
            bytes: quota.bytes,
            writes_per_second: quota.writes_per_second,
        },
    };
    conf.quotas.iter().map(config).collect()
}

/// Converts a configured limit, saturating.
pub(super) fn to_usize(limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// The signer and verifier of topology records, for a command that starts no node.
pub fn trust(spec: &NodeSpec) -> Result<Trust> {
    match spec.layout.links() {
        Some(links) => meridian_relay::open_trust(&links.link_config(&spec.conf.link))
            .context("cannot use the node's certificate"),
        None => Ok(Trust::without_ca()),
    }
}

pub(super) fn client_limits(spec: &NodeSpec) -> ClientLimits {
    let mut limits = ClientLimits::for_memory(memory_bytes(spec));
    let Some(configured) = spec.conf.gateway.as_ref().map(|gateway| &gateway.limits) else {
        return limits;
    };
    limits.dns_responses_per_second = configured.dns_responses_per_second;
    for (resource, limit) in [
        (Resource::Connections, configured.connections),
        (Resource::Streams, configured.streams),
        (Resource::HomeStreams, configured.home_streams),
        (Resource::Watches, configured.watches),
        (Resource::RequestBytes, configured.request_bytes),
        (Resource::ResponseBytes, configured.response_bytes),
        (Resource::EventBytes, configured.event_bytes),
    ] {
        let derived = limits.get(resource);
        let per_client = limit.per_client.map_or(derived.per_client, to_usize);
        let total = limit.total.map_or(derived.total, to_usize);
        limits = limits.with(resource, Limit { per_client, total });
    }
    limits
}

/// The credentials that mirrors and CLI commands use to log in to the home. They come from `[mirror.home]`
/// if it is set, and otherwise from `[home]`.
pub fn home_login(conf: &Conf) -> Result<Option<Credentials>> {
    let mirror_login = conf.mirror.as_ref().and_then(|mirror| mirror.home.as_ref());
    let node_login = || conf.home.as_ref().and_then(|home| home.login.as_ref());
    read_login(mirror_login.or_else(node_login), THE_HOME).context("cannot log in at the home")
}

/// The logins on which the nodes of an installation depend.
pub(super) fn own_logins(conf: &Conf) -> Result<Vec<Credentials>> {
    let frontends = read_login(builtin_frontend_login(conf).as_ref(), THE_HOME)?;
    Ok(home_login(conf)?.into_iter().chain(frontends).collect())
}

/// Whether clients' calls use this node's connections to `[home]`.
pub(super) fn forwards_clients(conf: &Conf) -> bool {
    conf.gateway.is_some()
}

/// Rejects a `home.tls` certificate that has a common name. etcd would run forwarded calls that have
/// no token as the user of that name.
pub(super) fn certificate_problem(conf: &Conf) -> Option<String> {
    if !forwards_clients(conf) {
        return None;
    }
    let home = conf.home.as_ref()?;
    let uses_tls = home.endpoints.iter().any(|e| e.scheme() == Scheme::Https);
    if !uses_tls {
        return None;
    }
    let files = remote_tls(home.tls.as_ref()?);
    let error = tls::anonymous_client_config(files.ca.as_deref(), files.identity).err()?;
    Some(format!("home.tls: {error}"))
}

/// Returns the credentials for `login` at the cluster that messages call `cluster`.
pub(super) fn read_login(login: Option<&Login>, cluster: &str) -> Result<Option<Credentials>> {
    let Some(login) = login else { return Ok(None) };
    let mut logins = LOGINS.lock();
    if let Some((.., known)) = logins
        .iter()
        .find(|(at, known, _)| at == cluster && known == login)
    {
        return Ok(Some(known.clone()));
    }
    let credentials = Credentials::from_file(&login.user, &login.password_file)?;
    logins.push((cluster.to_owned(), login.clone(), credentials.clone()));
    Ok(Some(credentials))
}

/// One problem for each login whose password etcd rejects.
pub(super) fn rejected_logins() -> Vec<Problem> {
    let logins = LOGINS.lock();
    let rejected = logins
        .iter()
        .filter(|(.., credentials)| credentials.is_rejected());
    let describe = |(cluster, login, _): &(String, Login, _)| Problem::LoginRejected {
        cluster: cluster.clone(),
        user: login.user.clone(),
        login: match login.user.as_str() {
            FRONTEND_USER => LoginKind::Frontend,
            HUB_USER => LoginKind::Hub,
            _ => LoginKind::Configured {
                password_file: login.password_file.display().to_string(),
            },
        },
    };
    rejected.map(describe).collect()
}

/// Checks the password file of the configuration table `table`.
pub(super) fn login_problem(table: &str, login: Option<&Login>) -> Option<String> {
    let error = Credentials::from_file(&login?.user, &login?.password_file).err()?;
    Some(format!("{table}.password_file: {error}"))
}
