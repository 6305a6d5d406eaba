//! `meridian logins`. The node does the work.

use anyhow::{Context, Error, Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use meridian_admin::client::{self, AdminClient};
use meridian_node::logins::{Line, NamespaceLogin, PATH, Request, UnconfirmedToken};
use serde_json::json;

use crate::command::{Exit, report, show, show_warning};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create a login with rights to namespaces, and print its password
    Create(CreateOptions),
    /// List the logins and their namespaces
    List(AdminClient),
    /// Delete a login; its password stops working at once
    Delete(DeleteOptions),
    /// Turn logins and Consul's ACLs off on all gateways, after you have unset gateway.acl
    Disable(AdminClient),
    /// List, accept or reject the ACL tokens that an upgrade has suspended
    Review(ReviewOptions),
}

#[derive(Args)]
#[command(
    after_help = "Examples:\n  meridian logins review\n  meridian logins review --accept first\n  meridian logins review --reject second"
)]
pub(crate) struct ReviewOptions {
    /// Make a token work: a name from the list, or a whole set, first or second (repeatable)
    #[arg(long, value_name = "TOKEN", value_delimiter = ',')]
    accept: Vec<String>,
    /// Delete a token, or a whole set (repeatable)
    #[arg(
        long,
        value_name = "TOKEN",
        value_delimiter = ',',
        conflicts_with = "accept"
    )]
    reject: Vec<String>,
    #[command(flatten)]
    admin: AdminClient,
}

#[derive(Args)]
#[command(
    group = ArgGroup::new("rights").args(["read", "write"]).required(true).multiple(true),
    after_help = "Examples:\n  meridian logins create shop --write dev --read public\n  meridian logins create auditor --read dev,prod"
)]
pub(crate) struct CreateOptions {
    /// Name of the login in the list and in the audit log
    name: String,
    /// Namespace whose configs and services it may read (repeatable)
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    read: Vec<String>,
    /// Namespace in which it may also publish configs and register instances (repeatable)
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    write: Vec<String>,
    #[command(flatten)]
    admin: AdminClient,
}

#[derive(Args)]
pub(crate) struct DeleteOptions {
    /// Name of the login
    name: String,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) async fn run(command: Command) -> Result<Exit> {
    let (request, mut admin) = match command {
        Command::Create(CreateOptions {
            name,
            read,
            write,
            admin,
        }) => (Request::Create(NamespaceLogin { name, read, write }), admin),
        Command::List(admin) => (Request::List, admin),
        Command::Delete(DeleteOptions { name, admin }) => (Request::Delete(name), admin),
        Command::Disable(admin) => (Request::Disable, admin),
        Command::Review(ReviewOptions {
            accept,
            reject,
            admin,
        }) => {
            let request = if !accept.is_empty() {
                Request::Accept(accept)
            } else if !reject.is_empty() {
                Request::Reject(reject)
            } else {
                Request::Review
            };
            (request, admin)
        }
    };
    request.check().map_err(Error::msg)?;
    crate::dev::select_if_alone(&mut admin).await;
    if let Request::Delete(name) = &request {
        refuse_password(&admin, name).await?;
    }
    let mut is_done = false;
    let mut logins = Vec::new();
    let mut tokens = Vec::new();
    let mut count = 0;
    let mut each = |text: &str| {
        let line: Line = serde_json::from_str(text)
            .context("the node sent an invalid line; check that it runs the same release")?;
        match line {
            // Scripts capture the output, so it has nothing but the password.
            Line::Password(password) => report(&password, json!({ "password": password })),
            Line::Login(login) => logins.push(login),
            Line::Unconfirmed(token) => tokens.push(token),
            Line::Count(changed) => count = changed,
            Line::Warning(warning) => show_warning(&warning),
            Line::Done => is_done = true,
            Line::Failed(reason) => bail!("{reason}"),
        }
        Ok(())
    };
    client::stream_lines(&admin, &format!("{PATH}?{request}"), &mut each).await?;
    ensure!(
        is_done,
        "the connection to the node ended early, so the outcome is unknown"
    );
    match request {
        Request::Create(_) => {}
        Request::List => report(&describe(&logins), &logins),
        Request::Delete(name) => show(&format!("Deleted the login {name}.")),
        Request::Disable => show(
            "Logins are off, unless another gateway still has gateway.acl. They remain stored.",
        ),
        Request::Review => report(&describe_tokens(&tokens), &tokens),
        Request::Accept(_) => report(
            &format!("Accepted {count} tokens."),
            json!({ "accepted": count }),
        ),
        Request::Reject(_) => report(
            &format!("Deleted {count} tokens."),
            json!({ "rejected": count }),
        ),
    }
    Ok(Exit::Success)
}

/// Fails if `name` has the form of a password, and no login has that name. The node would write the name to its log.
async fn refuse_password(admin: &AdminClient, name: &str) -> Result<()> {
    if !name.split('-').map(str::len).eq([8, 4, 4, 4, 12]) {
        return Ok(());
    }
    let mut exists = false;
    let mut each = |text: &str| {
        exists |=
            matches!(serde_json::from_str(text), Ok(Line::Login(login)) if login.name == name);
        Ok(())
    };
    client::stream_lines(admin, &format!("{PATH}?{}", Request::List), &mut each).await?;
    ensure!(
        exists,
        "that is a password, and not the name of a login. `{}` lists the names",
        meridian_advice::Advice::LoginsList
    );
    Ok(())
}

fn describe_tokens(tokens: &[UnconfirmedToken]) -> String {
    if tokens.is_empty() {
        return "No token is suspended.".to_owned();
    }
    // A stranger may have written the description and the identities, so both are escaped.
    let line = |token: &UnconfirmedToken| {
        let UnconfirmedToken {
            name,
            description,
            created,
            rights,
        } = token;
        format!("{name}  {created}  {description:?}  {rights:?}")
    };
    tokens.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn describe(logins: &[NamespaceLogin]) -> String {
    if logins.is_empty() {
        return "There are no logins.".to_owned();
    }
    let width = logins
        .iter()
        .map(|login| login.name.len())
        .fold(0, usize::max);
    let mut lines = Vec::new();
    for login in logins {
        let mut line = format!("{:width$}", login.name);
        for (access, namespaces) in [("write", &login.write), ("read", &login.read)] {
            if !namespaces.is_empty() {
                line += &format!("  {access}: {}", namespaces.join(","));
            }
        }
        lines.push(line);
    }
    lines.join("\n")
}
