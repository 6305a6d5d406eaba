//! `meridian remove`: takes another machine out of the installation.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, ArgAction, Args, builder::UnknownArgumentValueParser};
use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_conf::is_within;
use meridian_installation::{
    Directory, HubRequest, Machine, Record, Role, SettingsRequest, split_name,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    HUB_TIMEOUT,
    credentials::{operators_secrets, rotation_steps},
    show_removed,
    token::record_at_home,
    wait_for_machines,
};
use crate::command::{report, show_note, show_warning};

/// Time for the home to work again, once the hubs refuse a thief that has disturbed it.
const LOCK_OUT_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Args)]
#[group(skip)]
#[command(arg = former_flag())]
pub(crate) struct Options {
    /// The machine
    #[arg(value_name = "REGION/NAME", required_unless_present = "token")]
    id: Option<String>,
    /// Revoke this leaked token, and remove all gateways that have joined with it
    #[arg(long, value_name = "ID", requires = "stolen", conflicts_with_all = ["id", "former"])]
    token: Option<String>,
    /// Also end everything that it has issued or known: tokens, client certificates, the root and the archive's key.
    /// A machine that is still listed is locked out even if no home works
    #[arg(long)]
    stolen: bool,
    /// Act only on the earlier machines with this name, and keep the one that has replaced them
    #[arg(long)]
    former: bool,
}

/// Refuses the former name of `--stolen` with an error that has the present one.
fn former_flag() -> Arg {
    Arg::new("revoke-clients")
        .long("revoke-clients")
        .hide(true)
        .action(ArgAction::SetTrue)
        .value_parser(UnknownArgumentValueParser::suggest_arg("--stolen"))
}

pub(super) async fn run(dir: &Directory, options: &Options) -> Result<()> {
    match (&options.id, &options.token) {
        (Some(id), _) => remove_machine(dir, id, options).await,
        (None, Some(token)) => remove_gateways_of(dir, token).await,
        (None, None) => bail!("name a machine, or pass --token"),
    }
}

async fn remove_gateways_of(dir: &Directory, token: &str) -> Result<()> {
    let before = record_at_home(dir, HUB_TIMEOUT).await?;
    let request = HubRequest::RemoveGatewaysOf(token.to_owned());
    let reply = dir.call(&request, HUB_TIMEOUT).await?;
    let record = reply.record.context("the site sent no record")?;
    wait_for_machines(dir, &record, None).await?;
    let joined = |machines: &[Machine], is_gateway: bool| -> Vec<String> {
        let own = machines.iter().filter(|machine| {
            machine.token == token && (machine.role == Role::Gateway) == is_gateway
        });
        own.map(|machine| machine.id().to_string()).collect()
    };
    let is_stolen_gateway = |old: &&Machine| old.token == token && old.role == Role::Gateway;
    if let Some(old) = record.removed.iter().find(is_stolen_gateway) {
        show_remaining_steps(dir, Role::Gateway, &old.region, &record).await;
    }
    let removed = joined(&before.machines, true);
    let others = joined(&record.machines, false);
    ensure!(
        others.is_empty(),
        "{token} is revoked, but these machines have joined with it and are no gateways: {}. Remove each one that is not \
         yours by its name, with --stolen",
        others.join(", ")
    );
    report(
        &format!(
            "Revoked {token}, and removed {} gateways. Join those that are yours again, with a new token.",
            removed.len()
        ),
        json!({ "revoked": token, "removed": removed }),
    );
    Ok(())
}

async fn remove_machine(dir: &Directory, id: &str, options: &Options) -> Result<()> {
    let suspect = (!options.former).then_some(id);
    let request = HubRequest::Remove {
        id: id.to_owned(),
        is_stolen: options.stolen,
        is_former: options.former,
    };
    let call = async |limit| {
        let reply = dir.call_except(suspect, &request, limit).await?;
        reply.record.context("the site sent no record")
    };
    let (before, me) = dir.record()?;
    let may_force = options.stolen && !options.former;
    let mut result = call(HUB_TIMEOUT).await;
    if may_force && result.is_err() && take_home_from(dir, id, &before, &me).await {
        result = call(HUB_TIMEOUT).await;
    }
    let record = match result {
        Ok(record) => record,
        // The thief may be the cause.
        Err(error) if may_force => {
            let hubs = lock_out(dir, id, &before).await;
            if hubs.is_empty() {
                let is_former = |old: &Machine| old.id().to_string() == id;
                if before.removed.iter().any(is_former) && !before.machines.iter().any(is_former) {
                    return Err(error.context(format!(
                        "{id} has no access now, but its tokens can be revoked only while a home works. Repeat the command then"
                    )));
                }
                return Err(error);
            }
            // The hubs need a moment to close their links to the thief. Until then, a stolen home still answers
            // through them, so an early refusal does not show that a home works without it.
            let deadline = Instant::now() + LOCK_OUT_TIME;
            let mut result = call(LOCK_OUT_TIME).await;
            while result.is_err() && Instant::now() < deadline {
                sleep(RETRY_DELAY).await;
                result = call(deadline - Instant::now()).await;
            }
            match result {
                Ok(record) => record,
                // A recovery would not help.
                Err(error) if has_working_home(dir, suspect, Duration::ZERO).await => {
                    let hubs = hubs.join(", ");
                    return Err(error.context(format!(
                        "{hubs} locked {id} out, but its secrets still work. Repeat the command"
                    )));
                }
                Err(_) => {
                    show_locked_out(id, &hubs);
                    return Ok(());
                }
            }
        }
        Err(error) if options.former || me.role != Role::Site => return Err(error),
        Err(error) => {
            show_note("if the machine was stolen, add --stolen: that needs neither it nor a home");
            return Err(error);
        }
    };
    // A machine that has removed itself gets no further response.
    if record.machine(&me.key).is_some() {
        wait_for_machines(dir, &record, suspect).await?;
    }
    if before.is_rotating() && !record.is_rotating() {
        show_warning(&format!(
            "the machine had the key of the new root, so the rotation is cancelled. Run `{}` again",
            Advice::CredentialsRotateRoot
        ));
    }
    let mut named = (record.removed.iter()).filter(|old| old.id().to_string() == id);
    // With --former, all of them are removed, and the advice for a hub covers the others.
    let hub = named.clone().find(|old| old.role == Role::Site);
    let old = match hub {
        Some(hub) if options.former => Some(hub),
        Some(_) | None => named.next_back(),
    };
    match old {
        Some(old) if options.stolen => {
            let has_ended_forgotten =
                |record: &Record| record.forgotten_gateways.get(&old.region) == Some(&true);
            let is_witness = old.role == Role::Witness;
            if is_witness && has_ended_forgotten(&record) && !has_ended_forgotten(&before) {
                show_warning(&format!(
                    "one of the gateways that {} has dropped may have had this name too, so these also count as stolen",
                    old.region
                ));
                show_remaining_steps(dir, Role::Gateway, &old.region, &record).await;
            }
            show_remaining_steps(dir, old.role, &old.region, &record).await;
            check_namesakes(id, old.role, &record)?;
        }
        None if options.stolen => {
            let (region, _) = id.split_once('/').unwrap_or_default();
            show_warning(&format!(
                "no machine {id} is known any more, so it counts as one of the gateways that {region} has dropped. If you have meant \
                 another machine, check its name in `{}`",
                Advice::Status
            ));
            show_remaining_steps(dir, Role::Gateway, region, &record).await;
            report(
                &format!("Revoked the tokens of the gateways that {region} has dropped."),
                json!({ "removed_dropped_gateways_of": region }),
            );
            return Ok(());
        }
        Some(old) if old.role != Role::Witness && !old.state.is_stolen => show_warning(&format!(
            "the other machines now refuse it, but clients would still accept it as a server. If it was stolen, run `{}`",
            Advice::RemoveFormerStolen(&id)
        )),
        Some(_) | None => {}
    }
    if options.former {
        report(
            &format!("The keys of the earlier machines named {id} are revoked."),
            json!({ "removed": id }),
        );
    } else {
        show_removed(id, Some(record));
    }
    Ok(())
}

/// Reports the earlier machines named `id` that keep some access after the removal of a stolen machine with `role`.
///
/// Only the operator can tell which one was stolen: a hub's thief can hide behind a gateway with the hub's name, and a
/// gateway's thief can take the name of a former hub in order to have the certificates of its clients revoked.
fn check_namesakes(id: &str, role: Role, record: &Record) -> Result<()> {
    let roles: Vec<_> = record
        .unrevoked_namesakes(id, role)
        .map(|old| old.role)
        .collect();
    let advice = format!(
        "If that one was stolen, its tokens and certificates work until you run `{}`",
        Advice::RemoveFormerStolen(&id)
    );
    // Replacing a machine keeps its role, so only another role is suspicious.
    let other = roles.iter().find(|earlier| **earlier != role);
    if let Some(earlier) = other {
        bail!(
            "the {role} {id} is removed, but a machine with the role {earlier} had this name before. {advice}"
        );
    }
    if !roles.is_empty() {
        show_warning(&format!(
            "an earlier machine had the name {id} too. {advice}"
        ));
    }
    Ok(())
}

/// Asks the machine named `id` to hand the home over to the site of `me`, which loses no write. Returns whether it has.
async fn take_home_from(dir: &Directory, id: &str, record: &Record, me: &Machine) -> bool {
    let hubs = record.hubs();
    let target = hubs
        .iter()
        .find(|hub| hub.id().to_string() == id && hub.region != me.region);
    let Some(target) = target else {
        return false;
    };
    let request = HubRequest::Settings(SettingsRequest::Switchover(me.region.clone()));
    let has_moved = dir.call_hub(target, &request).await.is_ok();
    if has_moved {
        show_note(&format!("Moved the home to {}", me.region));
    }
    has_moved
}

/// Lets all other hubs refuse the machine named `id`. Returns those that have confirmed it.
async fn lock_out(dir: &Directory, id: &str, record: &Record) -> Vec<String> {
    let request = &HubRequest::LockOut(id.to_owned());
    let mut calls = Vec::new();
    for hub in record
        .hubs()
        .into_iter()
        .filter(|hub| hub.id().to_string() != id)
    {
        calls.push(async move {
            dir.call_hub(hub, request)
                .await
                .ok()
                .map(|_| hub.id().to_string())
        });
    }
    join_all(calls).await.into_iter().flatten().collect()
}

fn show_locked_out(id: &str, hubs: &[String]) {
    report(
        &format!(
            "{} locked {id} out, but no home works without it. Any writes that it still accepts will be lost.\n\
             Run `{recover}` now, which completes the removal. Then repeat this command to see what is left to do.",
            hubs.join(", "),
            recover = Advice::Recover
        ),
        json!({ "locked_out": id, "hubs": hubs }),
    );
}

/// Waits for up to `limit`. The hub `suspect` is not asked.
async fn has_working_home(dir: &Directory, suspect: Option<&str>, limit: Duration) -> bool {
    // Reading the newest list of tokens needs the home's lease, as a write does.
    let probe = HubRequest::DryRun(Box::new(HubRequest::Invite(Vec::new())));
    dir.call_except(suspect, &probe, limit).await.is_ok()
}

/// Prints what only the operator can do after the theft of a machine with `role` in `region`.
async fn show_remaining_steps(dir: &Directory, role: Role, region: &str, record: &Record) {
    let mut steps = Vec::new();
    if !has_working_home(dir, None, HUB_TIMEOUT).await {
        steps.push(format!(
            "Run `{}` now: without that machine, all writes have stopped.",
            Advice::Recover
        ));
    }
    let may_be_thief = |machine: &&Machine| {
        machine.role == role
            && machine.region == region
            && record.revoked_tokens.contains(&machine.token)
    };
    let mut suspects = BTreeMap::<&str, Vec<String>>::new();
    for machine in record.machines.iter().filter(may_be_thief) {
        let of_token = suspects.entry(&machine.token).or_default();
        of_token.push(machine.id().to_string());
    }
    for (token, machines) in suspects {
        let mut step = format!(
            "These machines have joined with a token that it had: {}. Repeat this command for each one that is not yours.",
            machines.join(", ")
        );
        if role == Role::Gateway {
            step += &format!(" `{}` removes all of them.", Advice::RemoveToken(&token));
        }
        steps.push(step);
    }
    let mut secrets = operators_secrets(dir).await;
    if record.is_rotating() && role != Role::Witness {
        steps.extend(rotation_steps(dir, record, &secrets));
    }
    if role == Role::Site {
        steps.push(format!(
            "The client certificates that it has issued are revoked. Create new ones with `{}`, and create new reusable tokens.",
            Advice::Credentials(&"NAME")
        ));
        steps.push(format!(
            "Look for what the thief has added, in `{}`, `{}` and etcd's users.",
            Advice::Status,
            Advice::ConfigShow
        ));
    }
    if role == Role::Site && record.client_cas.iter().any(|ca| !ca.is_listed()) {
        steps.push(
            "The gateways accept a CA from --client-ca, which the thief could have set. Repeat your init command with \
             your own file, or with --client-ca /dev/null if you have none."
                .to_owned(),
        );
    }
    if role == Role::Site && record.bucket.is_some() {
        steps.push(
            "Revoke its credentials for the arbiter's bucket, and restart the nodes of all sites with new ones. Until \
             then the thief can stop writes or cause a failover."
                .to_owned(),
        );
    }
    if role != Role::Witness {
        secrets.retain(|name| {
            role == Role::Site
                || is_within(split_name(name).1, "gateway")
                || is_within(split_name(name).1, "tracing")
        });
        if !secrets.is_empty() {
            steps.push(format!(
                "Replace those of your own secrets that it had: {}.",
                secrets.join(", ")
            ));
        }
        steps.push(format!(
            "Change the passwords of the clients that have used it, and restart the gateways in {region}."
        ));
    }
    if role != Role::Gateway {
        steps.push(format!(
            "Run `{}`. If the thief has damaged the arbiter, it advises a recovery.",
            Advice::Status
        ));
    }
    show_warning(&format!("this is left to you:\n- {}", steps.join("\n- ")));
}
