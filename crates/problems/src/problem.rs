//! The problems, and the part of an installation whose failure would explain each.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

/// Something that needs an operator's attention.
///
/// The name of a variant, in kebab case, is its stable [code](Self::code) and the title of its section in
/// `docs/runbook.md`. A field named `site` or `standby` holds a region, and `machine` a `region/name`. An `error` or
/// a `reason` is the message of a lower layer. It is only ever displayed.
#[derive(
    Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames,
)]
#[serde(tag = "code", rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs, reason = "the runbook explains each variant")]
#[rustfmt::skip]
pub enum Problem {
    // The installation as a whole. Only an observer finds these.
    MachinesDown { machines: Vec<String>, reason: Option<String> },
    HomeDown,
    Recovering { site: String },
    NoStandby,
    WritesNeedStandby,
    Verdict { title: String, detail: String },

    // The home.
    HomeUnavailable { error: String, hint: OutageHint },
    LeaseExpired,
    HomeBehindStandby { standby: String },
    RevisionsLost { standby: String },
    HomeOutdated,
    HistoryUnconfirmed { standby: String },
    RestoreNotAdopted { home: String },
    SecondHome { remover: String, removed: String },
    DirectWrites { minutes: u64 },
    DirectRenewal,
    LeasesDoNotExpire { error: String },
    LocalReadsDelayWrites { percent: u64 },
    LocalReadsSuspended,
    LocalReadsHideRevision { prefix: String },

    // Any site, and its etcd.
    SiteBlocked { site: String, reason: String },
    ElectionFailed { site: String, reason: String },
    HubDown { site: String, addresses: Vec<String> },
    MemberUnhealthy { is_of_home: bool, url: String, error: String },
    MemberFailed { is_of_arbiter: bool, reason: String, origin: Option<Origin> },
    ShortOfSpace { site: String, needed_mib: u64, quota_mib: u64, is_managed: bool },
    OutOfSpace { site: String, is_managed: bool },
    OutOfMemory { sites: Vec<String> },
    SiteNotWritable { reason: String },
    EtcdBugs { url: String, bugs: String },
    LoginRejected { cluster: String, user: String, login: LoginKind },

    // Standbys. `site` is `None` for a mirror without an installation.
    StandbyDisconnected { standby: String },
    StandbyWithoutCopy { standby: String },
    StandbyWithoutMajority { standby: String },
    StandbyBehind { standby: String, revisions: u64 },
    StandbyDiffers { standby: String },
    StandbySettingsDiffer { standby: String, effects: Vec<String>, flags: Vec<String>, is_managed: bool },
    MirrorWaiting { site: Option<String>, state: String },
    MirrorStopped { site: Option<String>, state: String },
    CompactionNear { reason: String },
    UsersNotMirrored { site: Option<String>, reason: String },
    VerificationFailed { site: Option<String>, result: String },
    VerificationOverdue { standby: String, days: u64 },
    CannotTakeOver { site: Option<String>, reason: String },
    SwitchoverRefused { standby: String, reason: String },
    EtcdOlder { standby: String, comparison: String },

    // Automatic failover.
    NoStandbyInSync,
    SynchronousModeSuspended,
    TakeoverNeedsOperator { reason: String },
    FailoverRefused { reason: String, fix: String },
    FailoverPaused,
    ArbiterUnavailable { error: String },
    ArbiterBucketUnavailable { url: String, error: String },
    ArbiterObjectLost { url: String },
    ArbiterClosed,
    ArbiterLost,
    ArbiterAtRisk,
    ArbiterLacksMember,
    ArbiterLacksRecord,
    ArbiterNotChanged { reason: String },
    WitnessFailed,
    WitnessNotJoined,
    RoundTripTooLong { peer: String, round_trip_ms: u64, lease_ms: u64 },

    // Repairs and restores.
    Repairing { activity: String },
    RepairRepeats { activity: String, count: u32, spool_dir: String },
    RepairWaits { reason: String },
    Restoring,
    RestoreFailed { can_cancel: bool },
    LostWrites { path: String, is_data_directory: bool },

    // The list of machines, and the shared settings.
    Rollout { applied: usize, machines: usize, restarting: Vec<String> },
    SettingsNotApplied { reason: String, origin: Option<Origin> },
    SettingDiffers { key: String, nodes_by_value: BTreeMap<String, Vec<String>> },
    VersionsDiffer { nodes_by_version: BTreeMap<String, Vec<String>> },
    RecordNotChanged { reason: String },
    RecordNotApplied { reason: String },
    RecordRefused { machine: String, reason: String },
    CannotRejoin { reason: String },
    DuplicateName { machine: String, connected: IpAddr, refused: IpAddr },

    // One node, and its machine. A `key` names a file or a directory as the operator knows it.
    Starting,
    NotReady { reason: String },
    Detour { via: String },
    LinkMtuLow { peer: String, payload_bytes: u16 },
    ClockSkew { ahead_ms: i64 },
    MemoryLow { used_mib: u64, limit_mib: u64, read_only_percent: Option<u64> },
    DiskSlow { sync_ms: u64 },
    DiskLow { key: String, space: String },
    DiskFull { key: String, space: String },
    DirectoryNotWritable { key: String, error: String },
    SpoolUnusable { reason: String },
    FileUnusable { key: String, error: String },
    SecretPublic { key: String },
    LogBlocked,
    AuditRecordsDropped { error: String },
    Frontend { protocol: String, reason: String },

    // Certificates. Times are in the format of RFC 3339.
    CertificateNotValidYet { key: String },
    CertificateExpiring { key: String, at: String, renews_itself: bool },
    CertificateExpired { key: String, at: String, renews_itself: bool },
    CertificateNotRenewed { reason: String },
    ClientCertificateExpiring { client: String, at: String },
    RootNotRetired,

    // The archive.
    ArchiveBroken,
    ArchiveBehind { seconds: u64 },
    ArchiveFull { error: String },
    ArchiveNotListed,
    ArchiveOwned { owner: String },
    ArchiveFailed { activity: String, error: String },
    ArchiveDamaged { damage: String },
    ArchiveClockSkew { writer: String, seconds: u64 },
    ArchiveGap { first: i64, last: i64 },
    ArchiveTestFailed { test: String },
    ArchiveLacksSettings { error: String },

    // What `meridian doctor` finds itself. A `cluster` is named as in the configuration.
    ConfigurationInvalid { reason: String },
    NodeStopped,
    NodeUnreachable { error: String },
    NodeNotQueried { error: String },
    PeersNotProbed,
    HubsNotProbed { error: String },
    NodesNotListed { hub: String },
    PortInUse { key: String, address: String, error: String },
    PathBroken { machine: String, reason: String },
    RouteMtuLow { address: String, mtu: u32 },
    HubUnreachable { site: String, address: String, error: String },
    HubCertificateRejected { address: String, error: String },
    HubMisplaced { hub: String, address: String },
    ClusterUnreadable { cluster: String, error: String, origin: Origin },
    ClusterIsHome { cluster: String },
    MemberUnreachable { cluster: String, url: String, error: String, origin: Origin },
    MemberOfOtherCluster { cluster: String, url: String },
    MemberError { url: String, error: String, origin: Origin },
    MemberNearQuota { url: String, used: String, quota: String },
    PeerPortUnreachable { site: String, cluster: String, url: String, error: String },
    StandbyLimitsLow { flags: String },
    ArbiterTooSmall { voters: usize, endpoints: usize },

    /// A problem that a node with a newer release has reported.
    #[serde(other)]
    Unknown,
}

/// What a node that cannot use the home can tell about the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageHint {
    /// The node's site is handing the home over, or is taking over.
    Moving,
    /// The node reaches no hub.
    NoHub,
    /// The node reaches the home's hub, which fails its calls.
    HubFails,
    /// The node is the hub of the home's site.
    OwnSite,
    /// The node connects directly to the home's etcd, and is no part of a site.
    OwnEtcd,
}

/// Where a node has a login for etcd from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginKind {
    /// The home's hub has created it for the frontends.
    Frontend,
    /// The home's hub has created it for the hubs.
    Hub,
    /// An operator has configured it.
    Configured {
        /// The path of the file with the password.
        password_file: String,
    },
}

/// The part of an installation whose failure would explain a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The home does not serve.
    Home,
    /// The arbiter lacks members, or its bucket does not work.
    Arbiter,
    /// A standby site does not work.
    Standbys,
    /// The site in this region does not work.
    Site(String),
    /// A hub of this region does not respond.
    HubOf(String),
    /// The machine with this `region/name` does not respond.
    Machine(String),
    /// The member of a site's cluster at this URL does not work.
    Member(String),
    /// The data is close to the quota of the sites' databases, or has reached it.
    Space,
    /// The reporting machine's disk is full or slow.
    Disk,
    /// New settings do not work on the machine with this `region/name`.
    SettingsOf(String),
    /// The reporting machine is repairing or restoring its site, which needs no operator.
    Repair,
}

impl Problem {
    /// Returns the stable name of this kind of problem, such as `disk-slow`.
    pub fn code(&self) -> &'static str {
        self.into()
    }

    /// Returns `None` if no failure elsewhere could explain this problem.
    pub fn origin(&self) -> Option<Origin> {
        use Problem::*;
        match self {
            HomeDown
            | HomeUnavailable { .. }
            | LeaseExpired
            | LeasesDoNotExpire { .. }
            | NotReady { .. }
            | RepairWaits { .. }
            | RecordNotChanged { .. } => Some(Origin::Home),
            ArbiterUnavailable { .. }
            | ArbiterBucketUnavailable { .. }
            | ArbiterObjectLost { .. }
            | ArbiterClosed
            | ArbiterLost
            | ArbiterAtRisk
            | ArbiterLacksMember
            | ArbiterNotChanged { .. } => Some(Origin::Arbiter),
            WritesNeedStandby | NoStandbyInSync | SynchronousModeSuspended => {
                Some(Origin::Standbys)
            }
            SiteBlocked { site, .. } | ElectionFailed { site, .. } => {
                Some(Origin::Site(site.clone()))
            }
            StandbyDisconnected { standby }
            | StandbyWithoutCopy { standby }
            | StandbyWithoutMajority { standby }
            | StandbyBehind { standby, .. }
            | StandbyDiffers { standby }
            | VerificationOverdue { standby, .. }
            | SwitchoverRefused { standby, .. }
            | EtcdOlder { standby, .. } => Some(Origin::Site(standby.clone())),
            MirrorWaiting { site, .. }
            | MirrorStopped { site, .. }
            | UsersNotMirrored { site, .. }
            | VerificationFailed { site, .. }
            | CannotTakeOver { site, .. } => site.clone().map(Origin::Site),
            HubDown { site, .. }
            | HubUnreachable { site, .. }
            | PeerPortUnreachable { site, .. } => Some(Origin::HubOf(site.clone())),
            PathBroken { machine, .. } => Some(Origin::Machine(machine.clone())),
            MemberUnhealthy { url, .. } => Some(Origin::Member(url.clone())),
            ShortOfSpace { .. } | OutOfSpace { .. } => Some(Origin::Space),
            DiskSlow { .. } | DiskFull { .. } | DirectoryNotWritable { .. } => Some(Origin::Disk),
            Repairing { .. } | Restoring => Some(Origin::Repair),
            // Only the code that has detected one of these can tell what it follows from.
            MemberFailed { origin, .. } | SettingsNotApplied { origin, .. } => origin.clone(),
            ClusterUnreadable { origin, .. }
            | MemberUnreachable { origin, .. }
            | MemberError { origin, .. } => Some(origin.clone()),
            // Any other problem stays an item of its own, which is the safe default for a new one.
            _ => None,
        }
    }
}
