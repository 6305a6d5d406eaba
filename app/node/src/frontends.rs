//! The client protocols. Each submodule builds one frontend from the configuration, and [`PROTOCOLS`] lists them.

mod consul;
mod etcd;
mod zookeeper;

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::Conf;
use meridian_engine::{DerivedState, Engine, Frontend};
use meridian_home::cluster::Credentials;
use meridian_keyspace::KeyScope;
use meridian_runtime::{
    TaskGroup,
    limits::Limiter,
    telemetry::{Metric, Metrics},
};

use crate::{NodeSpec, Upstream};

/// All protocols.
pub(crate) const PROTOCOLS: [Protocol; 3] = [etcd::PROTOCOL, consul::PROTOCOL, zookeeper::PROTOCOL];

/// How a node checks and opens the frontend of one protocol.
pub(crate) struct Protocol {
    /// Its name in texts. In lowercase, it names its table in `[gateway]` and its part of the status.
    pub(crate) name: &'static str,
    pub(crate) metrics: &'static [Metric],
    /// Returns the problems with its files, its etcd user and the keys that the node may read.
    pub(crate) check: fn(&Conf, &KeyScope) -> Vec<String>,
    /// Binds its ports, if it is configured.
    pub(crate) open: fn(&NodeSpec) -> Result<Option<Opened>>,
}

/// A frontend whose ports are bound.
pub(crate) struct Opened {
    /// The index of the keyspace that the engine must maintain for it.
    pub(crate) derived: Option<Arc<dyn DerivedState>>,
    /// The etcd login that it reads and writes with. The engine uses that of the last protocol that has one.
    pub(crate) login: Option<Credentials>,
    /// The URLs that the region's other gateways list for this one.
    pub(crate) advertise: Option<Vec<String>>,
    pub(crate) start: Start,
}

type Start = Box<dyn FnOnce(&Shared<'_>) -> Result<Arc<dyn Frontend>> + Send>;

/// What all frontends of a node share.
pub(crate) struct Shared<'a> {
    pub(crate) engine: &'a Arc<Engine>,
    pub(crate) limiter: &'a Arc<Limiter>,
    pub(crate) upstream: &'a Upstream,
    pub(crate) metrics: &'a Metrics,
    pub(crate) tasks: &'a TaskGroup,
}

/// Returns a problem if the node's certificate excludes one of the `keys` that the frontend in `table` needs.
fn scope_problem(scope: &KeyScope, table: &str, keys: [&[u8]; 2]) -> Option<String> {
    let missing = keys
        .into_iter()
        .find(|key| !scope.contains(key))?
        .escape_ascii();
    Some(format!(
        "link: the certificate is restricted to {scope}, but [{table}] needs more. Issue one that adds --prefix {missing}"
    ))
}
