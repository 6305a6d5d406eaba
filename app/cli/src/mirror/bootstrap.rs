//! `meridian mirror bootstrap`.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_conf::Cluster;
use meridian_node::{HomeClient, NodeSpec};
use meridian_runtime::TaskGroup;
use meridian_standby::bootstrap::{
    BootstrapOptions, BootstrapProgress, BootstrapReport, Commands, Fetch, LocalMembers, Member,
    Plan, bundled_program,
};
use serde_json::{Value, json};

use crate::command::{Exit, NodeFile, report, show_note, with_config};

/// A call waits only seconds for a connection. On a busy machine, the first one of a process can take longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Args)]
#[command(after_help = "\
An interrupted run is resumed; after a completed run a new snapshot replaces its file. A data directory \
that an etcd has used is never touched. Before you replace a former home's data, save the writes \
that only it has with `meridian lost-writes --export`.

Examples:
  # Fetch the snapshot and print the restore commands for each member
  members=s1=http://etcd-1:2380,s2=http://etcd-2:2380,s3=http://etcd-3:2380
  meridian mirror bootstrap --config standby.toml --member $members
  # Or copy the snapshot to the machine of s1 and restore it there
  meridian mirror bootstrap --config standby.toml --member $members \\
      --snapshot meridian-NAME.snapshot.db --data-dir /var/lib/etcd --only s1")]
pub(crate) struct Options {
    #[command(flatten)]
    node: NodeFile,
    /// The standby's members, each with its peer URL
    #[arg(long, value_name = "NAME=URL", value_delimiter = ',', required = true)]
    member: Vec<Member>,
    /// Restore into this directory, with one subdirectory per member if there are several. Without
    /// it, the restore commands are printed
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
    /// Prefix of the standby's cluster token; the snapshot's checksum is appended [default: derived
    /// from the region's name]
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
    dry_run: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    with_config(&options.node.path(), async |spec, tasks| {
        let target = TargetCluster::of(spec).with_context(|| {
            let file = options.node.path().display().to_string();
            format!("{file} configures neither a mirror nor a site's machine. Run the command at the standby")
        })?;
        run(options, spec, &target, tasks).await
    })
}

/// The cluster to create.
struct TargetCluster {
    name: String,
    /// The initial cluster token. It must differ from the home's, because etcd derives cluster and member
    /// ids from the token and the peer URLs.
    token: String,
    hold: Duration,
    client_urls: Vec<String>,
    /// Whether this node presents a certificate to the home's etcd or to this cluster.
    has_client_certificate: bool,
    /// Whether this node connects to either of them with TLS.
    has_tls: bool,
    /// The configuration key that lists the client URLs.
    endpoints_key: &'static str,
}

impl TargetCluster {
    /// Returns a mirror's standby, or a site's own cluster.
    fn of(spec: &NodeSpec) -> Option<Self> {
        let urls = |cluster: &Cluster| cluster.endpoints.iter().map(ToString::to_string).collect();
        let region = &spec.conf.node.region;
        let standby = spec.conf.mirror.as_ref().map(|mirror| &mirror.standby);
        let clusters = || spec.conf.home.iter().chain(standby);
        let has_client_certificate = clusters().any(|cluster| {
            cluster
                .tls
                .as_ref()
                .is_some_and(|tls| tls.identity.is_some())
        });
        let has_tls = (clusters().flat_map(|cluster| &cluster.endpoints))
            .any(|url| url.to_string().starts_with("https:"));
        let mirror = spec.conf.mirror.as_ref().map(|mirror| Self {
            has_client_certificate,
            has_tls,
            name: mirror.name.clone(),
            token: format!("meridian-{region}-{}", mirror.name),
            hold: mirror.lease_hold,
            client_urls: urls(&mirror.standby),
            endpoints_key: "mirror.standby.endpoints",
        });
        mirror.or_else(|| {
            spec.layout.site()?;
            Some(Self {
                has_client_certificate,
                has_tls,
                name: region.clone(),
                token: format!("meridian-{region}"),
                hold: meridian_standby::leases::Hold::EXTENDED.duration(),
                client_urls: urls(spec.conf.home.as_ref()?),
                endpoints_key: "home.endpoints",
            })
        })
    }
}

async fn run(
    options: &Options,
    spec: &NodeSpec,
    target: &TargetCluster,
    tasks: &TaskGroup,
) -> Result<Exit> {
    let client = HomeClient::open(spec, tasks)?;
    let bootstrap = bootstrap_options(options, target);
    let peers = options.member.iter().map(|member| &member.peer_url);
    let mut urls = peers.chain(&target.client_urls);
    if let Some(url) = urls.find(|url| target.has_tls && !url.starts_with("https:")) {
        show_note(&format!(
            "warning: this node uses TLS for etcd, but {url} has none, so anyone who reaches it can read the \
             standby. Use https:// in --member and {}",
            target.endpoints_key
        ));
    }
    wait_for_connection(&client).await;
    let plan = bootstrap.clone().plan(&client.home).await?;
    if options.dry_run {
        let result = json!({
            "dry_run": true,
            "snapshot": bootstrap.file.to_string_lossy(),
            "revision": plan.home.header.revision.get(),
            "bytes": plan.home.db_size,
            "data_dirs": paths_to_json(&plan.data_dirs),
            "replaced": paths_to_json(&plan.replaced),
            "commands": plan.commands(),
            "warning": plan.tool.as_ref().and_then(|tool| tool.warning.as_ref()),
        });
        report(&describe_plan(&plan, &bootstrap), result);
        return Ok(Exit::Success);
    }
    let display = ProgressDisplay::new();
    let done = plan.run(client.snapshots.as_ref(), &display).await;
    display.0.finish_and_clear();
    let done = done?;
    let warning = done.warning(&client.home).await;
    let result = json!({
        "dry_run": false,
        "snapshot": done.file.to_string_lossy(),
        "revision": done.snapshot.revision.get(),
        "bytes": done.snapshot.size,
        "sha256": done.snapshot.sha256,
        "leases": done.snapshot.leases,
        "data_dirs": paths_to_json(&done.restored),
        "commands": done.commands,
        "warning": warning,
    });
    report(
        &describe_result(&done, &options.node.path(), target.endpoints_key),
        result,
    );
    if let Some(warning) = warning {
        show_note(&format!("warning: {warning}"));
    }
    Ok(Exit::Success)
}

/// Returns after [`CONNECT_TIMEOUT`] at the latest. The next call then reports the error.
async fn wait_for_connection(client: &HomeClient) {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let is_missing = async || {
        let status = client.home.status().await;
        status.is_err_and(|error| error.is_no_connection())
    };
    if is_missing().await {
        show_note("Waiting for a connection to the home.");
        while Instant::now() < deadline && is_missing().await {
            tokio::time::sleep(CONNECT_RETRY_DELAY).await;
        }
    }
}

fn paths_to_json(paths: &[PathBuf]) -> Value {
    paths.iter().map(|path| path.to_string_lossy()).collect()
}

fn bootstrap_options(options: &Options, target: &TargetCluster) -> BootstrapOptions {
    let name = format!("meridian-{}.snapshot.db", target.name);
    let parent_dir = options.data_dir.as_ref().and_then(|dir| dir.parent());
    let given = options.snapshot.as_ref().or(options.to.as_ref());
    let file = given
        .cloned()
        .unwrap_or_else(|| parent_dir.unwrap_or(Path::new("")).join(name));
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
        requires_client_certificates: target.has_client_certificate,
        tool: options.tool.clone(),
        fetch: match (&options.snapshot, options.fresh) {
            (Some(_), _) => Fetch::Copied,
            (None, true) => Fetch::Fresh,
            (None, false) => Fetch::IfNeeded,
        },
    }
}

fn describe_plan(plan: &Plan, options: &BootstrapOptions) -> String {
    let home = &plan.home;
    let mut lines = vec![
        format!(
            "home: etcd {}, revision {}, database {}",
            home.version,
            home.header.revision,
            indicatif::HumanBytes(home.db_size.unsigned_abs())
        ),
        format!(
            "snapshot: {}, lease TTLs extended by {}",
            options.file.display(),
            humantime::format_duration(options.hold)
        ),
    ];
    lines.extend(plan.resume_note.clone());
    if let Some(tool) = &plan.tool {
        let path = tool.path.display();
        let version = &tool.version;
        lines.push(format!("restore tool: {path} {version}"));
        lines.extend(tool.warning.as_ref().map(|text| format!("warning: {text}")));
    }
    let dirs = plan.data_dirs.iter();
    lines.extend(dirs.map(|dir| format!("would create: {}", dir.display())));
    let replaced = plan.replaced.iter().map(|dir| {
        let dir = dir.display();
        format!("would replace: {dir} (from an earlier run, never used)")
    });
    lines.extend(replaced);
    lines.extend(member_commands(&plan.commands()));
    lines.push("dry run: nothing was changed".to_owned());
    lines.join("\n")
}

fn describe_result(done: &BootstrapReport, config: &Path, endpoints_key: &str) -> String {
    let BootstrapReport {
        snapshot,
        file,
        restored,
        commands,
    } = done;
    let mut lines = vec![
        format!(
            "snapshot: {} at revision {}, {}, {} leases with TTLs extended by {}",
            file.display(),
            snapshot.revision,
            indicatif::HumanBytes(snapshot.size),
            snapshot.leases,
            humantime::format_duration(snapshot.hold.duration())
        ),
        format!("sha256: {}", snapshot.sha256),
    ];
    let dirs = restored.iter();
    lines.extend(dirs.map(|dir| format!("restored: {}", dir.display())));
    if commands.len() > 1 && commands.iter().any(|commands| commands.restore.is_some()) {
        lines.push(format!(
            "copy {} (sha256 {}) to each machine; all members must use the same file",
            file.display(),
            snapshot.sha256
        ));
    }
    lines.extend(member_commands(commands));
    lines.push(format!(
        "{endpoints_key} in {0} must list the members' client URLs. Unless the node is already \
         running, start it before the home compacts revision {1}:\n  meridian run --config {0}",
        config.display(),
        snapshot.revision.next()
    ));
    lines.join("\n")
}

fn member_commands(commands: &[Commands]) -> Vec<String> {
    let mut lines = Vec::new();
    for member in commands {
        lines.push(format!("run on the machine of member {}:", member.member));
        let all = member.restore.iter().chain([&member.start]);
        lines.extend(all.map(|command| format!("  {command}")));
    }
    if let Some(tool) = bundled_program("etcdutl")
        && commands.iter().any(|member| member.restore.is_some())
    {
        lines.push(format!(
            "Meridian's package has {}, and etcd beside it",
            tool.display()
        ));
    }
    if commands
        .iter()
        .any(|commands| commands.start.contains(".crt"))
    {
        lines.push("replace the .crt and .key placeholders with each member's files".to_owned());
    }
    lines.push(
        "add the home's other security flags, which etcd does not report, such as --auth-token, \
         --client-crl-file and --tls-min-version"
            .to_owned(),
    );
    lines
}

const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Shows a progress bar on a terminal, and plain lines otherwise.
struct ProgressDisplay(ProgressBar);

impl ProgressDisplay {
    fn new() -> Self {
        let style = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(style).expect("the template is valid");
        let bar = ProgressBar::new(0).with_style(style);
        bar.enable_steady_tick(DRAW_INTERVAL);
        Self(bar)
    }
}

impl BootstrapProgress for ProgressDisplay {
    fn step(&self, message: &str) {
        if self.0.is_hidden() {
            show_note(message)
        } else {
            self.0.set_message(message.to_owned())
        }
    }

    fn note(&self, message: &str) {
        if self.0.is_hidden() {
            show_note(message)
        } else {
            self.0.println(message)
        }
    }

    fn bytes(&self, received: u64, total: u64) {
        if self.0.length() != Some(total) || received < self.0.position() {
            // Bytes from an earlier attempt must not count towards the rate.
            self.0.set_length(total);
            self.0.set_position(received);
            self.0.reset_eta();
        }
        self.0.set_position(received);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use meridian_installation::{Layout, LinkLayout, SiteLayout};
    use meridian_runtime::tls::Identity;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: Options,
    }

    fn parse(words: &str) -> Result<Options, clap::Error> {
        let words = ["meridian"].into_iter().chain(words.split_whitespace());
        Ok(CommandLine::try_parse_from(words)?.options)
    }

    #[test]
    fn invalid_members_and_conflicting_flags_are_rejected() {
        let options =
            parse("--config c.toml --member a=http://h:2380,b=https://i:1 --member c=http://j:2");
        let members = options.unwrap().member;
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["a", "b", "c"]);
        for wrong in [
            "a",
            "a=h:2380",
            "=http://h:1",
            "a=http://h",
            "../x=http://h:1",
            "..=http://h:1",
        ] {
            let error = parse(&format!("--config c.toml --member {wrong}"))
                .err()
                .unwrap();
            assert!(error.to_string().contains("peer URL"), "{error}");
        }
        assert!(parse("--config c.toml").is_err(), "a standby has members");
        assert!(parse("--config c.toml --member a=http://h:1 --only a").is_err());
        assert!(parse("--config c.toml --member a=http://h:1 --snapshot f --fresh").is_err());
    }

    #[test]
    fn default_token_differs_between_clusters() {
        let read =
            |text| meridian_conf::parse(text, "c.toml".as_ref(), Default::default()).unwrap();
        let site = |region: &str| {
            let listen = "127.0.0.1:1".parse().unwrap();
            let site = SiteLayout {
                links: LinkLayout {
                    router: Default::default(),
                    ca: "ca".into(),
                    identity: Identity {
                        cert: "cert".into(),
                        key: "key".into(),
                    },
                    members: None,
                    listen,
                    advertise: String::new(),
                    hubs: Default::default(),
                },
                listen,
                first_home: "us".into(),
                state_dir: "site".into(),
                member: None,
                arbiter: None,
                recovery: None,
            };
            let mut conf = read(include_str!("../../../../conf/examples/gateway.toml"));
            conf.node.region = region.to_owned();
            NodeSpec {
                conf,
                layout: Layout::Site(Box::new(site)),
            }
        };
        let standby = include_str!("../../../../conf/examples/standby.toml");
        let standby = &NodeSpec::standalone(read(standby));
        let token = |spec: &NodeSpec, words: &str| {
            let options = parse(&format!("--config c.toml --member a=http://h:1 {words}"));
            bootstrap_options(&options.unwrap(), &TargetCluster::of(spec).unwrap()).token
        };
        assert_eq!(token(&site("us"), ""), "meridian-us");
        assert_eq!(token(&site("eu"), ""), "meridian-eu");
        assert_eq!(token(standby, ""), "meridian-ap-us-to-ap");
        assert_eq!(token(&site("us"), "--initial-cluster-token t"), "t");
    }
}
