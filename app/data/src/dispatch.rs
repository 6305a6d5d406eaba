//! Decides who may do what (decision 0031), and runs a request's command.
//!
//! An operator who has the local token is the node's own user, and can read the node's certificate and passwords anyway.
//! Any other gets what etcd grants to the login in the request, or to a client without one. `developer` has the rules for
//! those who are not operators.

use std::sync::Arc;

use meridian_admin::server::Operator;
use meridian_engine::Mode;
use meridian_etcd_api::{Method, etcdserverpb as pb};
use meridian_frontend::SpaceRequest;
use meridian_history::{
    Author, Budget, Error, EtcdPast, Job, Past, Permissions, RESERVED, Selection, Space, Stamps,
    protocol::{Command, HistoryRequest, Interface, Line, Names},
};
use meridian_home::cluster::{Cluster, Credentials, RangeRead};
use meridian_keyspace::KeyRange;
use meridian_runtime::{escape, unescape};
use tokio::sync::{Mutex, mpsc};

use crate::{
    catalog,
    developer::{self, Developer},
    edit, folders, frontends,
    instances::{self, Permission},
    node::Node,
    owners,
    replica::ReplicaPast,
    search::{self, Query},
    services::Services,
    turns::Turn,
};

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 1 << 20;

/// The fractions of the node's memory for the requests of all operators, and of all developers. They are separate, so that
/// no developer can keep an operator from an undo.
const OPERATORS_FRACTION: usize = 4;
const DEVELOPERS_FRACTION: usize = 16;

/// Who has sent a request, once that is verified.
pub(crate) enum Caller {
    Operator(Operator),
    Developer(Box<Developer>, Turn),
}

pub(crate) struct Dispatcher {
    pub(crate) node: Node,
    /// Held during an undo, which has several states of its keys in memory.
    undoing: Mutex<()>,
    operators_budget: Budget,
    developers_budget: Budget,
}

impl Dispatcher {
    pub(crate) fn new(node: Node) -> Self {
        Self {
            undoing: Mutex::default(),
            operators_budget: Budget::new(node.memory_bytes / OPERATORS_FRACTION),
            developers_budget: Budget::new(node.memory_bytes / DEVELOPERS_FRACTION),
            node,
        }
    }

    /// Returns the home with the operator's login. `is_node` says that this is the node's own.
    async fn operators_cluster(
        &self,
        request: &HistoryRequest,
        is_node: bool,
    ) -> Result<Cluster, Error> {
        let engine = &self.node.engine;
        let cluster = match &request.login {
            Some((user, password)) => Cluster::new(
                engine.home().clone(),
                Some(Credentials::new(user, password)),
            ),
            None if is_node => self.node.own.clone(),
            None if self.node.is_anonymous && engine.mode() != Mode::Authorizing => {
                Cluster::new(engine.home().clone(), None)
            }
            None => return Err(Error::Login(needs_login(request))),
        };
        if request.login.is_some() {
            cluster.login_metadata().await.map_err(|error| {
                if error.is_auth_required() {
                    Error::Login(
                        "authentication failed: etcd rejects this user or password".to_owned(),
                    )
                } else {
                    error.into()
                }
            })?;
        }
        Ok(cluster)
    }

    pub(crate) async fn run(
        &self,
        request: &HistoryRequest,
        caller: &Caller,
        author: &Arc<Author>,
        output: mpsc::Sender<Line>,
    ) -> Result<Line, Error> {
        let engine = &self.node.engine;
        let (developer, has_local_token) = match caller {
            Caller::Operator(operator) => (None, operator.has_local_token),
            Caller::Developer(developer, _) => (Some(developer.as_ref()), false),
        };
        let is_node = has_local_token && request.login.is_none();
        let (cluster, limit_max, undoing) = match caller {
            Caller::Developer(developer, turn) => {
                developer.check(request)?;
                (
                    developer.cluster.clone(),
                    developer::LIMIT_MAX,
                    turn.undoing(),
                )
            }
            Caller::Operator(_) => (
                self.operators_cluster(request, is_node).await?,
                LIMIT_MAX,
                &self.undoing,
            ),
        };
        let selection = Selection {
            name: unescape(&request.key),
            is_prefix: request.prefix,
        };
        if request.reserved && !has_local_token {
            return Err(Error::Denied("only the node's own user may include Meridian's keys; run the command on its machine".to_owned()));
        } else if request.names == Names::Etcd
            && !request.reserved
            && selection.name.starts_with(RESERVED)
        {
            let way = match request.interface {
                Interface::Command => {
                    let flags = self
                        .node
                        .tables()
                        .map(|(_, table)| format!("--{}", table.name()));
                    format!(
                        "use {} or --include-reserved",
                        Vec::from_iter(flags).join(", ")
                    )
                }
                Interface::Page => "open the section of their protocol".to_owned(),
            };
            return Err(Error::Denied(format!(
                "the keys under meridian/ are reserved; {way}"
            )));
        } else if selection.name.is_empty() && !selection.is_prefix {
            return Err(Error::Other(
                "the key is empty; give a key or a prefix".to_owned(),
            ));
        }

        let datacenter = request.datacenter.as_deref().unwrap_or(engine.region());
        let space: Box<dyn Space + '_> = match &request.names {
            Names::Etcd => Box::new(self.node.etcd_keys(request.reserved)),
            Names::Services => Box::new(Services),
            Names::Protocol(name) => self.node.space_of(
                name,
                &SpaceRequest {
                    datacenter: &datacenter.to_lowercase(),
                    author,
                    checks_login: !is_node,
                },
            )?,
        };
        // The sources check no permissions, so etcd must allow a read of each range first. A developer who is an etcd
        // user gets those keys of a range that etcd has just listed as readable.
        let checks_ranges = !is_node && !developer.is_some_and(Developer::is_etcd_user);
        let ranges = match request.command {
            Command::Catalog(_) | Command::Instance(_) => catalog::ranges(),
            _ => space.ranges(&selection),
        };
        for range in &ranges {
            if !engine.scope().covers(range.span()) {
                return Err(Error::Denied(format!(
                    "this node's certificate is restricted to {}; use another node",
                    engine.scope()
                )));
            } else if checks_ranges {
                check_readable(&cluster, range).await?;
            }
        }
        let _turn = match request.command {
            Command::Undo(_) => Some(undoing.lock().await),
            _ => None,
        };
        let now = self.node.catch_up().await?;
        let replica = Arc::new(ReplicaPast(engine.clone()));
        let replica_keys = replica.keyspace()?;
        let readable_key = developer.and_then(Developer::first_readable_key);
        let key = readable_key.unwrap_or(ranges[0].span().start);
        let key = key.max(&[0][..]).to_vec();
        let live: [Arc<dyn Past>; 2] = [
            replica.clone(),
            Arc::new(EtcdPast {
                cluster: cluster.clone(),
                key,
                now,
            }),
        ];
        let mut sources = Vec::from(live);
        let mut stamps = vec![replica as Arc<dyn Stamps>];
        // An archive is a backup, which no protocol offers to its clients.
        if let Some(archiver) = &self.node.archiver
            && developer.is_none()
        {
            sources.push(archiver.archive());
            stamps.push(archiver.archive());
        }
        let job = Job {
            space: &*space,
            selection,
            permissions: developer.map(|developer| developer as &dyn Permissions),
            replica: replica_keys,
            budget: match developer {
                Some(_) => &self.developers_budget,
                None => &self.operators_budget,
            },
            sources,
            stamps,
            cluster,
            now,
            interface: request.interface,
            shows_values: request.values,
            is_exact: request.exact,
            limit: request.limit.unwrap_or(LIMIT_DEFAULT).min(limit_max),
            output,
        };
        if let Names::Protocol(name) = &request.names
            && request.interface == Interface::Page
            && self
                .node
                .protocol_of(name)?
                .0
                .presentation()
                .has_datacenters
        {
            let name = escape(datacenter.as_bytes());
            job.send(Line::Datacenter { name }).await?;
        }
        self.run_command(&job, request, developer, is_node).await
    }

    async fn run_command(
        &self,
        job: &Job<'_>,
        request: &HistoryRequest,
        developer: Option<&Developer>,
        is_node: bool,
    ) -> Result<Line, Error> {
        let name = String::from_utf8_lossy(&job.selection.name);
        match (&request.command, &request.names) {
            (Command::List { after }, _) => folders::list(job, after).await,
            (Command::Search { text, after }, _) => {
                search::run(
                    job,
                    Query {
                        text,
                        in_values: true,
                        after,
                    },
                )
                .await
            }
            (
                &Command::Export {
                    ref after,
                    ref text,
                    in_values,
                },
                _,
            ) => {
                search::export(
                    job,
                    Query {
                        text,
                        in_values,
                        after,
                    },
                )
                .await
            }
            (Command::Get, _) => edit::get(job).await,
            (Command::Read(keys), _) => edit::read(job, keys).await,
            (Command::Write(write), _) => edit::write(job, write).await,
            (Command::Import(writes), _) => edit::import(job, writes).await,
            (Command::History(period), _) => meridian_history::history(job, period).await,
            (Command::Undo(undo), _) => meridian_history::undo(job, undo).await,
            (Command::Owners, _) => owners::list(job).await,
            (Command::Catalog(view), Names::Services) => {
                let store = self.node.store()?;
                let (lines, more) = catalog::read(store, developer, *view, &name, job.limit);
                for line in lines {
                    job.send(line).await?;
                }
                Ok(Line::End { more })
            }
            (Command::Instance(change), Names::Services) => {
                let permission = match developer {
                    Some(developer) => Permission::OfDeveloper(developer),
                    None if is_node => Permission::NotNeeded,
                    None => Permission::OfEtcd(&job.cluster),
                };
                instances::change(self.node.store()?, &name, change, permission).await
            }
            (Command::Catalog(_) | Command::Instance(_), _) => Err(Error::Other(
                "names: only services have a catalog".to_owned(),
            )),
            (Command::Titles, Names::Protocol(protocol)) => {
                frontends::titles(job, self.node.frontend_of(protocol)?).await
            }
            (Command::Listeners, Names::Protocol(protocol)) => {
                frontends::listeners(job, self.node.frontend_of(protocol)?).await
            }
            (Command::Titles | Command::Listeners, _) => Err(Error::Other(
                "names: these have neither titles nor listeners".to_owned(),
            )),
        }
    }
}

pub(crate) fn needs_login(request: &HistoryRequest) -> String {
    let option = match request.interface {
        Interface::Command => " (--user)",
        Interface::Page => "",
    };
    format!("etcd's authentication is on, so this needs an etcd user with the permission{option}")
}

/// Fails unless etcd lets a login read all of `range`. etcd also checks a branch that does not run, and a real read would
/// count all keys, whatever its limit.
async fn check_readable(cluster: &Cluster, range: &KeyRange) -> Result<(), Error> {
    let read = RangeRead {
        limit: 1,
        keys_only: true,
        ..RangeRead::of(range.clone())
    };
    let request = pb::TxnRequest {
        failure: vec![pb::RequestOp {
            request: Some(pb::request_op::Request::RequestRange(read.request())),
        }],
        ..pb::TxnRequest::default()
    };
    let _: pb::TxnResponse = cluster.call(Method::KvTxn, &request).await?;
    Ok(())
}
