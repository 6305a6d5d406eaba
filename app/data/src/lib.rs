//! Answers `POST /keys` of the admin port: all that the data page does, and `meridian history` and `undo`.
//!
//! This file authenticates a request and records it in the audit log. `dispatch` checks its permissions, and passes it to the
//! module of its command, or to [`meridian_history`].

mod catalog;
mod developer;
mod dispatch;
mod edit;
mod folders;
mod frontends;
mod instances;
mod node;
mod owners;
mod replica;
mod scan;
mod search;
mod services;
mod turns;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use developer::Developer;
use dispatch::{Caller, Dispatcher, needs_login};
use meridian_admin::server::{KeysAction, Requester};
use meridian_history::{
    Author, Error,
    protocol::{Command, HistoryRequest, Line, Names},
};
use meridian_runtime::{
    TaskGroup,
    audit::{AUTHOR, Entry, Event},
    limits, unescape,
};
pub use node::Node;
pub use replica::ReplicaPast;
use tokio::sync::mpsc;
use turns::DeveloperTurns;

struct Service {
    dispatcher: Dispatcher,
    developers: DeveloperTurns,
}

/// Returns the handler. It runs in `tasks`, which should have a thread of their own, so that a long history delays no client.
pub fn action(node: Node, tasks: TaskGroup) -> KeysAction {
    let service = Arc::new(Service {
        dispatcher: Dispatcher::new(node),
        developers: DeveloperTurns::default(),
    });
    Arc::new(move |request, requester| {
        let (output, lines) = mpsc::channel(64);
        let service = service.clone();
        let stop = tasks.token();
        tasks.spawn("request", async move {
            stop.run_until_cancelled(service.authenticate_and_serve(request, requester, output))
                .await;
        });
        lines
    })
}

impl Service {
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
        let account = self.dispatcher.node.limiter.account(peer);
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
            self.dispatcher.node.catch_up().await?;
            let login = Developer::log_in(&self.dispatcher.node, &request);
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
                if matches!(error, Error::Denied(_) | Error::Login(_)) {
                    let author = self.author("developer", address);
                    let user = request.login.as_ref().map(|(user, _)| user.as_str());
                    Entry::new(Event::Denied, &author, ("log in", "PermissionDenied"), user)
                        .record();
                }
                let _ = output.send(failure(&error)).await;
            }
        }
    }

    fn author(&self, user: &str, address: Option<IpAddr>) -> Arc<Author> {
        let region = self.dispatcher.node.engine.region();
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
            || matches!(
                request.command,
                Command::Write(_) | Command::Import(_) | Command::Instance(_)
            );
        let verb = match &request.command {
            Command::List { .. } => "list",
            Command::Search { .. } => "search",
            Command::Export { .. } => "export",
            Command::Read(_) => "read",
            Command::Import(_) => "import",
            Command::History(_) => "history",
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
            Names::Protocol(name) if self.dispatcher.node.protocol_of(name).is_ok() => name,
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
        let keys = match &request.command {
            Command::Import(writes) => writes.iter().map(|(key, _)| unescape(key)).collect(),
            _ => vec![key],
        };
        let record =
            |event, outcome: &str| Entry::new(event, &author, (&action, outcome), &keys).record();
        if writes {
            record(Event::Operator, "Started");
            tracing::info!(operator = ?author.user, "{verb} started");
        }
        let running = AUTHOR.scope(
            Some(author.clone()),
            self.dispatcher
                .run(&request, caller, &author, output.clone()),
        );
        let result = tokio::select! {
            result = Box::pin(running) => result,
            () = output.closed() => return record(Event::Operator, "Interrupted"),
        };
        let result = result.map_err(|error| match error {
            Error::Call(error) if error.is_auth_required() => match caller {
                Caller::Operator(_) => Error::Login(format!("{error}: {}", needs_login(&request))),
                Caller::Developer(..) => Error::Denied(error.to_string()),
            },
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
            Err(Error::Denied(_) | Error::Login(_)) => record(Event::Denied, "PermissionDenied"),
            Err(_) => record(Event::Operator, "Failed"),
        }
        let _ = output
            .send(result.unwrap_or_else(|error| failure(&error)))
            .await;
    }
}

fn failure(error: &Error) -> Line {
    Line::Failed {
        why: error.to_string(),
        needs_login: matches!(error, Error::Login(_)),
    }
}
