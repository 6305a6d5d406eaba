//! `POST /logins` on the admin port: creates, lists and deletes the logins for namespaces (decision 0053), and
//! reviews the tokens that a migration has suspended (decision 0057).
//!
//! A password gives access to data. So while etcd's authentication is on, an operator's credential is not enough, as
//! in `keys`: the request needs the local token, whose holder can read the node's own passwords anyway.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_admin::server::{Action, Operator};
use meridian_advice::Advice;
pub use meridian_catalog::permissions::{NamespaceLogin, UnconfirmedToken};
use meridian_catalog::{
    CatalogHandle,
    permissions::{Access, Rule},
    store::Store,
};
use meridian_engine::Reader;
use meridian_runtime::{
    TaskGroup,
    address::is_word,
    audit::{AUTHOR, Author},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::timeout};

use crate::protocols::{PROTOCOLS, stored_logins, unconfirmed};

/// The path of the action. Its query is a [`Request`], and each line of its output is a [`Line`] in JSON.
pub const PATH: &str = "/logins";

/// Longer than the catalog tries to write, so that its more exact error comes first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// With these, a query has under 10 KiB, and the admin port accepts 16 KiB.
const NAME_BYTES_MAX: usize = 64;
const NAMESPACES_MAX: usize = 128;
const TOKENS_MAX: usize = 128;

const NO_CATALOG: &str = "this node serves no protocol that has logins; use a gateway that serves Nacos or Consul clients";

const NEEDS_LOCAL_TOKEN: &str = "unless etcd's authentication is off, only the node's own user may manage logins; run \
    the command on the node's machine";

/// What an operator asks for. As a query it looks like `create&name=shop&read=public&write=dev`, which has no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Creates this login.
    Create(NamespaceLogin),
    /// Lists all logins.
    List,
    /// Deletes the login with this name.
    Delete(String),
    /// Stops all gateways from enforcing logins and ACLs.
    Disable,
    /// Lists the suspended tokens.
    Review,
    /// Makes the suspended tokens with these names, or of these sets, work.
    Accept(Vec<String>),
    /// Deletes them.
    Reject(Vec<String>),
}

/// A line of the response. The last one is [`Line::Done`] or [`Line::Failed`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// The password of the new login.
    Password(String),
    /// An entry of the list.
    Login(NamespaceLogin),
    /// A suspended token.
    Unconfirmed(UnconfirmedToken),
    /// How many tokens were accepted or rejected.
    Count(usize),
    /// Something that the operator still has to do.
    Warning(String),
    /// The request has succeeded.
    Done,
    /// The request has failed for this reason.
    Failed(String),
}

impl Request {
    /// Checks that the names are within their limits, and cannot change the meaning of a query.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::Create(login) => {
                check_name("the login's name", &login.name)?;
                let count = login.read.len() + login.write.len();
                if !(1..=NAMESPACES_MAX).contains(&count) {
                    return Err(format!(
                        "--read and --write name {count} namespaces; name 1 to {NAMESPACES_MAX}"
                    ));
                }
                let mut namespaces = login.read.iter().chain(&login.write);
                namespaces.try_for_each(|namespace| check_name("the namespace", namespace))
            }
            Self::Delete(name) => check_name("the login's name", name),
            Self::Accept(tokens) | Self::Reject(tokens) => {
                if !(1..=TOKENS_MAX).contains(&tokens.len()) {
                    return Err(format!(
                        "name 1 to {TOKENS_MAX} tokens at a time, or a whole set"
                    ));
                }
                let is_valid = |name: &String| name.len() <= NAME_BYTES_MAX && is_word(name, ".-");
                match tokens.iter().find(|name| !is_valid(name)) {
                    Some(name) => Err(format!(
                        "{name:?} names no token; use first, second, or a name that `{}` prints",
                        Advice::LoginsReview
                    )),
                    None => Ok(()),
                }
            }
            Self::List | Self::Disable | Self::Review => Ok(()),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(login) => {
                write!(f, "create&name={}", login.name)?;
                for namespace in &login.read {
                    write!(f, "&read={namespace}")?;
                }
                for namespace in &login.write {
                    write!(f, "&write={namespace}")?;
                }
                Ok(())
            }
            Self::List => f.write_str("list"),
            Self::Delete(name) => write!(f, "delete&name={name}"),
            Self::Disable => f.write_str("disable"),
            Self::Review => f.write_str("review"),
            Self::Accept(tokens) => write!(f, "accept&token={}", tokens.join("&token=")),
            Self::Reject(tokens) => write!(f, "reject&token={}", tokens.join("&token=")),
        }
    }
}

impl FromStr for Request {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split('&');
        let command = parts.next().unwrap_or_default();
        let mut login = NamespaceLogin::default();
        let mut tokens = Vec::new();
        for part in parts {
            match (command, part.split_once('=')) {
                ("create" | "delete", Some(("name", name))) => name.clone_into(&mut login.name),
                ("create", Some(("read", namespace))) => login.read.push(namespace.to_owned()),
                ("create", Some(("write", namespace))) => login.write.push(namespace.to_owned()),
                ("accept" | "reject", Some(("token", name))) => tokens.push(name.to_owned()),
                _ => return Err(format!("unknown option {part:?}")),
            }
        }
        let request = match command {
            "create" => Self::Create(login),
            "list" => Self::List,
            "delete" => Self::Delete(login.name),
            "disable" => Self::Disable,
            "review" => Self::Review,
            "accept" => Self::Accept(tokens),
            "reject" => Self::Reject(tokens),
            other => return Err(format!("{other:?} is not a command for logins")),
        };
        request.check()?;
        Ok(request)
    }
}

/// Returns the action behind [`PATH`].
pub(crate) fn action(catalog: Option<&CatalogHandle>, tasks: &TaskGroup) -> Action {
    let store = catalog.map(|catalog| catalog.store.clone());
    let tasks = tasks.clone();
    Arc::new(move |query: &str, operator: Operator| {
        let request: Request = query.parse()?;
        let Some(store) = store.clone() else {
            return Err(NO_CATALOG.to_owned());
        };
        if !operator.has_local_token && !store.engine.is_readable_by(Reader::Anonymous) {
            return Err(NEEDS_LOCAL_TOKEN.to_owned());
        }
        let author = Author::new(&operator.name, operator.address, &store.region, "admin");
        let (output, lines) = mpsc::channel(1);
        let serving = AUTHOR.scope(
            Some(Arc::new(author)),
            Box::pin(serve(store, request, output)),
        );
        let stop = tasks.token();
        tasks.spawn("logins", async move {
            stop.run_until_cancelled(serving).await;
        });
        Ok(lines)
    })
}

async fn serve(store: Arc<Store>, request: Request, output: mpsc::Sender<String>) {
    let result = timeout(REQUEST_TIMEOUT, run(&store, request))
        .await
        .context("the home did not respond, so the outcome is unknown")
        .and_then(|result| result);
    let lines = match result {
        Ok(mut lines) => {
            lines.push(Line::Done);
            lines
        }
        Err(error) => vec![Line::Failed(format!("{error:#}"))],
    };
    for line in lines {
        let text = serde_json::to_string(&line).expect("serializing plain data cannot fail");
        if output.send(text + "\n").await.is_err() {
            return;
        }
    }
}

async fn run(store: &Store, request: Request) -> Result<Vec<Line>> {
    match request {
        Request::Create(login) => {
            let name = login.name.clone();
            let rules = rules_of(&login)?;
            let created = stored_logins::create(store, login, rules).await?;
            let password = created.with_context(|| {
                format!(
                    "the login {name} exists already. Choose another name, or run `{}` first",
                    Advice::LoginsDelete(&name)
                )
            })?;
            let mut lines = vec![Line::Password(password)];
            if !stored_logins::are_enabled(store) {
                lines.push(Line::Warning(format!(
                    "logins are off, so no gateway checks this password yet. Turn them on with `{}`",
                    Advice::ConfigSetTo(&"gateway.acl.default_policy=deny")
                )));
            }
            Ok(lines)
        }
        Request::List => {
            let logins = stored_logins::list(store).await?;
            Ok(logins.into_iter().map(Line::Login).collect())
        }
        Request::Delete(name) => {
            let existed = stored_logins::delete(store, &name).await?;
            ensure!(
                existed,
                "there is no login {name}. `{}` lists them",
                Advice::LoginsList
            );
            Ok(Vec::new())
        }
        Request::Disable => {
            stored_logins::disable(store).await?;
            Ok(Vec::new())
        }
        Request::Review => {
            let tokens = unconfirmed::list(store).await?;
            Ok(tokens.into_iter().map(Line::Unconfirmed).collect())
        }
        Request::Accept(tokens) => {
            let (count, refused) = unconfirmed::accept(store, &tokens).await?;
            ensure!(
                refused.is_empty(),
                "accepted {count} tokens, but not those for which a working token has the same accessor id or \
                 secret: {}. Reject them, or delete the working tokens first",
                refused.join(", ")
            );
            Ok(vec![Line::Count(count)])
        }
        Request::Reject(tokens) => {
            let count = unconfirmed::reject(store, &tokens).await?;
            Ok(vec![Line::Count(count)])
        }
    }
}

/// Returns the rules for the login's namespaces in all protocols, because other gateways may serve more than this one.
fn rules_of(login: &NamespaceLogin) -> Result<Vec<Rule>> {
    let mut rules = Vec::new();
    for (namespaces, access) in [(&login.read, Access::Read), (&login.write, Access::Write)] {
        for namespace in namespaces {
            for protocol in PROTOCOLS {
                rules.extend(protocol.namespace_rules(namespace, access)?);
            }
        }
    }
    Ok(rules)
}

fn check_name(what: &str, name: &str) -> Result<(), String> {
    if name.len() <= NAME_BYTES_MAX && is_word(name, "_-") {
        Ok(())
    } else {
        Err(format!(
            "{what} {name:?} is invalid; use 1 to {NAME_BYTES_MAX} letters, digits, _ and -"
        ))
    }
}
