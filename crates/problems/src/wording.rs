//! Turns problems, remedies and consequences into sentences. Text may quote commands in backticks.

use std::{collections::BTreeMap, fmt};

use meridian_advice::Advice;
use serde::{Deserialize, Serialize};

use crate::{Consequence, LoginKind, OutageHint, Problem, Remedy};

/// Why clients must not use an external home directly once the home has moved. etcd cannot change a lease's TTL, and the
/// hub cannot reliably tell such a renewal from its own, so Meridian can only warn.
pub const DIRECT_RENEWAL: &str = "a client that takes a lease from a gateway and renews it directly at etcd receives a TTL of 47 years. \
    It then stops renewing, and loses the lease without an error";

/// What to do when an installation has split into two.
pub const KEEP_ONE_HOME: &str = "Decide whose data to keep. Stop the machines of the other side, and join them again with empty directories";

/// What to do when two machines do not reach each other's TCP port.
pub const PATH_FIX: &str = "Check that both nodes run, that firewalls and load balancers pass this port without TLS termination or the PROXY protocol, and that --address and --site-address are right.";

const MTU_FIX: &str =
    "Raise the MTU of the interfaces and tunnels on this path. Links need at least 1280.";
const FREE_DISK: &str = "Free space on that file system, or enlarge it.";

/// A sentence names at most this many machines in a row.
const NAMES_MAX: usize = 8;

/// A comparison shows at most this many values, and this many nodes for each.
const VALUES_MAX: usize = 16;

/// A problem in words, as `/status.json` lists it. It is displayed as its text, followed by its fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// See [`Problem::code`].
    pub code: String,
    /// What is wrong. It starts in lower case and has no final period, like an error message.
    pub text: String,
    /// What to do about it, in full sentences.
    pub fix: Option<String>,
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fix {
            Some(fix) => write!(f, "{}. {fix}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.describe().fmt(f)
    }
}

impl Problem {
    /// Returns all problems and their fixes in one line.
    pub fn join(all: &[Self]) -> String {
        let texts: Vec<_> = all.iter().map(Self::to_string).collect();
        texts.join("; ")
    }

    /// Says what is wrong, and what to do if nothing else explains it.
    pub fn describe(&self) -> Description {
        use Problem::*;
        let only = |text: &str| (text.to_owned(), None);
        let with_fix = |text: &str, fix: &str| (text.to_owned(), Some(fix.to_owned()));
        let (text, fix) = match self {
            MachinesDown { machines, reason } => {
                let verb = if machines.len() == 1 { "does" } else { "do" };
                let reason = reason.as_ref().map(|reason| format!(": {reason}"));
                with_fix(
                    &format!(
                        "{} {verb} not respond{}",
                        list(machines),
                        reason.unwrap_or_default()
                    ),
                    "Start what has stopped, or repair the network path to it.",
                )
            }
            HomeDown => only("the home does not serve"),
            Recovering { site } => with_fix(
                &format!("a recovery or a restore is making {site} the home"),
                "The command that has started it shows its progress.",
            ),
            NoStandby => with_fix(
                "no standby is connected",
                &format!(
                    "Add a site in another region with `{}`, or with the Helm value `invite`.",
                    Advice::TokenForSite
                ),
            ),
            WritesNeedStandby => only("no standby can store the writes"),
            Verdict { title, detail } => only(&format!(
                "would the service survive the loss of a region? {title}. {detail}"
            )),

            HomeUnavailable { error, hint } => with_fix(
                &format!("the home is unavailable: {error}"),
                &outage_fix(*hint),
            ),
            LeaseExpired => with_fix(
                "the home has no lease, so writes and linearizable reads wait",
                "Check its etcd, and its connections to the arbiter and the other sites.",
            ),
            HomeBehindStandby { standby } => with_fix(
                &format!(
                    "this site's etcd has lost revisions that {standby} has stored, so it does not serve"
                ),
                &format!(
                    "Let {standby} take over, with `{}` unless it does so by itself. To keep this site's data instead, run `{}`.",
                    Advice::Failover,
                    Advice::Recover
                ),
            ),
            RevisionsLost { standby } => with_fix(
                &format!(
                    "this site's etcd has lost revisions that only {standby} has, and has continued without them"
                ),
                &format!("Save a snapshot of {standby}'s etcd before you rebuild it."),
            ),
            HomeOutdated => with_fix(
                "this site should be the home, but its etcd is older than its last move",
                &format!(
                    "To keep this data, run `{}`. Otherwise run `{}` at another site.",
                    Advice::Recover,
                    Advice::Failover
                ),
            ),
            HistoryUnconfirmed { standby } => with_fix(
                &format!(
                    "writes wait for {standby}, because only that standby can confirm that the home has every acknowledged write"
                ),
                &format!(
                    "Start it. If it is lost, run `{}`, and set that back afterwards.",
                    Advice::ConfigSetTo(&"move.on_standby_loss=continue")
                ),
            ),
            RestoreNotAdopted { home } => with_fix(
                "the home seems to have been restored from a backup, and was not adopted",
                &format!(
                    "Run `{}` at {home} before you rebuild this site, so that it saves the later writes.",
                    Advice::Recover
                ),
            ),
            SecondHome { remover, removed } => with_fix(
                &format!(
                    "there may be two homes: {remover} has removed {removed}, and {removed} follows a recovery that {remover} has missed"
                ),
                &format!("{KEEP_ONE_HOME}."),
            ),
            DirectWrites { minutes } => with_fix(
                &format!(
                    "clients wrote directly to this site's etcd in the last {minutes} minutes, and a move or failover can lose such writes"
                ),
                &format!(
                    "Point them at a gateway. `{}` shows their keys.",
                    Advice::SwitchoverDryRun
                ),
            ),
            DirectRenewal => with_fix(
                &format!("since the home has moved, {DIRECT_RENEWAL}"),
                &format!(
                    "Keep all clients on gateways. To use etcd directly again, first run `{}`.",
                    Advice::LeaveAll
                ),
            ),
            LeasesDoNotExpire { error } => with_fix(
                &format!("leases do not expire: {error}"),
                "Give the user in home.user the root role.",
            ),
            LocalReadsDelayWrites { percent } => with_fix(
                &format!(
                    "the prefixes with local reads change so often that all writes wait {percent} % of the time"
                ),
                &local_reads_fix(),
            ),
            LocalReadsSuspended => with_fix(
                "local reads are suspended, because clients write to etcd directly. Writes still wait",
                &local_reads_fix(),
            ),
            LocalReadsHideRevision { prefix } => with_fix(
                &format!(
                    "with local reads of {prefix:?}, clients that read \"/\" or \"foo\" to learn the current revision can get an older one"
                ),
                &local_reads_fix(),
            ),

            SiteBlocked { reason, .. }
            | ElectionFailed { reason, .. }
            | SiteNotWritable { reason }
            | CompactionNear { reason }
            | UsersNotMirrored { reason, .. }
            | Frontend { reason, .. } => only(reason),
            HubDown { addresses, .. } => with_fix(
                &format!(
                    "a hub of this site does not respond at {}",
                    addresses.join(", ")
                ),
                &format!(
                    "Start it, or run `{}` for it once the home works.",
                    Advice::Remove
                ),
            ),
            MemberUnhealthy {
                is_of_home,
                url,
                error,
            } => {
                let cluster = if *is_of_home { "home" } else { "local etcd" };
                only(&format!("{cluster} member {url} is unhealthy: {error}"))
            }
            MemberFailed {
                is_of_arbiter,
                reason,
                ..
            } => only(&format!("{}: {reason}", own_member(*is_of_arbiter))),
            ShortOfSpace {
                site,
                needed_mib,
                quota_mib,
                is_managed,
            } => with_fix(
                &format!(
                    "{site}'s etcd is short of space: it needs {needed_mib} MiB of a quota of {quota_mib} MiB"
                ),
                space_fix(*is_managed),
            ),
            OutOfSpace { site, is_managed } => with_fix(
                &format!("{site}'s etcd is out of space (NOSPACE)"),
                space_fix(*is_managed),
            ),
            OutOfMemory { sites } => with_fix(
                &format!(
                    "clients can only read and delete (NOSPACE), because the keys nearly fill the memory of a machine in {}",
                    sites.join(" and ")
                ),
                "Delete keys, or give that machine more memory.",
            ),
            EtcdBugs { url, bugs } => with_fix(
                &format!("{url}: {bugs}"),
                "Upgrade etcd, one member at a time.",
            ),
            LoginRejected {
                cluster,
                user,
                login,
            } => with_fix(
                &format!("{cluster} rejects the login of user {user:?}"),
                &login_fix(login),
            ),

            StandbyDisconnected { standby } => with_fix(
                &format!("standby site {standby} is not connected"),
                "Check its machines, and the network path to them.",
            ),
            StandbyWithoutCopy { standby } => {
                only(&format!("standby site {standby} has no usable copy"))
            }
            StandbyWithoutMajority { standby } => only(&format!("{standby} has lost its majority")),
            StandbyBehind {
                standby,
                revisions: count,
            } => only(&format!(
                "{standby} is not keeping up: it is {} behind",
                revisions(*count)
            )),
            StandbyDiffers { standby } => only(&format!("{standby} differs from the home")),
            StandbySettingsDiffer {
                standby,
                effects,
                flags,
                is_managed,
            } => {
                let flags = flags.join(", and ");
                let fix = if *is_managed {
                    format!("Add {flags} to the setting etcd.flags (see docs/adopt.md).")
                } else {
                    format!("Restart its members with {flags}.")
                };
                with_fix(
                    &format!("{standby}'s etcd {}", effects.join(", and ")),
                    &fix,
                )
            }
            MirrorWaiting { state, .. } | MirrorStopped { state, .. } => {
                only(&format!("mirror {state}"))
            }
            VerificationFailed { result, .. } => {
                only(&format!("the last verification failed: {result}"))
            }
            VerificationOverdue { days, .. } => {
                only(&format!("no verification in the last {days} days"))
            }
            CannotTakeOver { reason, .. } => {
                only(&format!("this standby cannot take over: {reason}"))
            }
            SwitchoverRefused { reason, .. } => {
                only(&format!("a switchover would be refused: {reason}"))
            }
            EtcdOlder { comparison, .. } => with_fix(
                comparison,
                "Upgrade it, because a rebuild after a failover would give it a newer snapshot.",
            ),

            NoStandbyInSync => only("no standby is in sync, so a failover needs an operator"),
            SynchronousModeSuspended => {
                only("no standby is in sync, so writes are stored only at the home")
            }
            TakeoverNeedsOperator { reason } => only(&format!(
                "this standby would not take over automatically: {reason}"
            )),
            FailoverRefused { reason, fix } => with_fix(
                &format!("automatic failover refused: {reason}"),
                &format!("{fix}."),
            ),
            FailoverPaused => with_fix(
                "automatic failover and repair are paused",
                &format!("Run `{}` when the maintenance is over.", Advice::Resume),
            ),
            ArbiterUnavailable { error } => with_fix(
                "the arbiter is unavailable, so writes stop if a site fails",
                &format!("Start its machines, or repair the network path to them ({error})."),
            ),
            ArbiterBucketUnavailable { url, error } => with_fix(
                &format!(
                    "cannot use the arbiter's bucket {url}, so writes stop if a site fails: {error}"
                ),
                "Check the credentials in this node's environment, the bucket and the network path to it.",
            ),
            ArbiterObjectLost { url } => with_fix(
                &format!(
                    "the arbiter's object in {url} was deleted or replaced, so no site can take over"
                ),
                "The home writes it again when it reaches all other sites. Keep lifecycle rules and other programs away from it.",
            ),
            ArbiterClosed => with_fix(
                "the arbiter is being replaced, so no site can take over",
                "That takes a few seconds. If it lasts, check this machine's connection to the home.",
            ),
            ArbiterLost => only("no site reaches the arbiter"),
            ArbiterAtRisk => only("a failover cannot rely on the arbiter"),
            ArbiterLacksMember => with_fix(
                "the arbiter has fewer than three working members, so it would fail with a region",
                "Start its machines, or join a site or a witness in a third region.",
            ),
            ArbiterLacksRecord => with_fix(
                "the arbiter has no record of the home, so this site cannot take over",
                "Check the network path from the home to the arbiter.",
            ),
            ArbiterNotChanged { reason } => only(&format!("cannot change the arbiter: {reason}")),
            WitnessFailed => with_fix(
                "its member of the arbiter does not work",
                "Read the log of that witness, and restart it.",
            ),
            WitnessNotJoined => with_fix(
                "its member has not joined the arbiter, so failover is not automatic yet",
                &format!("If this lasts, run `{}` on that witness.", Advice::Status),
            ),
            RoundTripTooLong {
                peer,
                round_trip_ms,
                lease_ms,
            } => only(&format!(
                "a round trip to {peer} takes {round_trip_ms} ms, which is too long for a move.home_lease of {} s",
                *lease_ms as f64 / 1e3
            )),

            Repairing { activity } => only(&format!("this site is being repaired: {activity}")),
            RepairRepeats {
                activity,
                count,
                spool_dir,
            } => with_fix(
                &format!(
                    "this site is being repaired: {activity}. The last {count} copies were outdated when they arrived"
                ),
                &format!(
                    "Give the link to the home more bandwidth, free space in {spool_dir} on the home's machines, or compact less often."
                ),
            ),
            RepairWaits { reason } => only(&format!("the repair of this site waits: {reason}")),
            Restoring => only("a restore is replacing this site's data"),
            RestoreFailed { can_cancel: false } => {
                only("a restore has failed, and is being repeated")
            }
            RestoreFailed { can_cancel: true } => with_fix(
                "a restore has failed, and is being repeated",
                &format!(
                    "To cancel it and keep the previous data, run `{}` on that machine.",
                    Advice::Recover
                ),
            ),
            LostWrites {
                path,
                is_data_directory,
            } => {
                let review = if *is_data_directory {
                    "examine or copy this etcd data directory (docs/runbook.md), which can be deleted once it is acknowledged".to_owned()
                } else {
                    format!("list them with `{}`", Advice::LostWrites)
                };
                with_fix(
                    &format!("{path} may have acknowledged writes that the home lacks"),
                    &format!(
                        "On that machine, {review}, then run `{}`.",
                        Advice::LostWritesAcknowledge
                    ),
                )
            }

            Rollout {
                applied,
                machines,
                restarting,
            } => {
                let mut text = format!(
                    "a rollout of new settings has reached {applied} of {machines} machines"
                );
                if !restarting.is_empty() {
                    text += &format!(", and is restarting {}", list(restarting));
                }
                only(&text)
            }
            SettingsNotApplied { reason, .. } => only(&format!("settings: {reason}")),
            SettingDiffers {
                key,
                nodes_by_value,
            } => with_fix(
                &comparison(key, nodes_by_value),
                &format!(
                    "Remove it from the machines' own files, and use `{}`.",
                    Advice::ConfigSetTo(&"KEY=VALUE")
                ),
            ),
            VersionsDiffer { nodes_by_version } => with_fix(
                &comparison("Meridian", nodes_by_version),
                "Finish the upgrade. See docs/upgrade.md.",
            ),
            RecordNotChanged { reason } => {
                only(&format!("cannot change the installation record: {reason}"))
            }
            RecordNotApplied { reason } => only(&format!(
                "cannot apply the installation's changes: {reason}"
            )),
            RecordRefused { machine, reason } => with_fix(
                &format!(
                    "{machine} has another list of machines, which this node refuses: {reason}"
                ),
                &format!(
                    "Stop {machine}, run `{}`, and join it again with an empty directory.",
                    Advice::RemoveMachine(machine)
                ),
            ),
            CannotRejoin { reason } => with_fix(
                &format!(
                    "the installation has dropped this gateway, and it cannot join again: {reason}"
                ),
                &format!("Then run `{}` here, and paste the token.", Advice::Join),
            ),
            DuplicateName {
                machine,
                connected,
                refused,
            } => with_fix(
                &format!(
                    "two nodes have the same name, {machine}: the one at {connected} is connected, and the one at {refused} is refused"
                ),
                "Stop the clone, empty its directory and join it with a name of its own.",
            ),

            Starting => only("it is starting"),
            NotReady { reason } => only(&format!("not ready: {reason}")),
            Detour { via } => with_fix(
                &format!("this node reaches its hub only through {via}"),
                "Check the network path to the sites.",
            ),
            LinkMtuLow {
                peer,
                payload_bytes,
            } => with_fix(
                &format!("the link to {peer} carries UDP payloads of {payload_bytes} bytes"),
                MTU_FIX,
            ),
            ClockSkew { ahead_ms } => {
                let direction = if *ahead_ms > 0 { "ahead of" } else { "behind" };
                let skew = duration(ahead_ms.unsigned_abs() as f64 / 1e3);
                with_fix(
                    &format!("the clock is {skew} {direction} that of the queried node"),
                    "Enable NTP on both machines. Certificate checks depend on the clock.",
                )
            }
            MemoryLow {
                used_mib,
                limit_mib,
                read_only_percent,
            } => {
                let effect = match read_only_percent {
                    Some(percent) => {
                        format!("From {percent} % on, clients can only read and delete")
                    }
                    None => "The node is killed when its memory is full".to_owned(),
                };
                with_fix(
                    &format!(
                        "the keys take {used_mib} MiB of the node's {limit_mib} MiB of memory"
                    ),
                    &format!("{effect}. Give it four times what the keys take, or delete keys."),
                )
            }
            DiskSlow { sync_ms } => with_fix(
                &format!("its disk is slow: an fsync takes {sync_ms} ms"),
                "Every write of its etcd waits for that. Check the volume's limits and credits, and what else writes to it.",
            ),
            DiskLow { key, space } => with_fix(&format!("{key} has {space} free"), FREE_DISK),
            DiskFull { key, space } => {
                with_fix(&format!("{key} is full: it has {space} free"), FREE_DISK)
            }
            DirectoryNotWritable { key, error } => with_fix(
                &format!("{key} is not writable: {error}"),
                "Give the node's user write access.",
            ),
            SpoolUnusable { reason } => with_fix(
                reason,
                "Free space there, and give the node's user write access.",
            ),
            FileUnusable { key, error } => with_fix(
                &format!("cannot use {key}: {error}"),
                "Make sure that the path exists and that the node's user has access.",
            ),
            SecretPublic { key } => with_fix(
                &format!("all users have access to the file in {key}"),
                "Run `chmod o= FILE`.",
            ),
            LogBlocked => with_fix(
                "the node cannot write its log, and drops lines when its buffer is full",
                "Check what reads the node's stderr, such as journald or the container runtime.",
            ),
            AuditRecordsDropped { error } => with_fix(
                &format!("audit records are dropped: {error}"),
                "Correct the path or its permissions. The node needs no restart.",
            ),

            CertificateNotValidYet { key } => with_fix(
                &format!("{key} is not valid yet"),
                "Check the clocks of this machine and of the CA.",
            ),
            CertificateExpiring {
                key,
                at,
                renews_itself,
            } => with_fix(
                &format!("{key} expires at {at}"),
                renewal_fix(*renews_itself),
            ),
            CertificateExpired {
                key,
                at,
                renews_itself,
            } => with_fix(
                &format!("{key} expired at {at}"),
                renewal_fix(*renews_itself),
            ),
            CertificateNotRenewed { reason } => {
                only(&format!("cannot renew this node's certificate: {reason}"))
            }
            ClientCertificateExpiring { client, at } => with_fix(
                &format!("the certificate of the client {client} is valid until {at}"),
                &format!(
                    "Give it a new one from `{}`. If it is gone, run `{}`.",
                    Advice::CredentialsRenew(client),
                    Advice::CredentialsRevoke(client)
                ),
            ),
            RootNotRetired => with_fix(
                "the old root certificate is still valid, so whoever has its key can pose as a server",
                &format!(
                    "Give ca.crt to all clients, and then run `{}`.",
                    Advice::CredentialsRetireRoot
                ),
            ),

            ArchiveBroken => with_fix(
                "the archive does not work",
                "Check archive.url, its credentials and the network path to it.",
            ),
            ArchiveBehind { seconds } => only(&format!(
                "the archive lacks the writes of the last {seconds} s"
            )),
            ArchiveFull { error } => with_fix(
                &format!("the archive is full: {error}"),
                "Give it more space, or shorten archive.retention.",
            ),
            ArchiveNotListed => {
                only("the archive cannot be listed in time, so it may not be restorable")
            }
            ArchiveOwned { owner } => with_fix(owner, "Choose another archive.url."),
            ArchiveFailed { activity, error } => {
                only(&format!("the archive cannot {activity}: {error}"))
            }
            ArchiveDamaged { damage } => only(&format!("the archive is damaged: {damage}")),
            ArchiveClockSkew { writer, seconds } => only(&format!(
                "the clocks of the archive's bucket and of {writer} differ by {seconds} s, so a restore by time may be refused"
            )),
            ArchiveGap { first, last } => only(&format!(
                "the archive has a gap: revisions {first} to {last} cannot be restored"
            )),
            ArchiveTestFailed { test } => only(&format!("the archive's test restore of {test}")),
            ArchiveLacksSettings { error } => only(&format!(
                "the archive lacks the newest settings and CAs: {error}"
            )),

            ConfigurationInvalid { reason } => with_fix(
                reason,
                "Correct the file. See docs/reference/configuration.md.",
            ),
            NodeStopped => with_fix(
                "the node is not running",
                &format!("Start its service, or use `{}`.", Advice::Run),
            ),
            NodeUnreachable { error } => with_fix(
                error,
                "To check a node that is not running, pass its --dir or --config.",
            ),
            NodeNotQueried { error } => with_fix(
                error,
                "Run this as the node's user, or pass --admin and its credentials.",
            ),
            PeersNotProbed => with_fix(
                "hubs, etcd and the arbiter were not probed",
                &format!(
                    "Run `{}` on the node's machine, as its user.",
                    Advice::Doctor
                ),
            ),
            HubsNotProbed { error } => with_fix(
                &format!("cannot probe the hubs: {error}"),
                "Run this as the node's user.",
            ),
            NodesNotListed { hub } => with_fix(
                &format!("hub {hub} did not list its nodes"),
                "Run this on a node whose certificate is not restricted to key prefixes.",
            ),
            PortInUse {
                key,
                address,
                error,
            } => with_fix(
                &format!("cannot bind {address} ({key}): {error}"),
                "Stop the process that uses it, or choose another address of this machine.",
            ),
            PathBroken { reason, .. } => with_fix(reason, PATH_FIX),
            RouteMtuLow { address, mtu } => with_fix(
                &format!("the route to {address} has an MTU of {mtu}"),
                MTU_FIX,
            ),
            HubUnreachable { address, error, .. } => with_fix(
                &format!("cannot connect to hub {address}: {error}"),
                "Check that the hub runs and that firewalls allow TCP to its port.",
            ),
            HubCertificateRejected { address, error } => with_fix(
                &format!("cannot connect to hub {address}: {error}"),
                &format!(
                    "Check both clocks, and that `{}` lists both machines. A removed machine must join again.",
                    Advice::Status
                ),
            ),
            HubMisplaced { hub, address } => with_fix(
                &format!("hub {hub} responds at {address}"),
                "Another machine has this address now. Join the machine that had it again, with its new address.",
            ),
            ClusterUnreadable { cluster, error, .. } => with_fix(
                &format!("cannot read from {cluster}: {error}"),
                "Check the user and password, and that a majority of the members is running.",
            ),
            ClusterIsHome { cluster } => with_fix(
                &format!("{cluster} is the same cluster as [home]"),
                "Use a separate etcd cluster.",
            ),
            MemberUnreachable {
                cluster,
                url,
                error,
                ..
            } => with_fix(
                &format!("cannot query {url} (a member of {cluster}): {error}"),
                "Check that this member is running, and check the firewall and the TLS settings.",
            ),
            MemberOfOtherCluster { cluster, url } => with_fix(
                &format!("{url} (a member of {cluster}) belongs to another cluster"),
                "List the members of one cluster.",
            ),
            MemberError { url, error, .. } => with_fix(
                &format!("{url} reports: {error}"),
                "Check the member's log and `etcdctl alarm list`.",
            ),
            MemberNearQuota { url, used, quota } => with_fix(
                &format!("{url} uses {used} of its quota of {quota}"),
                "Delete keys, or raise --quota-backend-bytes. Compact and defragment an etcd that you run yourself.",
            ),
            PeerPortUnreachable {
                cluster,
                url,
                error,
                ..
            } => with_fix(
                &format!("cannot connect to {url} (a peer port of {cluster}): {error}"),
                "Allow TCP to etcd's peer port. Mirroring is slower without it.",
            ),
            StandbyLimitsLow { flags } => with_fix(
                "[mirror.standby] cannot store the largest requests that [home] accepts",
                &format!("Restart the standby's members with {flags}."),
            ),
            ArbiterTooSmall { voters, endpoints } => with_fix(
                &format!(
                    "voting members of the arbiter: {voters}, configured endpoints: {endpoints}"
                ),
                &format!(
                    "Add a third region with `{}`.",
                    Advice::TokenForWitness(&"REGION")
                ),
            ),

            Unknown => with_fix(
                "it reports a problem that this release does not know",
                &format!("Run `{}` on that machine.", Advice::Status),
            ),
        };
        Description {
            code: self.code().to_owned(),
            text,
            fix,
        }
    }

    /// Says what is wrong, for a list of consequences.
    ///
    /// The reasons that are left out here can contain advice of their own, which would compete with that of the cause.
    fn summary(&self) -> String {
        match self {
            Self::SiteBlocked { .. } => "this site's hub is blocked".to_owned(),
            Self::MemberFailed { is_of_arbiter, .. } => {
                format!("{} is not ready", own_member(*is_of_arbiter))
            }
            Self::MirrorStopped { .. } => "the mirror has stopped".to_owned(),
            Self::UsersNotMirrored { .. } => "etcd's users are not mirrored".to_owned(),
            Self::CannotTakeOver { .. } => "this standby cannot take over".to_owned(),
            Self::RepairWaits { .. } => "the repair of this site waits".to_owned(),
            Self::RecordNotChanged { .. } => "cannot change the installation record".to_owned(),
            Self::NotReady { .. } => "not ready".to_owned(),
            _ => self.describe().text,
        }
    }
}

impl fmt::Display for Consequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Problem {
                place: Some(place),
                problem,
            } => write!(f, "{place}: {}", problem.summary()),
            Self::Problem {
                place: None,
                problem,
            } => f.write_str(&problem.summary()),
            Self::MachinesLeft { site, running, all } => {
                write!(f, "{site} has {running} of its {all} machines")
            }
            Self::MajorityLost {
                site,
                running,
                all,
                is_home,
            } => {
                let task = if *is_home { "serve" } else { "take over" };
                write!(
                    f,
                    "{site} has {running} of its {all} machines, so it cannot {task}"
                )
            }
            Self::WaitForRecovery => f.write_str("writes and the other sites wait for it"),
        }
    }
}

impl Remedy {
    /// Returns the sentences that lead up to the [command](Self::command), unless the command speaks for itself.
    pub fn describe(&self) -> Option<String> {
        let text = match self {
            Self::Wait => "This ends by itself.",
            Self::AwaitRestart => {
                "It has stopped for new settings. Start it if it does not return by itself."
            }
            Self::AwaitRemoval => {
                "A gateway with a reusable token is removed by itself after it has stopped."
            }
            Self::CheckLoad => {
                "Its link is still open, so it is slow or has only just stopped. If this lasts, check its load and the network path to it."
            }
            Self::StartOrRemove { removal, hub, .. } => &format!(
                "Start what has stopped, or repair the network path to it. (If it is lost for good, run `{removal}` on {hub} instead.)"
            ),
            Self::CheckHome => "Check the home's machines, its etcd and the network.",
            Self::CheckPathToHome => "Check the home's machines, and the network path to them.",
            Self::CheckTarget(region) => &format!("Check the machines and the etcd of {region}."),
            Self::CheckTakeover => "Check the site that is taking over.",
            Self::CheckStandby => "Check the standby.",
            Self::CheckArbiter => "Restore the arbiter, or the connection to it.",
            Self::CheckArbiterMembers => {
                "All machines of the arbiter respond. Check the logs of its members, their disks and the network between them."
            }
            Self::AddWitness => "The arbiter needs a machine in a third region.",
            Self::ContinueWithoutStandby => {
                "Start a standby. If it is lost for good, let the home continue alone until you have replaced it."
            }
            Self::FailOver(_) => {
                "Rule out a partition and try to restore the home. Otherwise prepare a failover."
            }
            Self::Promote => "Restore the home, or promote the standby.",
            Self::RecoverHome => {
                "Check the home's machines, its etcd and the network. If its machines are lost for good, recover."
            }
            Self::RecoverFromMinority => {
                "Start the home's machines. If they are lost for good, recover."
            }
            Self::RecoverHomeAndArbiter => {
                "Restore the home or the arbiter. If both are lost for good, recover."
            }
            Self::RecoverIsolatedHome => {
                "Compare with a node in another region, and start the missing machines. If they are lost for good, recover."
            }
            Self::ReplaceArbiter => {
                "Start the arbiter's machines. If they are lost for good, recover to replace it."
            }
            Self::ReplaceBucket => {
                "Check the bucket, the nodes' credentials and the network. If it is only slow, raise move.home_lease. If it is lost for good, change arbiter.url, and recover to replace it."
            }
            Self::StartOrRebuild(region) => &format!(
                "Start the machines of {region}. If they are lost for good, recover to rebuild it from the home."
            ),
            Self::Rebuild(region) => &format!("Recover to rebuild {region} from the home."),
            Self::LengthenLease(_) => {
                "Writes can pause, and the home can move without a fault. A longer lease prevents that, and delays a failover:"
            }
            Self::Verify | Self::WatchRollout => return None,
        };
        Some(text.to_owned())
    }
}

/// Formats a duration, rounded up so that an upper bound stays valid.
pub fn duration(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{} ms", (seconds.max(0.0) * 1e3).ceil()),
        ..10.0 => format!("{:.1} s", (seconds * 10.0).ceil() / 10.0),
        ..120.0 => format!("{} s", seconds.ceil()),
        ..7200.0 => format!("{} min", (seconds / 60.0).ceil()),
        ..172_800.0 => format!("{} h", (seconds / 3600.0).ceil()),
        _ => format!("{} days", (seconds / 86_400.0).ceil() as u32),
    }
}

/// Formats a number of revisions, with the noun.
pub fn revisions(count: u64) -> String {
    format!("{count} revision{}", if count == 1 { "" } else { "s" })
}

fn outage_fix(hint: OutageHint) -> String {
    match hint {
        OutageHint::Moving => "The home is moving.".to_owned(),
        OutageHint::NoHub => "No machine of the home is reachable, or none is elected: check those machines and the network path to them.".to_owned(),
        OutageHint::HubFails => "Check the home's machines and its etcd.".to_owned(),
        OutageHint::OwnSite => format!("If its etcd has lost quorum for good and no standby can take over, run `{}`.", Advice::Recover),
        OutageHint::OwnEtcd => "If its etcd has lost quorum for good, promote a standby or restore a backup.".to_owned(),
    }
}

fn login_fix(login: &LoginKind) -> String {
    match login {
        LoginKind::Frontend => "The home corrects that by itself.".to_owned(),
        LoginKind::Hub => format!(
            "Name a user with the role root: `{}`.",
            Advice::ConfigSetTo(&"home.user=USER home.password_file=FILE")
        ),
        LoginKind::Configured { password_file } => format!(
            "Make the password in {password_file} and in etcd the same; no restart is needed. In an installation, change that file with `{}`.",
            Advice::ConfigSetTo(&"KEY=FILE")
        ),
    }
}

fn local_reads_fix() -> String {
    format!(
        "Name other prefixes with `{}`, or run `{}`.",
        Advice::ConfigSetTo(&"local_reads.prefixes=PREFIX"),
        Advice::ConfigUnset(&"local_reads")
    )
}

fn space_fix(is_managed: bool) -> &'static str {
    if is_managed {
        "Delete keys, or raise --quota-backend-bytes in the setting etcd.flags."
    } else {
        "Compact and defragment it or raise --quota-backend-bytes, then run `etcdctl alarm disarm`."
    }
}

fn renewal_fix(renews_itself: bool) -> &'static str {
    if renews_itself {
        "The node renews it when it reaches a site. If your own CA expires, see docs/security.md#use-your-own-ca."
    } else {
        "Replace the file. See docs/security.md#encrypt-client-ports."
    }
}

fn own_member(is_of_arbiter: bool) -> &'static str {
    if is_of_arbiter {
        "this node's arbiter etcd member"
    } else {
        "this node's site etcd member"
    }
}

/// Says which nodes have which value of `name`.
fn comparison(name: &str, nodes_by_value: &BTreeMap<String, Vec<String>>) -> String {
    let groups = nodes_by_value
        .iter()
        .take(VALUES_MAX)
        .map(|(value, nodes)| {
            format!(
                "{value} ({})",
                nodes[..nodes.len().min(VALUES_MAX)].join(", ")
            )
        });
    format!("{name} is {}", groups.collect::<Vec<_>>().join(" but "))
}

fn list(names: &[String]) -> String {
    match names {
        _ if names.len() > NAMES_MAX => format!(
            "{} and {} more",
            names[..NAMES_MAX].join(", "),
            names.len() - NAMES_MAX
        ),
        [] | [_] => names.concat(),
        [others @ .., last] => format!("{} and {last}", others.join(", ")),
    }
}
