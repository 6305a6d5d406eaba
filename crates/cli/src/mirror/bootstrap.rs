//! `meridian mirror bootstrap`: a standby begins from a snapshot of the home.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_conf::{Cluster, Conf};
use meridian_mirror::bootstrap::{Commands, Bootstrapped, Fetch, LocalMembers, Member, Plan, Progress, BootstrapOptions};
use meridian_runtime::TaskGroup;

use crate::{
    Exit, command, runtime, show,
    wire::{COMPONENT_STOP_TIMEOUT, HomeClient},
};

/// Options of `mirror bootstrap`.
#[derive(Args)]
#[command(after_help = "\
An interrupted run is resumed; after a completed run a new snapshot is fetched. A data directory \
that an etcd has used is never touched.

Examples:
  # Fetch the snapshot and print the restore commands for each member
  members=s1=http://etcd-1:2380,s2=http://etcd-2:2380,s3=http://etcd-3:2380
  meridian mirror bootstrap --config standby.toml --member $members
  # Or copy the snapshot to the machine of s1 and restore it there
  meridian mirror bootstrap --config standby.toml --member $members \\
      --snapshot meridian-NAME.snapshot.db --data-dir /var/lib/etcd --only s1")]
pub(crate) struct Options {
    /// Configuration file of the mirror, or of the standby site's hub
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// The standby's members, each with its peer URL
    #[arg(long, value_name = "NAME=URL", value_delimiter = ',', required = true)]
    member: Vec<Member>,
    /// Restore into this directory, with one subdirectory per member if there are several. Without it,
    /// the restore commands are printed
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Restore only these members [default: all]. All members must use the same snapshot file: see
    /// --snapshot
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        requires = "data_dir"
    )]
    only: Vec<String>,
    /// Start of the standby's cluster token; the snapshot's checksum is appended [default: from the region]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// Path to etcdutl (etcdctl for etcd 3.4), if it is not in PATH
    #[arg(long, value_name = "PATH")]
    tool: Option<PathBuf>,
    /// File to save the snapshot in [default: next to --data-dir, or in the current directory]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Use this snapshot from an earlier run instead of fetching one
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "fresh"])]
    snapshot: Option<PathBuf>,
    /// Fetch a new snapshot instead of resuming an interrupted run
    #[arg(long)]
    fresh: bool,
    /// Show the plan; change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let Some(conf) = command::read_config(&options.config) else {
        return Ok(Exit::InvalidConfig);
    };
    let target = Target::of(&conf).with_context(|| {
        let file = options.config.display();
        format!("{file} has no [mirror] and no [move]; give the file of the node that will run it")
    })?;
    let runtime = runtime().context("start the runtime")?;
    runtime.block_on(async {
        let tasks = TaskGroup::root("bootstrap");
        let ended = run(options, &conf, &target, &tasks).await;
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        ended
    })
}

/// The cluster that is to begin.
pub(crate) struct Target {
    name: String,
    /// The token of its own: the home may have begun as a standby too, with the same peer URLs, and by the same
    /// token as well it would have the same ids.
    token: String,
    hold: Duration,
    client_urls: Vec<String>,
    /// Where its client URLs are to be named.
    named_in: &'static str,
}

impl Target {
    /// The standby of a mirror, or the own cluster of a site.
    pub(crate) fn of(conf: &Conf) -> Option<Self> {
        let urls = |cluster: &Cluster| cluster.endpoints.iter().map(ToString::to_string).collect();
        let (roles, region) = (&conf.roles, &conf.node.region);
        let mirror = roles.mirror().map(|mirror| Self {
            name: mirror.name.clone(),
            token: format!("meridian-{region}-{}", mirror.name),
            hold: mirror.lease_hold,
            client_urls: urls(&mirror.standby.cluster),
            named_in: "mirror.standby.endpoints",
        });
        mirror.or_else(|| {
            Some(Self {
                name: region.clone(),
                token: format!("meridian-{region}"),
                hold: roles.moving()?.lease_hold,
                client_urls: urls(roles.home()?),
                named_in: "home.endpoints",
            })
        })
    }
}

/// The whole of it; the home is reached as `conf` says.
pub(crate) async fn run(
    options: &Options,
    conf: &Conf,
    target: &Target,
    tasks: &TaskGroup,
) -> Result<Exit> {
    let visit = HomeClient::open(conf, tasks)?;
    let wanted = wanted(options, target);
    let plan = wanted.clone().plan(&visit.home).await?;
    if options.dry_run {
        show(&foreseen(&plan, &wanted));
        return Ok(Exit::Success);
    }
    let seen = Seen::new();
    let done = plan.run(visit.snapshots.as_ref(), &seen).await;
    seen.0.finish_and_clear();
    let done = done?;
    show(&told(&done, &options.config, target.named_in));
    if let Some(warning) = done.warning(&visit.home).await {
        show(&format!("warning: {warning}"));
    }
    Ok(Exit::Success)
}

fn wanted(options: &Options, target: &Target) -> BootstrapOptions {
    let name = format!("meridian-{}.snapshot.db", target.name);
    let beside = options.data_dir.as_ref().and_then(|dir| dir.parent());
    let named = options.snapshot.as_ref().or(options.to.as_ref());
    let file = named.cloned().unwrap_or_else(|| match beside {
        Some(parent) => parent.join(&name),
        None => PathBuf::from(&name),
    });
    BootstrapOptions {
        file,
        hold: target.hold,
        members: options.member.clone(),
        local: options.data_dir.clone().map(|data_dir| LocalMembers {
            data_dir,
            only: options.only.clone(),
        }),
        token: options
            .initial_cluster_token
            .clone()
            .unwrap_or_else(|| target.token.clone()),
        client_urls: target.client_urls.clone(),
        tool: options.tool.clone(),
        fetch: match (&options.snapshot, options.fresh) {
            (Some(_), _) => Fetch::Copied,
            (None, true) => Fetch::Fresh,
            (None, false) => Fetch::IfNeeded,
        },
    }
}

/// What would be done.
fn foreseen(plan: &Plan, wanted: &BootstrapOptions) -> String {
    let home = &plan.home;
    let mut lines = vec![
        format!(
            "home: etcd {}, revision {}, database {}",
            home.version,
            home.header.revision,
            indicatif::HumanBytes(home.db_size.unsigned_abs())
        ),
        format!(
            "snapshot: {}, leases with {} on top of their time",
            wanted.file.display(),
            humantime::format_duration(wanted.hold)
        ),
    ];
    lines.extend(plan.resume_note.clone());
    if let Some(tool) = &plan.tool {
        let (path, version) = (tool.path.display(), &tool.version);
        lines.push(format!("restores with: {path} {version}"));
        lines.extend(tool.warning.as_ref().map(|told| format!("warning: {told}")));
    }
    let dirs = plan.data_dirs.iter();
    lines.extend(dirs.map(|dir| format!("makes: {}", dir.display())));
    let replaced = plan.replaced.iter().map(|dir| {
        let dir = dir.display();
        format!("replaces: {dir}, which an earlier run made and no etcd has used")
    });
    lines.extend(replaced);
    lines.extend(steps(&plan.commands()));
    lines.push("nothing was done: this is a dry run".to_owned());
    lines.join("\n")
}

/// What was done, and how the mirror goes on.
fn told(done: &Bootstrapped, config: &Path, named_in: &str) -> String {
    let Bootstrapped {
        ready,
        file,
        restored,
        commands,
    } = done;
    let mut lines = vec![
        format!(
            "snapshot: {} at revision {}, {}, {} leases with {} on top of their time",
            file.display(),
            ready.revision,
            indicatif::HumanBytes(ready.size),
            ready.leases,
            humantime::format_duration(ready.hold.duration())
        ),
        format!("sha256: {}", ready.sha256),
    ];
    let dirs = restored.iter();
    lines.extend(dirs.map(|dir| format!("restored: {}", dir.display())));
    if commands.len() > 1 && commands.iter().any(|one| one.restore.is_some()) {
        lines.push(format!(
            "copy {} (sha256 {}) to each machine: all members must begin from this one file",
            file.display(),
            ready.sha256
        ));
    }
    lines.extend(steps(commands));
    lines.push(format!(
        "then name the members' client URLs in {} as {named_in} and start the mirror: meridian run --config {}; it goes on from revision {}, before the home compacts its history beyond that",
        config.display(),
        config.display(),
        ready.revision.next()
    ));
    lines.join("\n")
}

fn steps(commands: &[Commands]) -> Vec<String> {
    let mut lines = Vec::new();
    for Commands {
        member,
        restore,
        start,
    } in commands
    {
        lines.push(format!("on the machine of {member}:"));
        lines.extend(restore.as_ref().map(|restore| format!("  {restore}")));
        lines.push(format!("  {start}"));
    }
    if commands.iter().any(|one| one.start.contains(".crt")) {
        lines.push("where files end in .crt and .key, name the member's own".to_owned());
    }
    lines
}

/// How often the bar is drawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Shows how far it is: a bar on a terminal, lines elsewhere.
struct Seen(ProgressBar);

impl Seen {
    fn new() -> Self {
        let style = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(style).expect("fields that indicatif has");
        let bar = ProgressBar::new(0).with_style(style);
        bar.enable_steady_tick(DRAW_INTERVAL);
        Self(bar)
    }
}

impl Progress for Seen {
    fn step(&self, what: &str) {
        match self.0.is_hidden() {
            true => show(what),
            false => self.0.set_message(what.to_owned()),
        }
    }

    fn note(&self, what: &str) {
        match self.0.is_hidden() {
            true => show(what),
            false => self.0.println(what),
        }
    }

    fn bytes(&self, here: u64, whole: u64) {
        if self.0.length() != Some(whole) || here < self.0.position() {
            // The rate is that of what comes now, not of what was here before.
            self.0.set_length(whole);
            self.0.set_position(here);
            self.0.reset_eta();
        }
        self.0.set_position(here);
    }
}

#[cfg(test)]
mod tests;
