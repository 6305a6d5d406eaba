//! `[mirror]` and `[move]`: the two ways to keep a standby.

use std::time::Duration;

use serde::Deserialize;

use crate::{
    cluster::{Cluster, Login},
    section::{Section, tables},
    values::{Parser, boolean, duration, list, name, one_of, string, string_if},
};

tables! {
    /// The mirror role.
    pub struct Mirror checked by check {
        /// Name in status, metrics and a logical mirror's checkpoint. Do not change it later.
        name: String = required(name()),
        /// Extra TTL of leases on the standby, so that they survive an outage of the mirror.
        lease_hold: Duration = or("1h", lease_hold()),
        /// Also copies users, passwords, roles and whether authentication is enabled. The standby's other users are
        /// deleted. Each change downloads a snapshot of the home.
        users: bool = or(false, boolean()),
        /// What is copied.
        mode: MirrorMode = flatten(read_mode),
        /// The cluster that the mirror writes to.
        standby: Cluster = table(Cluster::read),
        /// The mirror's credentials at the home.
        home: Option<Login> = flatten(read_home_login),
    }

    /// The keys that a logical mirror copies.
    pub struct LogicalMirror checked by check {
        /// Prefixes to copy. Neither prefixes nor targets may overlap. WARNING: keys under a target are
        /// deleted unless the home has them.
        rules: Vec<MirrorRule> = required(list(rule())),
        /// Prefixes to skip, each under the prefix of a rule.
        exclude: Vec<String> = or_empty(list(string_if("a key prefix", |_| true))),
    }

    /// The settings of a site.
    pub struct Move {
        /// Locks out clients that connect directly to etcd while this cluster is not the home. The hub grants and
        /// revokes the permissions of their etcd role, `meridian-direct`.
        lockout: bool = or(false, boolean()),
        /// Lets the elected hub compact and defragment this site's etcd and clear its NOSPACE alarm, so that history
        /// never fills the quota. With managed etcd it always does.
        maintenance: bool = or(false, boolean()),
        /// How long a switchover may pause writes before it is rolled back.
        max_pause: Duration = or("5s", duration("500ms", "1m")),
        /// How long the home's hub waits at start for the other sites to report whether the home has moved.
        peer_wait: Duration = or("5s", duration("1s", "5m")),
        /// Where a write is stored before any client sees it. With "standby" (synchronous mode) a failover
        /// loses nothing, and each write takes one more round trip.
        durability: Durability = or("standby", one_of(&[("home", Durability::Home), ("standby", Durability::Standby)])),
        /// Whether synchronous writes continue or wait while no standby is in sync.
        on_standby_loss: StandbyLoss = or("continue", one_of(&[("continue", StandbyLoss::Continue), ("wait", StandbyLoss::Wait)])),
        /// The lag after which a standby is no longer in sync.
        standby_timeout: Duration = or("2s", duration("1s", "1m")),
        /// How long the home may serve without renewing its lease. To renew it, the home must reach the arbiter or all other sites.
        /// An automatic failover starts after this time plus 10 %, 4 s later if a hub of the home is still running, and 10 s later if most of three or more are. Only used with an arbiter. With a bucket as the arbiter, it is at least 4 s.
        home_lease: Duration = or("2s", duration("2s", "1m")),
        /// A program and its arguments that replace the data of an external etcd cluster with the snapshot in
        /// `$MERIDIAN_SNAPSHOT`. It enables automatic repair, which managed etcd has without it.
        repair_command: Vec<String> = or_empty(list(string_if("a program or an argument", |_| true))),
    }
}

/// The value of `move.durability`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Asynchronous mode.
    Home,
    /// Synchronous mode.
    Standby,
}

/// The value of `move.on_standby_loss`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyLoss {
    /// Acknowledge writes that only the home has stored.
    Continue,
    /// Acknowledge no synchronous write.
    Wait,
}

/// What a mirror copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorMode {
    /// All keys with their revisions.
    Parity,
    /// Selected keys, into any running cluster.
    Logical {
        /// The selection.
        logical: LogicalMirror,
    },
}

/// One prefix that a logical mirror copies.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorRule {
    /// The prefix at the home. An empty prefix selects all keys.
    pub prefix: String,
    /// Replaces the prefix on the standby.
    pub to: Option<String>,
}

impl MirrorRule {
    /// Returns the prefix on the standby.
    pub fn target(&self) -> &str {
        self.to.as_deref().unwrap_or(&self.prefix)
    }
}

impl Mirror {
    fn check(&self, section: &mut Section<'_>) {
        if self.mode != MirrorMode::Parity && self.standby.peers.is_some() {
            section.report("standby.peers", "has no effect in logical mode; remove it");
        }
        if self.mode != MirrorMode::Parity && self.users {
            section.report(
                "users",
                "would replace the users of a cluster that a logical mirror shares; remove it",
            );
        }
    }
}

impl LogicalMirror {
    fn check(&self, section: &mut Section<'_>) {
        let overlap = |a: &str, b: &str| a.starts_with(b) || b.starts_with(a);
        for (index, rule) in self.rules.iter().enumerate() {
            let key = format!("rules[{index}]");
            if rule.target().starts_with("meridian/v1/mirror/") {
                section.report(&key, "writes to the mirror's own keys; change `to`");
            }
            for (earlier, other) in self.rules[..index].iter().enumerate() {
                if overlap(&rule.prefix, &other.prefix) || overlap(rule.target(), other.target()) {
                    section.report(
                        &key,
                        format!(
                            "overlaps rules[{earlier}]; no prefix or target may start with another"
                        ),
                    );
                }
            }
        }
        for (index, prefix) in self.exclude.iter().enumerate() {
            let is_under = |rule: &MirrorRule| prefix.starts_with(&rule.prefix);
            if !self.rules.iter().any(is_under) {
                section.report(
                    &format!("exclude[{index}]"),
                    "is not under the prefix of a rule; correct or remove it",
                );
            }
        }
    }
}

fn read_mode(section: &mut Section<'_>) -> Option<MirrorMode> {
    let doc = "\"parity\" copies all keys with their revisions into a dedicated cluster. \"logical\" copies \
               selected keys into any running cluster.";
    let modes = one_of(&[("parity", false), ("logical", true)]);
    let is_logical = section.key("mode", doc).or("parity", modes);
    let logical = section.key("logical", "The keys to copy in logical mode.");
    let problem = match (logical.optional_table(LogicalMirror::read)?, is_logical?) {
        (None, false) => return Some(MirrorMode::Parity),
        (Some(logical), true) => return Some(MirrorMode::Logical { logical }),
        (Some(_), false) => "has no effect in parity mode; set mode = \"logical\", or remove it",
        (None, true) => "is missing; add [mirror.logical] with rules = [{ prefix = \"app/\" }]",
    };
    section.report("logical", problem);
    None
}

fn read_home_login(section: &mut Section<'_>) -> Option<Option<Login>> {
    let doc = "The mirror's credentials at the home. Defaults to those in `[home]`.";
    let login = |home: &mut Section<'_>| home.key("login", "").all_or_none(Login::read);
    section
        .key("home", doc)
        .optional_table(login)
        .map(Option::flatten)
}

fn rule() -> Parser<MirrorRule> {
    Parser::new(
        "PREFIX or { prefix = PREFIX, to = TARGET }",
        |raw| match raw.value.clone() {
            toml::Value::String(prefix) => Ok(MirrorRule { prefix, to: None }),
            table @ toml::Value::Table(_) => {
                MirrorRule::deserialize(table).map_err(|error| error.message().to_owned())
            }
            other => Err(crate::values::wrong_type(&other)),
        },
    )
}

fn lease_hold() -> Parser<Duration> {
    string("whole seconds from \"10s\" to \"7days\"", |text| {
        let hold = humantime::parse_duration(text).ok()?;
        if hold.subsec_nanos() == 0 && (10..=7 * 86_400).contains(&hold.as_secs()) {
            Some(hold)
        } else {
            None
        }
    })
}
