//! The health of a site's etcd cluster, and whether that cluster is healthy enough to become the home.
//!
//! The site's elected hub collects a [`SiteHealth`] every second (`tenure::monitor`), and reports it to the home. The checks before
//! a move and the status use the same methods, so they cannot disagree. A move is refused only for a problem that would cause harm
//! right after the move. All other problems are warnings.

use std::collections::{BTreeMap, BTreeSet};

use meridian_advice::Advice;
use meridian_home::cluster::RequestLimits;
use meridian_problems::Problem;
use meridian_runtime::unix_secs;
use meridian_standby::status::VerifySummary;
use serde::{Deserialize, Serialize};

use crate::role::refusal::{Refusal, rebuild_commands, refuse};

const QUOTA_WARNING_PERCENT: u64 = 80;
/// A switchover is refused if the target uses this much of its quota, because a new home needs space for writes at once.
const QUOTA_REFUSAL_PERCENT: u64 = 95;
const VERIFICATION_DAYS_MAX: u64 = 7;
const FREE_SPACE: &str = "Compact and defragment it or raise --quota-backend-bytes, run `etcdctl alarm disarm`, then retry";
const FREE_MANAGED_SPACE: &str =
    "Delete keys, or raise --quota-backend-bytes in the setting etcd.flags";

/// The health of a site's cluster, as reported to the other sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteHealth {
    pub(crate) members: Vec<Result<MemberHealth, String>>,
    /// The URLs of `members`.
    pub(crate) urls: Vec<String>,
    /// The quota in bytes that the hub enforces for a managed etcd. The members then report a higher quota.
    pub(crate) space_quota: Option<u64>,
    /// Whether the operator runs the cluster, so that clients can reach it without a gateway.
    #[serde(default)]
    pub is_external: bool,
    /// Whether clients could only read and delete here, because the database has reached `space_quota`. Moves still work.
    #[serde(default)]
    pub(crate) is_full: bool,
    /// The sites that have a machine whose memory the keys nearly fill. While there is such a site, clients can only read and
    /// delete.
    #[serde(default)]
    pub(crate) short_of_memory: BTreeSet<String>,
    pub(crate) verified: Option<VerifySummary>,
    /// Whether authentication is enabled, if known.
    pub(crate) auth: Option<bool>,
    /// Why the site lacks the home's users, or cannot send its own.
    pub(crate) users_problem: Option<String>,
    /// The lowest limits on the size of a request that any member has, if known.
    pub(crate) limits: Option<RequestLimits>,
    /// The sites whose etcd rejects JWTs that this site's etcd accepts. Only the home checks this.
    #[serde(default)]
    pub(crate) tokens_rejected_by: BTreeMap<String, TokenRejection>,

    /// Why the site cannot write its state file.
    pub(crate) disk_problem: Option<String>,
    /// Why other nodes would reject a topology record that this hub signs.
    pub(crate) signing_problem: Option<String>,
    /// How many consecutive checks found the cluster unable to commit.
    #[serde(skip)]
    pub(crate) failed_checks: u8,
}

/// What a member of a site's cluster reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHealth {
    /// The member's version of etcd.
    pub version: String,
    /// Whether the member is the cluster's leader.
    pub is_leader: bool,
    /// The size of the member's database file, to which the quota applies.
    pub db_bytes: u64,
    pub(crate) db_in_use: u64,
    /// The member's quota in bytes. etcd reports it since 3.6.
    pub(crate) db_quota: Option<u64>,
    /// The errors in the member's status: its alarms, and the lack of a leader.
    pub errors: Vec<String>,
}

/// Why an etcd rejects a JWT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TokenRejection {
    /// etcd cannot verify the token's signature.
    Signature,
    /// etcd's auth revision is higher than the token's. That can happen on a standby, because copying a change of users can take
    /// more steps than the original change.
    Revision,
}

impl MemberHealth {
    fn has_error(&self, text: &str) -> bool {
        self.errors.iter().any(|error| error.contains(text))
    }

    fn is_full(&self) -> bool {
        self.db_quota.is_some_and(|quota| self.db_bytes >= quota)
    }

    /// Returns the major and minor version.
    fn major_minor(&self) -> Option<(u64, u64)> {
        let mut numbers = self.version.split('.').map(|part| part.parse().ok());
        Some((numbers.next()??, numbers.next()??))
    }
}

impl SiteHealth {
    /// Returns the URL of each member, and its report if it responds.
    pub fn members(&self) -> impl Iterator<Item = (&str, Option<&MemberHealth>)> {
        let reports = self.members.iter().map(|member| member.as_ref().ok());
        self.urls.iter().map(String::as_str).zip(reports)
    }

    /// Returns the member with the lowest version, which determines the cluster's features.
    pub fn oldest_member(&self) -> Option<&MemberHealth> {
        self.responding().min_by_key(|member| member.major_minor())
    }

    fn responding(&self) -> impl Iterator<Item = &MemberHealth> {
        self.members.iter().flatten()
    }

    fn has_alarm(&self, name: &str) -> bool {
        self.responding().any(|member| member.has_error(name))
    }

    fn has_leader(&self) -> bool {
        !self
            .responding()
            .all(|member| member.has_error("no leader"))
    }

    /// Stores the result of a check of all members.
    pub(crate) fn set_members(&mut self, members: Vec<Result<MemberHealth, String>>) {
        self.members = members;
        let can_commit =
            self.has_leader() && !self.has_alarm("NOSPACE") && !self.has_alarm("CORRUPT");
        self.failed_checks = if can_commit {
            0
        } else {
            self.failed_checks.saturating_add(1)
        };
    }

    /// Whether the cluster cannot commit a write. That takes two failed checks, because a single failure may be a leader election.
    pub(crate) fn cannot_commit(&self) -> bool {
        self.failed_checks >= 2
    }

    /// Checks that this site can be the target of a switchover from `home`.
    ///
    /// The target may run an older etcd than the home. Otherwise the home could not return to an adopted cluster after a restart of
    /// its hub.
    pub(crate) fn check_target(&self, region: &str, home: &Self) -> Result<(), Refusal> {
        if let Some(problem) =
            self.space_problem(region, home.oldest_member(), QUOTA_REFUSAL_PERCENT)
            // If the home is already full, its clients are no worse off at a full target.
            && !home.is_full
        {
            return refuse(problem.describe().text, self.space_advice());
        }
        self.check_writable(region)?;
        if self.is_different() {
            return refuse(
                self.describe_verification(region),
                format!(
                    "Verify it again. If it still differs, rebuild it there: run {rebuild_commands}",
                    rebuild_commands = rebuild_commands()
                ),
            );
        }
        let is_open = home.auth.and(self.auth_warning(region, home.auth));
        match self.users_problem.clone().or(is_open) {
            Some(problem) => refuse(
                problem,
                format!(
                    "Retry when `{}` shows no problem with users",
                    Advice::Status
                ),
            ),
            None => Ok(()),
        }
    }

    /// Checks that a member has reported a leader.
    pub(crate) fn check_leader(&self, region: &str) -> Result<(), Refusal> {
        if self.has_leader() {
            Ok(())
        } else {
            refuse(
                format!("{region}'s etcd is down or has no leader"),
                "Restore its quorum",
            )
        }
    }

    /// Whether the last verification found differences.
    pub(crate) fn is_different(&self) -> bool {
        self.verified
            .as_ref()
            .is_some_and(VerifySummary::is_different)
    }

    /// Returns why a switchover from `home` to this site would be refused.
    pub fn switchover_problem(&self, region: &str, home: &Self) -> Option<String> {
        self.check_target(region, home)
            .err()
            .map(|refusal| refusal.reason)
    }

    /// Returns why the site cannot store a write or a topology record.
    pub fn write_problem(&self, region: &str) -> Option<Problem> {
        let out_of_space = Problem::OutOfSpace {
            site: region.to_owned(),
            is_managed: self.space_quota.is_some(),
        };
        if self.is_full {
            return Some(out_of_space);
        }
        if !self.short_of_memory.is_empty() {
            let sites = self.short_of_memory.iter().cloned().collect();
            return Some(Problem::OutOfMemory { sites });
        }
        match self.check_intact(region) {
            Err(Refusal { reason, .. }) => Some(Problem::SiteNotWritable { reason }),
            Ok(()) if self.is_at_quota() => Some(out_of_space),
            Ok(()) => None,
        }
    }

    /// Whether etcd's own quota stops all writes.
    fn is_at_quota(&self) -> bool {
        self.has_alarm("NOSPACE") || self.responding().any(MemberHealth::is_full)
    }

    /// Returns a warning if a member is close to its quota, or would be with the data of `home`.
    pub(crate) fn quota_warning(
        &self,
        region: &str,
        home: Option<&MemberHealth>,
    ) -> Option<Problem> {
        self.space_problem(region, home, QUOTA_WARNING_PERCENT)
    }

    /// Checks that the site can sign and store what a move writes.
    pub(crate) fn check_writable(&self, region: &str) -> Result<(), Refusal> {
        self.check_intact(region)?;
        if self.is_at_quota() {
            return refuse(
                format!("{region}'s etcd is out of space (NOSPACE)"),
                self.space_advice(),
            );
        }
        Ok(())
    }

    /// Checks everything that [`Self::check_writable`] does, apart from the quota.
    fn check_intact(&self, region: &str) -> Result<(), Refusal> {
        if let Some(problem) = &self.disk_problem {
            refuse(
                format!("the hub of {region} cannot write to {problem}"),
                "Free space there or fix the permissions, then retry",
            )
        } else if let Some(problem) = &self.signing_problem {
            refuse(
                format!(
                    "the hub of {region} cannot sign the topology record with its certificate: {problem}"
                ),
                "Install a valid hub certificate there, then retry",
            )
        } else if self.has_alarm("CORRUPT") {
            refuse(
                format!("{region}'s etcd has a CORRUPT alarm"),
                "Replace the corrupt member, run `etcdctl alarm disarm`, then retry",
            )
        } else {
            Ok(())
        }
    }

    /// Returns a summary of the members, followed by warnings.
    pub(crate) fn describe(&self, region: &str, home: Option<&MemberHealth>) -> Vec<String> {
        let up = self.responding().count();
        let all = self.members.len();
        let summary = self.oldest_member().map(|MemberHealth { version, .. }| {
            format!("{up} of {all} members of {region}'s etcd respond (oldest version: {version})")
        });
        let errors = self.members.iter().flat_map(|member| match member {
            Ok(member) => &member.errors[..],
            Err(error) => std::slice::from_ref(error),
        });
        let warnings = errors
            .map(|error| format!("a member of {region}'s etcd: {error}"))
            .chain(home.and_then(|home| self.version_warning(region, "the home", home)))
            .chain(
                self.quota_warning(region, home)
                    .map(|problem| problem.describe().text),
            )
            .map(|warning| format!("warning: {warning}"));
        let mut lines: Vec<_> = summary.into_iter().chain(warnings).collect();
        lines.dedup();
        lines
    }

    pub(crate) fn describe_verification(&self, region: &str) -> String {
        let fix = format!("Run `{}` against its hub", Advice::MirrorVerify);
        let Some(last) = &self.verified else {
            return format!("warning: {region} has never been verified. {fix}");
        };
        let hours = unix_secs().saturating_sub(last.at_unix) / 3600;
        let ago = match hours / 24 {
            0 if hours == 0 => "less than an hour ago".to_owned(),
            0 => format!("{hours} h ago"),
            days => format!("{days} days ago"),
        };
        let revision = last.revision;
        let result = &last.result;
        if last.is_different() {
            format!("{region} differed from the home when it was verified {ago} ({result})")
        } else if revision == 0 {
            format!("warning: the last verification of {region} failed {ago} ({result}). {fix}")
        } else if hours / 24 >= VERIFICATION_DAYS_MAX {
            format!("warning: {region} was last verified {ago}. {fix}")
        } else {
            format!("{region} was verified to equal the home at revision {revision}, {ago}")
        }
    }

    pub(crate) fn auth_warning(&self, region: &str, home_auth: Option<bool>) -> Option<String> {
        let would_disable_auth = self.auth == Some(false) && home_auth != Some(false);
        would_disable_auth.then(|| {
            format!("{region}'s etcd has authentication disabled, so every client could read and write every key")
        })
    }

    /// Returns the lowest quota in bytes that applies to clients, if it is known.
    pub fn quota(&self) -> Option<u64> {
        let reported = self.responding().filter_map(|member| member.db_quota);
        self.space_quota.or(reported.min())
    }

    /// Whether a move to `region` would invalidate the JWTs that are signed outside etcd, as a change of users does.
    pub fn move_ends_signed_tokens(&self, region: &str) -> bool {
        self.tokens_rejected_by.get(region) == Some(&TokenRejection::Revision)
    }

    /// Compares the etcd settings of the `standby` in `region` with this home's. Returns what would stop working for clients after
    /// a move there, and the flags that would fix it.
    pub fn settings_warning(&self, region: &str, standby: &Self) -> Option<Problem> {
        let mut effects = Vec::new();
        let mut flags = Vec::new();
        if self.tokens_rejected_by.get(region) == Some(&TokenRejection::Signature) {
            effects.push("rejects the JWTs that the home accepts");
            flags.push("the home's --auth-token and its keys".to_owned());
        }
        if let Some((own, theirs)) = self.limits.zip(standby.limits)
            && let Some(missing) = theirs.missing_flags(own, 0)
        {
            effects.push("does not accept requests as large as the home's");
            flags.push(missing);
        }
        // A managed home's default quota exceeds etcd's default. So the home's quota shows what clients need only if the operator
        // runs the home's etcd.
        if let Some((own, theirs)) = self.quota().zip(standby.quota())
            && theirs < own
            && self.space_quota.is_none()
        {
            effects.push("has a lower quota than the home");
            flags.push(format!("--quota-backend-bytes={own}"));
        }
        if effects.is_empty() {
            return None;
        }
        Some(Problem::StandbySettingsDiffer {
            standby: region.to_owned(),
            effects: effects.into_iter().map(str::to_owned).collect(),
            flags,
            is_managed: standby.space_quota.is_some(),
        })
    }

    /// Returns a warning if this site's etcd has an older minor version than `member`, which belongs to `other`.
    pub fn version_warning(
        &self,
        region: &str,
        other: &str,
        member: &MemberHealth,
    ) -> Option<String> {
        let own = self.oldest_member()?;
        let old = &own.version;
        let new = &member.version;
        let is_older = own.major_minor() < member.major_minor();
        is_older.then(|| format!("{region}'s etcd ({old}) is older than {other}'s ({new})"))
    }

    fn space_advice(&self) -> &'static str {
        match self.space_quota {
            Some(_) => FREE_MANAGED_SPACE,
            None => FREE_SPACE,
        }
    }

    /// Returns a problem if a member uses at least `percent` of its quota, or if the data of `home` would not fit into it.
    fn space_problem(
        &self,
        region: &str,
        home: Option<&MemberHealth>,
        percent: u64,
    ) -> Option<Problem> {
        self.responding().find_map(|member| {
            let quota = self.space_quota.or(member.db_quota)?;
            let needed = match home {
                Some(home) if home.db_in_use > quota => home.db_in_use,
                _ => member.db_bytes,
            };
            let is_short = needed.saturating_mul(100) / quota.max(1) >= percent;
            is_short.then(|| Problem::ShortOfSpace {
                site: region.to_owned(),
                needed_mib: needed >> 20,
                quota_mib: quota >> 20,
                is_managed: self.space_quota.is_some(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_standby::status::VerifyVerdict;

    use super::*;

    /// One member with authentication enabled. Sizes are in MiB.
    fn site(version: &str, size: u64, quota: u64) -> SiteHealth {
        let member = MemberHealth {
            is_leader: true,
            version: version.to_owned(),
            db_bytes: size << 20,
            db_in_use: size << 20,
            db_quota: Some(quota << 20),
            errors: Vec::new(),
        };
        SiteHealth {
            members: vec![Ok(member)],
            auth: Some(true),
            ..SiteHealth::default()
        }
    }

    fn healthy() -> SiteHealth {
        site("3.6.2", 50, 100)
    }

    fn verified(days_ago: u64, verdict: VerifyVerdict) -> SiteHealth {
        let verified = Some(VerifySummary {
            at_unix: unix_secs() - days_ago * 86_400,
            revision: 42,
            differences: 0,
            verdict,
            result: String::new(),
        });
        SiteHealth {
            verified,
            ..healthy()
        }
    }

    #[test]
    fn full_or_different_targets_are_refused() {
        for (target, expected) in [
            (site("3.6.0", 96, 100), "needs 96 MiB"),
            (site("3.6.0", 1, 40), "needs 50 MiB"),
            (verified(1, VerifyVerdict::Different), "differed"),
        ] {
            let refused = target.check_target("eu", &healthy()).unwrap_err();
            assert!(refused.reason.contains(expected), "{refused:?}");
        }
    }

    #[test]
    fn every_setting_that_a_standby_lacks_is_named() {
        let limits = |ops| Some(RequestLimits { bytes: 1, ops });
        let home = SiteHealth {
            tokens_rejected_by: [("eu".to_owned(), TokenRejection::Signature)].into(),
            limits: limits(256),
            ..healthy()
        };
        let standby = SiteHealth {
            limits: limits(128),
            space_quota: Some(1),
            ..healthy()
        };
        let warning = home.settings_warning("eu", &standby).unwrap().to_string();
        for part in [
            "--auth-token",
            "--max-txn-ops=256",
            "--quota-backend-bytes=104857600",
            "etcd.flags",
        ] {
            assert!(warning.contains(part), "{warning}");
        }
        assert_eq!(home.settings_warning("ap", &home), None);
    }

    #[test]
    fn only_a_lasting_fault_counts_as_unable_to_commit() {
        let member = |error: &str| {
            let mut members = healthy().members;
            members[0].as_mut().unwrap().errors.push(error.to_owned());
            members
        };
        let down = vec![Err("timed out".to_owned())];
        let mut health = SiteHealth::default();
        for members in [
            down,
            member("no leader"),
            member("alarm:NOSPACE"),
            member("alarm:CORRUPT"),
        ] {
            for expected in [false, true] {
                health.set_members(members.clone());
                assert_eq!(health.cannot_commit(), expected, "{members:?}");
            }
            health.set_members([healthy().members, vec![Err(String::new())]].concat());
            assert!(!health.cannot_commit());
        }
    }

    #[test]
    fn lesser_problems_are_only_warnings() {
        let mut degraded = site("3.6.0", 50, 100);
        degraded.members.push(Err("timed out".to_owned()));
        for (target, expected) in [
            (site("3.10.0", 85, 100), "needs 85 MiB"),
            (site("3.5.30", 50, 100), "older than the home's"),
            (degraded, "timed out"),
            (healthy(), "never been verified"),
            (
                verified(30, VerifyVerdict::Equal),
                "last verified 30 days ago",
            ),
        ] {
            target.check_target("eu", &healthy()).unwrap();
            let text = target.describe("eu", healthy().oldest_member()).concat()
                + &target.describe_verification("eu");
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn switchover_must_not_turn_authentication_off() {
        let sites = [None, Some(false), Some(true)].map(|auth| SiteHealth { auth, ..healthy() });
        for home in &sites {
            for target in &sites {
                let turns_off = (home.auth, target.auth) == (Some(true), Some(false));
                assert_eq!(target.check_target("eu", home).is_err(), turns_off);
            }
        }
        assert!(sites[1].auth_warning("eu", None).is_some());
    }
}
