//! `meridian leave --all`: ends the installation, and keeps the cluster of this machine's site as plain etcd (decision 0049).

mod revoked;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use meridian_admin::{
    client::AdminClient,
    moves::{Line, Query},
};
use meridian_advice::Advice;
use meridian_format::Format;
use meridian_home::cluster::Cluster;
use meridian_installation::{
    Departure, Directory, EndStep, HubRequest, Machine, PLAIN_ETCD_SCRIPT, PlainCluster, Record,
    Role, check_room, delete_own_users, end_election, has_active_hub, make_plain, remove_members,
};
use meridian_node::NodeSpec;
use meridian_runtime::TaskGroup;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{HUB_TIMEOUT, POLL_INTERVAL, STOP_TIMEOUT};
use crate::{
    archive::access::read_keys,
    command::{Exit, report, show_note, show_warning},
    mirror::promote::with_progress_bar,
    moving::request_at,
    recover::confirm,
};

/// Has the [`Outcome`] once only the built-in users are left to delete. The command may then no longer be able to log in.
const OUTCOME: &str = "ended.json";
const OUTCOME_FORMAT: Format = Format::UNMARKED;

/// A running machine asks the hubs for the record at least once in this time.
const NOTICE_TIME: Duration = Duration::from_secs(2);

/// Longer than a switchover or an election of the hub.
const HOME_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for another machine before going on without it.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
#[group(skip)]
pub(crate) struct Options {
    /// End the whole installation, and keep the cluster of this machine's site as plain etcd
    #[arg(long)]
    pub(super) all: bool,
    /// Show the plan only; change nothing
    #[arg(long, conflicts_with = "yes")]
    pub(super) dry_run: bool,
    /// With --all, give the clients new certificates if plain etcd could not tell theirs from revoked ones
    #[arg(long, requires = "all")]
    new_credentials: bool,
    /// With --all, go on although every etcd client can then read the secrets and protected data of other protocols
    #[arg(long, requires = "all")]
    expose_protected_data: bool,
    /// Do not ask for confirmation. Only --all asks
    #[arg(long)]
    yes: bool,
}

/// What the operator needs to know afterwards.
#[derive(Serialize, Deserialize)]
struct Outcome {
    #[serde(rename = "region")]
    region: String,
    #[serde(flatten)]
    cluster: PlainCluster,
    /// The command that starts plain etcd, by `REGION/NAME`. It is empty if the site's etcd is external.
    #[serde(rename = "commands")]
    commands: BTreeMap<String, String>,
    /// The machines that may still run, because they have not confirmed the end.
    #[serde(rename = "unconfirmed")]
    unconfirmed: Vec<String>,
}

pub(super) async fn run(
    dir: &Directory,
    spec: &NodeSpec,
    options: &Options,
    tasks: &TaskGroup,
) -> Result<Exit> {
    let (record, me) = dir.record()?;
    ensure!(
        me.role == Role::Site,
        "a {} has no copy of the data. Run the command on a machine of the site whose cluster you want to keep",
        me.role
    );
    if let Some(departure) = dir
        .departure()
        .filter(|departure| *departure != Departure::Ended)
    {
        bail!("{departure}");
    }
    let is_finished = dir.departure().is_some();
    let mut unconfirmed = Vec::new();
    let connect = || meridian_node::site_cluster(spec, tasks)?.context("the site has no cluster");
    if !record.has_ended {
        let admin = AdminClient::of_dir(dir.path(""));
        let plan = Plan::new(dir, &admin, record, me.clone()).await?;
        let cluster = connect()?.cluster;
        check_room(&cluster).await?;
        show_note(&plan.describe());
        revoked::check(dir, spec, &plan.record, &me, options.new_credentials)?;
        if !options.expose_protected_data {
            check_protected_data(spec, &cluster).await?;
        }
        if options.dry_run {
            return Ok(Exit::Success);
        }
        if !options.yes && !confirm()? {
            show_note("Nothing was changed. Add --yes to end the installation.");
            return Ok(Exit::Failure);
        }
        unconfirmed = plan.remove_other_machines(dir, &admin).await?;
    } else if options.dry_run && !is_finished {
        show_note(&format!(
            "No machine serves any more. Run `{}` to finish.",
            Advice::LeaveAll
        ));
        return Ok(Exit::Success);
    }
    if !is_finished {
        let site = connect()?;
        let released = release_cluster(dir, &me, &site.cluster, unconfirmed).await;
        released.context(format!(
            "the installation has not ended yet. Repeat `{}`",
            Advice::LeaveAll
        ))?;
        dir.set_departure(&Departure::Ended)?;
    }
    revoked::write_credentials(dir, spec)?;
    // In a container, this command may end with the node, so the result comes first.
    if dir.path(OUTCOME).exists() {
        let outcome = OUTCOME_FORMAT.decode::<Outcome>(dir.read(OUTCOME)?.as_bytes());
        let repair = "Delete it, and repeat this command";
        outcome
            .map_err(|error| anyhow!(error.explain(dir.path(OUTCOME).display(), repair)))?
            .show();
    } else {
        show_end_from_elsewhere(dir, &me);
    }
    stop_nodes(dir, &me).await?;
    Ok(Exit::Success)
}

/// Fails if only the gateways keep etcd's clients from the data of another protocol.
async fn check_protected_data(spec: &NodeSpec, cluster: &Cluster) -> Result<()> {
    if cluster.home().auth_enabled().await? {
        return Ok(());
    }
    let revision = cluster.read_index().await?.revision;
    let records = read_keys(cluster, &["meridian/".to_owned()], revision).await?;
    if let Some(protocol) = meridian_node::protector_of(&spec.conf, revision, records) {
        bail!(
            "etcd's authentication is off, so plain etcd would let every client read the secrets and protected data of \
             {protocol} clients. First enable it, or add --expose-protected-data (docs/leave.md)"
        );
    }
    Ok(())
}

/// Only the machine on which the command has finished has the [`Outcome`].
fn show_end_from_elsewhere(dir: &Directory, me: &Machine) {
    let script = dir.path(PLAIN_ETCD_SCRIPT);
    let next = if me.is_external {
        "Point the clients at this site's etcd".to_owned()
    } else {
        format!("Start plain etcd here with `sh {}`", script.display())
    };
    report(
        &format!("The installation has ended. {next}. To uninstall Meridian, see docs/leave.md."),
        json!({ "region": me.region, "script": (!me.is_external).then_some(&script) }),
    );
}

/// The installation before the command has changed anything.
struct Plan {
    record: Record,
    me: Machine,
    home: String,
    /// The machines without contact to this one, as `REGION/NAME`.
    silent: Vec<String>,
}

impl Plan {
    /// Fails unless this site has every write, or can get them by a switchover.
    async fn new(
        dir: &Directory,
        admin: &AdminClient,
        record: Record,
        me: Machine,
    ) -> Result<Self> {
        let home = wait_for_home(dir, &me).await?;
        let contacts = dir.call_hub(&me, &HubRequest::Lagging(0)).await?.lagging;
        let mut silent = contacts.unwrap_or_default().unreachable;
        // A machine that has just frozen still has its request for the record open.
        let probes = record.hubs().into_iter().map(async |hub| {
            let reply = dir.call_hub(hub, &HubRequest::LastRecovery).await;
            reply.is_err().then(|| hub.id().to_string())
        });
        silent.extend(join_all(probes).await.into_iter().flatten());
        silent.sort();
        silent.dedup();
        let plan = Self {
            silent,
            record,
            me,
            home,
        };
        plan.switch_over(admin, "&dry_run", |_| {}).await?;
        Ok(plan)
    }

    fn is_kept(&self, machine: &Machine) -> bool {
        machine.role == Role::Site && machine.region == self.me.region
    }

    fn others(&self) -> impl Iterator<Item = &Machine> {
        self.record
            .started()
            .filter(|machine| !self.is_kept(machine))
    }

    /// Returns the other sites none of whose machines responds. An operator may have made one of them the home.
    fn silent_sites(&self) -> BTreeSet<&str> {
        let hubs = self.record.hubs();
        let is_silent = |hub: &&&Machine| self.silent.contains(&hub.id().to_string());
        let mut sites: BTreeSet<_> = hubs.iter().map(|hub| hub.region.as_str()).collect();
        sites.retain(|site| {
            hubs.iter()
                .filter(|hub| hub.region == *site)
                .all(|hub| is_silent(&hub))
        });
        sites
    }

    fn describe(&self) -> String {
        let region = &self.me.region;
        let others: Vec<_> = self
            .others()
            .map(|machine| machine.id().to_string())
            .collect();
        let mut steps = Vec::new();
        if self.home != *region {
            steps.push(format!("move the home from {} to {region}", self.home));
        }
        if !others.is_empty() {
            steps.push(format!("remove and stop {}", others.join(", ")));
        }
        steps.push(format!("stop the gateways in {region}, for all protocols"));
        steps.push("give the leases their original TTLs".to_owned());
        steps.push("delete Meridian's own keys, leases, users and roles".to_owned());
        let mut text = format!(
            "This ends the installation, and keeps the etcd cluster in {region}. It will:\n- {}\n",
            steps.join("\n- ")
        );
        text += if self.me.is_external {
            "Point the clients at that etcd only when the command has finished. Before that, they could lose their leases."
        } else {
            "Clients then have no etcd until you start plain etcd, with the commands that this one prints."
        };
        if !self.silent.is_empty() {
            text += &format!(
                "\nThese machines do not respond: {}. The command goes on without them. Disable their service before they return.",
                self.silent.join(", ")
            );
        }
        for site in self.silent_sites() {
            text += &format!(
                "\nIf you have failed over to {site} or recovered there, it has newer writes, which {region} lacks. Then start it, and do not go on."
            );
        }
        text
    }

    /// Does nothing if this site is the home.
    async fn switch_over(
        &self,
        admin: &AdminClient,
        flags: &str,
        show: impl Fn(&Line) + Sync,
    ) -> Result<()> {
        let (home, region) = (&self.home, &self.me.region);
        if home == region {
            return Ok(());
        }
        let path = format!("/move?switchover&to={region}{flags}");
        let each = |line: &Line| {
            show(line);
            Ok(())
        };
        let moved = request_at(admin, &path, each).await;
        moved.map(drop).with_context(|| {
            format!(
                "only {home} has every write. Run this command there to keep that cluster, or first make \
                 `{}` succeed. `{}` says whether this site needs a rebuild", Advice::SwitchoverTo(&region), Advice::Status
            )
        })
    }

    /// Makes this site the home and the only part of the installation. Returns the machines that may not know that.
    async fn remove_other_machines(
        &self,
        dir: &Directory,
        admin: &AdminClient,
    ) -> Result<Vec<String>> {
        let show_result = |line: &Line| {
            if line.is_last() && !line.is_failure() {
                show_note(line.to_string().trim_start());
            }
        };
        self.switch_over(admin, "", show_result).await?;
        let removed = async {
            if self.others().any(|machine| machine.role == Role::Site) {
                let path = format!("/move?{}", Query::Pause(true));
                request_at(admin, &path, |_| Ok(())).await?;
            }
            let request = HubRequest::End(EndStep::RemoveOthers);
            anyhow::Ok(dir.call(&request, HUB_TIMEOUT).await?)
        };
        removed.await.context(
            format!("the other machines are not removed yet. Repeat the command, or keep the installation with `{}`", Advice::Resume),
        )?;
        show_note("Waiting for the other machines to stop");
        sleep(NOTICE_TIME).await;
        let mut unconfirmed = self.silent.clone();
        let hubs = self.others().filter(|machine| machine.role == Role::Site);
        let running = hubs.filter(|hub| !self.silent.contains(&hub.id().to_string()));
        let waits = running.map(async |hub| {
            let stopped = async {
                while dir.call_hub(hub, &HubRequest::LastRecovery).await.is_ok() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let is_late = timeout(PEER_TIMEOUT, stopped).await.is_err();
            is_late.then(|| hub.id().to_string())
        });
        unconfirmed.extend(join_all(waits).await.into_iter().flatten());
        Ok(unconfirmed)
    }
}

/// Returns the region of the working home. An interrupted run may have left a move or a restart in progress.
async fn wait_for_home(dir: &Directory, me: &Machine) -> Result<String> {
    let started = Instant::now();
    loop {
        let reply = dir.call_hub(me, &HubRequest::Outlook).await;
        let home = reply
            .context("the node must be running. Start it, and repeat the command")
            .and_then(|reply| {
                reply.outlook.and_then(|outlook| outlook.working_home).context(
                    format!("no home works, so this site may lack acknowledged writes. Do what `{}` advises, and repeat the command", Advice::Status),
                )
            });
        if home.is_ok() || started.elapsed() > HOME_TIMEOUT {
            return home;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops the site's hubs, turns its cluster into plain etcd, and stores the [`Outcome`].
async fn release_cluster(
    dir: &Directory,
    me: &Machine,
    cluster: &Cluster,
    mut unconfirmed: Vec<String>,
) -> Result<()> {
    if !dir.path(OUTCOME).exists() {
        show_note(&format!("Stopping the gateways in {}", me.region));
        let StoppedSite { commands, silent } = stop_serving(dir, me).await?;
        wait_for_quorum(cluster).await?;
        if !silent.is_empty() {
            let (record, _) = dir.record()?;
            let mut absent = record.hubs();
            absent.retain(|hub| hub.in_site_cluster() && silent.contains(&hub.id().to_string()));
            remove_members(cluster, &absent).await?;
            wait_for_idle_election(cluster, &silent).await?;
        }
        // Nothing else keeps a hub that has missed the end from an external cluster.
        let closed_to = if me.is_external && !silent.is_empty() {
            Some(me.region.as_str())
        } else {
            None
        };
        end_election(cluster, closed_to).await?;
        unconfirmed.retain(|id| !commands.contains_key(id) && !silent.contains(id));
        unconfirmed.extend(silent);
        let outcome = Outcome {
            region: me.region.clone(),
            cluster: with_progress_bar(async |draw| make_plain(cluster, draw).await).await?,
            commands: commands
                .into_iter()
                .filter_map(|(id, command)| Some((id, command?)))
                .collect(),
            unconfirmed,
        };
        dir.write(OUTCOME, serde_json::to_vec(&outcome)?)?;
    }
    delete_own_users(cluster).await
}

/// The machines of the kept site, as `REGION/NAME`.
struct StoppedSite {
    /// Those that no longer serve, with the command that starts plain etcd there.
    commands: BTreeMap<String, Option<String>>,
    silent: Vec<String>,
}

/// Repeats [`EndStep::StopServing`] at each machine of the site. Only this machine has to confirm it.
async fn stop_serving(dir: &Directory, me: &Machine) -> Result<StoppedSite> {
    let (record, _) = dir.record()?;
    let site = record.hubs().into_iter();
    let request = &HubRequest::End(EndStep::StopServing);
    let calls = site.filter(|hub| hub.region == me.region).map(async |hub| {
        let limit = if hub.key == me.key {
            STOP_TIMEOUT
        } else {
            PEER_TIMEOUT
        };
        let started = Instant::now();
        loop {
            let reply = dir.call_hub(hub, request).await;
            if reply.is_ok() || started.elapsed() > limit {
                return (hub, reply);
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    let mut stopped = StoppedSite {
        commands: BTreeMap::new(),
        silent: Vec::new(),
    };
    for (hub, reply) in join_all(calls).await {
        let id = hub.id().to_string();
        match reply {
            Ok(reply) => drop(stopped.commands.insert(id, reply.plain_etcd)),
            Err(refusal) if hub.key == me.key => return Err(refusal.into()),
            Err(_) => stopped.silent.push(id),
        }
    }
    Ok(stopped)
}

/// Managed members have just restarted with their nodes.
async fn wait_for_quorum(cluster: &Cluster) -> Result<()> {
    let mut last_error = "it does not respond".to_owned();
    let wait = async {
        while let Err(error) = cluster.read_index().await {
            last_error = error.to_string();
            sleep(POLL_INTERVAL).await;
        }
    };
    ensure!(
        timeout(STOP_TIMEOUT, wait).await.is_ok(),
        "cannot use the site's etcd: {last_error}. Start a majority of its members"
    );
    Ok(())
}

/// A machine that does not respond may still be the elected hub, and would go on extending TTLs.
async fn wait_for_idle_election(cluster: &Cluster, silent: &[String]) -> Result<()> {
    let started = Instant::now();
    while has_active_hub(cluster).await? {
        ensure!(
            started.elapsed() < PEER_TIMEOUT,
            "a hub still uses the site's etcd. Stop the nodes of {}",
            silent.join(", ")
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Stops the nodes of the site, and with them their etcd members.
async fn stop_nodes(dir: &Directory, me: &Machine) -> Result<()> {
    let (record, _) = dir.record()?;
    let request = &HubRequest::End(EndStep::Exit);
    // A node may have stopped in an earlier run, or may stop before its response arrives.
    let others = record
        .machines
        .iter()
        .filter(|machine| machine.key != me.key);
    join_all(others.map(|hub| dir.call_hub(hub, request))).await;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while dir.try_lock()?.is_none() {
        ensure!(
            Instant::now() < deadline,
            "the installation has ended, but this machine's node has not stopped. Stop its service"
        );
        let _ = dir.call_hub(me, request).await;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl Outcome {
    fn show(&self) {
        let PlainCluster {
            restored_leases,
            extended_leases,
            kept_keys,
        } = &self.cluster;
        let is_elsewhere = |id: &String| id.split('/').next() != Some(&self.region);
        let may_lack_writes = self.unconfirmed.iter().any(is_elsewhere);
        let writes = if may_lack_writes {
            "all writes that it knows of"
        } else {
            "every acknowledged write"
        };
        let mut text = format!(
            "The installation has ended. The etcd cluster in {} has {writes}, and expires its leases itself \
             ({restored_leases} got their TTL back).\n",
            self.region
        );
        if *kept_keys > 0 {
            text += &format!(
                "It keeps {kept_keys} keys under meridian/, with the data of the other protocols.\n"
            );
        }
        if self.commands.is_empty() {
            text += "Point the clients at it now.\n";
        } else {
            text += "Start plain etcd now, as the owner of each machine's directory. It serves the gateway's port, with the gateway's certificate:\n";
            for (id, command) in &self.commands {
                text += &format!("  {id}: {command}\n");
            }
            text += "That script names the etcd program. If it is from Meridian's package, change that before you uninstall the package.\n";
        }
        text += "Disable the service on all machines, because one that has missed this goes on serving old data. See docs/leave.md.";
        report(&text, self);
        if !extended_leases.is_empty() {
            show_warning(&format!(
                "these leases have a key of more than 300 KiB, and never expire: {}. End them with `etcdctl lease revoke`",
                extended_leases.join(", ")
            ));
        }
        if !self.unconfirmed.is_empty() {
            show_warning(&format!(
                "{} did not confirm the end. Disable the service there, or other regions may elect a home and accept writes. If you have \
                 failed over to one of them, keep its directory: it has newer writes",
                self.unconfirmed.join(", ")
            ));
        }
    }
}
