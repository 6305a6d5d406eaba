//! `meridian token`: creates, lists and revokes tokens. Also reads back what it has printed.

use std::io::Read;
use std::{
    io::{self, IsTerminal},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args, builder::NonEmptyStringValueParser};
use meridian_admin::printable::printable_line;
use meridian_advice::Advice;
use meridian_installation::{Directory, Grant, HubRequest, Invitation, Record, Role, Token};
use serde_json::{Value, json};

use super::{HUB_TIMEOUT, name};
use crate::command::{report, show_note};

const DEFAULT_TTL: Duration = Duration::from_secs(3_600);

/// The end of the year 9999, in Unix milliseconds. Later dates cannot be formatted.
const DATE_MAX: i64 = 253_402_300_799_000;

#[derive(Args)]
#[group(skip)]
#[command(
    group(ArgGroup::new("action").args(["site", "witness", "gateway", "list", "revoke"]).required(true).multiple(true)),
    group(ArgGroup::new("existing").conflicts_with_all(["site", "witness", "gateway", "reusable", "ttl", "prefix", "host"])),
    after_help = "\
Examples:
  meridian token --site eu --witness ap
  meridian token --site eu | ssh eu-1 sudo meridian join
  # For autoscaled gateways behind a load balancer
  meridian token --gateway sa --reusable --host etcd.sa.example.org"
)]
pub(crate) struct Options {
    /// A machine of a site: it stores the data, serves clients and can become the home (repeatable)
    #[arg(long, value_name = "REGION", value_parser = name)]
    site: Vec<String>,
    /// A machine that only votes in automatic failovers (repeatable)
    #[arg(long, value_name = "REGION", value_parser = name)]
    witness: Vec<String>,
    /// A machine that only serves clients (repeatable)
    #[arg(long, value_name = "REGION", value_parser = name)]
    gateway: Vec<String>,
    /// Admit any number of machines, and let one that has lost its disk join again. Such gateways are dropped when they have been gone for 10 minutes
    #[arg(long)]
    reusable: bool,
    /// How long the tokens are valid [default: 1h; if reusable, until revoked]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
    /// Restrict the gateways to the keys with this prefix (repeatable)
    #[arg(long, conflicts_with_all = ["site", "witness"], value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// Make the machines' certificates also valid for this DNS name or IP address (repeatable)
    #[arg(long)]
    host: Vec<String>,
    /// List the valid tokens, without their secrets
    #[arg(long, group = "existing")]
    list: bool,
    /// Revoke a token. The machines that have joined with it stay
    #[arg(long, value_name = "ID", group = "existing")]
    revoke: Option<String>,
}

pub(super) async fn run(dir: &Directory, options: &Options) -> Result<()> {
    match &options.revoke {
        Some(id) => revoke(dir, id).await,
        None if options.list => list(dir).await,
        None => create(dir, options).await,
    }
}

async fn create(dir: &Directory, options: &Options) -> Result<()> {
    let ttl = options.ttl.or((!options.reusable).then_some(DEFAULT_TTL));
    ensure!(
        options.reusable || ttl <= Some(Token::LIFETIME_MAX),
        "--ttl is longer than 24h. Create tokens shortly before you use them, or pass --reusable"
    );
    let (record, me) = dir.record()?;
    let mut text = format!(
        "# Each token admits {}{}. Run `{}` there, and paste the token. Keep it secret.",
        if options.reusable {
            "any number of new machines"
        } else {
            "one new machine"
        },
        ttl.map_or(String::new(), |ttl| format!(
            " within {}",
            humantime::format_duration(ttl)
        )),
        Advice::Join
    );
    ensure!(
        options.host.is_empty()
            || options.witness.is_empty()
            || options.site.len() + options.gateway.len() == 0,
        "with --host, the witness could pose as the other machines. Create its token separately"
    );
    let mut invitations = Vec::new();
    let mut tokens = Vec::new();
    for (role, regions) in [
        (Role::Site, &options.site),
        (Role::Witness, &options.witness),
        (Role::Gateway, &options.gateway),
    ] {
        for region in regions {
            let (token, mut invitation) = Token::new(
                &record,
                &me.key,
                dir.newest_root()?,
                (role, region),
                ttl.unwrap_or_default(),
            )?;
            invitation.is_reusable = options.reusable;
            invitation.grant = Grant {
                prefixes: options.prefix.clone(),
                hosts: options.host.clone(),
            };
            if ttl.is_none() {
                invitation.expires = Invitation::NEVER;
            }
            text += &format!("\n{token}");
            let mut described = describe(&invitation);
            described["token"] = token.to_string().into();
            tokens.push(described);
            invitations.push(invitation);
        }
    }
    dir.call(&HubRequest::Invite(invitations), HUB_TIMEOUT)
        .await?;
    report(
        &text,
        json!({ "tokens": tokens, "ttl_seconds": ttl.map(|ttl| ttl.as_secs()) }),
    );
    Ok(())
}

/// Reads a token that the operator pastes, or all output of `meridian token` from a pipe or a file.
pub(super) fn read_from_stdin() -> Result<Token> {
    let is_terminal = io::stdin().is_terminal();
    let mut input = Vec::new();
    let read = if is_terminal {
        show_note("Paste the token:");
        let mut lines = io::stdin().lines();
        let first = lines.find(|line| {
            !line
                .as_ref()
                .is_ok_and(|line| line.trim().is_empty() || line.starts_with('#'))
        });
        first.unwrap_or_else(|| Ok(String::new()))
    } else {
        (io::stdin().read_to_end(&mut input)).and_then(|_| meridian_runtime::text::decode(&input))
    };
    let text = read.context("cannot read the token from standard input")?;
    let mut found = Vec::<String>::new();
    for line in meridian_runtime::text::entries(&text) {
        match found.last_mut() {
            // Only the first line of a wrapped token has a colon.
            Some(token) if token.contains(':') && !line.contains(':') => *token += line,
            _ => found.push(line.to_owned()),
        }
    }
    match &found[..] {
        [token] => token.parse(),
        [] => bail!(
            "standard input has no token. Create one with `{}`, and pass it there or in MERIDIAN_TOKEN",
            Advice::Token
        ),
        [..] => bail!(
            "standard input has {} lines. Pass only this machine's token",
            found.len()
        ),
    }
}

async fn list(dir: &Directory) -> Result<()> {
    let tokens = valid_tokens(dir).await?;
    let mut text = format!(
        "{:<13} {:<8} {:<16} {:<21} OPTIONS",
        "ID", "ROLE", "REGION", "EXPIRES"
    );
    for token in &tokens {
        let Invitation {
            role,
            region,
            grant,
            ..
        } = token;
        let expires = expiry(token).unwrap_or("never".into());
        let mut line = format!("{:<13} {role:<8} {region:<16} {expires:<21}", token.id());
        if token.is_reusable {
            line.push_str(" --reusable");
        }
        line.extend(
            grant
                .prefixes
                .iter()
                .map(|prefix| format!(" --prefix {prefix}")),
        );
        line.extend(grant.hosts.iter().map(|host| format!(" --host {host}")));
        text += &format!("\n{}", printable_line(line.trim_end()));
    }
    report(
        &text,
        json!({ "tokens": tokens.iter().map(describe).collect::<Vec<_>>() }),
    );
    Ok(())
}

async fn revoke(dir: &Directory, id: &str) -> Result<()> {
    ensure!(
        valid_tokens(dir)
            .await?
            .iter()
            .any(|token| token.id() == id),
        "no valid token has this id. `{}` shows them",
        Advice::TokenList
    );
    let request = HubRequest::RevokeToken(id.to_owned());
    let reply = dir.call(&request, HUB_TIMEOUT).await?;
    let machines: Vec<_> = (reply.record.iter())
        .flat_map(|record| &record.machines)
        .filter(|machine| machine.token == id)
        .map(|machine| machine.id().to_string())
        .collect();
    let mut text = format!("Revoked {id}.");
    if !machines.is_empty() {
        text += &format!(
            " The machines that have joined with it stay until you remove them: {}.",
            machines.join(", ")
        );
        text += &format!(
            "\nIf it has leaked, `{}` removes all its gateways.",
            Advice::RemoveToken(&id)
        );
    }
    report(&text, json!({ "revoked": id, "machines": machines }));
    Ok(())
}

/// Asks the home, because a hub's copy of the record may lack the newest change. An invitation also drops expired tokens.
pub(crate) async fn record_at_home(dir: &Directory, limit: Duration) -> Result<Record> {
    let request = HubRequest::DryRun(Box::new(HubRequest::Invite(Vec::new())));
    let record = dir.call(&request, limit).await?.record;
    record.context("the site sent no record")
}

async fn valid_tokens(dir: &Directory) -> Result<Vec<Invitation>> {
    Ok(record_at_home(dir, HUB_TIMEOUT).await?.invitations)
}

fn describe(token: &Invitation) -> Value {
    json!({
        "id": token.id(), "role": token.role, "region": token.region, "reusable": token.is_reusable,
        "expires": expiry(token), "prefixes": token.grant.prefixes, "hosts": token.grant.hosts,
    })
}

fn expiry(token: &Invitation) -> Option<String> {
    date(token.expires)
}

/// Formats Unix milliseconds, unless they are out of range.
pub(super) fn date(ms: i64) -> Option<String> {
    if (0..DATE_MAX).contains(&ms) {
        let time = UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs());
        Some(humantime::format_rfc3339_seconds(time).to_string())
    } else {
        None
    }
}
