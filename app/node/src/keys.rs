//! `POST /keys` on the admin port: browsing, editing, history and undo. This file decides who may do what (decision 0031).
//!
//! An operator who has the local token is the node's own user, and can read the node's certificate and passwords anyway.
//! Any other gets what etcd grants to the login in the request, or to a client without one. `developer` has the rules for
//! those who are not operators.

mod catalog;
mod developer;
mod frontends;
mod instances;
mod replica;
mod services;
mod turns;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use developer::Developer;
use instances::Permission;
use meridian_admin::server::{KeysAction, Operator, Requester};
use meridian_catalog::store::Store;
use meridian_conf::{Conf, ProtocolTable};
use meridian_engine::{Admission, Level, Mode, Reader};
use meridian_etcd_api::{Method, etcdserverpb as pb};
use meridian_frontend::{Frontend, SpaceRequest};
use meridian_history::{
    Author, Budget, Error, EtcdKeys, EtcdPast, Job, Past, Permissions, Prefixed, RESERVED,
    Selection, Space, Stamps,
    protocol::{Command, HistoryRequest, Line, Names},
};
use meridian_home::cluster::{Cluster, Credentials, RangeRead};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::{
    TaskGroup,
    audit::{AUTHOR, Entry, Event},
    limits, unescape,
};
pub(crate) use replica::ReplicaPast;
use services::Services;
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, sleep},
};
use turns::{DeveloperTurns, Turn};

use crate::{
    NodeSpec, config,
    protocols::{PROTOCOLS, key_names},
    status::Components,
};

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 1 << 20;

/// The fractions of the node's memory for the requests of all operators, and of all developers. They are separate, so that
/// no developer can keep an operator from an undo.
const OPERATORS_FRACTION: usize = 4;
const DEVELOPERS_FRACTION: usize = 16;

/// How long a request waits for the home's revision to reach the replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

const NEEDS_LOGIN: &str =
    "etcd's authentication is on, so this needs an etcd user with the permission (--user)";

/// Who has sent a request, once that is verified.
enum Caller {
    Operator(Operator),
    Developer(Box<Developer>, Turn),
}

struct Keys {
    conf: Arc<Conf>,
    node: Arc<Components>,
    /// Held during an undo, which has several states of its keys in memory.
    undoing: Mutex<()>,
    developers: DeveloperTurns,
    operators_budget: Budget,
    developers_budget: Budget,
    /// The node's own login, if it has one.
    own: Cluster,
    /// Whether a call without a token is anonymous. A mirror's client certificate can name a user.
    is_anonymous: bool,
}

/// Returns the handler. It has its own thread, so that a long history delays no client.
pub(crate) fn action(
    spec: &NodeSpec,
    node: &Arc<Components>,
    tasks: &TaskGroup,
) -> Result<KeysAction> {
    let conf = &spec.conf;
    let memory = config::to_usize(config::memory_bytes(spec));
    let engine = &node.engine;
    let keys = Arc::new(Keys {
        conf: Arc::new(conf.clone()),
        node: node.clone(),
        undoing: Mutex::default(),
        developers: DeveloperTurns::default(),
        operators_budget: Budget::new(memory / OPERATORS_FRACTION),
        developers_budget: Budget::new(memory / DEVELOPERS_FRACTION),
        own: match config::home_login(conf)? {
            Some(login) => Cluster::new(engine.home().clone(), Some(login)),
            None => engine.cluster().clone(),
        },
        is_anonymous: config::forwards_clients(conf),
    });
    let tasks = tasks.child_with_threads("keys", 1)?;
    Ok(Arc::new(move |request, requester| {
        let (output, lines) = mpsc::channel(64);
        let keys = keys.clone();
        let stop = tasks.token();
        tasks.spawn("request", async move {
            stop.run_until_cancelled(keys.authenticate_and_serve(request, requester, output))
                .await;
        });
        lines
    }))
}

impl Keys {
    async fn authenticate_and_serve(
        &self,
        request: HistoryRequest,
        requester: Requester,
        output: mpsc::Sender<Line>,
    ) {
        let address = match requester {
            Requester::Operator(operator) => {
                let user = match &request.login {
                    Some((user, _)) => format!("{} as {user}", operator.name),
                    None => operator.name.clone(),
                };
                let author = self.author(&user, operator.address);
                let caller = Caller::Operator(operator);
                return self.serve(request, &caller, author, &output).await;
            }
            Requester::Developer { address } => address,
        };
        // The node's own calls are exempt from quotas and fair shares, and a developer's must not be.
        let peer = address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let account = self.node.limiter.account(peer);
        let serving = self.serve_developer(request, (address, peer), output);
        limits::run_for_client(&account, serving).await;
    }

    /// `peer` stands in for the `address` of a client on the Unix socket.
    async fn serve_developer(
        &self,
        request: HistoryRequest,
        (address, peer): (Option<IpAddr>, IpAddr),
        output: mpsc::Sender<Line>,
    ) {
        let logging_in = async {
            self.catch_up().await?;
            let login = Developer::log_in(&self.node, &request);
            let developer = self.developers.log_in(peer, login).await?;
            let turn = self.developers.take(developer.name())?;
            Ok::<_, Error>((developer, turn))
        };
        let login = tokio::select! {
            login = logging_in => login,
            () = output.closed() => return,
        };
        match login {
            Ok((developer, turn)) => {
                let author = self.author(&developer.name(), address);
                let caller = Caller::Developer(Box::new(developer), turn);
                self.serve(request, &caller, author, &output).await;
                // Keep the login's turn until the client has read all lines, as the admin port does with its own.
                let _ = output.reserve_many(output.max_capacity()).await;
            }
            Err(error) => {
                if matches!(error, Error::Denied(_)) {
                    let author = self.author("developer", address);
                    let user = request.login.as_ref().map(|(user, _)| user.as_str());
                    Entry::new(Event::Denied, &author, ("log in", "PermissionDenied"), user)
                        .record();
                }
                let why = error.to_string();
                let _ = output.send(Line::Failed { why }).await;
            }
        }
    }

    fn author(&self, user: &str, address: Option<IpAddr>) -> Arc<Author> {
        let region = self.node.engine.region();
        Arc::new(Author::new(user, address, region, "admin"))
    }

    async fn serve(
        &self,
        request: HistoryRequest,
        caller: &Caller,
        author: Arc<Author>,
        output: &mpsc::Sender<Line>,
    ) {
        let writes = matches!(&request.command, Command::Undo(undo) if undo.confirm.is_some())
            || matches!(request.command, Command::Write(_) | Command::Instance(_));
        let verb = match &request.command {
            Command::List { .. } => "list",
            Command::Search { .. } => "search",
            Command::Export => "export",
            Command::History { .. } => "history",
            Command::Undo(_) if writes => "undo",
            Command::Undo(_) => "plan undo",
            Command::Get => "get",
            Command::Write(write) if write.content.is_some() => "put",
            Command::Write(_) => "delete",
            Command::Owners => "list owners",
            Command::Titles => "list titles",
            Command::Listeners => "list listeners",
            Command::Catalog(_) => "read catalog",
            Command::Instance(_) => "change instance",
        };
        let values = if request.values { " with values" } else { "" };
        let names = match &request.names {
            Names::Etcd => "etcd",
            Names::Services => "services",
            Names::Protocol(name) if key_names().any(|(known, _)| known == name) => name,
            Names::Protocol(_) => "unknown",
        };
        let action = format!("{verb} {names}{values}");
        let key = [
            unescape(&request.key),
            if request.prefix {
                b"*".into()
            } else {
                Vec::new()
            },
        ]
        .concat();
        let record =
            |event, outcome: &str| Entry::new(event, &author, (&action, outcome), [&key]).record();
        if writes {
            record(Event::Operator, "Started");
            tracing::info!(operator = ?author.user, "{verb} started");
        }
        let running = AUTHOR.scope(
            Some(author.clone()),
            self.run(&request, caller, &author, output.clone()),
        );
        let result = tokio::select! {
            result = Box::pin(running) => result,
            () = output.closed() => return record(Event::Operator, "Interrupted"),
        };
        let result = result.map_err(|error| match error {
            Error::Call(error) if error.is_auth_required() => Error::Denied(match caller {
                Caller::Operator(_) => format!("{error}: {NEEDS_LOGIN}"),
                Caller::Developer(..) => error.to_string(),
            }),
            other => other,
        });
        match &result {
            Ok(Line::Done {
                changed, revisions, ..
            }) => {
                record(
                    Event::Operator,
                    format!(
                        "Changed {changed} keys {}",
                        revisions.as_deref().unwrap_or_default()
                    )
                    .trim_end(),
                );
            }
            Ok(_) => record(Event::Operator, "Ok"),
            Err(Error::Denied(_)) => record(Event::Denied, "PermissionDenied"),
            Err(_) => record(Event::Operator, "Failed"),
        }
        let _ = output
            .send(result.unwrap_or_else(|error| Line::Failed {
                why: error.to_string(),
            }))
            .await;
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
            None if is_node => self.own.clone(),
            None if self.is_anonymous && engine.mode() != Mode::Authorizing => {
                Cluster::new(engine.home().clone(), None)
            }
            None => return Err(Error::Denied(NEEDS_LOGIN.to_owned())),
        };
        if request.login.is_some() {
            cluster.login_metadata().await.map_err(|error| {
                if error.is_auth_required() {
                    Error::Denied(
                        "authentication failed: etcd rejects this user or password".to_owned(),
                    )
                } else {
                    error.into()
                }
            })?;
        }
        Ok(cluster)
    }

    async fn run(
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
            let flags: Vec<_> = key_names().map(|(name, _)| format!("--{name}")).collect();
            return Err(Error::Denied(format!(
                "the keys under meridian/ are reserved; use {} or --include-reserved",
                flags.join(", ")
            )));
        } else if selection.name.is_empty() && !selection.is_prefix {
            return Err(Error::Other(
                "the key is empty; give a key or a prefix".to_owned(),
            ));
        }

        let datacenter = request.datacenter.as_deref().unwrap_or(engine.region());
        let space: Box<dyn Space + '_> = match &request.names {
            Names::Etcd => Box::new(self.etcd_keys(request.reserved)),
            Names::Services => Box::new(Services),
            Names::Protocol(name) => self.space_of(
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
        let now = self.catch_up().await?;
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
            shows_values: request.values,
            is_exact: request.exact,
            limit: request.limit.unwrap_or(LIMIT_DEFAULT).min(limit_max),
            output,
        };
        match (&request.command, &request.names) {
            (Command::Catalog(view), Names::Services) => {
                let name = String::from_utf8_lossy(&job.selection.name);
                let (lines, more) =
                    catalog::read(self.store()?, developer, *view, &name, job.limit);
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
                let service = String::from_utf8_lossy(&job.selection.name);
                instances::change(self.store()?, &service, change, permission).await
            }
            (Command::Titles, Names::Protocol(name)) => {
                let (frontend, _) = self.frontend_of(name)?;
                frontends::titles(&job, frontend).await
            }
            (Command::Listeners, Names::Protocol(name)) => {
                let (frontend, _) = self.frontend_of(name)?;
                frontends::listeners(&job, frontend).await
            }
            (command, _) => meridian_history::run(&job, command).await,
        }
    }

    fn store(&self) -> Result<&Store, Error> {
        match &self.node.catalog {
            Some(catalog) => Ok(&*catalog.store),
            None => Err(not_served("service discovery")),
        }
    }

    fn etcd_keys(&self, shows_reserved: bool) -> EtcdKeys {
        let conf = self.conf.clone();
        let engine = self.node.engine.clone();
        let claim = move |key: &[u8]| {
            PROTOCOLS
                .iter()
                .filter_map(|protocol| protocol.claim(&conf, &engine, key))
                .max()
        };
        EtcdKeys {
            shows_reserved,
            claim: Box::new(claim),
        }
    }

    /// Returns the names of the protocol whose table is called `name`.
    fn space_of(
        &self,
        name: &str,
        request: &SpaceRequest<'_>,
    ) -> Result<Box<dyn Space + '_>, Error> {
        let (frontend, table) = self.frontend_of(name)?;
        Ok(frontend
            .space(request)
            .unwrap_or_else(|| Box::new(Prefixed(table.prefix.as_bytes()))))
    }

    /// Returns the running frontend whose table is called `name`, and that table.
    fn frontend_of(&self, name: &str) -> Result<(&dyn Frontend, &'static ProtocolTable), Error> {
        let mut known = PROTOCOLS
            .iter()
            .filter_map(|protocol| Some((protocol.name(), protocol.table()?)));
        let (title, table) = known
            .find(|(_, table)| table.name() == name)
            .ok_or_else(|| Error::Other("names: is not a known protocol".to_owned()))?;
        let running = self.node.frontends.iter().find(|(own, _)| *own == title);
        let (_, frontend) = running.ok_or_else(|| not_served(title))?;
        Ok((&**frontend, table))
    }

    /// Waits until the replica has every acknowledged write, and returns its revision.
    async fn catch_up(&self) -> Result<Revision, Error> {
        let engine = &self.node.engine;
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

fn not_served(name: &str) -> Error {
    Error::Other(format!(
        "this node does not serve {name} clients; use the admin port of a gateway that does"
    ))
}
