//! The parts of a node that requests use.

use std::{sync::Arc, time::Duration};

use meridian_archive::Archiver;
use meridian_catalog::store::Store;
use meridian_conf::{Conf, ProtocolTable};
use meridian_engine::{Admission, Engine, Level, Reader};
use meridian_frontend::{Frontend, Protocol, SpaceRequest};
use meridian_history::{Error, EtcdKeys, Prefixed, Space};
use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use meridian_runtime::limits::Limiter;
use tokio::time::{Instant, sleep};

/// How long a request waits for the home's revision to reach the replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The node whose data is shown.
pub struct Node {
    /// Its settings.
    pub conf: Arc<Conf>,
    /// Its replica and its home.
    pub engine: Arc<Engine>,
    /// The limits of its clients, which developers share.
    pub limiter: Arc<Limiter>,
    /// All protocols, whether or not it serves them.
    pub protocols: &'static [&'static dyn Protocol],
    /// The frontends that it runs, by the names of their protocols.
    pub frontends: Vec<(&'static str, Arc<dyn Frontend>)>,
    /// Its service catalog.
    pub catalog: Option<Arc<Store>>,
    /// The writer of its archive.
    pub archiver: Option<Arc<Archiver>>,
    /// The home, with the node's own login if it has one.
    pub own: Cluster,
    /// Whether a call without a token is anonymous. A mirror's client certificate can name a user.
    pub is_anonymous: bool,
    /// The memory that it may use.
    pub memory_bytes: usize,
}

impl Node {
    /// Returns the protocols whose names differ from etcd's keys, with their tables.
    pub(crate) fn tables(
        &self,
    ) -> impl Iterator<Item = (&'static dyn Protocol, &'static ProtocolTable)> {
        (self.protocols.iter()).filter_map(|protocol| Some((*protocol, protocol.table()?)))
    }

    pub(crate) fn store(&self) -> Result<&Store, Error> {
        (self.catalog.as_deref()).ok_or_else(|| not_served("service discovery"))
    }

    pub(crate) fn etcd_keys(&self, shows_reserved: bool) -> EtcdKeys {
        let (conf, engine, protocols) = (self.conf.clone(), self.engine.clone(), self.protocols);
        let claim = move |key: &[u8]| {
            let claims = protocols
                .iter()
                .filter_map(|protocol| protocol.claim(&conf, &engine, key));
            claims.max()
        };
        EtcdKeys {
            shows_reserved,
            claim: Box::new(claim),
        }
    }

    /// Returns the names of the protocol whose table is called `name`.
    pub(crate) fn space_of(
        &self,
        name: &str,
        request: &SpaceRequest<'_>,
    ) -> Result<Box<dyn Space + '_>, Error> {
        let (_, table) = self.protocol_of(name)?;
        let space = self.frontend_of(name)?.space(request);
        Ok(space.unwrap_or_else(|| Box::new(Prefixed(table.prefix.as_bytes()))))
    }

    /// Returns the protocol whose table is called `name`, and that table.
    pub(crate) fn protocol_of(
        &self,
        name: &str,
    ) -> Result<(&dyn Protocol, &'static ProtocolTable), Error> {
        let found = self.tables().find(|(_, table)| table.name() == name);
        found.ok_or_else(|| Error::Other("names: is not a known protocol".to_owned()))
    }

    /// Returns the running frontend whose table is called `name`.
    pub(crate) fn frontend_of(&self, name: &str) -> Result<&dyn Frontend, Error> {
        let title = self.protocol_of(name)?.0.name();
        let running = self.frontends.iter().find(|(own, _)| *own == title);
        let (_, frontend) = running.ok_or_else(|| not_served(title))?;
        Ok(&**frontend)
    }

    /// Waits until the replica has every acknowledged write, and returns its revision.
    pub(crate) async fn catch_up(&self) -> Result<Revision, Error> {
        let engine = &self.engine;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let reader = Reader::Authorized;
            let level = Level::Linearizable;
            let admission = engine.admit_for(reader, level, Revision::ZERO, Some(deadline));
            let problem = match admission.await {
                Ok(Admission::Local(view)) => return Ok(view.header.revision),
                Ok(Admission::Forward) => {
                    "this node's replica is behind the home; retry, or use another node".to_owned()
                }
                Err(error) => format!("cannot confirm the home's revision: {error}"),
            };
            sleep(CATCH_UP_TIMEOUT / 100).await;
            if Instant::now() >= deadline {
                return Err(Error::Other(problem));
            }
        }
    }
}

fn not_served(name: &str) -> Error {
    Error::Other(format!(
        "this node does not serve {name} clients; use the admin port of a gateway that does"
    ))
}
