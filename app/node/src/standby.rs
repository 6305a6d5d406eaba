//! Connects the source and the standby of a mirror.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_conf::{Cluster as ClusterConf, Mirror as MirrorConf, MirrorMode, MirrorRule};
use meridian_etcd_client::{PeerPort, RemoteConfig, RemoteHome};
use meridian_home::cluster::{Cluster, Credentials};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Source, Standby,
    logical::{Rule, Rules},
    promote::LogicalScope,
};

use super::{
    NodeSpec, Upstream,
    config::{
        remote_config, remote_tls, {self},
    },
};

/// Requests to a member arrive in order only on a single connection.
const MEMBER_CONNECTIONS: usize = 1;

pub(crate) fn source(upstream: &Upstream, home_login: Option<Credentials>) -> Source {
    Source {
        log: upstream.log.clone(),
        home: Cluster::new(upstream.home.clone(), home_login),
        trust: upstream.trust(),
    }
}

/// Connects to the site's own cluster. Returns `None` if the node is not a site's machine.
pub fn site_cluster(spec: &NodeSpec, tasks: &TaskGroup) -> Result<Option<Standby>> {
    if spec.layout.site().is_none() {
        return Ok(None);
    }
    let own = spec.conf.home.as_ref();
    own.map(|own| connect_cluster_of(spec, own, tasks).context("cannot use [home]"))
        .transpose()
}

/// Connects to the cluster as a whole, and to each member separately.
pub fn connect_cluster(cluster: &ClusterConf, tasks: &TaskGroup) -> Result<Standby> {
    Ok(connect_with_log(cluster, remote_config(cluster)?, tasks)?.0)
}

/// Like [`connect_cluster`], for a cluster of `spec` that the installation may manage.
pub fn connect_cluster_of(
    spec: &NodeSpec,
    cluster: &ClusterConf,
    tasks: &TaskGroup,
) -> Result<Standby> {
    let config = RemoteConfig {
        connector: spec.connector(cluster),
        ..remote_config(cluster)?
    };
    Ok(connect_with_log(cluster, config, tasks)?.0)
}

/// Like [`connect_cluster`], but with this `config`. Also returns the cluster's log.
pub(super) fn connect_with_log(
    cluster: &ClusterConf,
    config: RemoteConfig,
    tasks: &TaskGroup,
) -> Result<(Standby, Arc<dyn Log>)> {
    let members = connect_members(cluster, &config, tasks)?;
    let (cluster, log) = connect(config, tasks)?;
    Ok((Standby { cluster, members }, log))
}

fn connect(config: RemoteConfig, tasks: &TaskGroup) -> Result<(Cluster, Arc<RemoteHome>)> {
    let credentials = config.credentials.clone();
    let home = RemoteHome::connect(config, tasks)?;
    Ok((Cluster::new(home.clone(), credentials), home))
}

/// Connects to each member separately.
pub(super) fn connect_members(
    cluster: &ClusterConf,
    config: &RemoteConfig,
    tasks: &TaskGroup,
) -> Result<Vec<Cluster>> {
    let connect_member = |(index, endpoint): (usize, &meridian_conf::Endpoint)| {
        let own = RemoteConfig {
            endpoints: vec![endpoint.to_string()],
            connections: MEMBER_CONNECTIONS,
            reads_status: false,
            ..config.clone()
        };
        let (member, _) = connect(own, tasks)?;
        let Some(peers) = &cluster.peers else {
            return Ok(member);
        };
        let tls = peers.tls.as_ref().map(remote_tls);
        let port = PeerPort::new(
            &peers.endpoints[index].to_string(),
            tls,
            config.connector.clone(),
        );
        Ok(member.with_peer_port(port.context("cannot use the peer endpoints")?))
    };
    let members = cluster.endpoints.iter().enumerate().map(connect_member);
    members.collect()
}

/// Checks a mirror's rules and password files.
pub(super) fn problems(mirror: &MirrorConf) -> Vec<String> {
    let rules = match &mirror.mode {
        MirrorMode::Parity => None,
        MirrorMode::Logical { logical } => {
            let error = rules(&logical.rules, &logical.exclude).err();
            error.map(|error| format!("mirror.logical: {error:#}"))
        }
    };
    let standby = config::login_problem("mirror.standby", mirror.standby.login.as_ref());
    let home = config::login_problem("mirror.home", mirror.home.as_ref());
    rules.into_iter().chain(standby).chain(home).collect()
}

pub(super) fn rules(rules: &[MirrorRule], exclude: &[String]) -> Result<Rules> {
    let bytes = |text: &String| text.clone().into_bytes();
    let rule = |rule: &MirrorRule| {
        let MirrorRule { prefix, to } = rule;
        Rule {
            prefix: bytes(prefix),
            to: to.as_ref().map(bytes),
        }
    };
    let rules = rules.iter().map(rule).collect();
    Ok(Rules::new(rules, exclude.iter().map(bytes).collect())?)
}

/// The key ranges that a logical mirror owns. `None` for a parity mirror, which owns all keys.
pub fn logical_scope(mirror: &MirrorConf) -> Result<Option<LogicalScope>> {
    match &mirror.mode {
        MirrorMode::Parity => Ok(None),
        MirrorMode::Logical { logical } => {
            let rules = rules(&logical.rules, &logical.exclude)?;
            Ok(Some(LogicalScope {
                mirror: mirror.name.clone(),
                ranges: rules.ranges(meridian_standby::Side::Standby),
            }))
        }
    }
}
