//! `meridian config`: shows and changes the settings of an installation, and checks configuration files.

pub(crate) mod input;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context, Error, Result, bail, ensure};
use clap::{Args, Subcommand};
use meridian_admin::client::DEFAULT_DIR;
use meridian_advice::Advice;
use meridian_conf::Setting;
use meridian_installation::{
    Directory, Edit, Editor, HubRequest, REQUEST_BYTES_MAX, RESTART_TIMEOUT, Refusal,
    RolloutProgress, SettingsRequest, Summary, split_name,
};
use meridian_node::ConfiguredNode;
use tokio::time::{Instant, sleep};
use toml::Table;

use self::input::{name_of, parse_values, read_file};
use crate::{
    command::{
        Exit, become_owner, block_on, report, show_error, show_note, show_warning, with_config,
    },
    setup::{BUCKET_CAVEAT, check_archive_lasts},
    status::overview::table,
};

/// The installation gives each etcd port its certificates, unless its own settings have this key.
const ETCD_PLAINTEXT: &str = "gateway.etcd.allow_plaintext";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a command waits for a hub, or for a rollout in which no machine restarts.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

const SET_EXAMPLES: &str = "\
Separate the entries of a list with commas. A file that a setting names is copied to the machines that need it. \
To keep a secret out of the command line, write KEY.file=FILE. The file has one value on each line. \
If a change needs a restart, the nodes restart one at a time, and the command waits for them.

Examples:
  meridian config set quotas.team.prefix=team/ quotas.team.keys=1000
  meridian config set gateway.acl.default_token.file=token.txt
  # Serve ZooKeeper clients on the address of each machine in eu
  meridian config set --region eu gateway.zookeeper.listen=:2181";

const APPLY_NOTES: &str = "\
Settings that the file lacks are unset. If that would end a protection, such as the archive's retention, the audit log or ACLs, \
the command changes nothing. To end a protection, name it at the top of the file, as in unset = [\"audit\"].";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show the settings, where each comes from, and which machines have not applied them
    Show {
        #[command(flatten)]
        target: Target,
        /// Also list the settings that are not set, with their defaults
        #[arg(long)]
        defaults: bool,
    },
    /// Change settings on all machines
    #[command(after_help = SET_EXAMPLES)]
    Set {
        /// The new values
        #[arg(value_name = "KEY=VALUE", required = true)]
        values: Vec<String>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Return settings to their defaults
    Unset {
        /// Keys, or whole tables such as quotas.team
        #[arg(value_name = "KEY", required = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        keys: Vec<String>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Replace the settings with those in a file
    #[command(after_help = APPLY_NOTES)]
    Apply {
        /// A TOML file. The settings of one region go under regions.NAME
        file: PathBuf,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Validate a node's own file, and print it with defaults and environment overrides applied
    Check {
        /// The configuration file
        file: PathBuf,
    },
}

#[derive(Args)]
pub(crate) struct Target {
    /// The node's directory
    #[arg(long, value_name = "DIR", env = "MERIDIAN_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Only for this region [default: all regions]
    #[arg(long)]
    region: Option<String>,
}

#[derive(Args)]
pub(crate) struct ChangeOptions {
    #[command(flatten)]
    target: Target,
    /// Check the change and show it; change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn execute(command: Command) -> Result<Exit> {
    match command {
        Command::Show { target, defaults } => show(&target, defaults),
        Command::Set { values, options } => change(
            parse_values(&values, options.target.region.as_deref()),
            &options,
        ),
        Command::Unset { keys, options } => {
            let unset = keys
                .iter()
                .map(|key| name_of(options.target.region.as_deref(), key))
                .collect();
            change(
                Ok(Edit {
                    unset,
                    ..Edit::default()
                }),
                &options,
            )
        }
        Command::Apply { file, options } => {
            change(read_file(&file, options.target.region.as_deref()), &options)
        }
        Command::Check { file } => with_config(&file, async |spec, _| {
            if let Some(dir) = meridian_conf::installation_of(&file) {
                Directory::new(&dir)?.check_stored()?;
            }
            let text = &spec.conf.effective;
            report(text.trim_end(), text.parse::<Table>()?);
            Ok(Exit::Success)
        }),
    }
}

fn request(edit: &Edit, is_dry_run: bool) -> HubRequest {
    if is_dry_run && edit.set.is_empty() && edit.unset.is_empty() {
        return HubRequest::Settings(SettingsRequest::Show);
    }
    let plain = HubRequest::Settings(SettingsRequest::Edit(edit.clone()));
    if is_dry_run {
        HubRequest::DryRun(Box::new(plain))
    } else {
        plain
    }
}

/// Fails if a hub would not read the request.
pub(crate) fn check_size(edit: &Edit) -> Result<()> {
    // Leaves room for the signature.
    let limit = REQUEST_BYTES_MAX - 1_024;
    ensure!(
        serde_json::to_vec(edit)?.len() as u64 <= limit,
        "the change takes more than {} KiB with its files. Make it in several parts",
        limit >> 10
    );
    Ok(())
}

/// Sends `edit` to a hub. If none runs, makes it in `dir`: the result then lists no machine.
async fn submit(dir: &Directory, edit: &Edit, is_dry_run: bool) -> Result<Summary> {
    check_size(edit)?;
    let reply = match dir.call(&request(edit, is_dry_run), Duration::ZERO).await {
        Err(Refusal::Unavailable(_)) => match dir.try_lock()? {
            Some(_lock) => {
                let node = ConfiguredNode::stopped(&dir.path(Directory::CONFIG));
                return Editor::new(dir.clone(), node)
                    .edit_stopped(edit, is_dry_run)
                    .await;
            }
            None => dir.call(&request(edit, is_dry_run), STALL_TIMEOUT).await?,
        },
        decided => decided?,
    };
    reply.summary.context("the site sent no settings")
}

fn change(parsed: Result<Edit>, options: &ChangeOptions) -> Result<Exit> {
    let refuse = |error: Error| {
        show_error(&format!("{error:#}\nNothing was changed."));
        Ok(Exit::InvalidConfig)
    };
    let edit = match parsed {
        Ok(edit) => edit,
        Err(error) => return refuse(error),
    };
    let dir = Directory::new(&options.target.dir)?;
    become_owner(&options.target.dir)?;
    block_on(async |_| {
        let mut summary = match submit(&dir, &edit, options.dry_run).await {
            Ok(summary) => summary,
            Err(error) if matches!(error.downcast_ref(), Some(Refusal::Unavailable(_))) => {
                return Err(error);
            }
            Err(error) => return refuse(error),
        };
        for change in &summary.changes {
            let (region, key) = split_name(&change.name);
            let place = region
                .map(|region| format!(" in {region}"))
                .unwrap_or_default();
            let [old, new] =
                [&change.old, &change.new].map(|value| value.as_deref().unwrap_or("(not set)"));
            show_note(&format!("{key}{place}: {old} -> {new}"));
        }
        // A command that is repeated after a failure changes nothing, and completes the rollout.
        let was_applied = summary
            .machines
            .iter()
            .all(|machine| machine.progress == RolloutProgress::Applied);
        let former_home = summary.home.clone();
        if !options.dry_run && !summary.machines.is_empty() {
            wait_for_rollout(&dir, &mut summary).await?;
        }
        let applied = summary
            .machines
            .iter()
            .filter(|machine| machine.progress == RolloutProgress::Applied)
            .count();
        let outcome = match summary.machines.len() {
            all if summary.changes.is_empty() && !was_applied => format!("Nothing to change. The stored settings are applied on {applied} of {all} machines."),
            _ if summary.changes.is_empty() => "Nothing to change.".to_owned(),
            _ if options.dry_run => "The checks have passed. Nothing was changed. Most settings restart the nodes, one at a time.".to_owned(),
            0 => "No site responds, so the change is stored on this machine. It applies when this node starts.".to_owned(),
            all => format!("Applied on {applied} of {all} machines."),
        };
        report(&outcome, &summary);
        if let (Some(former), Some(home)) = (&former_home, &summary.home)
            && former != home
        {
            show_warning(&format!(
                "the home has moved from {former} to {home}. To move it back, run `{}` on a machine of {home}",
                Advice::SwitchoverTo(&former)
            ));
        }
        show_caveats(&dir, &summary);
        if !options.dry_run {
            show_archive_key(&dir, &summary);
        }
        Ok(Exit::Success)
    })
}

/// Shows the progress until all reachable machines have the settings, and updates the machines and the home in `summary`.
async fn wait_for_rollout(dir: &Directory, summary: &mut Summary) -> Result<()> {
    let mut last_progress = Instant::now();
    let mut restarting = BTreeMap::new();
    loop {
        let with = |wanted: fn(&RolloutProgress) -> bool| {
            summary
                .machines
                .iter()
                .filter(|machine| {
                    !(machine.is_restricted
                        && matches!(machine.progress, RolloutProgress::Failed(_)))
                })
                .filter(move |machine| wanted(&machine.progress))
        };
        let list = |wanted| {
            with(wanted)
                .map(|machine| format!("\n  {}: {}", machine.id, describe(&machine.progress)))
                .collect::<String>()
        };
        let failed = list(|progress| matches!(progress, RolloutProgress::Failed(_)));
        ensure!(
            failed.is_empty(),
            "the rollout has stopped, and these machines keep their previous settings:{failed}\n\
             The change is stored. If the cause is an earlier change, new quotas apply nevertheless.\n\
             Correct the cause and repeat the command, or take the change back with `{}` or `{}`",
            Advice::ConfigSetTo(&"KEY=VALUE"),
            Advice::ConfigUnset(&"KEY")
        );
        let pending = list(|progress| {
            !matches!(
                progress,
                RolloutProgress::Applied | RolloutProgress::Unreachable
            )
        });
        if pending.is_empty() {
            return Ok(());
        }
        for machine in with(|progress| *progress == RolloutProgress::Restarting) {
            let since = restarting.entry(machine.id.clone()).or_insert_with(|| {
                show_note(&format!("Restarting {}", machine.id));
                Instant::now()
            });
            if since.elapsed() < RESTART_TIMEOUT {
                last_progress = Instant::now();
            }
        }
        if last_progress.elapsed() > STALL_TIMEOUT {
            bail!(
                "the change is stored, but these machines have not applied it:{pending}\n\
                 The rollout continues by itself: see `{}`. If the change itself is the obstacle, take it back",
                Advice::ConfigShow
            );
        }
        sleep(POLL_INTERVAL).await;
        let reply = dir
            .call(&request(&Edit::default(), true), STALL_TIMEOUT)
            .await;
        let newest = reply
            .context("the change is stored, but its progress is not known")?
            .summary;
        // Another hub may respond, which does not have the change yet.
        if let Some(current) = newest.filter(|newest| newest.version >= summary.version) {
            summary.machines = current.machines;
            summary.home = current.home;
            for change in &summary.changes {
                ensure!(
                    current.values.get(&change.name) == change.new.as_ref(),
                    "another command has changed {} meanwhile. See `{config_show}`",
                    change.name,
                    config_show = Advice::ConfigShow
                );
            }
        }
    }
}

fn show_caveats(dir: &Directory, summary: &Summary) {
    for change in &summary.changes {
        if let ("archive.url", Some(url)) = (split_name(&change.name).1, &change.new) {
            check_archive_lasts(dir, url.trim_matches(['"', '\'']));
        }
    }
    let mut new_values = summary
        .changes
        .iter()
        .filter_map(|change| change.new.as_ref());
    if new_values.any(|value| value.contains("--unsafe-no-fsync")) {
        show_warning(
            "with --unsafe-no-fsync, a loss of power loses acknowledged writes, and can damage etcd's data",
        );
    }
    let mut unset = summary.changes.iter().filter(|change| change.new.is_none());
    if unset.any(|change| change.name == "archive.url") {
        show_warning("without archive.url, the installation makes no backups");
    }
    for change in summary
        .changes
        .iter()
        .filter(|change| change.name == "arbiter.url")
    {
        if change.new.is_some() {
            show_note(BUCKET_CAVEAT);
        } else {
            show_warning(
                "without arbiter.url, failover is automatic only with a witness or a third site",
            );
        }
        show_note(&format!(
            "The home changes the arbiter by itself, as soon as all sites work. `{}` shows which one is in use.",
            Advice::Status
        ));
    }
    for name in summary.allowing_plaintext() {
        if summary.changes.iter().any(|change| change.name == name) {
            show_warning(&format!(
                "with {name}, clients need no certificate. Anyone who reaches that port can read and write, unless it requires a login"
            ));
        }
    }
    for machine in &summary.machines {
        if machine.progress == RolloutProgress::Unreachable {
            show_warning(&format!(
                "{} does not respond. It gets the settings when it is back",
                machine.id
            ));
        }
        if let RolloutProgress::Failed(reason) = &machine.progress {
            show_warning(&format!(
                "{} keeps its previous settings: {reason}",
                machine.id
            ));
        }
        let keys = summary
            .changes
            .iter()
            .map(|change| split_name(&change.name).1);
        for key in keys.filter(|key| machine.overrides.contains_key(*key)) {
            show_warning(&format!(
                "{} overrides {key} in its meridian.toml or environment",
                machine.id
            ));
        }
    }
}

fn show_archive_key(dir: &Directory, summary: &Summary) {
    let has_new_archive = summary
        .changes
        .iter()
        .any(|change| change.name == "archive.url" && change.new.is_some());
    let is_unencrypted = summary
        .values
        .get("archive.allow_unencrypted")
        .is_some_and(|value| value == "true");
    if has_new_archive && !is_unencrypted && !summary.values.contains_key("archive.key_file") {
        show_note(&format!(
            "The sites create {}. Keep a copy of it elsewhere: the archive cannot be restored without it.",
            dir.path(Directory::ARCHIVE_KEY).display()
        ));
    }
}

fn describe(progress: &RolloutProgress) -> String {
    match progress {
        RolloutProgress::Unreachable => "does not respond".to_owned(),
        RolloutProgress::Checking => "has not confirmed them yet".to_owned(),
        RolloutProgress::Waiting(reason) => format!("needs a restart, and waits because {reason}"),
        RolloutProgress::Restarting => "is restarting".to_owned(),
        RolloutProgress::Failed(reason) => format!("cannot use them: {reason}"),
        RolloutProgress::Applied => "has applied them".to_owned(),
    }
}

fn show(target: &Target, lists_defaults: bool) -> Result<Exit> {
    let dir = Directory::new(&target.dir)?;
    let mut summary = block_on(async |_| submit(&dir, &Edit::default(), true).await)?;
    let has_hub = !summary.machines.is_empty();
    if let Some(wanted) = &target.region {
        let all = summary.values.clone();
        summary.values.retain(|name, _| match split_name(name) {
            (Some(region), _) => region == wanted,
            (None, key) => !all.contains_key(&name_of(Some(wanted), key)),
        });
        summary
            .machines
            .retain(|machine| split_name(&machine.id).0 == Some(wanted));
        ensure!(
            !has_hub || !summary.machines.is_empty(),
            "--region {wanted} has no machine. `{}` lists them",
            Advice::Status
        );
    }
    let mut rows = Vec::new();
    for (name, value) in &summary.values {
        let (region, key) = split_name(name);
        rows.push((
            key,
            region.map_or("all regions".to_owned(), |region| {
                format!("region {region}")
            }),
            value.clone(),
        ));
    }
    for machine in &summary.machines {
        if machine.overrides.contains_key(ETCD_PLAINTEXT) {
            show_warning(&format!(
                "{ETCD_PLAINTEXT} in the meridian.toml or environment of {} does not turn its TLS off. Remove it there, and use \
                 `{config_set}`",
                machine.id,
                config_set = Advice::ConfigSet
            ));
        }
        rows.extend(machine.overrides.iter().map(|(key, value)| {
            (
                key.as_str(),
                format!("machine {}", machine.id),
                value.clone(),
            )
        }));
    }
    for (key, setting) in
        Setting::all().filter(|(key, _)| lists_defaults && !summary.values.contains_key(*key))
    {
        let default = setting.default.as_ref().map(|value| setting.display(value));
        rows.push((key, "default".to_owned(), default.unwrap_or_default()));
    }
    rows.sort();
    let cells = rows
        .into_iter()
        .map(|(key, source, value)| [key.to_owned(), source, value]);
    let mut lines = table(["SETTING", "SET FOR", "VALUE"], cells);
    if lines.is_empty() {
        lines.push(format!(
            "All settings have their defaults. `{}` lists them.",
            Advice::ConfigShowDefaults
        ));
    }
    let behind: Vec<_> = summary
        .machines
        .iter()
        .filter(|machine| machine.progress != RolloutProgress::Applied)
        .collect();
    lines.push(match summary.machines.len() {
        0 => "\nNo site responds. This is the copy on this machine.".to_owned(),
        all => format!("\nApplied on {} of {all} machines.", all - behind.len()),
    });
    lines.extend(
        behind
            .iter()
            .map(|machine| format!("  {} {}", machine.id, describe(&machine.progress))),
    );
    report(lines.join("\n").trim_start(), &summary);
    Ok(Exit::Success)
}
