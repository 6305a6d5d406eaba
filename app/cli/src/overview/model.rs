//! The contents of `/overview.json`. Nodes are named `region/name`. Text may quote commands in backticks.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Overview {
    pub(crate) generated_unix: u64,
    /// The node that collected the data.
    pub(crate) node: String,
    pub(crate) home: Option<String>,
    /// The hub that can start a switchover.
    pub(crate) home_hub: Option<String>,
    pub(crate) epoch: u64,
    pub(crate) revision: i64,
    pub(crate) verdict: Verdict,
    #[serde(rename = "facts")]
    pub(crate) key_figures: Vec<KeyFigure>,
    /// The most severe first.
    pub(crate) attention: Vec<Finding>,
    /// The home first.
    pub(crate) regions: Vec<Region>,
    /// The newest first.
    pub(crate) moves: Vec<Move>,
    pub(crate) history: Charts,
}

/// In ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Ok,
    Notice,
    Unknown,
    Warning,
    Critical,
}

/// Whether the service would survive the loss of a region now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Survivability {
    Automatic,
    Manual,
    No,
    HomeDown,
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) answer: Survivability,
    /// The region that would take over.
    pub(crate) successor: Option<String>,
    /// Whether the takeover is certain to lose no acknowledged write.
    pub(crate) lossless: bool,
    pub(crate) level: Level,
    pub(crate) title: String,
    pub(crate) detail: String,
}

/// A labeled value below the verdict, such as the home region.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyFigure {
    pub(crate) level: Level,
    pub(crate) label: String,
    pub(crate) value: String,
    pub(crate) detail: String,
}

/// Something that needs attention.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) level: Level,
    pub(crate) text: String,
    /// The nodes that report it.
    pub(crate) nodes: Vec<String>,
    /// A suggested command. It never contains text from another node, apart from valid region names.
    pub(crate) command: Option<String>,
    pub(crate) run_on: Option<String>,
    pub(crate) help: Help,
}

/// A section of a file in `docs/`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Help {
    pub(crate) file: String,
    pub(crate) section: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Region {
    pub(crate) name: String,
    /// `home`, `standby` or `gateways`.
    pub(crate) role: String,
    pub(crate) level: Level,
    pub(crate) state: String,
    /// What the loss of this region would mean for the others.
    pub(crate) if_lost: Option<String>,
    /// The highest staleness among the region's replicas.
    pub(crate) staleness_ms: Option<u64>,
    /// The link to the home.
    pub(crate) link: Option<Link>,
    pub(crate) standby: Option<Standby>,
    pub(crate) nodes: Vec<Node>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) level: Level,
    pub(crate) rtt_ms: Option<f64>,
    pub(crate) bytes_per_second: Option<f64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Standby {
    /// The node that runs its mirror.
    pub(crate) node: String,
    /// False for a `[mirror]`, whose promotion requires reconfiguring the clients.
    pub(crate) is_site: bool,
    /// Why it cannot take over.
    pub(crate) obstacle: Option<String>,
    /// Whether the arbiter records it as the standby that may take over.
    pub(crate) in_sync: bool,
    pub(crate) revision: i64,
    pub(crate) lag_revisions: u64,
    /// The standby has every write that is older than this.
    pub(crate) loss_seconds: Option<f64>,
    pub(crate) can_drill: bool,
    pub(crate) last_drill: Option<String>,
    pub(crate) last_verification: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) responds: bool,
    pub(crate) is_hub: bool,
    pub(crate) is_gateway: bool,
    pub(crate) role: String,
    pub(crate) level: Level,
    pub(crate) state: String,
    pub(crate) version: Option<String>,
    pub(crate) revision: Option<i64>,
    pub(crate) staleness_ms: Option<u64>,
    pub(crate) connections: Option<u64>,
    /// The URL of a hub's status page.
    pub(crate) page: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) level: Level,
    /// `switchover` or `failover`.
    pub(crate) kind: String,
    pub(crate) from: Option<String>,
    pub(crate) to: String,
    /// `None` if the move failed.
    pub(crate) epoch: Option<u64>,
    pub(crate) at_unix: Option<u64>,
    pub(crate) result: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Charts {
    /// The start of each interval, in Unix seconds.
    pub(crate) times: Vec<u64>,
    pub(crate) charts: Vec<Chart>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Chart {
    pub(crate) title: String,
    pub(crate) detail: String,
    pub(crate) unit: Unit,
    pub(crate) series: Vec<Series>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) region: String,
    pub(crate) values: Vec<Option<f64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Unit {
    Milliseconds,
    PerSecond,
    BytesPerSecond,
}

/// Formats a duration, rounded up so that an upper bound stays valid.
pub(crate) fn duration(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{} ms", (seconds.max(0.0) * 1e3).ceil()),
        ..10.0 => format!("{:.1} s", (seconds * 10.0).ceil() / 10.0),
        ..120.0 => format!("{} s", seconds.ceil()),
        ..7200.0 => format!("{} min", (seconds / 60.0).ceil()),
        ..172_800.0 => format!("{} h", (seconds / 3600.0).ceil()),
        _ => format!("{} days", (seconds / 86_400.0).ceil() as u32),
    }
}

pub(crate) fn ago(then_unix: u64, now_unix: u64) -> String {
    match now_unix.saturating_sub(then_unix) {
        ..60 => "just now".to_owned(),
        seconds => format!("{} ago", duration(seconds as f64)),
    }
}

pub(super) fn revisions(count: u64) -> String {
    format!("{count} revision{}", if count == 1 { "" } else { "s" })
}
