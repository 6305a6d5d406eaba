//! What is said of members that are to be the home, and what keeps them from it.
//!
//! Invariant: what is refused would fail or stop writes right after the move; all else is only said. Pure.

use super::{Fitness, MemberHealth};
use crate::site::checks::{Refused, refused};

/// A database that fills more of its quota, in percent, is nearly full.
const FULL: u64 = 80;

/// And one that fills this much of it is left no room: the first writes of a new home are its leases' keys,
/// twice each.
const NO_ROOM: u64 = 95;

const MIB: u64 = 1 << 20;

const DAY: u64 = 24 * 60 * 60;

/// A proof that is older than this, in seconds, is to be made again.
const OLD: u64 = 7 * DAY;

/// A site that is to be the home, and what it tells.
pub(in crate::site) struct Candidate<'a> {
    pub(in crate::site) region: &'a str,
    /// None: it does not tell, or not yet.
    pub(in crate::site) message: Option<&'a Fitness>,
    /// The home's own members.
    pub(in crate::site) home: &'a [Result<MemberHealth, String>],
    /// Whether the home has authentication on, where that is known.
    pub(in crate::site) home_auth: Option<bool>,
    /// Seconds since 1970.
    pub(in crate::site) now: u64,
}

/// What there is to say of a site that is to be the home; the last thing may be why it cannot.
pub(in crate::site) fn candidate(one: &Candidate<'_>) -> (Vec<String>, Option<Refused>) {
    let region = one.region;
    let mut lines = Vec::new();
    let mut reason = None;
    let home = oldest(one.home);
    match one.message.filter(|message| !message.members.is_empty()) {
        Some(message) => {
            lines = self::lines(region, &message.members, home);
            let (line, refused) = proof(region, message, one.now);
            lines.push(line);
            reason = unfit(region, &message.members, home)
                .or_else(|| check_writable(region, &message.members, message.disk_problem.as_deref()))
                .or(refused)
                .or_else(|| open(region, message.auth, one.home_auth));
        }
        None => lines.push(format!(
            "site {region} has not reported its etcd version, free space and last verification: check that its hub \
             is running and connected"
        )),
    }
    lines.push(format!(
        "etcd tells nobody its flags: see yourself that --max-request-bytes and --max-txn-ops of {region}'s \
         members are not below those here"
    ));
    (lines, reason)
}

/// What there is to say of a region without authentication that is to be the home, unless the home has none
/// either.
pub(super) fn auth_warning(region: &str, local: Option<bool>, home: Option<bool>) -> Option<String> {
    let of_home = match (local, home) {
        (Some(false), Some(true)) => "and the home has it on",
        (Some(false), None) => "and the home may have it on",
        (Some(false), Some(false)) | (Some(true) | None, _) => return None,
    };
    Some(format!(
        "{region}'s etcd has authentication off, {of_home}: once {region} is home, whoever reaches a gateway \
         reads and writes every key"
    ))
}

/// Why a region may not be the home whose keys anybody could read there, and nobody else can here.
fn open(region: &str, there: Option<bool>, here: Option<bool>) -> Option<Refused> {
    let reason = auth_warning(region, there, Some(here?))?;
    let what_to_do = format!(
        "make the home's users and roles in {region}'s etcd, and `etcdctl auth enable` there; a mirror copies \
         neither. Then ask again"
    );
    Some(refused(reason, what_to_do))
}

/// The member that a cluster's abilities depend on.
fn oldest(members: &[Result<MemberHealth, String>]) -> Option<&MemberHealth> {
    let message = members.iter().flatten();
    message.min_by_key(|member| number(&member.version))
}

/// What keeps members from being the home.
fn unfit(
    region: &str,
    members: &[Result<MemberHealth, String>],
    home: Option<&MemberHealth>,
) -> Option<Refused> {
    // If none answered a moment ago, how far the mirror is tells whether they do now.
    let oldest = oldest(members)?;
    if is_older(oldest, home) {
        return Some(refused(
            format!(
                "{region}'s etcd is {}, older than the home's",
                oldest.version
            ),
            format!(
                "upgrade all members of {region}, then ask again: calls that only the newer knows would fail"
            ),
        ));
    }
    let mut message = members.iter().flatten();
    let full = message.find(|member| is_full(member, home))?;
    let reason = room(region, full, home);
    let reason = reason.unwrap_or_else(|| format!("a member of {region}'s etcd has no room left"));
    Some(refused(
        reason,
        format!(
            "make room in {region}: compact and defragment its members, or raise their \
             --quota-backend-bytes; then `etcdctl alarm disarm` there, and ask again"
        ),
    ))
}

/// Why a site cannot store what a move writes: an alarm, an exhausted quota, or its state directory.
pub(in crate::site) fn check_writable(
    region: &str,
    members: &[Result<MemberHealth, String>],
    disk_problem: Option<&str>,
) -> Option<Refused> {
    if let Some(problem) = disk_problem {
        let reason = format!("the hub of {region} cannot write to {problem}");
        return Some(refused(
            reason,
            "free space there or fix the permissions, then retry",
        ));
    }
    let members = || members.iter().flatten();
    let has_alarm = |name| {
        members()
            .flat_map(|member| &member.errors)
            .any(|error| error.contains(name))
    };
    if has_alarm("CORRUPT") {
        let reason = format!("{region}'s etcd has a CORRUPT alarm");
        return Some(refused(
            reason,
            "replace the corrupt member, run `etcdctl alarm disarm`, then retry",
        ));
    }
    let is_full = has_alarm("NOSPACE") || members().any(|member| filled(member) >= Some(100));
    is_full.then(|| {
        refused(
            format!("{region}'s etcd is out of space (NOSPACE)"),
            "compact and defragment it or raise --quota-backend-bytes, run `etcdctl alarm disarm`, then retry",
        )
    })
}

fn is_older(member: &MemberHealth, home: Option<&MemberHealth>) -> bool {
    home.is_some_and(|home| number(&member.version) < number(&home.version))
}

fn is_full(member: &MemberHealth, home: Option<&MemberHealth>) -> bool {
    let is_alarmed = member.errors.iter().any(|error| error.contains("NOSPACE"));
    is_alarmed
        || is_too_small(member, home)
        || filled(member).is_some_and(|percent| percent >= NO_ROOM)
}

fn is_too_small(member: &MemberHealth, home: Option<&MemberHealth>) -> bool {
    let quota = member.db_quota;
    quota.is_some_and(|quota| home.is_some_and(|home| home.db_in_use > quota))
}

/// How much of its quota a member's file fills, in percent.
fn filled(member: &MemberHealth) -> Option<u64> {
    let quota = member.db_quota?;
    Some(member.db_bytes.saturating_mul(100) / quota.max(1))
}

/// What is said of the members of a region, a line each.
pub(super) fn lines(
    region: &str,
    members: &[Result<MemberHealth, String>],
    home: Option<&MemberHealth>,
) -> Vec<String> {
    let mut lines = Vec::new();
    let message: Vec<&MemberHealth> = members.iter().flatten().collect();
    let oldest = oldest(members);
    if let Some(oldest) = oldest {
        let homes = home.map_or_else(String::new, |home| {
            format!("; the home's is {}", home.version)
        });
        lines.push(format!(
            "{} of {} members of {region}'s etcd answer, version {} or later{homes}",
            message.len(),
            members.len(),
            oldest.version
        ));
    }
    let silent = members.iter().filter_map(|member| member.as_ref().err());
    lines.extend(silent.map(|reason| format!("a member of {region}'s etcd: {reason}")));
    if oldest.is_some_and(|oldest| is_older(oldest, home)) {
        lines.push(format!(
            "{region}'s etcd is older than the home's: calls that only that knows will fail"
        ));
    }
    lines.extend(message.iter().flat_map(|member| room(region, member, home)));
    let wrong = message.iter().flat_map(|member| &member.errors);
    lines.extend(wrong.map(|error| format!("a member of {region}'s etcd says: {error}")));
    // Members that are alike say the same.
    lines.dedup();
    lines
}

/// What a member's quota leaves; nothing if that is enough.
fn room(region: &str, member: &MemberHealth, home: Option<&MemberHealth>) -> Option<String> {
    let quota = member.db_quota?;
    if let Some(home) = home.filter(|_| is_too_small(member, home)) {
        return Some(format!(
            "the home's database has {} MiB in use, more than the quota of a member of {region}, {} MiB",
            home.db_in_use / MIB,
            quota / MIB
        ));
    }
    (filled(member)? >= FULL).then(|| {
        format!(
            "the database of a member of {region} is nearly full: {} MiB of a quota of {} MiB, {} MiB of \
             that in use; compact and defragment it, or raise --quota-backend-bytes",
            member.db_bytes / MIB,
            quota / MIB,
            member.db_in_use / MIB
        )
    })
}

/// What is said of the last proof that a site equals the home, and whether it was none.
fn proof(region: &str, message: &Fitness, now: u64) -> (String, Option<Refused>) {
    let how =
        format!("`meridian mirror verify`, asked of {region}'s hub, does it while writes go on");
    let Some(verified) = &message.verified else {
        return (
            format!("{region} has never been verified to equal the home: {how}"),
            None,
        );
    };
    let age = now.saturating_sub(verified.at_unix);
    let ago = match age / DAY {
        0 => format!("{} h ago", age / 3600),
        days => format!("{days} days ago"),
    };
    if verified.is_different() {
        let what = match verified.differences {
            0 => "etcd's own hash".to_owned(),
            keys => format!("{keys} keys"),
        };
        let differs =
            format!("{what} of {region} differed from the home's when it was verified, {ago}");
        let what_to_do =
            "verify it again; if they still differ, begin it anew with `meridian mirror bootstrap`";
        return (differs.clone(), Some(refused(differs, what_to_do)));
    }
    if verified.revision == 0 {
        let result = &verified.result;
        let message =
            format!("the last verification of {region}, {ago}, came to nothing ({result}): {how}");
        return (message, None);
    }
    let again = match age >= OLD {
        true => format!("; that is long ago: {how}"),
        false => String::new(),
    };
    let at = verified.revision;
    (
        format!("{region} was verified to equal the home at revision {at}, {ago}{again}"),
        None,
    )
}

/// Major and minor, of which a cluster's abilities depend; none of what is no version.
fn number(version: &str) -> Option<(u64, u64)> {
    let mut cx = version.split('.');
    let mut next = || cx.next()?.parse().ok();
    Some((next()?, next()?))
}

#[cfg(test)]
mod tests;
