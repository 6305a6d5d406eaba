//! `meridian restore`: creates etcd data from a revision in an archive.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use meridian_admin::{client::AdminClient, moves::Line};
use meridian_advice::Advice;
use meridian_archive::{Archive, Store};
use meridian_conf::Login;
use meridian_home::cluster::Cluster;
use meridian_installation::{Directory, Order, prepare_image};
use meridian_node::{NodeSpec, RECOVER_PATH, archive_owner, site_cluster};
use meridian_runtime::TaskGroup;
use meridian_standby::bootstrap::{
    BootstrapOptions, Commands, Fetch, Image, LocalMembers, Member, Tool, bundled_program,
};
use serde_json::json;
use tokio::task::block_in_place;

use crate::{
    archive::Selection,
    command::{Exit, block_on, report, show_note, show_warning},
    moving::{as_node_user, request_at},
    recover::confirm,
};

/// etcd's default.
const QUOTA_MIN: u64 = 2 << 30;

#[derive(Args)]
#[command(group(ArgGroup::new("destination").required(true).multiple(true)), after_help = "\
The new cluster has the keys and leases of the chosen revision. It keeps the newest users, tokens and ACLs. It starts a billion revisions \
after the archive's end, so no client sees the revision go back. To put back only some keys while \
clients run, use `meridian undo`. If all machines are lost, and for a drill, use `meridian init --restore-from URL`.

Examples:
  # Show what the archive can restore, and check the newest revision
  meridian restore --from s3://backups/prod --key-file archive.key --dry-run
  # Write a data directory for etcd
  meridian restore --from file:///backups --to-revision 1281 \\
      --data-dir /var/lib/etcd --member default=http://10.0.0.1:2380
  # Take all sites with managed etcd back by ten minutes
  meridian restore --to 10m --all-sites")]
pub(crate) struct Options {
    /// The archive, as in archive.url [default: the node's]
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// File with the archive's key [default: the node's]
    #[arg(long, value_name = "FILE", env = "MERIDIAN__ARCHIVE__KEY_FILE")]
    key_file: Option<PathBuf>,
    /// The CA of the bucket's server, if it is a private one [default: the node's]
    #[arg(long, value_name = "FILE")]
    archive_ca: Option<PathBuf>,
    /// Configuration file of a gateway or mirror, instead of --dir
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    selection: Selection,
    /// Create this data directory. With several members, each gets a subdirectory
    #[arg(long, value_name = "DIR", requires = "member", group = "destination")]
    data_dir: Option<PathBuf>,
    /// A member of the new cluster and its peer URL (repeatable)
    #[arg(
        long,
        value_name = "NAME=URL",
        value_delimiter = ',',
        requires = "data_dir"
    )]
    member: Vec<Member>,
    /// Write a file for `etcdutl snapshot restore`. That needs no etcd program
    #[arg(
        long,
        value_name = "FILE",
        group = "destination",
        conflicts_with = "data_dir"
    )]
    snapshot: Option<PathBuf>,
    /// Replace the data of all sites with managed etcd. This machine's site becomes the home
    #[arg(long, group = "destination", conflicts_with_all = ["data_dir", "snapshot"])]
    all_sites: bool,
    /// Confirm --all-sites, or a restore without the home's users
    #[arg(long)]
    yes: bool,
    /// The etcdutl program [default: etcdutl or etcdctl in PATH, or the package's]
    #[arg(long, value_name = "FILE", conflicts_with = "all_sites")]
    tool: Option<PathBuf>,
    /// Read and check the archive only; change nothing
    #[arg(long, group = "destination")]
    dry_run: bool,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let needs_node = options.from.is_none() || options.all_sites;
    let local = needs_node.then(|| options.admin.dir.config());
    match options.config.as_ref().or(local.as_ref()) {
        Some(config) => as_node_user(
            config,
            |spec| {
                if options.all_sites {
                    Some(&spec.layout.site_member()?.dir)
                } else {
                    None
                }
            },
            async |spec, tasks| run(options, Some(spec), tasks).await,
        ),
        None => block_on(async |tasks| run(options, None, tasks).await),
    }
}

async fn run(options: &Options, spec: Option<&NodeSpec>, tasks: &TaskGroup) -> Result<Exit> {
    let conf = spec.map(|spec| &spec.conf);
    let configured = conf.and_then(|conf| conf.archive.as_ref());
    let url = options
        .from
        .as_ref()
        .or(configured.map(|archive| &archive.url));
    let url = url.context("this node has no archive. Pass --from")?;
    let key_file = options
        .key_file
        .as_deref()
        .or(configured.and_then(|archive| archive.key_file.as_deref()));
    let ca = options
        .archive_ca
        .as_deref()
        .or(configured.and_then(|archive| archive.ca.as_deref()));
    let archive = Archive::new(Store::open(url, key_file, ca)?);
    let site = if options.all_sites { spec } else { None };
    let site = site
        .map(|spec| LocalSite::new(spec, options, tasks))
        .transpose()?;
    let destination = match &options.data_dir {
        Some(dir) => {
            Some(Destination::new(dir, options.member.clone(), options.tool.as_deref()).await?)
        }
        None => None,
    };
    if let Some(file) = options.snapshot.as_ref().filter(|file| file.exists()) {
        bail!(
            "{} exists. Remove it, or choose another --snapshot",
            file.display()
        );
    }

    let (mut plan, mut image, archived) = options.selection.read(&archive).await?;
    let revision = plan.revision;
    let new_revision = plan.new_revision;
    let own = conf.map(archive_owner).transpose()?.flatten();
    if own
        .zip(plan.owner)
        .is_some_and(|(this, owner)| this.id != owner)
    {
        ensure!(
            options.from.is_some(),
            "another installation has taken {url} over. To restore from it all the same, pass it as --from"
        );
        show_warning("the archive belongs to another installation");
    }
    if site.is_some() {
        show_warning("all sites go back to this revision, and clients lose all later writes");
    }
    ensure!(
        !plan.lacks_users || options.yes,
        "etcd 3.4 has not reported its users, so the new cluster would have authentication off. Add --yes to accept that"
    );
    let is_dry = options.dry_run || (options.all_sites && !options.yes && !confirm()?);
    let mut commands = Vec::new();
    let mut text =
        format!("Restored revision {revision}. The cluster continues at revision {new_revision}.");
    match (destination, site, &options.snapshot) {
        _ if is_dry && !options.dry_run => {
            text = format!(
                "Nothing was changed. Add --yes to take all sites back; --to-revision {revision} selects this revision again."
            )
        }
        _ if is_dry => text = "Nothing was changed.".to_owned(),
        (_, Some(site), _) => {
            let selection = &options.selection;
            selection
                .keep_present_access(&site.cluster, &archived, &mut plan, &mut image)
                .await?;
            site.restore(image).await?;
            text += &format!(
                "\nThe other sites now repair themselves, unless moves are paused; watch `{}`. Every site keeps the later \
                     writes until you run `{}` there.",
                Advice::Status,
                Advice::LostWritesAcknowledge
            );
        }
        (Some(destination), None, _) => {
            commands = destination.write(image).await?;
            text.extend(
                commands
                    .iter()
                    .map(|member| format!("\nStart member {}:\n  {}", member.member, member.start)),
            );
            text += &format!("\nAt a site, then run `{}`.", Advice::Recover);
        }
        (None, None, file) => {
            let file = file
                .as_ref()
                .context("pass --data-dir, --snapshot or --all-sites")?;
            block_in_place(|| image.write(file))?;
            text += &format!(
                "\nOn each member's machine, run `etcdutl snapshot restore {}` with the member's flags.",
                file.display()
            );
            if let Some(tool) = bundled_program("etcdutl") {
                text += &format!(" Meridian's package has {}.", tool.display());
            }
        }
    }
    let mut result = serde_json::to_value(&plan)?;
    (result["dry_run"], result["commands"]) = (json!(is_dry), json!(commands));
    report(&text, result);
    Ok(if is_dry && !options.dry_run {
        Exit::Failure
    } else {
        Exit::Success
    })
}

/// Data directories that can be created.
struct Destination {
    options: BootstrapOptions,
    tool: Tool,
}

impl Destination {
    async fn new(dir: &Path, members: Vec<Member>, tool: Option<&Path>) -> Result<Self> {
        let options = BootstrapOptions {
            file: dir
                .components()
                .as_path()
                .with_added_extension("restoring.db"),
            hold: Duration::ZERO,
            members,
            local: Some(LocalMembers {
                data_dir: dir.to_owned(),
                only: Vec::new(),
            }),
            token: format!("meridian-{:x}", meridian_runtime::unix_ms()),
            client_urls: Vec::new(),
            requires_client_certificates: false,
            tool: None,
            fetch: Fetch::Copied,
        };
        options.check_new()?;
        let tool = Tool::find(tool, "of any version").await.ok();
        let tool = tool.context(
            "found neither etcdutl nor an etcdctl that can restore. Pass --tool, or use --snapshot",
        )?;
        Ok(Self { options, tool })
    }

    async fn write(&self, image: Image) -> Result<Vec<Commands>> {
        let file = &self.options.file;
        let create = async {
            file.parent().map(fs::create_dir_all).transpose()?;
            show_note("writing the database");
            let sha256 = block_in_place(|| image.write(file))?;
            let quota = (2 * fs::metadata(file)?.len()).max(QUOTA_MIN);
            show_note(&format!(
                "creating the data directory with {} {}",
                self.tool.path.display(),
                self.tool.version
            ));
            anyhow::Ok(
                self.options
                    .restore_image(&self.tool, &sha256, quota as i64)
                    .await?,
            )
        };
        let commands = create.await;
        let _ = fs::remove_file(file);
        commands
    }
}

/// The node on this machine, which takes all sites back.
struct LocalSite {
    file: PathBuf,
    admin: AdminClient,
    login: Login,
    cluster: Cluster,
}

impl LocalSite {
    fn new(spec: &NodeSpec, options: &Options, tasks: &TaskGroup) -> Result<Self> {
        let conf = &spec.conf;
        let member = spec.layout.site_member().context(
            format!("--all-sites needs a site from `{}` or `join` with managed etcd. Use --data-dir, then `{}`", Advice::Init, Advice::Recover),
        )?;
        let login = conf.home.as_ref().and_then(|home| home.login.clone());
        Ok(Self {
            login: login.context("the node must be running. Start it, and repeat the command")?,
            cluster: site_cluster(spec, tasks)?
                .context("the site has no cluster")?
                .cluster,
            file: Directory::restore_file(&member.dir),
            admin: options.admin.or_configured(&conf.admin)?,
        })
    }

    async fn restore(&self, mut image: Image) -> Result<()> {
        let Login {
            user,
            password_file,
        } = &self.login;
        let password = meridian_runtime::text::read(password_file)
            .with_context(|| format!("cannot read {}", password_file.display()))?;
        if let Some(warning) = prepare_image(&mut image, user, &password).await? {
            show_warning(&warning);
        }
        let running = meridian_admin::client::get(&self.admin, "/healthz").await;
        running.context("the node must be running. Start it, and repeat the command")?;
        // The node must not take the file that another command is still writing.
        let lock = fs::File::create(self.file.with_extension("lock"));
        let lock = lock.with_context(|| format!("cannot create {}", self.file.display()))?;
        ensure!(
            lock.try_lock().is_ok(),
            "another `{}` is running on this machine",
            Advice::Restore
        );
        let print = |line: &Line| {
            if !line.is_failure() {
                show_note(&line.to_string());
            }
            Ok(())
        };
        let restore = async {
            show_note("writing the database");
            let _ = fs::remove_file(&self.file);
            block_in_place(|| image.write(&self.file))?;
            let response = request_at(
                &self.admin,
                &format!("{RECOVER_PATH}?{}", Order::Restore),
                print,
            )
            .await;
            if self.file.exists() {
                response
            } else {
                response.context(format!("the restore is not complete. If the node has accepted it, it continues, and `{}` shows that", Advice::Status))
            }
        };
        let result = restore.await;
        let _ = fs::remove_file(&self.file);
        result.map(drop)
    }
}
